//! One peer process in a temporary folder, with a wall clock that the test can set.

use std::fs;

use starling::backends::local::clock::{TEST_CLOCK, TestClock};
use starling_harness::process::Process;
use tempfile::TempDir;

use super::harness::command;

const CONFIG: &str = "name = \"alpha\"\nlisten = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n";

/// A running peer. Dropping it kills the peer and its attempts.
pub struct Peer {
    process: Process,
    _folder: TempDir,
}
starling_harness::wraps_process!(Peer);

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
        up.arg("up").arg("--config").arg(at("starling.toml")).env(TEST_CLOCK, at("clock"));
        Self { process: Process::start(&mut up, at("state")), _folder: folder }
    }
}
