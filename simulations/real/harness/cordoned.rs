//! What cordons and samples must do on every backend. The Slurm and Kubernetes suites use this file too.

use std::path::Path;

use serde_json::{Value, json};

use crate::{cli, get, in_state, job, of_attempts, submit, until};

/// The peer's configuration must have this.
pub const SAMPLING: &str = "[sampling]\nevery = \"300ms\"\n";

/// Waits until exactly `count` nodes have attempts, and returns their names.
pub fn busy_nodes(state: &Path, count: usize) -> Vec<String> {
    until(&format!("{count} nodes have attempts"), || {
        let list = get(state, "/v1/nodes")?;
        let busy = list["nodes"].as_array().into_iter().flatten().filter(|node| node["attempts"] != 0);
        let names: Vec<String> = busy.filter_map(|node| node["name"].as_str().map(str::to_owned)).collect();
        if names.len() == count { Ok(names) } else { Err(list.to_string()) }
    })
}

/// Waits until the job's attempt with this number runs, and returns the job.
pub fn runs_as(state: &Path, id: &str, epoch: u64) -> Value {
    until(&format!("attempt {epoch} runs"), || {
        let job = job(state, id)?;
        if job["epoch"] == epoch && job["state"] == "running" { Ok(job) } else { Err(job.to_string()) }
    })
}

/// Waits for samples that `is_ready` accepts.
pub fn sampled(state: &Path, id: &str, is_ready: impl Fn(&Value) -> bool) -> Value {
    until("the attempt is sampled", || {
        let found = get(state, &format!("/v1/jobs/{id}/samples"))?;
        if is_ready(&found) { Ok(found) } else { Err(found.to_string()) }
    })
}

/// The mesh must have one cluster, of at least three nodes with four GPUs each. Returns the node that is left degraded.
pub fn a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(state: &Path) -> String {
    let run = "echo starling-metrics: epoch=$STARLING_EPOCH rank=$RANK; exec sleep 600";
    let single = submit(state, &json!({ "run": run, "resources": { "gpus": 1 } }).to_string());
    in_state(state, &single, &["running"]);
    let first = busy_nodes(state, 1).remove(0);
    let has_memory =
        |found: &Value| found["samples"]["resources"]["memory_bytes"]["last"].as_f64() > Some(0.0);
    sampled(state, &single, |found| has_memory(found) && found["samples"]["metrics"]["epoch"]["last"] == 1.0);

    cli(state, &["node", "cordon", &first, "--reason", "new fans"]).ok();
    let moved = runs_as(state, &single, 2);
    let outcome = of_attempts(&moved, "outcome")[0].to_string();
    assert!(outcome.contains("was cordoned: new fans") && moved["failures"] == 0, "{moved:#}");
    let second = until("it is on another node", || {
        busy_nodes(state, 1).pop().filter(|node| *node != first).ok_or_else(|| first.clone())
    });
    let earlier =
        get(state, &format!("/v1/jobs/{single}/samples?epoch=1")).expect("they outlast the attempt");
    assert_eq!(earlier["samples"]["metrics"]["epoch"]["last"], 1.0, "{earlier}");
    cli(state, &["cancel", &single]).ok();
    busy_nodes(state, 0);

    cli(state, &["node", "cordon", &second, "--network"]).ok();
    cli(state, &["node", "uncordon", &first]).ok();
    until("the backend has applied both", || {
        let list = get(state, "/v1/clusters")?;
        if list.to_string().contains("new fans") { Err(list.to_string()) } else { Ok(()) }
    });
    let others = get(state, "/v1/nodes").expect("the nodes")["nodes"].as_array().expect("a list").len() - 1;
    let gang = submit(state, &json!({ "run": run, "nodes": others, "resources": { "gpus": 4 } }).to_string());
    in_state(state, &gang, &["running"]);
    assert!(!busy_nodes(state, others).contains(&second));
    let mean_rank = (others - 1) as f64 / 2.0;
    sampled(state, &gang, |found| found["samples"]["metrics"]["rank"]["mean"] == mean_rank);
    let beside = submit(state, &json!({ "run": run, "resources": { "gpus": 4 } }).to_string());
    in_state(state, &beside, &["running"]);
    cli(state, &["cancel", &gang, &beside]).ok();
    busy_nodes(state, 0);
    second
}
