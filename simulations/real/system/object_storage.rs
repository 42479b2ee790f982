//! Object storage as a user meets it, with real peers and a real MinIO.

#[path = "../../../src/storage/s3/tests/minio.rs"]
pub mod minio;

use std::net::TcpListener;

use serde_json::Value;

use self::minio::{ACCESS_KEY, Minio, SECRET_KEY, section};
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::round_trip::cli_at;
use super::secret_jobs::{cli_with_input, files_with};

const MARKER: &str = "_starling.json";

fn with_store(name: &'static str, endpoint: &str) -> Plan {
    Plan { tables: section(endpoint), ..Plan::new(name) }
}

/// Runs a job at alpha that writes `out/a`.
fn run(mesh: &Mesh, flags: &str) -> Out {
    let line = format!("--json run --no-upload --cluster alpha --output out {flags} -- sh -c");
    let words: Vec<&str> = line.split(' ').chain(["mkdir out; echo result > out/a"]).collect();
    cli_at(mesh.folder.path(), mesh.state("alpha"), &words)
}

fn id(job: &Value) -> &str {
    job["id"].as_str().unwrap_or_else(|| panic!("no id in {job:#}"))
}

#[test]
fn a_peer_that_has_the_store_exports_outputs_and_imports_datasets() {
    let Some(minio) = Minio::start() else { return };
    let tables = format!(
        "[[s3]]\nendpoint = '{}'\nbuckets = 'bucket*'\ncredentials_secret = 'ops/S3'\n",
        minio.endpoint
    );
    let mesh = Mesh::start([Plan::new("alpha"), Plan { tables, ..Plan::new("beta") }]);
    let alpha = mesh.state("alpha");
    let keyless = cli(mesh.state("beta"), &["data", "put", "results", "s3://bucket/runs"]);
    assert!(keyless.err.contains("starling secret set S3 --tenant ops"), "{keyless:?}");
    let keys = format!("aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n");
    cli_with_input(alpha, &["secret", "set", "S3", "--tenant", "ops"], &keys).ok();
    let done = run(&mesh, "--output-to s3://bucket/runs/ --wait").ok().json()["jobs"][0].take();
    let folder = format!("runs/{}/1", id(&done));
    assert!(minio.has(&format!("{folder}/out/a")) && minio.has(&format!("{folder}/{MARKER}")));
    assert_eq!(done["files"]["exports"][0]["cluster"], "beta");
    let shown = cli(alpha, &["job", id(&done)]).ok().out;
    assert!(shown.contains(&format!("outputs are in s3://bucket/{folder}/")), "{shown}");

    let put =
        |peer: &str| cli(mesh.state(peer), &["data", "put", "results", &format!("s3://bucket/{folder}/out")]);
    let refused = put("alpha");
    assert!(refused.code != 0 && refused.err.contains("Add an [[s3]] section"), "{refused:?}");
    put("beta").ok();
    cli_at(mesh.folder.path(), alpha, &["data", "get", "results", "back"]).ok();
    assert_eq!(std::fs::read_to_string(mesh.folder.path().join("back/a")).expect("a file"), "result\n");

    for (flags, part) in [
        ("--output-to s3://other", "add an [[s3]] section"),
        ("--output-to s3://bucket --region eu-central", "s3.mesh_regions"),
    ] {
        let refused = run(&mesh, flags);
        assert!(refused.code != 0 && format!("{refused:?}").contains(part), "{refused:?}");
    }

    let failed = run(&mesh, "--output-to s3://bucket-absent --wait");
    let job = failed.json()["jobs"][0].take();
    assert_eq!((failed.code, &job["state"]), (7, &"succeeded".into()), "{failed:?}");
    assert!(job["files"]["exports"][0]["problem"].to_string().contains("NoSuchBucket"), "{job:#}");
    cli_at(mesh.folder.path(), alpha, &["get", id(&job), "got"]).ok();
    assert_eq!(std::fs::read_to_string(mesh.folder.path().join("got/out/a")).expect("a file"), "result\n");

    let beta = mesh.peer("beta");
    let said = format!("{}{:?}{}", beta.words(), cli(&beta.state, &["doctor"]), beta.get("/v1/local/config"));
    assert!(
        said.contains(&minio.endpoint) && !said.contains(SECRET_KEY) && !said.contains(ACCESS_KEY),
        "{said}"
    );
    assert!(files_with(mesh.folder.path(), SECRET_KEY).is_empty());
}

#[test]
fn an_export_holds_up_wait_and_survives_a_restart() {
    let Some(minio) = Minio::start() else { return };
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    silent.set_nonblocking(true).expect("a socket");
    let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
    let mut mesh = Mesh::start([with_store("alpha", &endpoint)]);
    let taken = run(&mesh, "--output-to s3://bucket").ok().json();
    let _request = until("the export begins", || silent.accept().map_err(|error| error.to_string()));
    let waited = mesh.peer("alpha").get(&format!("/v1/jobs/{}/wait?timeout=10ms", id(&taken)));
    assert_eq!((&waited["done"], &waited["job"]["state"]), (&false.into(), &"succeeded".into()));
    let transfers = cli(mesh.state("alpha"), &["--json", "transfers"]).ok().out;
    assert!(transfers.contains(&format!("s3://bucket/{}/1", id(&taken))), "{transfers}");

    let alpha = mesh.peer_mut("alpha");
    alpha.kill();
    alpha.replan(|plan| plan.tables = section(&minio.endpoint));
    alpha.restart();
    cli(&alpha.state, &["wait", id(&taken), "--timeout", "90s"]).ok();
    assert!(minio.has(&format!("{}/1/{MARKER}", id(&taken))));
}

#[test]
fn the_bucket_keeps_as_many_checkpoints_as_the_job() {
    let Some(minio) = Minio::start() else { return };
    let mesh = Mesh::start([with_store("alpha", &minio.endpoint)]);
    let (alpha, gate) = (mesh.state("alpha"), mesh.folder.path().join("go"));
    let script = format!(
        "for n in 1 2 3; do echo $n > $CHECKPOINT_PATH/step; $STARLING_BIN checkpoint commit --wait; \
         until rm {} 2>/dev/null; do sleep 0.1; done; done",
        gate.display()
    );
    let spec = serde_json::json!({ "run": script, "checkpoint": { "keep": 2, "to": "s3://bucket" } });
    let id = submit(alpha, &spec.to_string());
    let mut folders: Vec<String> = Vec::new();
    while folders.len() < 3 {
        let folder = until("another checkpoint is exported", || {
            let newest = job(alpha, &id)?["files"]["exports"][0].clone();
            let folder = newest["url"].as_str().unwrap_or_default().replace("s3://bucket/", "");
            if newest["state"] == "done" && !folders.contains(&folder) {
                Ok(folder)
            } else {
                Err(newest.to_string())
            }
        });
        assert!(
            folder.starts_with(&format!("{id}/1/checkpoint-")) && minio.has(&format!("{folder}{MARKER}"))
        );
        folders.push(folder);
        std::fs::write(&gate, "").expect("a file");
    }
    succeeded(alpha, &id);
    let left: Vec<bool> = folders.iter().map(|folder| minio.has(&format!("{folder}step"))).collect();
    assert_eq!(left, [false, true, true]);
}
