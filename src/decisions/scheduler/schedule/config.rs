//! The settings of a cluster's queue.

use std::collections::BTreeMap;

use starling_base::Span;
use starling_model::config::ScheduleConfig;
use starling_model::topology::Topology;

/// How a cluster orders and chooses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Tenants' weights in thousandths; one that is not named has 1000.
    pub weights: BTreeMap<String, u32>,
    /// Usage counts half after this long.
    pub half_life: Span,
    /// Urgent requests may send preemptible attempts away.
    pub preemption: bool,
    /// What a victim has between notice and kill.
    pub notice: Span,
    /// A request whose start cannot be known has its nodes held after this long.
    pub starve_after: Span,
    /// Of the mesh's GPUs so many thousandths may be kept at once for jobs whose start cannot be known; the oldest of
    /// these is not counted.
    pub drain_milli: u32,
    /// Of all GPUs so many thousandths are kept free for what comes back from elsewhere and for urgent requests:
    pub buffer_milli: u32,
    /// those of at least this priority.
    pub buffer_priority: u8,
    /// Requests looked at in one pass.
    pub depth: usize,
    /// Distances of GPUs, by node group.
    pub topologies: BTreeMap<String, Topology>,
}

impl Default for Config {
    fn default() -> Self {
        ScheduleConfig::default().into()
    }
}

impl From<ScheduleConfig> for Config {
    fn from(section: ScheduleConfig) -> Self {
        Self {
            weights: section.weights,
            half_life: section.half_life,
            preemption: section.preemption,
            notice: section.notice,
            starve_after: section.starve_after,
            drain_milli: section.drain_milli,
            buffer_milli: section.buffer_milli,
            buffer_priority: section.buffer_priority,
            depth: 512,
            topologies: BTreeMap::new(),
        }
    }
}
