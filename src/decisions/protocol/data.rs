//! The commands and events between the core and the peer's data service, which stores and transfers content-addressed
//! file trees. The core itself sees no file contents, except for small logs.

use serde::{Deserialize, Serialize};
use starling_base::{JobId, PeerName, TreeId};
use starling_model::JobSpec;
use starling_model::files::disk_share::DiskUse;
use starling_model::files::flow::Flow;
use starling_model::files::staging::Part;
use starling_model::files::{CheckpointId, Role};
use starling_model::record::Birth;
use starling_model::record::extension::Amendment;
use starling_model::record::files::{
    Assessment, AttemptOutputs, SmallLogs, Snapshot, UnfinishedFile, UnsavedOutputs,
};
use starling_model::record::measured::metrics::Reported;
use starling_model::report::racks;
use starling_model::spec::files::{S3Address, Tree};

use crate::attempt::AttemptKey;
pub use crate::attempt::{EarlierOutputs, Restore};

/// A command for the data service. It is carried out after the writes before it, and may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataCommand {
    /// Protects the tree from garbage collection from now on, whether or not it is here yet. After a restart,
    /// `Peer::pinned_trees` gives the whole set.
    Pin(TreeId),
    /// No record needs this disk's copy any more, so it becomes cache.
    Unpin(TreeId),
    /// The job or dataset of this unpinned tree is deleted, so the tree is not worth caching.
    Discard(TreeId),
    /// Deletes all that an attempt of a deleted job has left at the cluster. It does nothing unless the backend has
    /// forgotten the attempt.
    Erase(AttemptKey),
    /// For the backend: the job's record and its tenant's quota allow this attempt a longer grace period.
    ExtendGrace {
        /// The attempt.
        key: AttemptKey,
        /// The whole period. `Span::FOREVER` means `never`.
        grace: starling_base::Span,
    },
    /// For the backend: a running attempt gets a longer time limit. It is repeated until [`DataEvent::LimitRaised`]
    /// answers.
    RaiseLimit {
        /// The attempt.
        key: AttemptKey,
        /// The whole limit, from the attempt's start.
        limit: starling_base::Span,
        /// The number of the attempt's ranks.
        ranks: u32,
    },
    /// For the backend: the wait for this unreachable attempt is over, and there is capacity for a replacement.
    Replaceable(AttemptKey),
    /// Tells a backend with pools which machines are needed.
    Rent(crate::on_demand::Demand),
    /// Removes all traces of a queued allocation that has ended, so that its key can be used again. It is sent once in each
    /// run of the peer, and [`DataEvent::AllocationErased`] answers.
    EraseAllocation(AttemptKey),
    /// Prefetches data for queued jobs, and keeps it until `Release`. [`DataEvent::Prefetched`] answers.
    Prefetch {
        /// Names the request in this run of the peer.
        ticket: u64,
        /// What to bring.
        what: Box<crate::prefetch::Prefetch>,
    },
    /// No job needs this any more. A transfer stops, and a dataset may be evicted.
    Release {
        /// The request.
        ticket: u64,
    },
    /// Makes sure that a pinned tree is here, verified and synced. [`DataEvent::Fetched`] answers.
    Fetch {
        /// The tree.
        tree: TreeId,
        /// The peers that may have it, in the order to try.
        from: Vec<PeerName>,
        /// What the transfer is for.
        flow: Box<Flow>,
    },
    /// Reads a tree from this disk and checks it against its hashes. [`DataEvent::Verified`] answers.
    Verify(TreeId),
    /// Answers [`DataEvent::Snapshot`] and [`DataEvent::CheckpointProgress`] with what the record says.
    CheckpointProgress {
        /// The attempt.
        key: AttemptKey,
        /// Snapshots up to this sequence number need not be held or reported any more: they are pinned, or not wanted.
        listed: u64,
        /// The highest sequence number among this attempt's durable, committed checkpoints, or 0.
        durable: u64,
        /// Whether the attempt is fenced: it was superseded, so the record accepts no more of its checkpoints.
        fenced: bool,
        /// A sequence number and a reason, if the commits after that number and up to `listed` cannot become durable in
        /// the record's current state.
        problem: Option<(u64, String)>,
        /// The holder of checkpoint `durable`, if that is its only one although other clusters are meant to have copies.
        sole_holder: Option<PeerName>,
    },
    /// Answers [`DataEvent::HashingSnapshot`] with the other peers that would get copies if the snapshot were listed now.
    SendAhead {
        /// The attempt.
        key: AttemptKey,
        /// The peers that would get copies.
        to: Vec<PeerName>,
        /// What the transfers are for.
        flow: Box<Flow>,
    },
    /// An attempt with checkpoints has ended. Its remaining snapshots are reported, the last one is taken if the attempt
    /// exited after a notice, and once all are `listed`, [`DataEvent::CheckpointsFinished`] answers. The backend is not
    /// told to forget the attempt before that.
    FinishCheckpoints(AttemptKey),
    /// Stores the logs of an ended attempt, and its outputs if asked, as trees. [`DataEvent::Collected`] answers. The
    /// trees must stay for some minutes after that, until they are pinned.
    Collect {
        /// The attempt.
        key: AttemptKey,
        /// Present if outputs are wanted. In that case the backend is not told to forget the attempt before they are pinned.
        outputs: Option<Box<JobSpec>>,
        /// The outputs of earlier attempts, from the oldest to the newest, which the new tree should include.
        earlier: Vec<EarlierOutputs>,
        /// The files that those attempts have left unfinished.
        unfinished: Vec<UnfinishedFile>,
        /// Whether the logs are wanted.
        logs: bool,
        /// Whether the record may hold them, so that small ones need no tree.
        small_logs: bool,
    },
    /// Answers [`DataEvent::DiskRoom`], and follows changes: how this disk is divided among the tenants.
    DiskUse(DiskUse),
    /// Writes a tree to object storage. [`DataEvent::Exported`] answers.
    Export(Box<ExportTask>),
}

/// The export of one of a job's trees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportTask {
    /// The job.
    pub job: JobId,
    /// The tree's role in the job, such as outputs or a checkpoint.
    pub role: Role,
    /// The tree.
    pub tree: TreeId,
    /// The peers that may have it, in the order to try.
    pub from: Vec<PeerName>,
    /// What the transfer is for.
    pub flow: Flow,
    /// The folder to write.
    pub to: S3Address,
    /// For a checkpoint, the ones that stay once it is written.
    pub kept: Option<KeptCheckpoints>,
}

/// The checkpoints of a job that stay in object storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptCheckpoints {
    /// The job's folder.
    pub folder: S3Address,
    /// The checkpoints that its record lists.
    pub listed: Vec<CheckpointId>,
    /// The number of checkpoints to keep. The newest other complete ones fill up `listed` to this number.
    pub keep: u8,
}

/// What has been measured of an attempt so far.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Measurement {
    /// The metrics that its program has reported, unless its samples were not read.
    pub metrics: Option<Reported>,
    /// The energy that its GPUs have used, if that is measured.
    pub gpu_joules: Option<u64>,
    /// What its rented machines cost in an hour, in millionths of a US dollar, if it has any.
    pub rent_usd_micro: Option<u64>,
    /// Whether the attempt has ended.
    pub is_final: bool,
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
    /// The backend can hold queued allocations.
    NativeQueue(crate::allocation::NativeQueue),
    /// The operator's caps on tenants. They must arrive before anything that could lead to an offer.
    TenantCaps(starling_model::report::caps::TenantCaps),
    /// What all jobs of a shared cluster held when this peer started, its own included. Without nodes, that is unknown.
    UsageAtStart(Box<crate::backend::ClusterState>),
    /// The pools that start no machines for now, by name.
    PoolTroubles(std::collections::BTreeMap<String, crate::on_demand::PoolTrouble>),
    /// The supervisor will stop this attempt at this time, because of its site's time limit.
    LimitStop(AttemptKey, starling_base::WallTime),
    /// Nothing is left of a queued allocation.
    AllocationErased(AttemptKey),
    /// All supervisors of a running attempt have taken this longer time limit.
    LimitRaised(AttemptKey, starling_base::Span),
    /// An attempt of a script is about to start in the user's own folder.
    RunsInPlace(AttemptKey),
    /// An attempt whose end is about to be reported has left files that it did not name as outputs.
    NewFiles(AttemptKey),
    /// An attempt is about to start with a writable volume that other clusters do not share.
    WritesVolume(AttemptKey),
    /// Precedes the news of an attempt's start, a snapshot or its end, if it has a price or has reported metrics. The
    /// core writes both to the job's record at once.
    Measured(AttemptKey, Box<Measurement>),
    /// A verification has ended.
    Verified {
        /// The tree.
        tree: TreeId,
        /// Whether it is here and whole.
        intact: bool,
    },
    /// The progress of a `Prefetch`. `There` and `Fails` are final.
    Prefetched {
        /// The request.
        ticket: u64,
        /// The transfer's state, and the reason if it failed.
        part: Box<Part>,
    },
    /// The bytes that the store could still take if it evicted its cache. It is measured every few seconds.
    DiskRoom(u64),
    /// What the folders of attempts and tenants took on that disk when they were last measured. It follows each `DiskRoom`.
    FolderSizes(Box<crate::disks::FolderSizes>),
    /// What the nodes with disks of their own have and lack. It replaces what was said before.
    NodeDisks(Vec<crate::disks::NodeDisk>),
    /// The rack of each node. It replaces the previous report.
    Racks(Box<racks::Racks>),
    /// A pinned tree that was here is missing or corrupt.
    Damaged(TreeId),
    /// A damaged tree is whole again, perhaps because a user has uploaded it.
    Repaired(TreeId),
    /// A snapshot of an attempt's checkpoint folder is in the store. It is held, and reported again every second or so,
    /// until [`DataCommand::CheckpointProgress`] says that it is `listed`.
    Snapshot {
        /// The attempt.
        key: AttemptKey,
        /// The snapshot.
        snapshot: Snapshot,
        /// The supervisor's assessment of whether an automatic snapshot is complete, if it made one.
        assessment: Option<Assessment>,
        /// Whether the attempt had by then written outputs that are not in the snapshot, if that is known.
        unsaved_outputs: Option<UnsavedOutputs>,
    },
    /// Asks for [`DataCommand::CheckpointProgress`], while a committed checkpoint is not known to be durable.
    CheckpointProgress(AttemptKey),
    /// A large snapshot of this attempt is being hashed. [`DataCommand::SendAhead`] may answer.
    HashingSnapshot(AttemptKey),
    /// An ended attempt has no more snapshots to report. The text says why its last one was not stored, if it was not.
    CheckpointsFinished(AttemptKey, Option<String>),
    /// Every holder has answered that its copy of the checkpoint which this attempt should restore is corrupt or missing.
    /// The core drops the checkpoint, and the attempt's next `Start` names the one before it.
    CheckpointCorrupt {
        /// The attempt.
        key: AttemptKey,
        /// The checkpoint.
        checkpoint: CheckpointId,
        /// What the holders said.
        why: String,
    },
    /// Asks for the jobs on this disk whose submitters still have to be notified. It is answered like `Input::Client`.
    Unnotified {
        /// Names the request.
        token: u64,
    },
    /// Asks for the jobs that this peer coordinates and that wait for the files of an ended array. It is answered like
    /// `Input::Client`.
    AwaitingTrials {
        /// Names the request.
        token: u64,
    },
    /// The API changes a job's record. It is answered like `Input::Client`, with that record.
    Amend {
        /// Names the request.
        token: u64,
        /// The job.
        birth: Box<Birth>,
        /// The change.
        amendment: Box<Amendment>,
    },
    /// An export has ended.
    Exported {
        /// The job.
        job: JobId,
        /// The tree.
        role: Role,
        /// Why it failed, if it did. It is not tried again.
        problem: Option<String>,
    },
    /// A collection has ended.
    Collected {
        /// The attempt.
        key: AttemptKey,
        /// The attempt's outputs.
        outputs: Box<AttemptOutputs>,
        /// The attempt's logs, unless they are empty.
        logs: Option<CollectedLogs>,
        /// Whether the disk had no room for the logs, so that they should be collected again.
        logs_left: bool,
    },
}

/// The logs of an ended attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CollectedLogs {
    /// Logs that are stored as a tree.
    Tree(Tree),
    /// Logs that are small enough to be kept in the job's record.
    Small(Box<SmallLogs>),
}

impl CollectedLogs {
    /// The tree in the store, if there is one.
    pub fn stored(&self) -> Option<Tree> {
        match self {
            Self::Tree(tree) => Some(*tree),
            Self::Small(_) => None,
        }
    }
}

impl DataEvent {
    /// The attempt, if this is a report about its checkpoints.
    pub fn checkpoints_of(&self) -> Option<AttemptKey> {
        match self {
            Self::Snapshot { key, .. }
            | Self::CheckpointProgress(key)
            | Self::HashingSnapshot(key)
            | Self::CheckpointCorrupt { key, .. } => Some(*key),
            _ => None,
        }
    }
}

/// A hint about a job's trees. The receiver reads the record through the register and acts only on that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesHint {
    /// The record's immutable header, which hashes to the job's id and names its replicas.
    pub birth: Birth,
    /// Whether the record is about to be garbage-collected, so that the receiver should read it again soon.
    #[serde(default)]
    pub ending: bool,
    /// Whether the receiver should export the tree that is due.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub export: bool,
}
