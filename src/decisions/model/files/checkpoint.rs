//! Checkpoints that the mesh keeps for a job.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{CompactSort, Epoch, PeerName, WallTime};

use super::{COPIES, Files, StoredTree, Tree, TreeCopy};
use crate::JobRecord;
use crate::report::{Liveness, View};

/// The most copies that a job may ask for. Repair needs room in the record for two more.
pub const CHECKPOINT_COPIES_MAX: u8 = 3;
/// The most durable checkpoints that a job may keep.
pub const CHECKPOINTS_KEPT_MAX: u8 = 8;
/// How many checkpoints a record may list beyond `keep`: two commits, and two that are being copied.
const LISTED_BEYOND_KEEP: usize = 4;
/// The room that one checkpoint may take in a record.
const LISTED_BYTES: usize = 2_000;

/// How the mesh keeps a job's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Checkpointing {
    /// How many clusters store each checkpoint.
    pub copies: u8,
    /// How many durable checkpoints are kept.
    pub keep: u8,
    /// An `s3://` address to which checkpoints are also written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

impl Default for Checkpointing {
    fn default() -> Self {
        Self { copies: COPIES, keep: 3, to: None }
    }
}

impl Checkpointing {
    /// The room that a new record leaves for listing the checkpoints.
    pub fn room(&self) -> usize {
        (usize::from(self.keep) + LISTED_BEYOND_KEEP) * LISTED_BYTES
    }
}

/// Names a checkpoint within its job. A greater one is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct CheckpointId {
    /// The attempt that wrote it.
    pub epoch: Epoch,
    /// Its number within that attempt, from 1. Numbers may be skipped.
    pub sequence: u64,
}

impl fmt::Display for CheckpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.sequence)
    }
}

/// When and how a snapshot was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Taken {
    /// When.
    pub at: WallTime,
    /// The job asked for it with `starling checkpoint commit`. Otherwise Starling took it by itself.
    pub committed: bool,
    /// How many milliseconds it took, or 0 if that was not measured.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub took_ms: u32,
}

/// The content of an attempt's checkpoint folder at one moment, with the files of all its ranks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its number within the attempt.
    pub sequence: u64,
    /// Its files.
    pub tree: Tree,
    /// When and how it was taken.
    pub taken: Taken,
}

/// What a record remembers about checkpoints, besides their trees.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CheckpointState {
    /// The newest checkpoint that was ever listed. Only newer ones may follow.
    pub newest: Option<CheckpointId>,
    /// The attempt that has ended and whose cluster has yet to list its last snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saving: Option<Epoch>,
    /// A checkpoint has been durable, so the job must not start from the beginning unless a user says so.
    pub ever_durable: bool,
    /// The last time that the job had to fall back, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl CheckpointState {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Files {
    /// Whether the job has had a durable checkpoint, and has none any more.
    pub fn checkpoints_lost(&self) -> bool {
        self.checkpointing.ever_durable && self.checkpoints().next().is_none()
    }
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

    /// The clusters that are listed for it, for messages.
    pub fn places(&self) -> String {
        self.copies.iter().map(|copy| copy.holder.peer.as_str()).collect::<Vec<_>>().join(", ")
    }
}

impl JobRecord {
    /// Why the next attempt cannot get its checkpoint, or the outputs of the one before it, now.
    pub fn checkpoint_wait(&self, view: &View) -> Option<String> {
        let saving = self.files.checkpointing.saving.map(|epoch| (epoch, "last checkpoint"));
        if let Some((epoch, what)) = saving.or(self.files.collecting.map(|epoch| (epoch, "outputs"))) {
            let cluster = self.cluster_of(epoch).map_or("its last cluster", |cluster| cluster.as_str());
            return Some(format!("{cluster} is storing the {what} of attempt {epoch}"));
        }
        if crate::resume::relies_on_outputs(self)
            && let Some(newest) = self.files.outputs()
            && self.earlier_outputs(Epoch(u64::MAX), view).is_empty()
        {
            return Some(format!(
                "no cluster that has the outputs from which it continues can be reached (they were stored at {}); \
                 to start from the beginning, cancel it and submit it again",
                newest.places()
            ));
        }
        self.spec.checkpointing()?;
        let reject = format!("starling checkpoint rm {}", self.id().short());
        if self.files.checkpoints_lost() {
            return Some(format!(
                "all of its checkpoints are lost; `{reject}` lets it start from the beginning"
            ));
        }
        let (id, newest) = self.checkpoint_to_restore()?;
        newest.out_of_reach(view).then(|| {
            let why = match super::loss(newest, view) {
                Some(cause) => format!("its checkpoint {id} is lost ({cause})"),
                None => format!(
                    "no cluster that has its checkpoint {id} can be reached (it was stored at {})",
                    newest.places()
                ),
            };
            format!("{why}; `{reject} {id}` gives that checkpoint up")
        })
    }
}

impl crate::JobSpec {
    /// A warning for a job whose progress stays behind when it moves, unless its clusters share the checkpoint's path.
    pub fn checkpoint_warning(&self) -> Option<String> {
        let path = &self.checkpoint.as_ref()?.path;
        (path.starts_with('/') && self.placement.clusters.len() != 1).then(|| {
            format!(
                "the job resumes at another cluster only if that cluster shares the folder {path}; with \
                 a relative folder such as `--checkpoint ./results`, or `--checkpoint auto`, Starling moves the checkpoints itself"
            )
        })
    }
}
