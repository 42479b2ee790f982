//! Checkpoints that the mesh keeps for a job.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{Epoch, WallTime};

use super::{COPIES, Tree};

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
