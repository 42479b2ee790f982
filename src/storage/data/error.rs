//! The crate's one error type: a kind for programs and a sentence for people.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_base::TreeId;
pub(crate) use starling_base::lock;

/// The result of everything in this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation failed. The kind survives a trip over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// What a program can act on.
    pub kind: ErrorKind,
    /// The cause and, where there is one, the next step.
    pub message: String,
}

/// The classes of [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The tree, file or folder does not exist.
    NotFound,
    /// The tree exceeds the [`Limits`](crate::Limits).
    TooLarge,
    /// A file changed while it was being uploaded, or after it was registered in place.
    Changed,
    /// Stored or received bytes do not match their hash.
    Corrupt,
    /// The disk has no room for the tree.
    DiskFull,
    /// The tenant has its whole share of the disk.
    OverQuota,
    /// A manifest, request or answer is malformed.
    Invalid,
    /// The folder must not be uploaded: a state folder, a home folder or `/`.
    Refused,
    /// The target has a file or link where the tree has a folder, or the reverse.
    InTheWay,
    /// The caller is not allowed to do this.
    Denied,
    /// The other side cannot do this now; a later try may work.
    Busy,
    /// The connection failed, broke or went silent.
    Network,
    /// Any other failure, usually of the file system.
    #[serde(other)]
    Io,
}

impl Error {
    /// An error of this kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Whether the content is missing, corrupt or changed, as opposed to out of reach for now.
    pub fn is_lost(&self) -> bool {
        matches!(self.kind, ErrorKind::NotFound | ErrorKind::Corrupt | ErrorKind::Changed)
    }

    /// A failure to `verb` a path. Paths are quoted and escaped, because names may hold any byte.
    pub(crate) fn io(verb: &str, path: &Path, error: impl Into<io::Error>) -> Self {
        let error = error.into();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::new(
                ErrorKind::DiskFull,
                format!("cannot {verb} {path:?}: the disk is full. Free some space and try again"),
            ),
            _ => Self::new(ErrorKind::Io, format!("cannot {verb} {path:?}: {error}")),
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn no_tree(tree: TreeId) -> Self {
        Self::new(ErrorKind::NotFound, format!("tree {tree} is not stored there"))
    }

    pub(crate) fn changed(path: &Path) -> Self {
        let next = "Try again when nothing writes to it, or list it in .starlingignore";
        Self::new(ErrorKind::Changed, format!("{path:?} changed during the upload. {next}"))
    }
}

/// Runs file I/O or hashing off the async threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::new(ErrorKind::Io, format!("the transfer was stopped: {error}"))
    }
}
