//! What Starling costs on Kubernetes: the time from submission to start against a plain Job, and the peer's memory and
//! CPU beside many pods of others.
//!
//! `cargo bench --bench kubernetes -- [--starts N] [--pods N] [--changes PER_SECOND] [--seconds S] [--json]`. It starts
//! a real cluster as simulations/real/kubernetes does, which needs root; otherwise it says so in one line.
//! With `--running N` it measures only the peer's memory and CPU with N running jobs of its own.
//! With `IMAGE_VOLUMES=1`, the cluster has that feature, and `copied_supervisor`, which is the default, uses it.
#![allow(clippy::disallowed_methods, reason = "measures real time, outside the product")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures::StreamExt;
use harness::{get, submit, succeeded, until};
use serde_json::{Value, json};
use starling_harness::process::Process;
use starling_harness::{self as harness, cluster};

const IMAGE: &str = "localhost/busybox:1";
const GUARD: &str = "guard_image = \"localhost/starling:1\"";
const FOREIGN: &str = "/api/v1/namespaces/default/pods";
const OWN: &str = "/api/v1/namespaces/starling/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const KUBELETS_EVERY: Duration = Duration::from_secs(5);
const STARTS: [&str; 4] = ["plain_job", "no_supervisor", "copied_supervisor", "mounted_supervisor"];
const PODS_PER_NODE: u64 = 50;

fn has(flag: &str) -> bool {
    std::env::args().any(|arg| arg == flag)
}

fn option(name: &str, default: u64) -> u64 {
    std::env::args().skip_while(|arg| arg != name).nth(1).and_then(|v| v.parse().ok()).unwrap_or(default)
}

struct Admin {
    runtime: tokio::runtime::Runtime,
    client: kube::Client,
}

impl Admin {
    fn new() -> Self {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = runtime.block_on(kube::Client::try_default()).expect("a client");
        Self { runtime, client }
    }

    /// Sends requests, sixteen at a time.
    fn send(&self, method: &str, requests: impl IntoIterator<Item = (String, Value)>) {
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let one = |(path, body): (String, Value)| async move {
            let request = hyper::Request::builder().method(method).uri(path).header("content-type", kind);
            let request = request.body(body.to_string().into_bytes()).expect("a request");
            self.client.request_text(request).await.expect("accepted");
        };
        self.runtime.block_on(futures::stream::iter(requests).for_each_concurrent(16, one));
    }
}

/// A peer, which is killed when it is dropped.
struct Peer {
    process: Process,
}
starling_harness::wraps_process!(Peer);

impl Peer {
    fn start(name: &str, settings: &str) -> Self {
        let state = cluster::folder().join(name);
        let config = state.with_extension("toml");
        let text = format!(
            "name = \"{name}\"\nlisten = \"127.0.0.1:0\"\nbackend = \"kubernetes\"\n[api]\nlisten = \"off\"\n[kubernetes]\n\
             namespace = \"starling\"\nimage = \"{IMAGE}\"\nguard_host = \"10.77.0.1\"\n{settings}\n"
        );
        fs::write(&config, text).expect("a configuration");
        let mut up = harness::command();
        up.arg("up").arg("--config").arg(config).env("no_proxy", cluster::GATEWAY);
        Self { process: Process::start(&mut up, state) }
    }

    fn cpu_seconds(&self) -> f64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.id())).expect("it runs");
        let fields = stat.rsplit(") ").next().expect("fields").split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<f64>().expect("ticks") / 100.0).sum()
    }

    fn peak_megabytes(&self) -> f64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).expect("it runs");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
        line.trim_end_matches("kB").trim().parse::<f64>().expect("a number") * 1_024.0 / 1e6
    }
}

/// Milliseconds from before `submit` until the script that it is given has run.
fn start_ms<T>(file: &Path, submit: impl FnOnce(&str) -> T) -> (f64, T) {
    let begun = Instant::now();
    let submitted = submit(&format!("touch {}", file.display()));
    while !file.exists() {
        assert!(begun.elapsed() < Duration::from_secs(120), "{} did not start", file.display());
        std::thread::sleep(Duration::from_millis(5));
    }
    (begun.elapsed().as_secs_f64() * 1e3, submitted)
}

/// The median time of each of [`STARTS`]. They take turns.
fn starts(admin: &Admin) -> Vec<f64> {
    let template = cluster::folder().join("pod.json");
    let mount = json!({ "name": "binary", "mountPath": "/starling/starling", "readOnly": true });
    let pod = json!({ "spec": { "containers": [{ "name": "main", "volumeMounts": [mount] }],
        "volumes": [{ "name": "binary", "hostPath": { "path": harness::starling_exe(), "type": "File" } }] } });
    fs::write(&template, pod.to_string()).expect("a template");
    let mounted = format!("{GUARD}\npod_template = \"{}\"", template.display());
    let peers = [("bare", "", "never"), ("default", GUARD, "1h"), ("mounted", mounted.as_str(), "1h")]
        .map(|(name, settings, grace)| (Peer::start(name, settings), grace));
    let mut times = STARTS.map(|_| Vec::new());
    let file = |kind: usize, n: u64| cluster::folder().join(format!("shared/{kind}-{n}"));
    for n in 0..option("--starts", 15).max(1) {
        let plain = |script: &str| {
            let container = json!({ "name": "main", "image": IMAGE, "command": ["sh", "-c", script],
                "resources": { "requests": { "cpu": "500m" } } });
            let job = json!({ "metadata": { "name": format!("plain-{n}") },
                "spec": { "template": { "spec": { "restartPolicy": "Never", "containers": [container] } } } });
            admin.send("POST", [("/apis/batch/v1/namespaces/starling/jobs".to_owned(), job)]);
        };
        times[0].push(start_ms(&file(0, n), plain).0);
        cluster::kubectl(&["wait", "--for=condition=Complete", "--timeout=60s", &format!("job/plain-{n}")])
            .expect("it ends");
        for (kind, (peer, grace)) in (1..).zip(&peers) {
            let spec = |script: &str| {
                format!("resources: {{cpus: 0.5}}\non_lost_contact: {{grace: {grace}}}\nrun: {script}\n")
            };
            let (ms, id) = start_ms(&file(kind, n), |script| submit(&peer.state, &spec(script)));
            times[kind].push(ms);
            succeeded(&peer.state, &id);
        }
    }
    times.iter_mut().for_each(|all| all.sort_by(f64::total_cmp));
    times.iter().map(|all| all[all.len() / 2]).collect()
}

/// A pod of about 6 kB, as a Deployment's pod is, on a node without a kubelet.
fn foreign_pod(n: u64) -> Value {
    let env: Vec<Value> =
        (0..25).map(|i| json!({ "name": format!("SETTING_{i}"), "value": "x".repeat(40) })).collect();
    let labels =
        json!({ "app": format!("service-{}", n / 20), "team": "others", "pod-template-hash": "7d9c6b5f8" });
    json!({
        "metadata": { "name": format!("p{n}"), "labels": labels, "annotations": { "description": "y".repeat(1_000) } },
        "spec": { "nodeName": format!("far{}", n / PODS_PER_NODE), "containers": [{ "name": "main", "image": IMAGE, "env": env,
            "resources": { "requests": { "cpu": "100m", "memory": "256Mi" },
                "limits": { "nvidia.com/gpu": u64::from(n.is_multiple_of(PODS_PER_NODE)) } } }] },
    })
}

/// Adds nodes with eight GPUs and without a kubelet.
fn add_nodes(admin: &Admin, nodes: u64) {
    let node = |n: u64| {
        let has = json!({ "cpu": "64", "memory": "512Gi", "pods": "110", "nvidia.com/gpu": "8" });
        let image = |i: u32| json!({ "names": [format!("registry.example.com/team/image-{i}:1")], "sizeBytes": 1 << 30 });
        let images: Vec<Value> = (0..50).map(image).collect();
        let status = json!({ "capacity": has, "allocatable": has, "images": images, "conditions": [{ "type": "Ready", "status": "True" }] });
        let metadata =
            json!({ "name": format!("far{n}"), "labels": { "nvidia.com/gpu.product": "NVIDIA-H200" } });
        ("/api/v1/nodes".to_owned(), json!({ "metadata": metadata, "status": status }))
    };
    admin.send("POST", (0..nodes).map(node));
    admin.send(
        "PATCH",
        (0..nodes).map(|n| (format!("/api/v1/nodes/far{n}"), json!({ "spec": { "taints": null } }))),
    );
}

/// Does what the kubelets of those nodes would: renews their leases, starts their pods, and removes deleted ones.
/// Returns how many pods run.
fn play_kubelets(admin: &Admin, nodes: u64) -> u64 {
    let time = std::process::Command::new("date").args(["-u", "+%FT%T.%6NZ"]).output().expect("date").stdout;
    let time = String::from_utf8_lossy(&time).trim().to_owned();
    let renewal = json!({ "spec": { "renewTime": time } });
    admin.send("PATCH", (0..nodes).map(|n| (format!("{LEASES}/far{n}"), renewal.clone())));
    let request = hyper::Request::get(OWN).body(Vec::new()).expect("a request");
    let pods: Value = admin.runtime.block_on(admin.client.request(request)).expect("a list");
    let started_at = format!("{}Z", &time[..19]);
    let main = json!({ "name": "main", "image": IMAGE, "imageID": "", "ready": true, "restartCount": 0,
        "state": { "running": { "startedAt": started_at } } });
    let status =
        json!({ "status": { "phase": "Running", "podIP": "192.0.2.1", "containerStatuses": [main] } });
    let mut starts = Vec::new();
    let mut removals = Vec::new();
    let mut running = 0;
    for pod in pods["items"].as_array().expect("pods") {
        let path = format!("{OWN}/{}", pod["metadata"]["name"].as_str().expect("a name"));
        if pod["metadata"]["deletionTimestamp"].is_string() {
            if pod["metadata"]["deletionGracePeriodSeconds"] != 0 {
                removals.push((path, json!({ "gracePeriodSeconds": 0 })));
            }
        } else if pod["status"]["phase"] == "Running" {
            running += 1;
        } else if pod["spec"]["nodeName"].is_string() {
            starts.push((format!("{path}/status"), status.clone()));
        }
    }
    admin.send("PATCH", starts);
    admin.send("DELETE", removals);
    running
}

/// What its own running jobs cost a peer. One job in 1,000 is replaced each second.
fn running_jobs(admin: &Admin, jobs: u64) {
    let nodes = jobs.div_ceil(7);
    // The node controller sees no renewal of a lease that it first saw without a time.
    let spec = json!({ "leaseDurationSeconds": 40, "renewTime": "2000-01-01T00:00:00.000000Z" });
    let lease = |n| json!({ "metadata": { "name": format!("far{n}") }, "spec": spec });
    admin.send("POST", (0..nodes).map(|n| (LEASES.to_owned(), lease(n))));
    add_nodes(admin, nodes);
    let peer = Peer::start("large", "");
    // Without a kubelet there is no supervisor, so the jobs need no lease.
    let spec = "resources: {gpus: 'H200:1'}\non_lost_contact: {grace: never}\nrun: sleep 3600\n";
    let mut ids = Vec::new();
    for n in 0..jobs {
        // A node whose lease runs out meanwhile would stay not ready.
        if n % 100 == 0 {
            play_kubelets(admin, nodes);
        }
        ids.push(submit(&peer.state, spec));
    }
    let all_run = || {
        harness::until_within(Duration::from_secs(900), "all pods run", || {
            std::thread::sleep(KUBELETS_EVERY);
            let running = play_kubelets(admin, nodes);
            if running == jobs { Ok(()) } else { Err(format!("{running} run")) }
        });
    };
    all_run();
    let since = Instant::now();
    let before = peer.cpu_seconds();
    let mut replaced = 0;
    while since.elapsed().as_secs() < option("--seconds", 60).max(1) {
        while replaced < since.elapsed().as_secs() * jobs / 1_000 {
            assert_eq!(harness::cli(&peer.state, &["cancel", &ids.remove(0)]).code, 0);
            ids.push(submit(&peer.state, spec));
            replaced += 1;
        }
        play_kubelets(admin, nodes);
        std::thread::sleep(KUBELETS_EVERY);
    }
    let percent = 100.0 * (peer.cpu_seconds() - before) / since.elapsed().as_secs_f64();
    let peak = peer.peak_megabytes();
    assert_eq!(get(&peer.state, &format!("/v1/jobs/{}", ids[0])).expect("a job")["state"], "running");
    if has("--json") {
        println!("{}", json!({ "running": jobs, "peak_mb": peak, "cpu_percent": percent }));
    } else {
        println!("{jobs} running jobs: at most {peak:.0} MB, and {percent:.1} % of a core");
    }
}

/// The peer's peak memory in MB, from its start on, and its share of a core in percent while pods change.
fn beside_foreign_pods(admin: &Admin, pods: u64) -> (f64, f64) {
    // They would evict the pods of nodes that never report.
    cluster::control("stop", &["controllers"]);
    let nodes = pods.div_ceil(PODS_PER_NODE);
    add_nodes(admin, nodes);
    admin.send("POST", (0..pods).map(|n| (FOREIGN.to_owned(), foreign_pod(n))));

    let peer = Peer::start("beside", GUARD);
    until("the peer has counted every node's GPU pod", || {
        let free = get(&peer.state, "/v1/clusters")?["clusters"][0]["gpus"]["H200"]["free"].clone();
        if free == 7 * nodes { Ok(()) } else { Err(format!("{free} are free")) }
    });
    let (begun, before, changes) = (Instant::now(), peer.cpu_seconds(), option("--changes", 10));
    for second in 0..option("--seconds", 60).max(1) {
        let patch = json!({ "metadata": { "labels": { "changed": second.to_string() } } });
        admin.send(
            "PATCH",
            (0..changes).map(|n| (format!("{FOREIGN}/p{}", (second * changes + n) % pods), patch.clone())),
        );
        std::thread::sleep(Duration::from_secs(second + 1).saturating_sub(begun.elapsed()));
    }
    (peer.peak_megabytes(), 100.0 * (peer.cpu_seconds() - before) / begun.elapsed().as_secs_f64())
}

fn measure() {
    let admin = Admin::new();
    if let running @ 1.. = option("--running", 0) {
        return running_jobs(&admin, running);
    }
    let (times, pods) = (starts(&admin), option("--pods", 10_000).max(1));
    let (megabytes, percent) = beside_foreign_pods(&admin, pods);
    if has("--json") {
        let starts: BTreeMap<_, _> = STARTS.iter().zip(&times).collect();
        return println!(
            "{}",
            json!({ "start_ms": starts, "pods": pods, "peak_mb": megabytes, "cpu_percent": percent })
        );
    }
    for (what, ms) in STARTS.iter().zip(&times) {
        println!("median start, {what}: {ms:.0} ms ({:+.0} %)", 100.0 * (ms / times[0] - 1.0));
    }
    println!("beside {pods} pods: at most {megabytes:.0} MB, and {percent:.1} % of a core");
}

fn main() -> ExitCode {
    if has("--inside") {
        measure();
        return ExitCode::SUCCESS;
    }
    if let Err(why) = cluster::check() {
        println!("not measured: {}", why.trim());
        return ExitCode::SUCCESS;
    }
    let cluster = cluster::Cluster::start().expect("a cluster");
    let mut inside = cluster.command(&std::env::current_exe().expect("this program"));
    let ended = inside.args(std::env::args().skip(1)).arg("--inside").status().expect("this program starts");
    if ended.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
