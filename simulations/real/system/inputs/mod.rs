//! Whoever gains control of a job must be allowed to read all of its inputs.

mod table;

use axum::http::Method;
use serde_json::{Value, json};
use starling::model::JobSpec;
use starling::model::spec_input::render_spec;

use self::table::{INPUTS, Input, WAYS, Way, fields};
use super::as_user::{User, add_user};
use super::harness::{ask, cli, ended, get, in_state, until};
use super::mesh::{Mesh, PeerProcess, Plan};

const BOTH: &[&str] = &["speech", "vision"];
const SAVE: &str = r#"[ ! -d "$CHECKPOINT_PATH" ] || { echo 1 >"$CHECKPOINT_PATH/n"; "$STARLING_BIN" checkpoint commit --wait; }; exit 1"#;

/// A refusal is its status and its words.
type Answer = Result<Value, (u16, String)>;

/// `base` with these fields replaced. Null removes a field.
fn with(base: &Value, more: Value) -> Value {
    let kept = fields(base).chain(fields(&more)).filter(|(key, _)| more.get(key) != Some(&Value::Null));
    kept.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn text(value: &Value) -> String {
    value.as_str().expect("a text").to_owned()
}

/// One peer, at which Ada submits and Bob takes over.
struct Scene {
    mesh: Mesh,
    ada: User,
    bob: User,
}

/// The jobs and the service that read one input.
#[derive(Clone)]
struct Readers {
    file: Value,
    /// The running job, or the array or job with groups that it is a part of.
    whole: String,
    running: String,
    ended: [String; 2],
    /// The input's files.
    tree: String,
    new_code: Value,
}

fn as_key(tree: &Value) -> Value {
    json!({ "tree": tree["id"], "files": tree["files"], "bytes": tree["bytes"] })
}

fn service(file: &Value, revision: u32) -> Value {
    let settings = json!({ "ready": "/", "drain": "0s", "replicas": { "min": 0, "max": 1 } });
    with(file, json!({ "service": settings, "env": { "REVISION": revision } }))
}

impl Scene {
    fn new() -> Self {
        let tables = "[[datasets]]\nname = 'declared'\nsize = '1MiB'\n".into();
        let mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }]);
        let [ada, bob] = ["ada", "bob"].map(|name| add_user(mesh.peer("alpha"), name, "member", BOTH));
        Self { mesh, ada, bob }
    }

    fn peer(&self) -> &PeerProcess {
        self.mesh.peer("alpha")
    }

    fn administer(&self, method: Method, path: &str, body: Value) -> Value {
        ask(&self.peer().state, method, path, Some(body.to_string().as_bytes()), &[]).expect(path)
    }

    fn give(&self, user: &str, tenants: &[&str]) {
        self.administer(Method::PATCH, &format!("/v1/users/{user}"), json!({ "tenants": tenants }));
    }

    fn post(&self, user: &User, path: &str, body: Value) -> Answer {
        let body = (!body.is_null()).then(|| body.to_string());
        let answer = user.ask(self.peer(), Method::POST, path, body.as_ref().map(String::as_bytes));
        answer.map_err(|(status, error)| (status, format!("{} {:?}", error.message, error.details)))
    }

    fn submit(&self, file: Value) -> String {
        text(&self.post(&self.ada, "/v1/jobs", file).expect("accepted")["id"])
    }

    fn record(&self, id: &str) -> Value {
        until("the job exists", || get(&self.peer().state, &format!("/v1/jobs/{id}/record")))
    }

    /// Stores a dataset whose one file holds its name, and returns its tree, which the user has thereby uploaded.
    fn put(&self, user: &User, name: &str, tenant: &str) -> Value {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("file"), name).expect("written");
        let put = ["--json", "data", "put", name, &folder.path().to_string_lossy(), "--tenant", tenant];
        let stored = user.run(self.peer(), &put).ok().json();
        json!({ "id": stored["tree"], "files": stored["files"], "bytes": stored["bytes"] })
    }

    /// A job of this tenant that has left outputs.
    fn source(&self, tenant: &str) -> String {
        let id = self.submit(json!({ "tenant": tenant, "run": "echo rows >rows", "outputs": "rows" }));
        cli(&self.peer().state, &["wait", &id]).ok();
        id
    }

    /// Waits until the job, or its only part, is in this state. Returns that one's id.
    fn part_in(&self, file: &Value, id: &str, state: &str) -> String {
        let part = [("array", ".0"), ("groups", ".g")].into_iter().find(|(key, _)| file.get(key).is_some());
        let id = format!("{id}{}", part.map_or("", |(_, suffix)| suffix));
        text(&in_state(&self.peer().state, &id, &[state])["id"])
    }

    fn readers(&self, input: &Input, file: Value, tree: String, new_code: Value) -> Readers {
        let whole = self.submit(file.clone());
        let ended = [(); 2].map(|()| self.submit(with(&file, json!({ "run": SAVE }))));
        for revision in (1..=2).filter(|_| !input.closed.contains(&Way::Apply)) {
            self.post(&self.ada, "/v1/services", service(&file, revision)).expect(input.name);
        }
        let (running, ended) =
            (self.part_in(&file, &whole, "running"), ended.map(|id| self.part_in(&file, &id, "failed")));
        Readers { file, whole, running, ended, tree, new_code }
    }

    /// Only a submitter can enter a job, so Ada tries that. Bob tries all else.
    fn attempt(&self, (way, route): (Way, &str), readers: &Readers) -> Answer {
        let Readers { file, whole, running, ended, tree, new_code } = readers;
        let id = match way {
            Way::Resume => &ended[0],
            Way::ResumeWithCode => &ended[1],
            Way::Download | Way::Rerun | Way::Repair => whole,
            _ => running,
        };
        let path =
            route.trim_start_matches("POST ").replace("{id}", id).replace("{name}", &text(&file["name"]));
        let post = |body: Value| self.post(&self.bob, &path, body);
        let held = with(file, json!({ "hold": true }));
        match way {
            Way::Submit => post(held),
            Way::DryRun => match self.post(&self.bob, &format!("{path}?dry_run=true"), held)? {
                why if why["clusters"][0]["fits_ever"] == false => Err((422, why.to_string())),
                why => Ok(why),
            },
            Way::Batch => {
                let job = post(json!({ "jobs": [held] }))?["jobs"][0].take();
                job["status"].as_u64().map_or(Ok(job.clone()), |status| Err((status as u16, job.to_string())))
            }
            Way::RunAgain => {
                let spec = self.record(whole)["spec"].take();
                let spec: JobSpec = serde_json::from_value(spec).expect("a spec");
                post(json!({ "spec": render_spec(&JobSpec { hold: true, ..spec.as_submitted() }) }))
            }
            Way::Connect => {
                let to = json!({ "TO": format!("{id}:80") });
                self.post(
                    &self.ada,
                    &path,
                    json!({ "tenant": "speech", "run": "x", "hold": true, "connect": to }),
                )
            }
            Way::Resume | Way::Rollback => post(json!({})),
            Way::Rerun => post(json!({ "changes": { "run": "true" } })),
            // The rights are checked before the job is found to have no checkpoint, or to be no array.
            Way::Fork | Way::Repair => match post(json!({})) {
                Err((409, _)) => Ok(Value::Null),
                other => other,
            },
            Way::ResumeWithCode => post(json!({ "code": new_code })),
            Way::Enter => match self.ada.run(self.peer(), &["exec", id, "--", "true"]) {
                out if out.code == 0 => Ok(Value::Null),
                out if out.err.contains("may not read") || out.err.contains("no job") => Err((403, out.err)),
                out => Err((0, out.err)),
            },
            Way::LiveFiles => post(json!({ "paths": ["file"] })),
            Way::UnsyncedFiles => post(json!({ "attempt": 1 })),
            Way::Download => {
                match self.post(
                    &self.bob,
                    &path.replace("{tree}", tree).replace("{action}", "pages"),
                    Value::Null,
                ) {
                    // The request has reached the store, which misses the list of pages.
                    Err((0, why)) if why.contains("status 400") => Ok(Value::Null),
                    other => other,
                }
            }
            Way::Publish => post(json!({ "epoch": 1, "uri": "s3://bucket/other" })),
            Way::Restart => post(Value::Null),
            Way::Compare => post(json!({ "file": service(file, 3).to_string() })),
            Way::Apply => post(service(file, 3)),
            Way::Restore => {
                let wanted = json!({ "kind": "job", "name": id });
                post(self.administer(Method::POST, "/v1/backup/read", wanted)["item"].take())
            }
        }
    }
}

#[test]
fn every_way_into_a_job_needs_the_right_to_read_every_input() {
    let scene = Scene::new();
    let mut wrong = table::missing(&scene.peer().get("/v1/openapi.json"));
    let (scans, code) = (scene.put(&scene.ada, "scans", "vision"), scene.put(&scene.ada, "code", "speech"));
    let (source, bobs_code) = (scene.source("vision"), scene.put(&scene.bob, "other", "speech"));
    let outputs = scene.peer().get(&format!("/v1/jobs/{source}/outputs"));
    let sweep =
        scene.submit(json!({ "tenant": "vision", "run": "echo 1 >rows", "outputs": "rows", "array": 1 }));
    cli(&scene.peer().state, &["wait", &sweep]).ok();
    scene.administer(Method::PUT, "/v1/secrets/KEY?tenant=speech", json!({ "value": "of speech" }));
    let usual = json!({
        "tenant": "speech", "run": "exec sleep 600", "resources": { "cpus": "1m" }, "code": as_key(&code),
        "checkpoint": "s3://bucket/saves",
    });

    for input in INPUTS {
        let keys = input.keys.replace("SOURCE", &source).replace("SWEEP", &sweep);
        let keys = keys.replace("\"CODE\"", &as_key(&code).to_string());
        let file =
            with(&with(&usual, json!({ "name": input.name })), serde_json::from_str(&keys).expect("JSON"));
        let tree = match input.tenant {
            "speech" => &code["id"],
            _ if keys.contains(&source) => &outputs["tree"],
            _ => &scans["id"],
        };
        let readers = scene.readers(input, file, text(tree), bobs_code.clone());
        if input.name == "code" {
            // Bob knows the hash of a tree that he has not uploaded, and that no job of speech has.
            let file = with(&readers.file, json!({ "code": as_key(&scans) }));
            let foreign = Readers { file, new_code: scans.clone(), ..readers.clone() };
            let take_code = [Way::Submit, Way::Batch, Way::ResumeWithCode, Way::Compare, Way::Apply];
            for way in WAYS.iter().filter(|(way, _)| take_code.contains(way)) {
                match scene.attempt(*way, &foreign) {
                    Err((404, why)) if why.contains("has not uploaded") => {}
                    answer => wrong.push(format!("foreign code, {way:?}: {answer:?}")),
                }
            }
        }
        for may_read in [false, true] {
            let tenants: Vec<_> =
                BOTH.iter().copied().filter(|own| may_read || *own != input.tenant).collect();
            scene.give("ada", &tenants);
            scene.give("bob", &tenants);
            for &(way, route) in WAYS {
                let role = if may_read && way == Way::Restore { "admin" } else { "member" };
                scene.administer(Method::PATCH, "/v1/users/bob", json!({ "role": role }));
                let answer = scene.attempt((way, route), &readers);
                let is_right = match &answer {
                    _ if input.closed.contains(&way) => matches!(answer, Err((400..500, _))),
                    Ok(_) => may_read,
                    // The bare name of another tenant's dataset is taken for that of a declared one.
                    Err((422, why)) => !may_read && why.contains("does not hold dataset"),
                    Err((status, _)) => !may_read && [403, 404].contains(status),
                };
                if !is_right {
                    let said = answer.map(drop);
                    wrong.push(format!("{}, {way:?} by {route}, may read: {may_read}: {said:?}", input.name));
                }
            }
            scene.administer(Method::PATCH, "/v1/users/bob", json!({ "role": "member" }));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn outputs_keep_their_tenant_when_their_job_and_their_first_reader_are_gone() {
    let scene = Scene::new();
    let state = &scene.peer().state;
    let source = scene.source("vision");
    let data = format!("job:{source}");
    let mut reader =
        scene.submit(json!({ "tenant": "speech", "run": SAVE, "checkpoint": "auto", "data": data }));
    let mut earlier = source;
    for (name, user) in [("bob", &scene.bob), ("ada", &scene.ada)] {
        ended(state, &reader);
        until("the earlier job is deleted", || {
            ask(state, Method::DELETE, &format!("/v1/jobs/{earlier}"), None, &[])
                .map_err(|(_, why)| why.message)
        });
        let resume = || scene.post(user, &format!("/v1/jobs/{reader}/resume"), json!({}));
        scene.give(name, &["speech"]);
        let (_, why) = resume().expect_err("refused");
        assert!(why.contains("belongs to another tenant"), "{why}");
        scene.give(name, BOTH);
        let next = text(&resume().expect("resumed")["id"]);
        earlier = std::mem::replace(&mut reader, next);
    }
    ended(state, &reader);
}

#[test]
fn a_job_stays_with_its_submitter_when_its_dataset_or_the_name_passes_on() {
    let scene = Scene::new();
    let (peer, uploaded) = (scene.peer(), scene.put(&scene.ada, "scans", "vision"));
    let file = json!({ "tenant": "speech", "run": "exec sleep 600", "resources": { "cpus": "1m" } });
    let old = scene.part_in(&file, &scene.submit(with(&file, json!({ "data": "scans" }))), "running");
    let enter = |user: &User, id: &str| user.run(peer, &["exec", id, "--", "true"]);
    let refusal = |user: &User, path: &str, body: Value, words: &str| {
        let (_, why) = scene.post(user, path, body).expect_err(words);
        assert!(why.contains(words), "{why}");
    };
    ask(&peer.state, Method::DELETE, "/v1/datasets/scans?force=true", None, &[]).expect("removed");
    enter(&scene.ada, &old).ok();
    refusal(&scene.bob, &format!("/v1/jobs/{old}/live-files"), json!({ "paths": ["x"] }), "has been removed");

    ask(&peer.state, Method::DELETE, "/v1/users/ada", None, &[]).expect("removed");
    let namesake = add_user(peer, "ada", "member", BOTH);
    let out = enter(&namesake, &old);
    assert!(out.code != 0 && out.err.contains("admits only its submitter"), "{out:?}");
    let connect = json!({ "connect": { "TO": format!("{old}:80") } });
    refusal(&namesake, "/v1/jobs", with(&file, connect), "has another submitter");
    refusal(&namesake, "/v1/jobs", with(&file, json!({ "code": as_key(&uploaded) })), "has not uploaded");

    let new = text(&scene.post(&namesake, "/v1/jobs", file.clone()).expect("accepted")["id"]);
    enter(&namesake, &scene.part_in(&file, &new, "running")).ok();
    for (id, submitter) in [(old, "ada (removed)"), (new, "ada")] {
        let saved = scene.administer(Method::POST, "/v1/backup/read", json!({ "kind": "job", "name": id }));
        assert_eq!(saved["item"]["body"]["spec"]["submitted_by"], submitter);
    }
}
