//! An attempt's checkpoint folder, and the spool in which its snapshots wait to be stored.
//!
//! The job (`starling checkpoint commit`) and its supervisor (for `every`) put snapshots into the spool. The peer, or
//! the supervisor of a pod, takes them out and writes back how far they have come. They share only these files, so a
//! commit needs no network and no credentials, and any of them may crash.
//!
//! ```text
//! ROOT/job/checkpoint/                  CHECKPOINT_PATH
//! ROOT/job/spool/snapshot-7-KIND-TIME/  a complete snapshot; it gets this name by a rename. TIME includes how long it took
//! ROOT/job/spool/cache/                 hard links to the last snapshot's files, so unchanged ones are not copied again
//! ROOT/job/spool/NAME                   small values, such as counters
//! ROOT/job/spool/flush-0                a FIFO, through which a commit asks the supervisor to read the job's output
//! ROOT/kept.json                        the folders in the working folder that stand in for the checkpoint folder, if any
//! ROOT/claimed/snapshot-…/              snapshots that are being stored
//! ```
//!
//! A container sees only `ROOT/job`. The job may have put anything there, so no link below it is ever followed.
//! Every function blocks.
//!
//! - `automatic.rs`, `capture.rs`, `instant.rs` and `votes.rs` copy the folders of a running job.
//! - `shared_copy.rs` and `restored.rs` keep a gang's commit from growing with the number of its ranks.
//! - `names.rs`, `formats.rs`, `torn.rs`, `cut.rs`, `rhythm.rs`, `observer.rs`, `full_disk.rs` and `last.rs` tell
//!   finished saves from others.
//! - `open_files.rs` and `unfinished.rs` remember the files that were open at a stop or a snapshot.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod automatic;
mod barrier;
mod capture;
mod commit;
mod copy;
mod cut;
mod dir;
mod formats;
mod full_disk;
mod instant;
mod last;
mod names;
mod observer;
mod open_files;
mod patch;
mod queue;
mod restored;
mod rhythm;
mod shared_copy;
mod source;
mod survey;
#[cfg(test)]
mod tests;
mod times;
mod torn;
mod unfinished;
mod user_folder;
mod votes;
mod writers;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use starling_base::{PeerName, Span};
use starling_data::{Error, ErrorKind, Limits};

pub use self::automatic::{CheckpointWatcher, Schedule};
pub use self::capture::{PAUSE_MAX, Pauser};

use self::dir::Dir;
pub use self::last::{Ending, Exit, LastPart};
pub use self::names::is_diagnostic;
pub use self::observer::{Observation, Observer, Saving};
pub use self::open_files::{OpenFiles, SignalEffect};
pub use self::queue::Spooled;
pub use self::queue::flush::FlushRequests;
pub use self::times::Times;
pub use self::votes::{SnapshotBallot, SnapshotTally};

/// The environment variable that names the root of the attempt's spool.
pub const SPOOL_VARIABLE: &str = "STARLING_CHECKPOINT_SPOOL";
/// The environment variable that says how many ranks share that spool.
pub const RANKS_VARIABLE: &str = "STARLING_CHECKPOINT_RANKS";
/// Where a job sees its working folder, if mounts allow it.
pub const STABLE_WORKDIR: &str = "/starling/attempt/run";
/// The path at which the job then sees the root of its spool.
pub const STABLE_SPOOL: &str = "/starling/checkpoints";

const JOB: &str = "job";
const FOLDER: &str = "checkpoint";
const SPOOL: &str = "spool";
const CACHE: &str = "cache";
const CLAIMED: &str = "claimed";

// The names of the small values in the spool.
const SETTINGS: &str = "settings";
const PROGRESS: &str = "progress";
/// The highest sequence number given out.
const SEQUENCE: &str = "sequence";
/// The sequence number of the last commit.
const LAST_COMMIT: &str = "last-commit";
/// The sequence number that `commit --wait` last waited for.
const AWAITED: &str = "awaited";
/// Set once the job has committed another folder. The checkpoint folder is then older than its last checkpoint.
const BYPASSED: &str = "bypassed";
/// Set if an earlier attempt of the job has committed.
const COMMITTED_BEFORE: &str = "committed-before";

/// The settings of a spool, which never change after its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The limit on one snapshot. Whoever stores it enforces the limit again.
    pub limits: Limits,
    /// Whether each rank of a gang has a spool of its own. So that their numbers agree, the n-th call of `commit` gets
    /// 2n and the last snapshot 2n + 1, both plus a large offset. Periodic snapshots take the numbers below the offset.
    /// No commit is skipped, and a rank's part may be empty or unchanged.
    pub lockstep: bool,
}

/// The progress of storing an attempt's snapshots, as the peer reports it to the job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Snapshots up to this number are in the job's record, or not wanted.
    pub listed: u64,
    /// The number of the newest committed snapshot that is durable.
    pub durable: u64,
    /// Whether the attempt is fenced: it was superseded, so its checkpoints are refused.
    pub fenced: bool,
    /// The last snapshot that could not be stored.
    pub problem: Option<Problem>,
    /// The reason why the commits after this problem's number and up to `listed` are not becoming durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stuck: Option<Problem>,
    /// The cluster that has the only copy of snapshot `durable`, although others are meant to have copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sole_holder: Option<PeerName>,
}

/// Why a snapshot could not be stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The snapshot's number.
    pub sequence: u64,
    /// The cause, for people.
    pub why: String,
}

impl Problem {
    /// Stands for the number of a last snapshot that could not be taken.
    pub const LAST: u64 = u64::MAX;
}

/// One rank's request for a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Commit<'a> {
    /// A folder to take by rename, in place of a copy of the checkpoint folder.
    pub folder: Option<&'a Path>,
    /// The caller's rank among those that share the spool.
    pub rank: u32,
    /// How many ranks share it.
    pub ranks: u32,
    /// How long to wait for the other ranks.
    pub patience: Span,
}

/// A snapshot that is in the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The snapshot's number within the attempt.
    pub sequence: u64,
    /// The number of files and links.
    pub files: u64,
    /// The total size of the files.
    pub bytes: u64,
}

/// The checkpoint folder and the spool of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spool(PathBuf);

impl Spool {
    /// The spool with this root, whether or not it exists.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self(root.into())
    }

    /// The spool that a checkpoint folder belongs to.
    pub fn of_folder(folder: &Path) -> Option<Self> {
        folder.ancestors().nth(2).map(Self::at).filter(|spool| spool.folder() == folder)
    }

    /// The root folder, which is private to the peer's user.
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// The folder that must be mounted into the job's container.
    pub fn shared(&self) -> PathBuf {
        self.0.join(JOB)
    }

    /// The checkpoint folder.
    pub fn folder(&self) -> PathBuf {
        self.shared().join(FOLDER)
    }

    /// Creates the spool with an empty checkpoint folder. Whatever was at its root is removed.
    pub fn create(&self, settings: &Settings) -> io::Result<()> {
        dir::remove(&self.0)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let root = Dir::open(&self.0)?;
        // A job that runs as another user may pass through the root, and must not swap a claimed snapshot.
        fs::DirBuilder::new().mode(0o700).create(root.at(CLAIMED))?;
        let job = root.make(JOB)?;
        job.make(FOLDER)?;
        let values = job.make(SPOOL)?;
        values.set(SETTINGS, settings)?;
        values.set(full_disk::SPARE_FLAG, &true)?;
        self.restored()
    }

    /// Notes that an earlier attempt has committed. Such a job gets no snapshot after a crash, and periodic ones only
    /// if it asks for them.
    pub fn expect_commits(&self) -> io::Result<()> {
        self.open(SPOOL)?.set(COMMITTED_BEFORE, &true)
    }

    /// Lets a container that runs as any user change the restored files. Call it before [`Self::restored`].
    pub fn open_to_any_user(&self) -> io::Result<()> {
        copy::grant(&self.open(FOLDER)?, 0o666)
    }

    /// Opens a folder below `job`. Opening it anew also makes an NFS client notice what others have changed.
    fn open(&self, name: &str) -> io::Result<Dir> {
        Dir::open(&self.shared())?.sub(name)
    }
}

fn settings(spool: &Dir) -> io::Result<Settings> {
    spool.get(SETTINGS).ok_or_else(|| io::Error::other("the spool's settings are missing"))
}

fn commits(spool: &Dir) -> bool {
    spool.get::<u64>(LAST_COMMIT).is_some() || spool.get::<bool>(COMMITTED_BEFORE).is_some()
}

/// Explains why no snapshot was taken.
fn not_taken(error: io::Error) -> Error {
    use io::ErrorKind as Io;
    let (kind, next) = match error.kind() {
        Io::StorageFull | Io::QuotaExceeded => {
            (ErrorKind::DiskFull, "The disk is full: free some space and commit again")
        }
        Io::FileTooLarge => (ErrorKind::TooLarge, "Remove older files from the folder, or raise the limit"),
        Io::ResourceBusy => (ErrorKind::Changed, "Commit when nothing writes to the folder"),
        Io::InvalidInput => (ErrorKind::Invalid, "Earlier checkpoints are unaffected"),
        _ => (ErrorKind::Io, "Earlier checkpoints are unaffected"),
    };
    Error::new(kind, format!("no snapshot was taken: {error}. {next}"))
}
