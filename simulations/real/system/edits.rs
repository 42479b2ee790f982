//! `starling job set`, and the messages that submitters ask for.

use std::fs;

use serde_json::Value;

use super::as_user::add_user;
use super::harness::*;
use super::mesh::{Mesh, Plan};

#[test]
fn a_changed_priority_counts_for_waiting_and_running_jobs_within_the_limits_of_a_submit() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (peer, state) = (mesh.peer("alpha"), mesh.state("alpha"));
    let whole = "{resources: {gpus: 4}, max_runtime: 1h, run: sleep 600}";
    let first = try_submit(state, whole, Some("once")).expect("it is taken");
    in_state(state, &first, &["running"]);
    let second = submit(state, whole);
    let refused = |out: Out, why: &str| assert!(out.code != 0 && out.err.contains(why), "{why}: {out:?}");
    let set = |id: &str, flags: &[&str]| cli(state, &[&["job", "set", id][..], flags].concat());
    refused(set(&first, &["--hold"]), "only a waiting job can be held");
    refused(set(&first, &["--max-runtime", "30m"]), "cannot be shortened");
    refused(set(&second, &["--priority", "101"]), "priority");

    assert!(set(&second, &["--hold", "--max-runtime", "2h"]).ok().out.contains("a time limit of 2h"));
    assert!(set(&first, &["--priority", "low"]).ok().err.contains("it loses its work"));
    assert_eq!(try_submit(state, whole, Some("once")).expect("it is the same job"), first);
    assert_eq!(job_state(state, &second), "pending");
    cli(state, &["job", "release", &second]).ok();
    in_state(state, &second, &["running"]);
    in_state(state, &first, &["pending"]);

    set(&second, &["--priority", "30"]).ok();
    set(&first, &["--priority", "40"]).ok();
    in_state(state, &first, &["running"]);

    let array = submit(state, "{array: 3, priority: 0, resources: {gpus: 4}, run: sleep 600}");
    until("the array has its last job", || job(state, &format!("{array}.2")));
    until("all of its jobs are changed", || match set(&array, &["--priority", "5"]).ok() {
        out if out.err.contains("still being created") => Err(out.err),
        _ => Ok(()),
    });
    assert_eq!(job(state, &format!("{array}.2")).expect("a job")["priority"], 5);

    cli(state, &["tenant", "set", "default", "--gpu-hours", "100"]).ok();
    refused(set(&second, &["--max-runtime", "30h"]), "could not run with that time limit");
    let (ada, eve) =
        (add_user(peer, "ada", "member", &["default"]), add_user(peer, "eve", "member", &["other"]));
    refused(ada.run(peer, &["job", "set", &second, "--priority", "100"]), "may use priorities up to");
    assert_eq!(eve.run(peer, &["job", "set", &second, "--hold"]).code, 3);
}

#[test]
fn a_running_attempt_gets_a_longer_time_limit_within_its_tenants_gpu_hours() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    cli(state, &["tenant", "set", "default", "--gpu-hours", "10"]).ok();
    let id = submit(state, "{resources: {gpus: 1}, max_runtime: 20s, run: sleep 22}");
    in_state(state, &id, &["running"]);
    let out = cli(state, &["job", "set", &id, "--max-runtime", "1h"]).ok();
    assert_eq!(out.err, "");
    let shown = cli(state, &["job", "show", &id]).ok().out;
    assert!(shown.contains("time limit  1h; this attempt has 59m"), "{shown}");
    assert_eq!(of_attempts(&succeeded(state, &id), "outcome"), [exited(0)]);
}

#[test]
fn a_submitter_is_told_once_through_another_peer_although_its_notifier_fails_at_first() {
    let folder = tempfile::tempdir().expect("a folder");
    let (inbox, tried) = (folder.path().join("inbox"), folder.path().join("tried"));
    let shell = format!("mkdir {} && exit 1; (cat; echo) >> {}", tried.display(), inbox.display());
    let tables =
        format!("[jobs]\nnotifier = 'mail'\n[[alerts.commands]]\nname = 'mail'\nshell = '{shell}'\n");
    let mesh = Mesh::start([Plan::new("alpha"), Plan { tables, ..Plan::new("beta") }]);
    let state = mesh.state("alpha");
    let ada = add_user(mesh.peer("alpha"), "ada", "member", &["default"]);
    let jobs = [
        ("quiet", "fail", &["--", "true"][..]),
        ("crash", "fail", &["--", "false"]),
        ("sweep", "end", &["--array", "0-2", "--", "true"]),
    ];
    let mut ids = Vec::new();
    for (name, when, rest) in jobs {
        let words = [&["--json", "run", "--name", name, "--notify", when], rest].concat();
        ids.push(ada.run(mesh.peer("alpha"), &words).ok().json()["id"].as_str().expect("an id").to_owned());
    }
    for id in ids {
        until("the record notes the message", || {
            let record = get(state, &format!("/v1/jobs/{id}/record"))?;
            (record["notified"] == "ended").then_some(()).ok_or_else(|| record.to_string())
        });
    }
    let inbox = fs::read_to_string(inbox).expect("there are messages");
    let told = inbox.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let mut told: Vec<String> =
        told.map(|m| format!("{} {} {}", m["name"], m["status"], m["user"])).collect();
    told.sort();
    assert_eq!(told, [r#""crash" "failed" "ada""#, r#""sweep" "succeeded" "ada""#]);
}
