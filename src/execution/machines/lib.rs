//! The `machines` backend: a cluster of plain servers, each of which runs an [agent].
//!
//! The core (the peer's scheduling logic) assigns machines and GPUs, and the agents start a guard (supervisor process)
//! for each rank. As in a pod, the guard asks the peer itself for permission to start and for its lease, so an agent's
//! restart stops nothing.
//! - At the peer, `attempt.rs` has the rules, `fleet.rs` admits machines, and `disks.rs` follows their disks.
//! - `rentals.rs` decides when the machines of `pools.rs` start and stop, and `provider.rs` runs their commands.
//! - `agent/` drives a local backend on each machine, and `protocol.rs` is what the two ends say.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub(crate) mod addresses;
pub mod agent;
mod attempt;
mod disks;
mod fleet;
mod guards;
mod nodes;
mod pools;
pub(crate) mod power;
mod prefetch;
pub(crate) mod protocol;
mod provider;
mod racks;
mod rank_limit;
mod reconciler;
pub(crate) mod registry_login;
mod rent;
mod rentals;
#[cfg(test)]
mod rentals_tests;
mod session;
pub(crate) mod stand_in;
#[cfg(test)]
mod tests;
mod tokens;
mod unneeded;
mod unsynced;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use starling_backend::checkpoints::{Progress, Snapshots};
use starling_backend::common_spec::LogLimits;
use starling_backend::job_files::{SentOutputs, Trees};
use starling_backend::pull::PullProgress;
use starling_backend::remote::{IsOver, RemoteAttempts, samples};
use starling_backend::wakes::Wakes;
use starling_backend::{AgentDisks, Backend, Discovery, MachinePools, hold, line};
use starling_base::{Bytes, CompactCollect, ContactId, Instant, Leeway, PeerName, Span, lock};
use starling_data::Hold;
use starling_model::files::staging::{Part, PartState};
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::Samples;
use starling_model::report::pod_terms::{DatasetPlaces, PodTerms};
use starling_model::report::racks::Racks;
use starling_model::resources::node_health::{MachineRequest, NodeRefusal, NodeStatus, Restrictions};
use starling_model::resources::topology::Topology;
use starling_model::spec::files::DatasetUse;
use starling_os::clock;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::AttemptKey;
use starling_protocol::prefetch::NodeCopies;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::time_limit;
use starling_supervisor::environment::group_addresses::AddressSource;
use starling_supervisor::files::channel::TransferReport;
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::guard::logs;
use starling_supervisor::isolation::exposure;
use starling_supervisor::leases::extension;
use starling_supervisor::secrets::SecretSource;
use starling_supervisor::streams::connections::Connector;
use starling_supervisor::streams::inside;
use starling_supervisor::streams::replica::Stream;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use self::fleet::MACHINES_MAX;
pub use self::fleet::{KnownRoot, kinds};
pub use self::nodes::EXPECTED;
pub use self::pools::{Pool, configure as configure_pools, refuse_orphans};
use self::prefetch::{Prefetch, SPARE_MACHINES};
use self::protocol::Fetch;
use self::reconciler::AttemptReconciler;
pub use self::stand_in::guard_main;

/// The backend's name.
pub const KIND: &str = starling_model::config::MachinesConfig::BACKEND;
/// The reason why an attempt is unreachable has these words if its machine is back without it.
const REPORTS_GONE: &str = starling_model::cause::Remark::NodeReportsGone.words();
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The settings of the machines backend.
#[derive(Clone)]
pub struct MachinesConfig {
    /// The backend's own folder.
    pub folder: PathBuf,
    /// The `starling` binary.
    pub self_exe: PathBuf,
    /// The cluster's name.
    pub peer: PeerName,
    /// Where agents and guards connect.
    pub listen: SocketAddr,
    /// The address in tokens. None means this machine's.
    pub host: Option<String>,
    /// The configuration with which agents run jobs, as TOML.
    pub settings: String,
    /// The peer's own files, which an agent on the same machine hides from jobs.
    pub hidden: Vec<PathBuf>,
    /// The time that a gang's ranks get after one of them has failed.
    pub notice: Span,
    /// Once a write to a machine's disk has taken this long, the disk counts as hung, and the machine takes no jobs.
    pub disk_grace: Span,
    /// The allowance for clocks and for the time that a kill takes.
    pub leeway: Leeway,
    /// How much output is kept.
    pub logs: LogLimits,
    /// How many ended attempts keep their logs.
    pub attempts_kept: usize,
    /// The pools from which it starts machines, by name.
    pub pools: BTreeMap<String, Pool>,
    /// What jobs are charged for a GPU, in thousandths of a USD an hour.
    pub gpu_hour_milli: u64,
    /// How jobs opt in to the cluster, if they must.
    pub opt_in: Option<String>,
    /// Gives the mesh's current trust root, whose rotation invalidates the join tokens.
    pub root: Arc<dyn Fn() -> KnownRoot + Send + Sync>,
}

/// Runs attempts on agents.
pub struct MachinesBackend {
    reconciler: Arc<AttemptReconciler>,
    /// Where it listens, once it does.
    listening: OnceLock<SocketAddr>,
    tasks: TaskTracker,
}

impl MachinesBackend {
    /// Makes its folder, and reads which machines have joined. Blocks.
    pub fn new(config: MachinesConfig) -> anyhow::Result<Self> {
        let folder = config.folder.display().to_string();
        let most: u32 = config.pools.values().map(|pool| pool.declared.count).sum();
        anyhow::ensure!(
            most as usize <= MACHINES_MAX,
            "a cluster has at most {MACHINES_MAX} machines, so lower the count of its node_pools"
        );
        let reconciler = AttemptReconciler::new(config).context(folder)?;
        Ok(Self { reconciler: Arc::new(reconciler), listening: OnceLock::new(), tasks: TaskTracker::new() })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AttemptReconciler) -> T + Send + 'static,
    ) -> Option<T> {
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || work(&reconciler)).await;
        done.inspect_err(
            |error| tracing::error!(%error, "the machines backend could not carry out a request"),
        )
        .ok()
    }

    fn is_over(&self, key: AttemptKey) -> IsOver {
        let reconciler = self.reconciler.clone();
        Arc::new(move |rank, _| {
            let state = lock(&reconciler.state);
            state.attempts.get(&key).is_none_or(|attempt| !state.nodes.may_send_files(attempt, rank))
        })
    }
}

impl Drop for MachinesBackend {
    fn drop(&mut self) {
        self.reconciler.shutdown.cancel();
    }
}

/// Passes the reconciler's events on to the core, and its wake-ups to guards.
async fn pass_on(reconciler: Arc<AttemptReconciler>, events: mpsc::Sender<BackendEvent>, wakes: Wakes) {
    loop {
        for key in reconciler.out.take_wakes() {
            wakes.wake(key);
        }
        match reconciler.out.next_event() {
            Some(event) => drop(events.send(event).await),
            None => reconciler.out.changed.notified().await,
        }
    }
}

/// Reconciles at every interval. The lock `_present` keeps the stand-in (the process that answers guards while the peer
/// is down) silent for as long as this loop may give up ranks.
async fn look_regularly(reconciler: Arc<AttemptReconciler>, _present: starling_os::FileLock) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let reconciler = reconciler.clone();
        if let Err(error) = task::spawn_blocking(move || reconciler.reconcile()).await {
            tracing::error!(%error, "looking at attempts failed");
        }
    }
}

#[async_trait]
impl Backend for MachinesBackend {
    fn kind(&self) -> &'static str {
        KIND
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        let nodes = &lock(&self.reconciler.state).nodes;
        let container_runtime = nodes.container_runtime.borrow().clone();
        Ok(Discovery { nodes: nodes.with_pools(), container_runtime, ..Discovery::default() })
    }

    fn topologies(&self) -> BTreeMap<String, Topology> {
        let of = |machine: &fleet::Machine| {
            Some((machine.name.clone(), machine.hardware.as_ref()?.topology.clone()))
        };
        lock(&self.reconciler.state).nodes.fleet.machines.values().filter_map(of).compact_collect()
    }

    fn container_runtime(&self) -> Option<watch::Receiver<Option<String>>> {
        Some(lock(&self.reconciler.state).nodes.container_runtime.subscribe())
    }

    fn racks(&self) -> Option<Racks> {
        Some(racks::of(&lock(&self.reconciler.state).nodes.fleet))
    }

    fn agent_disks(&self) -> Option<&dyn AgentDisks> {
        Some(&*self.reconciler)
    }

    fn machine_pools(&self) -> Option<&dyn MachinePools> {
        (!self.reconciler.config.pools.is_empty()).then_some(&*self.reconciler)
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        let reconciler = &self.reconciler;
        let stop = &self.reconciler.shutdown;
        let wanted = reconciler.config.listen;
        let file = reconciler.config.folder.join("line.json");
        let relieved = self.blocking(|reconciler| stand_in::relieve(&reconciler.config.folder)).await;
        let present = relieved.context("the backend's folder cannot be locked")??;
        let listener = line::listen(wanted, &file).await.map_err(|error| {
            anyhow::anyhow!(
                "cannot listen for agents on {wanted}: {error}. Choose another port with machines.listen"
            )
        })?;
        let local = listener.local_addr()?;
        line::announce(*self.listening.get_or_init(|| local), "localhost", &file)?;
        self.blocking(AttemptReconciler::adopt).await.context("the adoption of attempts failed")??;
        stand_in::start(&reconciler.config.self_exe, &reconciler.config.folder, local)?;
        let wakes = Wakes::default();
        self.tasks.spawn_boxed(essential(
            "guard connections",
            line::serve(listener, reconciler.clone(), wakes.clone(), stop.clone()),
        ));
        let all = futures::future::join3(
            pass_on(reconciler.clone(), events, wakes),
            look_regularly(reconciler.clone(), present),
            provider::run(reconciler.clone(), local),
        );
        self.tasks.spawn_boxed(essential("attempts on agents", stop.clone().run_until_cancelled_owned(all)));
        Ok(())
    }

    async fn command(&self, command: BackendCommand) {
        self.blocking(|reconciler| reconciler.command(command)).await;
    }

    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        let renew = move |reconciler: &AttemptReconciler| {
            let state = lock(&reconciler.state);
            reconciler.renewals.renewed(
                (contact, incarnation),
                sent_at,
                state.attempts.values().map(|attempt| &attempt.lease),
            );
        };
        self.blocking(renew).await;
    }

    async fn raise_time_limit(&self, key: AttemptKey, limit: Span, ranks: u32) -> bool {
        let is_taken =
            self.blocking(move |reconciler| time_limit::raise(&reconciler.dir(key), limit, ranks)).await;
        self.reconciler.out.wake(key);
        is_taken.unwrap_or(false)
    }

    async fn extend_grace(&self, key: AttemptKey, grace: Span) {
        self.blocking(move |reconciler| extension::grant([reconciler.dir(key)], grace)).await;
    }

    async fn replaceable(&self, key: AttemptKey) {
        let until = clock::now() + hold::REPLACEABLE_FOR;
        lock(&self.reconciler.state)
            .attempts
            .entry(key)
            .and_modify(|attempt| attempt.replaceable_until = until);
    }

    fn nodes(&self) -> Vec<NodeStatus> {
        lock(&self.reconciler.state).nodes.statuses()
    }

    fn restrict(&self, restrictions: &Restrictions) {
        let nodes = &mut lock(&self.reconciler.state).nodes;
        nodes.restrictions.clone_from(restrictions);
        nodes.notify_all();
        if nodes.is_published() {
            nodes.publish(&self.reconciler.out);
        }
    }

    fn cap_power(&self, watts: Option<u32>) -> Result<bool, String> {
        power::cap(&mut lock(&self.reconciler.state).nodes, watts)
    }

    fn repaired(&self, node: &str) {
        let nodes = &mut lock(&self.reconciler.state).nodes;
        if let Some(link) = nodes.named(node).and_then(|id| nodes.links.get_mut(&id)) {
            link.repairs += 1;
            link.changed.notify_one();
        }
    }

    async fn change_machines(&self, request: MachineRequest) -> Result<String, NodeRefusal> {
        let not_now = || NodeRefusal::NotSaved("the peer is starting or stopping. Try again".into());
        let listening = *self.listening.get().ok_or_else(not_now)?;
        self.blocking(move |reconciler| tokens::change_machines(reconciler, listening, request))
            .await
            .ok_or_else(not_now)?
    }

    fn set_multi_user(&self, has_users: bool) {
        let nodes = &mut lock(&self.reconciler.state).nodes;
        nodes.has_users = has_users;
        nodes.notify_all();
    }

    fn exposure(&self, folder: &std::path::Path) -> Option<String> {
        let config = starling_model::config::Config::check(&self.reconciler.config.settings).ok()?;
        let datasets = config.datasets.iter().filter_map(|dataset| dataset.path.as_ref());
        exposure::by_settings(&config.isolation, datasets, folder)
            .or_else(|| {
                let extra =
                    starling_model::config::ExtraConfig::check(&self.reconciler.config.settings).ok()?;
                exposure::by_volumes(&extra.volumes, folder)
            })
            .or_else(|| exposure::by_place(folder))
            .or_else(|| {
                let nodes = &lock(&self.reconciler.state).nodes;
                let is_open = |warning: &String| warning.contains(exposure::READS_ACCOUNT);
                let link = nodes.links.values().find(|link| link.report.warnings.iter().any(is_open))?;
                Some(format!("some jobs on {} can read every file that its agent can", link.hello.name))
            })
    }

    fn broken_gpus(&self) -> Vec<String> {
        lock(&self.reconciler.state).nodes.broken_gpus()
    }

    async fn checks(&self) -> Vec<Check> {
        lock(&self.reconciler.state)
            .nodes
            .checks()
            .into_iter()
            .chain(self.reconciler.out.unpausable.check())
            .collect()
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        samples::read(&self.reconciler.dir(key))
    }

    async fn shutdown(&self) {
        self.reconciler.shutdown.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>> {
        logs::list(&self.reconciler.dir(key).logs()).ok()
    }

    async fn connect(&self, key: AttemptKey) -> io::Result<Stream> {
        self.reconciler.offers.tunnels.connect(key).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => io::Error::new(error.kind(), "the replica's node does not answer"),
            _ => error,
        })
    }

    async fn enter(&self, key: AttemptKey, rank: u32, target: inside::Target) -> io::Result<inside::Stream> {
        self.reconciler.enter(key, rank, target).await
    }

    fn serve_connections(&self, connector: Arc<dyn Connector>) {
        self.reconciler.offers.tunnels.serve_connections(connector);
    }

    fn workspace(&self) -> Option<Workspace> {
        Some(Workspace::remote(self.reconciler.attempts()))
    }

    async fn prefetch_image(&self, image: &str, every_node: bool, _: PullProgress<'_>) -> Result<(), String> {
        let machines = if every_node { usize::MAX } else { SPARE_MACHINES };
        Prefetch::begin(&self.reconciler, Fetch::Image(image.into()), None, machines).wait(drop).await
    }

    async fn prefetch_to_nodes(&self, copies: &NodeCopies, progress: watch::Sender<Part>) {
        let what =
            Fetch::Dataset { dataset: Box::new(copies.dataset.clone()), tenant: copies.tenant.clone() };
        let prefetch = Prefetch::begin(
            &self.reconciler,
            what,
            Some(&copies.resources),
            copies.ranks as usize + SPARE_MACHINES,
        );
        let total = Some(Bytes(copies.dataset.tree.bytes.0.saturating_mul(prefetch.machines.len() as u64)));
        progress.send_modify(|part| part.total = total);
        let show = |done| {
            progress.send_if_modified(|part| part.done.replace(done) != Some(done));
        };
        let end = prefetch
            .wait(show)
            .await
            .map_or_else(|why| (PartState::Fails, why), |()| (PartState::There, String::new()));
        progress.send_modify(|part| ((part.state, part.note), part.to) = (end, Some(clock::wall())));
        // The copies are kept from eviction until the job starts or goes elsewhere.
        std::future::pending().await
    }

    /// Each machine has one cache for all its ranks, so no rank copies a dataset for itself.
    fn pod_terms(&self) -> Option<PodTerms> {
        let places = DatasetPlaces { node_cache: Some(Bytes(1 << 50)), shared: true };
        Some(PodTerms { places, ..PodTerms::default() })
    }

    async fn dataset_arrived(&self, key: AttemptKey, dataset: &DatasetUse, tree: Hold) {
        self.reconciler.files.dataset_arrived(key, dataset, tree);
        let state = &mut *lock(&self.reconciler.state);
        if let Some(attempt) = state.attempts.get_mut(&key) {
            attempt.datasets.insert(dataset.name.clone(), dataset.clone());
            state.nodes.notify(&attempt.stored.places);
        }
    }

    fn serve_secrets(&self, source: Arc<dyn SecretSource>) {
        self.reconciler.offers.secrets.get_or_init(|| source);
    }

    fn serve_addresses(&self, source: Arc<dyn AddressSource>) {
        self.reconciler.offers.addresses.get_or_init(|| source);
    }

    fn guards_fetch_secrets(&self) -> bool {
        true
    }

    fn serve_trees(&self, trees: Arc<dyn Trees>) {
        self.reconciler.files.trees.get_or_init(|| trees);
    }

    async fn sent_snapshots(&self, key: AttemptKey, progress: &Progress, finishing: bool) -> Snapshots {
        let finishing = finishing.then(|| self.is_over(key));
        if let Some(is_over) = finishing.clone() {
            // The other ranks must not wait for the snapshot parts of a rank that is gone.
            let give_up = move |reconciler: &AttemptReconciler| {
                for (rank, guard) in
                    reconciler.remote().ran(key).into_iter().filter(|(rank, guard)| is_over(*rank, guard))
                {
                    reconciler.remote().files_reported(
                        key,
                        (rank, &guard),
                        &TransferReport { done: true, ..Default::default() },
                    );
                }
            };
            self.blocking(give_up).await;
        }
        <dyn RemoteAttempts>::sent_snapshots(self.reconciler.clone(), key, progress, finishing).await
    }

    async fn sent_outputs(&self, key: AttemptKey) -> Vec<SentOutputs> {
        <dyn RemoteAttempts>::sent_or_refused_outputs(self.reconciler.clone(), key, self.is_over(key)).await
    }
}
