//! Bad nodes and GPUs leave the pool and return, and jobs show what they really use.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::alerts::receiver;
use super::cordoned::{self, SAMPLING, busy_nodes, runs_as, sampled};
use super::gpus::{peer, set_gpus, unavailable};
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{COUNTER, said};

/// A cluster of three declared nodes.
fn three_nodes(tables: &str) -> Plan {
    let tables = format!("[[nodes]]\nname = \"n\"\ncount = 3\ngpu = \"H100\"\ngpus = 4\ncpus = 4\n{tables}");
    Plan { gpu: "", tables, ..Plan::new("alpha") }
}

/// Waits until a node's field has this text in it.
fn node_has(state: &Path, name: &str, field: &str, text: &str) -> Value {
    until(&format!("{name} has {text} as its {field}"), || {
        let list = cli(state, &["node", "list", "--json"]).ok().json();
        let node = list["nodes"].as_array().into_iter().flatten().find(|node| node["name"] == name);
        node.filter(|node| node[field].to_string().contains(text)).cloned().ok_or_else(|| list.to_string())
    })
}

#[test]
fn an_operators_decisions_move_jobs_steer_gangs_and_survive_a_restart() {
    let mut mesh = Mesh::start([three_nodes(SAMPLING)]);
    let state = &mesh.state("alpha").to_owned();
    let degraded = cordoned::a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(state);
    assert!(cli(state, &["node", "cordon", "n-9"]).err.contains("no node n-9 at alpha"));

    let wide = |communication: &str| {
        submit(
            state,
            &json!({ "run": "true", "nodes": 3, "resources": { "gpus": 4 }, "communication": communication })
                .to_string(),
        )
    };
    cli(state, &["node", "cordon", "alpha/n-0"]).ok();
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").restart();
    node_has(state, "n-0", "state", "cordoned");
    let (tight, loose) = (wide("sync"), wide("async"));
    cli(state, &["node", "uncordon", "n-0"]).ok();
    succeeded(state, &loose);
    assert_eq!(job_state(state, &tight), "pending");
    cli(state, &["node", "uncordon", &degraded]).ok();
    succeeded(state, &tight);
}

#[test]
fn a_node_that_fails_its_check_gets_a_ticket_and_its_job_resumes_elsewhere() {
    let (folder, (webhook, notices)) = (tempfile::tempdir().expect("a folder"), receiver());
    // A script that is written in place is empty for a moment, and would then pass.
    let check = |node: &str, script: &str| {
        let next = folder.path().join("next");
        fs::write(&next, script).and_then(|()| fs::rename(next, folder.path().join(node))).expect("written");
    };
    let tables = format!(
        "[health]\ncommand = 'cd {}; [ ! -e $STARLING_NODE ] || . ./$STARLING_NODE'\nevery = \"200ms\"\ntimeout = \"1s\"\n\
         [alerts]\nnotify_after = \"0s\"\nrecover_after = \"1s\"\n\
         [[alerts.webhooks]]\nname = \"repair\"\nurl = \"http://{webhook}/\"\nkinds = \"node-failed\"\n",
        folder.path().display()
    );
    let mesh = Mesh::start([three_nodes(&tables), Plan { witness: true, ..Plan::new("beta") }]);
    let state = mesh.state("beta");
    let id = submit(
        state,
        &json!({ "run": COUNTER, "checkpoint": "auto", "resources": { "gpus": 1 } }).to_string(),
    );
    said(state, &id, "saved 1");
    let bad = busy_nodes(state, 1).remove(0);
    check(&bad, "echo fan 3 has stopped; exit 1");
    let ticket = notices.recv_timeout(LONG).expect("a ticket");
    assert_eq!(ticket["incident"]["subject"], format!("alpha/{bad}"), "{ticket}");
    assert!(ticket["incident"]["text"].to_string().contains("exited with 1: fan 3 has stopped"), "{ticket}");
    said(state, &id, "saved 2");
    assert_eq!(runs_as(state, &id, 2)["failures"], 0);

    check(&bad, "sleep 600");
    assert_eq!(node_has(state, &bad, "check_problem", "did not end within")["state"], "cordoned");
    check(&bad, "true");
    assert_eq!(notices.recv_timeout(LONG).expect("its end")["status"], "recovered");
    node_has(state, &bad, "state", "ready");
    cli(state, &["cancel", &id]).ok();
}

#[test]
fn different_jobs_that_fail_on_a_machine_and_succeed_elsewhere_never_cordon_a_whole_cluster() {
    let tables = "[health]\nfailed_jobs = 2\nevery = \"200ms\"\n".to_owned();
    let mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }, Plan::new("beta")]);
    let state = mesh.state("beta");
    cli(state, &["node", "cordon", "pool"]).ok();
    let jobs = ["one", "two"].map(|name| {
        submit(
            state,
            &json!({ "run": format!("echo {name}; [ $STARLING_CLUSTER = beta ]"), "retries": 20 })
                .to_string(),
        )
    });
    until("both have failed at alpha", || {
        let failures = jobs
            .iter()
            .map(|id| job(state, id).map(|job| job["failures"].clone()))
            .collect::<Result<Vec<_>, _>>()?;
        if failures.contains(&json!(0)) { Err(format!("{failures:?}")) } else { Ok(()) }
    });
    cli(state, &["drain", "alpha"]).ok();
    cli(state, &["node", "uncordon", "beta/pool"]).ok();
    assert!(node_has(state, "pool", "state", "suspect")["reason"].to_string().contains("2 different jobs"));
}

#[test]
fn a_job_is_sampled_and_noticed_when_idle_and_a_failed_gpu_costs_it_no_retry() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), "AI..", "0,1,2,3", &format!("{SAMPLING}idle_after = \"1s\"\n"));
    let state = mesh.state("alpha");
    // The second attempt crashes as soon as its GPU is lost, as a real program would.
    let run = format!(
        "echo starling-metrics: step=7 loss=nan; until [ $STARLING_EPOCH = 2 ] && grep -q L {}/state; do sleep 0.05; done; exit 1",
        folder.path().display()
    );
    let id = submit(state, &json!({ "run": run, "resources": { "gpus": 2 } }).to_string());
    let found = sampled(state, &id, |found| found["idle"].is_string());
    let last = |resource: &str| found["samples"]["resources"][resource]["last"].clone();
    assert_eq!([last("gpu_utilization"), last("gpu_power_watts")], [0.45, 360.0], "{found}");
    let text = cli(state, &["job", &id]).ok().out;
    for part in ["45 %", "360 W", "step=7", "`loss=nan` has no finite number", "1 of its 2 GPUs idle"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let series = format!("starling_job_metric{{tenant=\"default\",job_id=\"{id}\",name=\"step\"}} 7");
    assert!(super::seeing::metrics(&mesh, "alpha").contains(&series));
    assert!(cli(state, &["events", "--past", "--kind", "job.idle"]).ok().out.contains("GPUs idle"));

    set_gpus(folder.path(), "AX..");
    sampled(state, &id, |found| found["epoch"] == 2 && found["samples"]["energy_joules"].is_f64());
    set_gpus(folder.path(), "L...");
    let job = until("a later attempt runs", || {
        let job = job(state, &id)?;
        if job["epoch"].as_u64() > Some(2) && job["state"] == "running" {
            Ok(job)
        } else {
            Err(job.to_string())
        }
    });
    let outcomes: Vec<String> = of_attempts(&job, "outcome").iter().map(Value::to_string).collect();
    assert!(outcomes[0].contains("node failure: GPU 1: it reported Xid 79"), "{job:#}");
    assert!(outcomes[1].contains("node failure: GPU 0") && job["failures"] == 0, "{job:#}");
    unavailable(state, &[("GPU 0", "fell off the bus"), ("GPU 1", "Xid 79")]);
    cli(state, &["node", "uncordon", "alpha"]).ok();
    unavailable(state, &[("GPU 0", "fell off the bus")]);
    cli(state, &["cancel", &id]).ok();
}

#[test]
fn a_job_is_cancelled_only_when_all_its_gpus_are_idle_and_a_limit_says_so() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), "AIII", "0,1,2,3", SAMPLING);
    let state = mesh.state("alpha");
    let start = |gpus: u32, more: &str| {
        submit(state, &format!("run: sleep 300\nresources: {{gpus: {gpus}, cpus: 0.1}}\n{more}"))
    };
    let [half_busy, unlimited] = [(2, "stop_when_idle: 1s"), (1, "")].map(|(gpus, more)| {
        let id = start(gpus, more);
        sampled(state, &id, |found| found["samples"]["energy_joules"].is_f64());
        id
    });
    let reason = |id: &str| ended(state, id)["reason"].to_string();
    assert!(reason(&start(1, "stop_when_idle: 2s")).contains("cancelled by its stop_when_idle"));
    assert_eq!(job(state, &unlimited).expect("a job")["state"], "running");

    cli(state, &["tenant", "set", "default", "--stop-when-idle", "1s"]).ok();
    assert!(reason(&unlimited).contains("cancelled by its tenant's stop_when_idle"));
    let exported = || cli(state, &["export", "--kind", "Tenant"]).ok().out;
    let file = folder.path().join("tenant.yaml");
    fs::write(&file, exported()).expect("written");
    cli(state, &["tenant", "remove", "default"]).ok();
    assert!(!exported().contains("stop_when_idle"));
    cli(state, &["apply", "-f", &file.to_string_lossy()]).ok();
    assert!(exported().contains("stop_when_idle: 1s"));
    cli(state, &["cancel", &half_busy]).ok();
    assert!(reason(&half_busy).contains("local user"));
}

#[test]
fn tenants_are_listed_with_their_idle_limits_even_without_a_majority() {
    let mut mesh = super::mesh::Mesh::three();
    let state = mesh.state("alpha").to_owned();
    cli(&state, &["tenant", "set", "vision", "--stop-when-idle", "2h"]).ok();
    let is_listed_with = |limit: &str| {
        until(limit, || {
            let list = cli(&state, &["tenant", "list"]).ok().out;
            assert!(!list.contains("no limits"), "{list}");
            if list.trim_end().ends_with(limit) { Ok(()) } else { Err(list) }
        })
    };
    is_listed_with("2h 0m");
    ["beta", "gamma"].into_iter().for_each(|name| mesh.peer_mut(name).kill());
    is_listed_with("unknown");
}
