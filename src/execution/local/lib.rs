//! The `local` backend treats this machine as a cluster.
//!
//! Every attempt has a folder and a supervisor process (`guard`), and both outlive the peer. The peer may therefore
//! crash, stop or be upgraded while jobs run, and it finds them again by their folders. The peer only prepares the
//! folder, starts the guard, passes on lease renewals and requests, and reports what it reads in the folder.
//!
//! `reconciler.rs` starts the guards with the spec that `guard_spec.rs` builds. `discovery.rs`, `health.rs` and
//! `late_gpus.rs` find and check GPUs.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod discovery;
mod ends;
pub(crate) mod guard_spec;
mod health;
pub mod images;
mod late_gpus;
mod neighbours;
mod nodes;
mod orphan;
mod reconciler;
mod remote_rank;
mod survey;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use starling_backend::common_spec::LogLimits;
use starling_backend::provisions::Provider;
use starling_backend::pull::PullProgress;
use starling_backend::{Backend, Discovery, pull};
use starling_base::{Bytes, ContactId, Instant, PeerName, Span, lock};
use starling_model::NodeCapacity;
use starling_model::config::ExtraConfig;
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::Samples;
use starling_model::resources::drivers::Versions;
use starling_model::resources::isolation::Status;
use starling_model::resources::node_health::{NodeStatus, Restrictions};
use starling_model::resources::topology::Topology;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::AttemptKey;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::sampling;
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::guard;
use starling_supervisor::isolation::Policy;
use starling_supervisor::job_cache::JobCache;
use starling_supervisor::leases::{extension, unpausable};
use starling_supervisor::resources::gpus;
use starling_supervisor::resources::gpus::{power, xid};
use starling_supervisor::secrets::SecretSource;
use starling_supervisor::streams::connections::Connector;
use starling_supervisor::streams::inside::Target;
use starling_supervisor::streams::inside::entrance::Entrance;
use starling_supervisor::streams::port::Program;
use starling_supervisor::streams::replica::Stream;
use starling_supervisor::streams::{connections, inside};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::discovery::CanonicalGpu;
pub use self::orphan::is_inferred;
use self::reconciler::AttemptReconciler;
pub use self::remote_rank::{Neighbour, RemoteRank};

/// The settings of the local backend.
#[derive(Debug, Clone)]
pub struct LocalConfig {
    /// The peer's state folder; `attempts/`, `work/`, `contacts/` and `news` in it are this backend's.
    pub state_dir: PathBuf,
    /// The `starling` binary, run as `starling guard DIR`.
    pub self_exe: PathBuf,
    /// The cluster's name, STARLING_CLUSTER.
    pub peer: PeerName,
    /// Nodes to offer instead of this machine's own; shown as virtual.
    pub declared: Vec<NodeCapacity>,
    /// Time between notice (SIGTERM) and kill where a stop does not say otherwise.
    pub notice: Span,
    /// Output kept per stream.
    pub logs: LogLimits,
    /// How many attempts keep their logs and working folders after they have ended and been cleaned up ("forgotten").
    pub attempts_kept: usize,
    /// Container runtime; none means podman or docker from PATH.
    pub container_runtime: Option<PathBuf>,
    /// Give every attempt a cgroup where the system allows it. Without one, a guard still ends its whole tree;
    /// but if the guard itself is killed, a process that left its session and wiped its environment is not found.
    pub cgroups: bool,
    /// Where the datasets that are declared here lie, by name: a job that names one is given its path.
    pub datasets: BTreeMap<String, PathBuf>,
    /// The sizes of the declared datasets, where they are known.
    pub dataset_bytes: BTreeMap<String, Bytes>,
    /// What jobs are kept away from.
    pub isolation: Policy,
    /// Gives a GPU's canonical model name.
    pub canonical_gpu: CanonicalGpu,
    /// The time between two samples of an attempt. None means that attempts are not sampled.
    pub sample_every: Option<Span>,
}

impl LocalConfig {
    /// With defaults: 30 s notice, 4 log files of 16 MiB, 1,000 attempts kept, GPU names as NVML gives them.
    pub fn new(state_dir: PathBuf, self_exe: PathBuf, peer: PeerName) -> Self {
        Self {
            state_dir,
            self_exe,
            peer,
            declared: Vec::new(),
            notice: Span::secs(30),
            logs: LogLimits::default(),
            attempts_kept: 1_000,
            container_runtime: None,
            cgroups: true,
            datasets: BTreeMap::new(),
            dataset_bytes: BTreeMap::new(),
            isolation: Policy::default(),
            canonical_gpu: |name, _| Some(name.to_owned()),
            sample_every: None,
        }
    }
    fn attempts(&self) -> PathBuf {
        self.state_dir.join("attempts")
    }
    pub(crate) fn contacts(&self) -> PathBuf {
        self.state_dir.join("contacts")
    }
    pub(crate) fn news(&self) -> PathBuf {
        self.state_dir.join("news")
    }
}

/// Runs attempts on this machine.
pub struct LocalBackend {
    reconciler: Arc<AttemptReconciler>,
    images: Arc<images::PulledImages>,
    secrets: std::sync::OnceLock<Arc<dyn SecretSource>>,
    /// The replicas of services that the peer has connected to.
    replicas: Mutex<BTreeMap<AttemptKey, Arc<Program>>>,
    /// The attempts into which somebody has opened a stream, as with `starling exec`.
    entrances: Mutex<BTreeMap<AttemptKey, Arc<Entrance>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl LocalBackend {
    /// Makes its folders. Nothing is started, adopted or cleaned before `adopt`.
    pub fn new(config: LocalConfig) -> std::io::Result<Self> {
        Self::with_extra(config, &ExtraConfig::default())
    }

    /// Like [`Self::new`], with the settings of `extra`.
    pub fn with_extra(config: LocalConfig, extra: &ExtraConfig) -> std::io::Result<Self> {
        let reconciler = Arc::new(AttemptReconciler::new(config, extra)?);
        Ok(Self {
            images: images::PulledImages::open(reconciler.config.state_dir.join("pulled-images")),
            reconciler,
            secrets: Default::default(),
            replicas: Mutex::default(),
            entrances: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Makes a local attempt stand for one rank of a peer's attempt. Call it before the attempt's start.
    #[doc(hidden)]
    pub fn run_as(&self, key: AttemptKey, rank: RemoteRank) {
        lock(&self.reconciler.remote_ranks).insert(key, rank);
    }

    #[doc(hidden)]
    pub fn provider(&self) -> &Provider {
        &self.reconciler.provider
    }

    /// Why GPUs get no new jobs, and what to do about it.
    #[doc(hidden)]
    pub fn gpu_warnings(&self) -> impl Iterator<Item = String> {
        let devices = self.reconciler.slots.get().map(health::GpuSlots::devices).unwrap_or_default();
        health::withheld(&devices).into_iter().map(|(text, advice)| format!("{text}. {advice}"))
    }

    /// The folder of an attempt.
    pub fn attempt_dir(&self, key: AttemptKey) -> PathBuf {
        self.reconciler.dir(key).path().to_owned()
    }
}

impl Drop for LocalBackend {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[async_trait]
impl Backend for LocalBackend {
    fn kind(&self) -> &'static str {
        "local"
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        self.reconciler.runtime.checks().await;
        let reconciler = self.reconciler.clone();
        let discover = move || reconciler.isolation.check_required().map(|()| reconciler.discover());
        task::spawn_blocking(discover).await?.map_err(anyhow::Error::msg)
    }

    fn container_runtime(&self) -> Option<tokio::sync::watch::Receiver<Option<String>>> {
        Some(self.reconciler.runtime.offered())
    }

    fn set_multi_user(&self, has_users: bool) {
        self.reconciler.isolation.set_has_users(has_users);
    }

    fn isolation(&self) -> Option<Status> {
        Some(self.reconciler.isolation.status_with(&self.reconciler.tracked_dirs()))
    }

    fn hidden_by_users(&self) -> Vec<std::path::PathBuf> {
        self.reconciler.isolation.hidden_by_users()
    }

    fn exposure(&self, folder: &std::path::Path) -> Option<String> {
        self.reconciler.isolation.exposure(
            &self.reconciler.config.datasets,
            &self.reconciler.tracked_dirs(),
            folder,
        )
    }

    fn broken_gpus(&self) -> Vec<String> {
        health::broken(&self.reconciler)
    }

    async fn checks(&self) -> Vec<Check> {
        let reconciler = self.reconciler.clone();
        let check = move || {
            let config = &reconciler.config;
            let mut checks = reconciler.provider.checks(
                &config.isolation.config,
                &config.self_exe,
                &config.attempts(),
                "",
            );
            checks.extend(reconciler.check_limits());
            checks.extend(reconciler.check_removals());
            checks
                .extend(unpausable::check_machine(config.cgroups).or_else(|| reconciler.unpausable.check()));
            checks
        };
        let (checks, runtime) =
            tokio::join!(task::spawn_blocking(check), self.reconciler.runtime.with_trial().checks());
        [checks.unwrap_or_default(), runtime, health::checks(&self.reconciler)].concat()
    }

    async fn prefetch_image(
        &self,
        image: &str,
        _every_node: bool,
        progress: PullProgress<'_>,
    ) -> Result<(), String> {
        let runtime = self
            .reconciler
            .runtime
            .program()
            .ok_or("neither podman nor docker is installed at this cluster")?;
        self.reconciler.isolation.check_prefetch(image)?;
        let login = self.secrets.get().filter(|source| source.has_registry_login());
        let login = login.map(|source| (&**source, self.reconciler.config.state_dir.as_path()));
        pull::pull(&runtime, image, login, progress).await.inspect(|()| self.images.note(image, true))
    }

    fn images(&self) -> Option<tokio::sync::watch::Receiver<Vec<starling_model::report::Item>>> {
        Some(self.images.present.subscribe())
    }

    fn serve_secrets(&self, source: Arc<dyn SecretSource>) {
        self.secrets.get_or_init(|| source);
    }

    fn versions(&self) -> Versions {
        let devices = self.reconciler.slots.get().map(health::GpuSlots::devices).unwrap_or_default();
        devices.first().map(|device| gpus::versions(device.vendor)).unwrap_or_default()
    }

    fn topologies(&self) -> std::collections::BTreeMap<String, Topology> {
        self.reconciler.topologies()
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        // NFS 4.1 fails to open a FIFO that the client has not looked up.
        starling_os::nfs::refresh(&self.reconciler.config.news());
        let news = watch::open_news(&self.reconciler.config.news())?;
        let reconciler = self.reconciler.clone();
        task::spawn_blocking(move || {
            health::try_new_program(&reconciler);
            reconciler.adopt()
        })
        .await??;
        let task = watch::watch(self.reconciler.clone(), news, events, self.stop.clone());
        self.tasks.spawn_boxed(essential("local attempts", task));
        let images = self.images.clone().follow(self.reconciler.runtime.clone());
        self.tasks.spawn_boxed(self.stop.clone().run_until_cancelled_owned(images));
        self.tasks.spawn_boxed(
            self.stop.clone().run_until_cancelled_owned(self.reconciler.runtime.clone().retry()),
        );
        self.tasks.spawn_boxed(essential(
            "GPU health",
            self.stop.clone().run_until_cancelled_owned(health::monitor(self.reconciler.clone())),
        ));
        Ok(())
    }

    async fn command(&self, command: BackendCommand) {
        if let BackendCommand::Start(start) = &command
            && let Some(image) = &start.spec.image
        {
            self.images.note(image, false);
        }
        if let BackendCommand::Forget { key } = &command {
            lock(&self.reconciler.remote_ranks).remove(key);
            lock(&self.reconciler.socket_scopes).remove(key);
            lock(&self.replicas).remove(key);
            lock(&self.entrances).remove(key);
        }
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || reconciler.command(command)).await;
        if let Err(error) = done {
            tracing::error!(%error, "a command to the local backend was not carried out");
        }
    }

    async fn extend_grace(&self, key: AttemptKey, grace: starling_base::Span) {
        let reconciler = self.reconciler.clone();
        // A failure does no harm, because the core (the peer's scheduling logic) repeats this call.
        let _ = task::spawn_blocking(move || extension::grant([reconciler.dir(key)], grace)).await;
    }

    async fn raise_time_limit(&self, key: AttemptKey, limit: starling_base::Span, ranks: u32) -> bool {
        let dir = self.reconciler.dir(key);
        let raise = move || {
            let is_taken = starling_supervisor::attempts::time_limit::raise(&dir, limit, ranks);
            dir.wake();
            is_taken
        };
        task::spawn_blocking(raise).await.unwrap_or(false)
    }

    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || reconciler.renewed(contact, incarnation, sent_at)).await;
        match done {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, %contact, incarnation, "cannot pass a lease renewal to the supervisors")
            }
            Err(error) => tracing::error!(%error, "cannot pass a lease renewal to the supervisors"),
        }
    }

    async fn gpu_use_milli(&self) -> Option<u32> {
        task::spawn_blocking(discovery::gpu_use_milli).await.ok().flatten()
    }

    fn cap_power(&self, watts: Option<u32>) -> Result<bool, String> {
        power::set_cap(watts).map(|()| true)
    }

    fn nodes(&self) -> Vec<NodeStatus> {
        let mut nodes = self.reconciler.nodes.statuses();
        if let Some((node, slots)) = nodes.first_mut().zip(self.reconciler.slots.get()) {
            node.gpus = slots.devices().len() as u32;
            node.failed_gpus = slots.failed();
        }
        nodes
    }

    fn restrict(&self, restrictions: &Restrictions) {
        if let Some(event) = self.reconciler.nodes.restrict(restrictions) {
            self.reconciler.say(event);
        }
    }

    fn repaired(&self, _node: &str) {
        xid::forget();
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        sampling::read([self.reconciler.dir(key).file(sampling::FILE)])
    }

    async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>> {
        guard::logs::list(&self.reconciler.dir(key).logs()).ok()
    }

    async fn connect(&self, key: AttemptKey) -> std::io::Result<Stream> {
        let known = lock(&self.replicas).get(&key).cloned();
        let program = match known {
            Some(program) => program,
            None => {
                let dir = self.reconciler.dir(key);
                let program = task::spawn_blocking(move || Program::open(&dir)).await??;
                lock(&self.replicas).entry(key).or_insert(program).clone()
            }
        };
        program.connect().await.map(Stream::Left)
    }

    async fn enter(&self, key: AttemptKey, rank: u32, target: Target) -> std::io::Result<inside::Stream> {
        let dir = self.reconciler.dir(key);
        let fresh = task::spawn_blocking(move || Entrance::of(dir)).await??;
        let entrance = lock(&self.entrances).entry(key).or_insert(fresh).clone();
        entrance.open(rank as usize, target).await
    }

    fn serve_connections(&self, connector: Arc<dyn Connector>) {
        let config = &self.reconciler.config;
        let listen = connections::listen_locally(config.news(), config.attempts(), connector.clone());
        self.tasks.spawn_on(self.stop.clone().run_until_cancelled_owned(listen), connector.runtime());
    }

    fn job_cache(&self) -> Option<JobCache> {
        self.reconciler.provider.cache().cloned()
    }

    fn workspace(&self) -> Option<Workspace> {
        let mut workspace = Workspace::shared(self.reconciler.config.attempts(), None);
        workspace.container_runtime = Some(self.reconciler.runtime.clone());
        Some(workspace.with_isolation(self.reconciler.isolation.clone()))
    }
}
