//! A released mesh was killed while a gang was paused at its absent peer gamma. The gang waits, and then resumes.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::harness::{cli, job, of_attempts, succeeded, until};
use super::named_features::model_of;
use super::peer::Peer;
use super::state_folders::{gives_the_answers, guard_spec_is_read_whole, unpack};

/// `expected.json` of the archive.
#[derive(Deserialize)]
struct Expected {
    written_at_ms: i64,
    /// Ids by name.
    jobs: BTreeMap<String, String>,
    /// The spec of the gang's guard, which has a leader.
    guard_spec: Value,
    /// The release's answers by path.
    answers: BTreeMap<String, Value>,
}

#[test]
fn a_paused_gang_waits_for_its_cluster_and_resumes_from_its_shards() {
    let (folder, expected) = unpack::<Expected>("73c0dac1", "paused");
    guard_spec_is_read_whole(expected.guard_spec, 6);
    let alpha = Peer::restored(folder, expected.written_at_ms);
    let _beta = alpha.member("beta");
    let state = &alpha.state;
    let gang = &expected.jobs["gang"];

    gives_the_answers(state, &expected.answers);
    until("the gang is shown as paused", || {
        let reason = job(state, gang)?["reason"].to_string();
        if reason.contains("paused") { Ok(()) } else { Err(reason) }
    });
    // That job ran at gamma too, and only its record holds a copy of its log.
    assert_eq!(cli(state, &["logs", &expected.jobs["brief"]]).ok().out, "brief ran\n");

    // The paused processes are gone, as after a reboot.
    let _gamma = alpha.member("gamma");
    let ended = succeeded(state, gang);
    assert_eq!(of_attempts(&ended, "epoch"), [1, 2]);
    assert_eq!(ended["failures"], 0, "{ended:#}");
    let model = model_of(state, gang);
    assert!(model.starts_with("0 of attempt 1\n0 of attempt 2\n1 of attempt 1\n"), "{model}");
}
