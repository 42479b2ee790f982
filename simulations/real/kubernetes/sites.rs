//! Clusters as sites configure them: admission policies, pod templates, volumes, taints and DRA.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script, stop};
use starling::base::Span;
use starling::core::api::StopReason;
use starling::core::{BackendCommand, BackendEvent};
use starling::model::Outcome;

use super::backend::{Desk, none_left, wait_until_async};
use super::cluster::kubectl;
use super::ground::{Ground, NAMESPACE, SHELL_IMAGE, block_on};
use super::harness::{cli, get, submit, succeeded, until};
use super::peers::Peer;

const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

const TEMPLATE: &str = "
spec:
  volumes: [{name: site, secret: {secretName: site}}]
  containers:
  - name: main
    volumeMounts: [{name: site, mountPath: /etc/site}]
";

pub fn run(command: &str) {
    kubectl(&command.split(' ').collect::<Vec<_>>()).unwrap_or_else(|why| panic!("kubectl {command}: {why}"));
}

/// Waits until `doctor` gives this weight to the namespace's pods and says all of these words.
fn doctor_says(state: &Path, weight: &str, words: &[&str]) {
    until(&format!("doctor says {words:?}"), || {
        let all = get(state, "/v1/doctor")?;
        let mut findings = all["findings"].as_array().into_iter().flatten();
        let pods = findings.find(|finding| finding["about"] == "pods").ok_or("nothing about pods")?;
        let text = pods["text"].as_str().unwrap_or_default();
        let agrees = pods["weight"] == weight && words.iter().all(|word| text.contains(word));
        if agrees { Ok(()) } else { Err(pods.to_string()) }
    });
}

/// The peer has no setting for any of the policies.
pub fn jobs_run_under_a_quota_a_limit_range_and_restricted_pod_security() {
    let (runtime, ground) = Ground::with_runtime();
    let create = |path: &str, object: Value| {
        drop(runtime.block_on(ground.call("POST", path, Some(&object))).expect("created"))
    };
    let limits = json!([{ "type": "Container", "default": { "cpu": "50m" } }]);
    let ranges = format!("/api/v1/namespaces/{NAMESPACE}/limitranges");
    create(&ranges, json!({ "metadata": { "name": "site" }, "spec": { "limits": limits } }));
    run("create quota site --hard=requests.cpu=4,limits.cpu=4,requests.memory=8Gi,limits.memory=8Gi");
    run(&format!("label namespace {NAMESPACE} {ENFORCE}=restricted"));
    run("create secret generic site --from-literal=word=from-the-template");
    run("create configmap models --from-literal=word=from-the-volume");
    run("taint nodes --all nvidia.com/gpu=present:NoSchedule");
    let container =
        json!({ "name": "a", "image": SHELL_IMAGE, "resources": { "limits": { "nvidia.com/gpu": "4" } } });
    let stuck = json!({ "metadata": { "name": "stuck" }, "spec": { "nodeSelector": { "typo": "x" }, "containers": [container] } });
    create("/api/v1/namespaces/default/pods", stuck);

    let folder = ground.folder("site");
    fs::write(folder.join("pod.yaml"), TEMPLATE).expect("a template");
    let settings = format!(
        "{}pod_template = \"{}/pod.yaml\"\ndefault_memory = \"1GiB\"\n\
         volumes.models = {{ config_map = \"models\", path = \"/models\" }}\n",
        ground.peer_settings(),
        folder.display()
    );
    let peer = Peer::start(&folder, "kube", &settings, None);
    doctor_says(&peer.state, "ok", &["accepts", "non-root", "a CPU limit", "a memory limit"]);

    let spec = r#"
resources: {cpus: 0.9}
volumes: [models]
checkpoint: {path: /ckpt/run}
run: |
  set -e
  dd if=/dev/zero of=/dev/shm/x bs=1M count=100
  echo "user $(id -u) read $(cat /etc/site/word) and $(cat /models/word)"
"#;
    let id = submit(&peer.state, spec);
    succeeded(&peer.state, &id);
    let logs = cli(&peer.state, &["logs", &id]).ok();
    for words in [
        "user 65532 read from-the-template and from-the-volume",
        "warning: the checkpoint path /ckpt/run is on no writable volume",
        "warning: this job states no memory, so its namespace limits it to 1GiB",
    ] {
        assert!(logs.out.contains(words), "{words}: {logs:?}");
    }
    until("the pod that fits nowhere takes no GPUs", || {
        let seen = peer.cluster("kube")?;
        if seen["gpus"]["H100"]["free"] == 12 { Ok(()) } else { Err(seen.to_string()) }
    });

    let limits = json!([{ "type": "Container", "max": { "cpu": "10m" } }]);
    create(&ranges, json!({ "metadata": { "name": "tiny" }, "spec": { "limits": limits } }));
    doctor_says(&peer.state, "bad", &["refuses", "maximum cpu usage"]);

    run("delete limitrange/site limitrange/tiny quota/site configmap/models");
    run("delete pod stuck -n default");
    run(&format!("label namespace {NAMESPACE} {ENFORCE}-"));
    run("taint nodes --all nvidia.com/gpu-");
}

/// No driver runs, so the test ends when the real scheduler has allocated the devices.
pub fn gpus_of_a_dra_driver_are_counted_and_claimed() {
    const DRA: &str = "/apis/resource.k8s.io/v1";
    const DRIVER: &str = "gpu.nvidia.com";
    block_on(async {
        let ground = Ground::make().await;
        let plugin_offers = async |count: &str| {
            let gpus = json!({ "nvidia.com/gpu": count });
            let patch = json!({ "status": { "capacity": gpus, "allocatable": gpus } });
            ground.call("PATCH", "/api/v1/nodes/node1/status", Some(&patch)).await.expect("a node");
        };
        plugin_offers("0").await;
        let class = json!({ "metadata": { "name": DRIVER }, "spec": {} });
        ground.call("POST", &format!("{DRA}/deviceclasses"), Some(&class)).await.expect("a class");
        let device = |name: &str, product: &str| json!({ "name": name, "attributes": { "productName": { "string": product } } });
        let devices = [device("a", "NVIDIA L4"), device("b", "NVIDIA H200"), device("c", "NVIDIA H200")];
        let slice = json!({ "metadata": { "name": "gpus" }, "spec": { "driver": DRIVER, "nodeName": "node1", "devices": devices,
            "pool": { "name": "node1", "generation": 1, "resourceSliceCount": 1 } } });
        ground.call("POST", &format!("{DRA}/resourceslices"), Some(&slice)).await.expect("a slice");

        let desk = Desk::new(&ground, &ground.url, "dra", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let mut spec = script("true");
        (spec.resources.gpus, spec.resources.gpu) = (2, vec!["H200".into()]);
        desk.go(key(1), spec).await;
        let placed = |event: &BackendEvent| match event {
            BackendEvent::Cluster(state) if !state.placed.is_empty() => Some(state.clone()),
            _ => None,
        };
        let state = ear.first(placed).await;
        let groups: Vec<_> =
            state.nodes.iter().map(|n| (n.gpu_model.as_deref().unwrap_or_default(), n.gpus)).collect();
        assert_eq!(groups, [("H100", 4), ("H200", 2), ("L4", 1)]);
        assert!(state.others.iter().all(|held| held.gpus == 0), "its own claim is nobody else's: {state:?}");
        let claims = format!("{DRA}/resourceclaims");
        let all = ground.list(&claims).await;
        let results = all[0]["status"]["allocation"]["devices"]["results"].as_array().expect("an allocation");
        assert_eq!(results.iter().map(|result| &result["device"]).collect::<Vec<_>>(), ["b", "c"]);

        desk.backend.command(stop(key(1), Span::ZERO, StopReason::Cancel)).await;
        assert_eq!(ear.ended(key(1)).await, Outcome::Cancelled);
        desk.backend.command(BackendCommand::Forget { key: key(1) }).await;
        none_left(&ground).await;
        let templates = format!("{DRA}/resourceclaimtemplates");
        wait_until_async("its claim template goes with its Job", async || {
            ground.list(&templates).await.is_empty()
        })
        .await;
        run("delete resourceslice/gpus deviceclass/gpu.nvidia.com");
        plugin_offers("4").await;
    });
}
