//! A job's reported metrics and its cost outlive the cluster that it ran at.

use std::path::Path;

use serde_json::{Value, json};

use super::harness::*;
use super::mesh::Mesh;
use super::resuming::said;

/// Reports three steps and commits them, then reports a fourth that no checkpoint has. The first attempt stays.
const TRAIN: &str = r#"n=$(cat $CHECKPOINT_PATH/step 2>/dev/null || echo 0)
    for i in 1 2 3; do n=$((n + 1)); echo "starling-metrics: step=$n loss=$n.5"; done
    echo $n >$CHECKPOINT_PATH/step; "$STARLING_BIN" checkpoint commit --wait
    if [ $n = 3 ]; then echo "starling-metrics: step=4 loss=99"; echo "stays at $STARLING_CLUSTER"; exec sleep 600; fi"#;

fn loss(state: &Path, id: &str) -> Result<Value, String> {
    Ok(get(state, &format!("/v1/jobs/{id}/samples"))?["history"]["loss"]["values"].clone())
}

#[test]
fn a_curve_is_whole_after_the_loss_of_its_cluster_and_after_a_resume() {
    let mut mesh = Mesh::three();
    let keys = "resources: {gpus: 1}\ncheckpoint: auto\non_lost_contact: {grace: 4s}";
    let id = submit(mesh.state("alpha"), &format!("{keys}\nrun: {}", Value::from(TRAIN)));
    let stays = said(mesh.state("alpha"), &id, "stays at");
    let victim = stays.rsplit(' ').next().expect("a cluster").to_owned();
    let state = mesh.state(if victim == "alpha" { "beta" } else { "alpha" }).to_owned();
    mesh.peer_mut(&victim).kill();
    kill_attempts(mesh.state(&victim));

    let done = succeeded(&state, &id);
    assert_eq!(done["metrics"], json!({ "loss": 6.5, "step": 6.0 }));
    assert_eq!(loss(&state, &id), Ok(json!([1.5, 2.5, 3.5, 4.5, 5.5, 6.5])));
    // The lost attempt counts until it was given up, which is at least four seconds at 2.50 USD an hour.
    assert!(done["cost_milli"].as_u64().is_some_and(|milli| (2..100).contains(&milli)), "{done}");
    assert!(done["stored_bytes"].as_u64().is_some_and(|bytes| bytes > 0), "{done}");
    cli(&state, &["wait", &id]).ok();
    let shown = cli(&state, &["job", "show", &id]).ok().out;
    assert!(shown.contains(" USD\n") && shown.contains("\nstored "), "{shown}");
    let listed = cli(&state, &["jobs", "--wide"]).ok().out;
    assert!(!listed.contains("USD"), "a pipe keeps its columns: {listed}");

    let resumed = cli(&state, &["--json", "resume", &id]).ok().json();
    let next = resumed["id"].as_str().expect("an id");
    succeeded(&state, next);
    assert_eq!(loss(&state, next), Ok(json!([1.5, 2.5, 3.5, 4.5, 5.5, 6.5, 7.5, 8.5, 9.5])));
}

#[test]
fn an_ended_job_has_its_metrics_while_its_cluster_is_down() {
    let mut mesh = Mesh::three();
    let state = mesh.state("alpha").to_owned();
    let script =
        "for v in 0.5 0.25; do echo starling-metrics: loss=$v lr=$v; done; echo starling-metrics: lr=nan";
    let id = submit(&state, &format!("placement: {{clusters: [gamma]}}\nrun: {}", Value::from(script)));
    let done = succeeded(&state, &id);
    assert_eq!((&done["metrics"], &done["cost_milli"]), (&json!({ "loss": 0.25 }), &Value::Null));
    mesh.peer_mut("gamma").kill();
    assert_eq!(loss(&state, &id), Ok(json!([0.5, 0.25])));
    assert_eq!(get(&state, "/v1/jobs").expect("a list")["jobs"][0]["metrics"], done["metrics"]);
}

#[test]
fn a_fork_has_the_curve_of_its_parent_up_to_its_checkpoint() {
    let mut mesh = Mesh::three();
    let state = mesh.state("alpha").to_owned();
    let script = r#"n=$(cat $CHECKPOINT_PATH/step 2>/dev/null || echo 0)
        if [ $n != 0 ]; then echo "starling-metrics: step=9 loss=0.1"; exit; fi
        for n in 1 2; do
            echo "starling-metrics: step=$n loss=$n.5"
            echo $n >$CHECKPOINT_PATH/step; "$STARLING_BIN" checkpoint commit --wait
        done
        echo "the parent stays"; exec sleep 600"#;
    let keys = "placement: {clusters: [gamma]}\ncheckpoint: auto";
    let id = submit(&state, &format!("{keys}\nrun: {}", Value::from(script)));
    said(&state, &id, "the parent stays");
    let forked = cli(&state, &["--json", "resume", &format!("{id}@1.1"), "--fork", "--cluster", "beta"]);
    let fork = forked.ok().json()["id"].as_str().expect("an id").to_owned();
    succeeded(&state, &fork);
    assert_eq!(loss(&state, &fork), Ok(json!([1.5, 0.1])));
    mesh.peer_mut("gamma").kill();
    kill_attempts(mesh.state("gamma"));
    assert_eq!(loss(&state, &fork), Ok(json!([1.5, 0.1])));
}
