//! What the core asks of the peer's data service, and what it hears back. The core names trees; it never sees bytes.

use serde::{Deserialize, Serialize};
use starling_base::{PeerName, TreeId};
use starling_model::JobSpec;
use starling_model::files::Tree;
use starling_model::record::Birth;

use crate::api::AttemptKey;

/// A command for the data service. It is carried out after the writes before it, and may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataCommand {
    /// Protects the tree from garbage collection from now on, whether or not it is here yet. After a restart,
    /// `Peer::pinned_trees` gives the whole set.
    Pin(TreeId),
    /// No record needs this disk's copy any more, so it becomes cache.
    Unpin(TreeId),
    /// Makes sure that a pinned tree is here, verified and synced. [`DataEvent::Fetched`] answers.
    Fetch {
        /// The tree.
        tree: TreeId,
        /// The peers that may have it, in the order to try.
        from: Vec<PeerName>,
    },
    /// Stores the logs of an ended attempt, and its outputs if asked, as trees. [`DataEvent::Collected`] answers. The
    /// trees must stay for some minutes after that, until they are pinned.
    Collect {
        /// The attempt.
        key: AttemptKey,
        /// Present if outputs are wanted. In that case the backend is not told to forget the attempt before they are pinned.
        outputs: Option<Box<JobSpec>>,
        /// Whether the logs are wanted.
        logs: bool,
    },
}

/// News from the data service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataEvent {
    /// A fetch has ended.
    Fetched {
        /// The tree.
        tree: TreeId,
        /// Why it is not here, if it failed. The core tries again later.
        problem: Option<String>,
    },
    /// A pinned tree that was here is missing or corrupt.
    Damaged(TreeId),
    /// A collection has ended.
    Collected {
        /// The attempt.
        key: AttemptKey,
        /// Its outputs, if there are any.
        outputs: Option<Tree>,
        /// What is missing from the outputs, and why.
        note: Option<String>,
        /// Its logs, unless they are empty.
        logs: Option<Tree>,
    },
}

/// A hint about a job's trees. The receiver reads the record through the register and acts only on that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesHint {
    /// Certifies the job's id and names its replicas.
    pub birth: Birth,
    /// The record is about to be forgotten, so it is worth reading again soon.
    #[serde(default)]
    pub ending: bool,
}
