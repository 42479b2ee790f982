//! What a cluster gossips about itself, and the view of the mesh that a peer builds from those reports. A report is
//! split into *facets* (separate gossip keys), so that only what changed travels.

pub mod architecture;
pub mod caps;
pub mod gpu_memory;
mod inventory;
pub mod labels;
pub mod partition_limits;
pub mod partitions;
pub mod pod_terms;
pub mod pool_terms;
pub mod racks;
pub mod report_json;
mod totals;
pub mod unusable;

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::text::words;
use starling_base::{
    Bytes, ContactId, Epoch, Home, Instant, JobId, MilliCpu, PeerName, Span, StoreId, WallTime,
};

pub use self::inventory::{Inventory, Item};
use self::partitions::SlurmReport;
pub use self::totals::NodeTotals;
use crate::monitoring::alert::AlertsReport;
pub use crate::resources::NodeCapacity;
use crate::resources::drivers::Drivers;
use crate::resources::energy::EnergyReport;
use crate::resources::energy::Rates;
use crate::resources::gpu_share::SharedGpus;
use crate::resources::gpu_share::SharingByModel;
use crate::spec::files::StoreScope;
use crate::spec::pod::AllowRule;

/// Facet `capacity`: what is there, who runs it, and what it costs. Changes rarely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapacityReport {
    /// `local`, `slurm`, `kubernetes`, `fake`.
    pub backend: String,
    /// Region, e.g. `eu-central`.
    pub region: String,
    /// Zone inside it; may be empty.
    pub zone: String,
    /// Operator's labels.
    pub labels: BTreeMap<String, String>,
    /// Price per GPU hour in thousandths of a USD.
    pub price_milli: u64,
    /// Power usage effectiveness in thousandths (1200 is 1.2).
    pub pue_milli: u32,
    /// Node groups.
    pub nodes: Vec<NodeCapacity>,
    /// The container runtime found (`podman`, `docker`), none where there is none.
    pub container_runtime: Option<String>,
    /// The site's rules and prices. Older peers do not report it.
    #[serde(default)]
    pub terms: Terms,
    /// Nodes that are there and take nothing: they are in no group.
    #[serde(default, skip_serializing_if = "NodesOut::is_empty")]
    pub nodes_out: NodesOut,
    /// Partitions and features, where a Slurm is below and has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slurm: Option<SlurmReport>,
}

impl CapacityReport {
    /// The upper bound on every count in a report. A report that exceeds it is invalid.
    pub const COUNT_MAX: u64 = 1_000_000;
    /// The upper bound on reported memory, on one node or on all.
    pub const MEMORY_MAX: Bytes = Bytes(1 << 60);
}

/// Nodes that take nothing, with the reason. Bounded, the first by name, and it says how many more there are.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodesOut {
    /// The first ones.
    pub nodes: Vec<NodeOut>,
    /// How many more there are.
    pub more: u32,
}

/// A node that takes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeOut {
    /// The node's name.
    pub name: String,
    /// `cordoned`, `not ready: NodeStatusUnknown`, `taint dedicated`.
    pub why: String,
}

impl NodesOut {
    /// Most nodes that are named.
    pub const NAMED_MAX: usize = 24;
    /// Bytes of a name, and of a reason.
    pub const TEXT_MAX: usize = 100;

    /// As many of these nodes as may be gossiped.
    pub fn of<'a>(nodes: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let plain = |text: &str| words(text, Self::TEXT_MAX);
        let mut nodes: Vec<NodeOut> =
            nodes.into_iter().map(|(name, why)| NodeOut { name: plain(name), why: plain(why) }).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let more = u32::try_from(nodes.len().saturating_sub(Self::NAMED_MAX)).unwrap_or(u32::MAX);
        nodes.truncate(Self::NAMED_MAX);
        Self { nodes, more }
    }

    /// A copy that counts all these nodes and names none.
    pub fn counted(&self) -> Self {
        let named = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        Self { nodes: Vec::new(), more: self.more.saturating_add(named) }
    }

    /// Whether no node is out of service.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.more == 0
    }
}

/// What holds of a cluster's place: under which rules it stands, and what moving data out of it and power cost.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    /// Compliance domains that it is in, e.g. `gdpr`.
    pub compliance: Vec<String>,
    /// Thousandths of a USD per kWh that are not in the price of a GPU hour; 0 where they are.
    pub tariff_milli: u64,
    /// The price of each GB that leaves the cluster, in thousandths of a USD.
    pub egress_milli: u64,
    /// The price for each region that costs something else to reach.
    pub egress_to_milli: BTreeMap<String, u64>,
    /// The object stores that it is configured for, in the order in which it tries them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<StoreScope>,
    /// The tenants whose jobs may run there.
    #[serde(skip_serializing_if = "crate::users::AllowedTenants::is_all")]
    pub tenants: crate::users::AllowedTenants,
    /// What the groups of nodes list more than once, because some machines have several kinds of GPUs.
    #[serde(skip_serializing_if = "NodeTotals::is_empty")]
    pub repeated: NodeTotals,
    /// The names of the volumes that jobs may ask for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The tenants who may use each volume that is not for everybody.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_tenants: BTreeMap<String, crate::users::AllowedTenants>,
    /// What jobs may add to their pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pod_access: Vec<AllowRule>,
    /// The address at which other clusters reach its nodes, with `{node}` for a node's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<String>,
    /// The oldest driver and CUDA versions among the nodes of each GPU model.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drivers: Drivers,
    /// The GPU models of which jobs can get a share, and how.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub gpu_sharing: SharingByModel,
    /// The cluster's electricity rates by time, which replace `tariff_milli`, and its power cap.
    #[serde(skip_serializing_if = "crate::resources::energy::EnergyReport::is_empty")]
    pub energy: EnergyReport,
}

/// Facet `queue`: what is free and what waits. Changes often.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QueueReport {
    /// Free GPUs by canonical model.
    pub gpus_free: BTreeMap<String, u32>,
    /// GPUs by model, in all.
    pub gpus_total: BTreeMap<String, u32>,
    /// GPUs held by grants (capacity offers) that nobody took yet, by model.
    pub gpus_reserved: BTreeMap<String, u32>,
    /// Free CPU over all nodes.
    pub cpus_free: MilliCpu,
    /// Free memory over all nodes.
    pub memory_free: Bytes,
    /// Attempts that run.
    pub running: u32,
    /// The claims (placement requests) that wait.
    pub queued: u32,
    /// GPUs that the waiting claims ask for.
    pub queued_gpus: u64,
    /// Takes no new work (drain, disk full); why.
    pub closed: Option<String>,
    /// How long a small job that comes now would wait, by GPU model; the empty name is for jobs without GPUs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub waits: BTreeMap<String, Span>,
    /// GPUs that a higher priority could get by preemption, by the priority that holds them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus_reclaimable: BTreeMap<u8, u32>,
    /// The GPUs that are kept free for jobs that ran before and for urgent ones.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub gpus_buffer: u32,
    /// The lowest priority that counts as urgent.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub buffer_priority: u8,
    /// Nodes in use that have GPUs free, by model and by how many are free on one. What else is free is on nodes that nobody
    /// uses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus_left: BTreeMap<String, BTreeMap<u32, u32>>,
    /// The reservations, in the order of their starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved: Vec<ReservedReport>,
    /// The number of reservations that are not listed.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub reserved_more: u32,
    /// Jobs for which nodes are held until they are free, without a known end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keeps: Vec<KeepReport>,
    /// What is free on GPUs that shares use in part, by model. Those GPUs are not in `gpus_free`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus_shared: BTreeMap<String, SharedGpus>,
    /// The GPUs of each model that are held by jobs which named their models, rounded up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus_named: BTreeMap<String, u32>,
}

impl QueueReport {
    /// A report with more free CPUs than this is invalid.
    pub const CPUS_FREE_MAX: MilliCpu = MilliCpu(1_000 * CapacityReport::COUNT_MAX);
}

/// A job for which a cluster holds nodes until they are free. Beyond a small part of the mesh, other clusters then hold
/// none for a younger job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepReport {
    /// The job for which capacity is kept.
    pub job: JobId,
    /// For its attempt of this epoch.
    pub epoch: Epoch,
    /// The job's priority.
    pub priority: u8,
    /// The time since which the job has waited.
    pub since: WallTime,
    /// The number of GPUs that the job asks for.
    pub gpus: u64,
    /// The GPU models that the job accepts.
    pub models: Vec<String>,
}

/// What a cluster keeps for a reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedReport {
    /// The reservation's id.
    pub id: JobId,
    /// For whom.
    pub tenant: String,
    /// GPUs.
    pub gpus: u32,
    /// How many of those GPUs the cluster lacks.
    #[serde(default)]
    pub short: u32,
    /// So many are held by the tenant's attempts and grants.
    #[serde(default)]
    pub used: u32,
    /// The GPUs that nobody holds, by model. While the reservation is active they count in `gpus_reserved`, not in
    /// `gpus_free`.
    #[serde(default)]
    pub idle: BTreeMap<String, u32>,
    /// The start of the reservation.
    pub from: WallTime,
    /// The end of the reservation.
    pub until: WallTime,
    /// Whether the reservation's record has confirmed it. Until then, the GPUs are held only provisionally.
    #[serde(default)]
    pub confirmed: bool,
}

#[doc(hidden)]
pub mod queue_flash;

/// Facet `contact`: the cluster's lease, which new attempts are bound to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContactReport {
    /// The lease's id.
    pub contact: ContactId,
    /// Series number.
    pub series: u64,
    /// The lease's replicas.
    pub homes: Vec<Home>,
    /// The term that the cluster holds.
    pub incarnation: u64,
    /// The newest nonce that a majority took.
    pub nonce: (u64, u64),
}

/// Facet `health`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HealthReport {
    /// The peer reaches no other peer, although it has some.
    pub isolated: bool,
    /// Free bytes of the state folder's disk.
    pub disk_free: Bytes,
    /// Refuses new records since the disk is nearly full.
    pub disk_full: bool,
    /// CPU use, thousandths of all cores.
    pub cpu_milli: u32,
    /// GPU use, thousandths of all GPUs, where it can be measured.
    pub gpu_milli: Option<u32>,
    /// The peer's boot number.
    pub boot: u64,
    /// A notice for people, if the peer has started with a new store because the old one had been rolled back to an
    /// earlier copy of itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_note: Option<String>,
}

/// Facet `build`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BuildReport {
    /// Version of the binary.
    pub version: String,
    /// Newest wire version it speaks.
    pub wire: u16,
}

/// What one peer measured on its link to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkSample {
    /// The other end.
    pub to: PeerName,
    /// Smallest round trip seen lately, microseconds.
    pub rtt_us: u64,
    /// Lost packets, parts per million.
    pub loss_ppm: u32,
    /// Measured throughput in bits per second, none where it was never measured.
    pub bandwidth_bps: Option<u64>,
    /// When the bandwidth was measured.
    pub bandwidth_at: Option<WallTime>,
    /// When RTT and loss were read.
    pub at: WallTime,
    /// A direct connection stands.
    pub direct: bool,
}

/// All that is known of one peer's cluster, with its age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The reporting peer.
    pub peer: PeerName,
    /// The id of the peer's disk.
    pub store: StoreId,
    /// Facets, none until heard.
    pub capacity: Option<CapacityReport>,
    /// What is free.
    pub queue: Option<QueueReport>,
    /// The cluster's lease.
    pub contact: Option<ContactReport>,
    /// The peer's health.
    pub health: Option<HealthReport>,
    /// The peer's version and features.
    pub build: Option<BuildReport>,
    /// The measurements of the peer's links.
    pub links: Vec<LinkSample>,
    /// The datasets that it holds, none where it never said.
    pub data: Option<Inventory>,
    /// The images that it holds.
    pub images: Option<Inventory>,
    /// The peer's alerts, and the notifications that it knows were sent. Successive views share the value, because it
    /// rarely changes.
    pub alerts: Option<Arc<AlertsReport>>,
    /// When any of it last changed here, on this peer's clock.
    pub heard_at: Instant,
}

/// How alive a member looks from here. A hint, never a truth.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// Heard lately.
    Alive,
    /// Not heard for a while.
    Suspect,
    /// Not heard for long, or it said goodbye.
    Lost,
}

impl Liveness {
    /// As in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Lost => "lost",
        }
    }
}

/// One member as this peer sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    /// The member.
    pub peer: PeerName,
    /// The disk with which the member was admitted.
    pub store: StoreId,
    /// Runs nothing, stores records.
    pub witness: bool,
    /// How alive it looks.
    pub liveness: Liveness,
    /// Whether the member has announced that it is draining.
    pub draining: bool,
    /// The member's report. The whole `View` is rebuilt whenever any member changes, so successive views share the
    /// reports that have not changed.
    pub report: Option<Arc<Report>>,
}

impl MemberView {
    /// Whether the member reports that its disk is nearly full.
    pub fn disk_full(&self) -> bool {
        self.report.as_ref().is_some_and(|r| r.health.as_ref().is_some_and(|h| h.disk_full))
    }
}

/// This peer's soft state about the mesh, from gossip: it may be stale, and says how old it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct View {
    /// By name; the peer itself is in it.
    pub members: BTreeMap<PeerName, MemberView>,
    /// This peer reaches nobody, although it has members to reach.
    pub isolated: bool,
}

impl View {
    /// Whether the replica's peer is a member, looks alive and still has the disk that holds the replica.
    pub fn is_live(&self, home: &starling_base::Home) -> bool {
        self.members.get(&home.peer).is_some_and(|m| m.store == home.store && m.liveness == Liveness::Alive)
    }

    /// Whether a majority of these replicas is live. Without one, a record can be neither read nor changed.
    pub fn has_majority(&self, homes: &[starling_base::Home]) -> bool {
        2 * homes.iter().filter(|home| self.is_live(home)).count() > homes.len()
    }
}

impl Terms {
    /// The cluster's mean rates between two times, or its rates at `from` if the times are equal.
    pub fn mean_rates(&self, from: WallTime, to: WallTime) -> Rates {
        let fixed = Rates { usd_per_kwh: self.tariff_milli as f64 / 1e3, carbon_per_kwh: None };
        self.energy.curve().map_or(fixed, |curve| curve.mean(from, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inventory_is_bounded_and_says_what_was_cut() {
        let item = |i: u64| Item { name: format!("set-{i}"), size: Bytes(i) };
        let few = Inventory::of((1..=3).map(item));
        assert_eq!((few.items[0].size, few.more, few.size("set-2")), (Bytes(3), 0, Some(Bytes(2))));
        let many = Inventory::of((1..=1_000).map(item));
        assert_eq!((many.items.len(), many.more, many.items[0].size), (256, 744, Bytes(1_000)));
        let long = Inventory::of(
            (1..=20).map(|i| Item { name: "n".repeat(1_000) + &i.to_string(), size: Bytes(1) }),
        );
        assert_eq!((long.items.len(), long.more), (5, 15));
        let out = NodesOut::of([("n2", "cordoned"), ("n1", "taint\u{1b} x")]);
        assert_eq!((out.nodes[0].name.as_str(), out.nodes[0].why.as_str(), out.more), ("n1", "taint  x", 0));
        let many: Vec<String> = (0..100).map(|n| format!("n{n:03}")).collect();
        let out = NodesOut::of(many.iter().map(|n| (n.as_str(), "cordoned")));
        assert_eq!((out.nodes.len(), out.more, out.nodes[0].name.as_str()), (24, 76, "n000"));
        let old: Inventory = serde_json::from_str("{}").expect("fields of later versions may be missing");
        assert_eq!(old, Inventory::default());
    }
}
