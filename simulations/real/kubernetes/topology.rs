//! What node labels tell: racks and driver versions. Groups also learn the address of a pod.

use serde_json::json;

use super::cluster::kubectl;
use super::ground::Ground;
use super::harness::{cli, ended, in_state, submit, succeeded, try_submit, until};
use super::peers::Peer;

/// The first two nodes share a rack.
const LABELS: [(&str, [&str; 3]); 2] = [
    ("example.com/rack", ["r1", "r1", "r2"]),
    ("nvidia.com/cuda.runtime-version.full", ["12.4", "12.2", "12.4"]),
];

/// Takes the labels off again, because scenarios share their cluster.
struct Labelled;

impl Drop for Labelled {
    fn drop(&mut self) {
        for (key, _) in LABELS {
            let _ = kubectl(&["label", "nodes", "--all", &format!("{key}-")]);
        }
    }
}

pub fn gangs_keep_to_one_rack_and_groups_find_each_other() {
    let (_runtime, ground) = Ground::with_runtime();
    let _labelled = Labelled;
    for (key, values) in LABELS {
        for (value, n) in values.iter().zip(1..) {
            kubectl(&["label", "--overwrite", &format!("node/node{n}"), &format!("{key}={value}")])
                .expect("labelled");
        }
    }
    let folder = ground.folder("topology");
    let settings = format!(
        "node_address = \"{{node}}\"\n{}topology_label = \"example.com/rack\"\n",
        ground.peer_settings()
    );
    let kube = Peer::start(&folder, "kube", &settings, None);
    let local =
        Peer::start(&folder, "loc", "[[nodes]]\nname = \"pool\"\ngpu = \"L4\"\ngpus = 1\n", Some(&kube));
    let loc = &local.state;
    until("the oldest version is reported", || {
        let drivers = local.cluster("kube")?["drivers"].clone();
        if drivers == json!({ "H100": { "cuda": "12.2" } }) { Ok(()) } else { Err(drivers.to_string()) }
    });

    let id = submit(loc, "run: exec sleep 600\nnodes: 2\nresources: {gpus: 4, gpu: H100}\nmin_cuda: 12.2\n");
    in_state(loc, &id, &["running"]);
    let of_pods = |field: &str| {
        kubectl(&["get", "pods", "-o", &format!("jsonpath={{.items[*].{field}}}")]).expect("its pods")
    };
    let nodes = of_pods("spec.nodeName");
    assert!(["node1 node2", "node2 node1"].contains(&nodes.trim()), "{nodes}");
    let preferred = of_pods("spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution");
    assert!(preferred.contains("\"r1\"") && !preferred.contains("\"r2\""), "{preferred}");
    cli(loc, &["cancel", &id]).ok();
    ended(loc, &id);

    let gang = |nodes: u32, placement: &str| {
        format!(
            "run: exec sleep 600\nnodes: {nodes}\nresources: {{gpus: 4, gpu: H100}}\nplacement: {{{placement}}}\n"
        )
    };
    let (_, error) = try_submit(loc, &gang(3, "within: rack"), None).expect_err("no rack has three nodes");
    assert!(format!("{error:?}").contains("its largest rack holds 2 of them"), "{error:?}");
    until("the first gang's pods are gone", || {
        Some(of_pods("spec.nodeName")).filter(|nodes| !nodes.trim().is_empty()).map_or(Ok(()), Err)
    });
    let id = submit(loc, &gang(2, "block: 2"));
    in_state(loc, &id, &["running"]);
    let nodes = of_pods("spec.nodeName");
    assert!(["node1 node2", "node2 node1"].contains(&nodes.trim()), "{nodes}");
    let required = of_pods("spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    assert!(required.contains("\"r1\""), "{required}");
    cli(loc, &["cancel", &id]).ok();
    ended(loc, &id);

    let spec = json!({
        "communication": "async",
        "run": "echo \"$STARLING_GROUP_ADDRESSES\"; [ $STARLING_GROUP = actor ] || hostname -i",
        "groups": [
            { "name": "learner", "resources": { "gpu": "H100" } },
            { "name": "actor", "resources": { "gpu": "L4" } },
        ],
    });
    let id = submit(loc, &spec.to_string());
    succeeded(loc, &id);
    let logs = |group: &str| cli(loc, &["logs", &format!("{id}.{group}")]).ok().out;
    let seen = logs("actor");
    let address = seen.trim().strip_prefix("learner=").expect("only the learner's cluster has an address");
    assert_eq!(logs("learner"), format!("learner={address}\n{address}\n"));
}
