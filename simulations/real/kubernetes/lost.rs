//! Attempts that no kubelet ends in the ordinary way: a node that is cut off, a guard that is killed, and a gang that a
//! quota admits in part.

use std::path::Path;

use serde_json::{Value, json};
use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script};
use starling::core::BackendCommand;
use starling::model::Outcome;
use starling::model::staging::PartKind;

use super::backend::{Desk, lines, wait_until_async};
use super::cluster::{control, kubectl};
use super::ground::{Ground, PODS, block_on};
use super::harness::{cli, ended, get, in_state, job, of_attempts, submit, succeeded, until};
use super::peers::Peer;
use super::speed::Other;

const QUOTAS: &str = "/api/v1/namespaces/starling/resourcequotas";
const ENDLESS: &str = "trap 'exit 0' TERM; while :; do sleep 0.2; done";

pub fn a_partial_gang_frees_its_gpus_and_a_killed_guard_is_a_failure() {
    block_on(async {
        let ground = Ground::make().await;
        let quota = json!({ "apiVersion": "v1", "kind": "ResourceQuota", "metadata": { "name": "gpus" },
            "spec": { "hard": { "requests.nvidia.com/gpu": "4" } } });
        ground.call("POST", QUOTAS, Some(&quota)).await.expect("a quota");
        let unused =
            async || ground.list(QUOTAS).await[0]["status"]["used"]["requests.nvidia.com/gpu"] == "0";
        wait_until_async("the quota is in force", &unused).await;
        for (n, guarded) in [(1, true), (2, false)] {
            let desk = Desk::new(&ground, &ground.url, &format!("gang-{n}"), |c| {
                c.guard_image = c.guard_image.take().filter(|_| guarded);
            })
            .await;
            let (mut ear, _) = Ear::adopt(&*desk.backend).await;
            let mut gang = script(ENDLESS);
            (gang.nodes, gang.resources.gpus, gang.on_lost_contact.grace) = (2, 3, None);
            desk.go(key(n), gang).await;
            if guarded {
                let names_the_quota =
                    |note: &str| note.starts_with("only 1 of") && note.contains("exceeded quota");
                super::told::part(&mut ear, key(n), PartKind::Room, |part| names_the_quota(&part.note)).await;
            } else {
                ear.started(key(n)).await;
            }
            let fast = Other::rate(11);
            let outcome = ear.ended(key(n)).await;
            drop(fast);
            let ((Outcome::Refused(why), true) | (Outcome::Stopped(why), false)) = (&outcome, guarded) else {
                panic!("{outcome:?}");
            };
            assert!(why.contains("only 1 of its 2 pods") && why.contains("exceeded quota"), "{why}");
            desk.backend.command(BackendCommand::Forget { key: key(n) }).await;
            wait_until_async("its GPUs are free", &unused).await;
        }
        // Later scenarios use the same names for their Jobs, and must not hear of this quota.
        for path in [QUOTAS, "/api/v1/namespaces/starling/events?fieldSelector=reason%3DFailedCreate"] {
            ground.call("DELETE", path, None).await.expect("deleted");
        }

        let desk = Desk::new(&ground, &ground.url, "killed", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        desk.go(key(3), script(ENDLESS)).await;
        ear.started(key(3)).await;
        let mut running = None;
        wait_until_async("its kubelet has reported it", async || {
            running = ground.list(PODS).await.into_iter().find(|pod| pod["status"]["phase"] == "Running");
            running.is_some()
        })
        .await;
        let pod = running.expect("its pod");
        let container = pod["status"]["containerStatuses"][0]["containerID"].as_str().expect("an id");
        let node = pod["spec"]["nodeName"].as_str().expect("a node");
        control("ctr", &[node, "tasks", "kill", "-s", "KILL", container.trim_start_matches("containerd://")]);
        assert_eq!(ear.ended(key(3)).await, Outcome::Signaled(9));
    });
}

/// Waits until the job's reason contains `text`.
fn reason_says(state: &Path, id: &str, text: &str) -> Value {
    until(text, || {
        let job = job(state, id)?;
        if job["reason"].as_str().is_some_and(|reason| reason.contains(text)) {
            Ok(job)
        } else {
            Err(job.to_string())
        }
    })
}

/// The node's processes keep running, so this shows that the old attempt has stopped before the new one starts.
pub fn jobs_on_a_node_that_is_cut_off_restart_end_or_wait_for_an_operator() {
    let (runtime, ground) = Ground::with_runtime();
    let peer = Peer::start(&ground.folder("lost"), "kube", &ground.peer_settings(), None);
    let state = &peer.state;
    let cordon_others = |on| ["node1", "node2"].map(|node| runtime.block_on(ground.set_cordoned(node, on)));
    cordon_others(true);
    let submit_beating = |name: &str, grace: &str| {
        let beat = format!("echo $STARLING_EPOCH >> {}", ground.shared().join(name).display());
        let run = format!(
            "trap '' TERM; {beat}; while [ $STARLING_EPOCH = 1 ]; do sleep 0.5; {beat}; done; sleep 2"
        );
        let id = submit(
            state,
            &format!("resources: {{cpus: 0.1}}\non_lost_contact: {{grace: {grace}}}\nrun: |\n  {run}\n"),
        );
        in_state(state, &id, &["running"]);
        id
    };
    // This grace is longer than Kubernetes takes to notice, so the restart must wait for it.
    let restarts = submit_beating("restarts", "90s");
    let cancelled = submit_beating("cancelled", "30s");
    let (confirmed, abandoned) = (submit_beating("confirmed", "never"), submit_beating("abandoned", "never"));
    let confirm = || cli(state, &["job", &confirmed, "confirm-lost", "--yes"]);
    assert!(confirm().err.contains("is not lost"));
    cordon_others(false);
    control("run", &["ip", "link", "set", "node3", "down"]);
    for id in [&cancelled, &abandoned] {
        cli(state, &["cancel", id]).ok();
    }
    assert_eq!(ended(state, &cancelled)["state"], "cancelled");
    let given_up = ended(state, &abandoned);
    assert_eq!(of_attempts(&given_up, "note"), ["it may still be running: its node node3 is not ready"]);

    let done = succeeded(state, &restarts);
    assert_eq!(
        of_attempts(&done, "outcome")[0],
        json!({ "kind": "stopped", "value": "its node node3 is not ready" })
    );
    let beats = lines(&ground.shared().join("restarts"));
    assert!(beats.is_sorted() && beats.last().is_some_and(|epoch| epoch == "2"), "{beats:?}");

    let waits = reason_says(state, &confirmed, "confirm-lost");
    assert_eq!((&waits["state"], &waits["epoch"]), (&json!("running"), &json!(1)));
    until("it is an incident", || {
        let open = get(state, "/v1/incidents")?["open"].to_string();
        if open.contains("attempt-unreachable") { Ok(()) } else { Err(open) }
    });
    control("stop", &["node3"]);
    confirm().ok();
    assert_eq!(of_attempts(&succeeded(state, &confirmed), "epoch").len(), 2);
    assert!(lines(&ground.shared().join("confirmed")).is_sorted());

    control("start", &["node3"]);
    until("the node is back and nothing is left", || {
        kubectl(&["wait", "--for=condition=Ready", "--timeout=5s", "node/node3"])?;
        let left = kubectl(&["get", "jobs,pods", "-o", "name"])?;
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    // A restarted kubelet takes the simulated GPUs away.
    let gpus = json!({ "nvidia.com/gpu": "4" });
    let patch = json!({ "status": { "capacity": gpus, "allocatable": gpus } });
    runtime.block_on(ground.call("PATCH", "/api/v1/nodes/node3/status", Some(&patch))).expect("a node");
}
