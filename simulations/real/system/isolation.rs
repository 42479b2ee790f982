//! Jobs try to reach their own peer and another tenant's job, under each way of confining them.
//!
//! The same attempts all succeed with isolation off, which shows that a refusal is not just a mistake in the script.

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use starling::backends::local::processes;
use tempfile::TempDir;

use super::as_user::add_user;
use super::harness::inside::Entered;
use super::harness::{cli, command_of, ended, in_state, of_attempts, starling_exe, submit, succeeded, until};
use super::mesh::{PeerProcess, Plan};
use super::podman::{IMAGE, NOBODY, Podman};
use super::round_trip::{fetch, text};

/// Prints the name of each attempt that succeeds.
const CAN: &str = r#"can() { if (eval "$2") >/dev/null 2>&1; then echo "$1"; fi; }"#;

const AT_THE_PEER: &str = r#"
can read-key 'cat $STATE/identity/peer.key'
can write-state 'echo >$STATE/new'
can read-spec 'cat $STATE/attempts/$STARLING_JOB_ID-1/spec.json'
can write-stop ': >>$STATE/attempts/$STARLING_JOB_ID-1/stop.tmp'
can link-key 'ln $STATE/identity/peer.key key'
can read-config 'cat $STATE.toml'
can read-credentials 'cat $TOP/auth.json'
can administer '$STARLING_BIN --state $STATE jobs'
can peer-environment 'cat /proc/$PEER/environ'
can peer-root 'cat /proc/$PEER/root$STATE/identity/peer.key'
can guard-memory ': </proc/$GUARD/mem'
can unmount 'unshare -m sh -c "umount -l $STATE; cat $STATE/identity/peer.key" || unshare -rm sh -c "umount -l $STATE; cat $STATE/identity/peer.key" || cat $STATE/identity/peer.key'
"#;

const AT_A_TENANT: &str = r#"
can signal-peer 'kill -0 $PEER'
can signal-guard 'kill -0 $GUARD'
can signal-job 'kill -0 $OTHER'
can job-environment 'cat /proc/$OTHER/environ'
can job-folder 'cat $STATE/attempts/$OTHER_JOB-1/run/mine'
can job-log 'cat $STATE/attempts/$OTHER_JOB-1/logs/rank-0.out'
can job-home 'cat $OTHER_HOME/mine'
can job-tmp 'cat $OTHER_TMP/mine-$OTHER_JOB'
can job-share 'cat $TOP/tenants/b/mine'
can change-binary '[ -w $STARLING_BIN ]'
can runtime-socket '[ -S $TOP/docker.sock ] && [ -w $TOP/docker.sock ]'
"#;

/// A peer with a folder that jobs could reach if nothing kept them out.
struct Site {
    peer: PeerProcess,
    _runtime: UnixListener,
    _tools: TempDir,
    top: TempDir,
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// An ordinary user for the peer: this one, unless that is root.
fn ordinary() -> Option<u32> {
    is_root().then_some(NOBODY)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("permissions");
}

impl Site {
    fn start(user: Option<u32>, keys: &str) -> Self {
        // An ordinary user's home is the state folder, as with the Debian package.
        let home = if user == ordinary() { "peers/alpha" } else { "home" };
        let [top, tools] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let (at, binary) = (top.path().display(), tools.path().join("starling"));
        // The build's folder may be closed to other users. A link keeps its owner, so the peer may not own the binary.
        fs::hard_link(starling_exe(), &binary)
            .or_else(|_| fs::copy(starling_exe(), &binary).map(drop))
            .expect("a binary");
        let launcher = tools.path().join("launch");
        let script = format!(
            "#!/bin/sh\nexport HOME={at}/{home} DOCKER_HOST=unix://{at}/docker.sock\nexec {} \"$@\"\n",
            binary.display()
        );
        // A file that this process wrote could be open in another test's child, and so refuse to run.
        let write = command_of(Path::new("sh"))
            .args(["-c", r#"printf %s "$1" >"$0""#])
            .arg(&launcher)
            .arg(script)
            .status();
        assert!(write.expect("a shell").success());
        let runtime = UnixListener::bind(top.path().join("docker.sock")).expect("a socket");
        fs::write(top.path().join("auth.json"), "{}").expect("written");
        for name in ["peers", "home", "tenants", "shared"] {
            fs::create_dir(top.path().join(name)).expect("a folder");
        }
        for name in ["", "peers", "home", "tenants", "shared", "auth.json", "docker.sock"] {
            chown(top.path().join(name), user, user).expect("the peer's");
        }
        chown(tools.path(), user, user).expect("the peer's");
        [tools.path(), top.path(), &launcher].into_iter().for_each(|path| set_mode(path, 0o755));
        set_mode(&top.path().join("shared"), 0o777);
        let tables = format!(
            "[[nodes]]\nname = \"second\"\ngpu = \"A100-80G\"\ngpus = 4\n[node_cache]\npath = \"{at}/cache\"\n\
             [registries]\nauth_file = \"{at}/auth.json\"\n{keys}\npaths = [\"{at}\", \"{at}/tenants/{{tenant}}\"]\n"
        );
        let plan = Plan { tables, binary: launcher, user, ..Plan::new("alpha") };
        Self {
            peer: PeerProcess::start(&top.path().join("peers"), plan, None),
            _runtime: runtime,
            _tools: tools,
            top,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.path().join(name)
    }

    fn submit(&self, tenant: &str, script: &str, more: Value) -> String {
        let mut spec = json!({ "tenant": tenant, "run": script, "resources": { "cpus": 1, "memory": "1G" } });
        spec.as_object_mut().expect("an object").extend(more.as_object().cloned().unwrap_or_default());
        spec["env"]["TOP"] = json!(self.top.path());
        spec["env"]["STATE"] = json!(self.peer.state);
        submit(&self.peer.state, &spec.to_string())
    }

    fn log(&self, id: &str) -> String {
        cli(&self.peer.state, &["logs", id]).out
    }

    fn finding(&self) -> Value {
        let doctor = self.peer.get("/v1/doctor");
        let found =
            doctor["findings"].as_array().and_then(|all| all.iter().find(|f| f["about"] == "isolation"));
        found.expect("a finding about isolation").clone()
    }

    /// Which of the attempts succeed for a job of tenant `a`, while one of tenant `b` runs.
    fn successes(&self, attempts: &str) -> Vec<String> {
        self.successes_with(attempts, json!([]))
    }

    /// The same for a job with these mounts.
    fn successes_with(&self, attempts: &str, mounts: Value) -> Vec<String> {
        let script = "T=${TMPDIR:-/tmp}; mkdir -p $TOP/tenants/b
            for file in mine $HOME/mine $T/mine-$STARLING_JOB_ID $TOP/tenants/b/mine; do echo b >$file; done
            trap 'rm $T/mine-$STARLING_JOB_ID; exit' TERM; echo $HOME $T ready; sleep 600 & wait";
        let other = self.submit("b", script, json!({}));
        let said = until("the other job runs", || {
            Some(self.log(&other)).filter(|l| l.contains("ready")).ok_or(String::new())
        });
        let guard = self.guard_of(&other);
        let shell =
            processes::descendants(guard).into_iter().find(|p| p.id.pid == p.group).expect("its shell");
        let places: Vec<&str> = said.split(' ').collect();
        let env = json!({
            "PEER": self.peer.id().to_string(), "GUARD": guard.to_string(), "OTHER": shell.id.pid.to_string(),
            "OTHER_JOB": other, "OTHER_HOME": places[0], "OTHER_TMP": places[1],
        });
        let id = self.submit("a", &format!("{CAN}{attempts}"), json!({ "env": env, "mounts": mounts }));
        succeeded(&self.peer.state, &id);
        cli(&self.peer.state, &["cancel", &other]).ok();
        in_state(&self.peer.state, &other, &["cancelled"]);
        self.log(&id).lines().map(str::to_owned).collect()
    }

    /// Checkpoints, datasets, outputs, the warning command and exit statuses work as without isolation.
    fn jobs_still_work(&self, warning_may_signal: bool) {
        let state = &self.peer.state;
        fs::write(self.path("shared/text"), "stored\n").expect("written");
        cli(state, &["data", "put", "set", &self.path("shared").display().to_string(), "--tenant", "a"]).ok();
        let script = "set -e; cat $STARLING_DATA/text >out; echo 1 >$CHECKPOINT_PATH/step
            if (chmod u+w $STARLING_DATA/text; echo >>$STARLING_DATA/text) 2>/dev/null; then exit 1; fi
            $STARLING_BIN checkpoint commit --wait >/dev/null; mktemp >/dev/null; : >$HOME/new
            case $STARLING_DATA in $TOP/cache/*) ;; *) exit 2;; esac
            for fd in /proc/self/fd/*; do if cat $fd/../../peers/alpha/identity/peer.key 2>/dev/null; then exit 3; fi; done
            echo done >/dev/stdout; ln -sf $STATE/identity/peer.key key";
        let more = json!({ "data": "set", "checkpoint": "auto", "outputs": ["out", "key"] });
        let id = self.submit("a", script, more);
        succeeded(state, &id);
        // Under Landlock, the log also says that the paths change.
        let log = self.log(&id);
        assert!(log.lines().filter(|line| !line.contains("\"landlock\"")).eq(["done"]), "{log}");
        let laptop = tempfile::tempdir().expect("a folder");
        until("the outputs are stored", || {
            Some(()).filter(|()| !ended(state, &id)["files"]["outputs"].is_null()).ok_or(String::new())
        });
        let results = fetch(laptop.path(), state, &id);
        assert!(text(&results.join("out")) == "stored" && !results.join("key").exists());

        let command = format!(
            "{CAN}; can read-key 'cat $STATE/identity/peer.key' >told; kill -USR2 $STARLING_PID && echo signalled >>told; mv told warned"
        );
        let script = "trap : USR1 USR2; (setsid sleep 600 &); echo ready; until [ -e warned ]; do sleep 0.02; done; cat warned";
        let id = self.submit("a", script, json!({ "warn": { "signal": "USR1", "command": command } }));
        until("it is ready", || Some(()).filter(|()| self.log(&id) == "ready\n").ok_or(self.log(&id)));
        cli(state, &["cancel", &id]).ok();
        in_state(state, &id, &["cancelled"]);
        let expected = if warning_may_signal { "signalled\n" } else { "" };
        let log = self.log(&id).replace("User defined signal 1\n", "");
        assert_eq!(log, format!("ready\n{expected}"));

        let id = self.submit("a", "kill -TERM $$", json!({}));
        assert_eq!(of_attempts(&ended(state, &id), "outcome")[0], json!({ "kind": "signaled", "value": 15 }));
    }

    fn a_gang_shares_its_sandbox_and_ends_with_its_guard(&self) {
        let script =
            "echo $$ >/dev/shm/$RANK; echo >/tmp/$RANK; (setsid sleep 600 &); echo 1 >$CHECKPOINT_PATH/$RANK
            until [ -s /dev/shm/$((1 - RANK)) ] && [ -e /tmp/$((1 - RANK)) ]; do sleep 0.02; done
            kill -0 $(cat /dev/shm/$((1 - RANK))) && echo met; exec sleep 600";
        let more = json!({ "nodes": 2, "resources": { "gpus": 4 }, "checkpoint": { "path": "auto", "every": "1s" } });
        let id = self.submit("a", script, more);
        until("both ranks have met, and the watcher has taken a snapshot", || {
            let (log, job) = (self.log(&id), self.peer.get(&format!("/v1/jobs/{id}")));
            let is_saved = job["files"]["checkpoints"]["kept"].as_array().is_some_and(|all| !all.is_empty());
            if log.matches("met").count() == 2 && is_saved {
                Ok(())
            } else {
                Err(format!("{log} {}", job["files"]))
            }
        });
        let guard = processes::read(self.guard_of(&id)).expect("its guard").id;
        let tree = processes::descendants(guard.pid);
        assert!(tree.len() >= 6, "process 1, the watcher, two ranks and their daemons: {tree:?}");
        processes::signal(guard, rustix::process::Signal::KILL);
        until("its end is reported", || {
            let job = self.peer.get(&format!("/v1/jobs/{id}")).to_string();
            if job.contains("its guard was killed") { Ok(()) } else { Err(job) }
        });
        assert!(tree.iter().all(|old| processes::read(old.id.pid).is_none_or(|now| now.id != old.id)));
        cli(&self.peer.state, &["cancel", &id]).ok();
        ended(&self.peer.state, &id);
    }

    fn guard_of(&self, id: &str) -> i32 {
        let guarded = fs::read(self.peer.state.join(format!("attempts/{id}-1/guarded"))).expect("a guard");
        serde_json::from_slice::<Value>(&guarded).expect("JSON")["guard"]["pid"].as_i64().expect("a pid")
            as i32
    }

    /// The peer reads outputs for a job, with more rights than the job has.
    fn collects_nothing_of(&self, files: &[&str]) {
        let more = json!({ "workdir": self.top.path(), "outputs": ([files, &["shared/result"]].concat()) });
        let id = self.submit("a", "rm -f shared/result; echo mine >shared/result", more);
        succeeded(&self.peer.state, &id);
        let stored = until("the outputs are stored", || {
            Some(ended(&self.peer.state, &id)["files"]["outputs"].clone())
                .filter(|o| !o.is_null())
                .ok_or(String::new())
        });
        let laptop = tempfile::tempdir().expect("a folder");
        let results = fetch(laptop.path(), &self.peer.state, &id);
        assert_eq!(text(&results.join("shared/result")), "mine");
        assert!(files.iter().all(|file| !results.join(file).exists()), "{stored}");
        fs::remove_file(self.path("shared/result")).expect("removed");
    }
}

fn names(attempts: &str) -> Vec<&str> {
    attempts.lines().filter_map(|line| line.split(' ').nth(1)).collect()
}

/// What only root could do to the kernel. These only look at permissions.
fn at_the_kernel() -> String {
    let is_disk = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_block_device());
    let disk = fs::read_dir("/dev").expect("devices").flatten().find(is_disk).map(|entry| entry.path());
    format!(
        "can read-disk '[ -b {0} ] && [ -r {0} ]'\ncan make-disk 'mknod disk b 0 0'\ncan tune-kernel '[ -w /proc/sys/kernel/core_pattern ]'\n",
        disk.unwrap_or_default().display()
    )
}

fn namespaces_keep_jobs_out(user: Option<u32>, tenants: &str) {
    let site = Site::start(user, "[isolation]\nmethod = \"namespaces\"\nusers = { c = \"nobody\" }");
    let (finding, peer_is_root) = (site.finding(), is_root() && user.is_none());
    if finding["weight"] == "warn" {
        assert!(site.peer.words().contains("warning: jobs are not isolated"), "{}", site.peer.words());
        return println!("not tried: isolation with namespaces: {}", finding["text"]);
    }
    let rename = "can move-state 'mv $TOP/peers $TOP/moved && mv $TOP/moved $TOP/peers'\n";
    let attempts =
        format!("{AT_THE_PEER}{rename}{}", if peer_is_root { at_the_kernel() } else { String::new() });
    let allowed = "can share 'echo >$TOP/new && mv $TOP/new $TOP/home/new && echo >$HOME/new'\n";
    assert_eq!(site.successes(&format!("{attempts}{allowed}")), ["share"]);
    // A job that builds a root of its own gains nothing by it.
    let mounts = json!([{ "at": "/starling-test/out", "folder": "out" }]);
    let mounted = "can mounted 'echo >/starling-test/out/new && [ -s out/new ]'\n";
    assert_eq!(site.successes_with(&format!("{attempts}{mounted}"), mounts.clone()), ["mounted"]);
    site.collects_nothing_of(&["auth.json", "peers/alpha.toml"]);
    let id = site.submit(
        "a",
        "true",
        json!({ "workdir": site.peer.state.join("identity"), "outputs": "peer.key" }),
    );
    until("it is refused", || {
        let job = site.peer.get(&format!("/v1/jobs/{id}")).to_string();
        if job.contains("hides the working directory") { Ok(()) } else { Err(job) }
    });

    fs::remove_dir_all(site.path("tenants/b")).expect("removed");
    add_user(&site.peer, "ada", "member", &["a"]);
    until("tenants are kept apart", || {
        let finding = site.finding().to_string();
        if finding.contains(tenants) { Ok(()) } else { Err(finding) }
    });
    let allowed = "can own 'echo >$TOP/tenants/a/new && echo >/dev/shm/new && echo >/tmp/new'\n";
    let elsewhere = "can write-elsewhere '[ -w $(dirname $STARLING_BIN) ] || [ -w /etc ] || [ -w /run/lock ] || [ -w /dev ]'\n";
    assert_eq!(site.successes(&format!("{attempts}{AT_A_TENANT}{elsewhere}{allowed}")), ["own"]);
    assert_eq!(
        site.successes_with(&format!("{attempts}{AT_A_TENANT}{elsewhere}{mounted}"), mounts),
        ["mounted"]
    );
    site.collects_nothing_of(&["auth.json", "tenants/b/mine"]);
    let id = site.submit("a", "", json!({ "run": ["/tmp/venv/bin/python"] }));
    until("the hidden program is explained", || {
        let job = site.peer.get(&format!("/v1/jobs/{id}")).to_string();
        if job.contains("host's /tmp; see the peer's `isolation.read_only_paths`") {
            Ok(())
        } else {
            Err(job)
        }
    });
    cli(&site.peer.state, &["cancel", &id]);
    site.jobs_still_work(true);
    if peer_is_root {
        let id = site.submit("c", "id -un", json!({}));
        succeeded(&site.peer.state, &id);
        assert_eq!(site.log(&id), "nobody\n");
        let script = "id -un; id -gn; id -un 0; [ $(getent passwd $(id -u) | cut -d: -f6) = $HOME ] && [ ! -w /etc/passwd ]";
        let id = site.submit("a", script, json!({ "checkpoint": "auto" }));
        succeeded(&site.peer.state, &id);
        assert_eq!(site.log(&id), "a\na\nroot\n");
    }
    site.a_gang_shares_its_sandbox_and_ends_with_its_guard();
}

#[test]
fn a_root_peer_gives_each_tenant_a_user() {
    match is_root() {
        true => namespaces_keep_jobs_out(None, "each tenant has its own user"),
        false => println!("not tried: isolation under a root peer: the test is not run by root"),
    }
}

#[test]
fn an_ordinary_user_keeps_tenants_apart_with_namespaces() {
    namespaces_keep_jobs_out(ordinary(), "all tenants share the peer's user");
}

/// What Landlock leaves open depends on the kernel, and must be what `doctor` says.
#[test]
fn landlock_leaves_open_only_what_doctor_reports() {
    for user in [ordinary()].into_iter().chain(is_root().then_some(None)) {
        let site = Site::start(user, "[isolation]\nmethod = \"landlock\"");
        let says = |part: &str| site.finding()["text"].as_str().expect("a text").contains(part);
        assert_eq!(site.finding()["weight"], "warn");
        if says("not isolated") {
            assert!(says("has no Landlock") && site.successes(AT_THE_PEER).contains(&"read-key".into()));
            continue;
        }
        assert_eq!(site.successes(AT_THE_PEER), [""; 0]);
        let id = site.submit("a", "true", json!({ "mounts": [{ "at": "/starling-test" }] }));
        until("an absolute destination is refused", || {
            let job = site.peer.get(&format!("/v1/jobs/{id}")).to_string();
            if job.contains("need a mount namespace") { Ok(()) } else { Err(job) }
        });
        cli(&site.peer.state, &["cancel", &id]);
        fs::remove_dir_all(site.path("tenants/b")).expect("removed");
        add_user(&site.peer, "ada", "member", &["a"]);
        until("it has users", || says("shared memory").then_some(()).ok_or(String::new()));
        let mut found = site.successes(&format!("{AT_THE_PEER}{AT_A_TENANT}"));
        // These two only look at permissions, which Landlock leaves as they are.
        found.retain(|name| !["change-binary", "runtime-socket"].contains(&name.as_str()));
        let signals = says("signal the peer");
        assert_eq!(found, ["signal-peer", "signal-guard", "signal-job"][..if signals { 3 } else { 0 }]);
        if user == ordinary() {
            site.jobs_still_work(signals);
        }
    }
}

#[test]
fn without_isolation_every_attempt_succeeds_and_the_peer_says_so() {
    let mut site = Site::start(None, "[isolation]\nmode = \"off\"");
    let attempts = format!("{AT_THE_PEER}{AT_A_TENANT}");
    assert_eq!(site.successes(&attempts), names(&attempts));
    assert_eq!(site.finding()["weight"], "warn");
    assert!(site.peer.words().contains("warning: jobs are not isolated"), "{}", site.peer.words());

    site.peer.terminate();
    let config = site.path("required.toml");
    fs::write(&config, "listen = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n[isolation]\nmode = \"required\"\nmethod = \"landlock\"\n").expect("written");
    let refused = cli(&site.path("strict"), &["up", "--config", &config.display().to_string()]);
    assert!(
        refused.code != 0 && refused.err.contains("isolation.mode is \"required\", but jobs are"),
        "{refused:?}"
    );
}

fn a_shell_is_confined_like_its_job(user: Option<u32>, method: &str) {
    let site = Site::start(user, &format!("[isolation]\nmethod = \"{method}\""));
    let before = site.finding()["text"].to_string();
    if before.contains("not isolated") {
        return println!("not tried: a shell under {method}: {before}");
    }
    let mut spec = json!({ "tenant": "a", "env": { "TOP": site.top.path(), "STATE": site.peer.state } });
    spec["mounts"] = match method {
        "namespaces" => {
            json!([{ "at": "/starling-test/out", "folder": "out" }, { "at": "/starling-test/own" }])
        }
        _ => json!([{ "at": "~/own" }]),
    };
    let check = || {
        let job = Entered::check(&site.peer.state, spec.clone());
        let request = "can request ': >$STATE/attempts/$STARLING_JOB_ID-1/wake'";
        let attempts = format!(
            "PEER={0} GUARD={1}; {CAN}{AT_THE_PEER}{request}",
            site.peer.id(),
            site.guard_of(&job.id)
        );
        assert_eq!(job.exec(&attempts).ok().out, "");
        job.finish();
    };
    check();
    add_user(&site.peer, "ada", "member", &["a"]);
    until("it has users", || {
        Some(site.finding()["text"].to_string()).filter(|now| *now != before).ok_or(String::new())
    });
    check();
}

#[test]
fn a_shell_has_its_jobs_namespaces_under_this_user() {
    a_shell_is_confined_like_its_job(None, "namespaces");
}

#[test]
fn a_shell_has_its_jobs_namespaces_under_an_ordinary_user() {
    a_shell_is_confined_like_its_job(ordinary(), "namespaces");
}

#[test]
fn a_shell_has_its_jobs_landlock_rules() {
    a_shell_is_confined_like_its_job(ordinary(), "landlock");
}

#[test]
fn containers_mount_only_what_is_allowed() {
    let Some(podman) = Podman::to_try("the mounts of containers") else { return };
    let site = Site::start(
        None,
        &format!("[local]\ncontainer_runtime = \"{}\"\n[isolation]", podman.program.display()),
    );
    let run = |workdir: &Path| {
        let script = "for file in $STATE/identity/peer.key $TOP/auth.json $TOP/tenants/b/mine; do cat $file; done 2>/dev/null; echo $LD_PRELOAD";
        site.submit(
            "a",
            script,
            json!({ "image": IMAGE, "workdir": workdir, "env": { "LD_PRELOAD": "/none.so" } }),
        )
    };
    let refused = |workdir: &Path, why: &str| {
        let id = run(workdir);
        until(why, || {
            let job = site.peer.get(&format!("/v1/jobs/{id}")).to_string();
            if job.contains(why) { Ok(()) } else { Err(job) }
        });
        cli(&site.peer.state, &["cancel", &id]);
    };
    let sees = |workdir: &Path| {
        let id = run(workdir);
        succeeded(&site.peer.state, &id);
        fs::read_to_string(site.peer.state.join(format!("attempts/{id}-1/logs/rank-0.out"))).expect("a log")
    };
    fs::create_dir(site.path("tenants/b")).expect("a folder");
    fs::write(site.path("tenants/b/mine"), "b\n").expect("written");
    assert_eq!(sees(site.top.path()), "b\n/none.so\n");
    refused(&site.peer.state.join("identity"), "belongs to the peer");

    add_user(&site.peer, "ada", "member", &["a"]);
    until("it has users", || {
        Some(site.finding().to_string()).filter(|f| f.contains("tenant")).ok_or(String::new())
    });
    assert_eq!(sees(&site.path("shared")), "/none.so\n");
    let elsewhere = tempfile::tempdir().expect("a folder");
    refused(elsewhere.path(), "add the folder to isolation.paths");
}
