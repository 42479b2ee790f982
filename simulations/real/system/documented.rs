//! What real peers answer, held against the document that they themselves give of their API.

use std::collections::BTreeSet;

use axum::http::Method;
use serde_json::{Value, json};

use super::conforms;
use super::harness::*;
use super::mesh::{Mesh, Plan};

/// Asks, and holds every answer against the document.
struct Asker {
    document: Value,
    /// Operations that were done, by their ids.
    done: BTreeSet<String>,
}

impl Asker {
    fn ask(
        &mut self,
        mesh: &Mesh,
        at: &str,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Value, String> {
        let sent = (!body.is_null()).then(|| body.to_string().into_bytes());
        if sent.is_some() {
            conforms::request(&self.document, method.as_str(), path, &body).expect("as documented");
        }
        match ask(mesh.state(at), method.clone(), path, sent.as_deref(), &[]) {
            Ok(answer) => {
                let operation =
                    conforms::operation(&self.document, method.as_str(), path).expect("documented");
                let good: Vec<u16> = [200, 201]
                    .into_iter()
                    .filter(|s| operation["responses"].get(s.to_string()).is_some())
                    .collect();
                let wrong: Vec<String> = good
                    .iter()
                    .filter_map(|s| {
                        conforms::answer(&self.document, method.as_str(), path, *s, &answer).err()
                    })
                    .collect();
                assert!(wrong.len() < good.len(), "{}\n{answer:#}", wrong.join("\n"));
                self.done.insert(operation["operationId"].as_str().expect("an id").to_owned());
                Ok(answer)
            }
            Err((status, error)) => {
                let said = json!({ "error": error });
                conforms::answer(&self.document, method.as_str(), path, status, &said)
                    .unwrap_or_else(|e| panic!("{e}"));
                Err(error.code)
            }
        }
    }

    fn get(&mut self, mesh: &Mesh, path: &str) -> Value {
        self.ask(mesh, "alpha", Method::GET, path, Value::Null).unwrap_or_else(|e| panic!("{path}: {e}"))
    }

    fn post(&mut self, mesh: &Mesh, path: &str, body: Value) -> Value {
        self.ask(mesh, "alpha", Method::POST, path, body).unwrap_or_else(|e| panic!("{path}: {e}"))
    }

    fn id(&mut self, mesh: &Mesh, spec: Value) -> String {
        self.post(mesh, "/v1/jobs", spec)["id"].as_str().expect("an id").to_owned()
    }
}

fn resuming(a: &mut Asker, mesh: &Mesh) {
    let run = "[ -e out/a ] && exit; mkdir -p out; touch out/a; \"$STARLING_BIN\" checkpoint commit --wait; echo saved; exec sleep 600";
    let id = a.id(
        mesh,
        json!({"run": run, "checkpoint": "out", "outputs": ["out"], "placement": {"clusters": ["alpha"]}}),
    );
    super::resuming::said(mesh.state("alpha"), &id, "saved");
    super::harness::in_state(mesh.state("alpha"), &id, &["running"]);
    for jobs in ["/v1/jobs", "/v1/local/jobs"] {
        a.post(mesh, &format!("{jobs}/{id}/live-files"), json!({"paths": ["out"]}));
        a.post(mesh, &format!("{jobs}/{id}/unsynced-files"), json!({"attempt": 1}));
    }
    a.ask(mesh, "alpha", Method::PATCH, &format!("/v1/jobs/{id}"), json!({"priority": 40})).expect("changed");
    a.post(mesh, &format!("/v1/local/notifications/{id}"), Value::Null);
    a.post(mesh, "/v1/local/inputs", json!({"job": id, "selection": "latest"}));
    a.post(mesh, &format!("/v1/jobs/{id}/cancel"), Value::Null);
    a.get(mesh, &format!("/v1/jobs/{id}/wait"));
    let next = a.post(mesh, &format!("/v1/jobs/{id}/resume"), json!({"max_runtime": "1h"}));
    a.get(mesh, &format!("/v1/jobs/{}/wait", next["id"].as_str().expect("an id")));
    a.get(mesh, &format!("/v1/jobs/{id}/result"));
    let failed = a.id(mesh, json!({"run": "false", "array": 1}));
    a.get(mesh, &format!("/v1/jobs/{failed}/wait"));
    a.post(mesh, &format!("/v1/jobs/{failed}/repair"), json!({}));
    for verb in ["fork", "rerun"] {
        let path = format!("/v1/jobs/{}/{verb}", next["id"].as_str().expect("an id"));
        let made = a.post(mesh, &path, json!({"changes": {"run": "true"}}));
        a.get(mesh, &format!("/v1/jobs/{}/wait", made["id"].as_str().expect("an id")));
    }
    for (method, part) in [(Method::PUT, "/keep"), (Method::DELETE, "/keep"), (Method::DELETE, "")] {
        a.ask(mesh, "alpha", method, &format!("/v1/jobs/{id}{part}"), Value::Null).expect(part);
    }
}

fn datasets(a: &mut Asker, mesh: &Mesh) {
    let source = mesh.folder.path().join("set");
    std::fs::create_dir(&source).expect("a folder");
    std::fs::write(source.join("file"), "x").expect("written");
    let put = ["--json", "data", "put", "set", source.to_str().expect("a path")];
    let tree = super::harness::cli(mesh.state("alpha"), &put).ok().json()["tree"].take();
    let request = json!({"tree": {"id": tree, "files": 1, "bytes": 1}});
    a.post(mesh, "/v1/datasets/set/check", request.clone());
    let put = a.post(mesh, "/v1/datasets/set/versions", request);
    for action in ["prefetch", "pin", "unpin"] {
        a.post(mesh, &format!("/v1/datasets/set/{action}"), json!({"clusters": ["beta"]}));
    }
    a.post(mesh, "/v1/local/prefetch", json!({"name": "set", "version": 1}));
    let job = a.id(mesh, json!({"run": "true", "hold": true, "data": [{"uri": "set", "stage": "stream"}]}));
    let (put, tree) = (put["id"].as_str().expect("an id"), tree.as_str().expect("an id"));
    for path in [
        "/v1/datasets".into(),
        "/v1/datasets/set".into(),
        format!("/v1/puts/{put}"),
        format!("/v1/clusters/beta/trees/{tree}"),
        format!("/v1/local/trees/{tree}"),
        format!("/v1/jobs/{job}"),
    ] {
        a.get(mesh, &path);
    }
    a.ask(mesh, "alpha", Method::PUT, "/v1/tenants/stores", json!({"storage": "1T"})).expect("set");
    a.ask(mesh, "alpha", Method::DELETE, "/v1/datasets/set?force=true", Value::Null).expect("removed");
}

fn services(a: &mut Asker, mesh: &Mesh) {
    let file = |run: &str| json!({"name": "chat", "run": run, "service": {"ready": "/health"}});
    a.post(mesh, "/v1/services", file("exec \"$STARLING_BIN\" work serve"));
    let controller = super::harness::until("the service is ready", || {
        let service = a.get(mesh, "/v1/services/chat");
        let controller = service["plan"]["controller"].as_str().filter(|_| service["state"] == "ready");
        controller.map(str::to_owned).ok_or_else(|| service.to_string())
    });
    a.ask(mesh, &controller, Method::GET, "/v1/local/services/chat", Value::Null).expect("a plan");
    a.get(mesh, "/v1/services/chat/file");
    a.post(mesh, "/v1/services/chat/check", json!({"file": file("sleep 600").to_string()}));
    a.post(mesh, "/v1/services", file("sleep 600"));
    a.post(mesh, "/v1/services/chat/rollback", json!({}));
    a.ask(mesh, "alpha", Method::POST, "/v1/services/chat/restart", Value::Null).expect("restarted");
    a.post(mesh, "/v1/services/chat/keys", json!({"name": "web"}));
    a.get(mesh, "/v1/services");
    for path in ["/v1/services/chat/keys/web", "/v1/services/chat"] {
        a.ask(mesh, "alpha", Method::DELETE, path, Value::Null).expect(path);
    }
}

fn applying(a: &mut Asker, mesh: &Mesh) {
    a.ask(mesh, "alpha", Method::PUT, "/v1/apply-locks/run", json!({})).expect("locked");
    for quotas in [json!([{"team": "pooled", "accelerator": 50}]), json!([])] {
        a.ask(mesh, "alpha", Method::PUT, "/v1/pool", json!({"name": "all", "quotas": quotas})).expect("set");
        a.get(mesh, "/v1/pool");
    }
    a.ask(mesh, "alpha", Method::DELETE, "/v1/apply-locks/run", Value::Null).expect("released");
}

fn backing_up(a: &mut Asker, mesh: &Mesh) {
    a.get(mesh, "/v1/local/backup/usage");
    a.get(mesh, "/v1/backup/exposure?path=/");
    // The newest jobs may be replicas that are still stopping, which a backup passes over.
    let names = a.post(mesh, "/v1/backup/list", json!({"kind": "job"}))["names"].take();
    let name = names.as_array().and_then(|names| names.last()).expect("a job");
    let item = a.post(mesh, "/v1/backup/read", json!({"kind": "job", "name": name}))["item"].take();
    for path in ["/v1/restore/check", "/v1/restore/items"] {
        assert_eq!(a.post(mesh, path, item.clone())["exists"], true);
    }
}

fn users(a: &mut Asker, mesh: &Mesh) {
    a.post(mesh, "/v1/users", json!({"name": "ada", "role": "viewer", "tenants": ["vision"]}));
    a.ask(mesh, "alpha", Method::PATCH, "/v1/users/ada", json!({"priority_max": 60})).expect("changed");
    let token = a.post(mesh, "/v1/users/ada/tokens", json!({"ttl": "1h"}));
    for path in ["/v1/users", "/v1/users/ada", "/v1/users/ada/tokens"] {
        a.get(mesh, path);
    }
    let (path, bearer) =
        ("/v1/whoami/renew", format!("Bearer {}", token["token"].as_str().expect("a token")));
    let token =
        ask(mesh.state("alpha"), Method::POST, path, None, &[("authorization", &bearer)]).expect("renewed");
    conforms::answer(&a.document, "POST", path, 201, &token).expect("as documented");
    let operation = conforms::operation(&a.document, "POST", path).expect("documented");
    a.done.insert(operation["operationId"].as_str().expect("an id").to_owned());
    let one = format!("/v1/users/ada/tokens/{}", token["id"].as_str().expect("an id"));
    for path in [one.as_str(), "/v1/users/ada/tokens", "/v1/users/ada"] {
        a.ask(mesh, "alpha", Method::DELETE, path, Value::Null).expect(path);
    }
}

#[test]
fn every_answer_is_as_the_document_says() {
    let alerts = "[alerts]\nnotify_after = \"1s\"\nrecover_after = \"2s\"\n[local]\ncontainer_runtime = \"/bin/true\"\n";
    let plan = |name| Plan { tables: alerts.into(), ..Plan::new(name) };
    let mut mesh = Mesh::start(["alpha", "beta", "gamma"].map(plan));
    let document = get(mesh.state("alpha"), "/v1/openapi.json").expect("a document");
    let mut a = Asker { document, done: BTreeSet::new() };

    // Jobs of every kind.
    let long = json!(["sleep", "600"]);
    let quick = json!({"name": "quick", "run": "true", "env": {"A": 1}, "checkpoint": {"path": "/tmp", "every": "1m"},
        "after": [], "placement": {"regions": ["eu-central"], "policy": "cheapest"}, "max_runtime": "10m"});
    a.post(&mesh, "/v1/jobs?dry_run=true", quick.clone());
    let quick = a.id(&mesh, json!({"spec": quick, "key": "k"}));
    assert_eq!(a.get(&mesh, &format!("/v1/jobs/{quick}/wait?timeout=60s"))["done"], true);
    a.post(&mesh, "/v1/submissions", json!({"jobs": [{"run": "true"}, {"spec": "speed: 9"}]}));
    let kept = a.id(&mesh, json!({"run": "echo 1 >out", "outputs": ["out"]}));
    assert_eq!(a.get(&mesh, &format!("/v1/jobs/{kept}/wait?timeout=60s"))["done"], true);
    a.get(&mesh, &format!("/v1/jobs/{kept}/outputs"));
    a.get(&mesh, "/v1/uploads");
    resuming(&mut a, &mesh);
    datasets(&mut a, &mesh);
    services(&mut a, &mesh);
    applying(&mut a, &mesh);
    backing_up(&mut a, &mesh);
    a.ask(&mesh, "alpha", Method::PUT, "/v1/secrets/TOKEN", json!({"value": "x"})).expect("set");
    a.get(&mesh, "/v1/secrets?tenant=default");
    a.post(&mesh, "/v1/secret-key", Value::Null);
    a.ask(&mesh, "alpha", Method::DELETE, "/v1/secrets/TOKEN", Value::Null).expect("removed");
    let saves = "echo 1 >$CHECKPOINT_PATH/step; $STARLING_BIN checkpoint commit --wait";
    let saves = a.id(&mesh, json!({"run": saves, "checkpoint": "auto"}));
    let name = succeeded(mesh.state("alpha"), &saves)["files"]["checkpoints"]["kept"][0]["name"].clone();
    a.get(&mesh, &format!("/v1/jobs/{saves}"));
    let rejected =
        a.post(&mesh, &format!("/v1/jobs/{saves}/checkpoints/reject"), json!({"checkpoint": name}));
    assert_eq!(rejected["files"]["checkpoints"]["kept"], json!([]));
    for path in ["/v1/images/prefetch", "/v1/local/images/prefetch"] {
        a.post(&mesh, path, json!({"image": "localhost/train:1", "clusters": ["beta"]}));
    }
    let failed = a.id(&mesh, json!({"run": "exit 3", "retries": 1}));
    ended(mesh.state("alpha"), &failed);
    let moved = a.id(
        &mesh,
        json!({"run": long, "resources": {"gpus": 1}, "placement": {"clusters": ["beta", "alpha"]}}),
    );
    let there = json!({"run": long, "resources": {"gpus": 1}, "on_lost_contact": {"grace": "never"},
        "placement": {"clusters": ["gamma"]}, "warn": {"signal": "USR1"}});
    let there = a.id(&mesh, there);
    let array = a.id(&mesh, json!({"run": "true", "array": "0-2"}));
    let group = |name: &str| json!({"name": name, "nodes": 1, "resources": {"gpus": 1}});
    let groups = json!({"run": long, "communication": "async", "groups": [group("x"), group("y")],
        "traffic": [{"from": "x", "to": "y", "rate": "1M"}]});
    let groups = a.id(&mesh, groups);
    let big = a.id(&mesh, json!({"run": long, "resources": {"gpus": 4}, "nodes": 1, "priority": "low"}));
    for id in [&moved, &there, &groups] {
        in_state(mesh.state("alpha"), id, &["running"]);
    }
    let waits = a.id(&mesh, json!({"run": "true", "after": [{"job": big, "on": "any"}]}));
    for id in [&quick, &failed, &moved, &there, &array, &groups, &big, &waits] {
        for part in ["", "/why", "/record", "/trace", "/resolve", "/samples"] {
            a.get(&mesh, &format!("/v1/jobs/{id}{part}"));
        }
        a.get(&mesh, &format!("/v1/jobs/{id}/wait?timeout=1ms"));
    }
    let publish = json!({"epoch": 1, "uri": "s3://b/c"});
    a.post(&mesh, &format!("/v1/jobs/{moved}/checkpoint"), publish);
    let from = job(mesh.state("alpha"), &moved).expect("a job")["cluster"].clone();
    let to = if from == "alpha" { "beta" } else { "alpha" };
    a.post(&mesh, &format!("/v1/jobs/{moved}/move"), json!({"to": to}));
    a.post(&mesh, &format!("/v1/jobs/{big}/cancel"), Value::Null);
    let refused = a.ask(&mesh, "alpha", Method::POST, &format!("/v1/jobs/{moved}/release"), Value::Null);
    assert_eq!(refused, Err("refused".into()));
    for path in
        ["/v1/jobs/zzzzzzzz", "/v1/reservations/zzzzzzzz", "/v1/incidents/zzzzzzzz", "/v1/clusters/no"]
    {
        a.ask(&mesh, "alpha", Method::GET, path, Value::Null).expect_err(path);
    }

    // A job that waits in a cluster's queue, behind one that runs there.
    let gamma = a.get(&mesh, "/v1/clusters/gamma");
    let counts = gamma["gpus"].as_object().into_iter().flatten();
    let all: u64 = counts.filter_map(|(_, count)| count["total"].as_u64()).sum();
    let full = json!({"run": "true", "resources": {"gpus": all}, "placement": {"clusters": ["gamma"]}});
    let full = a.id(&mesh, full);
    until("it waits there, and why is said", || {
        let queue = a.get(&mesh, "/v1/clusters/gamma/queue?limit=10");
        let claims = queue["claims"].as_array().into_iter().flatten();
        let said = claims
            .filter(|c| c["job"] == full.as_str() && c["why"].as_str().is_some_and(|why| !why.is_empty()));
        let counted = queue["total"].as_u64() == queue["claims"].as_array().map(|all| all.len() as u64);
        if said.count() == 1 && counted { Ok(()) } else { Err(queue.to_string()) }
    });
    a.post(&mesh, &format!("/v1/jobs/{full}/cancel"), Value::Null);

    // Tenants, reservations, tokens, silences.
    let limits = json!({"gpus": 8, "memory": "64G", "grace": "5m", "keep": {"alpha": 1}, "gpu_hours": 5.5});
    a.ask(&mesh, "alpha", Method::PUT, "/v1/tenants/vision", limits).expect("set");
    a.get(&mesh, "/v1/tenants/vision");
    until("the limits are known", || {
        let list = a.get(&mesh, "/v1/tenants");
        if list["tenants"].as_array().is_some_and(|t| !t.is_empty()) { Ok(()) } else { Err(list.to_string()) }
    });
    a.get(&mesh, "/v1/local/tenants");
    let kept = json!({"gpus": 1, "gpu": "A100-80G", "cluster": ["alpha"], "for": "1h", "from": "now", "tenant": "vision"});
    let kept = a.post(&mesh, "/v1/reservations", kept)["id"].as_str().expect("an id").to_owned();
    until("the reservation is answered", || {
        let found = a.get(&mesh, &format!("/v1/reservations/{kept}"));
        if found["state"] == "pending" { Err(found.to_string()) } else { Ok(()) }
    });
    a.get(&mesh, "/v1/reservations");
    a.get(&mesh, "/v1/clusters");
    a.ask(&mesh, "beta", Method::DELETE, &format!("/v1/reservations/{kept}"), Value::Null).expect("ended");
    let digest = a.get(&mesh, "/v1/trust")["members_digest"].clone();
    let rotated = a.post(&mesh, "/v1/trust/rotate", json!({"members_digest": digest}));
    a.post(&mesh, "/v1/trust/accept", json!({"fingerprint": rotated["fingerprint"]}));
    a.post(&mesh, "/v1/tokens", json!({"ttl": "5m"}));
    let unused =
        format!("/v1/tokens/{}", a.get(&mesh, "/v1/tokens")["tokens"][0]["id"].as_str().expect("an id"));
    a.ask(&mesh, "alpha", Method::DELETE, &unused, Value::Null).expect("revoked");
    a.post(&mesh, &format!("/v1/join/{}", mesh.peer("beta").listen), Value::Null);
    a.post(&mesh, "/v1/silences", json!({"what": "link:x", "for": "1h"}));

    a.get(&mesh, "/v1/whoami");
    a.post(&mesh, "/v1/api-token/rotate", Value::Null);
    users(&mut a, &mesh);

    // What is seen, as it is and after a member went away for good.
    for path in ["/v1/drain?cluster=beta", "/v1/undrain?cluster=beta"] {
        a.post(&mesh, path, Value::Null);
    }
    for path in ["/v1/cordon?cluster=beta", "/v1/uncordon?cluster=beta"] {
        a.post(&mesh, path, json!({"node": "pool"}));
    }
    a.get(&mesh, &format!("/v1/local/jobs/{moved}/samples?epoch=1"));
    mesh.peer_mut("gamma").kill();
    let lost = until("gamma's loss is an incident", || {
        let list = a.get(&mesh, "/v1/incidents");
        let open = list["open"].as_array().and_then(|l| l.iter().find(|i| i["subject"] == "gamma").cloned());
        open.filter(|i| i["jobs"]["total"].as_u64() > Some(0)).ok_or_else(|| list.to_string())
    });
    a.get(&mesh, &format!("/v1/incidents/{}", lost["id"].as_str().expect("an id")));
    a.get(&mesh, "/v1/local/touched?cluster=gamma");
    // It may hold no share of it: then that is what is answered.
    let reclaim = "/v1/tenants/vision/reclaim";
    let _ = a.ask(&mesh, "alpha", Method::POST, reclaim, json!({"cluster": "gamma"}));
    a.post(&mesh, &format!("/v1/jobs/{there}/confirm-lost"), json!({"epoch": 1}));
    a.get(&mesh, "/v1/members/gamma/removal");
    a.get(&mesh, "/v1/recovery");
    a.ask(&mesh, "alpha", Method::DELETE, "/v1/members/gamma?force=true", Value::Null).expect("removed");
    a.post(&mesh, "/v1/recovery", json!({"lost": []}));
    for path in ["/v1/storage/verify", "/v1/local/storage/verify"] {
        a.ask(&mesh, "alpha", Method::POST, path, Value::Null).expect("it starts");
    }
    a.post(&mesh, "/v1/storage/clean", json!({"tenant": "vision"}));
    a.post(&mesh, "/v1/local/census", json!({"without": ["beta"], "list": 10}));
    a.ask(&mesh, "alpha", Method::DELETE, "/v1/tenants/vision", Value::Null).expect("ended");
    a.get(&mesh, &format!("/v1/local/jobs/{moved}/why"));
    for path in [
        "/v1/jobs?limit=2",
        "/v1/clusters",
        "/v1/clusters/alpha",
        "/v1/clusters/alpha?report=true",
        "/v1/links",
        "/v1/nodes",
        "/v1/local/nodes",
        "/v1/storage",
        "/v1/local/storage?space=false",
        "/v1/transfers",
        "/v1/local/transfers",
        "/v1/view",
        "/v1/peer",
        "/v1/members",
        "/v1/history",
        "/v1/local/history",
        "/v1/audit",
        "/v1/audit/verify",
        "/v1/audit/search?action=job&limit=1",
        "/v1/local/audit",
        "/v1/usage?step=1d",
        "/v1/local/usage?step=1d",
        "/v1/incidents",
        "/v1/silences",
        "/v1/local/config",
        "/v1/local/jobs",
        "/v1/local/inspect",
        "/v1/openapi.json",
        "/v1/ca",
        "/v1/endpoints",
        "/v1/sso",
        "/v1/doctor",
        "/healthz",
    ] {
        a.get(&mesh, path);
    }
    let lab = starling_harness::agents::Servers::start(1, "");
    let mut at_lab = |method: Method, path: &str, body: Value| {
        assert_eq!(a.ask(&mesh, "alpha", method.clone(), path, body.clone()), Err("refused".into()));
        let sent = (!body.is_null()).then(|| body.to_string().into_bytes());
        let answer = ask(&lab.peer.state, method.clone(), path, sent.as_deref(), &[]).expect("done");
        conforms::answer(&a.document, method.as_str(), path, 200, &answer).expect("as documented");
        let operation = conforms::operation(&a.document, method.as_str(), path).expect("documented");
        a.done.extend(operation["operationId"].as_str().map(str::to_owned));
        answer
    };
    at_lab(Method::POST, "/v1/nodes/tokens", json!({"uses": 2}));
    let listed = at_lab(Method::GET, "/v1/nodes/tokens", Value::Null);
    at_lab(Method::POST, "/v1/nodes/tokens/remove", json!({"id": listed["tokens"][0]["id"]}));
    at_lab(Method::POST, "/v1/nodes/remove", json!({"node": "m0"}));
    // Nothing was left out: a job is held, so that it can be released, only after eight lost clusters.
    let mut left = BTreeSet::new();
    for (path, methods) in a.document["paths"].as_object().expect("paths") {
        for (method, operation) in methods.as_object().expect("methods") {
            let good = operation["responses"].get("200").or_else(|| operation["responses"].get("201"));
            let json = good.is_some_and(|g| g["content"].get("application/json").is_some());
            if json && !a.done.contains(operation["operationId"].as_str().expect("an id")) {
                left.insert(format!("{method} {path}"));
            }
        }
    }
    // These need an identity provider, so sso.rs compares them with the document.
    left.retain(|operation| !operation.contains(" /v1/sso/"));
    // This needs object storage, so backup.rs compares it.
    left.remove("get /v1/backup/objects");
    left.remove("post /v1/tenants/{name}/reclaim");
    assert_eq!(left, BTreeSet::from(["post /v1/jobs/{id}/release".to_owned()]));
}
