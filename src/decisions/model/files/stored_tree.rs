//! A tree of files as a record lists it: its role, its copies, and who can say whether it still exists.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{CompactSort, Epoch, Home, PeerName, WallTime};

use crate::report::{Liveness, View};
use crate::spec::files::{COPIES, CheckpointId, Tree};

/// The most copies that a record lists for one tree, including those on unreachable or failing holders.
pub const COPIES_MAX: usize = 5;
/// The longest description of a holder's problem, in bytes.
pub const PROBLEM_BYTES_MAX: usize = 200;

/// What a tree is to its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", tag = "kind", content = "epoch")]
pub enum Role {
    /// The uploaded folder.
    Code,
    /// The outputs of this attempt and of those before it.
    Outputs(Epoch),
    /// The logs of this attempt.
    Logs(Epoch),
    /// A checkpoint.
    #[serde(untagged)]
    Checkpoint(CheckpointId),
    /// A numbered tree of an object, such as a version of a dataset.
    #[serde(untagged)]
    Version {
        /// The tree's number within the object.
        version: u64,
    },
}

/// One disk's copy of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TreeCopy {
    /// Identifies the copy within its record, and is never reused.
    pub number: u64,
    /// The peer and disk that keep it.
    pub holder: Home,
    /// The holder has verified, synced and pinned it.
    pub confirmed: bool,
    /// Why the holder could not store it so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A tree that a record needs, and its copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredTree {
    /// What it is to the job.
    pub role: Role,
    /// The tree.
    pub tree: Tree,
    /// How many confirmed copies make it durable: `target`, or fewer where fewer clusters are eligible.
    pub wanted: u8,
    /// How many copies are kept where that many clusters may store it.
    #[serde(default = "usual_copies", skip_serializing_if = "is_usual_copies")]
    pub target: u8,
    /// When and how a checkpoint was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken: Option<Taken>,
    /// Whether the tree has had `wanted` confirmed copies at some time. This never becomes false again.
    pub durable: bool,
    /// The tree's copies, confirmed or not.
    pub copies: Vec<TreeCopy>,
    /// How its export to object storage ended, once it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<Export>,
}

impl StoredTree {
    /// The disks with a confirmed copy.
    pub fn holders(&self) -> impl Iterator<Item = &Home> {
        self.copies.iter().filter(|copy| copy.confirmed).map(|copy| &copy.holder)
    }
}

fn usual_copies() -> u8 {
    COPIES
}

fn is_usual_copies(copies: &u8) -> bool {
    *copies == COPIES
}

/// When and how a snapshot was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Taken {
    /// The time of the snapshot.
    pub at: WallTime,
    /// The job asked for it with `starling checkpoint commit`. Otherwise Starling took it by itself.
    pub committed: bool,
    /// How many milliseconds it took, or 0 if that was not measured.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub took_ms: u32,
}

fn liveness(view: &View, copy: &TreeCopy) -> Option<Liveness> {
    view.members.get(&copy.holder.peer).filter(|m| m.store == copy.holder.store).map(|m| m.liveness)
}

impl StoredTree {
    /// The peers whose answers decide whether the tree still exists: those with a confirmed copy, and reachable ones
    /// that may have one. The most promising come first.
    pub fn witnesses(&self, view: &View) -> Vec<PeerName> {
        let counts =
            |copy: &&TreeCopy| liveness(view, copy).is_some_and(|l| copy.confirmed || l != Liveness::Lost);
        let mut copies: Vec<&TreeCopy> = self.copies.iter().filter(counts).collect();
        copies.compact_sort_by_key(|copy| (liveness(view, copy) != Some(Liveness::Alive), !copy.confirmed));
        copies.into_iter().map(|copy| copy.holder.peer.clone()).collect()
    }

    /// Whether asking the [`witnesses`](Self::witnesses) now can neither give the tree nor show that it is gone.
    pub fn out_of_reach(&self, view: &View) -> bool {
        let best = |confirmed: bool| {
            let copies = self.copies.iter().filter(|copy| copy.confirmed == confirmed);
            copies.filter_map(|copy| liveness(view, copy)).map(|liveness| liveness != Liveness::Lost).max()
        };
        best(true).or_else(|| best(false)) != Some(true)
    }

    /// The clusters that are listed with a copy of the tree, for messages.
    pub fn places(&self) -> String {
        self.copies.iter().map(|copy| copy.holder.peer.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// How the export of a tree ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// The cluster that wrote it, or gave it up.
    pub by: PeerName,
    /// Why it failed. None means that the files and their marker are in the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Export {
    pub(crate) fn replaces(&self, earlier: Option<&Self>) -> bool {
        earlier.is_none_or(|earlier| earlier.problem.is_some() && self.problem.is_none())
    }
}
