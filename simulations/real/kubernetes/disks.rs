//! What large datasets cost on their way to pods, and what the nodes' disks allow.

use std::fs;
use std::io::Read;

use super::checkpoints::logged;
use super::cluster::{self, control};
use super::datasets::put;
use super::files::kube_peer;
use super::ground::{Ground, NAMESPACE, PODS, SHELL_IMAGE};
use super::harness::{
    cli, ended, get, in_state, job_state, of_attempts, submit, succeeded, try_submit, until,
};
use super::peers::Peer;
use super::sites::run;

const CACHE: &str = "large-datasets";
const GANG: &str = "nodes: 2\nresources: {gpus: 4}\ndata: [large]\nrun: ls $STARLING_DATA/a";

fn peer_with_a_cache(ground: &Ground) -> Peer {
    let cache = format!("[node_cache]\npath = \"/var/lib/{CACHE}\"\n");
    let kube = kube_peer(ground, ground.peer_settings() + &cache);
    let mut large = vec![0; 64 << 20];
    fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut large)).expect("read");
    put(ground, &kube, "large", &[("a", &large)]);
    kube
}

/// On the slow link, the dataset takes longer than any wait of these tests.
fn set_slow(slow: bool) {
    let line = if slow {
        "add dev nodes root tbf rate 2mbit burst 128kb latency 50ms"
    } else {
        "del dev nodes root"
    };
    control("run", &Vec::from_iter(["tc", "qdisc"].into_iter().chain(line.split(' '))));
}

fn says(peer: &Peer, command: &[&str], words: &str, times: usize) {
    until(&format!("{command:?} says {words}"), || {
        let said = cli(&peer.state, command).out;
        if said.matches(words).count() >= times { Ok(()) } else { Err(said) }
    });
}

/// The job's id, and the warnings.
fn submit_gang(ground: &Ground, peer: &Peer) -> (String, String) {
    let file = ground.folder("jobs").join("gang.yaml");
    fs::write(&file, GANG).expect("a job file");
    let taken = cli(&peer.state, &["submit", "--json", &file.display().to_string()]).ok().json();
    (taken["id"].as_str().expect("an id").into(), taken["warnings"].to_string())
}

pub fn a_dataset_reaches_the_caches_once_and_before_gpus_are_held() {
    let (runtime, ground) = Ground::with_runtime();
    let kube = peer_with_a_cache(&ground);
    set_slow(true);
    let (id, warnings) = submit_gang(&ground, &kube);
    assert!(!warnings.contains("would copy"), "{warnings}");
    says(&kube, &["transfers"], "node node", 2);
    says(&kube, &["why", &id], "on its nodes: moving", 1);
    assert_eq!(job_state(&kube.state, &id), "pending");
    assert_eq!(kube.cluster("kube").expect("a cluster")["gpus"]["H100"]["free"], 12);
    assert!(
        runtime.block_on(ground.list(PODS)).iter().all(|pod| !pod.to_string().contains("nvidia.com/gpu"))
    );
    set_slow(false);
    let first = succeeded(&kube.state, &id);
    logged(&kube, &id, 1, "/starling-data/cached/0/files/a");
    let second = succeeded(&kube.state, &submit(&kube.state, GANG));
    assert_eq!(of_attempts(&first, "nodes"), of_attempts(&second, "nodes"));
    // Only two nodes have it, so one of these jobs needs a further copy.
    let sweep =
        [(); 3].map(|()| submit(&kube.state, "resources: {gpus: 4}\ndata: [large]\nrun: exec sleep 600"));
    for id in &sweep {
        in_state(&kube.state, id, &["running"]);
    }
    put(&ground, &kube, "later", &[("a", &vec![0; 64 << 20])]);
    let waiting = submit(&kube.state, "resources: {gpus: 4}\ndata: [later]\nrun: ls $STARLING_DATA/a");
    until("every node gets the dataset of a job that waits for GPUs", || {
        let trees = |node: u32| {
            let lib = cluster::folder().join(format!("state/node{node}/lib/{CACHE}"));
            fs::read_dir(lib)
                .into_iter()
                .flatten()
                .flatten()
                .filter(|tree| tree.path().join("files").exists())
                .count()
        };
        let found = [1, 2, 3].map(trees);
        if found == [2; 3] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    cli(&kube.state, &["cancel", &sweep[1]]).ok();
    succeeded(&kube.state, &waiting);
    let events = cli(&kube.state, &["events", "--past", "--json"]).ok().out;
    assert!(events.contains("attempt.started") && !events.contains("attempt.fetching"), "{events}");
}

pub fn where_the_cache_is_forbidden_pods_copy_and_the_cost_is_shown() {
    let (_runtime, ground) = Ground::with_runtime();
    run(&format!("label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted"));
    let kube = peer_with_a_cache(&ground);
    let probe = submit(&kube.state, "data: [large]\nrun: ls $STARLING_DATA/a");
    succeeded(&kube.state, &probe);
    logged(&kube, &probe, 1, "forbids hostPath volumes");
    set_slow(true);
    let (id, warnings) = submit_gang(&ground, &kube);
    assert!(warnings.contains("each pod would copy 64 MiB") && warnings.contains("128 MiB"), "{warnings}");
    says(&kube, &["transfers"], "files of job", 2);
    until("usage counts the GPUs that wait", || {
        let usage = get(&kube.state, "/v1/usage")?;
        if usage["total"]["gpu_hours"].as_f64() > Some(0.0) { Ok(()) } else { Err(usage.to_string()) }
    });
    assert_ne!(job_state(&kube.state, &id), "running");
    set_slow(false);
    succeeded(&kube.state, &id);
    says(&kube, &["transfers"], "no transfers", 1);
    run(&format!("label namespace {NAMESPACE} pod-security.kubernetes.io/enforce-"));
}

pub fn a_pod_over_its_own_limit_of_storage_fails() {
    let (_runtime, ground) = Ground::with_runtime();
    let template = ground.folder("site").join("pod.yaml");
    let text = "spec:\n  volumes: [{name: small, emptyDir: {sizeLimit: 1Mi}}]\n  \
                containers: [{name: main, volumeMounts: [{name: small, mountPath: /small}]}]";
    fs::write(&template, text).expect("a template");
    let kube =
        kube_peer(&ground, format!("{}pod_template = \"{}\"\n", ground.peer_settings(), template.display()));
    let id = submit(&kube.state, "run: head -c 4000000 /dev/zero >/small/x; echo written; exec sleep 600");
    let job = ended(&kube.state, &id);
    assert_eq!((&job["state"], of_attempts(&job, "epoch").len()), (&"failed".into(), 1), "{job:#}");
    assert!(job["reason"].to_string().contains("killed for disk space"), "{job:#}");
    let log = logged(&kube, &id, 1, "written");
    assert!(!log.contains("rotated") && !log.contains("containerd://"), "{log}");
}

/// The test is the autoscaler: it opens the pool's node when a pod waits for one.
pub fn a_declared_pool_takes_the_jobs_that_its_nodes_could_run() {
    let (runtime, ground) = Ground::with_runtime();
    run("taint node node3 absent:NoSchedule");
    run("label node node3 pool=burst nvidia.com/gpu.product-");
    let settings = ground.peer_settings().replace(&format!("\nimage = \"{SHELL_IMAGE}\""), "");
    let pool = "[node_pools.burst]\nlabel = 'pool=burst'\ncount = 1\ngpu = 'L4'\ngpus = 4\ncpus = 2\nmemory = '4GiB'\ndisk = '1MiB'\n";
    let kube = kube_peer(&ground, settings + pool);
    put(&ground, &kube, "large", &[("a", &vec![0; 2 << 20])]);
    let spec = format!("image: {SHELL_IMAGE}\nresources: {{gpus: 4, gpu: L4}}\nrun: 'true'\n");
    for (spec, words) in [
        ("run: 'true'", "no default image"),
        (&format!("{spec}data: [large]"), "1 x 2 MiB of ephemeral storage"),
    ] {
        let refusal = format!("{:?}", try_submit(&kube.state, spec, None).expect_err(words));
        assert!(refusal.contains(words), "{refusal}");
    }
    let id = submit(&kube.state, &spec);
    until("a pod waits for the pool", || {
        let pods = serde_json::json!(runtime.block_on(ground.list(PODS))).to_string();
        if pods.contains("Unschedulable") && pods.contains("[\"burst\"]") { Ok(()) } else { Err(pods) }
    });
    run("taint node node3 absent-");
    assert_eq!(of_attempts(&succeeded(&kube.state, &id), "nodes"), ["node3"]);
    assert_eq!(kube.cluster("kube").expect("a cluster")["gpus"]["L4"]["total"], 4);
    run("label node node3 pool- nvidia.com/gpu.product=NVIDIA-H100-80GB-HBM3");
}
