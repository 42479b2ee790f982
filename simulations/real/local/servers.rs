//! A cluster of plain servers: joining and leaving, every feature of a job, and machines that fail or are cloned.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use starling_harness::agents::{Servers, launch, node_is, token};
use starling_harness::connected::Connected;
use starling_harness::cordoned::{self, SAMPLING, runs_as};
use starling_harness::inside::Entered;
use starling_harness::mesh::SmallDisk;
use starling_harness::peers::Peer;
use starling_harness::process::Process;
use starling_harness::resuming::{COUNTER, GANG, a_sharded_gang_resumes, said};
use starling_harness::round_trip::{self, fetch, settled, submit_file, text};
use starling_harness::{
    absence, cli, exited, job_state, kill_attempts, of_attempts, secret_jobs, service_calls, submit,
    succeeded, until,
};

/// The folder of the first rank of a job's attempt at an agent.
fn rank_folder(agent: &Path, id: &str, epoch: u32) -> PathBuf {
    agent.join(format!("attempts/{id}-{epoch}000000"))
}

fn read_json(file: &Path) -> Value {
    serde_json::from_str(&text(file)).expect("JSON")
}

/// Submits a job that prints `before`, waits for the file `go`, and then prints and writes `after`.
fn waiting_job(lab: &Servers, more: &str) -> String {
    let go = lab.folder.path().join("go");
    let run = format!(
        "echo before | tee out; until [ -e {} ]; do sleep 0.1; done; echo after | tee out",
        go.display()
    );
    let spec = format!("workdir: .\nrun: '{run}'\nresources: {{gpus: 4}}\n{more}");
    let id = submit_file(&lab.folder.path().join("project"), &lab.peer.state, "job.yaml", &spec);
    said(&lab.peer.state, &id, "before");
    runs_as(&lab.peer.state, &id, 1);
    id
}

/// Lets that job end while its agent is away, and checks that it is whole once the agent is back.
fn ends_whole_in_its_first_attempt(lab: &mut Servers, id: &str, meanwhile: impl FnOnce(&mut Servers)) {
    fs::write(lab.folder.path().join("go"), "").expect("written");
    until("it ends", || {
        fs::metadata(rank_folder(&lab.agents[0].state, id, 1).join("ended")).map_err(|e| e.to_string())
    });
    meanwhile(lab);
    launch(&mut lab.agents[0], &[]);
    let state = &lab.peer.state;
    assert_eq!(of_attempts(&settled(state, id), "outcome"), [exited(0)]);
    assert_eq!(text(&fetch(lab.folder.path(), state, id).join("out")), "after");
    assert_eq!(cli(state, &["logs", id]).ok().out, "before\nafter\n");
}

#[test]
fn code_outputs_and_a_gangs_checkpoints_travel_without_a_shared_disk() {
    let lab = Servers::start(2, "");
    let (state, laptop) = (&lab.peer.state, lab.folder.path());
    assert_eq!(round_trip::train(laptop, state, &[]).1, "lab");
    // With one GPU each, the ranks share a machine.
    for gpus in [4, 1] {
        let spec = json!({ "run": GANG, "nodes": 2, "resources": { "gpus": gpus }, "checkpoint": "auto", "retries": 1 });
        let id = submit(state, &spec.to_string());
        assert_eq!(of_attempts(&succeeded(state, &id), "outcome"), [exited(3), exited(0)]);
        said(state, &id, "rank 0 found 0 1");
        said(state, &id, "rank 1 found 0 1");
    }
    let spec = "workdir: .\nnodes: 4\nresources: {gpus: 2}\nrun: echo $CUDA_VISIBLE_DEVICES $MASTER_ADDR:$MASTER_PORT >$RANK";
    let id = submit_file(&laptop.join("gang"), state, "job.yaml", spec);
    settled(state, &id);
    let results = fetch(laptop, state, &id);
    let mut lines = ["0", "1", "2", "3"].map(|rank| text(&results.join(rank)));
    lines.sort();
    assert_eq!(lines, ["0,1", "0,1", "2,3", "2,3"].map(|gpus| format!("{gpus} {}", &lines[0][4..])));
    for agent in &lab.agents {
        round_trip::is_cleaned(&agent.state.join("work"));
        round_trip::is_cleaned(&agent.state.join("checkpoints"));
    }
}

#[test]
fn the_peer_reads_a_gangs_checkpoint_no_more_often_for_more_ranks() {
    let lab = Servers::start(2, "");
    let read = || {
        let counts = text(Path::new(&format!("/proc/{}/io", lab.peer.id())));
        counts.split_whitespace().nth(1).expect("rchar").parse::<u64>().expect("a number")
    };
    let before = read();
    a_sharded_gang_resumes(&lab.peer.state, json!({ "resources": { "gpus": 2 } }));
    // Each of at most four snapshots is verified once, and each of two restores is verified and sent once.
    let times = (read() - before) / (16 << 20);
    assert!((4..=8).contains(&times), "it read the common file {times} times");
}

#[test]
fn the_result_has_the_shards_that_only_one_node_restored() {
    let lab = Servers::start(1, "");
    let (state, laptop) = (&lab.peer.state, lab.folder.path());
    let spec = json!({
        "workdir": ".", "nodes": 2, "retries": 1, "checkpoint": { "path": "./saves", "shards": "*{node}" },
        "run": "test -e saves/$RANK && exit; mkdir saves; echo saved $RANK >saves/$RANK; $STARLING_BIN checkpoint commit --wait; exit 3",
    });
    let id = submit_file(&laptop.join("gang"), state, "job.yaml", &spec.to_string());
    assert_eq!(of_attempts(&settled(state, &id), "outcome"), [exited(3), exited(0)]);
    let saves = fetch(laptop, state, &id).join("saves");
    assert_eq!(["0", "1"].map(|rank| text(&saves.join(rank))), ["saved 0", "saved 1"]);
}

#[test]
fn a_gang_commits_without_waiting_while_its_peer_is_away() {
    let mut lab = Servers::start(1, "");
    let (state, laptop) = (lab.peer.state.clone(), lab.folder.path());
    let run = format!(
        "set -e; test -e saves/$RANK && echo $RANK has $(cat saves/$RANK) && exit; mkdir saves; echo $RANK waits
        until [ -e {0}/go ]; do sleep 0.1; done
        for step in 1 2 3 4 5 6; do echo $step >saves/$RANK; $STARLING_BIN checkpoint commit; done
        touch {0}/done$RANK; $STARLING_BIN checkpoint commit --wait; exit 3",
        laptop.display()
    );
    let spec = json!({ "workdir": ".", "nodes": 2, "retries": 1, "checkpoint": "./saves", "run": run });
    let id = submit_file(&laptop.join("gang"), &state, "job.yaml", &spec.to_string());
    ["0 waits", "1 waits"].iter().for_each(|line| _ = said(&state, &id, line));
    lab.peer.kill();
    fs::write(laptop.join("go"), "").expect("written");
    for mark in ["done0", "done1"] {
        until(mark, || fs::metadata(laptop.join(mark)).map_err(|e| e.to_string()));
    }
    lab.peer.again();
    succeeded(&state, &id);
    ["0 has 6", "1 has 6"].iter().for_each(|line| _ = said(&state, &id, line));
}

#[test]
fn a_dataset_is_copied_once_and_only_to_the_machine_that_reads_it() {
    let lab = Servers::start(2, "");
    let (state, data) = (&lab.peer.state, lab.folder.path().join("data"));
    fs::create_dir(&data).expect("a folder");
    let put = |content: &str| {
        fs::write(data.join("file"), content).expect("written");
        cli(state, &["data", "put", "corpus", &data.to_string_lossy()]).ok();
    };
    put("first-version");
    let run = "stat -Lc 'inode %i' $STARLING_DATA/file";
    let inodes = [(), ()].map(|()| {
        said(state, &submit(state, &json!({ "run": run, "data": ["corpus"] }).to_string()), "inode")
    });
    assert_eq!(inodes[0], inodes[1]);
    let has_it = |agent: &&Process| !secret_jobs::files_with(&agent.state, "first-version").is_empty();
    assert_eq!(lab.agents.iter().filter(has_it).count(), 1);
    let run = "echo reading; until grep second $STARLING_DATA/file; do sleep 0.1; done";
    let id =
        submit(state, &json!({ "run": run, "data": [{ "uri": "corpus", "stage": "follow" }] }).to_string());
    said(state, &id, "reading");
    put("second-version");
    succeeded(state, &id);
}

#[test]
fn with_users_a_gang_gets_its_secrets_can_be_entered_and_cannot_take_the_agents_credential() {
    let lab = Servers::start(2, "");
    let state = &lab.peer.state;
    cli(state, &["user", "add", "ada", "--role", "member", "--tenant", "vision"]).ok();
    secret_jobs::set_both(state, &[]);
    let gang = json!({ "run": secret_jobs::SCRIPT, "nodes": 2, "resources": { "gpus": 4 }, "secrets": ["TOKEN", "PEM"] });
    secret_jobs::is_masked(state, &submit(state, &gang.to_string()), 2);
    let entered = Entered::check(state, gang);
    entered.reaches_no_other_listener();
    for file in ["m0/agent.json", "m1/agent.json", "lab/machines/transfer-key.json"]
        .map(|file| lab.folder.path().join(file))
    {
        assert!(file.exists() && entered.exec(&format!("cat {}", file.display())).code == 1);
    }
    let specs = lab.agents.iter().flat_map(|agent| secret_jobs::files_with(&agent.state, &entered.id));
    let secrets: Vec<Value> = specs
        .filter(|file| file.ends_with("spec.json"))
        .map(|file| read_json(&file)["remote"]["secret"].take())
        .collect();
    assert!(secrets.len() == 2 && secrets[0] != secrets[1], "{secrets:?}");
    lab.agents.iter().for_each(|agent| secret_jobs::has_no_value(&agent.state, "TOKEN"));
    entered.finish();
    Connected::check(state, json!({}), json!({ "nodes": 2 })).finish();
    round_trip::train(lab.folder.path(), state, &[]);
}

#[test]
fn cordons_and_samples_work_also_after_a_machine_has_left_a_gap() {
    let lab = Servers::start(4, SAMPLING);
    assert!(cli(&lab.peer.state, &["node", "rm", "m0"]).ok().out.contains("has been removed"));
    node_is(&lab.peer.state, "m0", "gone");
    cordoned::a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(&lab.peer.state);
}

#[test]
fn a_service_is_updated_and_outlives_its_peer() {
    let mut lab =
        Servers::start(1, &format!("[ingress]\nlisten = \"127.0.0.1:{}\"\n", service_calls::fixed_port()));
    let (state, project) = (lab.peer.state.clone(), tempfile::tempdir().expect("a folder"));
    service_calls::lives_at("lab", &state, project.path(), || {
        lab.peer.kill();
        lab.peer.again();
    });
}

#[test]
fn restarts_of_the_agent_and_the_peer_stop_no_job_and_lose_no_result() {
    let mut lab = Servers::start(1, "");
    let id = waiting_job(&lab, "");
    assert!(lab.agents[0].terminate().success());
    launch(&mut lab.agents[0], &[]);
    lab.peer.kill();
    lab.peer.again();
    assert_eq!(cli(&lab.peer.state, &["exec", &id, "--", "cat", "out"]).ok().out, "before\n");
    lab.agents[0].kill();
    lab.peer.kill();
    ends_whole_in_its_first_attempt(&mut lab, &id, |lab| lab.peer.again());
}

#[test]
fn a_job_that_can_run_nowhere_else_outlasts_its_grace_period_without_its_peer() {
    let mut lab = Servers::start(1, "[jobs]\nextend_grace = true\n[timing]\ngrace = \"10s\"\n");
    let (state, file) = (lab.peer.state.clone(), lab.folder.path().join("beats"));
    let id = submit(&state, &absence::beating(&file, ""));
    absence::extended(&state, 1);
    lab.peer.kill();
    absence::goes_on(&file, 24);
    lab.peer.again();
    cli(&state, &["exec", &id, "--", "true"]).ok();
    runs_as(&state, &id, 1);
}

#[test]
fn a_gang_is_paused_while_its_peer_is_away_and_outlasts_a_restart_of_its_agent() {
    let mut lab = Servers::start(1, absence::SOON);
    absence::a_gang_pauses_and_goes_on(&mut lab.peer, &lab.folder.path().join("beats"), |_| {
        lab.agents[0].kill();
        launch(&mut lab.agents[0], &[]);
    });
}

#[test]
fn a_job_on_a_dead_machine_is_given_up_once_a_machine_or_a_cluster_has_room() {
    let is_replaced = |is_elsewhere: bool| {
        let mut lab = Servers::start(1, absence::SOON);
        let (state, file) = (lab.peer.state.clone(), lab.folder.path().join("beats"));
        let id = submit(&state, &absence::beating(&file, ""));
        absence::goes_on(&file, 1);
        // The job may beat before its peer has heard of its start.
        runs_as(&state, &id, 1);
        lab.agents[0].kill();
        kill_attempts(&lab.agents[0].state);
        node_is(&state, "m0", "down");
        runs_as(&state, &id, 1);
        let other = is_elsewhere
            .then(|| Peer::start(lab.folder.path(), "other", absence::TWO_NODES, Some(&lab.peer)));
        if other.is_none() {
            lab.add();
        }
        assert_eq!(
            of_attempts(&succeeded(&state, &id), "outcome")[0]["value"],
            "its node m0 does not answer"
        );
    };
    std::thread::scope(|scope| {
        scope.spawn(|| is_replaced(true));
        is_replaced(false);
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn five_minutes_without_the_peer_cost_no_attempt() {
    let mut lab = Servers::start(2, absence::DEFAULTS);
    absence::a_reboot_costs_no_attempt(&mut lab.peer, lab.folder.path());
}

#[test]
fn a_clone_of_a_machine_neither_ends_nor_repeats_its_job_and_sends_no_stale_result() {
    let mut lab = Servers::start(1, "");
    let (id, state) = (waiting_job(&lab, ""), lab.peer.state.clone());
    let mut clone = Process::at(lab.folder.path().join("clone"));
    // Temporary files may vanish meanwhile.
    Command::new("cp").arg("-a").args([&lab.agents[0].state, &clone.state]).status().expect("cp runs");
    let copied = rank_folder(&clone.state, &id, 1);
    let mut spec = read_json(&copied.join("spec.json"));
    spec["boot"] = "that of the original".into();
    fs::write(copied.join("spec.json"), spec.to_string()).expect("written");
    launch(&mut clone, &[]);
    until("it is refused", || {
        clone.words().contains("another agent is connected").then_some(()).ok_or(clone.words())
    });

    lab.agents[0].kill();
    until("it takes the job for dead", || fs::metadata(copied.join("ended")).map_err(|e| e.to_string()));
    // This job's end comes in a report that also has the other's.
    succeeded(&state, &submit(&state, "run: 'true'"));
    assert_eq!(job_state(&state, &id), "running");
    ends_whole_in_its_first_attempt(&mut lab, &id, |_| {
        succeeded(&state, &submit(&state, "run: 'true'"));
        clone.kill();
    });
}

#[test]
fn a_job_runs_again_after_its_supervisor_is_killed_and_after_its_machine_dies() {
    let mut lab = Servers::start(1, "");
    let (state, lock) = (lab.peer.state.clone(), lab.folder.path().join("lock"));
    // An attempt fails if an earlier one still runs.
    let run =
        format!("flock -n {} setsid -w sh -c 'echo attempt-$STARLING_EPOCH; sleep 600'", lock.display());
    let id = submit(&state, &json!({ "run": run, "on_lost_contact": { "grace": "10s" } }).to_string());
    let kill_guard = |lab: &Servers, epoch| {
        let pid = read_json(&rank_folder(&lab.agents[0].state, &id, epoch).join("guarded"))["guard"]["pid"]
            .as_i64();
        kill_process(pid.and_then(|pid| Pid::from_raw(pid as i32)).expect("its id"), Signal::KILL)
            .expect("killed");
    };
    said(&state, &id, "attempt-1");
    kill_guard(&lab, 1);
    said(&state, &id, "attempt-2");
    lab.add();
    lab.agents[0].kill();
    kill_guard(&lab, 2);
    said(&state, &id, "attempt-3");
    let job = runs_as(&state, &id, 3);
    let outcomes = of_attempts(&job, "outcome");
    assert_eq!(
        [&outcomes[0]["value"], &outcomes[1]["value"]],
        ["its guard was killed", "its node m0 does not answer"]
    );
    assert_eq!(job["failures"], 0);
}

#[test]
fn a_machine_that_leaves_hands_its_checkpoint_over_and_a_revoked_one_stops_its_job() {
    let mut lab = Servers::start(1, "");
    let state = lab.peer.state.clone();
    let id = submit(&state, &json!({ "run": COUNTER, "checkpoint": "auto" }).to_string());
    said(&state, &id, "saved 1");
    lab.add();
    assert!(cli(&lab.agents[0].state, &["agent", "--leave"]).ok().err.contains("has left"));
    assert!(!lab.agents[0].state.join("trees").exists());
    fs::remove_dir_all(lab.agents[0].state.join("checkpoints")).expect("removed");
    said(&state, &id, "saved 2");
    node_is(&state, "m0", "gone");

    assert!(cli(&state, &["node", "rm", "m1", "--force"]).ok().out.contains("is revoked"));
    until("its agent ends", || lab.agents[1].exit_status().ok_or(String::new()));
    assert!(rank_folder(&lab.agents[1].state, &id, 2).join("ended").exists());
    for agent in &lab.agents {
        let again = cli(&agent.state, &["agent"]);
        assert!(again.code == 5 && again.err.contains("was removed"), "{again:?}");
    }
}

#[test]
fn a_join_that_is_refused_names_the_cause_and_costs_no_token() {
    let (lab, other) = (Servers::start(1, ""), Servers::start(0, ""));
    let (state, folder) = (&lab.peer.state, lab.folder.path());
    let refused = |name: &str, join: &str, cause: &str| {
        let out = cli(&folder.join("new"), &["agent", "--name", name, "--join", join]);
        assert!(out.code != 0 && out.err.contains(cause), "{out:?}");
    };
    let (expired, good, foreign) =
        (token(state, &["--ttl", "1ms"]), token(state, &[]), token(&other.peer.state, &[]));
    let at = good.find('@').expect("an address");
    refused("new", &format!("{}{}", &foreign[..at], &good[at..]), "of another cluster");
    refused("new", &format!("{}x{}", &good[..at - 1], &good[at..]), "does not know this token");
    refused("new", &lab.peer.token_at(&good[at + 1..]), "are for peers");
    refused("new", &expired, "has expired");
    refused("m0", &good, "already has a machine named m0");
    let mut agent = Process::at(folder.join("m1"));
    launch(&mut agent, &["--name", "m1", "--join", &good]);
    node_is(state, "m1", "ready");
    refused("new", &good, "used already");
    assert!(cli(&agent.state, &["agent"]).err.contains("already running"));
}

#[test]
fn a_machine_with_a_full_disk_takes_no_jobs_until_it_has_room() {
    let mut lab = Servers::start(0, "[limits]\ndisk_reserve = \"8Mi\"\n");
    let (state, disk) = (lab.peer.state.clone(), lab.folder.path().join("m0"));
    let Some(_disk) = SmallDisk::mount(&disk, 32) else {
        return eprintln!("not tried: only root may mount a small file system");
    };
    lab.add();
    assert!(fs::write(disk.join("ballast"), vec![1; 32 << 20]).is_err());
    assert_eq!(node_is(&state, "m0", "unavailable")["reason"], "its disk is full");
    let id = submit(&state, "run: 'true'");
    fs::remove_file(disk.join("ballast")).expect("removed");
    assert_eq!(of_attempts(&succeeded(&state, &id), "outcome"), [exited(0)]);
    lab.agents.clear();
}
