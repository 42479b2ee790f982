//! Tests that removing members keeps every record, and that a mesh recovers after losing its majority.

use std::fs;
use std::path::Path;

use super::harness::*;
use super::mesh::{Mesh, Plan};

/// The exit code of a refused request.
const REFUSED: i32 = 5;

/// A shell command that ends once the file exists, or after two minutes.
fn until_exists(file: &Path) -> String {
    format!("for i in $(seq 1200); do test -e {} && exit 0; sleep 0.1; done; exit 1", file.display())
}

fn lose(mesh: &mut Mesh, names: &[&str]) {
    for name in names {
        mesh.peer_mut(name).kill();
    }
    until("the peers are seen to be down", || {
        let list = get(mesh.state("alpha"), "/v1/members")?;
        let down = list["members"].as_array().into_iter().flatten().filter(|m| m["liveness"] != "alive");
        if down.count() == names.len() { Ok(()) } else { Err(list.to_string()) }
    });
}

#[test]
fn a_mesh_shrinks_to_one_peer_with_all_its_records() {
    let mut mesh = Mesh::three();
    let (alpha, gate) = (mesh.state("alpha").to_owned(), mesh.folder.path().join("gate"));
    let (waits, here) = (until_exists(&gate), "placement: {clusters: [alpha]}");
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "3"]).ok();
    let ended = ["alpha", "beta", "gamma"].map(|name| {
        let spec = format!("{{run: 'echo from {name}', placement: {{clusters: [{name}]}}}}");
        (name, submit(mesh.state(name), &spec))
    });
    let running = submit(mesh.state("gamma"), &format!("{{run: '{waits}', tenant: blue, {here}}}"));
    let array = submit(mesh.state("beta"), &format!("{{run: '{waits}', array: '0-3%2', {here}}}"));
    for (_, id) in &ended {
        succeeded(&alpha, id);
    }
    in_state(&alpha, &running, &["running"]);
    in_state(&alpha, &format!("{array}.1"), &["running"]);

    for name in ["gamma", "beta"] {
        let removed = cli(&alpha, &["--json", "member", "remove", name]).ok();
        assert_eq!(removed.json()["stranded"], 0);
        mesh.peer_mut(name).kill();
    }
    for (name, id) in &ended {
        assert!(cli(&alpha, &["logs", id]).ok().out.contains(&format!("from {name}")));
    }
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "2"]).ok();
    assert_eq!(cli(&alpha, &["--json", "recover"]).ok().json()["stranded"], 0);
    assert_eq!(job_state(&alpha, &running), "running");
    fs::write(gate, "").expect("a file");
    assert_eq!(succeeded(&alpha, &running)["epoch"], 1, "it was never restarted");
    succeeded(&alpha, &array);
    succeeded(&alpha, &submit(&alpha, "{run: 'true', tenant: blue}"));
}

#[test]
fn records_with_one_replica_move_before_their_peer_is_removed() {
    let mut mesh = Mesh::start(["alpha", "beta"].map(|name| Plan { replicas: 1, ..Plan::new(name) }));
    let alpha = mesh.state("alpha").to_owned();
    let mut ids = Vec::new();
    // A job's random id decides which peer holds its record.
    until("some records are only at beta", || {
        ids.push(submit(mesh.state("beta"), "{run: 'true', hold: true}"));
        let cost = get(&alpha, "/v1/members/beta/removal")?;
        if ids.len() >= 8 && cost["stranded"].as_u64() > Some(0) { Ok(()) } else { Err(cost.to_string()) }
    });
    cli(&alpha, &["member", "remove", "beta"]).ok();
    mesh.peer_mut("beta").kill();
    for id in &ids {
        cli(&alpha, &["job", id, "release"]).ok();
        succeeded(&alpha, id);
    }
}

#[test]
fn a_live_member_stays_while_another_is_down_and_force_says_what_it_strands() {
    let mut mesh = Mesh::three();
    let alpha = mesh.state("alpha").to_owned();
    let id = submit(&alpha, "{run: 'true', hold: true}");
    lose(&mut mesh, &["gamma"]);
    let refused = cli(&alpha, &["member", "remove", "beta"]);
    assert!(refused.code == REFUSED && refused.err.contains("down: gamma"), "{refused:?}");
    assert_eq!(mesh.peer("beta").get("/v1/peer")["draining"], false);

    assert!(cli(&alpha, &["member", "remove", "--force", "gamma"]).ok().err.contains("strands 0 record"));
    let forced = cli(&alpha, &["--json", "member", "remove", "--force", "beta"]).ok();
    assert!(
        forced.err.contains("strands 1 record") && forced.err.contains("starling mesh recover"),
        "{forced:?}"
    );
    assert_eq!(forced.json()["stranded"], 1);
    cli(&alpha, &["recover", "--yes"]).ok();
    assert_eq!(job_state(&alpha, &id), "pending");
}

#[test]
fn the_last_peer_of_three_recovers_jobs_outputs_and_quotas() {
    let mut mesh = Mesh::three();
    let (alpha, gate) = (mesh.state("alpha").to_owned(), mesh.folder.path().join("gate"));
    let (waits, here) = (until_exists(&gate), "placement: {clusters: [alpha]}");
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "3"]).ok();
    let ended = submit(&alpha, &format!("{{run: 'echo 42 > result', outputs: [result], {here}}}"));
    cli(&alpha, &["wait", &ended]).ok();
    let running = submit(&alpha, &format!("{{run: 'echo begun; {waits}', tenant: blue, {here}}}"));
    let array = submit(&alpha, &format!("{{run: '{waits}', array: '0-2%2', {here}}}"));
    for id in [running.clone(), format!("{array}.0"), format!("{array}.1")] {
        in_state(&alpha, &id, &["running"]);
    }
    lose(&mut mesh, &["beta", "gamma"]);

    let plan = cli(&alpha, &["--json", "recover"]).ok().json();
    assert_eq!(plan["lost"], serde_json::json!(["beta", "gamma"]));
    for kind in ["job", "array", "quota"] {
        assert!(plan["records"].as_array().expect("records").iter().any(|r| r["kind"] == kind), "{plan}");
    }
    assert!(cli(&alpha, &["recover"]).ok().out.contains("can run twice"));
    let recovered = until("the peer has been up long enough to recover", || {
        let out = cli(&alpha, &["recover", "--yes"]);
        if out.err.contains("started less than") { Err(out.err) } else { Ok(out) }
    });
    assert!(recovered.ok().out.contains("Removed beta, gamma"));

    let held = job(&alpha, &running).expect("it can be read again");
    assert!(held["state"] == "pending" && held["epoch"] == 1_000_001, "{held}");
    assert!(cli(&alpha, &["logs", &running]).ok().out.contains("begun"));
    let folder = mesh.folder.path().join("outputs");
    cli(&alpha, &["get", &ended, folder.to_str().expect("UTF-8")]).ok();
    assert_eq!(fs::read_to_string(folder.join("result")).expect("the output"), "42\n");
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "2"]).ok();
    fs::write(gate, "").expect("a file");
    for id in [&running, &array] {
        cli(&alpha, &["job", id, "release"]).ok();
        succeeded(&alpha, id);
    }
}

#[test]
fn a_quota_can_be_changed_after_its_replicas_were_removed_by_force() {
    let mut mesh = Mesh::three();
    let alpha = mesh.state("alpha").to_owned();
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "3"]).ok();
    lose(&mut mesh, &["beta", "gamma"]);
    for name in ["beta", "gamma"] {
        cli(&alpha, &["member", "remove", "--force", name]).ok();
    }
    cli(&alpha, &["tenant", "set", "blue", "--gpus", "2"]).ok();
    succeeded(&alpha, &submit(&alpha, "{run: 'true', tenant: blue, resources: {gpus: 1}}"));
}
