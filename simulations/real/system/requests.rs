//! A peer enforces CPU and memory requests with this machine's cgroups. `deploy/test host` adds systemd and Docker.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::harness::{cli, ended, of_attempts, submit, succeeded, until};
use super::mesh::{PeerProcess, Plan};
use super::podman::{IMAGE, Podman};

/// Takes about 256 MiB in a child process, and then ends.
const HOG: &str = "(x=0123456789abcdef; while [ ${#x} -lt 100000000 ]; do x=$x$x; done)";

fn start(folder: &Path, local: &str) -> (PeerProcess, Value) {
    let tables = format!("[jobs]\nenforce_requests = true\n[local]\n{local}\n");
    let peer = PeerProcess::start(folder, Plan { tables, ..Plan::new("alpha") }, None);
    let doctor = peer.get("/v1/doctor");
    let finding = doctor["findings"].as_array().and_then(|all| all.iter().find(|f| f["about"] == "limits"));
    (peer, finding.expect("a finding about limits").clone())
}

fn only_the_greedy_job_fails(local: &str, mut spec: Value) {
    let folder = tempfile::tempdir().expect("a folder");
    let (peer, finding) = start(folder.path(), local);
    if finding["weight"] == "warn" {
        return println!("not tried: enforced requests: {}", finding["text"]);
    }
    spec["resources"] = json!({ "cpus": 0.5, "memory": "64Mi" });
    let mut run = |script: &str| {
        spec["run"] = json!(script);
        submit(&peer.state, &spec.to_string())
    };
    let neighbour = run("echo ready; until [ -e go ]; do sleep 0.1; done");
    until("the neighbour runs", || {
        let log = cli(&peer.state, &["logs", &neighbour]).out;
        if log.contains("ready") { Ok(()) } else { Err(log) }
    });
    let attempt = peer.state.join(format!("attempts/{neighbour}-1"));
    let guard = starling::backends::local::files::AttemptDir::new(attempt).spec().expect("a spec");
    let (_, plan) =
        guard.ranks[0].env.iter().find(|(name, _)| name == "STARLING_GUARD_LIMITS").expect("limits");
    let plan: Value = serde_json::from_str(plan).expect("JSON");
    let [cpu, memory] = ["cpu", "memory"].map(|name| Path::new(plan["groups"][name].as_str().expect(name)));
    let (file, weight) = if cpu == memory { ("cpu.weight", "5\n") } else { ("cpu.shares", "512\n") };
    assert_eq!(fs::read_to_string(cpu.join(file)).expect(file), weight);

    // The job may pass its worker's failure on, ignore it, or wait for ever.
    for rest in ["exit $?", "exit 0", "sleep 600"] {
        let job = ended(&peer.state, &run(&format!("{HOG}; {rest}")));
        assert_eq!(of_attempts(&job, "outcome")[0], json!({ "kind": "signaled", "value": 9 }), "{job:#}");
        let reason = job["reason"].to_string();
        assert!(job["state"] == "failed" && reason.contains("killed for memory: it may take 64"), "{job:#}");
    }
    let killed = ended(&peer.state, &run("sh -c 'kill -9 $$'; exit $?"));
    assert!(killed["state"] == "failed" && !killed["reason"].to_string().contains("memory"), "{killed:#}");
    if guard.containers.is_none() {
        assert_ne!(cli(&peer.state, &["exec", &neighbour, "--", "sh", "-c", HOG]).code, 0);
        cli(&peer.state, &["exec", &neighbour, "--", "true"]).ok();
    }
    fs::write(guard.workdir.join("go"), "").expect("written");
    succeeded(&peer.state, &neighbour);
    assert!(!cpu.exists() && !memory.exists() && !memory.with_extension("shells").exists(), "{plan}");
}

#[test]
fn a_job_that_exceeds_its_memory_fails_alone() {
    only_the_greedy_job_fails("", json!({}));
}

#[test]
fn a_container_that_exceeds_its_memory_fails_alone() {
    match Podman::make() {
        Ok(podman) => only_the_greedy_job_fails(
            &format!("container_runtime = '{}'", podman.program.display()),
            json!({ "image": IMAGE }),
        ),
        Err(why) => println!("not tried: the limits of containers: {why}"),
    }
}

#[test]
fn without_cgroups_the_job_runs_and_both_it_and_the_operator_are_told() {
    let folder = tempfile::tempdir().expect("a folder");
    let (peer, finding) = start(folder.path(), "cgroups = false");
    assert_eq!(finding["weight"], "warn");
    let id = submit(&peer.state, &json!({ "run": HOG, "resources": { "memory": "64Mi" } }).to_string());
    succeeded(&peer.state, &id);
    let job = ended(&peer.state, &id).to_string();
    assert!(job.contains("cannot enforce CPU and memory requests: local.cgroups is false"), "{job}");
}
