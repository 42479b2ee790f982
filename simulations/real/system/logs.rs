//! `starling logs` delivers every byte or says what is missing, and ends with its reader.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use super::harness::pipe::ChildPipe;
use super::harness::{cli, command, ended, get, submit, until};
use super::mesh::{Mesh, Plan};
use super::service_calls::{INGRESS, SERVE, apply, serves};

fn peer(limits: &str) -> Mesh {
    Mesh::start([Plan { tables: format!("[limits]\n{limits}\n"), ..Plan::new("alpha") }])
}

/// Submits a script in which `step NAME` waits until the test has created the file NAME.
fn script(mesh: &Mesh, text: &str) -> String {
    let folder = mesh.folder.path().display();
    let run = format!("cd {folder}; step() {{ until [ -e $1 ]; do sleep 0.05; done; }}; {text}");
    submit(mesh.state("alpha"), &json!({ "run": run }).to_string())
}

fn follow(state: &Path, args: &[&str]) -> (Child, BufReader<ChildPipe>) {
    let mut command = command();
    command.arg("--state").arg(state).args(["logs", "--follow"]).args(args);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the binary starts");
    let out = ChildPipe::stdout(&mut child);
    (child, out)
}

fn read_until(out: &mut impl BufRead, end: u8) -> String {
    let mut bytes = Vec::new();
    out.read_until(end, &mut bytes).expect("reads");
    String::from_utf8(bytes).expect("text")
}

fn exits_well(child: &mut Child) {
    let status = until("logs exits", || child.try_wait().expect("waits").ok_or_else(|| "it runs".to_owned()));
    assert!(status.success(), "{status}");
}

#[test]
fn a_slow_follower_gets_every_rotated_file() {
    let mesh = peer("log_bytes = \"64KiB\"\nlog_files = 100");
    let id = script(&mesh, "echo begin; step go; seq -f %099.0f 50000");
    let (mut child, mut out) = follow(mesh.state("alpha"), &[&id]);
    assert_eq!(read_until(&mut out, b'\n'), "begin\n");
    fs::write(mesh.folder.path().join("go"), "").expect("writes");
    ended(mesh.state("alpha"), &id);
    let numbers = out.lines().map(|line| line.expect("a line").parse::<u32>().expect("a number"));
    assert!(numbers.eq(1..=50_000));
    exits_well(&mut child);
}

#[test]
fn what_rotation_deleted_is_counted_also_in_the_stored_copy() {
    // Logs are stored only if another cluster can keep them.
    let tables = "[limits]\nlog_bytes = \"64KiB\"\nlog_files = 2\n";
    let mesh = Mesh::start(["alpha", "beta"].map(|name| Plan { tables: tables.into(), ..Plan::new(name) }));
    let (state, id) = (mesh.state("alpha"), script(&mesh, "seq -f %099.0f 10000"));
    ended(state, &id);
    let text = cli(state, &["logs", &id]).ok().out;
    let (marker, kept) = text.split_once('\n').expect("lines");
    let missing = format!("[starling: {} bytes of stdout are missing: log rotation", 1_000_000 - kept.len());
    assert!(marker.starts_with(&missing) && kept.ends_with("010000\n"), "{marker}");
    super::round_trip::logs_are_copied(state, &id);
    let attempts = |name| fs::read_dir(mesh.state(name).join("attempts")).expect("lists");
    // A power cut can leave the cluster's own files empty.
    for attempt in attempts("alpha").chain(attempts("beta")) {
        for log in fs::read_dir(attempt.expect("an entry").path().join("logs")).expect("lists") {
            fs::write(log.expect("an entry").path(), "").expect("empties");
        }
    }
    for name in ["alpha", "beta"] {
        assert!(cli(mesh.state(name), &["logs", &id]).ok().out == text, "at {name}");
    }
    for attempt in attempts("alpha").chain(attempts("beta")) {
        fs::remove_dir_all(attempt.expect("an entry").path().join("logs")).expect("removes");
    }
    assert!(cli(state, &["logs", &id]).ok().out == text);
}

#[test]
fn a_small_log_outlives_its_cluster_in_the_record() {
    let mut mesh = Mesh::three();
    // Lines that two streams get at once have no order.
    let go = mesh.folder.path().join("go");
    let run = format!("printf 'one\\n\\377 two\\n'; until [ -e {go:?} ]; do sleep 0.05; done; echo oops >&2");
    let spec = json!({"run": run, "placement": {"clusters": ["gamma"]}});
    let id = submit(mesh.state("alpha"), &spec.to_string());
    super::resuming::said(mesh.state("alpha"), &id, "two");
    fs::write(go, "").expect("writes");
    super::round_trip::logs_are_copied(mesh.state("alpha"), &id);
    let record = get(mesh.state("alpha"), &format!("/v1/jobs/{id}/record")).expect("a record");
    assert!(record["files"].is_null() && record["small_logs"][0]["files"] == json!({}), "{record:#}");
    let job = get(mesh.state("alpha"), &format!("/v1/jobs/{id}")).expect("a job");
    let copies = job["files"]["logs"][0]["copies"].as_array().expect("copies");
    assert_eq!(copies.iter().filter(|copy| copy["confirmed"] == true).count(), 3, "{job:#}");
    let read = |state: &Path| {
        let lines = |args: &[&str]| cli(state, args).ok().json()["lines"].take();
        [lines(&["--json", "logs", &id]), lines(&["--json", "logs", &id, "--tail", "1"])]
    };
    let before = read(mesh.state("gamma"));
    assert_eq!(before, [json!(["one", "\\xff two", "oops"]), json!(["\\xff two", "oops"])]);
    let timed = |state: &Path| cli(state, &["--json", "logs", &id, "-t"]).ok().json()["lines"].take();
    let times = timed(mesh.state("gamma"));
    assert!(times[0].as_str().is_some_and(|line| line.ends_with("Z one")), "{times}");
    mesh.peer_mut("gamma").kill();
    assert_eq!((read(mesh.state("beta")), timed(mesh.state("beta"))), (before, times));
}

#[test]
fn streams_keep_their_order_and_times_while_the_job_runs_and_after_its_cluster_is_gone() {
    let mut mesh = Mesh::three();
    let (alpha, folder) = (mesh.state("alpha").to_owned(), mesh.folder.path().to_owned());
    // The long line keeps the log out of the job's record.
    let run = format!(
        "cd {}; step() {{ until [ -e $1 ]; do sleep 0.05; done; }}
        echo one >&2; step 1; echo two; step 2; echo three >&2; step 3; printf '%02000d\\n' 4; step 4",
        folder.display()
    );
    let id = submit(&alpha, &json!({ "run": run, "placement": { "clusters": ["gamma"] } }).to_string());
    let logs = |flags: &[&str]| cli(&alpha, &[&["logs", &id], flags].concat()).ok().out;
    let (mut child, mut out) = follow(&alpha, &[&id, "--timestamps"]);
    let mut timed = Vec::new();
    let long = format!("{:02000}", 4);
    for (step, word) in (1..).zip(["one", "two", "three", &long]) {
        timed.push(read_until(&mut out, b'\n'));
        assert!(timed[step - 1].ends_with(&format!("Z {word}\n")), "{timed:?}");
        assert_eq!(logs(&["--timestamps"]), timed.concat());
        fs::write(folder.join(step.to_string()), "").expect("writes");
    }
    exits_well(&mut child);
    let third = timed[2].split(' ').next().expect("a time");
    let check = || {
        assert_eq!(logs(&[]), format!("one\ntwo\nthree\n{long}\n"));
        assert_eq!(logs(&["-t", "--since", "1h"]), timed.concat());
        assert_eq!(logs(&["--since", third]), format!("three\n{long}\n"));
        assert_eq!(logs(&["--since", "now"]), "");
    };
    check();
    super::round_trip::logs_are_copied(&alpha, &id);
    mesh.peer_mut("gamma").kill();
    check();
}

/// How often a list in a document of `--json` has this line.
fn count(list: &Value, line: &str) -> usize {
    list.as_array().expect("a list").iter().filter(|listed| *listed == line).count()
}

#[test]
fn a_service_shows_all_replicas_as_they_come_and_go() {
    let mesh = Mesh::start([Plan { tables: INGRESS.into(), ..Plan::new("alpha") }]);
    let (state, folder) = (mesh.state("alpha"), tempfile::tempdir().expect("a folder"));
    let script = format!("echo begun; {SERVE}");
    // A follower with `--json` prints only at its end. Without replicas, it says that it has started.
    cli(state, &["cluster", "drain", "alpha"]).ok();
    apply(state, folder.path(), &script, "service: {ready: /health, replicas: 2}").ok();
    let mut collector = command();
    collector.arg("--state").arg(state).args(["service", "logs", "chat", "-f", "--json"]);
    let mut collector = collector.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut notes = ChildPipe::stderr(&mut collector);
    assert!(read_until(&mut notes, b'\n').contains("waiting for one"));
    cli(state, &["cluster", "undrain", "alpha"]).ok();
    serves(state, 1, 2);
    let logs = |flags: &[&str]| cli(state, &[&["service", "logs", "chat"], flags].concat()).ok().out;
    let timed = logs(&["--timestamps"]);
    assert!(timed.lines().map(|line| line.split(' ').nth(1)).is_sorted(), "{timed}");
    let all = logs(&[]);
    assert!(all.contains("[chat-1] begun\n") && all.contains("[chat-2] begun\n"), "{all}");
    assert!(logs(&["--replica", "2"]).starts_with("begun\n"));
    let document =
        |flags: &[&str]| cli(state, &[&["service", "logs", "chat", "--json"], flags].concat()).ok().json();
    let both = document(&[]);
    assert_eq!(count(&both["lines"], "[chat-1] begun"), 1, "{both}");
    assert_eq!(count(&both["program_lines"], "begun"), 2, "{both}");
    assert_eq!(count(&document(&["--timestamps"])["program_lines"], "begun"), 2);
    let one = document(&["--replica", "2", "--timestamps"]);
    assert_eq!(count(&one["lines"], "begun"), 0, "{one}");
    assert_eq!(count(&one["program_lines"], "begun"), 1, "{one}");
    assert_eq!(cli(state, &["logs", "chat-2", "--json"]).ok().json().get("program_lines"), None);

    let mut follower = command();
    follower.arg("--state").arg(state).args(["service", "logs", "chat", "-f"]).stdout(Stdio::piped());
    let mut child = follower.spawn().expect("the binary starts");
    let lines = ChildPipe::stdout(&mut child).lines().map(|line| line.expect("a line"));
    let mut starts = lines.filter(|line| line.ends_with("begun"));
    assert_eq!(starts.by_ref().take(2).count(), 2);
    cli(state, &["service", "restart", "chat"]).ok();
    assert_eq!(starts.next().as_deref(), Some("[chat-3] begun"));
    cli(state, &["service", "delete", "chat"]).ok();
    assert!(starts.all(|line| line == "[chat-4] begun"));
    exits_well(&mut child);
    let collected: Value = serde_json::from_reader(ChildPipe::stdout(&mut collector)).expect("JSON");
    assert!(count(&collected["program_lines"], "begun") >= 2, "{collected}");
    exits_well(&mut collector);
}

#[test]
fn a_progress_bar_is_live_and_hides_nothing() {
    let mesh = peer("");
    let bar = "for i in $(seq 3000); do printf '\\rstep %d' $i; done; printf '!'";
    let id = script(&mesh, &format!("{bar}; step go; printf '\\n\\377 fatal'"));
    let (mut child, mut out) = follow(mesh.state("alpha"), &[&id]);
    let steps: String = (1..=3000).map(|step| format!("\rstep {step}")).collect();
    assert!(read_until(&mut out, b'!') == steps + "!");
    fs::write(mesh.folder.path().join("go"), "").expect("writes");
    let mut rest = Vec::new();
    out.read_to_end(&mut rest).expect("reads");
    assert_eq!(rest, b"\n\xff fatal\n");
    exits_well(&mut child);
    assert_eq!(cli(mesh.state("alpha"), &["--json", "logs", &id]).ok().json()["lines"][1], "\\xff fatal");
}

#[test]
fn a_follower_ends_with_its_reader_while_the_job_is_silent() {
    let mesh = peer("");
    let (mut child, mut out) = follow(mesh.state("alpha"), &[&script(&mesh, "echo ready; sleep 600")]);
    assert_eq!(read_until(&mut out, b'\n'), "ready\n");
    drop(out);
    exits_well(&mut child);
}

#[test]
fn following_survives_a_restart_of_the_peer_that_is_asked() {
    let mut mesh = peer("");
    let text =
        "printf 'old\\none\\n'; step err; echo e1 >&2; step go; echo e2 >&2; seq 3; touch more; step end";
    let (id, folder) = (script(&mesh, text), mesh.folder.path().to_owned());
    let exists = |name| until(name, || fs::metadata(folder.join(name)).map_err(|e| e.to_string()));
    super::resuming::said(mesh.state("alpha"), &id, "one");
    fs::write(folder.join("err"), "").expect("writes");
    until("both streams are in the log", || {
        let out = cli(mesh.state("alpha"), &["logs", &id]).out;
        if out == "old\none\ne1\n" { Ok(()) } else { Err(out) }
    });
    let (mut child, mut out) = follow(mesh.state("alpha"), &[&id, "--tail", "1"]);
    assert_eq!(read_until(&mut out, b'1'), "one\ne1");
    mesh.peer_mut("alpha").kill();
    fs::write(folder.join("go"), "").expect("writes");
    exists("more");
    mesh.peer_mut("alpha").restart();
    fs::write(folder.join("end"), "").expect("writes");
    let mut rest: Vec<String> = out.lines().map(|line| line.expect("a line")).collect();
    rest.sort();
    assert_eq!(rest, ["", "1", "2", "3", "e2"]);
    exits_well(&mut child);
}

#[test]
fn an_array_shows_its_jobs_with_their_indices() {
    let mesh = peer("");
    let state = mesh.state("alpha");
    let id = submit(state, "array: 3-5%1\nrun: printf \"job $STARLING_ARRAY_INDEX\"\n");
    let wanted = ["[3] job 3", "[4] job 4", "[5] job 5"];
    let followed = cli(state, &["logs", "--follow", &id]).ok().out;
    let mut lines: Vec<&str> = followed.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, wanted);
    assert_eq!(cli(state, &["--json", "logs", &id]).ok().json()["lines"], json!(wanted));
}
