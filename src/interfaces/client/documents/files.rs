//! The documents about a job's code, outputs and stored logs.

mod checkpoints;
mod exports;
mod result;
mod storage;
mod transfers;

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{Bytes, CompactCollect, CompactSort, PeerName, TreeId, WallTime};
use starling_model::JobRecord;
use starling_model::files::{Role, StoredTree, TreeCopy, loss};
use starling_model::record::files::{SmallLogs, new_files};
use starling_model::report::{Liveness, View};
use starling_model::spec::files::{DatasetUse, FilesSpec, StageMode};

pub use self::checkpoints::{CheckpointsDocument, KeptCheckpoint};
use self::exports::export_delay;
pub use self::exports::{ExportDocument, ExportState};
pub use self::result::{
    LayerDocument, LiveFilesRequest, ResultDocument, UnsyncedFiles, UnsyncedRequest, UnsyncedTree,
};
pub use self::storage::*;
pub use self::transfers::*;

/// If collecting the outputs takes longer than this, the user is told.
const COLLECTED_WITHIN_MS: u64 = 60_000;

/// The response to `GET /v1/uploads`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UploadLimitsDocument {
    /// The largest folder that this peer accepts, in bytes.
    pub bytes_max: u64,
    /// The most files in such a folder.
    pub files_max: u64,
}

/// How to upload a job's code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CodeUploadDocument {
    /// The fields that peers of every version give.
    #[serde(flatten)]
    pub limits: UploadLimitsDocument,
    /// Whether the tree may have its files' modification times, because every peer knows what to do with them.
    #[serde(default)]
    pub takes_times: bool,
}

/// A job's files and the clusters that keep them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FilesDocument {
    /// The uploaded folder. For a job of an array or a group, its parent lists the copies.
    pub code: Option<StoredDocument>,
    /// The stored datasets that the job reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<DatasetUseDocument>,
    /// The outputs, once they have been collected.
    pub outputs: Option<StoredDocument>,
    /// The state of the outputs.
    pub outputs_state: OutputsState,
    /// What is missing from the outputs, and why.
    pub outputs_note: Option<String>,
    /// Why the outputs are delayed or lost, as the responding peer sees it.
    pub outputs_problem: Option<String>,
    /// The logs of ended attempts.
    pub logs: Vec<StoredDocument>,
    /// The checkpoints, if the mesh keeps them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<super::CheckpointsDocument>,
    /// The exports to object storage: the outputs first, then the checkpoints from the newest.
    #[serde(default)]
    pub exports: Vec<ExportDocument>,
}

/// The state of a job's outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutputsState {
    /// The job has no uploaded folder, names no outputs, and has not ended with new files.
    NotKept,
    /// The job is an array or has task groups, and each of its jobs has its own outputs.
    InParts,
    /// The job has not ended.
    Pending,
    /// The job has ended, and its outputs are being collected, copied to a second cluster, or exported.
    Copying,
    /// The outputs are durable.
    Stored,
    /// The job has ended without outputs.
    Empty,
    /// Every cluster that had the outputs has left the mesh.
    Lost,
}

/// A stored tree of files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredDocument {
    /// The tree's id, which is a hash of its content.
    pub tree: TreeId,
    /// The attempt that wrote the tree; null for code.
    pub epoch: Option<u64>,
    /// The number of files and symbolic links.
    pub files: u64,
    /// The size of all files together.
    pub bytes: u64,
    /// True once the tree is on two clusters, or on the only one that may store it.
    pub durable: bool,
    /// The tree's copies.
    pub copies: Vec<CopyDocument>,
}

/// One cluster's copy of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CopyDocument {
    /// The cluster.
    pub cluster: PeerName,
    /// True once the copy is verified and on the cluster's disk.
    pub confirmed: bool,
    /// Why the cluster has not been able to store the copy.
    pub problem: Option<String>,
}

/// The response to `GET /v1/jobs/{id}/outputs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutputList {
    /// The tree of the outputs.
    pub tree: TreeId,
    /// The number of files and symbolic links on all pages.
    pub total: u64,
    /// The files and symbolic links on this page.
    pub files: Vec<OutputDocument>,
}

/// A file or symbolic link among the outputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutputDocument {
    /// The path, for display. Bytes that are not UTF-8 are replaced.
    pub path: String,
    /// The size.
    pub bytes: u64,
    /// Where it points, if it is a symbolic link.
    pub link: Option<String>,
    /// The path and query that download it, if it is a file.
    pub url: Option<String>,
}

impl From<&TreeCopy> for CopyDocument {
    fn from(copy: &TreeCopy) -> Self {
        Self { cluster: copy.holder.peer.clone(), confirmed: copy.confirmed, problem: copy.problem.clone() }
    }
}

impl StoredDocument {
    pub(super) fn new(stored: &StoredTree) -> Self {
        let copies = stored.copies.iter().map(CopyDocument::from);
        Self {
            tree: stored.tree.id,
            epoch: match stored.role {
                Role::Code | Role::Version { .. } => None,
                Role::Checkpoint(id) => Some(id.epoch.0),
                Role::Outputs(epoch) | Role::Logs(epoch) => Some(epoch.0),
            },
            files: stored.tree.files,
            bytes: stored.tree.bytes.0,
            durable: stored.durable,
            copies: copies.collect(),
        }
    }

    /// The copies of logs in a record are its replicas.
    fn in_record(logs: &SmallLogs, record: &JobRecord) -> Self {
        let copies = record.homes().iter().map(|home| CopyDocument {
            cluster: home.peer.clone(),
            confirmed: true,
            problem: None,
        });
        let tree = logs.tree;
        let epoch = Some(logs.epoch.0);
        Self {
            tree: tree.id,
            epoch,
            files: tree.files,
            bytes: tree.bytes.0,
            durable: true,
            copies: copies.collect(),
        }
    }

    /// The tree's size and copies in words: `3 files, 2 KiB; on berlin, oslo (copying)`.
    pub fn words(&self) -> String {
        let copies = self.copies.iter().map(|copy| match (&copy.problem, copy.confirmed) {
            (_, true) => copy.cluster.to_string(),
            (Some(problem), false) => format!("{} (failing: {problem})", copy.cluster),
            (None, false) => format!("{} (copying)", copy.cluster),
        });
        format!("{}; on {}", size_words(self.files, self.bytes), copies.collect::<Vec<_>>().join(", "))
    }
}

/// What to do about outputs that their cluster could not store.
pub fn unstored_outputs_remedy(record: &JobRecord) -> Option<String> {
    let cluster = &record.attempts_left_behind().last()?.cluster;
    Some(format!("{cluster} keeps trying to store them, so make room for them there"))
}

/// A version of a dataset that a job reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DatasetUseDocument {
    /// The dataset's name.
    pub name: String,
    /// The version that the job was submitted with.
    pub version: u64,
    /// The number of files and symbolic links.
    pub files: u64,
    /// The size of all files together.
    pub bytes: u64,
    /// When the job may start, relative to the dataset's arrival.
    pub stage: StageMode,
}

impl DatasetUseDocument {
    pub(super) fn all(files: &FilesSpec) -> Vec<Self> {
        let one = |used: &DatasetUse| Self {
            name: used.name.clone(),
            version: used.version,
            files: used.tree.files,
            bytes: used.tree.bytes.0,
            stage: files.stage_of(used),
        };
        files.datasets.iter().map(one).collect()
    }

    /// In words: `corpus@3 (2 files, 5 GiB; stage: wait)`.
    pub fn words(&self) -> String {
        let size = size_words(self.files, self.bytes);
        format!("{}@{} ({size}; stage: {})", self.name, self.version, self.stage.as_str())
    }
}

/// The size of a tree in words: `3 files, 2 KiB`.
pub fn size_words(files: u64, bytes: u64) -> String {
    format!("{files} {}, {}", if files == 1 { "file" } else { "files" }, Bytes(bytes))
}

impl FilesDocument {
    /// What a record says about its files; none if it has none.
    pub fn of(record: &JobRecord) -> Option<Self> {
        let files = &record.files;
        let small = SmallLogs::all(record);
        let exporting =
            record.next_export().is_some_and(|(stored, _)| matches!(stored.role, Role::Outputs(_)));
        let has_new_files = new_files::were_left(record);
        let outputs_state = match &record.spec.files {
            None if !has_new_files && files.trees.is_empty() && small.is_empty() => return None,
            None if !has_new_files => OutputsState::NotKept,
            Some(wanted) if !has_new_files && !wanted.has_outputs() => OutputsState::NotKept,
            _ if record.array.is_some() || record.groups.is_some() => OutputsState::InParts,
            // Outputs are also collected between attempts. A group's record may stay open after its last one.
            _ if !record.state.is_final() && record.group_of.is_none() => OutputsState::Pending,
            _ if files.copying_outputs() || exporting => OutputsState::Copying,
            _ if !record.result_layers().is_empty() => OutputsState::Stored,
            _ if record.state.is_final() => OutputsState::Empty,
            _ => OutputsState::Pending,
        };
        let logs = files.trees.iter().filter(|stored| matches!(stored.role, Role::Logs(_)));
        let mut logs: Vec<_> = logs
            .map(StoredDocument::new)
            .chain(small.iter().map(|logs| StoredDocument::in_record(logs, record)))
            .collect();
        logs.compact_sort_by_key(|stored| stored.epoch);
        Some(Self {
            code: files.tree(Role::Code).map(StoredDocument::new),
            datasets: record.spec.files.as_ref().map(DatasetUseDocument::all).unwrap_or_default(),
            outputs: files.outputs().map(StoredDocument::new),
            outputs_state,
            outputs_note: files.outputs_note.as_ref().map(|note| {
                unstored_outputs_remedy(record)
                    .map_or_else(|| note.clone(), |remedy| format!("{note}; {remedy}"))
            }),
            outputs_problem: None,
            logs,
            checkpoints: super::CheckpointsDocument::of(record),
            exports: ExportDocument::all(record),
        })
    }

    /// Adds what only a view of the mesh shows: that the clusters with the outputs are unreachable or gone.
    pub fn observe(&mut self, record: &JobRecord, view: &View, now: WallTime) {
        if let Some(checkpoints) = &mut self.checkpoints {
            let saver = record
                .files
                .checkpointing
                .saving
                .and_then(|epoch| view.members.get(record.cluster_of(epoch)?));
            checkpoints.saving = saver.is_some_and(|member| member.liveness != Liveness::Lost);
            checkpoints.problem = match record.state {
                starling_model::JobState::Pending => record.checkpoint_wait(view),
                _ => record.files.checkpoints().next_back().and_then(|(name, stored)| {
                    Some(format!("its checkpoint {name} is lost ({})", loss(stored, view)?))
                }),
            };
        }
        if self.outputs_state == OutputsState::Pending {
            return;
        }
        // The loss of files that nobody asked to keep does not make a result incomplete.
        let lost = if new_files::were_left(record) { OutputsState::Empty } else { OutputsState::Lost };
        let sources = sources(record, view);
        if sources.is_empty() {
            // A copy that was found to be corrupt is no longer confirmed.
            if let Some(cause) = record.files.outputs().and_then(|stored| loss(stored, view)) {
                self.outputs_state = lost;
                self.outputs_problem = Some(cause);
            }
            return;
        }
        let names = sources.keys().map(|peer| peer.as_str()).collect::<Vec<_>>().join(" and ");
        let ended_ms_ago = record.finished_at.map_or(0, |at| now.0.saturating_sub(at.0));
        self.outputs_problem = if sources.values().all(Option::is_none) {
            self.outputs_state = lost;
            Some(format!("they were only on {names}, which left the mesh or lost the disk"))
        } else if sources.values().all(|liveness| *liveness != Some(Liveness::Alive)) {
            Some(format!("they are only on {names}, which cannot be reached now"))
        } else if record.files.collecting.is_some() {
            let slow = ended_ms_ago > COLLECTED_WITHIN_MS;
            slow.then(|| format!("{names} is still storing them"))
        } else {
            let copies =
                self.outputs.iter().filter(|stored| !stored.durable).flat_map(|stored| &stored.copies);
            copies
                .filter_map(|copy| {
                    Some(format!("{} cannot store them: {}", copy.cluster, copy.problem.as_ref()?))
                })
                .next()
                .or_else(|| export_delay(record, view))
        };
    }

    /// The state of the outputs in words, without their note and problem.
    pub fn outputs_words(&self) -> String {
        match (self.outputs_state, &self.outputs) {
            (OutputsState::Lost, _) | (OutputsState::Empty, Some(_)) => "lost".into(),
            (OutputsState::Copying, Some(stored)) if !stored.durable => format!("copying {}", stored.words()),
            (OutputsState::Copying, None) => "copying".into(),
            (OutputsState::Pending, Some(stored)) => format!("so far {}", stored.words()),
            (_, Some(stored)) => stored.words(),
            (OutputsState::NotKept, None) => "none are kept".into(),
            (OutputsState::InParts, None) => "each of its jobs has its own".into(),
            (OutputsState::Pending, None) => "collected when the job ends".into(),
            (OutputsState::Stored, None) => "in its checkpoint, or left at its cluster".into(),
            (OutputsState::Empty, None) => "none".into(),
        }
    }
}

/// The clusters that have the bytes of a job's outputs, and their liveness; none for one whose disk has left the mesh.
fn sources<'r>(record: &'r JobRecord, view: &View) -> BTreeMap<&'r PeerName, Option<Liveness>> {
    let stored = if record.files.collecting.is_none() { record.files.outputs() } else { None };
    let epoch = record.files.collecting.or(stored.and_then(|stored| match stored.role {
        Role::Outputs(epoch) if !stored.durable => Some(epoch),
        _ => None,
    }));
    // The attempt's own cluster has them before any copy is confirmed.
    let origin = epoch.and_then(|epoch| record.cluster_of(epoch));
    let mut sources: BTreeMap<_, _> = origin
        .map(|peer| (peer, view.members.get(peer).map(|member| member.liveness)))
        .into_iter()
        .compact_collect();
    for copy in stored.iter().flat_map(|stored| &stored.copies) {
        if copy.confirmed || Some(&copy.holder.peer) == origin {
            let member =
                view.members.get(&copy.holder.peer).filter(|member| member.store == copy.holder.store);
            sources.insert(&copy.holder.peer, member.map(|member| member.liveness));
        }
    }
    sources
}
