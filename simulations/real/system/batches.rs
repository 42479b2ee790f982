//! `starling submit` of many files.

use std::collections::BTreeSet;

use serde_json::Value;

use super::harness::*;
use super::mesh::{Mesh, Plan};

/// Writes these as files and submits them at once: the exit code, and what is said of each.
fn submit_all(mesh: &Mesh, at: &str, texts: &[String], more: &[&str]) -> (i32, Vec<Value>) {
    let write = |(n, text)| {
        let file = mesh.folder.path().join(format!("{n}.job"));
        std::fs::write(&file, text).expect("written");
        file.display().to_string()
    };
    let files: Vec<String> = texts.iter().enumerate().map(write).collect();
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    let out = cli(mesh.state(at), &[&["--json", "submit"], &files[..], more].concat());
    let said: Value = serde_json::from_str(&out.out).unwrap_or_default();
    (out.code, said["jobs"].as_array().cloned().unwrap_or_default())
}

fn ids(jobs: &[Value]) -> Vec<&str> {
    jobs.iter().filter_map(|job| job["id"].as_str()).collect()
}

#[test]
fn what_was_answered_outlives_a_kill_of_all_and_a_retry_elsewhere_makes_nothing_twice() {
    let mut mesh = Mesh::three();
    let mut texts: Vec<_> = (0..100).map(|n| format!("job_id: j{n}\nhold: true\nrun: 'true'\n")).collect();
    texts[3] = "speed: 9".into();
    texts[5] = texts[4].clone();
    // More than a request holds, once it is quoted.
    texts[80] += &"\n".repeat(40_000);
    let (code, first) = submit_all(&mesh, "alpha", &texts, &[]);
    mesh.peers.iter_mut().for_each(|peer| peer.kill());
    assert_eq!((code, ids(&first).len()), (7, 99), "{first:#?}");
    assert_eq!(first[3]["error"]["code"], "invalid_spec");
    assert_eq!(ids(&first).into_iter().collect::<BTreeSet<_>>().len(), 98);

    let (code, none) = submit_all(&mesh, "alpha", &texts, &[]);
    let errors = [63, 64].map(|n| none[n]["error"]["code"].as_str());
    assert_eq!((code, errors), (4, [Some("unreachable"), Some("not_sent")]));

    mesh.peers.iter_mut().for_each(|peer| peer.restart());
    mesh.agree();
    let (_, again) = submit_all(&mesh, "beta", &texts, &[]);
    assert_eq!(ids(&again), ids(&first), "{again:#?}");
    for (n, id) in (6..).zip(ids(&first[6..])) {
        assert_eq!(job(mesh.state("gamma"), id).expect("kept")["name"], format!("j{n}"));
    }
}

#[test]
fn files_of_several_kinds_are_waited_for_and_a_mistake_on_the_line_sends_none() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let script = "#!/bin/sh\n#SBATCH --output=/dev/null\ntrue\n";
    let texts = ["{run: 'true'}", r#"{"run": "exit 3", "retries": 0}"#, script].map(String::from);
    for wrong in ["--key=k", "--follow", "no-such-file"] {
        assert_eq!(submit_all(&mesh, "alpha", &texts, &[wrong]).0, 2, "{wrong}");
    }
    let (code, jobs) = submit_all(&mesh, "alpha", &texts, &["--dry-run"]);
    assert_eq!((code, &jobs[1]["reading"]["job"]["run"]), (0, &"exit 3".into()), "{jobs:#?}");
    assert_eq!(mesh.peers[0].get("/v1/jobs")["jobs"], serde_json::json!([]));
    let (code, jobs) = submit_all(&mesh, "alpha", &texts, &["--wait"]);
    let states: Vec<_> = jobs.iter().filter_map(|job| job["state"].as_str()).collect();
    assert_eq!((code, states), (1, vec!["succeeded", "failed", "succeeded"]), "{jobs:#?}");
}

#[test]
fn jobs_of_one_request_wait_each_for_its_own() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let [held, done] = ["hold: true\nrun: 'true'", "run: 'true'"].map(|spec| submit(state, spec));
    let texts = [&held, &done, "zzzzzzzz", &done].map(|id| format!("run: 'true'\nafter: [{{job: '{id}'}}]"));
    let (_, jobs) = submit_all(&mesh, "alpha", &texts, &[]);
    assert_eq!(jobs[2]["error"]["code"], "no_such_job");
    let [waits, one, other] = ids(&jobs)[..] else { panic!("{jobs:#?}") };
    succeeded(state, one);
    succeeded(state, other);
    assert!(of_attempts(&job(state, waits).expect("there"), "epoch").is_empty());
}
