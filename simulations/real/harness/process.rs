//! The process of one peer, however it is configured.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{get, kill_attempts, until};

/// What a peer logs where a test sets `RUST_LOG`.
pub(crate) const LOG_FILTER: &str = "info,chitchat=error,quinn=error,tower=error,kube_client=error";

/// Dropping it kills the peer and its attempts, and shows the end of its log if the test is failing.
pub struct Process {
    pub state: PathBuf,
    /// The file that gets its standard error.
    pub log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// A peer that does not run yet. Its log lies beside its state folder.
    pub fn at(state: PathBuf) -> Self {
        Self { log: state.with_extension("log"), state, child: None }
    }

    /// Adds `--state` to a `starling up`, runs it, and waits until the peer answers.
    pub fn start(up: &mut Command, state: PathBuf) -> Self {
        let mut process = Self::at(state);
        process.launch(up.arg("--state").arg(&process.state));
        process.wait_up();
        process
    }

    /// Runs a command that becomes the peer.
    pub fn launch(&mut self, up: &mut Command) {
        let log = File::options().create(true).append(true).open(&self.log).expect("a log");
        self.child = Some(up.stdout(Stdio::null()).stderr(log).spawn().expect("the binary starts"));
    }

    /// How it ended, if it has.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("its state")
    }

    /// Waits until it answers.
    pub fn wait_up(&mut self) {
        until(&format!("{} answers", self.state.display()), || {
            assert_eq!(self.exit_status(), None, "the peer has ended:\n{}", self.words());
            get(&self.state, "/v1/peer")
        });
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    /// What it wrote to standard error.
    pub fn words(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends SIGKILL, unless it has ended. Its attempts go on under their guards.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM, and waits for its end.
    pub fn terminate(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(self.child.as_ref().expect("it runs")), Signal::TERM).expect("a signal");
        let status = until("the peer has ended", || self.exit_status().ok_or_else(|| "it runs".to_owned()));
        self.child = None;
        status
    }

    /// A document that must be there.
    pub fn get(&self, path: &str) -> Value {
        get(&self.state, path).unwrap_or_else(|e| panic!("{:?} {path}: {e}\n{}", self.state, self.words()))
    }

    /// A cluster as this peer sees it.
    pub fn cluster(&self, name: &str) -> Result<Value, String> {
        let list = get(&self.state, "/v1/clusters")?;
        let all = list["clusters"].as_array().ok_or("no clusters")?;
        all.iter().find(|c| c["name"] == name).cloned().ok_or_else(|| format!("no {name} in {list}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        kill_attempts(&self.state);
        if std::thread::panicking() {
            let words = self.words();
            let lines: Vec<&str> = words.lines().collect();
            eprintln!("--- {}:\n{}", self.log.display(), lines[lines.len().saturating_sub(25)..].join("\n"));
        }
    }
}

/// Gives a type the state folder and the methods of its field `process`.
#[macro_export]
macro_rules! wraps_process {
    ($peer:ty) => {
        impl std::ops::Deref for $peer {
            type Target = $crate::process::Process;
            fn deref(&self) -> &Self::Target {
                &self.process
            }
        }
        impl std::ops::DerefMut for $peer {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.process
            }
        }
    };
}
