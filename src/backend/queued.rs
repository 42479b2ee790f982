//! The gate that keeps a queued allocation from running: a file in its attempt's folder, which only an admission removes.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use starling_base::Span;
use starling_host::clock;
use starling_protocol::allocation::is_queued;
use starling_protocol::api::StartCommand;

use crate::files::{AttemptDir, Binding, optional, sync};
use crate::guard::remote::Asker;

const GATE: &str = "queued";
const LOOK_EVERY: Span = Span::millis(100);
const ASK_EVERY: Span = Span::secs(1);

/// Closes the gate of a folder that is being prepared for this command, if that is a queued allocation.
pub fn close_gate(folder: &Path, start: &StartCommand) -> io::Result<()> {
    if is_queued(start) { File::create(folder.join(GATE)).map(drop) } else { Ok(()) }
}

/// Whether the gate is closed, or may be.
pub fn is_gated(dir: &AttemptDir) -> bool {
    starling_host::nfs::refresh_below(dir.path(), GATE.as_ref());
    !matches!(optional(dir.file(GATE).symlink_metadata()), Ok(None))
}

/// Lets the attempt run under this command's lease.
pub fn open_gate(dir: &AttemptDir, start: &StartCommand) -> io::Result<()> {
    dir.rebind(Binding::to(start.binding))?;
    sync(dir.path())?;
    optional(fs::remove_file(dir.file(GATE)))?;
    sync(dir.path())
}

/// Runs in a guard that shares its folder with the peer. Its questions tell the peer that the allocation has started.
/// Returns false if the allocation was withdrawn.
pub(crate) fn wait_at_gate(dir: &AttemptDir) -> io::Result<bool> {
    if !is_gated(dir) {
        return Ok(true);
    }
    let spec = dir.spec()?;
    let Some(remote) = spec.remote else { return Ok(false) };
    let until = clock::now() + remote.patience;
    let mut asker = Asker::new(spec.key, remote, dir.clone());
    while is_gated(dir) {
        if asker.ask_if_due(clock::now(), ASK_EVERY).is_some_and(|told| told.stop.is_some()) {
            return Ok(false);
        }
        if clock::now() >= until {
            return Err(io::Error::other("its turn came while the peer did not answer"));
        }
        std::thread::sleep(LOOK_EVERY.to_std());
    }
    Ok(true)
}
