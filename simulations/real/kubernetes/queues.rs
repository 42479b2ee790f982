//! Jobs wait as pending pods in a cluster whose GPUs other users hold.

use serde_json::json;

use super::backend::lines;
use super::cluster::kubectl;
use super::ground::{Ground, NODES, PODS};
use super::harness::{cli, of_attempts, submit, succeeded, until};
use super::peers::Peer;

const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";

/// Waits until so many objects of a kind belong to Starling, and returns their names.
fn own(kind: &str, count: usize) -> String {
    until(&format!("there are {count} {kind}"), || {
        let names = kubectl(&["get", kind, "-l", "starling/job", "-o", "name"])?;
        if names.lines().count() == count { Ok(names) } else { Err(names) }
    })
}

pub fn pending_pods_preempt_keep_their_places_and_go_with_their_job() {
    let (runtime, ground) = Ground::with_runtime();
    let low = json!({ "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": { "name": "low" }, "value": -5 });
    runtime.block_on(ground.call("POST", CLASSES, Some(&low))).expect("a class");
    for n in 1..=NODES {
        let main = json!({ "name": "main", "image": "localhost/pause:1", "resources": { "limits": { "nvidia.com/gpu": 4 } } });
        let spec = json!({ "nodeName": format!("node{n}"), "terminationGracePeriodSeconds": 0,
            "priorityClassName": (n == 1).then_some("low"), "containers": [main] });
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": format!("foreign{n}") }, "spec": spec });
        runtime.block_on(ground.call("POST", PODS, Some(&pod))).expect("a pod");
    }
    runtime.block_on(ground.call("DELETE", &format!("{CLASSES}/low"), None)).expect("deleted");
    let mut peer = Peer::start(&ground.folder("queues"), "kube", &ground.peer_settings(), None);
    until("no GPU is free", || {
        let cluster = peer.cluster("kube")?;
        if cluster["gpus"]["H100"]["free"] == 0 { Ok(()) } else { Err(cluster.to_string()) }
    });
    let (state, runs) = (&peer.state.clone(), ground.shared().join("runs"));
    let job = |nodes: u32| {
        let run = format!("echo $WORLD_SIZE >> {}", runs.display());
        submit(state, &format!("{{run: '{run}', nodes: {nodes}, resources: {{gpus: 4}}, checkpoint: auto}}"))
    };
    succeeded(state, &job(1));
    own("jobs", 0);

    // One pod of the gang gets the free node, and must not run.
    let gang = job(2);
    until("`why` shows the Job and the reason", || {
        let why = cli(state, &["why", &gang, "--json"]).ok().out;
        if why.contains(&format!("Job starling-{gang}-1: Unschedulable")) { Ok(()) } else { Err(why) }
    });
    let cancelled = job(3);
    own("jobs", 2);
    cli(state, &["cancel", &cancelled]).ok();
    own("jobs", 1);
    peer.kill();
    peer.again();
    assert_eq!(lines(&runs), ["1"]);
    kubectl(&["delete", "pod", "foreign2"]).expect("deleted");
    assert_eq!(of_attempts(&succeeded(state, &gang), "epoch"), [1]);
    assert_eq!(lines(&runs), ["1", "2", "2"]);
}
