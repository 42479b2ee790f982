//! Inference services on real peers, with `starling work serve` as the model server.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use starling::surface::fleet::serve::{Served, complete};

use super::harness::{Out, cli, command, get, in_state, job_state, submit, until};
use super::mesh::{Mesh, Plan};

const SERVE: &str = r#"exec "$STARLING_BIN" work serve --token-ms 20"#;

fn with_ingress(name: &'static str) -> Plan {
    Plan { tables: "[ingress]\nlisten = \"127.0.0.1:0\"\n".into(), ..Plan::new(name) }
}

fn mesh() -> Mesh {
    Mesh::start(["alpha", "beta", "gamma"].map(with_ingress))
}

/// Applies the service `chat` from a folder whose `start.sh` has this script.
fn apply(state: &Path, folder: &Path, script: &str, keys: &str) -> Out {
    std::fs::write(folder.join("start.sh"), script).expect("written");
    let file = format!("name: chat\nworkdir: .\nresources: {{gpus: 1}}\nrun: exec sh start.sh\n{keys}\n");
    std::fs::write(folder.join("chat.yaml"), file).expect("written");
    let mut command = command();
    command.current_dir(folder).arg("--state").arg(state).args(["--json", "service", "apply", "chat.yaml"]);
    let done = command.output().expect("it runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Out { code: done.status.code().unwrap_or(-1), out: text(&done.stdout), err: text(&done.stderr) }
}

fn wait_for(state: &Path, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, || {
        let service = get(state, "/v1/services/chat")?;
        if holds(&service) { Ok(service) } else { Err(service.to_string()) }
    })
}

/// Waits until the service has exactly this many replicas, all ready and of this revision.
fn serves(state: &Path, revision: u32, count: usize) -> Value {
    wait_for(state, &format!("revision {revision} serves"), |service| {
        let replicas = service["plan"]["replicas"].as_array().cloned().unwrap_or_default();
        let good = |replica: &Value| replica["revision"] == revision && replica["state"] == "ready";
        service["ready"] == count && replicas.len() == count && replicas.iter().all(good)
    })
}

fn call(url: &str, key: &str, tokens: u64) -> Result<Served, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(complete(url, key, tokens))
}

/// Runs `work` while callers send one request after another, and returns all their results.
fn under_load(url: &str, key: &str, callers: usize, work: impl FnOnce()) -> Vec<Result<Served, String>> {
    let done = AtomicBool::new(false);
    let caller = || {
        let mut results = vec![call(url, key, 40)];
        while !done.load(Ordering::Relaxed) {
            results.push(call(url, key, 40));
        }
        results.push(call(url, key, 1));
        results
    };
    std::thread::scope(|scope| {
        let callers: Vec<_> = (0..callers).map(|_| scope.spawn(caller)).collect();
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        callers.into_iter().flat_map(|caller| caller.join().expect("it ends")).collect()
    })
}

fn address_and_key(state: &Path) -> (String, String) {
    let key = cli(state, &["service", "key", "chat"]).ok().out.trim().to_owned();
    (get(state, "/v1/services/chat").expect("it exists")["url"].as_str().expect("an address").into(), key)
}

#[test]
fn updates_and_rollbacks_fail_no_request_and_a_broken_update_halts() {
    let (mesh, folder) = (mesh(), tempfile::tempdir().expect("a folder"));
    let (alpha, beta) = (mesh.state("alpha"), mesh.state("beta"));
    let keys = "placement: {clusters: [beta, gamma]}\nservice: {ready: /health, slots: 4, replicas: 2}";
    let change = |script: &str| apply(beta, folder.path(), script, keys).ok().json()["change"].take();
    assert_eq!(change(SERVE), "created");
    serves(alpha, 1, 2);
    assert_eq!(change(SERVE), "unchanged");
    let (url, key) = address_and_key(alpha);
    assert!(call(&url, "stsk-wrong", 1).is_err_and(|why| why.contains("401")));
    until("the log is there", || {
        let logs = cli(alpha, &["service", "logs", "chat"]);
        if logs.out.contains("serving as") { Ok(()) } else { Err(format!("{logs:?}")) }
    });
    assert!(cli(alpha, &["why", "chat"]).ok().out.contains("REPLICA"));

    let results = under_load(&url, &key, 4, || {
        assert_eq!(change(&format!("# the second revision\n{SERVE}")), "updating");
        serves(alpha, 2, 2);
        assert_eq!(change("exit 3"), "updating");
        wait_for(alpha, "the update halts", |service| service["state"] == "halted");
        serves(alpha, 2, 2);
        cli(alpha, &["service", "rollback", "chat", "--to", "1", "--wait"]).ok();
        serves(alpha, 1, 2);
    });
    let served: Vec<Served> = results.into_iter().collect::<Result<_, _>>().expect("no request fails");
    assert!(served.iter().any(|by| by.revision == 2) && served.iter().all(|by| by.cluster != "alpha"));
    assert_eq!(served.last().map(|by| by.revision), Some(1));

    cli(beta, &["service", "key", "chat", "--revoke", "key-1"]).ok();
    until("the key is refused", || {
        call(&url, &key, 1).err().filter(|why| why.contains("401")).ok_or_else(String::new)
    });
    cli(alpha, &["service", "delete", "chat", "--wait"]).ok();
    assert_eq!(cli(beta, &["--json", "service", "list"]).ok().json()["services"], serde_json::json!([]));
    let jobs = get(alpha, "/v1/jobs").expect("a list")["jobs"].take();
    assert!(jobs.as_array().expect("jobs").iter().all(|job| job["state"] != "running"), "{jobs}");
}

#[test]
fn a_replica_outlives_its_peer_and_a_drain_fails_no_request() {
    let (mut mesh, folder) = (mesh(), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha").to_owned();
    let keys = "placement: {clusters: [beta, gamma]}\nservice: {ready: /health, slots: 4, replicas: 1}";
    apply(&alpha, folder.path(), SERVE, keys).ok();
    serves(&alpha, 1, 1);
    let (url, key) = address_and_key(&alpha);
    let first = call(&url, &key, 1).expect("served");
    mesh.peer_mut(&first.cluster).kill();
    mesh.peer_mut(&first.cluster).restart();
    let adopted = until("it serves again", || call(&url, &key, 1));
    assert_eq!(adopted.replica, first.replica);

    let results = under_load(&url, &key, 2, || {
        cli(mesh.state(&first.cluster), &["drain"]).ok();
        wait_for(&alpha, "only a successor is left", |service| {
            let replicas = service["plan"]["replicas"].as_array().cloned().unwrap_or_default();
            replicas.len() == 1 && replicas[0]["number"] != first.replica && replicas[0]["state"] == "ready"
        });
    });
    let served: Vec<Served> = results.into_iter().collect::<Result<_, _>>().expect("no request fails");
    assert!(served.last().is_some_and(|by| by.cluster != first.cluster));
}

#[test]
fn a_service_grows_from_zero_with_demand_and_routes_without_a_majority() {
    let (mut mesh, folder) = (mesh(), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha").to_owned();
    let keys = "placement: {clusters: [alpha]}\nservice:\n  ready: /health\n  slots: 2\n  queue_timeout: 80s\n  \
                replicas: {min: 0, max: 2}";
    apply(&alpha, folder.path(), SERVE, keys).ok();
    let (url, key) = address_and_key(&alpha);
    let results = under_load(&url, &key, 6, || drop(serves(&alpha, 1, 2)));
    assert!(results.iter().all(Result::is_ok), "{results:?}");

    mesh.peer_mut("beta").kill();
    mesh.peer_mut("gamma").kill();
    until("alpha misses both", || {
        let states = [mesh.peer("alpha").sees("beta")?, mesh.peer("alpha").sees("gamma")?];
        if states.iter().all(|state| state != "alive") { Ok(()) } else { Err(states.join(" ")) }
    });
    assert_eq!(call(&url, &key, 3).expect("served").cluster, "alpha");
}

#[test]
fn the_replica_of_a_dead_cluster_is_replaced_and_forgotten() {
    let (mut mesh, folder) = (mesh(), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha").to_owned();
    let keys =
        "placement: {clusters: [beta, gamma]}\non_lost_contact: {grace: 12s}\nservice: {ready: /health}";
    apply(&alpha, folder.path(), SERVE, keys).ok();
    serves(&alpha, 1, 1);
    let (url, key) = address_and_key(&alpha);
    let dead = call(&url, &key, 1).expect("served").cluster;
    mesh.peer_mut(&dead).kill();
    wait_for(&alpha, "only a successor is listed", |service| {
        let replicas = service["plan"]["replicas"].as_array().cloned().unwrap_or_default();
        matches!(&replicas[..], [only] if only["cluster"] != *dead && only["state"] == "ready")
    });
    assert_ne!(call(&url, &key, 1).expect("served").cluster, dead);
}

#[test]
fn inference_and_training_lend_each_other_their_gpus() {
    let (mesh, folder) = (Mesh::start([with_ingress("alpha")]), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha");
    cli(alpha, &["tenant", "set", "inference", "--guaranteed", "3", "--borrow", "1"]).ok();
    cli(alpha, &["tenant", "set", "training", "--guaranteed", "1", "--borrow", "3"]).ok();
    let train =
        || submit(alpha, "tenant: training\nresources: {gpus: 1}\npreemptible: true\nrun: exec sleep 600");
    let training = [train(), train(), train(), train()];
    training.iter().for_each(|id| drop(in_state(alpha, id, &["running"])));
    let keys = "tenant: inference\npriority: 75\n\
                service: {ready: /health, slots: 1, queue_timeout: 80s, replicas: {min: 0, max: 4}}";
    apply(alpha, folder.path(), SERVE, keys).ok();
    let (url, key) = address_and_key(alpha);
    let ready = |count: u32| wait_for(alpha, &format!("{count} replicas are ready"), |s| s["ready"] == count);

    let results = under_load(&url, &key, 6, || {
        ready(3);
        assert_eq!(training.iter().filter(|id| job_state(alpha, id) == "running").count(), 1);
        training.iter().for_each(|id| drop(cli(alpha, &["cancel", id]).ok()));
        ready(4);
        in_state(alpha, &train(), &["running"]);
        ready(3);
    });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[test]
fn weights_are_fetched_where_the_next_replica_would_start() {
    // Each of these clusters has room for one replica.
    let mesh = Mesh::start(["alpha", "beta", "gamma"].map(|name| Plan { gpus: 1, ..with_ingress(name) }));
    let (alpha, folder) = (mesh.state("alpha"), tempfile::tempdir().expect("a folder"));
    std::fs::write(folder.path().join("model"), "weights").expect("written");
    let put = ["--json", "data", "put", "weights", folder.path().to_str().expect("a path"), "--copies", "1"];
    let tree = cli(alpha, &put).ok().json()["tree"].take();
    let keys = "data: [weights]\nplacement: {clusters: [beta, gamma]}\nservice: {ready: /health, replicas: {max: 2}}";
    apply(alpha, folder.path(), &format!("test -s \"$STARLING_DATA/model\" && {SERVE}"), keys).ok();
    serves(alpha, 1, 1);
    let (url, key) = address_and_key(alpha);
    let spare = if call(&url, &key, 1).expect("served").cluster == "beta" { "gamma" } else { "beta" };
    let path = format!("/v1/local/trees/{}", tree.as_str().expect("an id"));
    under_load(&url, &key, 1, || {
        until("the spare cluster has the weights", || {
            let arrival = get(mesh.state(spare), &path)?;
            if arrival["state"] == "ready" { Ok(()) } else { Err(arrival.to_string()) }
        });
    });
    serves(alpha, 1, 1);
}

#[test]
fn a_file_that_cannot_serve_is_refused_with_its_cause() {
    let (mesh, folder) = (Mesh::start([Plan::new("alpha")]), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha");
    for (keys, cause) in [
        ("service: {ready: /health, port: 80}", "listen on $PORT"),
        ("placement: {labels: {net: none}}\nservice: {ready: /health}", "fits_nowhere"),
        ("secrets: [TOKEN]\nservice: {ready: /health}", "has no secret TOKEN"),
    ] {
        let refused = apply(alpha, folder.path(), SERVE, keys);
        assert!(
            refused.code == 2 && format!("{}{}", refused.out, refused.err).contains(cause),
            "{refused:?}"
        );
    }
    let submitted = cli(alpha, &["submit", folder.path().join("chat.yaml").to_str().expect("a path")]);
    assert!(submitted.code == 2 && submitted.err.contains("starling service apply"), "{submitted:?}");
    assert_eq!(cli(alpha, &["service", "status", "chat"]).code, 3);
}

#[test]
fn a_skypilot_service_serves() {
    let mesh = Mesh::start([with_ingress("alpha")]);
    let (alpha, file) = (mesh.state("alpha"), mesh.folder.path().join("task.yaml"));
    let task = format!(
        "resources: {{ports: 8080}}\nservice: {{readiness_probe: /health}}\nrun: env PORT=8080 sh -c '{SERVE}'\n"
    );
    std::fs::write(&file, task).expect("written");
    cli(alpha, &["service", "apply", file.to_str().expect("a path"), "--name", "chat"]).ok();
    serves(alpha, 1, 1);
    let (url, key) = address_and_key(alpha);
    assert_eq!(call(&url, &key, 2).expect("served").replica, 1);
}
