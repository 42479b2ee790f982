//! The facts that travel as a cluster's labels, because its report cannot gain a field.
//!
//! The keys are released, and never leave this crate. [`pod_terms`], [`pool_terms`](super::pool_terms), [`unusable`]
//! and [`partition_limits`] each encode a family of values.

use std::collections::BTreeMap;

use starling_base::PeerName;

use super::{CapacityReport, architecture, caps, partition_limits, pod_terms, racks, unusable};
use crate::JobSpec;
use crate::spec::reserved;

const NO_UDP: &str = "starling/no-udp";
/// Marks a cluster that jobs must opt in to. The value is the key of a label that also counts as opting in, or
/// [`BY_NAME`].
const OPT_IN: &str = "starling/opt-in";
/// The value of `machines.opt_in` with which a job must name the cluster itself.
pub const BY_NAME: &str = "true";

/// The prefix of what an operator has decided about pools, tenants and volumes.
pub(super) const TERMS: &str = "starling/terms/";
const PREEMPTIBLE: &str = "preemptible/";
const NO_KEEP_QUEUING: &str = "starling/terms/no-keep-queuing";
const VOLUME: &str = "volume/";
/// The key of the reasons about pools. No cluster has this label.
const POOLS: &str = "starling/pools";

/// The labels of one family of [`TERMS`], without their prefix.
pub(super) fn entries<'a>(
    report: &'a CapacityReport,
    family: &str,
) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
    let prefix = format!("{TERMS}{family}");
    let from_there = report.labels.range(prefix.clone()..);
    from_there.map_while(move |(key, value)| Some((key.strip_prefix(&prefix)?, value.as_str())))
}

/// Says that whatever the tenant runs at the cluster beyond its guarantee may be preempted.
pub fn make_preemptible(labels: &mut BTreeMap<String, String>, tenant: &str) {
    labels.insert(format!("{TERMS}{PREEMPTIBLE}{tenant}"), String::new());
}

/// The tenants whose work at the cluster beyond their guarantee may be preempted.
pub fn preemptible_tenants(report: &CapacityReport) -> impl Iterator<Item = &str> {
    entries(report, PREEMPTIBLE).map(|(tenant, _)| tenant)
}

/// Says that no job may queue at the cluster, or from it, while it runs.
pub fn forbid_keep_queuing(labels: &mut BTreeMap<String, String>) {
    labels.insert(NO_KEEP_QUEUING.into(), String::new());
}

/// Whether jobs may queue at the cluster, and from it, while they run.
pub fn allows_keep_queuing(report: &CapacityReport) -> bool {
    !report.labels.contains_key(NO_KEEP_QUEUING)
}

/// Says whether a volume is local, which means that jobs can write files to it that no other cluster has.
pub fn describe_volume(labels: &mut BTreeMap<String, String>, volume: &str, is_local: bool) {
    labels.insert(format!("{TERMS}{VOLUME}{volume}"), is_local.to_string());
}

/// Whether a volume is local. An older peer does not say.
pub fn is_volume_local(report: &CapacityReport, volume: &str) -> Option<bool> {
    report.labels.get(&format!("{TERMS}{VOLUME}{volume}"))?.parse().ok()
}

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

/// Whether a job has opted in to the cluster.
pub fn opts_in(spec: &JobSpec, cluster: &PeerName, how: &str) -> bool {
    spec.placement.clusters.contains(cluster) || how != BY_NAME && spec.placement.labels.contains_key(how)
}

/// Whether the API passes a label on.
pub fn is_published(key: &str) -> bool {
    !key.starts_with(pod_terms::PREFIX) && !key.starts_with(TERMS) && key != racks::LABEL
}

/// Whether people see a published label as it stands.
pub fn is_shown(key: &str) -> bool {
    [partition_limits::LABEL_PREFIX, unusable::PREFIX, caps::PREFIX]
        .iter()
        .all(|prefix| !key.starts_with(prefix))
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
    /// Rented machines that the job may use.
    Pools,
    /// A high enough cap on the job's tenant.
    Cap,
    /// A high enough limit in this Slurm partition.
    Partition(&'a str),
    /// The label with this key, which the job has asked for.
    Requested(&'a str),
}

impl<'a> UnmetLabel<'a> {
    /// Reads the label key that placement gives as its reason.
    pub fn of(key: &'a str) -> Self {
        match key {
            pod_terms::NEEDS_IMAGE => Self::DefaultImage,
            pod_terms::DISK => Self::PodDisk,
            racks::LABEL => Self::Racks,
            OPT_IN => Self::OptIn,
            POOLS => Self::Pools,
            caps::PREFIX => Self::Cap,
            _ if key == reserved::IMAGE_ARCHITECTURES.name => Self::Architecture,
            _ => {
                key.strip_prefix(partition_limits::LABEL_PREFIX).map_or(Self::Requested(key), Self::Partition)
            }
        }
    }

    /// The label key that stands for this reason.
    pub fn key(self) -> String {
        match self {
            Self::DefaultImage => pod_terms::NEEDS_IMAGE.into(),
            Self::PodDisk => pod_terms::DISK.into(),
            Self::Racks => racks::LABEL.into(),
            Self::OptIn => OPT_IN.into(),
            Self::Pools => POOLS.into(),
            Self::Cap => caps::PREFIX.into(),
            Self::Architecture => reserved::IMAGE_ARCHITECTURES.name.into(),
            Self::Partition(name) => format!("{}{name}", partition_limits::LABEL_PREFIX),
            Self::Requested(key) => key.into(),
        }
    }
}
