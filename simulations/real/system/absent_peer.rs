//! Local jobs whose grace period nobody has set, while their peer is away and after it has lost its state.

use starling_harness::absence::{beating, beats, extended, goes_on};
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

#[test]
fn an_attempt_is_given_up_only_for_a_successor_and_a_last_save_counts() {
    let plan = |name| Plan { tables: "grace = \"15s\"\n".into(), ..Plan::new(name) };
    let (folder, mut mesh) =
        (tempfile::tempdir().expect("a folder"), Mesh::start(["alpha", "beta", "gamma"].map(plan)));
    let (alpha, file) = (mesh.state("alpha").to_owned(), |name| folder.path().join(name));
    cli(&alpha, &["cluster", "drain", "alpha"]).ok();
    let stays = submit(&alpha, &beating(&file("stays"), PINNED));
    let leaves = submit(&alpha, &beating(&file("leaves"), "placement: {clusters: [alpha, gamma]}"));
    let run = "cd $CHECKPOINT_PATH; [ $STARLING_EPOCH = 1 ] || exec cat last; \
               trap 'echo saved >last; exit' TERM; sleep 600 & wait";
    let keys = "resources: {cpus: 0.1}\ncheckpoint: auto\non_lost_contact: {grace: 15s}";
    let saves = submit(&alpha, &format!("{PINNED}\n{keys}\nrun: |\n  {run}\n"));
    let run = "run: echo made | tee made >$CHECKPOINT_PATH/last; sleep 600";
    let cancelled = submit(
        &alpha,
        &format!("{PINNED}\nresources: {{cpus: 0.1}}\ncheckpoint: auto\noutputs: [made]\n{run}"),
    );
    [&stays, &leaves, &saves, &cancelled].into_iter().for_each(|id| drop(in_state(&alpha, id, &["running"])));

    mesh.peer_mut("gamma").kill();
    in_state(&alpha, &saves, &["pending"]);
    for id in [&stays, &leaves] {
        until("the job is shown as paused", || {
            let reason = job(&alpha, id)?["reason"].to_string();
            if reason.contains("paused or lost at gamma") { Ok(()) } else { Err(reason) }
        });
    }
    cli(&alpha, &["cancel", &cancelled]).ok();
    ended(&alpha, &cancelled);
    let before = beats(&file("stays"));
    cli(&alpha, &["cluster", "undrain", "alpha"]).ok();
    assert_eq!(succeeded(&alpha, &leaves)["epoch"], 2);
    assert_eq!(beats(&file("stays")), before);

    mesh.peer_mut("gamma").restart();
    goes_on(&file("stays"), 2);
    succeeded(&alpha, &saves);
    until("the cancelled job's output and last save are stored", || {
        let got = cli(&alpha, &["get", &cancelled, &file("got").to_string_lossy()]).err;
        let saves = cli(&alpha, &["checkpoint", "list", &cancelled]).out;
        if file("got/made").exists() && saves.contains("1.1") { Ok(()) } else { Err(got + &saves) }
    });
    let shown = job(&alpha, &stays).expect("the job");
    assert!(shown["epoch"] == 1 && !shown["reason"].to_string().contains("paused or lost"), "{shown:#}");
    assert!(beats(&file("leaves")).is_sorted());
}

#[test]
fn a_paused_job_names_the_checkpoint_that_keeps_it_from_restarting() {
    // The grace period ends while gamma is only suspected.
    let plan = |name| Plan { tables: "grace = \"6s\"\n".into(), witness: name == "beta", ..Plan::new(name) };
    let mut mesh = Mesh::start(["alpha", "beta", "gamma"].map(plan));
    let [alpha, gamma] = ["alpha", "gamma"].map(|name| mesh.state(name).to_owned());
    cli(&alpha, &["cluster", "drain", "alpha"]).ok();
    let says = |state, args: &[&str], text| {
        until(text, || {
            let out = cli(state, args).out;
            if out.contains(text) { Ok(out) } else { Err(out) }
        })
    };
    says(&gamma, &["cluster", "list"], "draining");
    let run = "test $STARLING_EPOCH = 2 && exit; echo x >$CHECKPOINT_PATH/f; \
               $STARLING_BIN checkpoint commit --wait; sleep 600";
    let id = submit(&gamma, &format!("checkpoint: auto\nrun: {run}"));
    starling_harness::resuming::durable(&alpha, &id, "1.1");

    mesh.peer_mut("gamma").kill();
    cli(&alpha, &["cluster", "undrain", "alpha"]).ok();
    for command in ["why", "job"] {
        let out =
            says(&alpha, &[command, &id], "because no cluster that has its checkpoint 1.1 can be reached");
        assert!(!out.contains("  now  "), "{out}");
    }
    cli(&alpha, &["checkpoint", "rm", &id, "1.1"]).ok();
    assert_eq!(succeeded(&alpha, &id)["epoch"], 2);
}

#[test]
fn a_job_that_can_save_on_its_stop_signal_without_its_peer_is_never_paused() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    for (keys, pauses) in
        [("checkpoint: auto", true), ("checkpoint: /shared/run", false), ("warn: {signal: TERM}", false)]
    {
        let id = submit(state, &format!("run: 'true'\nhold: true\n{keys}"));
        let record = starling_harness::get(state, &format!("/v1/jobs/{id}/record")).expect("the record");
        let limit = record["spec"]["env"]["STARLING_GUARD_PAUSE_LIMIT"].as_str().expect("a limit");
        assert_eq!(limit != "0", pauses, "{keys}");
    }
}
