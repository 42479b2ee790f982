//! What a training job finds around it: the same paths in every attempt, a download cache, and a copy of its folder.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::as_user::add_user;
use super::harness::{cli, command_of, starling_exe, submit, succeeded, until};
use super::mesh::{PeerProcess, Plan};
use super::podman::NOBODY;
use super::round_trip::{cli_at, text};

const WORKDIR: &str = "/starling/attempt/run";
const CHANGING: &str = "change with each attempt";

struct Site {
    peer: PeerProcess,
    top: TempDir,
}

impl Site {
    fn start(user: Option<u32>, tables: &str) -> Self {
        let top = tempfile::tempdir().expect("a folder");
        chown(top.path(), user, user).expect("the peer's");
        fs::set_permissions(top.path(), fs::Permissions::from_mode(0o755)).expect("permissions");
        // The build's folder may be closed to other users.
        let binary = top.path().join("starling");
        if fs::hard_link(starling_exe(), &binary).is_err() {
            assert!(
                command_of(Path::new("cp")).arg(starling_exe()).arg(&binary).status().expect("cp").success()
            );
        }
        let plan = Plan { tables: tables.into(), binary, user, ..Plan::new("alpha") };
        Self { peer: PeerProcess::start(top.path(), plan, None), top }
    }

    /// Runs a job to its success, and returns its log.
    fn run(&self, spec: &Value) -> String {
        let id = submit(&self.peer.state, &spec.to_string());
        succeeded(&self.peer.state, &id);
        self.log(&id)
    }

    fn log(&self, id: &str) -> String {
        let logs = cli(&self.peer.state, &["logs", id]);
        logs.out + &logs.err
    }

    fn separate_tenants(&self) {
        add_user(&self.peer, "ada", "admin", &[]);
        until("the backend knows of the user", || {
            let said = self.finding("isolation");
            if said.contains("tenant") { Ok(()) } else { Err(said) }
        });
    }

    fn finding(&self, about: &str) -> String {
        let doctor = self.peer.get("/v1/doctor");
        let mut findings = doctor["findings"].as_array().into_iter().flatten();
        findings.find(|finding| finding["about"] == about).expect("a finding").to_string()
    }
}

/// This user, and an ordinary one if this is root.
fn peer_users() -> impl Iterator<Item = Option<u32>> {
    [None].into_iter().chain(rustix::process::geteuid().is_root().then_some(Some(NOBODY)))
}

#[test]
fn a_jobs_folders_have_the_paths_that_they_have_in_a_pod() {
    let run = r#"set -e; echo "$(pwd -P) $(realpath "$CHECKPOINT_PATH")"; echo a >"$CHECKPOINT_PATH/a"
        [ . -ef "$STARLING_HOST_WORKDIR" ]; [ ! -w .. ]; [ ! -e "$STATE/identity" ]; "$STARLING_BIN" checkpoint commit"#;
    for user in peer_users() {
        let site = Site::start(user, "");
        let check = |checkpoint: &str, mounts: Value, expected: &str| {
            let env = json!({ "STATE": site.peer.state });
            let log =
                site.run(&json!({ "run": run, "checkpoint": checkpoint, "mounts": mounts, "env": env }));
            assert!(
                log.contains(&format!("{WORKDIR} {expected}\n")) && !log.contains(CHANGING),
                "{user:?}: {log}"
            );
        };
        check("auto", json!([]), "/starling/checkpoints/job/checkpoint");
        check("./results", json!([{ "at": "/starling-test" }]), "/starling/attempt/run/results");
        site.separate_tenants();
        check("./results", json!([]), "/starling/attempt/run/results");
        assert!(site.finding("paths").contains(WORKDIR));
    }
}

#[test]
fn without_mounts_the_job_runs_and_its_log_and_doctor_say_why() {
    for (tables, cause) in [
        ("[isolation]\nmode = 'off'\n", "isolation.mode"),
        ("[jobs]\nstable_paths = false\n", "jobs.stable_paths"),
    ] {
        let site = Site::start(None, tables);
        for said in [site.run(&json!({ "run": "pwd -P", "checkpoint": "auto" })), site.finding("paths")] {
            assert!(said.contains(CHANGING) && said.contains(cause) && !said.contains(WORKDIR), "{said}");
        }
    }
}

#[test]
fn a_tenants_cache_lasts_and_is_evicted_only_when_no_job_has_it() {
    let site = Site::start(None, "[jobs]\ncache_bytes = '1MiB'\n");
    site.separate_tenants();
    let job = |tenant: &str, run: &str| json!({ "tenant": tenant, "run": format!("set -eu; {run}") });
    let first = site.run(&job("a", "echo >$HF_HOME/model; echo >$UV_CACHE_DIR/wheel; echo $HF_HOME"));
    let cache = PathBuf::from(first.lines().next().expect("a line"));
    site.run(&job("b", &format!("[ ! -e $HF_HOME/model ]; [ ! -e {} ]", cache.display())));

    let reader = job("a", "echo ready; until [ -e $HF_HOME/go ]; do [ -e $HF_HOME/model ]; sleep 0.1; done");
    let reader = submit(&site.peer.state, &reader.to_string());
    until("the reader runs", || site.log(&reader).contains("ready").then_some(()).ok_or_else(String::new));
    site.run(&job("a", "head -c 2000000 /dev/urandom >$HF_HOME/large"));
    let next = site.peer.state.join("job-cache/a/huggingface.2");
    until("the full cache is replaced", || next.exists().then_some(()).ok_or_else(String::new));
    site.run(&job("a", "[ ! -e $HF_HOME/model ]; [ -e $UV_CACHE_DIR/wheel ]"));
    fs::write(cache.join("go"), "").expect("the reader still has its cache");
    succeeded(&site.peer.state, &reader);
    until("the full cache is removed", || (!cache.exists()).then_some(()).ok_or_else(String::new));
}

#[test]
fn a_task_runs_in_a_copy_and_keeps_its_bucket() {
    let site = Site::start(None, "");
    let folder = site.top.path().join("project");
    fs::create_dir_all(folder.join("out")).expect("a folder");
    fs::write(folder.join("out/step"), "0").expect("a file");
    let submit = |file: &str, flags: &[&str]| {
        fs::write(folder.join("task.yaml"), file).expect("a file");
        cli_at(&folder, &site.peer.state, &[&["submit", "--wait", "task.yaml"], flags].concat()).ok();
    };
    let task = "workdir: .\nresources: {cpus: 1+}\nrun: rm -r out";
    for file in [task, "workdir: .\nsetup: 'true'\nrun: rm -r out"] {
        submit(file, &[]);
        assert_eq!(text(&folder.join("out/step")), "0", "{file}");
    }
    // The second attempt must get the first one's file, and not the dataset's.
    cli_at(&folder, &site.peer.state, &["data", "put", "saves", "out"]).ok();
    submit(
        "resources: {job_recovery: {max_restarts_on_errors: 1}}\nfile_mounts: {~/saves: {name: saves}}\n\
         run: grep 1 ~/saves/step || { sed -i s/0/1/ ~/saves/step; exit 1; }",
        &[],
    );
    submit(task, &["--no-upload"]);
    assert!(!folder.join("out").exists());
}
