//! Documents about tenants.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;
use starling_model::quotas::tenant::{Amount, Limits};
use starling_protocol::tenants::{SpendReport, TenantReport};

const MS_PER_HOUR: f64 = 3_600_000.0;

fn hours(ms: u64) -> f64 {
    ms as f64 / MS_PER_HOUR
}

/// A tenant's quota. Null means no limit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LimitsDocument {
    /// The most GPUs in use at the same time.
    pub gpus: Option<u64>,
    /// The most CPU cores in use at the same time.
    pub cpus: Option<f64>,
    /// The most memory in use at the same time.
    pub memory_bytes: Option<u64>,
    /// The total budget of GPU-hours.
    pub gpu_hours: Option<f64>,
    /// The number of GPUs that are guaranteed to the tenant.
    pub guaranteed: u64,
    /// The most GPUs that the tenant may borrow beyond its guarantee.
    pub borrow: Option<u64>,
    /// The tenant's fair-share weight.
    pub weight: u32,
    /// The longest grace period that the tenant's jobs may have. Null also allows `never`.
    pub grace_ms: Option<u64>,
    /// The number of GPUs of the quota that stay assigned to each named cluster.
    pub keep: BTreeMap<PeerName, u64>,
}

/// An amount of each resource that a quota limits.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
pub struct AmountDocument {
    /// GPUs.
    pub gpus: u64,
    /// CPU cores.
    pub cpus: f64,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// GPU-hours.
    pub gpu_hours: f64,
}

/// One cluster's share of a quota, according to the quota record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ShareDocument {
    /// The cluster's name.
    pub cluster: PeerName,
    /// What the cluster may use without asking for more.
    pub held: AmountDocument,
    /// The GPU-hours that the cluster has used and reported.
    pub spent_gpu_hours: f64,
}

/// One cluster's share and usage of a quota, as that cluster reports them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SpendDocument {
    /// The cluster's name.
    pub cluster: PeerName,
    /// True if the cluster has learned of the quota.
    pub knows: bool,
    /// What the cluster may use without asking for more.
    pub share: AmountDocument,
    /// What the cluster's attempts and capacity offers hold.
    pub used: AmountDocument,
    /// Why the cluster has not received a larger share.
    pub waits: Option<String>,
}

/// A tenant's storage quota, and what its datasets take of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StorageDocument {
    /// The quota.
    pub limit_bytes: u64,
    /// The size of the versions of the tenant's datasets.
    pub used_bytes: u64,
    /// False if some datasets could not be read, so that the usage may be higher.
    pub complete: bool,
}

/// A tenant's quota and usage.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
pub struct TenantDocument {
    /// The tenant's name.
    pub tenant: String,
    /// The id of the quota record; empty if the tenant has only a storage quota.
    pub ledger: String,
    /// The replicas: the peers that store the quota record.
    pub homes: Vec<PeerName>,
    /// The quota; null if it was removed.
    pub limits: Option<LimitsDocument>,
    /// The storage quota, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageDocument>,
    /// The sum of all clusters' shares.
    pub held: AmountDocument,
    /// The GPU-hours used since the last reset.
    pub spent_gpu_hours: f64,
    /// Each cluster's share.
    pub shares: Vec<ShareDocument>,
    /// Each cluster's own report. Lists of tenants omit it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<SpendDocument>,
    /// The clusters that did not respond, so they may not have learned of the quota.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<PeerName>,
}

/// The tenants that have quota records.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
pub struct TenantList {
    /// The tenants, sorted by name.
    pub tenants: Vec<TenantDocument>,
}

/// What a tenant's files take on the clusters' disks. Every copy counts, and files that several jobs share count once.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct TenantFilesDocument {
    /// The code, outputs, checkpoints and logs of its jobs.
    pub job_bytes: u64,
    /// The bytes of the tenant's datasets, except where they are registered in place.
    pub dataset_bytes: u64,
    /// The clusters where it has its whole share of the disk, so that its new jobs do not start there.
    pub over_share_at: Vec<PeerName>,
}

/// An answer about tenants, with what their files take.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}WithFiles")]
pub struct WithFiles<T> {
    /// The fields that peers of every version give.
    #[serde(flatten)]
    pub quotas: T,
    /// The tenants that have files, whether or not they have a quota. Older peers omit it.
    #[serde(default)]
    pub files: BTreeMap<String, TenantFilesDocument>,
    /// The clusters whose files are not counted, because they did not answer or run an older version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files_uncounted: Vec<PeerName>,
    /// The tenants whose jobs are cancelled once all of their GPUs have been idle for so long.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stop_when_idle_ms: BTreeMap<String, u64>,
    /// The tenants whose `stop_when_idle` cannot be read at the moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stop_when_idle_unreadable: Vec<String>,
    /// The tenants whose submitters take turns.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub take_turns: BTreeSet<String>,
}

impl From<Amount> for AmountDocument {
    fn from(a: Amount) -> Self {
        Self {
            gpus: a.gpus,
            cpus: a.cpus as f64 / 1000.0,
            memory_bytes: a.memory,
            gpu_hours: hours(a.gpu_ms),
        }
    }
}

impl From<&Limits> for LimitsDocument {
    fn from(l: &Limits) -> Self {
        Self {
            gpus: l.gpus,
            cpus: l.cpus.map(|milli| milli as f64 / 1000.0),
            memory_bytes: l.memory,
            gpu_hours: l.gpu_ms.map(hours),
            guaranteed: l.guaranteed,
            borrow: l.borrow,
            weight: l.weight,
            grace_ms: l.grace.map(|g| g.as_millis()),
            keep: l.keep.clone(),
        }
    }
}

impl SpendDocument {
    /// What a cluster says.
    pub fn new(cluster: PeerName, here: SpendReport) -> Self {
        Self { cluster, knows: true, share: here.share.into(), used: here.used.into(), waits: here.waits }
    }
}

impl From<TenantReport> for TenantDocument {
    fn from(report: TenantReport) -> Self {
        let TenantReport { card, ledger, .. } = report;
        let shares = ledger.iter().flat_map(|l| &l.shares).map(|s| ShareDocument {
            cluster: s.home.peer.clone(),
            held: s.held.into(),
            spent_gpu_hours: hours(s.spent),
        });
        let spent = ledger.as_ref().map_or(0, |l| l.spent());
        let total = ledger.as_ref().map(|l| l.total()).unwrap_or_default();
        // What is used up is no longer held.
        let held = Amount { gpu_ms: total.gpu_ms.saturating_sub(spent), ..total };
        Self {
            ledger: card.id().to_string(),
            homes: card.held_by.iter().map(|home| home.peer.clone()).collect(),
            limits: (!card.removed).then(|| LimitsDocument::from(&card.limits)),
            tenant: card.tenant,
            storage: None,
            held: held.into(),
            spent_gpu_hours: hours(spent),
            shares: shares.collect(),
            clusters: Vec::new(),
            unanswered: Vec::new(),
        }
    }
}
