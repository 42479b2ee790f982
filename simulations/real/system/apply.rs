//! `starling apply` and `starling export` on real peers, with every kind of object.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use starling::base::WallTime;
use starling::model::timestamp::to_rfc3339;
use starling::surface::documents::wall_now;

use super::harness::{Out, cli, get, until};
use super::mesh::{Mesh, PeerProcess, Plan};

fn apply(state: &Path, path: &Path, flags: &[&str]) -> Out {
    cli(state, &[&["--json", "apply", "-f", path.to_str().expect("a path")], flags].concat())
}

/// The kinds of the objects that differed from the mesh.
fn changed(out: Out) -> Vec<String> {
    let report = out.ok().json();
    let objects = report["objects"].as_array().expect("objects").iter();
    objects
        .filter(|one| one["action"] != "unchanged")
        .map(|one| one["kind"].as_str().expect("a kind").into())
        .collect()
}

fn quota(state: &Path, tenant: &str) -> Result<Value, String> {
    let limits = get(state, &format!("/v1/tenants/{tenant}"))?["limits"].take();
    Ok(json!([
        limits["gpus"],
        limits["guaranteed"],
        limits["memory_bytes"].as_u64().map(|bytes| bytes >> 30)
    ]))
}

#[test]
fn files_are_applied_once_exported_without_credentials_and_the_pool_follows_the_mesh() {
    let mesh = Mesh::start(["alpha", "beta", "gamma"].map(|name| Plan { gpus: 8, ..Plan::new(name) }));
    let (alpha, beta, folder) = (mesh.state("alpha"), mesh.state("beta"), mesh.folder.path().join("mesh"));
    let write = |name: &str, text: &str| {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().expect("a folder"))
            .and_then(|()| fs::write(path, text))
            .expect("written");
    };
    let end = to_rfc3339(WallTime(wall_now().0 + 3_600_000));
    let reservation = |gpus: u32| {
        format!(
            "kind: Reservation\nname: demo\ntenant: training\ngpus: {gpus}\ncluster: beta\nuntil: {end}\n"
        )
    };
    let service = "kind: InferenceService\nname: chat\ntenant: inference\nworkdir: code\ndata: [weights]\n\
                   env: {HF_TOKEN: hf_0123456789abcdefghijklmn}\nrun: sh serve.sh\nservice: {ready: /health, replicas: {min: 0}}\n";
    write("pool.yaml", include_str!("../../../docs/examples/mesh/pool.yaml"));
    write("teams.yaml", include_str!("../../../docs/examples/mesh/teams.yaml"));
    write("weights.yaml", "kind: Dataset\nname: weights\ntenant: inference\nsource: weights\n");
    write("weights/model", "1");
    write("demo.yaml", &reservation(2));
    write("chat.yaml", service);
    write(
        "plain.yaml",
        "name: plain\nworkdir: code\nrun: |\n  sh serve.sh\nservice: {ready: /health, replicas: {min: 0}}\n",
    );
    write("code/serve.sh", "exec \"$STARLING_BIN\" work serve");

    // Only the mesh can tell that this service fits nowhere.
    write("wrong.yaml", "name: big\nresources: {gpus: 64}\nrun: x\nservice: {ready: /}\n");
    let refused = apply(alpha, &folder, &[]);
    assert!(
        refused.code == 2 && refused.out.contains("wrong.yaml: line 1: InferenceService big"),
        "{refused:?}"
    );
    fs::remove_file(folder.join("wrong.yaml")).expect("removed");
    let all =
        ["User", "resource_pool", "Tenant", "Dataset", "Reservation", "InferenceService", "InferenceService"];
    assert_eq!(changed(apply(alpha, &folder, &["--dry-run"])), all);
    assert_eq!(cli(alpha, &["export"]).ok().out, "");

    assert_eq!(changed(apply(alpha, &folder, &[])), all);
    assert_eq!(changed(apply(alpha, &folder, &[])), [""; 0]);
    assert_eq!(
        (quota(alpha, "training"), quota(alpha, "inference")),
        (Ok(json!([14, 12, 105])), Ok(json!([7, 6, 67])))
    );
    assert_eq!(cli(alpha, &["tenant", "set", "training", "--gpus", "1"]).code, 5);

    write("weights/model", "2");
    write("demo.yaml", &reservation(3));
    assert_eq!(changed(apply(alpha, &folder, &[])), ["Dataset", "Reservation", "InferenceService"]);
    assert_eq!(get(alpha, "/v1/services/chat").expect("a service")["revision"], 2);
    // Eight GPUs do not fit beside the three, which must stay reserved.
    write("demo.yaml", &reservation(8));
    assert_ne!(apply(alpha, &folder, &[]).code, 0);
    let reserved = get(alpha, "/v1/reservations?state=running").expect("a list")["reservations"].take();
    assert_eq!((&reserved[0]["gpus"], &reserved[1]), (&json!(3), &Value::Null));

    // Neither a newer version of the weights nor a larger pool makes an export out of date.
    write("weights/model", "3");
    cli(alpha, &["data", "put", "weights", folder.join("weights").to_str().expect("a path")]).ok();
    let exported = cli(alpha, &["export"]).ok().out;
    assert!(exported.contains("accelerator: 60%") && !exported.contains("hf_0123"), "{exported}");
    let file = mesh.folder.path().join("export.yaml");
    fs::write(&file, &exported).expect("written");
    let plan = Plan { gpus: 8, ..Plan::new("delta") };
    let _delta = PeerProcess::start(mesh.folder.path(), plan, Some(&mesh.peer("alpha").token()));
    until("the quota follows", || {
        let now = quota(beta, "training")?;
        if now == json!([19, 16, 140]) { Ok(()) } else { Err(now.to_string()) }
    });
    assert_eq!(changed(apply(beta, &file, &[])), [""; 0], "{exported}");
}
