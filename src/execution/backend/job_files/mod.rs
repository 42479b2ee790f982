//! Brings a job's uploaded code and checkpoint to its attempt, and stores the attempt's outputs and logs as trees.
//!
//! [`JobFiles`] stands between the core (the peer's scheduling logic) and a backend, so that all backends share one
//! implementation. A backend only says where working folders belong ([`Workspace`]). If its nodes share no disk with
//! the peer, its guards (supervisor processes) move the files themselves over a `channel`.

mod allocations;
mod collect;
pub mod datasets;
mod disk;
mod earlier;
mod group_addresses;
mod image;
mod in_place;
mod leftovers;
mod new_files;
mod parts;
mod prefetch;
mod restore;
mod secrets;
mod staging;
#[cfg(test)]
mod tests;
pub(crate) mod unfinished;
mod unsynced;
mod workdir;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use starling_base::{JobId, PeerName, Span, TreeId, lock};
use starling_data::{Error, ErrorKind, Hold, Limits, Manifest, Progress, Store};
use starling_model::files::flow::Flow;
use starling_model::record::files::UnfinishedFile;
use starling_model::spec::files::DatasetUse;
use starling_os::task::SpawnBoxed;
use starling_os::turns::Turns;
use starling_protocol::api::AttemptKey;
use starling_protocol::data::DataEvent;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_spool::Spool;
use starling_supervisor::environment::group_addresses::AddressSource;
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::secrets::SecretSource;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::collect::store_live_paths;
use self::datasets::{DatasetOptions, Datasets};
pub use self::disk::{DiskMeter, Measurement};
use self::leftovers::Leftovers;
use self::staging::StagedAttempt;
pub use self::unsynced::{RankTrees, serve_unsynced_files};
pub use self::workdir::run_in;
use crate::Backend;
use crate::checkpoints::CheckpointReporter;

/// How many attempts may check out their code at once. The same number may store outputs, and logs.
const COPIES_AT_ONCE: usize = 4;

/// What backends need of the peer's data service.
#[async_trait]
pub trait Trees: Send + Sync + 'static {
    /// The peer's own trees.
    fn store(&self) -> &Store;
    /// The limit on a job's outputs that are neither named nor in a kept folder.
    fn output_limits(&self) -> Limits;
    /// The limit on one checkpoint.
    fn checkpoint_limits(&self) -> Limits {
        self.output_limits()
    }
    /// The limit on all of a job's outputs.
    fn named_output_limits(&self) -> Limits {
        let unnamed = self.output_limits();
        let checkpoint = self.checkpoint_limits();
        Limits { bytes: unnamed.bytes.max(checkpoint.bytes), files: unnamed.files.max(checkpoint.files) }
    }
    /// Whether outputs get their modification times. An older peer would show the stored times to jobs as a folder.
    fn keeps_times(&self) -> bool {
        true
    }
    /// Whether the peer encrypts the files that it stores.
    fn is_encrypted(&self) -> bool {
        false
    }
    /// The runtime for bulk work.
    fn runtime(&self) -> &tokio::runtime::Handle;
    /// The local copy of a tree, fetched first if necessary.
    async fn fetch(&self, tree: TreeId, from: &[PeerName], flow: &Flow) -> Result<Hold, Error>;
    /// Sends a snapshot's files to another peer while they are hashed, until this is dropped.
    async fn send_ahead(&self, _files: &starling_data::HashedFiles, _to: &PeerName, _flow: &Flow) {}
    /// On an agent: writes what one rank of a gang needs of a checkpoint into the checkpoint folder of `spool`.
    async fn restore_rank(&self, _key: AttemptKey, _tree: TreeId, _spool: &Spool) -> Result<(), Error> {
        Err(Error::new(ErrorKind::Invalid, "only an agent restores a single rank"))
    }
    /// Whether the mesh may have user accounts, whose files must be kept apart. Otherwise all stored files belong to
    /// the people who run the jobs.
    fn may_have_users(&self) -> bool {
        true
    }
    /// How far a running fetch has come.
    fn progress(&self, _tree: TreeId) -> Option<Progress> {
        None
    }
    /// How this cluster keeps datasets.
    fn dataset_options(&self) -> DatasetOptions {
        DatasetOptions::default()
    }
    /// The peers to ask for a dataset, nearest first.
    fn sources(&self, dataset: &DatasetUse, _flow: &Flow) -> Vec<PeerName> {
        dataset.holders.clone()
    }
    /// The newest durable version of a dataset, if it can be found now and a job within the bounds of `flow` may read
    /// it.
    async fn newest(&self, _name: &str, _flow: &Flow) -> Option<DatasetUse> {
        None
    }
    /// Lists work with a bucket or a registry in `starling mesh transfers` until the returned function, which takes its
    /// progress, is dropped. An empty `from` or `to` means this cluster.
    fn track(&self, _flow: &Flow, _from: &str, _to: &str) -> Box<dyn Fn(Progress) + Send + Sync> {
        Box::new(|_| {})
    }
    /// The list of a tree's files, without fetching their content.
    async fn manifest(&self, tree: TreeId, from: &[PeerName]) -> Result<Arc<Manifest>, Error>;
}

/// The channel on which backends and staging report to the core.
#[async_trait]
pub trait CoreLink: Send + Sync + 'static {
    /// Reports an event in the backend's name.
    async fn report(&self, event: BackendEvent);
    /// Reports news of the job's files.
    async fn tell(&self, event: DataEvent);
    /// Asks the core to read the job's record, and to repeat `Start` if the attempt is still wanted.
    async fn start_again(&self, job: JobId);
}

/// What one rank has sent from a node that shares no disk with the peer.
#[derive(Default)]
pub struct SentOutputs {
    /// The rank's outputs, if they arrived.
    pub tree: Option<Hold>,
    /// What is missing from them, and why.
    pub note: Option<String>,
    /// All of its files, if some were over the limit on outputs that are not named.
    pub all: Option<Hold>,
    /// Whether some path that the job names as an output was not found.
    pub lacks_paths: bool,
    /// Whether the outputs never arrived.
    pub is_lost: bool,
    /// Whether the sender keeps trying while the peer's disk is full.
    pub awaits_room: bool,
    /// The files that the rank's stop has left unfinished.
    pub unfinished: Vec<UnfinishedFile>,
}

/// Passes the core's commands to a backend, and handles the files of jobs on the way.
pub struct JobFiles {
    backend: Arc<dyn Backend>,
    trees: Arc<dyn Trees>,
    core: Arc<dyn CoreLink>,
    workspace: Option<Workspace>,
    leftovers: Option<Arc<Leftovers>>,
    tenants: Mutex<disk::Tenants>,
    /// How long a failing fetch of code is retried.
    patience: Span,
    stages: Mutex<BTreeMap<AttemptKey, StagedAttempt>>,
    checkpoints: Arc<CheckpointReporter>,
    left: Mutex<BTreeMap<AttemptKey, collect::LeftBehind>>,
    /// The tasks of the core's prefetch requests, by ticket.
    prefetches: Mutex<BTreeMap<u64, DropGuard>>,
    datasets: Arc<Datasets>,
    secrets: Option<Arc<dyn SecretSource>>,
    addresses: Option<Arc<dyn AddressSource>>,
    volumes: starling_model::config::Volumes,
    /// Whether this runs in an agent. An agent stages single ranks, which get secrets and addresses from the peer.
    is_agent: bool,
    checkouts: Turns,
    /// Separate from the checkouts, so that storing results never delays a start.
    outputs: Turns,
    logs: Semaphore,
    cancel: CancellationToken,
}

impl JobFiles {
    /// Call this before the backend's `adopt`. Background work ends with `cancel`.
    pub fn new(
        backend: Arc<dyn Backend>,
        trees: Arc<dyn Trees>,
        core: Arc<dyn CoreLink>,
        cancel: CancellationToken,
    ) -> Self {
        backend.serve_trees(trees.clone());
        let workspace = backend.workspace();
        let mut leftovers = None;
        if let Some(workspace) = workspace.clone() {
            trees.store().share_disk_with(|disk| {
                let made = Arc::new(Leftovers::new(workspace, backend.job_cache(), disk));
                leftovers = Some(made.clone());
                made
            });
        }
        Self {
            workspace,
            leftovers,
            tenants: Mutex::default(),
            checkpoints: CheckpointReporter::new(
                backend.clone(),
                trees.clone(),
                core.clone(),
                cancel.clone(),
            ),
            datasets: Datasets::open(backend.clone(), trees.clone(), cancel.clone()),
            backend,
            trees,
            core,
            patience: Span::secs(60),
            stages: Mutex::default(),
            prefetches: Mutex::default(),
            left: Mutex::default(),
            secrets: None,
            addresses: None,
            volumes: Default::default(),
            is_agent: false,
            checkouts: Turns::new(COPIES_AT_ONCE),
            outputs: Turns::new(COPIES_AT_ONCE),
            logs: Semaphore::new(COPIES_AT_ONCE),
            cancel,
        }
    }

    /// Stages single ranks, as an agent does.
    pub fn on_agent(self) -> Self {
        Self { is_agent: true, ..self }
    }

    /// Carries out one command. Commands must come one at a time; no command waits for bulk work.
    pub async fn command(self: &Arc<Self>, command: BackendCommand) {
        lock(&self.tenants).hear(&command);
        if let BackendCommand::Start(start) = &command {
            if start.spec.code().is_none() {
                self.report_in_place(start).await;
            }
            self.report_volumes(start).await;
        }
        match command {
            BackendCommand::Start(start)
                if start.spec.files.is_some()
                    || self.needs_image(&start.spec)
                    || self.needs_secrets(&start.spec)
                    || self.needs_addresses(&start.spec) =>
            {
                self.start(start).await
            }
            // The backend does not know the attempt yet, and the next `Start` will carry the new binding.
            BackendCommand::Rebind { key, .. }
                if lock(&self.stages).get(&key).is_some_and(StagedAttempt::is_early) => {}
            BackendCommand::Stop { key, .. } => {
                lock(&self.stages).remove(&key);
                self.backend.command(command).await;
            }
            BackendCommand::Forget { key } => {
                lock(&self.stages).remove(&key);
                lock(&self.left).remove(&key);
                self.checkpoints.forget(key);
                self.datasets.forget(key);
                self.set_aside_if_unsynced(key).await;
                self.backend.command(command).await;
                if let Some(workspace) = self.workspace.clone() {
                    self.spawn(&self.cancel, async move {
                        workspace.remove(key).await;
                        workspace.remove_spool(key).await;
                    });
                }
            }
            other => self.backend.command(other).await,
        }
    }

    /// Removes all that an attempt of a deleted job, which the backend has forgotten (cleaned up) already, has left at
    /// this cluster.
    pub fn erase(&self, key: AttemptKey) {
        if let Some(workspace) = self.workspace.clone() {
            self.spawn(&self.cancel, async move { workspace.erase(key).await });
        }
    }

    /// What reports the checkpoints of running attempts.
    pub fn checkpoints(&self) -> &Arc<CheckpointReporter> {
        &self.checkpoints
    }

    /// The datasets at this cluster.
    pub fn datasets(&self) -> &Arc<Datasets> {
        &self.datasets
    }

    /// Removes working folders that a crash left behind, and kept ones whose attempt's logs are gone.
    pub async fn sweep(&self) {
        if let Some(workspace) = &self.workspace {
            workspace.sweep().await;
        }
        self.datasets.sweep().await;
    }

    fn spawn(&self, until: &CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
        self.trees.runtime().spawn_boxed(until.clone().run_until_cancelled_owned(work));
    }
}
