//! Two users of two tenants share three peers. Each asks at a peer where the other's job does not run.

use axum::http::Method;
use serde_json::{Value, json};

use super::as_user::{User, add_user};
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};

/// The status and message of a request that must fail.
fn refusal(user: &User, peer: &PeerProcess, method: Method, path: &str, body: &str) -> String {
    let body = Some(body.as_bytes()).filter(|body| !body.is_empty());
    let (status, error) = user.ask(peer, method, path, body).expect_err(path);
    format!("{status} {}", error.message)
}

#[track_caller]
fn assert_says(text: String, status: &str, words: &str) {
    assert!(text.starts_with(status) && text.contains(words), "{text}");
}

#[test]
fn a_member_reaches_only_its_own_tenant() {
    let store = "[[s3]]\nendpoint = \"http://127.0.0.1:1\"\nanonymous = true\nread_only = false\n";
    let tables =
        format!("{store}buckets = [\"vision\"]\ntenants = [\"vision\"]\n{store}buckets = [\"unlisted\"]\n");
    let mesh = Mesh::start([Plan::new("alpha"), Plan::new("beta"), Plan { tables, ..Plan::new("gamma") }]);
    let [alpha, beta, gamma] = ["alpha", "beta", "gamma"].map(|name| mesh.peer(name));
    let ada = add_user(alpha, "ada", "member", &["vision"]);
    let bob = add_user(alpha, "bob", "member", &["speech"]);
    let vic = add_user(alpha, "vic", "viewer", &["vision"]);
    for (user, peer) in [(&ada, beta), (&ada, gamma), (&bob, beta), (&bob, gamma), (&vic, gamma)] {
        user.wait_known(peer);
    }
    cli(&alpha.state, &["tenant", "set", "vision", "--gpus", "4"]).ok();
    // A refused quota leaves nothing behind.
    let refused = cli(
        &alpha.state,
        &["tenant", "set", "greedy", "--gpus", "2", "--guaranteed", "4", "--storage", "1T"],
    );
    let said = format!("{refused:?}");
    assert!(said.contains("than the limit of 2 GPUs") && said.contains("quota was not changed"), "{said}");
    let listed = cli(&alpha.state, &["tenant", "list"]);
    assert!(listed.out.contains("vision") && !listed.out.contains("greedy"), "{listed:?}");

    // Ada names no tenant. She stores a dataset, and runs her folder at alpha.
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("plan.txt"), "the private plan\n").expect("written");
    let path = folder.path().to_str().expect("UTF-8");
    let dataset = ada.run(beta, &["--json", "data", "put", "scans", path]).ok().json();
    let file = folder.path().join("job.yaml");
    let spec = "name: train\nworkdir: .\nrun: cat plan.txt; sleep 120\nplacement: {clusters: [alpha]}\n";
    std::fs::write(&file, spec).expect("written");
    let submit = |user: &User, peer: &PeerProcess| -> Value {
        let mut command = command();
        command.current_dir(folder.path()).arg("--state").arg(&peer.state).args(["--token", &user.token]);
        let done =
            command.args(["--json", "submit", "--key", "first", "job.yaml"]).output().expect("it runs");
        assert!(done.status.success(), "{done:?}");
        serde_json::from_slice(&done.stdout).expect("JSON")
    };
    let id = submit(&ada, beta)["id"].as_str().expect("an id").to_owned();
    let job = in_state(&alpha.state, &id, &["running"]);
    assert_eq!((&job["tenant"], &job["submitted_by"]), (&json!("vision"), &json!("ada")));
    until("a viewer reads the logs through gamma", || match vic.run(gamma, &["logs", &id]) {
        out if out.out.contains("the private plan") => Ok(()),
        out => Err(format!("{out:?}")),
    });
    assert_eq!(submit(&ada, gamma)["id"], json!(id), "the same key at another peer");
    assert_says(refusal(&vic, gamma, Method::POST, &format!("/v1/jobs/{id}/cancel"), ""), "403", "viewer");

    // Bob finds nothing of hers.
    let post = |path: &str, body: &str| refusal(&bob, gamma, Method::POST, path, body);
    for reference in [&id[..], &id[..8], "train"] {
        for part in ["", "/logs", "/record", "/trace", "/why", "/outputs"] {
            let path = format!("/v1/jobs/{reference}{part}");
            assert_says(refusal(&bob, gamma, Method::GET, &path, ""), "404", "no job");
        }
        assert_says(post(&format!("/v1/jobs/{reference}/cancel"), ""), "404", "no job");
    }
    let local_logs = format!("/v1/local/jobs/{id}/logs?epoch=1");
    assert_says(refusal(&bob, alpha, Method::GET, &local_logs, ""), "404", "no job");
    for path in ["/v1/jobs", "/v1/history", "/v1/datasets", "/v1/tenants", "/v1/local/inspect"] {
        let seen_by = |user: &User| user.ask(alpha, Method::GET, path, None).expect(path).to_string();
        until(&format!("ada sees her tenant in {path}"), || {
            Some(seen_by(&ada)).filter(|text| text.contains("vision")).ok_or_else(|| seen_by(&ada))
        });
        let text = seen_by(&bob);
        assert!(!text.contains("vision") && !text.contains(&id), "{path}: {text}");
    }

    // He cannot act as her tenant, or beyond his rights.
    assert_says(post("/v1/jobs", "run: x\ntenant: vision"), "403", "does not belong to tenant vision");
    assert_says(post("/v1/jobs", "run: x\npriority: 51"), "403", "up to 50");
    assert_says(post("/v1/jobs", "run: x\nsubmitted_by: ada"), "422", "mistake");
    assert_says(post("/v1/reservations", r#"{"tenant": "vision", "gpus": 1, "for": "1h"}"#), "403", "vision");
    assert_says(post("/v1/reservations", r#"{"gpus": 1, "for": "1h"}"#), "403", "outranks every job");
    let raise = refusal(&bob, gamma, Method::PUT, "/v1/tenants/speech", r#"{"gpus": 999}"#);
    assert_says(raise, "403", "does not administer the mesh");
    assert_says(post("/v1/drain?cluster=alpha", ""), "403", "does not administer alpha");

    // Nor does he get there indirectly.
    assert_says(post("/v1/jobs", &format!("run: x\nafter: [{id}]")), "404", "no job");
    assert_says(post("/v1/jobs", "run: x\ndata: [scans@1]"), "404", "no dataset scans");
    assert_says(refusal(&bob, gamma, Method::DELETE, "/v1/datasets/scans", ""), "404", "no dataset");
    assert_says(post("/v1/datasets/scans/pin", r#"{"clusters": ["gamma"]}"#), "404", "no dataset");
    assert_says(post("/v1/datasets/scans/check", "{}"), "409", "taken by another tenant");
    let code = &job["spec"]["files"]["code"];
    let code = json!({ "tree": code["id"], "files": code["files"], "bytes": code["bytes"] });
    let as_code = json!({ "run": "x", "code": code }).to_string();
    assert_says(refusal(&bob, beta, Method::POST, "/v1/jobs", &as_code), "404", "has not uploaded");
    let as_data =
        json!({ "tree": { "id": dataset["tree"], "files": dataset["files"], "bytes": dataset["bytes"] } });
    let copy = refusal(&bob, beta, Method::POST, "/v1/datasets/copy/versions", &as_data.to_string());
    assert_says(copy, "404", "has not uploaded");
    assert_says(
        post("/v1/datasets/own/versions", &json!({ "in_place": path }).to_string()),
        "403",
        "in place",
    );
    for bucket in ["vision", "unlisted"] {
        let import = json!({ "s3": format!("s3://{bucket}/x") }).to_string();
        assert_says(post("/v1/datasets/own/versions", &import), "403", "may not use the bucket");
        let export = format!("run: x\noutputs: {{paths: [out], to: 's3://{bucket}/x'}}");
        assert_says(post("/v1/jobs", &export), "403", "may not use the bucket");
    }
    ada.ask(gamma, Method::POST, "/v1/datasets/own/check", Some(br#"{"s3": "s3://vision/x"}"#))
        .expect("her bucket");

    // Her key, and a folder that he really has, give him a job of his own.
    let his = submit(&bob, beta);
    assert!(his["id"] != json!(id) && his["existed"] == false, "{his}");
    let ids = |out: Out| -> Vec<Value> {
        out.ok().json()["jobs"].as_array().expect("a list").iter().map(|job| job["id"].clone()).collect()
    };
    assert_eq!(ids(bob.run(gamma, &["--json", "jobs", "--mine"])), [his["id"].clone()]);
    assert_eq!(ids(cli(&gamma.state, &["--json", "jobs", "--user", "ada"])), [json!(id)]);

    assert_eq!(job_state(&alpha.state, &id), "running");
    for (user, id) in [(&ada, id.as_str()), (&bob, his["id"].as_str().expect("an id"))] {
        user.run(gamma, &["cancel", "train"]).ok();
        assert_eq!(ended(&alpha.state, id)["state"], "cancelled");
    }
}
