//! A job's settings for the checkpoints that the mesh keeps for it.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::Epoch;

use super::COPIES;

/// The most copies that a job may ask for. Repair needs room in the record for two more.
pub const CHECKPOINT_COPIES_MAX: u8 = 3;
/// The most durable checkpoints that a job may keep.
pub const CHECKPOINTS_KEPT_MAX: u8 = 8;
/// How many checkpoints a record may list beyond `keep`: two commits, and two that are being copied.
const LISTED_BEYOND_KEEP: usize = 4;
/// The room that one checkpoint may take in a record.
const LISTED_BYTES: usize = 2_000;

/// Names a checkpoint within its job. A greater one is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct CheckpointId {
    /// The attempt that wrote it.
    pub epoch: Epoch,
    /// The checkpoint's number within that attempt, from 1. Numbers may be skipped.
    pub sequence: u64,
}

impl fmt::Display for CheckpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.sequence)
    }
}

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
