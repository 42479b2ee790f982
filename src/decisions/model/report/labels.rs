//! The facts that travel as a cluster's labels, because its report cannot gain a field.
//!
//! The keys are released, and never leave this crate. [`pod_terms`], [`unusable`] and [`partition_limits`] each encode a
//! family of values.

use std::collections::BTreeMap;

use starling_base::PeerName;

use super::{CapacityReport, pod_terms, unusable};
use crate::{JobSpec, architecture, partition_limits, racks, reserved};

const NO_UDP: &str = "starling/no-udp";
/// Its value is the key of the label that also counts as opting in, or [`BY_NAME`].
const OPT_IN: &str = "starling/opt-in";
/// The value of `machines.opt_in` with which a job must name the cluster itself.
pub const BY_NAME: &str = "true";

/// Adds what a peer says about itself to its operator's labels.
pub fn describe_peer(labels: &mut BTreeMap<String, String>, backend: &str, uses_udp: bool) {
    labels.entry("scheduler".into()).or_insert_with(|| backend.into());
    labels.extend((!uses_udp).then(|| (NO_UDP.into(), "true".into())));
    // Slurm's nodes run this binary too. Kubernetes names the architecture of each node.
    if backend != "kubernetes" {
        labels.entry(architecture::LABEL.into()).or_insert_with(|| architecture::own().into());
    }
}

/// Whether the peer's links may use UDP.
pub fn uses_udp(report: &CapacityReport) -> bool {
    !report.labels.contains_key(NO_UDP)
}

/// Says that the cluster takes only jobs that opt in.
pub fn require_opt_in(labels: &mut BTreeMap<String, String>, how: &str) {
    labels.insert(OPT_IN.into(), how.into());
}

/// How jobs opt in to the cluster, if they must.
pub fn opt_in(report: &CapacityReport) -> Option<&str> {
    report.labels.get(OPT_IN).map(String::as_str)
}

/// Whether a job has done so.
pub fn opts_in(spec: &JobSpec, cluster: &PeerName, how: &str) -> bool {
    spec.placement.clusters.contains(cluster) || how != BY_NAME && spec.placement.labels.contains_key(how)
}

/// Whether the API passes a label on.
pub fn is_published(key: &str) -> bool {
    !key.starts_with(pod_terms::PREFIX) && key != racks::LABEL
}

/// Whether people see a published label as it stands.
pub fn is_shown(key: &str) -> bool {
    !key.starts_with(partition_limits::LABEL_PREFIX) && !key.starts_with(unusable::PREFIX)
}

/// What a cluster lacks, if placement gives a label as its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnmetLabel<'a> {
    /// An image for jobs that name none.
    DefaultImage,
    /// Ephemeral storage for the job's datasets.
    PodDisk,
    /// CPUs for the job's image.
    Architecture,
    /// A rack that holds the gang, or enough racks for its blocks.
    Racks,
    /// The job's consent.
    OptIn,
    /// A high enough limit in this Slurm partition.
    Partition(&'a str),
    /// The label with this key, which the job has asked for.
    Requested(&'a str),
}

impl<'a> UnmetLabel<'a> {
    /// Reads the key of such a reason.
    pub fn of(key: &'a str) -> Self {
        match key {
            pod_terms::NEEDS_IMAGE => Self::DefaultImage,
            pod_terms::DISK => Self::PodDisk,
            racks::LABEL => Self::Racks,
            OPT_IN => Self::OptIn,
            _ if key == reserved::IMAGE_ARCHITECTURES.name => Self::Architecture,
            _ => {
                key.strip_prefix(partition_limits::LABEL_PREFIX).map_or(Self::Requested(key), Self::Partition)
            }
        }
    }

    /// Writes that key.
    pub fn key(self) -> String {
        match self {
            Self::DefaultImage => pod_terms::NEEDS_IMAGE.into(),
            Self::PodDisk => pod_terms::DISK.into(),
            Self::Racks => racks::LABEL.into(),
            Self::OptIn => OPT_IN.into(),
            Self::Architecture => reserved::IMAGE_ARCHITECTURES.name.into(),
            Self::Partition(name) => format!("{}{name}", partition_limits::LABEL_PREFIX),
            Self::Requested(key) => key.into(),
        }
    }
}
