//! The `kubernetes` backend drives a Kubernetes cluster with the rights of one account.
//!
//! An attempt is a batch/v1 Job whose name derives from the job and its epoch (attempt number), so creating it is
//! idempotent. The main container of its pods runs the supervisor, `starling guard`, which an init container installs.
//! The guard asks the peer for permission to start, the "right to run". Only one pod per rank ever gets it, even if the
//! Job controller starts duplicates, and no rank of a gang starts before all ranks are present.
//!
//! One watch per kind of object supplies what Kubernetes knows ([`client::feed`]), and guards report the rest over a
//! TCP connection (`starling_backend::line`). A state that cannot be determined stays *unknown*, and nothing is
//! concluded from it.
//!
//! Each folder imports only those above it in this list:
//! - `client/` talks with the API server.
//! - `resources/` counts capacity, and `logs.rs` follows the output of pods.
//! - `config/` reads the operator's pod templates for `config.rs`.
//! - `spec/` turns a job into a Job, its pod and its Secret.
//! - `images/` pulls images ahead of time.
//! - `attempts/` starts, follows and ends attempts.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod attempts;
pub mod client;
mod config;
mod images;
mod logs;
pub mod resources;
mod spec;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use starling_backend::checkpoints::{Progress, Snapshots};
use starling_backend::job_files::{SentOutputs, Trees};
use starling_backend::remote::RemoteAttempts;
use starling_backend::{Backend, Discovery, line};
use starling_base::{ContactId, Instant};
use starling_data::Hold;
use starling_model::NodeCapacity;
use starling_model::files::staging::{Part, PartState};
use starling_model::monitoring::check::{Check, Verdict};
use starling_model::monitoring::samples::Samples;
use starling_model::report::pod_terms::PodTerms;
use starling_model::resources::node_health::{NodeStatus, Restrictions};
use starling_model::spec::files::DatasetUse;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::AttemptKey;
use starling_protocol::prefetch::NodeCopies;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::folder::{optional, read_json, write_json};
use starling_supervisor::files::workspace::Workspace;
use starling_supervisor::streams::inside;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::attempts::reconciler::AttemptReconciler;
use self::client::api::{Api, ApiError};
use self::client::objects::Node;
pub use self::config::KubernetesConfig;
pub use self::config::template::PodTemplate;

/// The cluster's add-ons for gang scheduling and queueing. The backend does without those that are missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Gangs {
    /// Kueue.
    pub kueue: bool,
    /// Volcano's PodGroups.
    pub volcano: bool,
    /// PodGroups of the coscheduling plugin.
    pub coscheduling: bool,
}

/// Runs attempts on a Kubernetes cluster.
pub struct KubernetesBackend {
    reconciler: Arc<AttemptReconciler>,
    api: tokio::sync::OnceCell<Arc<Api>>,
    watch: OnceLock<attempts::run::BackgroundLoops>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl KubernetesBackend {
    /// Creates the backend's folders. The API server is not contacted yet.
    pub fn new(config: KubernetesConfig) -> anyhow::Result<Self> {
        let folder = config.folder.clone();
        let reconciler = AttemptReconciler::new(config)
            .map_err(|e| anyhow::anyhow!("the folder {}: {e}", folder.display()))?;
        Ok(Self {
            reconciler: Arc::new(reconciler),
            api: tokio::sync::OnceCell::new(),
            watch: OnceLock::new(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// The folder of an attempt.
    pub fn attempt_dir(&self, key: AttemptKey) -> PathBuf {
        self.reconciler.dir(key).path().to_owned()
    }

    async fn api(&self) -> anyhow::Result<Arc<Api>> {
        let made = self.api.get_or_try_init(|| async {
            anyhow::Ok(Arc::new(Api::new(&self.reconciler.config.access).await?))
        });
        Ok(made.await?.clone())
    }
}

impl Drop for KubernetesBackend {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// What pods can reach: in a pod its own address, else the host's name.
fn own_host() -> String {
    let pod = std::env::var("STARLING_POD_IP").ok().filter(|ip| !ip.is_empty());
    pod.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
}

#[async_trait]
impl Backend for KubernetesBackend {
    fn kind(&self) -> &'static str {
        "kubernetes"
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        let config = &self.reconciler.config;
        let api = self.api().await?;
        let mut notes = vec![format!("Kubernetes is at {}, namespace {}", api.url, api.namespace)];
        if config.guard_image.is_none() {
            notes.push(
                "pods have no supervisor (kubernetes.guard_image is not set): only jobs with \
                 on_lost_contact: {grace: never} are accepted, and they run again only after `starling \
                 job confirm-lost ID`"
                    .into(),
            );
        }
        if config.image.is_none() {
            notes.push("jobs without an image are not started here (kubernetes.image is not set)".into());
        }
        notes.extend(attempts::features::ask(&self.reconciler, &api).await);
        let mut images = Vec::new();
        let nodes = match api.list::<Node>("/api/v1/nodes", "").await {
            Ok((nodes, _)) if !nodes.is_empty() => {
                let devices = resources::dra::discover(&api, &config.rules).await;
                let map = self.reconciler.map_nodes(&nodes, devices);
                for (name, state) in map.left_out.iter().take(20) {
                    notes.push(format!("node {name} is unavailable: {state}"));
                }
                images = resources::nodes::images(&nodes, &map);
                let groups = map.groups.clone();
                self.keep_nodes(&groups);
                self.reconciler.set_map(map);
                groups
            }
            Err(ApiError::Refused(403, _)) if !config.pod_template.pools.is_empty() => {
                notes.push("nodes may not be read, so those of [node_pools] are assumed to exist".into());
                starling_base::lock(&self.reconciler.health).nodes_forbidden = true;
                self.reconciler.set_map(self.reconciler.map_nodes([], Default::default()));
                self.reconciler.map().groups
            }
            answer => {
                let why =
                    answer.map_or_else(|e: ApiError| e.to_string(), |_| "its list of nodes is empty".into());
                notes.push(format!("Kubernetes does not answer, so its last known nodes are used: {why}"));
                let old = optional(read_json::<Vec<NodeCapacity>>(&config.nodes_file()));
                old.ok().flatten().unwrap_or_default()
            }
        };
        // Kubelets run images, and nothing else.
        let container_runtime = Some("kubernetes".into());
        Ok(Discovery { nodes, container_runtime, images, notes, ..Discovery::default() })
    }

    fn volumes(&self) -> Vec<String> {
        self.reconciler.config.volumes.keys().cloned().collect()
    }

    async fn checks(&self) -> Vec<Check> {
        let Some(watch) = self.watch.get() else { return Vec::new() };
        let mut found =
            spec::admission::checks(&watch.api, &self.reconciler.config, &self.reconciler.map()).await;
        found.extend(watch.scope_check());
        found.extend(self.reconciler.out.unpausable.check());
        found.extend(
            self.reconciler.config.guard_image.as_ref().and_then(|_| self.reconciler.map().guard_check()),
        );
        if let Some(why) = watch.devices.forbidden()
            && !watch.scope.is_narrow()
        {
            found.push(Check {
                verdict: Verdict::Warning,
                about: "devices",
                text: format!("GPUs that DRA drivers publish cannot be seen: {why}"),
                advice: "Apply deploy/kubernetes/rights.yaml again.".into(),
            });
        }
        found
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        let api = self.api().await?;
        let config = &self.reconciler.config;
        let listener = line::listen(config.listen, &config.line_file()).await?;
        let host = config.host.clone().unwrap_or_else(own_host);
        let mut known = line::line_file(listener.local_addr()?, &host)?;
        // A pod has a loopback interface of its own, so its guard must not use loopback to reach a peer on the same
        // machine.
        known.boot = String::new();
        write_json(&config.line_file(), &known)?;
        self.reconciler.set_line(known);
        let reconciler = self.reconciler.clone();
        task::spawn_blocking(move || reconciler.adopt().map(|()| reconciler.hold_files())).await??;
        let wake = starling_backend::wakes::Wakes::default();
        line::raise_file_limit();
        let serve = line::serve(listener, self.reconciler.clone(), wake.clone(), self.stop.clone());
        self.tasks.spawn_boxed(essential("guard connections", serve));
        let watch = attempts::run::BackgroundLoops::new(
            self.reconciler.clone(),
            api,
            self.tasks.clone(),
            self.stop.clone(),
            wake,
        );
        watch.feed();
        self.watch.get_or_init(|| watch.clone());
        self.tasks.spawn_boxed(essential("Kubernetes watch", watch.clone().look()));
        self.tasks.spawn_boxed(essential("Kubernetes events", watch.pass_on(events)));
        Ok(())
    }

    async fn command(&self, command: BackendCommand) {
        let reconciler = self.reconciler.clone();
        let done = task::spawn_blocking(move || reconciler.command(command)).await;
        if let Err(error) = done {
            tracing::error!(%error, "a command to the Kubernetes backend was not carried out");
        }
    }

    async fn replaceable(&self, key: AttemptKey) {
        self.reconciler.replaceable(key);
    }

    async fn raise_time_limit(&self, key: AttemptKey, limit: starling_base::Span, ranks: u32) -> bool {
        let reconciler = self.reconciler.clone();
        let raise = move || {
            let is_taken =
                starling_supervisor::attempts::time_limit::raise(&reconciler.dir(key), limit, ranks);
            reconciler.out.wake(key);
            is_taken
        };
        task::spawn_blocking(raise).await.unwrap_or(false)
    }

    async fn extend_grace(&self, key: AttemptKey, grace: starling_base::Span) {
        let reconciler = self.reconciler.clone();
        // A failure is ignored, because the peer repeats this call.
        let _ = task::spawn_blocking(move || reconciler.extend_grace(key, grace)).await;
    }

    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        self.reconciler.renewed(contact, incarnation, sent_at);
    }

    async fn prefetch_image(
        &self,
        image: &str,
        every_node: bool,
        _: starling_backend::pull::PullProgress<'_>,
    ) -> Result<(), String> {
        let api = self.api().await.map_err(|e| format!("{e:#}"))?;
        images::pull::pull(api, &self.reconciler.config, image, every_node).await
    }

    async fn prefetch_to_nodes(&self, copies: &NodeCopies, progress: watch::Sender<Part>) {
        match self.watch.get() {
            Some(watch) => watch.prefill(copies, progress).await,
            None => progress.send_modify(|part| part.state = PartState::Fails),
        }
    }

    fn racks(&self) -> Option<starling_model::report::racks::Racks> {
        Some(starling_base::lock(&self.reconciler.map).racks())
    }

    fn pod_terms(&self) -> Option<PodTerms> {
        Some(self.reconciler.pod_terms())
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
        starling_base::lock(&self.reconciler.health).restrictions.clone_from(restrictions);
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        self.reconciler.samples(key)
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

    fn use_native_queue(&self, enabled: bool) -> Option<starling_base::Span> {
        self.reconciler.keeps_places.store(enabled, std::sync::atomic::Ordering::Relaxed);
        Some(self.reconciler.config.pending_max)
    }

    fn release_allocation(&self, key: AttemptKey) -> bool {
        self.reconciler.release_allocation(key)
    }

    fn guards_fetch_secrets(&self) -> bool {
        true
    }

    fn workspace(&self) -> Option<Workspace> {
        Some(Workspace::remote(self.reconciler.config.attempts()))
    }

    fn serve_trees(&self, trees: Arc<dyn Trees>) {
        self.reconciler.server.files.trees.get_or_init(|| trees);
    }

    async fn sent_outputs(&self, key: AttemptKey) -> Vec<SentOutputs> {
        match self.watch.get() {
            Some(watch) => {
                <dyn RemoteAttempts>::sent_outputs(self.reconciler.clone(), key, watch.pods_are_over()).await
            }
            None => Vec::new(),
        }
    }

    async fn sent_snapshots(&self, key: AttemptKey, progress: &Progress, finishing: bool) -> Snapshots {
        let finishing = if finishing {
            self.watch.get().map(attempts::run::BackgroundLoops::pods_are_over)
        } else {
            None
        };
        <dyn RemoteAttempts>::sent_snapshots(self.reconciler.clone(), key, progress, finishing).await
    }

    async fn dataset_arrived(&self, key: AttemptKey, dataset: &DatasetUse, hold: Hold) {
        self.reconciler.dataset_arrived(key, dataset, hold).await;
    }
}

impl KubernetesBackend {
    /// Writes the nodes down, for a start at which the API server does not answer.
    fn keep_nodes(&self, groups: &[NodeCapacity]) {
        if let Err(error) = write_json(&self.reconciler.config.nodes_file(), &groups) {
            tracing::warn!(%error, "the nodes could not be written down");
        }
    }
}
