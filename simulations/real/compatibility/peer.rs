//! One peer process in a temporary folder, with a wall clock that the test can set.

use std::fs;
use std::path::Path;
use std::process::Command;

use starling::backends::local::clock::{TEST_CLOCK, TestClock};
use starling::surface::documents::wall_now;
use starling_harness::process::Process;
use tempfile::TempDir;

use super::harness::command;

const CONFIG: &str = "name = \"alpha\"\nlisten = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n";

/// The folder in which `write_state_folders.py` writes the fixtures.
const WRITTEN_IN: &str = "/tmp/starling-fixture";

/// A temporary folder that an ordinary user can delete, although cached datasets in it are read-only.
pub struct Folder(TempDir);

impl Folder {
    pub fn empty() -> Self {
        Self(tempfile::tempdir().expect("a folder"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = Command::new("chmod").args(["-Rf", "u+w"]).arg(self.path()).status();
    }
}

/// A running peer. Dropping it kills the peer and its attempts.
pub struct Peer {
    process: Process,
    folder: Folder,
}
starling_harness::wraps_process!(Peer);

impl Peer {
    /// Starts a peer with an empty state folder.
    pub fn fresh() -> Self {
        let folder = Folder::empty();
        fs::write(folder.path().join("starling.toml"), CONFIG).expect("a configuration");
        Self::start(folder, 0)
    }

    /// Starts a peer on an unpacked archive, with its wall clock set back to the moment of writing.
    pub fn restored(folder: Folder, written_at_ms: i64) -> Self {
        // Volumes and pools name folders beside the state folder.
        let config = folder.path().join("starling.toml");
        let text = fs::read_to_string(&config).expect("a configuration");
        fs::write(config, text.replace(WRITTEN_IN, &folder.path().to_string_lossy()))
            .expect("a written file");
        Self::start(folder, written_at_ms - i64::try_from(wall_now().0).expect("a time"))
    }

    /// Starts a peer on `state/` and `starling.toml` in the folder, with its wall clock ahead by `wall_ms`.
    fn start(folder: Folder, wall_ms: i64) -> Self {
        let at = |name| folder.path().join(name);
        TestClock { wall_ms, ..TestClock::TRUE }.write(&at("clock")).expect("a clock file");
        let mut up = command();
        up.arg("up").arg("--config").arg(at("starling.toml")).env(TEST_CLOCK, at("clock"));
        Self { process: Process::start(&mut up, at("state")), folder }
    }

    /// Starts another peer of the archive with this one's clock, and tells it where this one listens now.
    pub fn member(&self, name: &str) -> Process {
        let at = |name: &str| self.folder.path().join(name);
        let mut up = command();
        up.arg("up").arg("--config").arg(at(&format!("{name}.toml"))).env(TEST_CLOCK, at("clock"));
        up.arg("--join").arg(self.get("/v1/peer")["listen"].as_str().expect("an address"));
        Process::start(&mut up, at(name))
    }

    /// Starts an agent with the peer's clock, on the folder of this name beside the peer's.
    pub fn agent(&self, name: &str, flags: &[&str]) -> Process {
        let mut agent = Process::at(self.folder.path().join(name));
        let mut line = command();
        line.arg("--state").arg(&agent.state).args(["agent", "--virtual-gpus", "H100:4"]).args(flags);
        agent.launch(line.env(TEST_CLOCK, self.folder.path().join("clock")));
        agent
    }
}
