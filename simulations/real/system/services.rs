//! Inference services on real peers, with `starling work serve` as the model server.

use std::io::Write;

use super::harness::{cli, get, in_state, job_state, submit, until};
use super::mesh::{Mesh, Plan};
use super::service_calls::*;

fn with_ingress(name: &'static str) -> Plan {
    Plan { tables: INGRESS.into(), ..Plan::new(name) }
}

fn mesh() -> Mesh {
    Mesh::start(["alpha", "beta", "gamma"].map(with_ingress))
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
    let patient = keys.replace("slots: 4", "slots: 4, queue_timeout: 1m");
    assert_eq!(apply(beta, folder.path(), SERVE, &patient).ok().json()["change"], "reconfigured");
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
fn the_weights_and_secrets_of_a_service_without_replicas_are_not_removed() {
    let (mesh, folder) = (Mesh::start([Plan::new("alpha")]), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha");
    std::fs::write(folder.path().join("model"), "weights").expect("written");
    cli(alpha, &["data", "put", "weights", folder.path().to_str().expect("a path"), "--copies", "1"]).ok();
    let value = std::fs::File::open(folder.path().join("model")).expect("it exists");
    let set = super::harness::command()
        .arg("--state")
        .arg(alpha)
        .args(["secret", "set", "TOKEN"])
        .stdin(value)
        .output();
    assert!(set.expect("it runs").status.success());
    let keys = "data: [weights]\nsecrets: [TOKEN]\nservice: {ready: /health, replicas: {min: 0, max: 1}}";
    apply(alpha, folder.path(), SERVE, keys).ok();
    let warned = cli(alpha, &["secret", "rm", "TOKEN"]).ok();
    assert!(warned.err.contains("warning: service chat uses the secret"), "{warned:?}");
    let refused = cli(alpha, &["data", "rm", "weights"]);
    assert!(refused.code == 5 && refused.err.contains("revision 1 of service chat uses"), "{refused:?}");
    cli(alpha, &["service", "delete", "chat", "--wait"]).ok();
    cli(alpha, &["data", "rm", "weights"]).ok();
}

#[test]
fn requests_pass_a_transfer_that_has_used_up_the_links_quota() {
    for tcp in [true, false] {
        let tables = format!("{INGRESS}[data]\ntcp = {tcp}\n[bandwidth]\nlink = \"1Mbit\"\n");
        let mesh =
            Mesh::start(["alpha", "beta"].map(|name| Plan { tables: tables.clone(), ..Plan::new(name) }));
        let (alpha, folder) = (mesh.state("alpha"), tempfile::tempdir().expect("a folder"));
        apply(alpha, folder.path(), SERVE, "placement: {clusters: [beta]}\nservice: {ready: /health}").ok();
        serves(alpha, 1, 1);
        // At that rate, these outputs take far longer than any request may.
        submit(alpha, "placement: {clusters: [beta]}\noutputs: [out]\nrun: head -c 30M /dev/urandom >out");
        let is_held = || {
            let list = get(alpha, "/v1/transfers")?;
            if list["transfers"][0]["limited_by"] == "link_quota" { Ok(()) } else { Err(list.to_string()) }
        };
        until("the outputs are held back", is_held);
        let (url, key) = address_and_key(alpha);
        assert_eq!(call(&url, &key, 20).expect("served").cluster, "beta");
        until("the outputs are still held back", is_held);
    }
}

#[test]
fn a_file_that_cannot_serve_is_refused_with_its_cause() {
    let (mesh, folder) = (Mesh::start([Plan::new("alpha")]), tempfile::tempdir().expect("a folder"));
    let alpha = mesh.state("alpha");
    for (keys, cause) in [
        ("service: {ready: /health, ports: 80}", "listen on $PORT"),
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
fn a_service_that_does_not_start_says_why() {
    let (mesh, folder) = (Mesh::start([Plan::new("alpha")]), tempfile::tempdir().expect("a folder"));
    let (alpha, file) = (mesh.state("alpha"), folder.path().join("chat.yaml"));
    for (script, cause) in
        [("exec sleep 600", "waiting for its program to listen"), (SERVE, "answered with status 404")]
    {
        apply(alpha, folder.path(), script, "service: {ready: /nothing}").ok();
        wait_for(alpha, cause, |service| service["plan"]["replicas"].to_string().contains(cause));
    }
    std::fs::write(&file, "name: chat\nrun: echo out of memory; exit 3\nservice: {ready: /health}")
        .expect("written");
    let waited = cli(alpha, &["service", "apply", file.to_str().expect("a path"), "--wait"]);
    assert!(waited.code == 1 && waited.out.contains("failed in a row"), "{waited:?}");
    assert!(
        waited.out.contains("next:\n  starling service logs") && !waited.out.contains("key add"),
        "{waited:?}"
    );
    until("the status calls it failing, with its log", || {
        let status = cli(alpha, &["service", "status", "chat"]).out;
        if status.contains(" is failing ") && status.contains("  out of memory") {
            Ok(())
        } else {
            Err(status)
        }
    });
    until("the log of a failed replica is shown", || {
        let logs = cli(alpha, &["service", "logs", "chat"]);
        if logs.out.contains("out of memory") { Ok(()) } else { Err(format!("{logs:?}")) }
    });
    let resumed = cli(alpha, &["resume", "chat-1", "--retries", "1"]);
    assert!(resumed.code == 5 && resumed.err.contains("a replica of a service"), "{resumed:?}");
}

#[test]
fn a_request_waits_for_a_start_from_zero_or_is_told_why_none_succeeds() {
    let (mesh, folder) = (Mesh::start([with_ingress("alpha")]), tempfile::tempdir().expect("a folder"));
    let (alpha, keys) =
        (mesh.state("alpha"), "service: {ready: /health, queue_timeout: 1s, replicas: {min: 0}}");
    apply(alpha, folder.path(), "exit 3", keys).ok();
    until("it is shown as untried", || {
        let shown = cli(alpha, &["service", "show", "chat"]).ok().out;
        if shown.contains("is idle and untried at revision 1") { Ok(()) } else { Err(shown) }
    });
    let (url, key) = address_and_key(alpha);
    let address = url.trim_start_matches("http://").trim_end_matches("/chat");
    let mut caller = std::net::TcpStream::connect(address).expect("it listens");
    write!(caller, "GET /chat/ HTTP/1.1\r\nhost: h\r\nx-api-key: {key}\r\nconnection: close\r\n\r\n")
        .expect("sent");
    let refusal = std::io::read_to_string(caller).expect("an answer");
    assert!(refusal.contains("fail when they start"), "{refusal}");
    cli(alpha, &["service", "rm", "chat", "--wait"]).ok();

    apply(alpha, folder.path(), &format!("sleep 3; {SERVE}"), keys).ok();
    let (url, key) = address_and_key(alpha);
    assert_eq!(call(&url, &key, 1).expect("served").replica, 1);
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

#[test]
fn a_fixed_port_serves_and_is_handed_on_by_an_update() {
    let mesh = Mesh::start([with_ingress("alpha")]);
    let (alpha, file) = (mesh.state("alpha"), mesh.folder.path().join("task.yaml"));
    let (port, path) = (fixed_port(), file.to_str().expect("a path"));
    let task = format!("resources: {{ports: {port}}}\nservice: {{readiness_probe: /health}}\nrun: {SERVE}\n");
    std::fs::write(&file, task).expect("written");
    let read = cli(alpha, &["service", "apply", path, "--name", "chat", "--dry-run"]).ok().out;
    assert!(read.contains(&format!("port: {port}")) && read.contains("chat would be created"), "{read}");
    assert_eq!(cli(alpha, &["service", "status", "chat"]).code, 3);
    cli(alpha, &["service", "apply", path, "--name", "chat", "--wait"]).ok();
    std::net::TcpStream::connect(("127.0.0.1", port)).expect("it listens there");
    cli(alpha, &["service", "restart", "chat", "--wait"]).ok();
    assert_eq!(job_state(alpha, "chat-1"), "cancelled", "the wait ends only when the successor serves");
    serves(alpha, 2, 1);
    let (url, key) = address_and_key(alpha);
    assert_eq!(call(&url, &key, 1).expect("served").revision, 2);
}

#[test]
fn a_key_covers_several_services_of_one_tenant_and_is_revoked_in_all() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (alpha, file) = (mesh.state("alpha"), mesh.folder.path().join("idle.yaml"));
    std::fs::write(&file, "run: serve\nservice: {ready: /, replicas: {min: 0}}").expect("written");
    for (name, tenant) in [("one", "lab"), ("two", "lab"), ("foreign", "other")] {
        cli(alpha, &["service", "apply", file.to_str().expect("a path"), "--name", name, "--tenant", tenant])
            .ok();
    }
    let keys = || {
        ["one", "two"]
            .map(|name| get(alpha, &format!("/v1/services/{name}")).expect("it exists")["keys"].to_string())
    };
    assert!(cli(alpha, &["service", "key", "one", "--also", "two,foreign"]).err.contains("only one tenant"));
    assert!(cli(alpha, &["service", "key", "one", "--per-minute", "0"]).err.contains("from 1 to"));
    cli(alpha, &["service", "key", "two"]).ok();
    cli(alpha, &["service", "key", "one", "--also", "two", "--per-minute", "60"]).ok();
    assert_eq!(keys(), [r#"["key-2"]"#, r#"["key-1","key-2"]"#]);
    cli(alpha, &["service", "key", "two", "--revoke", "key-2"]).ok();
    assert_eq!(keys(), ["[]", r#"["key-1"]"#]);
}
