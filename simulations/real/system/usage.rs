//! The usage of real jobs is added up over the mesh, survives restarts, and is found in object storage.

use serde_json::{Value, json};

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::object_storage::minio::{Minio, section};

fn usage(mesh: &Mesh, flags: &[&str]) -> Out {
    cli(mesh.state("alpha"), &[&["--json", "usage"], flags].concat())
}

/// These fields of each row, sorted.
fn rows(usage: &Value, fields: &[&str]) -> Value {
    let all = usage["rows"].as_array().expect("rows").iter().filter(|row| row["attempts"] != 0);
    let mut rows: Vec<Value> = all.map(|row| fields.iter().map(|f| row[f].clone()).collect()).collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

#[test]
fn every_job_counts_once_through_retries_preemption_and_restarts() {
    let mut mesh = Mesh::three();
    let (alpha, go) = (mesh.state("alpha").to_owned(), mesh.folder.path().join("go"));
    let job = |tenant: &str, cluster: &str, gpus: u32, rest: &str| {
        let spec =
            format!("tenant: {tenant}\nplacement: {{clusters: [{cluster}]}}\nresources: {{gpus: {gpus}}}\n");
        submit(&alpha, &format!("{spec}{rest}\n"))
    };
    let waits = format!("run: until [ -e {} ]; do sleep 0.1; done", go.display());
    let long = job("vision", "beta", 2, &waits);
    let low = job("vision", "gamma", 4, &format!("priority: low\n{waits}"));
    let fails = job("speech", "alpha", 1, "retries: 1\nrun: sleep 0.1; exit 3");
    for id in [&long, &low] {
        in_state(&alpha, id, &["running"]);
    }
    let urgent =
        job("speech", "gamma", 3, "priority: high\noutputs: [out]\nrun: head -c 1000000 /dev/urandom >out");
    succeeded(&alpha, &urgent);
    ended(&alpha, &fails);
    in_state(&alpha, &low, &["running"]);
    let running = usage(&mesh, &["--tenant", "vision"]).ok().json();
    assert!(running["total"]["gpu_hours"].as_f64() > Some(0.0), "{running:#}");
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();
    mesh.agree();
    std::fs::write(&go, "").expect("written");
    let record = succeeded(&alpha, &long);
    succeeded(&alpha, &low);

    let all = usage(&mesh, &[]).ok().json();
    let fields = ["group", "jobs", "attempts", "peak_gpus", "preemptions", "failures"];
    let mut seen = rows(&all, &fields);
    // Whether the failing job ran beside the urgent one is chance.
    seen[0][3].take();
    assert_eq!(
        seen,
        json!([[{"tenant": "speech"}, 2, 3, null, 0, 2], [{"tenant": "vision"}, 2, 3, 6.0, 1, 0]]),
        "{all:#}"
    );
    assert_eq!(all["gaps"], json!([]));
    let by_cluster = usage(&mesh, &["--by", "cluster,model", "--tenant", "vision"]).ok().json();
    let beta = rows(&by_cluster, &["group", "gpu_hours", "cost_usd"])[0].take();
    assert_eq!(beta[0], json!({"cluster": "beta", "model": "A100-80G"}));
    let [from, to] =
        ["started_at_ms", "ended_at_ms"].map(|f| record["attempts"][0][f].as_f64().expect("a time"));
    let [hours, usd] = [1, 2].map(|n| beta[n].as_f64().expect("a number"));
    assert!(
        (hours - 2.0 * (to - from) / 3.6e6).abs() < 1e-4 && (usd - 2.5 * hours).abs() < 1e-4,
        "{beta} {record:#}"
    );
    until("the copy of the output is booked as egress", || {
        let sent = usage(&mesh, &["--tenant", "speech"]).json()["total"]["egress_bytes"].take();
        (sent.as_u64() >= Some(1_000_000)).then_some(()).ok_or(sent.to_string())
    });
    let (table, csv) = (cli(&alpha, &["usage"]).ok().out, cli(&alpha, &["usage", "--csv"]).ok().out);
    assert!(table.contains("\ntotal ") && table.contains("estimated"), "{table}");
    assert!(csv.starts_with("\"tenant\",\"jobs\"") && csv.contains("\"vision\",\"2\",\"3\""), "{csv}");
    assert_eq!(usage(&mesh, &["--since", "1h", "--until", "2h"]).code, 2);
    assert_eq!(usage(&mesh, &["--since", "30"]).code, 2);

    mesh.peer_mut("gamma").terminate();
    let partial = usage(&mesh, &[]);
    assert_eq!((partial.code, &partial.json()["unanswered"]), (7, &json!(["gamma"])), "{partial:?}");
    assert_eq!(partial.json()["total"]["jobs"], 2);
}

#[test]
fn the_same_commands_find_what_has_moved_to_object_storage() {
    let Some(minio) = Minio::start() else { return };
    let history = "[history]\nfine = '1s'\narchive = 's3://bucket/history'\narchive_after = '1s'\n";
    let tables = format!("{}{history}[limits]\nretain = '1s'\n", section(&minio.endpoint));
    let mut mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }]);
    let state = mesh.state("alpha").to_owned();
    let id = submit(&state, "resources: {gpus: 2}\nrun: 'true'\n");
    let fine_files_have = |text: &str| {
        let files = std::fs::read_dir(state.join("events")).expect("a folder").flatten();
        files
            .filter_map(|file| std::fs::read_to_string(file.path()).ok())
            .any(|content| content.contains(text))
    };
    until("the job has run", || {
        (usage(&mesh, &[]).json()["total"]["run"]["count"] == 1).then_some(()).ok_or(String::new())
    });
    until("the job is only in the archives, and its record is gone", || {
        // The newest line of a log is never archived.
        submit(&state, "hold: true\nrun: 'true'\n");
        let moved = |log: &str| {
            let files = std::fs::read_dir(state.join("events/archive")).into_iter().flatten().flatten();
            let names = files.filter_map(|file| file.file_name().into_string().ok());
            let mut first = names.filter(|name| name.starts_with(&format!("{log}-00000001")));
            first.any(|name| {
                name.ends_with(".s3") && minio.has(&format!("history/alpha/{}", name.replace(".s3", ".zst")))
            })
        };
        let done = ["usage", "events", "audit"].into_iter().all(moved)
            && !fine_files_have(&id)
            && job(&state, &id).is_err();
        done.then_some(()).ok_or_else(|| mesh.peer("alpha").words())
    });
    mesh.peer_mut("alpha").terminate();
    mesh.peer_mut("alpha").restart();
    let total = usage(&mesh, &[]).ok().json()["total"].take();
    assert_eq!((&total["jobs"], &total["peak_gpus"]), (&json!(1), &json!(2.0)), "{total:#}");
    let events = cli(&state, &["events", "--since", "1h", "--kind", "attempt.ended"]).ok().out;
    assert!(events.contains(&id[..8]), "{events}");
    assert!(cli(&state, &["audit", "--object", &id]).ok().out.contains("job.submit"));
    assert_eq!(cli(&state, &["--json", "audit", "verify"]).ok().json()["first"], 1);
}
