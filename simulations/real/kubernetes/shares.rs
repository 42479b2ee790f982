//! Shares of GPUs as time slices, on a node with the labels that NVIDIA's feature discovery writes.

use serde_json::json;

use super::cluster::kubectl;
use super::ground::Ground;
use super::harness::{cli, ended, in_state, submit, try_submit, until};
use super::peers::Peer;

const PRODUCT: &str = "nvidia.com/gpu.product=NVIDIA-H100-80GB-HBM3";

/// Gives the node its whole GPUs back, because scenarios share their cluster.
struct Sliced;

impl Drop for Sliced {
    fn drop(&mut self) {
        let _ = kubectl(&["label", "--overwrite", "node/node2", PRODUCT, "nvidia.com/gpu.replicas-"]);
    }
}

pub fn a_share_takes_one_time_slice() {
    let (_runtime, ground) = Ground::with_runtime();
    let _sliced = Sliced;
    kubectl(&[
        "label",
        "--overwrite",
        "node/node2",
        &format!("{PRODUCT}-SHARED"),
        "nvidia.com/gpu.replicas=4",
    ])
    .expect("labelled");
    let kube = Peer::start(&ground.folder("shares"), "kube", &ground.peer_settings(), None);
    let state = &kube.state;
    until("the slices are reported", || {
        let sharing = kube.cluster("kube")?["gpu_sharing"].clone();
        if sharing == json!({ "H100-SHARED": { "slice": 250 } }) { Ok(()) } else { Err(sharing.to_string()) }
    });
    let (_, error) =
        try_submit(state, "run: x\nresources: {gpus: 0.5}\n", None).expect_err("no slice is that large");
    assert!(format!("{error:?}").contains("H100-SHARED (slices of 0.25 GPU)"), "{error:?}");

    let id = submit(
        state,
        "run: echo share $STARLING_GPU_SHARE; exec sleep 600\nresources: {gpus: 0.2, gpu: H100}\n",
    );
    in_state(state, &id, &["running"]);
    let fields =
        r"jsonpath={.items[*].spec.nodeName} {.items[*].spec.containers[0].resources.limits.nvidia\.com/gpu}";
    assert_eq!(kubectl(&["get", "pods", "-o", fields]).expect("its pod").trim(), "node2 1");
    until("the job knows its share", || {
        let logs = cli(state, &["logs", &id]).out;
        if logs.contains("share 0.2") { Ok(()) } else { Err(logs) }
    });
    cli(state, &["cancel", &id]).ok();
    ended(state, &id);
}
