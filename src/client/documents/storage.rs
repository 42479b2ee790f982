//! The documents about disk space and the copies of stored files.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;
use starling_protocol::storage::{SpaceUse, TreeFaults};

/// The response to `GET /v1/storage`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StorageReport {
    /// The clusters that answered, by name.
    pub clusters: Vec<ClusterStorage>,
    /// The trees that are lost, unreadable or short of copies.
    pub faults: TreeFaults,
    /// The peers that did not answer, or whose version has no such report.
    pub unanswered: Vec<PeerName>,
}

/// The disk of one peer's state folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStorage {
    /// The cluster.
    pub name: PeerName,
    /// The size of the disk, or 0 if it was not measured.
    pub total_bytes: u64,
    /// What is free of that.
    pub free_bytes: u64,
    /// What takes the space, as far as the caller may see it, the largest first.
    pub uses: Vec<SpaceUse>,
    /// True if its folders have too many files to count them all.
    pub partial: bool,
    /// The copies that a verification has yet to read, repair or report.
    pub unverified: u64,
    /// The corrupt copies that were found since the peer started.
    pub corrupt_found: u64,
    /// The kept copies that are corrupt now.
    #[serde(default)]
    pub corrupt_left: u64,
    /// The number of times that the peer has started. A restart ends a verification.
    pub boot: u64,
}
