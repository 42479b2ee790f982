//! What an attempt's files are worth after a restart of its machine. Another boot id in the attempt's spec stands for
//! the restart, and emptied files for the writes that a power cut loses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};
use starling::backends::conformance::{key, script, start};
use starling::backends::local::files::{AttemptDir, write_json};
use starling::backends::local::processes;
use starling_harness::agents::{Servers, launch};
use starling_harness::peers::Peer;
use starling_harness::resuming::said;
use starling_harness::round_trip::{cli_at, fetch, settled, submit_file, text};
use starling_harness::{cli, of_attempts, until};

use crate::machine::{Machine, STARLING};

/// The first attempt commits step 1, and then saves step 2 without a commit. Its last save is that on SIGTERM.
const JOB: &str = "if [ -e saves/step ]; then cp saves/step resumed; exit; fi
    mkdir saves; echo 1 >saves/step; $STARLING_BIN checkpoint commit --wait
    echo 2 >saves/step; echo part >part; echo whole >spared
    trap 'echo 3 >saves/step; exit' TERM; echo waits; while :; do sleep 0.05; done";

/// The machine of a peer that runs its own jobs, or that of an agent.
enum Site {
    Local(Peer, tempfile::TempDir),
    Agent(Servers),
}

impl Site {
    fn local() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        Self::Local(Peer::start(folder.path(), "lab", "", None), folder)
    }

    fn agent() -> Self {
        Self::Agent(Servers::start(1, ""))
    }

    /// The user's folder, and the peer's state folder.
    fn user(&self) -> (&Path, &Path) {
        match self {
            Self::Local(peer, folder) => (folder.path(), &peer.state),
            Self::Agent(lab) => (lab.folder.path(), &lab.peer.state),
        }
    }

    /// The job's first attempt has a folder in `attempts`, `work` and `checkpoints`.
    fn folder(&self, kind: &str, id: &str) -> PathBuf {
        match self {
            Self::Local(peer, _) => peer.state.join(format!("{kind}/{id}-1")),
            Self::Agent(lab) => lab.agents[0].state.join(format!("{kind}/{id}-1000000")),
        }
    }

    fn submit(&self, run: &str, mut spec: Value) -> String {
        let (laptop, state) = self.user();
        spec["workdir"] = ".".into();
        spec["run"] = run.into();
        spec["on_lost_contact"] = json!({ "grace": "10s" });
        let id = submit_file(&laptop.join("project"), state, "job.yaml", &spec.to_string());
        said(state, &id, "waits");
        id
    }

    /// Kills the peer or agent, has `stop` end the first attempt, empties these files of it, and starts again.
    fn restart(&mut self, id: &str, stop: impl FnOnce(&AttemptDir), emptied: &[&str]) {
        match self {
            Self::Local(peer, _) => peer.kill(),
            Self::Agent(lab) => lab.agents[0].kill(),
        }
        let dir = AttemptDir::new(self.folder("attempts", id));
        stop(&dir);
        until("the guard is gone", || match starling_supervisor::guard::reaper::is_running(&dir) {
            Ok(false) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let mut spec = dir.spec().expect("a spec");
        spec.boot = "an earlier one".into();
        write_json(&dir.file("spec.json"), &spec).expect("written");
        for file in ["code.manifest", "files/job.yaml"].iter().chain(emptied) {
            fs::write(self.folder("work", id).join(file), "").expect("emptied");
        }
        match self {
            Self::Local(peer, _) => peer.again(),
            Self::Agent(lab) => launch(&mut lab.agents[0], &[]),
        }
    }

    /// The files at the top of the job's result, once that is complete.
    fn result(&self, id: &str) -> Vec<String> {
        let (laptop, state) = self.user();
        let job = settled(state, id);
        assert_eq!(job["result"], "complete", "{job:#}");
        let entries = fs::read_dir(fetch(laptop, state, id)).expect("a folder").flatten();
        let files = entries.filter(|entry| entry.path().is_file());
        let mut files: Vec<_> =
            files.map(|file| format!("{}={}", file.file_name().display(), text(&file.path()))).collect();
        files.sort();
        files
    }
}

fn signal_guard(signal: Signal) -> impl FnOnce(&AttemptDir) {
    move |dir| processes::signal(dir.guarded().expect("reads").expect("is there").guard, signal)
}

fn a_power_cut_loses_what_a_lost_cluster_does(mut site: Site) {
    let id = site.submit(JOB, json!({ "checkpoint": "./saves" }));
    site.restart(&id, signal_guard(Signal::KILL), &["files/part", "files/saves/step"]);
    assert_eq!(site.result(&id), ["resumed=1"]);

    let (laptop, state) = site.user();
    let shown = cli(state, &["job", "show", &id]).ok().out;
    assert!(shown.contains("--unsynced"), "{shown}");
    let got = cli_at(laptop, state, &["get", &id, "left", "--unsynced"]);
    assert_eq!(got.code, 7, "{got:?}");
    assert!(got.out.contains("possibly damaged"), "{got:?}");
    let left = laptop.join("left/attempt-1/files");
    assert_eq!(["part", "spared"].map(|name| text(&left.join(name))), ["", "whole"]);
    assert!(!laptop.join("left/attempt-2").exists());
}

#[test]
fn a_power_cut_at_the_peer_loses_what_a_lost_cluster_does() {
    a_power_cut_loses_what_a_lost_cluster_does(Site::local());
}

#[test]
fn a_power_cut_at_an_agent_loses_what_a_lost_cluster_does() {
    a_power_cut_loses_what_a_lost_cluster_does(Site::agent());
}

/// Only the code, which nobody syncs, is emptied.
fn a_shutdown_loses_nothing(mut site: Site) {
    let id = site.submit(JOB, json!({ "checkpoint": "./saves" }));
    site.restart(&id, signal_guard(Signal::TERM), &[]);
    assert_eq!(site.result(&id), ["part=part", "resumed=3", "spared=whole"]);
    let (laptop, state) = site.user();
    assert_eq!(cli_at(laptop, state, &["get", &id, "--unsynced"]).code, 3);
}

#[test]
fn a_shutdown_of_the_peers_machine_loses_nothing() {
    a_shutdown_loses_nothing(Site::local());
}

#[test]
fn a_shutdown_of_an_agents_machine_loses_nothing() {
    a_shutdown_loses_nothing(Site::agent());
}

#[test]
fn a_success_outlasts_a_power_cut_unless_an_older_supervisor_ran_it() {
    let mut site = Site::local();
    for has_note in [true, false] {
        let go = site.user().0.join(format!("go-{has_note}"));
        let run = format!("echo waits; until [ -e {} ]; do sleep 0.05; done; echo done >out", go.display());
        let id = site.submit(&run, json!({}));
        let finish = |dir: &AttemptDir| {
            fs::write(&go, "").expect("written");
            until("it ends", || dir.ended().ok().flatten().ok_or(String::new()));
            if !has_note {
                fs::remove_file(dir.file("synced")).expect("removed");
            }
        };
        site.restart(&id, finish, &[]);
        if has_note {
            assert_eq!(site.result(&id), ["out=done"]);
            continue;
        }
        let job = settled(site.user().1, &id);
        assert_eq!((&job["result"], of_attempts(&job, "epoch").len()), (&json!("incomplete"), 1), "{job:#}");
        assert!(job["result_problem"].to_string().contains("--unsynced"), "{job:#}");
    }
}

/// That is why nothing in a pod's `emptyDir` needs a sync.
#[tokio::test]
async fn a_pods_guard_that_finds_its_folder_again_runs_and_reports_nothing() {
    let (machine, mut ear) = Machine::adopted().await;
    let runs = machine.path("runs");
    let mut job = script(&format!("echo ran >>{}", runs.display()));
    job.on_lost_contact.grace = None;
    machine.go(start(key(1), job)).await;
    ear.ended(key(1)).await;
    let (secret, volume) = (machine.attempt(key(1)), machine.path("volume"));
    fs::create_dir(&volume).expect("a folder");
    let start_pod = || {
        let status =
            Command::new(STARLING).arg("guard").arg(&volume).arg("--pod").arg(secret.path()).status();
        assert!(status.expect("it runs").success());
    };
    start_pod();
    // The node has failed under the job.
    fs::remove_file(volume.join("attempt/ended")).expect("it had ended");
    start_pod();
    assert_eq!(text(&runs), "ran\nran");
    assert!(!volume.join("attempt/ended").exists());
}
