//! The `slurm` backend drives a Slurm cluster from a login node with the rights of an ordinary user.
//!
//! An attempt is a batch job whose name derives from the job and its epoch (attempt number). Its batch step is the
//! supervisor, `starling guard`, which starts the job at most once, whatever Slurm does with the batch job. The
//! permission to start is a token, a file in the attempt's folder that one process takes and nobody can take again. A
//! batch job that was acknowledged and lost, submitted twice, or requeued therefore never runs an attempt twice. The
//! folder is on a file system that the nodes share with the peer.
//!
//! Guards ask the peer over a TCP connection how long they may run (`starling_backend::line`). One `squeue` per
//! interval, for all attempts, supplies what Slurm knows (`attempts/`). A state that cannot be determined stays
//! *unknown*, and nothing is concluded from it.
//!
//! Each folder imports only those above it in this list:
//! - `users/` chooses the account, and `images/` runs containers.
//! - `client/` talks with Slurm.
//! - `resources/` counts capacity.
//! - `spec/` turns a job into a batch job.
//! - `attempts/` starts, follows and ends attempts.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod attempts;
pub mod client;
mod config;
mod environment;
mod guard_binary;
mod images;
pub mod resources;
mod spec;
mod users;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use rustix::process::Signal;
use starling_backend::provisions::Provider;
use starling_backend::pull::{PullFirst, PullProgress};
use starling_backend::{Backend, Discovery, line};
use starling_base::{ContactId, Instant, Span};
use starling_model::NodeCapacity;
use starling_model::config::ExtraConfig;
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::Samples;
use starling_model::report::racks::Racks;
use starling_model::resources::isolation::Status;
use starling_model::resources::node_health::{NodeStatus, Restrictions};
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::{AttemptKey, ClusterState};
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::folder::{optional, read_json};
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::streams::inside;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::attempts::reconciler::AttemptReconciler;
use self::attempts::run::BackgroundLoops;
use self::client::driver::Driver;
pub use self::config::SlurmConfig;
pub use self::images::apptainer::find_apptainer;
use self::resources::nodes::NodeMap;

/// The number of a signal that is given as `USR1`, `SIGUSR1` or a number.
pub fn signal_number(name: &str) -> Option<i32> {
    let name = name.trim().to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let known = [
        ("HUP", Signal::HUP),
        ("INT", Signal::INT),
        ("QUIT", Signal::QUIT),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
        ("TERM", Signal::TERM),
        ("CONT", Signal::CONT),
        ("ABRT", Signal::ABORT),
    ];
    let by_name = known.iter().find(|(n, _)| *n == name).map(|(_, s)| s.as_raw());
    by_name.or_else(|| name.parse().ok().filter(|n| Signal::from_named_raw(*n).is_some()))
}

/// Runs attempts on a Slurm cluster.
pub struct SlurmBackend {
    reconciler: Arc<AttemptReconciler>,
    driver: Arc<dyn Driver>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl SlurmBackend {
    /// Creates the backend's folders. Slurm is not contacted yet.
    pub fn new(config: SlurmConfig) -> anyhow::Result<Self> {
        let driver = client::rest::driver(&config)?;
        Self::with_driver(config, driver)
    }

    /// Like [`Self::new`], with the settings of `extra`.
    pub fn with_extra(config: SlurmConfig, extra: &ExtraConfig) -> anyhow::Result<Self> {
        let backend = Self::new(config)?;
        let provider = Provider::new(&extra.jobs, &backend.reconciler.config.attempts());
        backend.reconciler.provider.get_or_init(|| provider.with_volumes(&extra.volumes));
        Ok(backend)
    }

    /// Like [`Self::new`], but reaches Slurm through `driver`.
    pub fn with_driver(config: SlurmConfig, driver: Arc<dyn Driver>) -> anyhow::Result<Self> {
        spec::isolation::check(&config)?;
        let shared = config.shared.clone();
        let reconciler = AttemptReconciler::new(config)
            .map_err(|e| anyhow::anyhow!("the shared folder {}: {e}", shared.display()))?;
        Ok(Self {
            reconciler: Arc::new(reconciler),
            driver,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// The folder of an attempt.
    pub fn attempt_dir(&self, key: AttemptKey) -> PathBuf {
        self.reconciler.dir(key).path().to_owned()
    }

    /// Gives a file that holds no secret this mode, if guards run as other users.
    fn open_to_users(&self, file: &Path, mode: u32) -> std::io::Result<()> {
        if self.reconciler.config.has_real_users() {
            std::fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(mode))
        } else {
            Ok(())
        }
    }
}

impl Drop for SlurmBackend {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[async_trait]
impl Backend for SlurmBackend {
    fn kind(&self) -> &'static str {
        "slurm"
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        let config = &self.reconciler.config;
        guard_binary::place(&config.self_exe, &config.bin_folder())
            .map_err(|e| anyhow::anyhow!("the guard's copy in {}: {e}", config.bin_folder().display()))?;
        self.open_to_users(&config.binary_path(), 0o755)?;
        self.open_to_users(&config.guard_path(), 0o755)?;
        let mut notes = vec![format!("Slurm is reached by {}", self.driver.describe())];
        // Running attempts wait for their lease meanwhile, so a slow controller's delays must not add up.
        let ((), nodes) =
            tokio::join!(self.reconciler.seldom.refresh(config, &*self.driver), self.driver.nodes());
        let nodes = match nodes {
            Ok(nodes) if !nodes.is_empty() => {
                let map = self.reconciler.seldom.map(&self.reconciler.config, &*self.driver, &nodes).await;
                for (name, state) in map.left_out.iter().take(20) {
                    notes.push(format!("node {name} takes no jobs: {state}"));
                }
                self.reconciler.keep_nodes(&map);
                let groups = map.groups.clone();
                self.reconciler.set_map(map);
                groups
            }
            none => {
                let why = none.err().map_or_else(|| "it names no node".to_owned(), |error| error.to_string());
                notes.push(format!("Slurm does not answer, so its last known nodes are used: {why}"));
                let types = optional(read_json(&config.types_file())).ok().flatten().unwrap_or_default();
                self.reconciler.set_map(NodeMap::of_types(types));
                optional(read_json::<Vec<NodeCapacity>>(&config.nodes_file()))
                    .ok()
                    .flatten()
                    .unwrap_or_default()
            }
        };
        let container_runtime =
            config.apptainer.as_deref().map(|program| images::apptainer::name(program).into());
        Ok(Discovery { nodes, notes, container_runtime, ..Discovery::default() })
    }

    fn usage_at_start(&self) -> Option<ClusterState> {
        Some(self.reconciler.map().state(&[], |_| None))
    }

    async fn prefetch_image(&self, image: &str, asked: bool, told: PullProgress<'_>) -> Result<(), String> {
        let reconciler = &self.reconciler;
        reconciler.pulls.pull(&reconciler.config, image, asked, || reconciler.images_in_use(), told).await
    }

    fn pulls_first(&self, image: &str) -> PullFirst {
        images::store::need(&self.reconciler.config, image)
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        let config = &self.reconciler.config;
        let listener = line::listen(config.listen, &config.line_file()).await?;
        let host = config.host.clone().unwrap_or_else(host_name);
        line::announce(listener.local_addr()?, &host, &config.line_file())?;
        self.open_to_users(&config.line_file(), 0o644)?;
        let reconciler = self.reconciler.clone();
        task::spawn_blocking(move || reconciler.adopt()).await??;
        let wake = starling_backend::wakes::Wakes::default();
        let serve = line::serve(listener, self.reconciler.clone(), wake.clone(), self.stop.clone());
        self.tasks.spawn_boxed(essential("guard connections", serve));
        let watch = BackgroundLoops::new(
            self.reconciler.clone(),
            self.driver.clone(),
            self.tasks.clone(),
            self.stop.clone(),
            wake,
        );
        self.tasks.spawn_boxed(essential("Slurm watch", watch.clone().look()));
        self.tasks.spawn_boxed(essential("Slurm events", watch.pass_on(events)));
        Ok(())
    }

    async fn command(&self, command: BackendCommand) {
        if let BackendCommand::Start(start) = &command {
            self.reconciler.pace.refresh().await;
            self.reconciler.follow_time_limit(&*self.driver, start).await;
        }
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || reconciler.command(command)).await;
        if let Err(error) = done {
            tracing::error!(%error, "a command to the Slurm backend was not carried out");
        }
    }

    async fn extend_grace(&self, key: AttemptKey, grace: starling_base::Span) {
        let reconciler = self.reconciler.clone();
        // A failure does no harm, because the core (the peer's scheduling logic) repeats this call.
        let _ = task::spawn_blocking(move || reconciler.extend_grace(key, grace)).await;
    }

    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || reconciler.renewed(contact, incarnation, sent_at)).await;
        if let Err(error) = done {
            tracing::error!(%error, "cannot pass a lease renewal to the supervisors");
        }
    }

    fn use_native_queue(&self, enabled: bool) -> Option<Span> {
        self.reconciler.keeps_places.store(enabled, Ordering::Relaxed);
        Some(self.reconciler.config.pending_max)
    }

    fn set_demand(&self, has_requests: bool) {
        self.reconciler.pace.has_requests.store(has_requests, Ordering::Relaxed);
        if has_requests {
            self.reconciler.pace.wake();
        }
    }

    fn release_allocation(&self, key: AttemptKey) -> bool {
        self.reconciler.release_allocation(key)
    }

    async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>> {
        self.reconciler.logs(key)
    }

    fn nodes(&self) -> Vec<NodeStatus> {
        self.reconciler.node_statuses()
    }

    fn restrict(&self, restrictions: &Restrictions) {
        starling_base::lock(&self.reconciler.seldom.restrictions).clone_from(restrictions);
        if self.reconciler.has_new_restrictions() {
            self.reconciler.pace.wake();
        }
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        self.reconciler.samples(key)
    }

    fn partition_labels(&self) -> std::collections::BTreeMap<String, String> {
        self.reconciler.map().labels
    }

    fn racks(&self) -> Option<Racks> {
        Some(resources::racks::of(&self.reconciler.map()))
    }

    fn job_user(&self, spec: &starling_model::JobSpec) -> Option<u32> {
        // A job that has no user is refused at its start.
        Some(self.reconciler.admit(spec).ok()??.uid)
    }

    fn isolation(&self) -> Option<Status> {
        Some(spec::isolation::status(&self.reconciler.config))
    }

    fn exposure(&self, folder: &std::path::Path) -> Option<String> {
        spec::isolation::exposure(&self.reconciler.config, folder)
    }

    async fn checks(&self) -> Vec<Check> {
        let reconciler = self.reconciler.clone();
        let caveat = ", if the nodes are set up like this machine; sbatch scripts and jobs that call srun or mpirun always get changing paths";
        let check = move || {
            let config = &reconciler.config;
            let mut checks =
                reconciler.provider().checks(&config.isolation, &config.self_exe, &config.attempts(), caveat);
            checks.extend(reconciler.out.unpausable.check());
            checks.extend(spec::isolation::check_volumes(config, &reconciler.provider().volumes));
            checks
        };
        task::spawn_blocking(check).await.unwrap_or_default()
    }

    fn set_multi_user(&self, has_users: bool) {
        self.reconciler.multi_user.store(has_users, Ordering::Relaxed);
    }

    async fn connect(
        &self,
        key: AttemptKey,
    ) -> std::io::Result<starling_supervisor::streams::replica::Stream> {
        self.reconciler.offers.tunnels.connect(key).await
    }

    async fn enter(
        &self,
        key: AttemptKey,
        rank: u32,
        target: inside::Target,
    ) -> std::io::Result<inside::Stream> {
        let reconciler = &self.reconciler;
        let tunnels = &self.reconciler.offers.tunnels;
        tunnels
            .enter((key, rank), target, || reconciler.check_entry(key, rank), || reconciler.out.wake(key))
            .await
    }

    fn serve_secrets(&self, source: Arc<dyn starling_supervisor::secrets::SecretSource>) {
        self.reconciler.offers.secrets.get_or_init(|| source);
    }

    fn serve_connections(&self, connector: Arc<dyn starling_supervisor::streams::connections::Connector>) {
        self.reconciler.offers.tunnels.serve_connections(connector);
    }

    fn serve_addresses(
        &self,
        source: Arc<dyn starling_supervisor::environment::group_addresses::AddressSource>,
    ) {
        self.reconciler.offers.addresses.get_or_init(|| source);
    }

    fn guards_fetch_secrets(&self) -> bool {
        true
    }

    fn job_cache(&self) -> Option<starling_supervisor::job_cache::JobCache> {
        self.reconciler.provider().cache().cloned()
    }

    fn workspace(&self) -> Option<Workspace> {
        let config = &self.reconciler.config;
        let workspace =
            Workspace::shared(config.attempts(), None).confined(spec::isolation::confines(config));
        Some(workspace.hiding(&spec::isolation::hidden_from_outputs(config)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        assert_eq!(signal_number("USR1"), Some(10));
        assert_eq!(signal_number("sigterm"), Some(15));
        assert_eq!(signal_number("12"), Some(12));
        for bad in ["", "NOPE", "0", "-1", "999"] {
            assert_eq!(signal_number(bad), None, "{bad}");
        }
    }
}

#[cfg(test)]
mod load_tests;
#[cfg(test)]
mod watch_tests;
