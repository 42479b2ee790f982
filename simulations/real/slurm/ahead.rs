//! Jobs enter Slurm's queue before they can be placed.

use serde_json::Value;

use super::ground::Ground;
use super::harness::{cli, job, of_attempts, submit, succeeded, until};
use super::queues::{block, own_jobs};
use super::resuming::said;
use super::shared_site::SharedSite;

fn why_says(site: &SharedSite, id: &str, words: &str) {
    until(&format!("`why` says {words}"), || {
        let why = cli(&site.peer.state, &["why", id, "--json"]).ok().out;
        if why.contains(words) { Ok(()) } else { Err(why) }
    });
}

pub fn a_moved_job_runs_on_until_its_turn_and_brings_its_last_checkpoint(ground: &mut Ground) {
    let source = SharedSite::start(ground, "source", "", None);
    let mut target = SharedSite::start(ground, "target", "", Some(&source.peer));
    let (state, blocker) = (&source.peer.state, block(&target));
    let run = r#"cd "$CHECKPOINT_PATH"; [ $STARLING_EPOCH = 1 ] || exec echo found $(cat step)
        trap 'echo last >step; exit 1' TERM; echo first >step; echo running; while :; do sleep 0.1; done"#;
    let id = submit(state, &format!("checkpoint: auto\nresources: {{gpus: 1}}\nrun: {}\n", Value::from(run)));
    said(state, &id, "running");
    own_jobs(&target, 0);
    let answer = cli(state, &["move", &id, "target"]).ok().out;
    assert!(answer.contains("it stays at source until target can start it"), "{answer}");
    let place = own_jobs(&target, 1).remove(0);
    why_says(&source, &id, &format!("it moves to target once that has room: it waits in Slurm: job {place}"));
    target.peer.kill();
    target.peer.again();
    assert_eq!(until("it is read", || job(state, &id))["state"], "running");
    target.cluster.text("scancel", &[&blocker]);
    assert_eq!(of_attempts(&succeeded(state, &id), "cluster"), ["source", "target"]);
    said(state, &id, "found last");
    assert_eq!(target.plain_end(&place), "COMPLETED");
    assert_eq!(
        target.cluster.text("squeue", &["-h", "--me", "-t", "all", "-S", "i", "-o", "%i"]).lines().last(),
        Some(&*place)
    );
}

pub fn a_chain_runs_before_a_later_job_and_reads_what_its_parents_wrote(ground: &mut Ground) {
    let site = SharedSite::start(ground, "chain", "", None);
    let (state, blocker) = (&site.peer.state, block(&site));
    let step =
        |keys: &str, run: &str| submit(state, &format!("{{resources: {{gpus: 4}}, run: '{run}', {keys}}}"));
    let first = step("outputs: [out]", "echo one >out");
    let second =
        step(&format!("outputs: [out], data: ['job:{first}']"), "echo $(cat $STARLING_DATA/out) two >out");
    let third = step(&format!("nodes: 2, data: ['job:{second}']"), "echo $(cat $STARLING_DATA/out) three");
    let unwanted = site.starling(&[&format!("--dependency=afternotok:{first}"), "--wrap", "touch ran"]);
    own_jobs(&site, 4);
    why_says(&site, &third, "is pending (Dependency)");
    // A job that lost its place would wait for this one.
    block(&site);
    site.cluster.text("scancel", &[&blocker]);
    succeeded(state, &third);
    said(state, &third, "one two three");
    own_jobs(&site, 0);
    assert_eq!(super::harness::ended(state, &unwanted)["state"], "cancelled");
    assert!(!site.folder.join("ran").exists());
}
