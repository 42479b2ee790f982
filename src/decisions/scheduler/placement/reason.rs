//! The typed reasons against placing a job at a cluster, with their figures.

use serde::{Deserialize, Serialize};
use starling_base::{Bytes, MilliCpu, PeerName, Span};
use starling_model::cause::Cause;
use starling_model::report::labels::UnmetLabel;
use starling_model::resources::gpu_share::GpuShare;

/// A reason against running one job at one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The peer is a witness, which stores records and runs no jobs.
    Witness,
    /// The job names its clusters, and this is none of them.
    NotChosen,
    /// The cluster is in a region that the job does not accept.
    Region {
        /// The cluster's own location.
        have: String,
        /// The regions that the job accepts.
        wanted: Vec<String>,
    },
    /// The cluster is in a zone that the job does not accept.
    Zone {
        /// The cluster's own location.
        have: String,
        /// The zones that the job accepts.
        wanted: Vec<String>,
    },
    /// A label is missing or has another value.
    Label {
        /// The label's key.
        key: String,
        /// What the job wants.
        wanted: String,
        /// What the cluster has, if it has one.
        have: Option<String>,
    },
    /// The cluster's Slurm has no such partition.
    Partition {
        /// The missing partitions that the job's script names.
        wanted: Vec<String>,
        /// The cluster's partitions.
        have: Vec<String>,
    },
    /// No node of the cluster's Slurm has a feature that the job requires.
    Feature {
        /// The missing features that the job's script names.
        wanted: Vec<String>,
        /// The features of the cluster's nodes.
        have: Vec<String>,
    },
    /// The cluster is outside a compliance domain that the job must stay in.
    Compliance {
        /// The job's domain.
        wanted: String,
        /// The cluster's domains.
        have: Vec<String>,
    },
    /// The cluster cannot run container images.
    NoImages,
    /// The cluster has no GPU of an acceptable model.
    GpuModel {
        /// The models that the job accepts.
        wanted: Vec<String>,
        /// The cluster's models.
        have: Vec<String>,
    },
    /// No node has enough GPUs of an acceptable model.
    GpusPerNode {
        /// The models that the job accepts. An empty list accepts any.
        models: Vec<String>,
        /// GPUs wanted on one node.
        wanted: u32,
        /// The most that any one node has.
        have: u32,
    },
    /// All nodes together have too few GPUs of an acceptable model.
    GpusTotal {
        /// The models that the job accepts. An empty list accepts any.
        models: Vec<String>,
        /// GPUs wanted in all.
        wanted: u64,
        /// The number of acceptable GPUs in the cluster.
        have: u64,
    },
    /// No node has so many CPUs.
    Cpus {
        /// The amount that the job needs on one node.
        wanted: MilliCpu,
        /// The most that any one node has.
        have: MilliCpu,
    },
    /// No node has so much memory.
    Memory {
        /// The amount that the job needs on one node.
        wanted: Bytes,
        /// The most that any one node has.
        have: Bytes,
    },
    /// Too few nodes have the required GPUs, CPUs and memory together.
    Shape {
        /// Nodes wanted.
        nodes: u32,
        /// The GPUs needed on each node.
        gpus: u32,
        /// The CPUs needed on each node.
        cpus: MilliCpu,
        /// The memory needed on each node.
        memory: Bytes,
        /// The number of ranks that would fit on the empty cluster.
        have: u64,
    },
    /// A GPU hour costs more than the job may pay. Both figures are in thousandths of a USD.
    Price {
        /// The cap.
        most: u64,
        /// The price.
        have: u64,
    },
    /// The cluster lacks a dataset that only its holders can read.
    DataAbsent {
        /// The dataset's name.
        name: String,
        /// The dataset's size, if it is known.
        size: Option<Bytes>,
        /// Clusters that hold it.
        held_by: Vec<PeerName>,
        /// Whether an inventory is missing or truncated, so that some cluster may hold the dataset without listing it.
        cut: bool,
    },
    /// The tenant's quota does not allow the job.
    Quota {
        /// The explanation for the user, with its figures.
        text: String,
        /// Whether the quota may allow the job later.
        passing: bool,
    },
    /// The job would fit, but the GPUs are reserved for another tenant.
    Reserved {
        /// The explanation for the user, with its figures.
        text: String,
    },
    /// The job is first in line there, but no nodes are held for it, because older jobs have nodes held elsewhere.
    OlderFirst,
    /// The cluster's report, or a part of it, has not arrived yet.
    NotReported {
        /// The missing part: `capacity`, `queue`, or `it` for the whole report.
        part: String,
    },
    /// The cluster has been silent for a long time.
    Lost,
    /// The cluster has been silent for a short time.
    Suspect,
    /// The cluster is draining.
    Drains,
    /// The cluster takes no new jobs.
    Closed {
        /// The reason that the cluster gave.
        why: String,
    },
    /// The cluster's report is too old to act on.
    Stale {
        /// The report's age.
        age: Span,
    },
    /// Too few GPUs of an acceptable model are free now.
    GpusBusy {
        /// The GPUs that the job needs in total.
        wanted: u64,
        /// The free GPUs, less those of recent placements that the report does not show yet.
        free: u64,
        /// Jobs that wait there.
        queued: u32,
    },
    /// Enough GPUs are free in total, but too few of them are on the same node.
    GpusApart {
        /// The number of nodes wanted.
        nodes: u32,
        /// The GPUs wanted on each node.
        each: u32,
        /// The free GPUs, less those of recent placements that the report does not show yet.
        free: u64,
    },
    /// Enough GPUs are free, but some belong to the buffer that is kept for urgent and restarted jobs.
    GpusKept {
        /// The GPUs that the job needs in total.
        wanted: u64,
        /// The free GPUs, the buffer included.
        free: u64,
        /// The free GPUs that the buffer keeps.
        kept: u64,
        /// The lowest priority that may use the buffer.
        priority: u8,
    },
    /// Too few CPUs are free now.
    CpusBusy {
        /// The number of nodes that the job needs.
        nodes: u32,
        /// The amount that the job needs on each node.
        wanted: MilliCpu,
        /// Free over all nodes.
        free: MilliCpu,
    },
    /// Too little memory is free now.
    MemoryBusy {
        /// The number of nodes that the job needs.
        nodes: u32,
        /// The amount that the job needs on each node.
        wanted: Bytes,
        /// Free over all nodes.
        free: Bytes,
    },
    /// The cluster refused this job's placement request.
    Refused {
        /// The reason that the cluster gave.
        why: String,
    },
    /// The cluster is asked last, because it has lately refused requests or lost a job.
    RestsAfter {
        /// Placement requests refused in a row, or 0 if it lost a job.
        strikes: u32,
        /// The remaining time for which other clusters are preferred.
        left: Span,
    },
    /// A placement request is pending there. This is no objection, but explains why nothing happens.
    ClaimStands {
        /// The number of jobs ahead in the cluster's queue, once the cluster has answered.
        ahead: Option<u32>,
    },
    /// The job has files, secrets or requirements, and the cluster runs a version that cannot provide them.
    NeedsUpgrade,
    /// The stored datasets that the cluster lacks are larger than its cache.
    CacheTooSmall {
        /// The total size of those datasets.
        needed: Bytes,
        /// The size of the cache.
        cache: Bytes,
    },
    /// The job is queued there, and waits for a dataset or its image.
    Staging {
        /// The dataset or image, and its progress.
        text: String,
    },
    /// The cluster's operator does not let the job's tenant run there.
    TenantNotAllowed {
        /// The job's tenant.
        tenant: String,
    },
    /// The cluster lacks a volume or a driver version that the job requires.
    Requirement(super::Unmet),
    /// No acceptable GPU has enough free capacity for the job's fraction.
    ShareBusy {
        /// The share.
        wanted: GpuShare,
        /// Jobs that wait there.
        queued: u32,
    },
}

impl Reason {
    /// A stable name for programs.
    pub fn code(&self) -> &'static str {
        self.kind().code()
    }

    /// The cause that this variant stands for, whatever its text says.
    pub(super) fn kind(&self) -> Cause {
        match self {
            Self::Witness => Cause::Witness,
            Self::NotChosen => Cause::NotChosen,
            Self::TenantNotAllowed { .. } => Cause::TenantNotAllowed,
            Self::Region { .. } => Cause::Region,
            Self::Zone { .. } => Cause::Zone,
            Self::Label { key, .. } => match UnmetLabel::of(key) {
                UnmetLabel::Partition(_) => Cause::Partition,
                UnmetLabel::DefaultImage => Cause::NeedsImage,
                UnmetLabel::PodDisk => Cause::EphemeralStorage,
                UnmetLabel::Architecture => Cause::Architecture,
                UnmetLabel::Racks => Cause::Rack,
                UnmetLabel::OptIn => Cause::OptIn,
                UnmetLabel::Pools => Cause::Pools,
                UnmetLabel::Cap => Cause::CapTooSmall,
                UnmetLabel::Requested(_) => Cause::Label,
            },
            Self::Partition { .. } => Cause::Partition,
            Self::Feature { .. } => Cause::Feature,
            Self::Compliance { .. } => Cause::Compliance,
            Self::Requirement(unmet) => unmet.cause(),
            Self::NoImages => Cause::NoImages,
            Self::NeedsUpgrade => Cause::NeedsUpgrade,
            Self::GpuModel { .. } => Cause::GpuModel,
            Self::GpusPerNode { .. } => Cause::GpusPerNode,
            Self::GpusTotal { .. } => Cause::GpusTotal,
            Self::Cpus { .. } => Cause::Cpus,
            Self::Memory { .. } => Cause::Memory,
            Self::Shape { .. } => Cause::Shape,
            Self::Price { .. } => Cause::Price,
            Self::DataAbsent { .. } => Cause::DataAbsent,
            Self::CacheTooSmall { .. } => Cause::CacheTooSmall,
            Self::Staging { .. } => Cause::Staging,
            Self::Quota { .. } => Cause::Quota,
            Self::Reserved { .. } => Cause::Reserved,
            Self::NotReported { .. } => Cause::NotReported,
            Self::Lost => Cause::PeerLost,
            Self::Suspect => Cause::PeerSuspect,
            Self::Drains => Cause::Drains,
            Self::Closed { .. } => Cause::Closed,
            Self::Stale { .. } => Cause::Stale,
            Self::GpusBusy { .. } => Cause::GpusBusy,
            Self::ShareBusy { .. } => Cause::ShareBusy,
            Self::GpusApart { .. } => Cause::GpusApart,
            Self::GpusKept { .. } => Cause::GpusKept,
            Self::CpusBusy { .. } => Cause::CpusBusy,
            Self::MemoryBusy { .. } => Cause::MemoryBusy,
            Self::Refused { .. } => Cause::Refused,
            Self::OlderFirst => Cause::OlderFirst,
            Self::RestsAfter { .. } => Cause::Rests,
            Self::ClaimStands { .. } => Cause::Queued,
        }
    }

    /// Whether the reason is temporary, so that waiting may help.
    pub fn passing(&self) -> bool {
        match self {
            Self::Quota { passing, .. } => *passing,
            Self::DataAbsent { cut, .. } => *cut,
            _ => self.distance() == 0,
        }
    }

    /// A measure of how far the cluster is from fitting, which is 0 for a temporary reason. Clusters are ranked by the
    /// sum.
    pub fn distance(&self) -> u32 {
        match self {
            Self::Witness => 9,
            Self::GpuModel { .. } => 6,
            Self::NotChosen => 5,
            Self::Region { .. } | Self::Compliance { .. } | Self::TenantNotAllowed { .. } => 4,
            Self::Zone { .. }
            | Self::NoImages
            | Self::NeedsUpgrade
            | Self::Requirement(_)
            | Self::Partition { .. }
            | Self::Feature { .. } => 3,
            Self::Label { .. } | Self::DataAbsent { cut: false, .. } | Self::CacheTooSmall { .. } => 2,
            Self::GpusPerNode { .. }
            | Self::GpusTotal { .. }
            | Self::Cpus { .. }
            | Self::Memory { .. }
            | Self::Shape { .. }
            | Self::Price { .. }
            | Self::Quota { passing: false, .. } => 1,
            _ => 0,
        }
    }
}
