//! Entering running jobs. Ada's laptop talks to alpha over TLS, and her jobs run at beta.

mod access;
mod faults;
mod terminal;
mod tools;

use std::fs;
use std::io::{BufRead, Read, Write};
use std::net::{Shutdown, TcpStream};

use serde_json::Value;

use super::as_user::{User, add_user};
use super::harness::pipe::ChildPipe;
use super::harness::{LONG, Out, in_state, until};
use super::laptop::{Laptop, Running, fingerprint, plan, tls_address};
use super::mesh::{Mesh, Plan};

/// Echoes each connection, and adds its cluster's name after the input's end. It keeps its port in a checkpoint.
const SERVER: &str = r#"import os, pathlib, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            self.request.sendall(data)
        self.request.sendall(os.environ["STARLING_CLUSTER"].encode())
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64
kept = pathlib.Path("kept/port")
server = Server(("127.0.0.1", int(kept.read_text()) if kept.exists() else 0), Echo)
kept.parent.mkdir(exist_ok=True)
kept.write_text(str(server.server_address[1]))
os.system('[ -z "$CHECKPOINT_PATH" ] || "$STARLING_BIN" checkpoint commit --wait; touch ready')
server.serve_forever()
"#;

struct Scene {
    mesh: Mesh,
    ada: User,
    laptop: Laptop,
}

impl Scene {
    fn new() -> Self {
        Self::of(["alpha", "beta"].map(plan))
    }

    fn of(plans: impl IntoIterator<Item = Plan>) -> Self {
        let mesh = Mesh::start(plans);
        let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
        let ada = add_user(alpha, "ada", "member", &["vision"]);
        mesh.peers.iter().for_each(|peer| drop(ada.wait_known(peer)));
        let (address, root) = (tls_address(alpha), fingerprint(alpha));
        laptop.run(&["login", &address, "--fingerprint", &root, "--token", &ada.token]).ok();
        // Otherwise the laptop might turn to the job's own peer.
        let config = laptop.run(&["--peer", &address, "ssh-config"]).ok().out;
        fs::write(laptop.0.join("ssh_config"), config).expect("a file");
        fs::create_dir(laptop.0.join("project")).expect("a folder");
        fs::write(laptop.0.join("project/server.py"), SERVER).expect("a file");
        Self { mesh, ada, laptop }
    }

    /// Starts `starling LINE` at alpha, followed by a script for `sh -c` unless that is empty.
    fn start(&self, line: &str, script: &str, input: &str) -> Running {
        let address = tls_address(self.mesh.peer("alpha"));
        let mut words: Vec<&str> = ["--peer", &address].into_iter().chain(line.split_whitespace()).collect();
        words.extend(["--", "sh", "-c", script].into_iter().filter(|_| !script.is_empty()));
        self.laptop.start(&words, input)
    }

    fn run(&self, line: &str) -> Out {
        self.start(line, "", "").end()
    }

    fn exec(&self, id: &str, script: &str) -> Out {
        self.start(&format!("exec {id}"), script, "").end()
    }

    fn submit(&self, flags: &str, script: &str) -> String {
        let taken = self.start(&format!("--json run {flags}"), script, "").end().ok().json();
        taken["id"].as_str().expect("an id").to_owned()
    }

    /// Starts a job in the project's folder, and waits until it runs.
    fn job(&self, flags: &str, script: &str) -> String {
        let id = self.submit(&format!("--workdir project {flags}"), script);
        in_state(self.mesh.state("alpha"), &id, &["running"]);
        id
    }

    /// What a script prints in the job, once it succeeds there.
    fn eventually(&self, id: &str, script: &str) -> String {
        until(script, || match self.exec(id, script) {
            out if out.code == 0 => Ok(out.out),
            out => Err(out.err),
        })
    }

    /// Starts the echo server as a job, and returns its id and port.
    fn server(&self, flags: &str) -> (String, String) {
        let id = self.job(flags, "exec /usr/bin/python3 server.py");
        let port = self.eventually(&id, "cat ready kept/port");
        (id, port)
    }

    /// A session whose command is known to run.
    fn session(&self, id: &str) -> Running {
        let mut session = self.start(&format!("exec {id}"), "echo IN-$((6*7)) >&2; exec sleep 600", "");
        session.line_with("IN-42");
        session
    }

    /// Forwards ports, and returns their local addresses.
    fn forward(&self, id: &str, ports: &[&str]) -> (Running, Vec<String>) {
        let line = ports.iter().fold(format!("--json port-forward {id}"), |line, port| line + " 0:" + port);
        let mut running = self.start(&line, "", "");
        let lines = ChildPipe::stdout(&mut running.child.0).lines().map_while(Result::ok);
        let address =
            |line: String| Some(serde_json::from_str::<Value>(&line).ok()?["local"].as_str()?.to_owned());
        let addresses: Vec<String> = lines.take(ports.len()).filter_map(address).collect();
        assert_eq!(addresses.len(), ports.len(), "{:?}", running.end());
        (running, addresses)
    }

    /// Runs a script on the laptop, which must succeed. `$S` is Starling, and `$ID` the job.
    fn script(&self, id: &str, script: &str) -> String {
        let mut shell = self.laptop.program("timeout".as_ref());
        shell.env("S", super::harness::starling_exe()).env("ID", id).env("RSYNC_RSH", "ssh -F ssh_config");
        let done = shell.args(["300", "bash", "-euxc", script]).output().expect("bash");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8_lossy(&done.stdout).into_owned()
    }
}

/// Sends a text, closes that direction, and returns the whole answer.
fn exchange(address: &str, text: &str) -> std::io::Result<String> {
    let (stream, mut answer) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(LONG))?;
    std::thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(text.as_bytes()).and_then(|()| stream.shutdown(Shutdown::Write)));
        (&stream).read_to_string(&mut answer)
    })?;
    Ok(answer)
}
