//! `starling doctor --run` finds what is broken, admits what it could not try, and is in nobody's way.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use starling_harness::agents::Servers;
use starling_harness::doctor::{Checked, assert_no_job_is_left};

use super::as_user::add_user;
use super::gpus::{self, program};
use super::harness::inside::Background;
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};

#[test]
fn plain_servers_and_a_machine_pass_and_exchange_jobs() {
    let servers = Servers::start(2, "");
    let state = &servers.peer.state;
    let token = cli(state, &["token", "create", "--json"]).ok().json();
    let _alpha = PeerProcess::start(servers.folder.path(), Plan::new("alpha"), token["join"].as_str());
    has_free(state, 4);
    Checked::run(state, &[])
        .has("lab", "home tmpdir checkpoint move", "passed", "")
        .has("lab", "connection", "passed", "across nodes")
        .has("alpha", "home tmpdir checkpoint move", "passed", "")
        .has("alpha", "connection", "passed", "on one machine")
        .has("alpha", "gpus cuda nccl", "not_run", "virtual")
        .exits(0);
    for wrong in [["--cluster", "nowhere"], ["--timeout", "1s"], ["--image", "not an image"]] {
        assert_eq!(cli(state, &[&["doctor", "--run"][..], &wrong].concat()).code, 2, "{wrong:?}");
    }
}

fn has_free(state: &Path, gpus: u32) {
    until("alpha has reported its GPUs", || {
        let cluster = get(state, "/v1/clusters/alpha")?;
        if cluster["gpus"]["A100-80G"]["free"] == gpus { Ok(()) } else { Err(cluster.to_string()) }
    });
}

#[test]
fn what_is_broken_fails() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = gpus::peer(folder.path(), "....", "0,1", "");
    fs::write(folder.path().join("smi"), "GPU 0: NVIDIA A100 (UUID: GPU-00)\n").expect("written");
    let python =
        program(folder.path().join("python"), "#!/bin/sh\n[ $# = 2 ] || { echo Error 802 >&2; exit 3; }\n");
    has_free(mesh.state("alpha"), 2);
    Checked::run(mesh.state("alpha"), &["--python", &python.to_string_lossy()])
        .has("alpha", "gpus", "failed", "sees 1 of its 2 GPUs")
        .has("alpha", "cuda gloo nccl", "failed", "Error 802")
        .has("alpha", "move", "not_run", "a second cluster")
        .exits(5);

    // A healthy peer gives no job surroundings like these.
    let long = folder.path().join("x".repeat(70));
    fs::create_dir(&long).and_then(|()| fs::write(long.join("state"), "other bytes")).expect("written");
    let order =
        r#"{"checks": ["home", "tmpdir", "checkpoint", "connection"], "gpus": 0, "run": "x", "seconds": 1}"#;
    let mut probe = command();
    probe.args(["doctor", "--probe", order]).envs([
        ("TMPDIR", &long),
        ("CHECKPOINT_PATH", &long),
        ("HOME", &python),
    ]);
    probe.envs([("MASTER_ADDR", "127.0.0.1"), ("MASTER_PORT", "0"), ("STARLING_NODES", "2")]);
    let said = String::from_utf8(probe.output().expect("it runs").stdout).expect("text");
    for cause in ["create files in", "open a socket", "other bytes", "receive its other ranks"] {
        assert!(
            said.lines().any(|line| line.contains(cause) && line.contains("\"failed\"")),
            "{cause}: {said}"
        );
    }
}

#[test]
fn a_full_cluster_keeps_its_job_even_against_a_guarantee() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (alpha, state) = (mesh.peer("alpha"), mesh.state("alpha"));
    let ada = add_user(alpha, "ada", "member", &["vision"]);
    for tenant in ["vision", "default"] {
        cli(state, &["tenant", "set", tenant, "--gpus", "4", "--guaranteed", "2", "--borrow", "2"]).ok();
    }
    let borrower = submit(state, "{run: exec sleep 600, priority: 0, resources: {gpus: 4}}");
    in_state(state, &borrower, &["running"]);
    has_free(state, 0);
    for (flags, reason) in [(&["--token", &ada.token][..], "could preempt"), (&[], "cannot start its job")] {
        Checked::run(state, flags)
            .has("alpha", "gpus cuda nccl", "not_run", reason)
            .has("alpha", "home tmpdir connection checkpoint", "passed", "")
            .exits(7);
    }
    assert_eq!(of_attempts(&in_state(state, &borrower, &["running"]), "outcome"), [Value::Null]);
}

#[test]
fn it_gives_way_to_a_job_that_cannot_preempt_and_cleans_up_after_a_signal() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = gpus::peer(folder.path(), "....", "0", "");
    let (state, here) = (mesh.state("alpha"), folder.path().display());
    let script = format!("#!/bin/sh\n[ $# = 2 ] || {{ touch {here}/$3; exec sleep 600; }}\n");
    let python = program(folder.path().join("python"), &script);
    let hangs_in =
        |check: &str| until(check, || fs::metadata(folder.path().join(check)).map_err(|e| e.to_string()));
    has_free(state, 1);
    let mut doctor = command();
    doctor.arg("--state").arg(state).args([
        "doctor",
        "--run",
        "--json",
        "--python",
        &python.to_string_lossy(),
    ]);
    let mut doctor =
        Background(doctor.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts"));
    hangs_in("cuda");
    succeeded(state, &submit(state, "{run: 'true', priority: 0, resources: {gpus: 1, cpus: 10m}}"));
    hangs_in("gloo");
    // A test that runs in the background inherits that SIGINT is ignored.
    kill_process(Pid::from_child(&doctor.0), Signal::TERM).expect("it runs");
    let document = serde_json::from_reader(doctor.0.stdout.take().expect("a pipe")).expect("a document");
    Checked { code: doctor.0.wait().expect("it ends").code().expect("a code"), document }
        .has("alpha", "cuda", "not_run", "gave way")
        .has("alpha", "gloo checkpoint", "not_run", "interrupted")
        .exits(130);
    assert_no_job_is_left(state);
}
