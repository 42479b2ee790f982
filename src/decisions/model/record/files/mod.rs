//! The part of a job's record that lists its stored code, outputs, logs and checkpoints, and the changes to that list.
//!
//! Each is a *tree*: an immutable, content-addressed folder. Every copy of a tree is first entered in the record under
//! a number that is never reused, then pinned and stored by its holder, and then confirmed by a change that requires
//! the entry. A holder unpins only after it has seen its number dropped, so a late confirmation can never name deleted
//! bytes. Only [`SmallLogs`] are kept in the record itself. docs/development/files.md explains the protocol.

pub(super) mod assessment;
mod attempt_outputs;
mod change;
mod checkpoint;
mod checkpoint_change;
#[cfg(test)]
mod checkpoint_tests;
mod export;
mod logs;
#[doc(hidden)]
pub mod new_files;
mod notes;
mod outputs;
#[cfg(test)]
mod outputs_tests;
mod result;
mod salvage;
#[cfg(test)]
mod tests;
mod unfinished;
mod unsaved;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{Epoch, PeerName};

pub use self::assessment::{AssessedSnapshot, Assessment};
pub use self::attempt_outputs::{AttemptOutputs, Shortfall};
pub use self::change::FilesChange;
pub use self::checkpoint::{CheckpointState, Snapshot};
pub use self::checkpoint_change::{CheckpointChange, DropCause};
pub use self::export::CHECKPOINT_FOLDER;
pub use self::logs::SmallLogs;
pub use self::outputs::OutputsChange;
pub use self::result::{ResultLayer, ResultStatus};
pub use self::salvage::{FilesBackup, Salvage};
pub use self::unfinished::{Flaw, UnfinishedFile};
pub use self::unsaved::{HiddenFile, Unsaved, UnsavedFile, UnsavedOutputs};
use crate::JobRecord;
use crate::files::{Role, StoredTree, TreeCopy};

#[doc(hidden)]
pub use self::notes::FilesNote;

/// Each recovery of a record starts a new range of copy numbers of this size.
const NUMBERS_PER_RECOVERY: u64 = 1 << 32;
/// The number of attempts whose logs a record lists. Older ones are dropped.
pub const LOGS_KEPT: usize = 3;
/// The longest note on a tree, in bytes.
pub const NOTE_BYTES_MAX: usize = 500;
/// The room that a new record leaves for listing its trees and their copies.
pub const RECORD_ROOM_BYTES: usize = 12 * 1024;

/// The part of a job's record that lists its trees.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Files {
    /// The next copy number. It also rises with every change of plan, which makes such changes conditional.
    pub next: u64,
    /// The trees.
    pub trees: Vec<StoredTree>,
    /// The attempt that has ended and whose cluster has yet to store its outputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub collecting: Option<Epoch>,
    /// What is missing from the outputs, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outputs_note: Option<String>,
    /// How far the job's checkpoints have come.
    #[serde(skip_serializing_if = "CheckpointState::is_empty")]
    pub checkpointing: CheckpointState,
}

impl Files {
    /// Whether the record has never had a tree.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The tree with this role.
    pub fn tree(&self, role: Role) -> Option<&StoredTree> {
        self.trees.iter().find(|stored| stored.role == role)
    }

    /// The outputs of the last attempt that left some.
    pub fn outputs(&self) -> Option<&StoredTree> {
        self.trees
            .iter()
            .filter(|stored| matches!(stored.role, Role::Outputs(_)))
            .max_by_key(|stored| stored.role)
    }

    /// Every copy, with its tree.
    pub fn copies(&self) -> impl Iterator<Item = (&StoredTree, &TreeCopy)> {
        self.trees.iter().flat_map(|stored| stored.copies.iter().map(move |copy| (stored, copy)))
    }

    /// Whether the record has given this number out and no longer lists it. Only then may its holder unpin.
    ///
    /// A number from before a recovery is never dropped, because the lost replicas may have given it out.
    pub fn dropped(&self, number: u64) -> bool {
        number < self.next
            && number / NUMBERS_PER_RECOVERY == self.next / NUMBERS_PER_RECOVERY
            && self.copies().all(|(_, copy)| copy.number != number)
    }

    /// Skips every number that lost replicas can have given out.
    pub(crate) fn recovered(&mut self) {
        self.next = (self.next / NUMBERS_PER_RECOVERY + 1).saturating_mul(NUMBERS_PER_RECOVERY);
    }

    /// Whether the job's own code is still on too few disks. As long as it is, the job is neither placed nor
    /// acknowledged.
    pub fn awaits_code(&self) -> bool {
        self.tree(Role::Code).is_some_and(|code| !code.durable)
    }

    /// Whether outputs are still being collected or copied to a second cluster.
    pub fn copying_outputs(&self) -> bool {
        self.collecting.is_some() || self.outputs().is_some_and(|outputs| !outputs.durable)
    }
}

impl JobRecord {
    /// The cluster that ran this attempt, while the record remembers it.
    pub fn cluster_of(&self, epoch: Epoch) -> Option<&PeerName> {
        self.attempts.iter().rfind(|attempt| attempt.epoch == epoch).map(|attempt| &attempt.cluster)
    }
}
