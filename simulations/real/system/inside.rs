//! What a shell finds inside a job of the local backend. `isolation` has the same for each kind of confinement.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::harness::inside::{Background, Entered};
use super::harness::{cli, until};
use super::mesh::{PeerProcess, Plan};
use super::podman::{IMAGE, Podman};

/// More than all buffers hold, in both directions at once.
const ECHO: &str = "head -c 12000000 /dev/urandom >sent; ssh -F config $JOB cat <sent | cmp - sent";
/// Prints two ports. Each takes one caller, stops listening, and then answers.
const SERVE_ONCE: &str = "import socket
servers = [socket.create_server(('127.0.0.1', 0)) for _ in range(2)]
print(*[server.getsockname()[1] for server in servers], flush=True)
for server in servers:
    with server.accept()[0] as caller:
        server.close()
        caller.recv(1000)
        caller.sendall(b'once')";

#[test]
fn files_travel_and_commands_end_with_their_client() {
    let folder = tempfile::tempdir().expect("a folder");
    let peer = PeerProcess::start(folder.path(), Plan::new("alpha"), None);
    let job = Entered::check(&peer.state, json!({ "checkpoint": "auto", "env": { "HOME": folder.path() } }));
    job.reaches_no_other_listener();
    job.with_openssh(ECHO).ok();
    let files = "mkdir -p tree/sub; seq 200000 >tree/sub/a; chmod 750 tree/sub/a; touch -d @1000000 tree/sub/a
        for name in '\\326\\320' '\\316\\304' é; do echo $name >tree/$(printf $name); done
        printf '%s\n' 'put -rp tree' 'rename tree moved' 'ln -s sub/a moved/link' 'get -p moved/link' 'rm moved/link' \
            'get -r moved' | sftp -F config -b - $JOB >&2
        diff -r tree moved; stat -c '%a %Y' link";
    assert_eq!(job.with_openssh(files).ok().out, "750 1000000\n");
    job.with_openssh("scp -F config config $JOB:~job/copy; ssh -F config $JOB cat '~/copy' | cmp - config")
        .ok();
    let socket = folder.path().join("socket");
    let listener = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
    std::thread::spawn(move || std::io::Write::write_all(&mut listener.accept()?.0, b"reached"));
    let forward = format!(
"ssh -F config -N -L $PWD/near:{} $JOB >&2 & trap 'kill $!' EXIT; until [ -S near ]; do sleep 0.02; done
        python3 -c 'import socket; s = socket.socket(socket.AF_UNIX); s.connect(\"near\"); print(s.recv(7))'", socket.display());
    assert_eq!(job.with_openssh(&forward).ok().out, "b'reached'\n");
    let (_server, ports) =
        Background::start(&peer.state, &["exec", &job.id, "--", "python3", "-c", SERVE_ONCE]);
    let (first, second) = ports.trim().split_once(' ').expect("two ports");
    assert_eq!(job.forwarded(first), "once");
    assert_eq!(
        job.with_openssh(&format!("echo | ssh -F config -W localhost:{second} $JOB")).ok().out,
        "once"
    );
    assert_eq!(job.exec("kill -9 0").code, 137);

    let script = "exec 2>/dev/null; trap 'touch hung-up; exit' HUP; echo; while :; do sleep 0.1; done";
    drop(Background::start(&peer.state, &["exec", &job.id, "--", "sh", "-c", script]));
    until("the command is hung up", || {
        (job.exec("[ -e hung-up ]").code == 0).then_some(()).ok_or(String::new())
    });

    let file = peer.state.join(format!("attempts/{}-1/guarded", job.id));
    let written: Value = serde_json::from_slice(&fs::read(&file).expect("read")).expect("JSON");
    let replace = |with: &Value| starling::backends::local::files::write_json(&file, with).expect("written");
    replace(&json!({ "guard": written["guard"], "cgroup": written["cgroup"] }));
    let refused = cli(&peer.state, &["exec", &job.id, "--", "true"]);
    assert!(refused.err.contains("supervisor is of an earlier release"), "{refused:?}");
    replace(&written);
    job.finish();
}

#[test]
fn a_container_is_entered_and_ends_although_a_client_has_stopped_reading() {
    let Some(podman) = Podman::to_try("a shell in a container") else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let tables = format!("[local]\ncontainer_runtime = '{}'\n", podman.program.display());
    let peer = PeerProcess::start(folder.path(), Plan { tables, ..Plan::new("alpha") }, None);
    let mounts = json!([{ "at": "/starling-test/out", "folder": "out" }]);
    let job = Entered::check(&peer.state, json!({ "image": IMAGE, "mounts": mounts }));
    job.reaches_no_other_listener();
    job.with_openssh(ECHO).ok();
    let (stuck, _) = Background::start(&peer.state, &["exec", &job.id, "--", "busybox", "yes"]);
    kill_process(Pid::from_child(&stuck.0), Signal::STOP).expect("stopped");
    job.finish();
    assert_eq!(podman.containers(), [""; 0]);
}
