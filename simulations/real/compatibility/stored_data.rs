//! The datasets, checkpoints, outputs, secrets, users, service and usage in a released state folder can still be used.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use axum::http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::harness::{ask, cli, get, succeeded, until};
use super::service_calls::call;

/// The part of `expected.json` that no request returns again unchanged.
#[derive(Deserialize)]
pub struct StoredData {
    token: String,
    revoked_token: String,
    service_key: String,
    /// The rows of usage by tenant.
    usage: Vec<Value>,
}

/// Runs a command that downloads into a folder, and reads one of the files.
pub fn downloaded(state: &Path, command: &[&str], file: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let to = folder.path().join("files");
    cli(state, &[command, &[to.to_str().expect("UTF-8")]].concat()).ok();
    fs::read_to_string(to.join(file)).expect("a downloaded file")
}

impl StoredData {
    /// Checks the usage of the tenant whose jobs have all stopped. Call it before they run again.
    pub fn has_its_usage(&self, state: &Path) {
        let row = |rows: &[Value]| {
            rows.iter().find(|row| row["group"]["tenant"] == "text").cloned().expect("the tenant's row")
        };
        let usage = get(state, "/v1/usage?since=1d&by=tenant").expect("the usage");
        let now = row(usage["rows"].as_array().expect("rows"));
        assert_eq!(super::state_folders::still_says("usage", &row(&self.usage), &now), Ok(()));
    }

    /// Reads or runs everything. Call it once the reservation has ended.
    pub fn is_usable(&self, state: &Path, jobs: &BTreeMap<String, String>) {
        assert_eq!(downloaded(state, &["data", "get", "corpus@1"], "text"), "first");
        assert_eq!(downloaded(state, &["get", &jobs["outputs"]], "model"), "plain\n");
        assert_eq!(downloaded(state, &["get", &jobs["trained"], "--checkpoint"], "step"), "1\n");
        // The interrupted job needs its code, its checkpoint, the dataset and the secret for this line.
        for (name, step) in [("trained", 1), ("interrupted", 2)] {
            succeeded(state, &jobs[name]);
            cli(state, &["wait", &jobs[name]]).ok();
            assert_eq!(
                downloaded(state, &["get", &jobs[name]], "model"),
                format!("step {step} of second with open-sesame\n")
            );
        }

        let role = |token: &str| {
            let who =
                ask(state, Method::GET, "/v1/whoami", None, &[("authorization", &format!("Bearer {token}"))]);
            who.map(|who| who["role"].clone()).map_err(|(status, _)| status)
        };
        assert_eq!(role(&self.token), Ok(json!("member")));
        assert_eq!(role(&self.revoked_token), Err(401));

        let served = until("a request with the stored key starts a replica", || {
            let service = get(state, "/v1/services/chat")?;
            call(service["url"].as_str().ok_or("it has no address")?, &self.service_key, 1)
        });
        assert_eq!(served.revision, 1);
    }
}
