//! The documents about the health of nodes, and about what attempts really use.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;
use starling_model::monitoring::samples::{self, Samples};
use starling_model::resources::node_health::NodeReport;

/// One node of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeDocument {
    /// The node's cluster.
    pub cluster: PeerName,
    /// The node's name and health.
    #[serde(flatten)]
    pub node: NodeReport,
}

/// Nodes by cluster, with those that need attention first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeList {
    /// The nodes.
    pub nodes: Vec<NodeDocument>,
    /// How many more there are. The limit leaves out healthy nodes first.
    pub more: u64,
    /// The clusters that did not answer.
    pub unanswered: Vec<PeerName>,
}

/// A list of nodes, with their racks and their broken GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeListWithRacks {
    /// The nodes.
    #[serde(flatten)]
    pub list: NodeList,
    /// The rack of each node that is in a known one, by cluster and node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub racks: BTreeMap<PeerName, BTreeMap<String, String>>,
    /// Why GPUs of plain servers can run no job, by cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub broken_gpus: BTreeMap<PeerName, Vec<String>>,
}

/// What to cordon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CordonBody {
    /// The node's name.
    pub node: String,
    /// Why, in at most 300 bytes.
    #[serde(default)]
    pub reason: Option<String>,
    /// Only mark its network as degraded, so that it takes all jobs but `sync` gangs.
    #[serde(default)]
    pub network: bool,
}

/// What to uncordon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UncordonBody {
    /// The node's name.
    pub node: String,
}

/// What one attempt has used, and the metrics that it has reported.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SamplesDocument {
    /// The attempt's number, or 0 if the job has not run.
    pub epoch: u64,
    /// The samples. They are null before the first sample, and once the attempt's cluster has deleted them.
    pub samples: Option<Samples>,
    /// A notice for the job's owner, while it holds GPUs idle.
    pub idle: Option<String>,
}

/// An attempt's samples, and what its owner should know.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SamplesDocument")]
#[non_exhaustive]
pub struct SamplesWithNotices {
    /// The samples.
    #[serde(flatten)]
    pub sampled: SamplesDocument,
    /// For example, that a snapshot is overdue, or that the job uses more memory than it asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// Why metrics that only an earlier attempt has reported may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_problem: Option<String>,
    /// Each metric's reports over all of the job's attempts, and those of the jobs that it continues. It is absent with
    /// `epoch`, and from older peers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub history: BTreeMap<String, MetricHistory>,
}

/// A metric's reports, oldest first, in three lists of the same length. Steps that were run again appear once.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MetricHistory {
    /// The time of each report, in milliseconds since 1970.
    pub at_ms: Vec<u64>,
    /// The newest value of the metric `step` then, or null.
    pub steps: Vec<Option<u64>>,
    /// The values, to about seven significant digits.
    pub values: Vec<f64>,
}

impl MetricHistory {
    /// The reports of each metric but `step`.
    pub fn all(all: &Samples) -> BTreeMap<String, Self> {
        let mut histories: BTreeMap<String, Self> = BTreeMap::new();
        for (name, series) in &all.metrics {
            for report in samples::reports(series) {
                let history = histories.entry(name.clone()).or_default();
                history.at_ms.push(all.started_at_ms.saturating_add(report.after_ms));
                history.steps.push(report.step);
                // Widening the number itself would turn 0.1 into 0.10000000149011612.
                history.values.push(report.value.to_string().parse().unwrap_or(f64::from(report.value)));
            }
        }
        histories
    }
}

impl SamplesWithNotices {
    /// Adds notices to samples.
    pub fn new(sampled: SamplesDocument, notices: Vec<String>) -> Self {
        Self { sampled, notices, metrics_problem: None, history: BTreeMap::new() }
    }
}

impl std::ops::Deref for SamplesWithNotices {
    type Target = SamplesDocument;

    fn deref(&self) -> &SamplesDocument {
        &self.sampled
    }
}

/// The token to make for agents.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeTokenBody {
    /// How long it is valid: an hour by default, and at most 30 days.
    pub ttl_ms: Option<u64>,
    /// How many machines may join with it: one by default.
    pub uses: Option<u32>,
}

/// A token for agents.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NodeToken {
    /// The cluster that they join.
    pub cluster: PeerName,
    /// The value for `starling agent --join`.
    pub join: String,
}

/// The machine to remove.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeRemovalBody {
    /// The machine's name.
    pub node: String,
    /// Revoke its agent at once, without a drain.
    #[serde(default)]
    pub force: bool,
}

/// How far a machine's removal has come.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NodeRemoval {
    /// The machine's cluster.
    pub cluster: PeerName,
    /// The machine's name.
    pub node: String,
    /// `leaving` while it drains, `revoked` while its jobs' leases run out, or `removed`.
    pub state: String,
    /// The ids of the join tokens that a forced removal has revoked.
    #[serde(default)]
    pub revoked_tokens: Vec<String>,
}
