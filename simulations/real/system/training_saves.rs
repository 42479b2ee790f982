//! An ordinary training script keeps its saves through crashes and moves, and is told when it does not.

use std::path::Path;

use serde_json::Value;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{durable, said};

fn run(state: &Path, more: &str, script: &str) -> String {
    submit(state, &format!("{more}\nrun: {}\n", Value::from(script)))
}

fn is_shown(state: &Path, id: &str, text: &str) {
    said(state, id, text);
    until(text, || {
        let shown = cli(state, &["job", id]).out;
        if shown.contains(text) { Ok(()) } else { Err(shown) }
    });
}

#[test]
fn a_retry_finds_the_finished_save_or_says_that_it_has_none() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let script = r#"[ $STARLING_EPOCH = 1 ] || { echo found $(ls results).; exit; }
        mkdir -p results/step-1; cd results; echo 1 | tee step-1/a step-1/b
        until touch ../now; [ ../now -nt step-1/b ]; do :; done; mkdir step-2; echo 2 >step-2/a; exit 1"#;
    let [kept, elsewhere, none] = ["checkpoint: ./results", "checkpoint: auto", ""]
        .map(|more| run(state, &format!("retries: 1\n{more}"), script));
    assert_eq!(said(state, &kept, "found"), "found step-1.");
    assert!(cli(state, &["job", &kept]).out.contains("leaves out the unfinished save results/step-2"));
    assert!(!cli(state, &["logs", &kept]).err.contains("from the beginning"));
    for id in [elsewhere, none] {
        is_shown(state, &id, "starts from the beginning");
    }
}

#[test]
fn logs_hold_no_snapshot_back_and_an_open_save_or_too_much_memory_raises_a_notice() {
    let mesh = Mesh::start([Plan { tables: super::cordoned::SAMPLING.into(), ..Plan::new("alpha") }]);
    let (state, more) = (mesh.state("alpha"), "checkpoint: {path: ./results, every: 1s}");
    let logging =
        run(state, more, "echo 1 >results/state; while sleep 0.05; do echo x; done >results/train.log");
    let stuck = run(state, more, "exec sleep 600 3>results/weights");
    let large = run(
        state,
        "resources: {memory: 1MiB}",
        "x=$(head -c 8000000 /dev/zero | tr '\\0' x); sleep 600; true",
    );
    durable(state, &logging, "1.1");
    is_shown(state, &stuck, "a snapshot is overdue: results/weights is open for writing");
    is_shown(state, &large, "of memory, but asked for 1");
}

#[test]
fn a_move_waits_for_a_save_of_several_files() {
    let mesh = Mesh::start(["alpha", "beta"].map(Plan::new));
    let (state, gate) = (mesh.state("alpha"), mesh.folder.path().join("gate"));
    let script = format!(
        r#"cd results; [ $STARLING_EPOCH = 1 ] || {{ echo found $(ls step-2).; exit; }}
        mkdir step-1 step-2; echo 1 | tee step-1/a step-1/b; exec 3>step-2/a; echo saving
        until [ -e {} ]; do echo 2 >&3; sleep 0.1; done; exec 3>&-; sleep 1; echo 2 >step-2/b; sleep 600"#,
        gate.display()
    );
    let id = run(state, "checkpoint: ./results", &script);
    said(state, &id, "saving");
    let (here, there) = match in_state(state, &id, &["running"])["cluster"] == "alpha" {
        true => ("alpha", "beta"),
        false => ("beta", "alpha"),
    };
    cli(state, &["move", &id, there]).ok();
    let stop = mesh.state(here).join(format!("attempts/{id}-1/stop"));
    until("the guard is told", || if stop.exists() { Ok(()) } else { Err(stop.display().to_string()) });
    std::fs::write(gate, "").expect("written");
    assert_eq!(said(state, &id, "found"), "found a b.");
}

#[test]
fn a_silent_job_is_restarted() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let id = run(state, "stall_timeout: 2s\nretries: 1", "[ $STARLING_EPOCH = 1 ] && sleep 600; echo again");
    said(state, &id, "again");
    assert!(cli(state, &["job", &id]).out.contains("no progress within stall_timeout"));
}
