//! A job's progress follows it between peers that share no files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use super::harness::*;
use super::mesh::{Mesh, Plan, SmallDisk};
use super::podman::{IMAGE, Podman};
use super::resuming::{COUNTER, GANG, durable, said, stored};
use super::round_trip::is_cleaned;

/// A job that runs a shell script, and may take every GPU of a cluster.
fn spec(more: &str, script: &str) -> String {
    let checkpoint = if more.contains("checkpoint:") { "" } else { "checkpoint: auto\n" };
    format!("resources: {{gpus: 2}}\n{checkpoint}{more}\nrun: {}\n", Value::from(script))
}

fn cluster(state: &Path, id: &str) -> String {
    in_state(state, id, &["running"])["cluster"].as_str().expect("a cluster").to_owned()
}

/// Some peer other than the one that runs the job.
fn elsewhere(mesh: &Mesh, id: &str) -> &'static str {
    let here = cluster(&mesh.peers[0].state, id);
    mesh.peers.iter().map(|peer| peer.name).find(|name| *name != here).expect("another peer")
}

fn two() -> Mesh {
    Mesh::start(["alpha", "beta"].map(Plan::new))
}

/// Overwrites a file of a stored tree at one peer.
fn corrupt(state: &Path, checkpoint: &Value, file: &str) {
    let tree = checkpoint["stored"]["tree"].as_str().expect("a tree");
    let path = state.join("trees/complete").join(tree).join("files").join(file);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("it is stored here");
    fs::write(&path, "?".repeat(path.metadata().expect("a file").len() as usize)).expect("overwritten");
}

fn holders(checkpoint: &Value) -> Vec<&str> {
    let copies = checkpoint["stored"]["copies"].as_array().expect("copies");
    copies.iter().map(|copy| copy["cluster"].as_str().expect("a cluster")).collect()
}

#[test]
fn an_unmodified_script_resumes_after_a_move_a_drain_and_a_preemption() {
    let mesh = two();
    let state = mesh.state("alpha");
    let id = submit(state, &spec("priority: low", COUNTER));
    said(state, &id, "saved 1");
    let second = elsewhere(&mesh, &id);
    cli(state, &["move", &id]).ok();
    said(state, &id, &format!("saved 2 at {second}"));
    let third = elsewhere(&mesh, &id);
    cli(state, &["drain", second]).ok();
    said(state, &id, &format!("saved 3 at {third}"));
    let refused = cli(state, &["move", &id]);
    assert!(refused.err.contains(&format!("so it stays at {third}")), "{}", refused.err);
    succeeded(state, &submit(state, "priority: high\nresources: {gpus: 4}\nrun: 'true'\n"));
    said(state, &id, "saved 4");
    cli(state, &["cancel", &id]).ok();
    assert_eq!(ended(state, &id)["failures"], 0);
    mesh.peers.iter().for_each(|peer| is_cleaned(&peer.state.join("checkpoints")));
}

#[test]
fn an_unmodified_script_resumes_from_a_periodic_snapshot_after_its_cluster_is_killed() {
    let mut mesh = Mesh::three();
    let id =
        submit(mesh.state("alpha"), &spec("checkpoint: {every: 1s}\non_lost_contact: {grace: 4s}", COUNTER));
    assert_eq!(durable(mesh.state("alpha"), &id, "1.1")["committed"], false);
    let (victim, survivor) = (cluster(mesh.state("alpha"), &id), elsewhere(&mesh, &id));
    mesh.peer_mut(&victim).kill();
    kill_attempts(mesh.state(&victim));
    assert!(!said(mesh.state(survivor), &id, "saved 2").contains(&victim));
}

#[test]
fn a_program_may_save_during_the_notice_but_a_crash_or_a_kill_displaces_no_commit() {
    let mesh = two();
    let state = mesh.state("alpha");
    // The outer shell dies of the notice at once, and the inner one goes on to save.
    let script = r#"cd $CHECKPOINT_PATH; echo "attempt $STARLING_EPOCH found $(cat step)."
        case $STARLING_EPOCH in
        1) sh -c 'trap "sleep 0.3; echo late >step; exit" TERM; echo ready 1; while :; do sleep 0.1; done'; true;;
        2) "$STARLING_BIN" checkpoint commit; echo crashed >step; exit 3;;
        3) echo killed >step; trap 'kill -9 $$' TERM; echo ready 3; while :; do sleep 0.1; done;;
        esac"#;
    let id = submit(state, &spec("retries: 1", script));
    for attempt in [1, 3] {
        said(state, &id, &format!("ready {attempt}"));
        cli(state, &["move", &id, elsewhere(&mesh, &id)]).ok();
    }
    assert_eq!(said(state, &id, "attempt 4 found"), "attempt 4 found late.");
}

#[test]
fn the_file_of_a_crashed_rank_gets_no_periodic_snapshot_while_another_rank_lingers() {
    let mesh = two();
    let state = mesh.state("alpha");
    // Rank 0 outlives rank 1 by several of the watcher's looks. Only the last snapshot knows that the file may be torn.
    let script = r#"cd $CHECKPOINT_PATH
        case $STARLING_EPOCH.$RANK in
        1.0) trap 'sleep 3; exit' TERM; touch ready; while :; do sleep 0.1; done;;
        1.1) until [ -e ready ]; do sleep 0.1; done; exec 3>step; echo half >&3; kill -9 $$;;
        [23].0) [ "$(cat step)" != half ];;
        4.0) echo "attempt 4 found [$(cat step 2>/dev/null)]";;
        esac"#;
    let id = submit(state, &spec("nodes: 2\nretries: 1\ncheckpoint: {every: 1s}", script));
    succeeded(state, &id);
    assert!(said(state, &id, "attempt 4 found").ends_with("found []"));
}

#[test]
fn a_commit_warns_of_a_single_copy_while_the_other_cluster_drains() {
    let mesh = two();
    let state = mesh.state("alpha");
    let log_of_commit = || {
        let script = r#"echo 1 >$CHECKPOINT_PATH/step; "$STARLING_BIN" checkpoint commit --wait 2>&1"#;
        let id = submit(state, &spec("", script));
        succeeded(state, &id);
        said(state, &id, "checkpoint 1.1 is durable");
        cli(state, &["logs", &id]).out
    };
    assert!(!log_of_commit().contains("warning"));
    cli(state, &["drain", "beta"]).ok();
    until("alpha knows of the drain", || {
        let listing = cli(state, &["cluster", "list"]).out;
        if listing.contains("drain") { Ok(()) } else { Err(listing) }
    });
    let log = log_of_commit();
    assert!(log.contains("has only one copy, and would be lost with the cluster alpha"), "{log}");
}

#[test]
fn a_gang_commits_together() {
    let mesh = two();
    let state = mesh.state("alpha");
    let id = submit(state, &spec("nodes: 2\nretries: 1", GANG));
    succeeded(state, &id);
    said(state, &id, "rank 1 found 0 1");

    let alone =
        r#"echo x >$CHECKPOINT_PATH/$RANK; [ $RANK = 1 ] || "$STARLING_BIN" checkpoint commit --timeout 1s"#;
    let id = submit(state, &spec("nodes: 2\nretries: 0", alone));
    assert_eq!(of_attempts(&ended(state, &id), "outcome"), [exited(5)]);
    said(state, &id, "rank 1 did not commit within 1");
    assert!(stored(state, &id).expect("the job").is_empty());
}

#[test]
fn a_corrupt_copy_falls_back_to_another_and_then_to_the_previous_checkpoint() {
    let mesh = Mesh::three();
    let state = mesh.state("alpha");
    let script = r#"cd $CHECKPOINT_PATH; echo "attempt $STARLING_EPOCH found $(cat step)."
        if [ ! -e step ]; then for s in first second; do echo $s >step; "$STARLING_BIN" checkpoint commit --wait; done; fi
        exec sleep 600"#;
    let id = submit(state, &spec("", script));
    let newest = durable(state, &id, "1.2");
    let (here, holders) = (cluster(state, &id), holders(&newest));
    let other = *holders.iter().find(|name| **name != here).expect("a second holder");
    corrupt(mesh.state(other), &newest, "step");
    cli(state, &["move", &id, other]).ok();
    assert_eq!(said(state, &id, "attempt 2 found"), "attempt 2 found second.");

    holders.iter().for_each(|holder| corrupt(mesh.state(holder), &newest, "step"));
    let third = mesh.peers.iter().find(|peer| !holders.contains(&peer.name)).expect("a third peer");
    cli(state, &["move", &id, third.name]).ok();
    assert_eq!(said(state, &id, "attempt 3 found"), "attempt 3 found first.");
    let shown = cli(state, &["job", &id]).ok().out;
    assert!(shown.contains("checkpoint 1.2 was dropped"), "{shown}");
}

#[test]
fn only_changed_chunks_travel_and_a_commit_outlasts_a_restart_of_the_peer() {
    let mut mesh = two();
    let gate = mesh.folder.path().join("gate");
    let script = format!(
        r#"set -e; cd $CHECKPOINT_PATH; head -c 24000000 /dev/urandom >weights
        "$STARLING_BIN" checkpoint commit --wait
        until [ -e {gate} ]; do sleep 0.1; done
        echo changed | dd of=weights bs=1 seek=9000000 conv=notrunc
        "$STARLING_BIN" checkpoint commit; rm {gate}
        "$STARLING_BIN" --json checkpoint commit --wait"#,
        gate = gate.display()
    );
    let id = submit(mesh.state("alpha"), &spec("placement: {clusters: [alpha]}", &script));
    let received = |mesh: &Mesh| {
        let metrics = get_text(mesh.state("beta"), "/metrics");
        let value = metrics.lines().find_map(|line| line.strip_prefix("starling_data_fetched_bytes_total "));
        value.expect("the metric").parse::<u64>().expect("a number")
    };
    said(mesh.state("alpha"), &id, "checkpoint 1.1 is durable (1 file");
    assert_eq!(received(&mesh), 24_000_000);
    mesh.peer_mut("alpha").kill();
    fs::write(&gate, "").expect("written");
    until(
        "the job has committed without its peer",
        || if gate.exists() { Err(String::new()) } else { Ok(()) },
    );
    mesh.peer_mut("alpha").restart();
    assert_eq!(of_attempts(&succeeded(mesh.state("beta"), &id), "epoch"), [1]);
    said(mesh.state("alpha"), &id, r#""durable": true"#);
    let more = received(&mesh) - 24_000_000;
    assert!((1..12_000_000).contains(&more), "{more} bytes travelled for a change of 8");
}

#[test]
fn a_commit_on_a_full_disk_fails_clearly_and_loses_nothing() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let Some(_disk) = SmallDisk::mount(&state.join("checkpoints"), 4) else {
        return println!("not tried: a small disk needs root");
    };
    let script = r#"cd $CHECKPOINT_PATH; echo "found $(ls)."; [ -e small ] && exit
        echo 1 >small; "$STARLING_BIN" checkpoint commit
        head -c 3000000 /dev/zero >large; "$STARLING_BIN" checkpoint commit 2>&1 | grep "The disk is full" && exit 7"#;
    let id = submit(state, &spec("retries: 1", script));
    assert_eq!(of_attempts(&succeeded(state, &id), "outcome"), [exited(7), exited(0)]);
    said(state, &id, "found small.");
    let outside = cli(state, &["checkpoint", "commit"]);
    assert!(outside.code == 2 && outside.err.contains("checkpoint: auto"), "{outside:?}");
}

#[test]
fn a_later_attempt_warns_when_an_explicit_path_is_empty() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    for (save, warns) in [("true", true), ("mkdir $CHECKPOINT_PATH; touch $CHECKPOINT_PATH/x", false)] {
        let more = format!("retries: 1\ncheckpoint: {}/{warns}", mesh.folder.path().display());
        let id = submit(state, &spec(&more, &format!("[ $STARLING_EPOCH = 2 ] || {{ {save}; exit 1; }}")));
        succeeded(state, &id);
        for command in ["logs", "job"] {
            let shown = cli(state, &[command, &id]).ok();
            let both = shown.out + &shown.err;
            assert_eq!(both.contains("no checkpoint was found at"), warns, "{both}");
        }
    }
}

#[test]
fn a_container_of_another_user_commits_and_resumes() {
    let Some(podman) = Podman::to_try("checkpoints in a container") else { return };
    // The image has no C library, so a dynamically linked binary must bring its own.
    let image = "localhost/starling-user:1";
    podman.said(&["create", "--name", "base", IMAGE, "sh"]).expect("created");
    podman.said(&["commit", "--change", "USER 1234", "base", image]).expect("committed");
    let tables = format!("[local]\ncontainer_runtime = \"{}\"\n", podman.program.display());
    let mesh = Mesh::start(["alpha", "beta"].map(|name| Plan { tables: tables.clone(), ..Plan::new(name) }));
    let state = mesh.state("alpha");
    let script = r#"set -e; cd $CHECKPOINT_PATH; echo "attempt $STARLING_EPOCH found $(cat step)."
        case $STARLING_EPOCH in
        1) busybox mkdir next; echo committed >next/step
           "$STARLING_BIN" checkpoint commit --wait next; exit 3;;
        2) trap 'echo noticed >step; exit' TERM; echo ready; while :; do sleep 0.1; done;;
        esac"#;
    let id = submit(state, &spec(&format!("image: {image}\nretries: 1"), script));
    said(state, &id, "ready");
    assert_eq!(said(state, &id, "attempt 2 found"), "attempt 2 found committed.");
    cli(state, &["move", &id, elsewhere(&mesh, &id)]).ok();
    assert_eq!(said(state, &id, "attempt 3 found"), "attempt 3 found noticed.");
}

#[test]
fn what_a_job_saves_just_before_it_succeeds_is_kept() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (state, folder) = (mesh.state("alpha"), mesh.folder.path().join("final"));
    let run = "cd $CHECKPOINT_PATH; echo early >model; $STARLING_BIN checkpoint commit; echo final >model";
    let id = submit(state, &format!("checkpoint: auto\nrun: {run}\n"));
    succeeded(state, &id);
    let get = || cli(state, &["get", &id, "--checkpoint", &folder.display().to_string()]).ok();
    assert!(!get().err.contains("not empty"));
    assert_eq!(std::fs::read_to_string(folder.join("model")).expect("the model"), "final\n");
    assert!(get().err.contains("not empty"));
}
