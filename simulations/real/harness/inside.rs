//! Enters a job with `exec`, `port-forward` and OpenSSH. All three backends' tests use it. The job needs busybox.

use std::fs;
use std::io::{BufRead, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::pipe::ChildPipe;
use crate::resuming::said;
use crate::{LONG, Out, cli, command, command_of, of_attempts, submit, succeeded, until};

/// Prints what a shell must have in common with its job.
const DESCRIBE: &str = r#"echo "as $(busybox id -u) in $(pwd -P) at $HOME, $MODE ${#TOKEN} [$CUDA_VISIBLE_DEVICES] $SLURM_JOB_ID" \
    $(busybox grep -E 'CapEff|NoNewPrivs' /proc/self/status; busybox readlink /proc/self/ns/pid; busybox ls /starling-test/* 2>&1)"#;
/// Serves the working folder in the background, on the free port `$port`.
const SERVE: &str = r#"busybox httpd -f -p 127.0.0.1:0 </dev/null >/dev/null 2>&1 &
    until port=$(busybox ls -l /proc/$!/fd | busybox awk '/socket:/ { own[$NF] } $4 == "0A" && ("socket:[" $10 "]") in own { print $2 }' - /proc/net/tcp)
        [ "$port" ]; do sleep 0.1; done 2>/dev/null; port=$((0x${port#*:}))"#;

/// A command that is killed when this is dropped.
pub struct Background(pub Child);

impl Background {
    /// Starts `starling ARGS`, and reads its first line and little more.
    pub fn start(state: &Path, args: &[&str]) -> (Self, String) {
        let child = command().arg("--state").arg(state).args(args).stdout(Stdio::piped()).spawn();
        let (mut this, mut line) = (Self(child.expect("the binary starts")), String::new());
        let mut out = ChildPipe::stdout(&mut this.0);
        out.read_line(&mut line).expect("a line");
        // The command would end of a closed pipe.
        this.0.stdout = Some(out.into_inner().into_fd().into());
        (this, line)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A running job, whose last rank is entered.
pub struct Entered<'a> {
    state: &'a Path,
    pub id: String,
    rank: String,
}

impl<'a> Entered<'a> {
    /// Submits the spec with a command of its own, and checks commands, terminals, files and ports.
    pub fn check(state: &'a Path, mut spec: Value) -> Self {
        let rank = (spec["nodes"].as_u64().unwrap_or(1) - 1).to_string();
        spec["env"]["MODE"] = json!("the job's");
        spec["run"] = json!(format!(
            "[ $STARLING_RANK = {rank} ] || exit 0
            for folder in /starling-test/*; do [ ! -d $folder ] || touch $folder/made; done
            {DESCRIBE} >description; {SERVE}; echo serves on $port; until [ -e go ]; do sleep 0.1; done"
        ));
        let this = Self { state, id: submit(state, &spec.to_string()), rank };
        let line = said(state, &this.id, "serves on");
        crate::in_state(state, &this.id, &["running"]);
        let described = this.exec(&format!("{DESCRIBE}; echo complaint >&2; exit 7"));
        assert_eq!((described.code, &*described.err), (7, "complaint\n"), "{described:?}");
        let answer = this.forwarded(line.rsplit(' ').next().expect("a port"));
        assert_eq!(answer.split_once("\r\n\r\n").map(|(_, body)| body), Some(&*described.out));

        let port = this.exec(&format!("{SERVE}; echo $port")).ok().out;
        let script = format!(
            r#"printf 'GET /description HTTP/1.0\r\n\r\n' | ssh -F config -W localhost:{} $JOB
            ssh -F config -tt $JOB 'echo on a terminal >/dev/tty'
            scp -F config $JOB:description . && cat description"#,
            port.trim()
        );
        let seen = this.with_openssh(&script).ok().out;
        assert!(seen.ends_with(&format!("{0}on a terminal\r\n{0}", described.out)), "{seen}");
        this
    }

    /// Runs a script in the job.
    pub fn exec(&self, script: &str) -> Out {
        cli(self.state, &["exec", &self.id, "--rank", &self.rank, "--", "sh", "-c", script])
    }

    /// Runs a script on this machine, in a new folder with OpenSSH's `config`. `$JOB` is the host name.
    pub fn with_openssh(&self, script: &str) -> Out {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("config"), cli(self.state, &["ssh-config"]).ok().out).expect("written");
        let mut shell = command_of(Path::new("timeout"));
        shell.arg(LONG.as_secs().to_string()).args(["sh", "-ec", script]).current_dir(folder.path());
        shell.env("JOB", format!("{}.rank{}.starling", self.id, self.rank)).output().expect("a shell").into()
    }

    /// The response to an HTTP request through `port-forward`. It is empty if the connection is refused.
    pub fn forwarded(&self, port: &str) -> String {
        let args = ["--json", "port-forward", &self.id, "--rank", &self.rank, &format!("0:{port}")];
        let (_forward, line) = Background::start(self.state, &args);
        let (line, mut answer) = (serde_json::from_str::<Value>(&line).unwrap_or_default(), String::new());
        if let Some(mut stream) = line["local"].as_str().and_then(|at| TcpStream::connect(at).ok()) {
            stream.set_read_timeout(Some(LONG)).expect("a timeout");
            let sent = stream.write_all(b"GET /description HTTP/1.0\r\n\r\n");
            let _ = sent.and_then(|()| stream.read_to_string(&mut answer));
        }
        answer
    }

    /// For a job that shares this test's loopback address.
    pub fn reaches_no_other_listener(&self) {
        let other = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = other.local_addr().expect("its address").port().to_string();
        assert_eq!(self.forwarded(&port), "");
        let refused = self.with_openssh(&format!("ssh -F config -o LogLevel=INFO -W localhost:{port} $JOB"));
        assert!(refused.err.contains("belongs to a process outside the job"), "{refused:?}");
        other.set_nonblocking(true).expect("set");
        assert!(other.accept().is_err());
    }

    /// The job ends by itself and succeeds, although a shell is still open. That shell ends too.
    pub fn finish(self) {
        let args = ["exec", &self.id, "--rank", &self.rank, "--", "sh", "-c", "touch go; echo; sleep 600"];
        let (mut shell, _) = Background::start(self.state, &args);
        assert_eq!(of_attempts(&succeeded(self.state, &self.id), "outcome").len(), 1);
        let status = until("the shell ends", || shell.0.try_wait().expect("a status").ok_or(String::new()));
        assert!(!status.success());
    }
}
