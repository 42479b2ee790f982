//! Gives a gang a leader, shards and a rack, and compares it with the same job read from a file.

use starling::model::JobSpec;
use starling::model::options::JobOptions;
use starling::model::spec_input::parse_spec;
use starling::surface::documents::ResumeRequest;

fn gang(keys: &str) -> JobSpec {
    parse_spec(format!("nodes: 4\nrun: python train.py\n{keys}").as_bytes()).unwrap().spec
}

#[test]
fn a_program_sets_the_options_of_a_gang() {
    let mut options = JobOptions::default();
    options.leader_rank = Some(0);
    options.checkpoint_shards = vec!["rank-{node}.pt".into()];
    options.within_rack = true;
    let mut built = gang("checkpoint: auto");
    built.set_options(&options);
    let keys = "ends_with: 0\ncheckpoint: {path: auto, shards: 'rank-{node}.pt'}\nplacement: {within: rack}";
    assert_eq!(built.options(), gang(keys).options());
}

#[test]
fn a_program_asks_to_resume_with_changes() {
    let mut request = ResumeRequest::default();
    request.changes.insert("priority".into(), 40.into());
    assert_eq!(serde_json::to_string(&request).unwrap(), r#"{"changes":{"priority":40}}"#);
}
