//! One peer process in a temporary folder, with a wall clock that the test can set.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use starling::backends::local::clock::{TEST_CLOCK, TestClock};
use tempfile::TempDir;

use super::harness::{command, get, kill_attempts, until};

const CONFIG: &str = "name = \"alpha\"\nlisten = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n";

/// A running peer. Dropping it kills the peer and its attempts.
pub struct Peer {
    pub state: PathBuf,
    child: Child,
    folder: TempDir,
}

impl Peer {
    /// Starts a peer with an empty state folder.
    pub fn fresh() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("starling.toml"), CONFIG).expect("a configuration");
        Self::start(folder, 0)
    }

    /// Starts a peer on `state/` and `starling.toml` in the folder, with its wall clock ahead by `wall_ms`.
    pub fn start(folder: TempDir, wall_ms: i64) -> Self {
        let at = |name| folder.path().join(name);
        TestClock { wall_ms, ..TestClock::TRUE }.write(&at("clock")).expect("a clock file");
        let mut up = command();
        up.arg("up").arg("--config").arg(at("starling.toml")).arg("--state").arg(at("state"));
        up.env(TEST_CLOCK, at("clock")).stdout(Stdio::null()).stderr(File::create(at("log")).expect("a log"));
        let mut peer = Self { state: at("state"), child: up.spawn().expect("the binary starts"), folder };
        until("the peer answers", || {
            let status = peer.child.try_wait().expect("its state");
            assert_eq!(status, None, "the peer ended instead of opening its state folder");
            get(&peer.state, "/v1/peer")
        });
        peer
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
        kill_attempts(&self.state);
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            eprintln!("--- the peer's log:\n{log}");
        }
    }
}
