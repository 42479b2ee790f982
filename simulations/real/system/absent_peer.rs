//! Local jobs whose grace period nobody has set, while their peer is away and after it has lost its state.

use starling_harness::absence::{beating, extended, goes_on};
use starling_harness::mesh::{Mesh, Plan};
use starling_harness::{cli, ended, in_state, job, submit, succeeded, until};

const PINNED: &str = "placement: {clusters: [gamma]}";

fn mesh() -> Mesh {
    let tables = "grace = \"15s\"\n[jobs]\nextend_grace = true\n";
    let mesh =
        Mesh::start(["alpha", "beta", "gamma"].map(|name| Plan { tables: tables.into(), ..Plan::new(name) }));
    cli(mesh.state("gamma"), &["tenant", "set", "default", "--cpus", "4"]).ok();
    mesh
}

#[test]
fn a_confined_job_outlasts_its_peer_unless_it_sets_a_grace_period() {
    let (folder, mut mesh) = (tempfile::tempdir().expect("a folder"), mesh());
    let (alpha, file) = (mesh.state("alpha").to_owned(), |name| folder.path().join(name));
    let [stays, cancelled] = ["stays", "cancelled"].map(|name| submit(&alpha, &beating(&file(name), PINNED)));
    let set = submit(&alpha, &beating(&file("set"), &format!("{PINNED}\non_lost_contact: {{grace: 15s}}")));
    in_state(&alpha, &set, &["running"]);
    extended(mesh.state("gamma"), 2);

    mesh.peer_mut("gamma").kill();
    in_state(&alpha, &set, &["pending"]);
    goes_on(&file("stays"), 2);
    cli(&alpha, &["cancel", &cancelled]).ok();
    assert!(ended(&alpha, &cancelled)["reason"].to_string().contains("may still be running"));

    mesh.peer_mut("gamma").restart();
    // The cancelled attempt is stopped and cleaned up.
    extended(mesh.state("gamma"), 1);
    goes_on(&file("stays"), 1);
    let shown = job(&alpha, &stays).expect("the job");
    assert!(
        shown["state"] == "running" && shown["epoch"] == 1 && !shown.to_string().contains("GUARD_GRACE"),
        "{shown:#}"
    );
}

#[test]
fn an_operator_frees_the_job_and_the_share_of_a_peer_that_has_lost_its_state() {
    let (folder, mut mesh) = (tempfile::tempdir().expect("a folder"), mesh());
    let [alpha, gamma] = ["alpha", "gamma"].map(|name| mesh.state(name).to_owned());
    let id = submit(&alpha, &beating(&folder.path().join("beats"), PINNED));
    extended(&gamma, 1);
    let words =
        [&["job", &id, "confirm-lost", "--yes"][..], &["tenant", "reclaim", "default", "gamma", "--yes"]];
    assert!(words.iter().all(|words| cli(&alpha, words).err.contains("is not lost")));

    mesh.peer_mut("gamma").kill();
    starling_harness::kill_attempts(&gamma);
    std::fs::remove_dir_all(&gamma).expect("removed");
    cli(&alpha, &["member", "remove", "--force", "gamma"]).ok();
    let token = mesh.peer("alpha").token();
    mesh.peer_mut("gamma").spawn(Some(&token));
    mesh.peer_mut("gamma").wait_up();
    until("the job says why it waits", || {
        let reason = job(&alpha, &id)?["reason"].to_string();
        if reason.contains("has lost its state") { Ok(()) } else { Err(reason) }
    });
    // The confirmation asks gamma, which must be reachable and have a new lease. A job that it runs shows the latter.
    mesh.agree();
    succeeded(&alpha, &submit(&alpha, &format!("run: 'true'\ntenant: other\n{PINNED}")));
    words.iter().for_each(|words| drop(cli(&alpha, words).ok()));
    assert_eq!(succeeded(&alpha, &id)["epoch"], 2);
}
