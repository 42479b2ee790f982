//! A user's machine without a peer: a home folder of its own, and no state folder.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::harness::inside::Background;
use super::harness::pipe::ChildPipe;
use super::harness::{Out, cli, command_of, starling_exe};
use super::mesh::{PeerProcess, Plan};

pub struct Laptop(pub PathBuf);

/// A command that is still running. Dropping it kills it.
pub struct Running {
    pub child: Background,
    pub errors: BufReader<ChildPipe>,
}

/// A peer that serves the API on loopback, both with and without TLS.
pub fn plan(name: &'static str) -> Plan {
    Plan { flags: &["--api", "127.0.0.1:0", "--api-tls", "127.0.0.1:0"], ..Plan::new(name) }
}

pub fn tls_address(peer: &PeerProcess) -> String {
    format!("https://{}", peer.get("/v1/peer")["api_tls"].as_str().expect("an address"))
}

pub fn fingerprint(peer: &PeerProcess) -> String {
    let shown = cli(&peer.state, &["--json", "trust", "show"]).ok().json();
    shown["fingerprint"].as_str().expect("a fingerprint").to_owned()
}

#[track_caller]
pub fn fails(out: &Out, code: i32, text: &str) {
    assert!(
        out.code == code && (out.err.contains(text) || out.out.contains(text)),
        "{code}, {text}: {out:?}"
    );
}

impl Laptop {
    pub fn new(folder: &Path, name: &str) -> Self {
        fs::create_dir_all(folder.join(name)).expect("a folder");
        Self(folder.join(name))
    }

    pub fn program(&self, program: &Path) -> Command {
        let mut command = command_of(program);
        command
            .env("HOME", &self.0)
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("XDG_STATE_HOME")
            .current_dir(&self.0);
        command
    }

    pub fn start(&self, args: &[&str], input: &str) -> Running {
        let mut command = self.program(starling_exe().as_ref());
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the binary starts");
        // A command that fails early does not read it.
        let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        let errors = ChildPipe::stderr(&mut child);
        Running { child: Background(child), errors }
    }

    pub fn run(&self, args: &[&str]) -> Out {
        self.start(args, "").end()
    }

    pub fn file(&self) -> PathBuf {
        self.0.join(".config/starling/contexts.json")
    }

    /// The current context, as it is stored.
    pub fn context(&self) -> Value {
        let all: Value = serde_json::from_slice(&fs::read(self.file()).expect("contexts")).expect("JSON");
        all["contexts"][all["current"].as_str().expect("a current one")].clone()
    }
}

impl Running {
    /// The next line on standard error that contains `text`.
    pub fn line_with(&mut self, text: &str) -> String {
        let mut said = String::new();
        for line in self.errors.by_ref().lines().map_while(Result::ok) {
            if line.contains(text) {
                return line.trim().to_owned();
            }
            said += &line;
        }
        panic!("it ended without {text}: {said}");
    }

    pub fn end(mut self) -> Out {
        let (mut out, mut err) = (String::new(), String::new());
        // Both are read at once, because a full pipe would block the command.
        std::thread::scope(|scope| {
            scope.spawn(|| self.errors.read_to_string(&mut err).expect("text"));
            if self.child.0.stdout.is_some() {
                ChildPipe::stdout(&mut self.child.0).read_to_string(&mut out).expect("text");
            }
        });
        Out { code: self.child.0.wait().expect("it ends").code().unwrap_or(-1), out, err }
    }
}
