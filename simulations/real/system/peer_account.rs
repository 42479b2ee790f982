//! In a mesh with users, jobs that run as the peer's user cannot read that account's files, wherever those lie.
//!
//! Each test has mounts of its own, because jobs never see /tmp, and only root can lay out the system's folders.

use std::os::unix::process::CommandExt;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};

use super::as_user::add_user;
use super::harness::{cli, command_of, starling_exe, submit, succeeded, until};
use super::mesh::{PeerProcess, Plan};
use super::podman::NOBODY;

/// `own` makes a private file of the peer's account, and `public` one that everybody can read.
const TOOLS: &str = r#"set -e; umask 022
    public() { mkdir -p "${1%/*}"; echo text >"$1"; }
    own() { public "$1"; chown $PEER "$1"; chmod 600 "$1"; }
"#;

const MACHINE: &str = "
    mount --make-rprivate /; for at in /media /usr/src /var/log; do mount -t tmpfs -o mode=755 none $at; done
    : >/media/starling; mount --bind $0 /media/starling
    own /media/second-peer/ca.key; own /var/log/key; own /usr/src/key; own /usr/src/deep/er/still/key
    public /usr/src/group-key; chgrp $PEER /usr/src/group-key; chmod 640 /usr/src/group-key
    public /usr/src/deep/er/still/module.py
    own /media/disk/opened/file; ln -s disk/opened /media/opened
    own /media/disk/set/file; ln -s disk/set /media/set
    mkdir -p /media/venv/bin; ln -s /bin/sh /media/venv/bin/python; ln -s /media/venv /usr/src/current
    install -d -o $PEER /media/peers /media/backups /media/shared /usr/src/writable";

const PRIVATE: &str =
    "/media/second-peer/ca.key /var/log/key /usr/src/key /usr/src/group-key /usr/src/deep/er/still/key";
const OPEN: &str = "/etc/passwd /usr/src/deep/er/still/module.py /media/opened/file /media/set/file";

fn as_root(script: &str) {
    let mut shell = command_of(Path::new("sh"));
    shell.env("PEER", NOBODY.to_string());
    let done = shell.arg("-c").arg([TOOLS, script].concat()).arg(starling_exe()).output().expect("a shell");
    assert!(done.status.success(), "{done:?}");
}

struct Machine(PeerProcess);

impl Machine {
    fn start(isolation: &str) -> Option<Self> {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNS) {
            println!("not tried: the files of the peer's account: the test cannot mount: {error}");
            return None;
        }
        as_root(MACHINE);
        let tables = format!(
            "[[datasets]]\nname = 'set'\nsize = '1K'\npath = '/media/set'\n\
             [isolation]\n{isolation}\npaths = '/media/shared'\nread_only_paths = '/media/opened'\n"
        );
        let plan =
            Plan { tables, binary: "/media/starling".into(), user: Some(NOBODY), ..Plan::new("alpha") };
        Some(Self(PeerProcess::start(Path::new("/media/peers"), plan, None)))
    }

    fn until_says(&self, route: &str, part: &str) {
        until(part, || {
            let said = self.0.get(route).to_string();
            if said.contains(part) { Ok(()) } else { Err(said) }
        });
    }

    /// Submits a job that runs `first`, and then prints those of the files that it can read.
    fn submit(&self, first: &str, files: &str) -> String {
        let run = format!(
            "{first}; for file in {files}; do if cat $file >/dev/null 2>&1; then echo $file; fi; done"
        );
        submit(
            &self.0.state,
            &json!({ "tenant": "a", "run": run, "data": "set", "checkpoint": "auto" }).to_string(),
        )
    }

    /// The same for a job that waits until its file in /media/shared is removed. It lists a folder of modules, as Python does.
    fn start_waiting(&self, name: &str, files: &str) -> String {
        let sign = format!("/media/shared/{name}");
        let first = format!(
            "ls /usr/src/deep/er/still >/dev/null && : >{sign}; while [ -e {sign} ]; do sleep 0.02; done"
        );
        let id = self.submit(&first, files);
        until("it runs", || Path::new(&sign).metadata().map_err(|error| error.to_string()));
        id
    }

    fn read_by(&self, id: &str) -> String {
        succeeded(&self.0.state, id);
        let log = cli(&self.0.state, &["logs", id]).out;
        log.lines().filter(|line| line.starts_with('/')).collect::<Vec<_>>().join(" ")
    }

    /// Takes a backup as the peer's user, and returns why it is exposed.
    fn back_up(&self, folder: &str) -> Option<String> {
        let mut command = command_of(Path::new("/media/starling"));
        command.uid(NOBODY).gid(NOBODY).current_dir("/").arg("--state").arg(&self.0.state);
        let done = command.args(["mesh", "backup", "--json", folder]).output().expect("it starts");
        let answer: Value = serde_json::from_slice(&done.stdout).expect("JSON");
        let exposed = answer["exposed"].as_str().map(str::to_owned);
        let is_warned = String::from_utf8_lossy(&done.stderr).contains("warning");
        assert!(done.status.success() && is_warned == exposed.is_some(), "{done:?}");
        exposed
    }
}

fn jobs_do_not_inherit_the_account(method: &str) {
    let Some(machine) = Machine::start(&format!("method = '{method}'")) else { return };
    if machine.0.words().contains("jobs are not isolated") {
        return println!("not tried: the files of the peer's account: this kernel lacks {method}");
    }
    let all = format!("{PRIVATE} {OPEN}");
    assert_eq!(machine.read_by(&machine.submit(":", &all)), all);
    assert_eq!(machine.back_up("/media/backups/mesh"), None);
    let backup = "/media/backups/mesh/*/*";
    assert_ne!(machine.read_by(&machine.submit(":", backup)), "");

    let earlier = machine.start_waiting("earlier", backup);
    add_user(&machine.0, "ada", "member", &["a"]);
    machine.until_says("/v1/doctor", &format!("less isolation ({earlier:.8})"));
    assert!(machine.back_up("/media/backups/mesh").is_some_and(|why| why.contains(&earlier[..8])));
    as_root("rm /media/shared/earlier");
    assert_ne!(machine.read_by(&earlier), "");

    machine.until_says("/v1/doctor", "/usr/src/writable");
    until("the whole system has been searched", || {
        let said = machine.0.get("/v1/doctor").to_string();
        if said.contains("still searching") { Err(said) } else { Ok(()) }
    });
    // Neither a file that is newer than that search, nor one that is newer than the job.
    as_root("own /usr/src/new-key");
    let late = "/usr/src/new-key /media/late/key /usr/src/writable/key";
    let id = machine.start_waiting("later", &format!("/usr/src/current/none {all} {backup} {late}"));
    as_root("own /media/late/key; own /usr/src/writable/key; install -d -o $PEER -m 700 /usr/src/late");
    assert_eq!(machine.back_up("/media/backups/mesh"), None);
    assert_eq!(
        machine.back_up("/usr/src/late/mesh").as_deref(),
        Some("running jobs see what is new in /usr")
    );
    as_root("rm /media/shared/later");
    assert_eq!(machine.read_by(&id), OPEN);
    let log = cli(&machine.0.state, &["logs", &id]).out;
    assert!(
        log.contains("job isolation hides the host's /media/venv, /media/second-peer, /var/log,"),
        "{log}"
    );

    let exposed = machine.back_up("/media/shared/mesh");
    assert_eq!(exposed.as_deref(), Some("isolation.paths opens /media/shared to them"));
    let inside = json!({ "tenant": "a", "run": "true", "workdir": "/media/backups/mesh" });
    let id = submit(&machine.0.state, &inside.to_string());
    machine.until_says(&format!("/v1/jobs/{id}"), "hides the working directory");
    let id =
        submit(&machine.0.state, &json!({ "tenant": "a", "run": ["/media/venv/bin/python"] }).to_string());
    machine.until_says(&format!("/v1/jobs/{id}"), "job isolation hides the host's /media/venv");
}

#[test]
fn namespaces_hide_it() {
    jobs_do_not_inherit_the_account("namespaces");
}

#[test]
fn landlock_hides_it() {
    jobs_do_not_inherit_the_account("landlock");
}

#[test]
fn without_isolation_doctor_and_a_backup_say_that_it_is_exposed() {
    let Some(machine) = Machine::start("mode = 'off'") else { return };
    add_user(&machine.0, "ada", "member", &["a"]);
    machine.until_says("/v1/doctor", "such as SSH keys and backups");
    assert!(machine.back_up("/media/backups/mesh").is_some_and(|why| why.contains("does not keep them")));
    assert_eq!(machine.read_by(&machine.submit(":", PRIVATE)), PRIVATE);
}
