//! Describes what a cluster prefetches before it offers capacity to a job, and where the attempt then finds its
//! datasets.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use starling_model::JobSpec;
use starling_model::files::flow::Flow;
use starling_model::report::racks;
use starling_model::spec::files::{DatasetUse, StageMode, Tree};
use starling_model::spec::job_input::source_of;
use starling_scheduler::placement::estimate::is_dataset_name;

/// A claim names this many holders of each dataset, which bounds its size. Gossip tells of the others.
const HOLDERS_MAX: usize = 3;

/// The size from which a request names the job's code. Smaller code fits on nearly every node that takes jobs.
const LARGE_CODE: starling_base::Bytes = starling_base::Bytes::mib(1);

/// The part of a placement request ("claim") that names what the cluster should prefetch, and what limits its choice of
/// nodes. The fields are encoded by name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Needs {
    /// No capacity is offered until all of these are at the cluster.
    pub datasets: Vec<DatasetUse>,
    /// The container image, whose pull delays the offer for a bounded time.
    pub image: Option<String>,
    /// The regions that the datasets must stay in, if any.
    pub regions: Vec<String>,
    /// The compliance domains that they must stay in.
    pub compliance: Vec<String>,
    /// Whether the cluster should only prefetch and make no offer yet, because other groups of the job are not ready.
    pub only: bool,
    /// The trees that arrive after the offer: large code, and streamed datasets. Its nodes need room for them too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub streamed: Vec<Tree>,
    /// The declared datasets that its nodes must have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub declared: Vec<String>,
    /// How many consecutive ranks must share a rack. Only clusters that have the feature are asked for such a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block: Option<u32>,
    /// Whether this cluster may start machines for the job. Only one cluster gets that permission.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_rent: bool,
    /// The coordinator knows that jobs must opt in to this cluster, and this job has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub opts_in: bool,
    /// The pool that the job names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The job's `price_max`, if the cluster has pools.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub price_max_milli: Option<u64>,
    /// The job gets rented machines with GPUs only if the cluster's other nodes could never run it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub avoids_rented_gpus: bool,
    /// Whether the job keeps queuing and its present attempt still runs, so that room is held for it without an offer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ahead: bool,
    /// The job's submitter, if its tenant's submitters take turns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitter: Option<String>,
}

impl Needs {
    /// What must be prefetched for this job, or `None` if nothing must. Streamed datasets are not waited for.
    pub fn of(spec: &JobSpec) -> Option<Box<Self>> {
        let awaited = spec.datasets().iter().filter(|dataset| spec.stage_of(dataset) != StageMode::Stream);
        let brief = |dataset: &DatasetUse| DatasetUse {
            entry: String::new(),
            holders: dataset.holders.iter().take(HOLDERS_MAX).cloned().collect(),
            ..dataset.clone()
        };
        let mut needs = Self { datasets: awaited.map(brief).collect(), ..Self::default() };
        needs.image = spec.pinned_image();
        if !needs.datasets.is_empty() {
            needs.regions.clone_from(&spec.placement.regions);
            needs.compliance.clone_from(&spec.placement.compliance);
        }
        (needs != Self::default()).then(|| Box::new(needs))
    }

    /// Adds the needs that delay no offer but limit the choice of nodes: streamed and declared datasets, large code and
    /// racks.
    pub fn with_unawaited(mut needs: Option<Box<Self>>, spec: &JobSpec) -> Option<Box<Self>> {
        let stored = spec.datasets();
        for dataset in stored.iter().filter(|dataset| spec.stage_of(dataset) == StageMode::Stream) {
            needs.get_or_insert_default().streamed.push(dataset.tree);
        }
        if let Some(code) = spec.code().filter(|code| code.bytes >= LARGE_CODE) {
            needs.get_or_insert_default().streamed.push(*code);
        }
        for name in spec.data.iter().filter(|name| is_dataset_name(name) && source_of(name).is_none()) {
            if stored.iter().all(|dataset| dataset.entry != *name) {
                needs.get_or_insert_default().declared.push(name.clone());
            }
        }
        if let Some(block) = racks::block_of(spec) {
            needs.get_or_insert_default().block = Some(block);
        }
        needs
    }
}

/// One thing that the core asks the data service to bring.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "commands carry it in a box")]
pub enum Prefetch {
    /// A version of a dataset. It is protected from eviction until it is released.
    Dataset {
        /// The dataset and its version.
        dataset: DatasetUse,
        /// What the transfer is for.
        flow: Flow,
        /// If false, nothing is fetched: the dataset is made ready only if it is here, or once it has come otherwise.
        fetch: bool,
    },
    /// A container image.
    Image(String),
    /// Copies of a dataset in the caches of nodes. They are made once the dataset is at the cluster.
    OnNodes(NodeCopies),
    /// Code or a checkpoint. It is protected from eviction until it is released, and its progress is not reported.
    Tree(TreeFetch),
}

/// A tree, and where to get it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeFetch {
    /// The tree.
    pub tree: starling_base::TreeId,
    /// The peers to ask, in this order.
    pub from: Vec<starling_base::PeerName>,
    /// What the transfer is for.
    pub flow: Flow,
}

/// The name of the message in which a cluster tells a job's replicas that it is stopping this attempt.
pub const NOTICE: &str = "notice";
/// The name of the message that carries a [`Prestage`].
pub const PRESTAGE: &str = "prestage";

/// Asks a cluster to fetch what a job's next attempt needs. It is a hint, and reserves no capacity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prestage {
    /// The job.
    pub job: starling_base::JobId,
    /// The job's tenant.
    pub tenant: String,
    /// The job's datasets and image.
    pub needs: Option<Box<Needs>>,
    /// The job's code.
    pub code: Option<TreeFetch>,
    /// The job's newest checkpoint that can be reached.
    pub checkpoint: Option<TreeFetch>,
}

/// A dataset, and the job whose nodes should have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCopies {
    /// The dataset.
    pub dataset: DatasetUse,
    /// The job.
    pub job: starling_base::JobId,
    /// The job's tenant.
    pub tenant: String,
    /// The number of the job's ranks.
    pub ranks: u32,
    /// What each of them needs.
    pub resources: starling_model::spec::Resources,
}

/// Where an attempt finds its stored datasets. The core leaves this empty, and staging fills it in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StagedData {
    /// The local folder of each entry of the job's `data`.
    pub paths: BTreeMap<String, PathBuf>,
    /// The folders that a container must be able to read.
    pub mounts: Vec<PathBuf>,
    /// What each node copies to its own disk before the program starts, encoded for the supervisor.
    pub node_cache: Option<String>,
}
