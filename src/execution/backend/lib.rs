//! The [`Backend`] trait, and the peer's side of what all backends share. docs/development/backends.md says how to add
//! one.
//!
//! - `conformance.rs` has the tests that every backend must pass, and `fake.rs` is the smallest backend.
//! - `job_files/` stages code, checkpoints and datasets, collects outputs, and shares out the disk. `checkpoints/`
//!   reports snapshots, and `full_disk.rs` gives back the jobs that could not start for lack of room.
//! - For supervisors on other machines, `line.rs` answers their questions, `hold.rs` keeps their leases, and `remote/`
//!   serves their files.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod checkpoints;
pub mod common_spec;
pub mod conformance;
pub mod declared;
pub mod fake;
pub mod full_disk;
pub mod hold;
pub mod hook;
pub mod job_files;
pub mod line;
pub mod machine_counters;
pub mod provisions;
pub mod pull;
pub mod remote;
pub mod wakes;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use starling_base::{ContactId, Instant};
use starling_data::Hold;
use starling_model::NodeCapacity;
use starling_model::files::staging::{Part, PartState};
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::Samples;
use starling_model::report::Item;
use starling_model::report::pod_terms::PodTerms;
use starling_model::report::pool_terms::PoolTerms;
use starling_model::report::racks::Racks;
use starling_model::resources::drivers::Versions;
use starling_model::resources::isolation::Status;
use starling_model::resources::node_health::{MachineRequest, NodeRefusal, NodeStatus, Restrictions};
use starling_model::resources::topology::Topology;
use starling_model::spec::files::DatasetUse;
use starling_protocol::api::AttemptKey;
use starling_protocol::disks::{DiskRequest, MachineStorage, NodeDisk};
use starling_protocol::on_demand::{Demand, PoolTrouble};
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::environment::group_addresses;
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::streams::{connections, inside, replica};
use starling_supervisor::{job_cache, secrets};
use tokio::sync::{mpsc, watch};

use self::job_files::{SentOutputs, Trees};

/// What a backend found at its start.
#[derive(Debug, Clone, Default)]
pub struct Discovery {
    /// Node groups, found or declared.
    pub nodes: Vec<NodeCapacity>,
    /// `podman` or `docker`, where one works.
    pub container_runtime: Option<String>,
    /// Images that every node has.
    pub images: Vec<Item>,
    /// One line each for the log: what was looked for and not found.
    pub notes: Vec<String>,
    /// One line each: hardware that is there and cannot be used, which an operator should look into.
    pub warnings: Vec<String>,
}

/// The disks of a cluster's agents, and the counters of their devices.
#[async_trait]
pub trait AgentDisks: Sync {
    /// Follows the state of each agent's disk, for the core (the peer's scheduling logic). A change is published before
    /// the events that offer a new machine.
    fn watch(&self) -> watch::Receiver<Vec<NodeDisk>>;
    /// The declared datasets that any machine has. A machine that has not reported its datasets is taken to have the
    /// peer's `own`.
    fn datasets(&self, own: &[Item]) -> Vec<Item>;
    /// The machines that take no jobs because of a full disk, each with what is wrong.
    fn full(&self) -> Vec<(String, &'static str)>;
    /// The machines that take no jobs because their disks hang.
    fn hung(&self) -> Vec<String>;
    /// Asks every machine, or the one with this name.
    async fn ask(&self, request: &DiskRequest, node: Option<&str>) -> Vec<MachineStorage>;
    /// Has the machines with these names, which commas separate, send what an attempt has left
    /// [unsynced](starling_supervisor::attempts::synced). Each tree comes with its rank.
    async fn fetch_unsynced(
        &self,
        key: AttemptKey,
        nodes: &str,
    ) -> Result<job_files::RankTrees, starling_data::Error>;
    /// The counters that machines have sent lately, with their names.
    fn counters(&self) -> Vec<(String, Arc<machine_counters::MachineCounters>)>;
}

/// The pools from which a cluster starts machines on demand.
pub trait MachinePools: Sync {
    /// Takes what the waiting jobs need.
    fn want(&self, demand: Demand);
    /// Follows the pools that start no machines for now.
    fn troubles(&self) -> watch::Receiver<BTreeMap<String, PoolTrouble>>;
    /// What an operator should look at, by the name of the machine or pool. Blocks briefly.
    fn problems(&self) -> Vec<(String, String)>;
    /// What has happened to the pools' machines since the last call. Blocks briefly.
    fn take_events(&self) -> Vec<starling_protocol::api::Event>;
    /// What each pool has cost since the last call, in USD, while its machines had no jobs. Blocks.
    fn take_rent(&self) -> BTreeMap<String, f64>;
    /// The rent that an attempt has added since it was last booked in the usage log, in USD an hour, if it has a rented
    /// machine.
    fn rate(&self, key: AttemptKey, is_booked: bool) -> Option<f64>;
    /// The pools, with their machines. Blocks briefly.
    fn terms(&self) -> Vec<PoolTerms>;
    /// The jobs for whose files a machine is kept running. Blocks briefly.
    fn jobs_with_kept_files(&self) -> Vec<starling_base::JobId>;
    /// Notes that such a job was deleted, so that its files keep no machine running any more. Blocks briefly.
    fn note_deleted(&self, job: starling_base::JobId);
}

/// Drives one cluster's own scheduler. Every call is idempotent.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Short name: `local`, `fake`…
    fn kind(&self) -> &'static str;

    /// Finds the cluster's nodes and container runtime. Called once, before anything else.
    async fn discover(&self) -> anyhow::Result<Discovery>;

    /// How near the GPUs of each node group are to each other, where it can be found. Asked after `discover`.
    fn topologies(&self) -> BTreeMap<String, Topology> {
        BTreeMap::new()
    }

    /// The driver and CUDA versions that all the cluster's GPUs have, where discovery found them. Asked after
    /// `discover`.
    fn versions(&self) -> Versions {
        Default::default()
    }

    /// Follows [`Discovery::container_runtime`], if that can change while the peer runs.
    #[doc(hidden)]
    fn container_runtime(&self) -> Option<watch::Receiver<Option<String>>> {
        None
    }

    /// Follows the images that the backend has pulled, unless its [`BackendEvent::Nodes`] name them.
    #[doc(hidden)]
    fn images(&self) -> Option<watch::Receiver<Vec<Item>>> {
        None
    }

    /// The disks of its agents, if it has agents.
    #[doc(hidden)]
    fn agent_disks(&self) -> Option<&dyn AgentDisks> {
        None
    }

    /// The backend's pools of machines, if it starts machines on demand.
    #[doc(hidden)]
    fn machine_pools(&self) -> Option<&dyn MachinePools> {
        None
    }

    /// The names of the volumes that jobs may ask for.
    fn volumes(&self) -> Vec<String> {
        Vec::new()
    }

    /// What all jobs held at `discover`, if other users share the cluster. It has no nodes if that could not be read.
    #[doc(hidden)]
    fn usage_at_start(&self) -> Option<starling_protocol::api::ClusterState> {
        None
    }

    /// Takes over what an earlier run of this peer started, and sends `Adopted` first, then later
    /// events, into `events`. Called once, after `discover`.
    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()>;

    /// Carries out one command. Returns once it is under way; results come as events.
    async fn command(&self, command: BackendCommand);

    /// A majority of replicas has stored this renewal of the cluster lease `contact`, in the term `incarnation`. The
    /// guards (supervisor processes) may let the attempts that are bound to that lease run until `sent_at` + grace. The
    /// renewal must be visible to the guards when this returns.
    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant);

    /// A backend that can hold [queued allocations](starling_protocol::allocation) returns its `pending_max`. If they
    /// are enabled, the core enforces that limit. Called once, before `adopt`.
    fn use_native_queue(&self, _enabled: bool) -> Option<starling_base::Span> {
        None
    }

    /// Says whether requests wait for room here, so that a backend that polls its scheduler may rest while none does.
    #[doc(hidden)]
    fn set_demand(&self, _has_requests: bool) {}

    /// Gives up the folder of a queued allocation that was forgotten (cleaned up after its end). False while the
    /// cluster may still have something of it. Blocks.
    fn release_allocation(&self, _key: AttemptKey) -> bool {
        true
    }

    /// The attempt may outlive its last renewal by this long, instead of the grace period in its spec. It is repeated
    /// while the attempt runs. A backend that ignores it stops the attempt earlier than it must, which is safe.
    async fn extend_grace(&self, _key: AttemptKey, _grace: starling_base::Span) {}

    /// Gives a running attempt a longer time limit, and says whether the supervisors of all its ranks have it. The call is
    /// repeated until they do.
    #[doc(hidden)]
    async fn raise_time_limit(&self, _key: AttemptKey, _limit: starling_base::Span, _ranks: u32) -> bool {
        false
    }

    /// Says that another attempt could replace this unreachable attempt. The call is repeated after each
    /// `BackendEvent::Unreachable` while that is true.
    #[doc(hidden)]
    async fn replaceable(&self, _key: AttemptKey) {}

    /// Mean use of the GPUs in thousandths; none where it cannot be measured. Takes a moment.
    async fn gpu_use_milli(&self) -> Option<u32> {
        None
    }

    /// Limits each GPU's power to `watts`, or to its default. False means that the machines have yet to confirm it. It
    /// is repeated every few seconds. Blocks.
    #[doc(hidden)]
    fn cap_power(&self, _watts: Option<u32>) -> Result<bool, String> {
        Err("it needs the local or the machines backend".into())
    }

    /// Every node, including those that take no jobs, as of the backend's last poll.
    fn nodes(&self) -> Vec<NodeStatus> {
        Vec::new()
    }

    /// Keeps new attempts off these nodes, and tells the core. Called before `discover`, and after `adopt` at each
    /// change.
    fn restrict(&self, _restrictions: &Restrictions) {}

    /// Admits or removes machines, if the cluster has agents.
    #[doc(hidden)]
    async fn change_machines(&self, _request: MachineRequest) -> Result<String, NodeRefusal> {
        Err(MachineRequest::unsupported())
    }
    /// Forgets the faults that the backend has remembered of a node's GPUs. Blocks.
    fn repaired(&self, _node: &str) {}

    /// What an attempt's guards have sampled. It is complete once the attempt has ended, and stays as long as its logs.
    /// Blocks.
    fn samples(&self, _key: AttemptKey) -> Option<Samples> {
        None
    }

    /// Ends its own tasks; attempts go on under their guards.
    async fn shutdown(&self) {}

    /// The log files of an attempt, newest part last; one per rank and stream, none if unknown.
    fn logs(&self, key: AttemptKey) -> Option<Vec<std::path::PathBuf>>;

    /// Connects to the program of a service's replica, on the first rank's `PORT`. It fails within seconds unless that
    /// program itself listens there, and then nothing has been sent.
    async fn connect(&self, _key: AttemptKey) -> std::io::Result<replica::Stream> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// Opens a stream into a rank of a running attempt. The stream ends with the rank. An error has a sentence for the
    /// user, and its kind is `NotFound` if the rank does not run, `ConnectionRefused` if nothing listens on the port,
    /// `PermissionDenied` if somebody else listens there, `QuotaExceeded` if the rank has too many streams, and
    /// `Unsupported` if this attempt can never be entered.
    #[doc(hidden)]
    async fn enter(
        &self,
        _key: AttemptKey,
        _rank: u32,
        _target: inside::Target,
    ) -> std::io::Result<inside::Stream> {
        Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "this cluster's backend cannot enter jobs"))
    }

    /// Where attempts with code or outputs have their working folders. Without one, such attempts are refused.
    fn workspace(&self) -> Option<Workspace> {
        None
    }

    /// The tenants' download caches, if the peer sees them. They are evicted when its disk is low on space.
    fn job_cache(&self) -> Option<job_cache::JobCache> {
        None
    }

    /// The labels that describe the cluster's partitions. They are read after each [`BackendEvent::Nodes`].
    fn partition_labels(&self) -> std::collections::BTreeMap<String, String> {
        Default::default()
    }

    /// The id of the Unix user as whom this job will run, if that user needs access to the job's folders. Blocks.
    fn job_user(&self, _spec: &starling_model::JobSpec) -> Option<u32> {
        None
    }

    /// Pulls an image while a job that needs it is queued here. The job waits for this for a bounded time, and a
    /// failure does not keep it from starting. The future is dropped when no job wants the image any more. With
    /// `every_node`, a user has asked for the image on all nodes.
    async fn prefetch_image(
        &self,
        _image: &str,
        _every_node: bool,
        _progress: pull::PullProgress<'_>,
    ) -> Result<(), String> {
        Err("this cluster runs no images".into())
    }

    /// Whether an attempt waits for [`Self::prefetch_image`], however long that takes, before it is started.
    #[doc(hidden)]
    fn pulls_first(&self, _image: &str) -> pull::PullFirst {
        pull::PullFirst::No
    }

    /// Copies a dataset to the caches of nodes while a job that reads it is queued here. The job waits until `progress`
    /// says that the copies are there or have failed. The future is dropped when no job wants them any more.
    #[doc(hidden)]
    async fn prefetch_to_nodes(
        &self,
        _copies: &starling_protocol::prefetch::NodeCopies,
        progress: watch::Sender<Part>,
    ) {
        progress.send_modify(|part| part.state = PartState::There);
    }

    /// What placement must know of the backend's pods, if it has any. Asked after `discover`, and after each `Nodes`
    /// event.
    #[doc(hidden)]
    fn pod_terms(&self) -> Option<PodTerms> {
        None
    }

    /// The rack of each node, if the backend's nodes can have racks. Asked after `discover`, and after each `Nodes`
    /// event.
    #[doc(hidden)]
    fn racks(&self) -> Option<Racks> {
        None
    }

    /// With a remote workspace: a version of a dataset that the attempt reads is whole in the peer's store.
    async fn dataset_arrived(&self, _key: AttemptKey, _dataset: &DatasetUse, _tree: Hold) {}

    /// Says whether the mesh has user accounts, whose jobs must be kept apart. Called before `adopt`, and at each
    /// change.
    fn set_multi_user(&self, _has_users: bool) {}

    /// Gives the backend the peer's secrets. Called once, before `adopt`.
    fn serve_secrets(&self, _source: Arc<dyn secrets::SecretSource>) {}

    /// Gives the backend the source of the addresses of a job's groups, for which guards wait. Called once, before
    /// `adopt`.
    fn serve_addresses(&self, _source: Arc<dyn group_addresses::AddressSource>) {}

    /// Gives the backend the connector that carries its jobs' connections to other jobs. Called once, before `adopt`.
    #[doc(hidden)]
    fn serve_connections(&self, _connector: Arc<dyn connections::Connector>) {}

    /// Whether its guards ask for a job's secrets on their connection to the peer. Otherwise the values come with the
    /// start command.
    fn guards_fetch_secrets(&self) -> bool {
        false
    }

    /// How well its jobs are confined, if that is Starling's task and not the cluster's. Blocks.
    fn isolation(&self) -> Option<Status> {
        None
    }

    /// The folders of `PATH` that jobs on the peer's machine lose once the mesh has user accounts. Blocks.
    #[doc(hidden)]
    fn hidden_by_users(&self) -> Vec<std::path::PathBuf> {
        Vec::new()
    }

    /// Why the jobs of a mesh with user accounts can see this real folder of the peer's machine, if they can. Blocks.
    fn exposure(&self, _folder: &std::path::Path) -> Option<String> {
        None
    }

    /// Why GPUs that its machines have can run no job, with a line for each cause.
    #[doc(hidden)]
    fn broken_gpus(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks for `starling doctor` whether the cluster would accept a job. It changes nothing and ends within seconds.
    async fn checks(&self) -> Vec<Check> {
        Vec::new()
    }

    /// Gives the backend the trees that its guards fetch and send. Called once, before `adopt`.
    fn serve_trees(&self, _trees: Arc<dyn Trees>) {}

    /// With a remote workspace: passes `progress` on to the attempt's guards, and returns the snapshots above
    /// `progress.listed` that they have sent. It is polled while the attempt runs, and with `finishing` after its end.
    async fn sent_snapshots(
        &self,
        _key: AttemptKey,
        _progress: &checkpoints::Progress,
        finishing: bool,
    ) -> checkpoints::Snapshots {
        checkpoints::Snapshots { finished: finishing, ..Default::default() }
    }

    /// With a remote workspace: waits until each rank of an ended attempt has sent its outputs or never will.
    async fn sent_outputs(&self, _key: AttemptKey) -> Vec<SentOutputs> {
        Vec::new()
    }
}
