//! A job waits for cheaper electricity, and a plan is made from what a real peer has recorded.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{durable, said};

/// Writes a file of rates in which electricity gets cheaper after so many seconds.
fn write_rates(file: &Path, cheaper_in: u64) {
    let now = starling::surface::documents::wall_now().0;
    let at = |ms: u64| starling::model::timestamp::to_rfc3339(starling::base::WallTime(ms));
    let rows = [(now - 3_600_000, 0.3), (now + cheaper_in * 1_000, 0.1), (now + 86_400_000, 0.1)];
    let rows = rows.map(|(ms, usd)| format!("{},{usd}\n", at(ms)));
    fs::write(file, format!("time,price_per_kwh\n{}", rows.concat())).expect("written");
}

fn shows(state: &Path, args: &[&str], text: &str) {
    until(&format!("{args:?} shows {text:?}"), || {
        let out = cli(state, args).out;
        if out.contains(text) { Ok(()) } else { Err(out) }
    });
}

#[test]
fn a_job_waits_for_cheaper_electricity_through_a_bad_file_and_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("rates.csv");
    write_rates(&file, 3_600);
    let tables = format!("[energy]\nfile = \"{}\"\n", file.display());
    let mut mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }]);
    let state = &mesh.state("alpha").to_owned();
    shows(state, &["clusters", "alpha"], "0.300 USD per kWh until");
    shows(state, &["clusters", "alpha"], "4/4");
    let id = submit(state, "resources: {gpus: 1}\nplacement: {policy: green}\nstart_by: 12h\nrun: 'true'\n");
    shows(state, &["why", &id], "for cheaper or cleaner electricity at alpha");
    shows(state, &["why", &id, "--json"], "\"deferred\"");

    fs::write(&file, "time,price_per_kwh\n08:00,cheap\n").expect("written");
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").restart();
    shows(state, &["doctor"], "Its last good rates apply");
    shows(state, &["events", "--past", "--kind", "energy."], "is malformed: line 2");
    shows(state, &["why", &id], "for cheaper or cleaner electricity at alpha");

    fs::write(&file, "time,price_per_kwh\n2020-01-01 00:00,0.25\n").expect("written");
    shows(state, &["clusters", "alpha"], "is stale: its rows ended at 2020-01-01T01:00:00Z");
    // At a price that never changes, there is nothing to wait for.
    succeeded(state, &id);
}

#[test]
fn measured_checkpoints_set_the_interval_and_the_plan() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let script = "echo every $STARLING_CHECKPOINT_EVERY; echo 1 >$CHECKPOINT_PATH/step; $STARLING_BIN checkpoint commit --wait";
    let spec = format!("resources: {{gpus: 4}}\ncheckpoint: {{every: auto}}\nrun: {}\n", Value::from(script));
    let run = |key: &str| {
        let id = try_submit(state, &spec, Some(key)).expect("accepted");
        succeeded(state, &id);
        (said(state, &id, "every"), id)
    };
    // With the assumed cost of 30 s, the interval is the longest. A checkpoint of two bytes costs far less.
    let (assumed, first) = run("first");
    assert_eq!(assumed, "every 14400");
    assert!(durable(state, &first, "1.1")["took_ms"].is_u64());
    let (measured, second) = run("second");
    assert_ne!(measured, assumed);
    assert!(cli(state, &["job", &second]).ok().out.contains("(auto)"));
    assert_eq!(run("first").1, first, "another interval does not make it another job");

    let plan = until("both jobs are in the history", || {
        let out = cli(state, &["plan", "--json"]);
        let plan: Value = serde_json::from_str(&out.out).map_err(|_| format!("{out:?}"))?;
        if plan["baseline"][0]["jobs"] == 2 { Ok(plan) } else { Err(plan.to_string()) }
    });
    assert_eq!(plan["baseline"][0]["peak_gpus"], 4.0);
    let text = cli(state, &["plan"]).ok().out;
    for part in ["no advice on quotas", "A checkpoint takes", "at least 7 whole days"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(!text.contains("tenant set"), "{text}");
}
