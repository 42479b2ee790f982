//! Carries out the commands that the core (the scheduling state machine) gives the backend and the data service. It
//! also checks the pinned trees, which are the stored folders of files that records still refer to.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use starling_backend::Backend;
use starling_backend::job_files::datasets::DatasetOptions;
use starling_backend::job_files::{CoreLink, DiskMeter, JobFiles, Trees};
use starling_base::{JobId, PeerName, Span, TreeId};
use starling_data::{Error, HashedFiles, Hold, Limits, Manifest, Progress, Store};
use starling_event_loop::{BackendWork, CoreHandle};
use starling_model::files::flow::{Class, Flow};
use starling_model::mesh::feature::Feature;
use starling_model::spec::files::DatasetUse;
use starling_os::clock;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_os::turns::Turns;
use starling_peering::data::DataService;
use starling_protocol::api::{AttemptKey, Flash, StopReason};
use starling_protocol::data::{DataCommand, DataEvent};
use starling_protocol::prefetch::Prefetch;
use starling_protocol::{BackendCommand, BackendEvent, Input};
use starling_s3::S3;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::attempts::group_addresses::GroupAddresses;
use crate::files::dataset_lookup::DatasetLookup;
use crate::images::Images;
use crate::secrets::Secrets;
use crate::services::replicas::Replicas;

/// How many trees of each priority class are fetched for a tenant at once. The code of starting attempts does not wait
/// behind them.
const FETCHES_AT_ONCE: usize = 8;
/// Damage that a read has found is reported this often.
const CHECK_EVERY: Span = Span::secs(10);
/// How many trees are verified at once on request.
const VERIFICATIONS_AT_ONCE: usize = 2;
/// How long a new store keeps the trees that it finds in its state folder, whatever the cache's limits.
const INHERITED_FOR: Span = Span::secs(3_600);
/// Stale working folders are looked for less often, because they may lie on a busy shared file system.
const CHECKS_PER_SWEEP: u64 = 60;

/// The data service as backends see it.
struct BackendTrees {
    data: DataService,
    options: DatasetOptions,
    lookup: Arc<DatasetLookup>,
}

#[async_trait]
impl Trees for BackendTrees {
    fn store(&self) -> &Store {
        self.data.store()
    }
    fn output_limits(&self) -> Limits {
        self.data.output_limits()
    }
    fn checkpoint_limits(&self) -> Limits {
        self.data.checkpoint_limits()
    }
    fn may_have_users(&self) -> bool {
        self.lookup.may_have_users()
    }
    fn is_encrypted(&self) -> bool {
        starling_peering::data::encrypts(&self.data)
    }
    fn keeps_times(&self) -> bool {
        self.lookup.mesh_supports(Feature::FileTimes)
    }
    fn runtime(&self) -> &tokio::runtime::Handle {
        self.data.runtime()
    }
    async fn fetch(&self, tree: TreeId, from: &[PeerName], flow: &Flow) -> Result<Hold, Error> {
        self.data.fetch(tree, from, flow).await
    }
    async fn send_ahead(&self, files: &HashedFiles, to: &PeerName, flow: &Flow) {
        starling_peering::data::send_ahead(&self.data, files, to, flow).await;
    }
    fn progress(&self, tree: TreeId) -> Option<Progress> {
        self.data.progress(tree)
    }
    fn dataset_options(&self) -> DatasetOptions {
        self.options.clone()
    }
    fn sources(&self, dataset: &DatasetUse, flow: &Flow) -> Vec<PeerName> {
        self.lookup.sources(dataset, flow)
    }
    async fn newest(&self, name: &str, flow: &Flow) -> Option<DatasetUse> {
        self.lookup.newest(name, flow).await
    }
    fn track(&self, flow: &Flow, from: &str, to: &str) -> Box<dyn Fn(Progress) + Send + Sync> {
        self.data.track(flow, from, to)
    }
    async fn manifest(&self, tree: TreeId, from: &[PeerName]) -> Result<Arc<Manifest>, Error> {
        match self.data.store().hold(tree) {
            Some(hold) => hold.manifest().await,
            None => self.data.locate(tree, from).await?.manifest(tree).await,
        }
    }
}

struct ToCore(CoreHandle);

#[async_trait]
impl CoreLink for ToCore {
    async fn report(&self, event: BackendEvent) {
        self.0.input(Input::Backend(event)).await;
    }
    async fn tell(&self, event: DataEvent) {
        self.0.input(Input::Data(event)).await;
    }
    async fn start_again(&self, job: JobId) {
        self.0.input(Input::Flash(Flash::Look { job })).await;
    }
}

/// Carries out the core's commands: those for attempts in order, and those for files as background tasks.
#[derive(Clone)]
pub struct DataWork {
    backend: Arc<dyn Backend>,
    files: Arc<JobFiles>,
    data: DataService,
    s3: S3,
    images: Arc<Images>,
    replicas: Arc<Replicas>,
    core: CoreHandle,
    verifications: Arc<Semaphore>,
    fetches: Arc<[Turns; Class::ALL.len()]>,
    trees_changed: Arc<tokio::sync::Notify>,
    /// Cancelled once the backend has adopted the attempts that survived a restart.
    adopted: CancellationToken,
    cancel: CancellationToken,
}

impl DataWork {
    /// `pinned` must be what the core had pinned before it gave its first command.
    #[allow(clippy::too_many_arguments, reason = "it joins the parts of a peer that work on files")]
    pub fn start(
        backend: Arc<dyn Backend>,
        data: DataService,
        s3: S3,
        images: Arc<Images>,
        core: CoreHandle,
        pinned: BTreeSet<TreeId>,
        (options, lookup, secrets, addresses, volumes): (
            DatasetOptions,
            Arc<DatasetLookup>,
            Arc<Secrets>,
            Arc<GroupAddresses>,
            starling_model::config::Volumes,
        ),
        replicas: Arc<Replicas>,
        cancel: CancellationToken,
    ) -> Self {
        data.store().set_pinned(pinned);
        let trees = Arc::new(BackendTrees { data: data.clone(), options, lookup });
        let to_core = Arc::new(ToCore(core.clone()));
        let files = Arc::new(
            JobFiles::new(backend.clone(), trees, to_core, cancel.clone())
                .with_secrets(secrets)
                .with_addresses(addresses)
                .with_volumes(volumes),
        );
        let fetches = Arc::new(Class::ALL.map(|_| Turns::new(FETCHES_AT_ONCE)));
        let this = Self {
            backend,
            files,
            data,
            s3,
            images,
            replicas,
            core,
            fetches,
            verifications: Arc::new(Semaphore::new(VERIFICATIONS_AT_ONCE)),
            trees_changed: Arc::default(),
            adopted: CancellationToken::new(),
            cancel,
        };
        this.spawn(this.clone().check());
        this.spawn(this.clone().measure_disk());
        this
    }

    /// Keeps the trees that a new store has no pins for, as after a restore, until records have had time to ask for them.
    pub fn keep_inherited_trees(data: &DataService) {
        let store = data.store();
        let holds: Vec<Hold> = store.list().into_iter().filter_map(|tree| store.hold(tree.id)).collect();
        data.runtime().spawn_boxed(async move {
            tokio::time::sleep(INHERITED_FOR.to_std()).await;
            drop(holds);
        });
    }

    /// The jobs' files at this cluster.
    pub fn files(&self) -> Arc<JobFiles> {
        self.files.clone()
    }

    /// Lets the collection of attempts' outputs begin. Call it after the backend's `adopt`.
    pub fn adopted(&self) {
        self.adopted.cancel();
        let files = self.files.clone();
        self.spawn(async move {
            files.checkpoints().resume().await;
            files.sweep().await;
        });
    }

    /// Takes one item of the backend's queue. That queue also carries lease renewals, so bulk work is only started here.
    pub async fn carry_out(self, work: BackendWork) {
        match work {
            BackendWork::Command(BackendCommand::Stop { key, notice, reason }) => {
                self.stop(key, notice, reason).await
            }
            BackendWork::Command(mut command) => {
                if let BackendCommand::Start(start) = &mut command {
                    start.spec.image = start.spec.image.as_ref().map(|image| self.images.name_here(image));
                    if !starling_protocol::allocation::is_queued(start) {
                        self.replicas.note(start.key, &start.spec);
                    }
                } else if let BackendCommand::Forget { key } = command {
                    self.replicas.forget(key);
                }
                self.files.command(command).await;
            }
            BackendWork::Renewed(contact, incarnation, sent_at) => {
                tracing::trace!(took_us = clock::now().since(sent_at).0, "the lease was renewed");
                self.backend.renewed(contact, incarnation, sent_at).await;
            }
            BackendWork::Data(command) => self.command(command),
        }
    }

    /// Stops all replicas of services at this cluster within `notice`.
    pub async fn stop_replicas(&self, notice: Span) {
        for key in self.replicas.attempts() {
            self.stop(key, notice, StopReason::Drain).await;
        }
    }

    /// The stop of a replica reaches the backend later, when its open requests have ended.
    async fn stop(&self, key: AttemptKey, notice: Span, reason: StopReason) {
        let files = self.files.clone();
        let stop =
            move |notice| async move { files.command(BackendCommand::Stop { key, notice, reason }).await };
        match self.replicas.drain(key, notice) {
            Some(drained) => self.spawn(async move { stop(drained.await).await }),
            None => stop(notice).await,
        }
    }

    fn command(&self, command: DataCommand) {
        let this = self.clone();
        if matches!(command, DataCommand::Pin(_) | DataCommand::Unpin(_)) {
            self.trees_changed.notify_one();
        }
        match command {
            DataCommand::Prefetch { ticket, what } => match *what {
                Prefetch::Image(image) => {
                    self.files.prefetch(ticket, Prefetch::Image(self.images.name_here(&image)))
                }
                other => self.files.prefetch(ticket, other),
            },
            DataCommand::Release { ticket } => self.files.release(ticket),
            DataCommand::DiskUse(disk_use) => self.data.set_disk_use(disk_use),
            DataCommand::Pin(tree) => self.data.store().pin(tree),
            DataCommand::Unpin(tree) => self.data.store().unpin(tree),
            DataCommand::Discard(tree) => self.data.store().discard(tree),
            DataCommand::EraseAllocation(key) => self.files.erase_allocation(key),
            DataCommand::Replaceable(key) => self.spawn(async move { this.backend.replaceable(key).await }),
            DataCommand::Rent(demand) => {
                if let Some(pools) = self.backend.machine_pools() {
                    pools.want(demand);
                }
            }
            DataCommand::ExtendGrace { key, grace } => {
                self.spawn(async move { this.backend.extend_grace(key, grace).await })
            }
            DataCommand::RaiseLimit { key, limit, ranks } => self.spawn(async move {
                if this.backend.raise_time_limit(key, limit, ranks).await {
                    this.core.input(Input::Data(DataEvent::LimitRaised(key, limit))).await;
                }
            }),
            DataCommand::Erase(key) => self.files.erase(key),
            DataCommand::CheckpointProgress { key, listed, durable, fenced, problem, sole_holder } => {
                self.files.checkpoints().answer(key, listed, durable, fenced, problem, sole_holder);
            }
            DataCommand::SendAhead { key, to, flow } => self.files.checkpoints().send_ahead(key, to, &flow),
            DataCommand::FinishCheckpoints(key) => self.spawn(async move {
                this.adopted.cancelled().await;
                this.files.checkpoints().finish(key);
            }),
            DataCommand::Fetch { tree, from, flow } => self.spawn(async move {
                let problem = this.fetch(tree, &from, &flow).await.err().map(|error| error.to_string());
                this.core.input(Input::Data(DataEvent::Fetched { tree, problem })).await;
            }),
            DataCommand::Verify(tree) => self.spawn(async move {
                let intact = match this.data.store().hold(tree) {
                    Some(hold) => this.verify(&hold).await,
                    None => false,
                };
                this.core.input(Input::Data(DataEvent::Verified { tree, intact })).await;
            }),
            DataCommand::Export(task) => self.spawn(async move {
                this.core
                    .input(Input::Data(crate::files::export::export(&this.data, &this.s3, &task).await))
                    .await;
            }),
            DataCommand::Collect { key, outputs, earlier, unfinished, logs, small_logs } => {
                self.spawn(async move {
                    this.adopted.cancelled().await;
                    // Small logs go into the job's record, which is not encrypted, so a peer that encrypts its files
                    // keeps them out.
                    let small_logs = small_logs && !starling_peering::data::encrypts(&this.data);
                    let collected = this
                        .files
                        .collect(key, outputs.as_deref(), &earlier, unfinished, logs, small_logs)
                        .await;
                    this.core.input(Input::Data(collected)).await;
                })
            }
        }
    }

    async fn fetch(&self, tree: TreeId, from: &[PeerName], flow: &Flow) -> Result<(), Error> {
        // If the cached copy is corrupt, this marks it, and the fetch repairs it.
        if let Some(hold) = self.data.store().hold(tree).filter(Hold::is_doubted) {
            let _ = hold.verify().await;
        }
        // A tree that is here must not wait behind slow transfers.
        if self.data.store().hold(tree).is_none() {
            let _turn = self.fetches[flow.class as usize].take(&flow.tenant).await;
            self.data.fetch(tree, from, flow).await?;
            self.trees_changed.notify_one();
        }
        Ok(())
    }

    /// Reads a tree back, and lists that among the transfers. Returns whether it is intact.
    async fn verify(&self, hold: &Hold) -> bool {
        let _permit = self.verifications.acquire().await;
        let flow = Flow::new(Class::Prefetch, "", format!("verification of tree {:.12}", hold.id()));
        let report = self.data.track(&flow, "", "");
        let mut progress = Progress { done: 0, total: hold.bytes() };
        let after = |bytes: u64| {
            progress.done += bytes;
            report(progress);
            std::future::ready(())
        };
        hold.verify_with(after).await.is_ok()
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.data
            .runtime()
            .spawn_boxed(essential("job files", self.cancel.clone().run_until_cancelled_owned(work)));
    }

    /// Tells the core what it needs for the tenants' shares of this disk.
    async fn measure_disk(self) {
        let mut meter = DiskMeter::new(self.files.clone());
        loop {
            let found = meter.next(&self.trees_changed).await;
            self.core.input(Input::Data(DataEvent::DiskRoom(found.room))).await;
            self.core.input(Input::Data(DataEvent::FolderSizes(Box::new(found.sizes)))).await;
        }
    }

    /// Reports the pinned trees that are damaged or whole again, and removes stale working folders.
    async fn check(self) {
        let mut damaged = BTreeSet::new();
        for round in clock::wall().0 / CHECK_EVERY.as_millis()..=u64::MAX {
            let before = std::mem::take(&mut damaged);
            for tree in self.data.store().list().into_iter().filter(|tree| tree.pinned) {
                if tree.damaged {
                    damaged.insert(tree.id);
                    self.core.input(Input::Data(DataEvent::Damaged(tree.id))).await;
                } else if before.contains(&tree.id) {
                    self.core.input(Input::Data(DataEvent::Repaired(tree.id))).await;
                }
            }
            if round.is_multiple_of(CHECKS_PER_SWEEP) {
                self.files.sweep().await;
                let s3 = self.s3.clone();
                drop(task::spawn_blocking(move || s3.sweep()));
            }
            tokio::time::sleep(CHECK_EVERY.to_std()).await;
        }
    }
}
