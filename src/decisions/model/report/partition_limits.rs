//! What each partition of a Slurm cluster allows, and whether a job fits into one.
//!
//! The released reports have no field for this, so each partition travels as a reserved label of its cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_base::{Bytes, Span};

use super::partitions::Needs;
use crate::spec::sbatch;
use crate::{JobSpec, NodeCapacity};

/// Precedes a partition's name in the key of its label.
pub(crate) const LABEL_PREFIX: &str = "slurm.partition/";
/// Gossip refuses a longer key or value.
const LABEL_BYTES_MAX: usize = 512;
/// The reported memory of a node whose scheduler does not know it. It is enough for any request.
pub const UNKNOWN_MEMORY: Bytes = Bytes(1 << 46);

/// An amount of these nodes' memory, for people.
pub fn memory_words<'a>(memory: Bytes, nodes: impl IntoIterator<Item = &'a NodeCapacity>) -> String {
    if nodes.into_iter().any(|node| node.memory == UNKNOWN_MEMORY) {
        "unknown".into()
    } else {
        memory.to_string()
    }
}

/// The accounts of the peer that a partition admits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmittedAccounts {
    /// Only accounts that a script has to name.
    Named,
    /// None of them.
    None,
    /// The account of a job that names none, as far as is known.
    #[default]
    #[serde(other)]
    Default,
}

/// One partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PartitionLimits {
    /// `MaxTime`, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_max: Option<u64>,
    /// Whether the partition takes only jobs that name it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub by_name: bool,
    /// The accounts that may use the partition.
    pub accounts: AdmittedAccounts,
    /// The GPU model and count of each kind of its nodes. The model is empty without GPUs.
    pub gpus: BTreeSet<(String, u32)>,
}

/// The labels for all partitions of a cluster. There are none if one does not fit, since the rest would mislead.
pub fn labels(partitions: &BTreeMap<&str, PartitionLimits>) -> BTreeMap<String, String> {
    let fits = |text: &String| text.len() <= LABEL_BYTES_MAX && !text.contains(char::is_control);
    let label = |(name, limits)| {
        Some(format!("{LABEL_PREFIX}{name}"))
            .filter(fits)
            .zip(serde_json::to_string(limits).ok().filter(fits))
    };
    partitions.iter().map(label).collect::<Option<_>>().unwrap_or_default()
}

/// Removes the partitions from a cluster's labels.
pub fn remove_from(labels: &mut BTreeMap<String, String>) {
    labels.retain(|key, _| !key.starts_with(LABEL_PREFIX));
}

/// The partitions among a cluster's labels.
pub fn of_labels(labels: &BTreeMap<String, String>) -> BTreeMap<&str, PartitionLimits> {
    let all = labels.iter().filter_map(|(key, value)| Some((key.strip_prefix(LABEL_PREFIX)?, value)));
    let read = all.map(|(name, value)| Some((name, serde_json::from_str(value).ok()?)));
    read.collect::<Option<_>>().unwrap_or_default()
}

/// The job's options that can open a partition, or lift its limit.
fn exemptions(spec: &JobSpec) -> Vec<&'static str> {
    let all = sbatch::of_job(spec);
    ["account", "qos", "reservation"].into_iter().filter(|name| sbatch::last(&all, name).is_some()).collect()
}

/// A script that is placed like this job's, and does nothing. None if the job asks nothing of Slurm.
pub fn placement_script(spec: &JobSpec) -> Option<String> {
    let mut text = Needs::of_job(spec).map(|needs| needs.script()).unwrap_or_default();
    text.extend(exemptions(spec).into_iter().map(|name| format!("#SBATCH --{name}=any\n")));
    if crate::spec::sbatch::may_take_unstated_gpus(spec) {
        // A cluster that caps the tenant refuses such a job. This line stands for every way of taking more.
        text.push_str("#SBATCH --exclusive\n");
    }
    (!text.is_empty()).then_some(text)
}

/// Why no partition that has nodes for a job would start it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionRefusal {
    /// The partition that comes closest.
    pub partition: String,
    /// What the job needs.
    pub wanted: String,
    /// What the partition allows.
    pub allowed: String,
}

/// Checks a job against a cluster's labels. `accepts` says whether a GPU model will do.
pub fn refusal(
    spec: &JobSpec,
    labels: &BTreeMap<String, String>,
    accepts: impl Fn(&str) -> bool,
) -> Option<PartitionRefusal> {
    let partitions = Some(of_labels(labels)).filter(|all| !all.is_empty())?;
    let named = Needs::of_job(spec).unwrap_or_default().partitions;
    let exemptions = exemptions(spec);
    let gpus = spec.resources.gpus;
    let suitable = partitions.into_iter().filter(|(name, limits)| {
        (named.iter().any(|own| own == name) || named.is_empty() && !limits.by_name)
            && limits.gpus.iter().any(|(model, count)| gpus == 0 || *count >= gpus && accepts(model))
    });
    let admits = |limits: &PartitionLimits| match limits.accounts {
        AdmittedAccounts::Default => true,
        AdmittedAccounts::Named => exemptions.contains(&"account"),
        AdmittedAccounts::None => false,
    };
    let (name, best) = suitable.max_by_key(|(_, p)| (admits(p), p.seconds_max.unwrap_or(u64::MAX)))?;
    let refusal = |wanted, allowed| PartitionRefusal { partition: name.into(), wanted, allowed };
    if !admits(&best) {
        let allowed = match best.accounts {
            AdmittedAccounts::Named => "only other accounts; name one with --account",
            _ => "none of the peer's accounts",
        };
        return Some(refusal("a partition for its account".into(), allowed.into()));
    }
    let time = spec.max_runtime?;
    let limit = Span::secs(best.seconds_max?.min(u32::MAX.into()));
    let may_exceed = spec.outlasts_site_limits() || exemptions.iter().any(|name| *name != "account");
    (time > limit && !may_exceed).then(|| {
        let advice = "lower max_runtime or --time, or give it a checkpoint so that it continues";
        refusal(format!("to run for {time}"), format!("at most {limit}; {advice}"))
    })
}
