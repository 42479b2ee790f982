//! The README's first job on three peers that share no files: code goes out and results come back while peers die.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};
use super::project;
use super::round_trip::cli_at;
use super::user_files::has_python;

const PEERS: [&str; 3] = ["alpha", "beta", "gamma"];

/// The folders that a peer must not see: the user's and those of the other peers.
fn hidden_from(name: &str, root: &Path) -> Vec<String> {
    let others = PEERS.into_iter().chain(["laptop"]).filter(|other| *other != name);
    others.map(|other| format!("'{}'", root.join(other).display())).collect()
}

/// A program that starts the binary in a mount namespace of its own, in which those folders are empty.
fn isolated(name: &str, root: &Path) -> PathBuf {
    let path = root.join(format!("{name}.sh"));
    let script = format!(
        "#!/bin/sh\nset -e\n[ -n \"$ISOLATED\" ] || ISOLATED=1 exec unshare --mount --propagation private \"$0\" \"$@\"\n\
         for folder in {}; do mount -t tmpfs -o ro tmpfs \"$folder\"; done\nexec '{exe}' \"$@\"\n",
        hidden_from(name, root).join(" "),
        exe = starling_exe()
    );
    // A child writes it: a descriptor of this process could leak into a parallel test's fork and make the file busy.
    let written = Command::new("sh").args(["-c", "printf %s \"$1\" >\"$0\""]).arg(&path).arg(script).status();
    assert!(written.expect("a shell").success());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
    path
}

/// Only beta and gamma have the GPU that the job asks for.
fn isolated_mesh() -> Mesh {
    let folder = tempfile::tempdir().expect("a folder");
    for name in PEERS.into_iter().chain(["laptop"]) {
        fs::create_dir(folder.path().join(name)).expect("a folder");
    }
    let mut peers: Vec<PeerProcess> = Vec::new();
    for name in PEERS {
        let gpu = if name == "alpha" { "T4" } else { "H100" };
        let plan = Plan { binary: isolated(name, folder.path()), gpu, ..Plan::new(name) };
        let token = peers.first().map(PeerProcess::token);
        peers.push(PeerProcess::start(folder.path(), plan, token.as_deref()));
    }
    let mesh = Mesh { peers, folder };
    mesh.agree();
    mesh
}

#[test]
fn a_training_script_runs_elsewhere_and_its_results_outlive_the_cluster() {
    let mount = Command::new("unshare").args(["--mount", "mount", "-t", "tmpfs", "tmpfs", "/tmp"]).output();
    if !mount.is_ok_and(|done| done.status.success()) {
        println!("not tried: peers in mount namespaces need root");
        return;
    }
    if !has_python() {
        return;
    }
    let mut mesh = isolated_mesh();
    let root = mesh.folder.path().to_owned();
    let (laptop, folder) = (root.join("laptop"), root.join("laptop/project"));
    project::write(&folder);
    for name in PEERS {
        let look = format!("test -z \"$(find {} -mindepth 1)\"", hidden_from(name, &root).join(" "));
        let spec = serde_json::json!({ "run": look, "placement": { "clusters": [name] } });
        succeeded(mesh.state(name), &submit(mesh.state(name), &spec.to_string()));
    }

    // The job is held, so that it can start only after the folder and the submitting peer are gone.
    let line = ["--json", "run", "--gpu", "H100", "--hold", "--output", "out", "--", "python3", "train.py"];
    let submitted = cli_at(&folder, mesh.state("alpha"), &line).ok();
    mesh.peer_mut("alpha").kill();
    fs::remove_dir_all(&folder).expect("removed");
    assert!(submitted.err.contains("6 files") && submitted.err.contains("scratch.tmp"), "{submitted:?}");
    let id = submitted.json()["id"].as_str().expect("an id").to_owned();
    cli(mesh.state("beta"), &["job", &id, "release"]).ok();
    let waited = cli(mesh.state("beta"), &["--json", "wait", &id, "--timeout", "90s"]).ok().json();
    let ended = &waited["jobs"][0];
    let copies = ended["files"]["outputs"]["copies"].as_array().expect("copies");
    assert_eq!(copies.iter().filter(|copy| copy["confirmed"] == true).count(), 2, "{ended:#}");
    let ran_at = ended["attempts"][0]["cluster"].as_str().expect("a cluster");

    mesh.peer_mut("alpha").restart();
    mesh.agree();
    until("the logs are on two clusters", || {
        let job = job(mesh.state("alpha"), &id)?;
        if job["files"]["logs"][0]["durable"] == true { Ok(()) } else { Err(job["files"].to_string()) }
    });
    let logs = cli(mesh.state("alpha"), &["logs", &id]).ok().out;
    assert!(logs.starts_with("epoch 100: loss") && logs.trim_end().ends_with(project::LAST_LINE), "{logs}");
    mesh.peer_mut(ran_at).kill();

    cli_at(&laptop, mesh.state("alpha"), &["get", &id, "./results"]).ok();
    assert_eq!(project::check_results(&laptop.join("results")), ran_at);
    assert_eq!(cli(mesh.state("alpha"), &["logs", &id]).ok().out, logs);
    assert_eq!(
        cli(mesh.state("alpha"), &["logs", &id, "--tail", "1"]).ok().out.trim_end(),
        project::LAST_LINE
    );
    assert_eq!(of_attempts(&job(mesh.state("alpha"), &id).expect("the job"), "epoch"), [1], "it ran once");
}
