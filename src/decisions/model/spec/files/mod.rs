//! What a job's spec says about files: its uploaded code, outputs, checkpoints and datasets, and where they may go.

mod checkpointing;
mod dataset_use;
mod restricted;
mod restriction;
mod s3;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{Bytes, TreeId};

pub use self::checkpointing::{CHECKPOINT_COPIES_MAX, CHECKPOINTS_KEPT_MAX, CheckpointId, Checkpointing};
pub use self::dataset_use::{DatasetUse, STREAM_FAILED_SUFFIX, STREAMING_SUFFIX, StageMode, split_entry};
pub use self::restricted::Restricted;
pub use self::restriction::Restriction;
pub use self::s3::{S3Address, StoreScope};
use crate::JobSpec;
use crate::input::words;

/// How many copies of a tree are kept, where that many clusters may store it.
pub const COPIES: u8 = 2;

/// What a job takes along and what it brings back.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct FilesSpec {
    /// The uploaded folder, in a copy of which the job runs. If the spec also has a `workdir`, the job runs in that
    /// folder instead at clusters that share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Tree>,
    /// The paths to keep, relative to the working folder. If empty, the new and changed files of `code` are kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<String>,
    /// An `s3://` address to which the outputs are also written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outputs_to: Option<String>,
    /// Present if the mesh keeps the job's checkpoints. The spec's `checkpoint` then has an empty path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<Checkpointing>,
    /// The entries of `data` that name stored datasets. The peer that accepts the job fills this in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<DatasetUse>,
    /// How entries of `data` are staged, where the job does not use the default.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stage: BTreeMap<String, StageMode>,
    /// Present if one of `datasets` is restricted. The peer that accepts the job fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restricted: Option<Restricted>,
}

impl FilesSpec {
    /// Whether the job leaves outputs. One that only has checkpoints or datasets does not.
    pub fn has_outputs(&self) -> bool {
        self.code.is_some() || !self.outputs.is_empty()
    }

    /// Whether only peers of [`WIRE_DATA`](crate::mesh::feature::WIRE_DATA) or later can read the job.
    pub fn needs_wire_data(&self) -> bool {
        self.outputs_to.is_some()
            || self.checkpoints.is_some()
            || !self.datasets.is_empty()
            || !self.stage.is_empty()
    }

    /// How this dataset is staged.
    pub fn stage_of(&self, dataset: &DatasetUse) -> StageMode {
        self.stage.get(&dataset.entry).copied().unwrap_or_default()
    }
}

/// A content-addressed tree of files, and its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tree {
    /// The hash of its manifest.
    pub id: TreeId,
    /// The number of files and symbolic links.
    pub files: u64,
    /// The size of all files together.
    pub bytes: Bytes,
}

impl JobSpec {
    /// The uploaded folder, if the job has one.
    pub fn code(&self) -> Option<&Tree> {
        self.files.as_ref()?.code.as_ref()
    }

    /// How the mesh keeps the job's checkpoints, if it does.
    pub fn checkpointing(&self) -> Option<&Checkpointing> {
        self.files.as_ref()?.checkpoints.as_ref()
    }

    /// The stored datasets that the job reads.
    pub fn datasets(&self) -> &[DatasetUse] {
        self.files.as_ref().map_or(&[], |files| &files.datasets)
    }
}

/// Checks the path of an output and returns its plain form: `./out/` becomes `out`.
pub fn output_path(text: &str) -> Result<String, &'static str> {
    if !words::printable(text) {
        return Err("must be a path of 1 to 1024 bytes without control characters");
    }
    if text.starts_with('/') || text.starts_with("~/") || text.contains("://") {
        return Err(if text.starts_with("s3://") {
            "must be a relative path; give an s3:// address as outputs.to, or with --output-to"
        } else {
            "must be a path relative to the job's working folder, such as out"
        });
    }
    if text.contains(['*', '?']) {
        return Err("must not be a pattern: name a file, or a folder that holds the files");
    }
    let parts: Vec<&str> = text.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") {
        return Err("must stay inside the job's working folder, so it cannot contain ..");
    }
    Ok(if parts.is_empty() { ".".into() } else { parts.join("/") })
}
