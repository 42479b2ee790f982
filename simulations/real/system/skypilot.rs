//! SkyPilot tasks that run on a real peer and find their files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::object_storage::minio::{Minio, section};
use super::round_trip::cli_at;

/// Writes these files into a new project folder.
fn project(mesh: &Mesh, files: &[(&str, &str)]) -> PathBuf {
    let folder = mesh.folder.path().join("project");
    for (name, text) in files {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        fs::write(path, text).expect("a file");
    }
    folder
}

fn run(mesh: &Mesh, line: &str) -> Out {
    cli_at(&mesh.folder.path().join("project"), mesh.state("alpha"), &line.split(' ').collect::<Vec<_>>())
}

/// Submits `task.yaml` and waits for its success. Returns its id and what it printed.
fn run_task(mesh: &Mesh, flags: &str) -> (String, String) {
    let done = run(mesh, &format!("--json submit --wait task.yaml{flags}"));
    let id = done.json()["jobs"][0]["id"].as_str().unwrap_or_else(|| panic!("{done:?}")).to_owned();
    let logs = run(mesh, &format!("logs {id}"));
    assert_eq!(done.code, 0, "{done:?}\n{logs:?}");
    (id, logs.out)
}

fn has_namespaces() -> bool {
    let works = Command::new("unshare").args(["-Urm", "true"]).status().is_ok_and(|status| status.success());
    if !works {
        println!("not tried: this machine does not allow user namespaces");
    }
    works
}

#[test]
fn a_task_sees_its_mounts_and_the_host_does_not() {
    if !has_namespaces() {
        return;
    }
    let mesh = Mesh::start([Plan::new("alpha")]);
    let shared = mesh.folder.path().join("shared");
    fs::create_dir_all(shared.join("taken")).expect("a folder");
    fs::write(shared.join("neighbour"), "neighbour\n").expect("a file");
    let task = r#"
workdir: code
envs: {BUCKET: null, SHARED: null}
file_mounts:
  /starling-test/conf: ./conf
  $SHARED/taken: ./conf
  ~/.starling-test/key: ./key
  extra/key: ./key
  /starling-test-set: {name: corpus, mode: COPY}
  /starling-test-results: {name: $BUCKET, mode: MOUNT}
setup: echo 'export FROM_SETUP=bashrc' >> ~/.bashrc
run: |
  set -e
  cd ~/sky_workdir
  cat main.txt /starling-test/conf/a $SHARED/taken/a $SHARED/neighbour ~/.starling-test/key extra/key /starling-test-set/row
  echo $FROM_SETUP
  echo changed | tee /starling-test-set/row $SHARED/taken/new >/dev/null
  ls /starling-test-results
  echo model > /starling-test-results/model
"#;
    let files = [
        ("task.yaml", task),
        ("code/main.txt", "code\n"),
        ("conf/a", "conf\n"),
        ("key", "key\n"),
        ("set/row", "row\n"),
    ];
    let folder = project(&mesh, &files);
    run(&mesh, "data put corpus set").ok();
    let flags = format!(" --env BUCKET=results --env SHARED={}", shared.display());
    let seen = "code\nconf\nconf\nneighbour\nkey\nkey\nrow\nbashrc\n";
    let (id, printed) = run_task(&mesh, &flags);
    assert_eq!(printed, seen);
    let home = std::env::home_dir().unwrap_or_default().join(".starling-test");
    for path in [Path::new("/starling-test"), &home, &shared.join("taken/new"), &folder.join("code/extra")] {
        assert!(!path.exists(), "{path:?}");
    }
    run(&mesh, &format!("get {id} got")).ok();
    assert_eq!(fs::read_dir(folder.join("got")).expect("outputs").count(), 1);
    assert_eq!(fs::read_to_string(folder.join("got/buckets/results/model")).expect("an output"), "model\n");

    // A dataset of the bucket's name is what the next task finds there.
    run(&mesh, "data put results got/buckets/results").ok();
    assert_eq!(run_task(&mesh, &flags).1, format!("{seen}model\n"));
}

#[test]
fn a_task_reads_a_bucket_and_gets_the_alternative_that_fits() {
    let Some(minio) = Minio::start().filter(|_| has_namespaces()) else { return };
    let node = "[[nodes]]\nname = 'n'\ngpu = 'A100-80G'\ngpus = 1\ncpus = 4\nmemory = '8G'\n";
    let mesh =
        Mesh::start([Plan { tables: format!("{node}{}", section(&minio.endpoint)), ..Plan::new("alpha") }]);
    project(&mesh, &[("job.yaml", "run: echo row > a\noutputs: {paths: [a], to: 's3://bucket/set'}")]);
    let first = run(&mesh, "--json submit --wait job.yaml").ok().json();
    let prefix = format!("s3://bucket/set/{}/1", first["jobs"][0]["id"].as_str().expect("an id"));
    let task = format!(
        "resources: {{accelerators: ['L4:4', 'A100:1']}}
file_mounts:
  /starling-test/in: {{source: '{prefix}', type: DATASET_RO}}
  /starling-test/both: {{source: '{prefix}'}}
  /starling-test/out: {{source: 's3://bucket/new'}}
  ~/one: {prefix}/a
run: cd /starling-test; cat in/a both/a ~/one; echo $SKYPILOT_NUM_GPUS_PER_NODE | tee both/b out/c
"
    );
    project(&mesh, &[("task.yaml", &task)]);
    let dry = run(&mesh, "submit --dry-run task.yaml").ok();
    assert!(dry.err.contains("would import") && dry.out.contains("A100"), "{dry:?}");
    assert_eq!(run(&mesh, "--json data list").ok().json()["datasets"], serde_json::json!([]));
    let (id, printed) = run_task(&mesh, "");
    assert_eq!(printed, "row\nrow\nrow\n1\n");
    run(&mesh, &format!("get {id} got")).ok();
    for file in [format!("{}/b", &prefix["s3://".len()..]), "bucket/new/c".into()] {
        let path = mesh.folder.path().join("project/got/buckets").join(file);
        assert_eq!(fs::read_to_string(path).expect("an output"), "1\n");
    }
}
