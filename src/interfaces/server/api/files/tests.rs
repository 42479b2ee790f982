//! Tests what `wait` and `get` report while outputs are being copied, and when the clusters that hold them become
//! unavailable.

use serde_json::Value;
use starling_base::{Bytes, Epoch, Home, JobId, StoreId, TreeId};
use starling_model::files::holders::Plan;
use starling_model::files::{FilesChange, Tree};
use starling_model::record::Change;
use starling_model::report::Liveness;

use crate::api::router;
use crate::api::tests::json_of;
use crate::fake::{Fake, name};

/// A job with outputs that has just ended at cluster b.
fn ended(fake: &Fake) -> JobId {
    fake.knows("b", None);
    let id = fake.put(Fake::spec("run: x\noutputs: out"));
    fake.place(id, "b");
    fake.close(id, 0);
    id
}

/// Whether the wait is over, the state of the outputs, and their problem.
async fn waited(app: &axum::Router, id: JobId) -> (bool, Value, String) {
    let (_, answer) = json_of(app, "GET", &format!("/v1/jobs/{id}/wait?timeout=1ms"), "").await;
    assert_eq!(answer["job"]["state"], "succeeded", "{answer:#}");
    let files = &answer["job"]["files"];
    let problem = files["outputs_problem"].as_str().unwrap_or_default().to_owned();
    (answer["done"] == true, files["outputs_state"].clone(), problem)
}

#[tokio::test]
async fn wait_ends_when_the_second_copy_is_confirmed() {
    let fake = Fake::new("a");
    let (app, id) = (router(fake.clone()), ended(&fake));
    let (status, error) = json_of(&app, "GET", &format!("/v1/jobs/{id}/outputs"), "").await;
    assert_eq!((status, &error["error"]["code"]), (409, &"outputs_not_ready".into()));
    let tree = Tree { id: TreeId::from_bytes([1; 32]), files: 1, bytes: Bytes(1) };
    let add = ["b", "a"].map(|peer| Home { peer: name(peer), store: StoreId([1; 16]) }).into();
    let tree = Some((tree, Plan { add, drop: Vec::new(), wanted: 2 }));
    let report =
        |number, problem: Option<&str>| FilesChange::Report { number, problem: problem.map(Into::into) };
    for (change, done, state, problem) in [
        (FilesChange::AddOutputs { epoch: Epoch(1), tree, note: None }, false, "copying", ""),
        (report(0, None), false, "copying", ""),
        (report(1, Some("the disk is full")), false, "copying", "a cannot store them: the disk is full"),
        (report(1, None), true, "stored", ""),
    ] {
        fake.change(id, Change::Files(change));
        assert_eq!(waited(&app, id).await, (done, state.into(), problem.into()));
    }
}

#[tokio::test]
async fn an_unreachable_cluster_is_named_and_a_removed_one_ends_the_wait() {
    let fake = Fake::new("a");
    let (app, id) = (router(fake.clone()), ended(&fake));
    fake.state.lock().expect("state").away.insert(name("b"), Liveness::Lost);
    let problem = "they are only on b, which cannot be reached now";
    assert_eq!(waited(&app, id).await, (false, "copying".into(), problem.into()));
    fake.others.lock().expect("others").clear();
    let (done, state, _) = waited(&app, id).await;
    assert_eq!((done, state), (true, "lost".into()));
    let (status, error) = json_of(&app, "GET", &format!("/v1/jobs/{id}/outputs"), "").await;
    assert!(status == 404 && error.to_string().contains("are lost"), "{error}");
}
