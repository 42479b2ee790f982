//! Tests deploy/kubernetes: its account may do what the backend does and no more, and its peer runs jobs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::chown;

use serde_json::{Value, json};
use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script, stop};
use starling::base::Span;
use starling::core::BackendCommand;
use starling::core::api::StopReason;
use starling::model::Outcome;
use starling::model::config::Config;

use super::backend::{Desk, PULL_MAX, assert_given_back, none_left};
use super::cluster::{MANIFESTS, kubectl};
use super::ground::{ABSENT_IMAGE, GUARD_IMAGE, Ground, SHELL_IMAGE, block_on};
use super::harness::{cli, get, submit, succeeded, until};
use super::kueue::VOLCANO;
use super::proxy::{Proxy, Right};

/// The user of the peer's pod.
const PEER_USER: u32 = 65_532;

/// Every call that the backend makes, as the proxy saw it.
async fn used() -> BTreeSet<Right> {
    let ground = Ground::make().await;
    let proxy = Proxy::start().await;
    ground.define(VOLCANO, "PodGroup").await;
    // Volcano's own scheduler is not installed.
    let desk =
        Desk::new(&ground, &proxy.url(), "rights", |c| c.scheduler = Some("default-scheduler".into())).await;
    let (mut ear, _) = Ear::adopt(&*desk.backend).await;
    desk.go(key(1), script("true")).await;
    assert_eq!(ear.ended(key(1)).await, Outcome::Exited(0));
    let mut gang = script("while :; do sleep 0.05; done");
    gang.nodes = 2;
    desk.go(key(2), gang).await;
    ear.started(key(2)).await;
    desk.backend.command(stop(key(2), Span::ZERO, StopReason::Cancel)).await;
    assert_eq!(ear.ended(key(2)).await, Outcome::Cancelled);
    for n in [1, 2] {
        desk.backend.command(BackendCommand::Forget { key: key(n) }).await;
    }
    // Without a guard: its environment in a Secret, and proofs before anything is given back.
    let change = |c: &mut starling::backends::kubernetes::KubernetesConfig| {
        (c.guard_image, c.pull_max) = (None, PULL_MAX);
    };
    let plain = Desk::new(&ground, &proxy.url(), "plain", change).await;
    let (mut ear, _) = Ear::adopt(&*plain.backend).await;
    let mut absent = script("true");
    (absent.image, absent.on_lost_contact.grace) = (Some(ABSENT_IMAGE.into()), None);
    plain.go(key(3), absent).await;
    assert_given_back(&ear.ended(key(3)).await);
    plain.backend.command(BackendCommand::Forget { key: key(3) }).await;
    none_left(&ground).await;
    let mut all = proxy.asked();
    // The coscheduling plugin's kind is the same under another name; what is used depends on the cluster.
    let plugin: Vec<Right> = all
        .iter()
        .filter(|(_, group, _)| group == "scheduling.volcano.sh")
        .map(|(verb, _, kind)| (verb.clone(), "scheduling.x-k8s.io".to_owned(), kind.clone()))
        .collect();
    all.extend(plugin);
    // It takes a DRA driver's devices, so the scenario in sites.rs is the one that needs this right.
    all.insert(("create".into(), "resource.k8s.io".into(), "resourceclaimtemplates".into()));
    all
}

fn words(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|w| w.as_str().map(str::to_owned)).collect()
}

fn objects_in(text: &str) -> Vec<Value> {
    text.split("\n---\n")
        .map(|one| serde_saphyr::from_str(one).unwrap_or_else(|e| panic!("{e}:\n{one}")))
        .collect()
}

fn rights_in(objects: &[Value]) -> BTreeSet<Right> {
    let mut granted: BTreeSet<Right> = BTreeSet::new();
    for role in objects.iter().filter(|o| o["kind"] == "Role" || o["kind"] == "ClusterRole") {
        for rule in role["rules"].as_array().expect("rules") {
            for (verb, group) in words(&rule["verbs"])
                .iter()
                .flat_map(|v| words(&rule["apiGroups"]).into_iter().map(move |g| (v, g)))
            {
                for resource in words(&rule["resources"]) {
                    granted.insert((verb.clone(), group.clone(), resource));
                }
            }
        }
    }
    granted
}

pub fn the_account_may_what_the_backend_does_and_no_more() {
    let text = kubectl(&["kustomize", MANIFESTS]).expect("the manifests are rendered");
    let objects = objects_in(&text);
    let of = |kind: &str| objects.iter().filter(|o| o["kind"] == kind).collect::<Vec<_>>();
    for kind in [
        "Namespace",
        "ServiceAccount",
        "StatefulSet",
        "Service",
        "ConfigMap",
        "Role",
        "ClusterRole",
        "RoleBinding",
        "ClusterRoleBinding",
    ] {
        assert_eq!(of(kind).len(), 1, "{kind} in\n{text}");
    }
    let granted = rights_in(&objects);
    let chart = super::helm::helm("template starling CHART --set image=any").expect("the chart is rendered");
    assert_eq!(rights_in(&objects_in(&chart)), granted, "the chart grants the same");
    let used = block_on(used());
    let missing: Vec<&Right> = used.difference(&granted).collect();
    assert!(missing.is_empty(), "used and not granted: {missing:?}");
    let more: Vec<&Right> = granted.difference(&used).collect();
    assert!(more.is_empty(), "granted and not used: {more:?}");
    // Beyond its namespace it reads, and only what makes its report.
    let wide = of("ClusterRole")[0]["rules"].as_array().expect("rules");
    assert!(wide.iter().flat_map(|r| words(&r["verbs"])).all(|v| v == "list" || v == "watch"));

    let set = &of("StatefulSet")[0]["spec"];
    let pod = &set["template"]["spec"];
    assert_eq!((&set["replicas"], &pod["containers"][0]["image"]), (&1.into(), &"localhost/starling".into()));
    assert_eq!(set["serviceName"], of("Service")[0]["metadata"]["name"]);
    assert_eq!(pod["serviceAccountName"], of("ServiceAccount")[0]["metadata"]["name"]);
    assert!(set["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"].is_string());
    let config = of("ConfigMap")[0]["data"]["starling.toml"].as_str().expect("a configuration");
    let config = Config::check(config).unwrap_or_else(|e| panic!("{e:?}"));
    let ports: Vec<u64> = of("Service")[0]["spec"]["ports"]
        .as_array()
        .expect("ports")
        .iter()
        .filter_map(|p| p["port"].as_u64())
        .collect();
    assert!(ports.contains(&u64::from(config.kubernetes.guard_listen.port())), "guards reach it: {ports:?}");
    assert!(ports.contains(&u64::from(config.listen.port())), "peers reach it: {ports:?}");
    let host = config.kubernetes.guard_host.expect("a name that stays");
    assert!(host.starts_with("starling-0.starling."), "{host}");
}

/// `kubectl apply -k`, with only the names of the images changed. The peer finds the API server through its pod's
/// account, and its guards find it by its Service's name.
pub fn the_image_drives_the_cluster_it_runs_in() {
    let (runtime, ground) = Ground::with_runtime();
    let (manifests, state) = (ground.folder("manifests"), ground.folder("state"));
    for file in fs::read_dir(MANIFESTS).expect("the manifests") {
        let file = file.expect("a manifest");
        let text =
            fs::read_to_string(file.path()).expect("a manifest").replace("localhost/starling", GUARD_IMAGE);
        fs::write(manifests.join(file.file_name()), text).expect("written");
    }
    // The cluster has no storage class, and a kubelet does not change the owner of a host's folder.
    chown(&state, Some(PEER_USER), Some(PEER_USER)).expect("the peer's");
    let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "state" }, "spec": {
        "capacity": { "storage": "10Gi" }, "accessModes": ["ReadWriteOnce"], "hostPath": { "path": state } } });
    runtime.block_on(ground.call("POST", "/api/v1/persistentvolumes", Some(&volume))).expect("a volume");
    kubectl(&["apply", "-k", manifests.to_str().expect("UTF-8")]).expect("applied");

    let log = || kubectl(&["logs", "starling-0"]).unwrap_or_else(|why| why);
    kubectl(&["rollout", "status", "statefulset/starling", "--timeout=90s"])
        .unwrap_or_else(|why| panic!("{why}\n{}", log()));
    until("it sees its GPUs", || {
        let seen = get(&state, "/v1/clusters")?;
        if seen["clusters"][0]["gpus"]["H100"]["free"] == 12 { Ok(()) } else { Err(seen.to_string()) }
    });
    let spec =
        format!("image: {SHELL_IMAGE}\nresources: {{gpus: 4, gpu: H100}}\nrun: echo on $STARLING_CLUSTER\n");
    let id = submit(&state, &spec);
    succeeded(&state, &id);
    assert!(cli(&state, &["logs", &id]).ok().out.contains("on kubernetes"));

    // A finalizer keeps the pod until its exit code has been read.
    let finalizers = |list: &str| {
        let patch = format!("{{\"metadata\": {{\"finalizers\": {list}}}}}");
        kubectl(&["patch", "pod/starling-0", "--type=merge", "-p", &patch]).expect("patched");
    };
    finalizers("[\"starling/test\"]");
    kubectl(&["delete", "statefulset/starling", "--wait=false"]).expect("deleted");
    let code = until("the peer has stopped", || {
        let field = "jsonpath={.status.containerStatuses[0].state.terminated.exitCode}";
        Some(kubectl(&["get", "pod/starling-0", "-o", field])?)
            .filter(|c| !c.is_empty())
            .ok_or("it runs".into())
    });
    assert_eq!(code, "0", "{}", log());
    finalizers("null");
}
