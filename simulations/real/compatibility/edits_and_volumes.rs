//! The edited job, the volume and the shards in a state folder of 73c0dac1 or later can still be used.

use std::collections::BTreeMap;
use std::path::Path;

use super::harness::{cli, job, succeeded};
use super::named_features::model_of;

/// Runs the jobs. Call it once the reservation has ended.
pub fn are_usable(state: &Path, jobs: &BTreeMap<String, String>) {
    // The GPUs have been free for a while, so only the edit holds this job.
    let edited = job(state, &jobs["edited"]).expect("the edited job");
    assert_eq!(edited["state"], "pending", "{edited:#}");
    cli(state, &["job", &jobs["edited"], "release"]).ok();
    assert_eq!(succeeded(state, &jobs["edited"])["spec"]["priority"], 40);

    let resumed = cli(state, &["--json", "resume", &jobs["volume"]]).ok().json();
    assert_eq!(model_of(state, resumed["id"].as_str().expect("an id")), "written\n");

    cli(state, &["job", &jobs["shards"], "release"]).ok();
    succeeded(state, &jobs["shards"]);
    let mut read =
        ["a", "b"].map(|group| cli(state, &["logs", &format!("{}.{group}", jobs["shards"])]).ok().out);
    read.sort();
    assert_eq!(read, ["0.500000 east\n", "0.500000 west\n"]);
}
