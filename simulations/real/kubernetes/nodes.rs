//! Cordons and samples on a real Kubernetes cluster.

use super::cluster::kubectl;
use super::cordoned::{self, SAMPLING};
use super::ground::Ground;
use super::harness::{cli, in_state, of_attempts, submit, succeeded, until};
use super::peers::Peer;
use super::sites::run;

pub fn jobs_leave_cordoned_nodes_and_their_pods_send_samples() {
    let (_runtime, ground) = Ground::with_runtime();
    let peer =
        Peer::start(&ground.folder("nodes"), "kube", &format!("{}{SAMPLING}", ground.peer_settings()), None);
    cordoned::a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(&peer.state);
}

pub fn a_job_waits_for_unavailable_nodes() {
    let (_runtime, ground) = Ground::with_runtime();
    run("label node node3 --overwrite nvidia.com/gpu.product=NVIDIA-L4");
    run("cordon node1 node2 node3");
    let mut peer = Peer::start(&ground.folder("nodes"), "kube", &ground.peer_settings(), None);
    let state = &peer.state.clone();
    let waits = |id: &str, words: &str| {
        until(&format!("`why` says {words}"), || {
            let why = cli(state, &["why", id, "--json"]).ok().out;
            if why.contains(words) { Ok(()) } else { Err(why) }
        });
    };
    let spec = "resources: {gpus: 1, gpu: L4}\nrun: 'true'";
    let id = submit(state, spec);
    waits(&id, "were unschedulable");
    let pods = || kubectl(&["get", "pods", "-o", "name"]).expect("pods");
    let before = pods();
    run("taint node node3 karpenter.sh/disrupted:NoSchedule");
    run("uncordon node1 node2 node3");
    peer.kill();
    peer.again();
    waits(&id, "untolerated taint");
    assert_eq!(pods(), before, "it keeps its place");
    run("taint node node3 karpenter.sh/disrupted-");
    assert_eq!(of_attempts(&succeeded(state, &id), "nodes"), ["node3"]);

    cli(state, &["node", "cordon", "node3", "--reason", "new fans"]).ok();
    until("the cordon is reported", || {
        let seen = peer.cluster("kube")?;
        if seen["gpus"]["L4"]["free"] == 0 && seen.to_string().contains("new fans") {
            Ok(())
        } else {
            Err(seen.to_string())
        }
    });
    let id = submit(state, spec);
    waits(&id, "kept off node3 by a cordon");
    cli(state, &["node", "uncordon", "node3"]).ok();
    assert_eq!(of_attempts(&succeeded(state, &id), "nodes"), ["node3"]);
    run("label node node3 --overwrite nvidia.com/gpu.product=NVIDIA-H100-80GB-HBM3");
}

/// The test is Karpenter, whose finalizer keeps a node until its pods have left.
pub fn a_job_leaves_a_spot_node_that_is_being_removed() {
    let (runtime, ground) = Ground::with_runtime();
    let peer = Peer::start(&ground.folder("nodes"), "kube", &ground.peer_settings(), None);
    let id = submit(&peer.state, "run: 'test $STARLING_EPOCH = 2 || exec sleep 600'");
    in_state(&peer.state, &id, &["running"]);
    let node = cordoned::busy_nodes(&peer.state, 1).remove(0);
    let mut saved =
        runtime.block_on(ground.call("GET", &format!("/api/v1/nodes/{node}"), None)).expect("a node");
    let finalizers = |list| run(&format!(r#"patch node {node} -p {{"metadata":{{"finalizers":{list}}}}}"#));
    finalizers(r#"["karpenter.sh/termination"]"#);
    run(&format!("label node {node} karpenter.sh/capacity-type=spot"));
    run(&format!("taint node {node} karpenter.sh/disrupted:NoSchedule"));
    run(&format!("delete node {node} --wait=false"));
    let job = succeeded(&peer.state, &id);
    assert!(job["failures"] == 0 && job.to_string().contains("is being removed"), "{job:#}");
    finalizers("null");
    saved["metadata"]["resourceVersion"].take();
    runtime.block_on(ground.call("POST", "/api/v1/nodes", Some(&saved))).expect("the node is back");
}
