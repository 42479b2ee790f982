//! The kept folders, freed names and services of format 2 in a released state folder can still be used.

use std::collections::BTreeMap;
use std::io::{Seek, Write};
use std::path::Path;

use axum::http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use starling::surface::client::Client;

use super::harness::{LONG, cli, command, get, submit, succeeded, try_submit, until};
use super::service_calls::call;
use super::stored_data::downloaded;

/// The part of `expected.json` about the features that peers announce by name.
#[derive(Deserialize)]
pub struct NamedFeatures {
    /// The spec of a guard whose job has kept folders.
    pub guard_spec: Value,
    /// A key of the service `llm`, whose model is `tiny`.
    model_key: String,
    /// A key of both `llm` and `chat`, for one request a minute.
    limited_key: String,
}

impl NamedFeatures {
    /// Reads or runs everything. Call it once `chat` has a replica.
    pub fn are_usable(&self, state: &Path, jobs: &BTreeMap<String, String>) {
        self.services_keep_their_models_and_keys(state);
        resumes_with_its_folders(state, &jobs["kept-folders"]);
        freed_names_can_be_taken(state);
    }

    fn services_keep_their_models_and_keys(&self, state: &Path) {
        let chat = get(state, "/v1/services/chat").expect("the service");
        let chat = chat["url"].as_str().expect("an address");
        let ingress = chat.strip_suffix("/chat").expect("the service's path");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let ask_the_model = |key: &str| {
            let client = Client::new(ingress.parse().expect("an address"), Some(key.into()), None)?;
            let body = json!({ "model": "tiny", "max_tokens": 1 }).to_string().into_bytes();
            let body = Some(("application/json", body));
            runtime.block_on(client.open(Method::POST, "/v1/chat/completions", body, &[], LONG)).map(drop)
        };
        call(chat, &self.limited_key, 1).expect("the shared key calls its other service");
        call(chat, &self.model_key, 1).expect_err("the other key does not");
        until("the model's name leads to a replica", || {
            ask_the_model(&self.model_key).map_err(|failure| failure.to_string())
        });
        let refusal =
            (0..5).find_map(|_| ask_the_model(&self.limited_key).err()).expect("the key has a limit");
        assert!(refusal.to_string().contains("status 429"), "{refusal}");
    }
}

/// Continues the job that `keep_folders` of `write_state_folders.py` left. Each attempt adds a line to both folders.
pub fn resumes_with_its_folders(state: &Path, job: &str) {
    let resumed = cli(state, &["--json", "resume", job]).ok().json();
    assert_eq!(model_of(state, resumed["id"].as_str().expect("an id")), "saved\nsaved\nlogged\nlogged\n");
}

/// The release freed `FREED` and `REUSED`, and then set `REUSED` again. `EARLY` is from before that.
fn freed_names_can_be_taken(state: &Path) {
    let spec = "secrets: [EARLY, REUSED, FREED]\noutputs: model\nrun: echo $EARLY $REUSED $FREED >model\n";
    let (_, refusal) = try_submit(state, spec, None).expect_err("a freed secret stays removed");
    assert!(format!("{refusal:?}").contains("FREED"), "{refusal:?}");

    let mut value = tempfile::tempfile().expect("a file");
    value.write_all(b"third-value").and_then(|()| value.rewind()).expect("a written file");
    let set = command().arg("--state").arg(state).args(["secret", "set", "FREED"]).stdin(value).output();
    assert!(set.as_ref().is_ok_and(|set| set.status.success()), "{set:?}");
    assert_eq!(model_of(state, &submit(state, spec)), "first-value second-value third-value\n");
}

/// Waits for a job, and reads its output `model`.
pub fn model_of(state: &Path, job: &str) -> String {
    succeeded(state, job);
    cli(state, &["wait", job]).ok();
    downloaded(state, &["get", job], "model")
}
