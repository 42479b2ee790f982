//! The `kubernetes` backend drives a Kubernetes cluster with the rights of one account.
//!
//! An attempt is a batch/v1 Job whose name derives from the job and its epoch (attempt number), so creating it is
//! idempotent. The main container of its pods runs the supervisor, `starling guard`, which an init container installs.
//! The guard asks the peer for the right to run. Only one pod per rank ever gets it, even if the Job controller starts
//! duplicates, and no rank of a gang starts before all ranks are present.
//!
//! One watch per kind of object supplies what Kubernetes knows ([`feed`]), and guards report the rest over a TCP
//! connection (`starling_backend::line`). A state that cannot be determined stays *unknown*, and nothing is concluded
//! from it (`keeper`, `ends`).
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod account;
mod admission;
pub mod api;
mod back;
mod datasets;
mod dra;
mod ends;
mod features;
pub mod feed;
mod follow;
mod gpu_versions;
mod gpus;
mod health;
mod inbox;
mod job_pod;
mod keeper;
mod load;
mod lost;
mod make;
mod manifest;
pub mod names;
mod node_rules;
pub mod nodes;
pub mod objects;
mod partial;
mod pod_files;
pub mod pods;
mod pull;
mod racks;
mod remove;
mod rewrites;
mod run;
mod secret_name;
mod snapshots;
mod ssh;
pub mod stream;
mod template;
mod tenants;
mod transfers;
mod waits;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use starling_backend::checkpoints::{Progress, Snapshots};
use starling_backend::files::{optional, read_json, write_json};
use starling_backend::job_files::{SentOutputs, Trees, Workspace};
use starling_backend::local::LogLimits;
use starling_backend::{Backend, Discovery, line};
use starling_base::{Bytes, ContactId, Instant, Leeway, PeerName, Span};
use starling_data::Hold;
use starling_host::supervisor::essential;
use starling_model::NodeCapacity;
use starling_model::check::{Check, Verdict};
use starling_model::config::{KubernetesBackendConfig, KubernetesTenant, KubernetesVolume};
use starling_model::files::DatasetUse;
use starling_model::node_health::{NodeStatus, Restrictions};
use starling_model::samples::Samples;
use starling_protocol::api::AttemptKey;
use starling_protocol::{BackendCommand, BackendEvent};
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::api::{Access, Api, ApiError};
use self::keeper::Keeper;
use self::nodes::Rules;
use self::objects::Node;
pub use self::template::PodTemplate;

/// What the Kubernetes backend is told.
#[derive(Debug, Clone)]
pub struct KubernetesConfig {
    /// Its folder: attempts, their output, what must outlive the peer.
    pub folder: PathBuf,
    /// The cluster's name, STARLING_CLUSTER.
    pub peer: PeerName,
    /// The mesh, as a label.
    pub mesh: String,
    /// Where the API server is.
    pub access: Access,
    /// Image of jobs that name none.
    pub image: Option<String>,
    /// Image whose entry point is the `starling` binary; none: no guard stands in pods.
    pub guard_image: Option<String>,
    /// Kueue's queue.
    pub queue: Option<String>,
    /// Use Volcano's or coscheduling's PodGroups where they are.
    pub pod_groups: bool,
    /// Scheduler of the pods.
    pub scheduler: Option<String>,
    /// Their priority class.
    pub priority_class: Option<String>,
    /// Their runtime class.
    pub runtime_class: Option<String>,
    /// Their account; none: no token is put into them.
    pub service_account: Option<String>,
    /// Tenants that have a namespace or an account of their own.
    pub tenants: BTreeMap<String, KubernetesTenant>,
    /// What is merged into every job's pods.
    pub pod_template: PodTemplate,
    /// What is merged in as well if the job has GPUs.
    pub gpu_pod_template: PodTemplate,
    /// The volumes that jobs may ask for.
    pub volumes: BTreeMap<String, KubernetesVolume>,
    /// What jobs may add to their pods.
    pub allow: Vec<starling_model::pod::AllowRule>,
    /// The memory limit of a job that states none, in a namespace that demands one.
    pub default_memory: Bytes,
    /// Secrets for their images.
    pub pull_secrets: Vec<String>,
    /// The node label that names a rack, within which gangs are kept if possible.
    pub topology_label: Option<String>,
    /// Which nodes.
    pub rules: Rules,
    /// Between two looks.
    pub interval: Span,
    /// An attempt that Kubernetes leaves waiting for longer is given back.
    pub pending_max: Span,
    /// An image may take so long.
    pub pull_max: Span,
    /// How long a pod that is deleted, or has lost its lease, may take to hand over its checkpoints.
    pub handover_max: Span,
    /// A PersistentVolumeClaim from which pods mount datasets, and the real path at which the peer sees its root.
    pub shared_volume: Option<(String, PathBuf)>,
    /// A folder on each node that caches datasets, and how much it may hold.
    pub node_cache: Option<(PathBuf, Bytes)>,
    /// Where guards are listened to.
    pub listen: SocketAddr,
    /// Name or address at which pods reach this peer; none means this pod's address, or the host's name.
    pub host: Option<String>,
    /// Time between notice and kill where a stop does not say otherwise.
    pub notice: Span,
    /// Added to the grace of a guard that is out of reach, before its attempt counts as ended.
    pub leeway: Leeway,
    /// Where the datasets that are declared here lie in pods, by name.
    pub datasets: BTreeMap<String, PathBuf>,
    /// Output kept per stream.
    pub logs: LogLimits,
    /// Ended and forgotten attempts whose logs are kept.
    pub attempts_kept: usize,
    /// The time between two samples of an attempt. None means that attempts are not sampled.
    pub sample_every: Option<Span>,
}

impl KubernetesConfig {
    /// With defaults: the usual kubeconfig or this pod's account, a look every 2 s, an hour in the queue.
    pub fn new(folder: PathBuf, peer: PeerName, mesh: String) -> Self {
        Self::from_section(folder, peer, mesh, KubernetesBackendConfig::default())
    }

    /// With the values of `[kubernetes]`. The caller opens the files that it names.
    pub fn from_section(
        folder: PathBuf,
        peer: PeerName,
        mesh: String,
        section: KubernetesBackendConfig,
    ) -> Self {
        let allow = section.allow_rules();
        let KubernetesBackendConfig {
            kubeconfig,
            context,
            namespace,
            node_selector,
            tolerations,
            gpu_names,
            ..
        } = section;
        Self {
            folder,
            peer,
            mesh,
            allow,
            access: Access { kubeconfig, context, namespace, page: None },
            image: section.image,
            guard_image: section.guard_image,
            queue: section.queue,
            pod_groups: section.pod_groups,
            scheduler: section.scheduler,
            priority_class: section.priority_class,
            runtime_class: section.runtime_class,
            service_account: section.service_account,
            tenants: section.tenants,
            pod_template: PodTemplate::default(),
            gpu_pod_template: PodTemplate::default(),
            volumes: section.volumes,
            default_memory: section.default_memory,
            pull_secrets: section.pull_secrets,
            topology_label: section.topology_label,
            rules: Rules { selector: node_selector, tolerations, gpu_names },
            interval: section.interval,
            pending_max: section.pending_max,
            pull_max: section.pull_max,
            handover_max: section.handover_max,
            shared_volume: None,
            node_cache: None,
            listen: section.guard_listen,
            host: section.guard_host,
            notice: Span::secs(30),
            leeway: Leeway::DEFAULT,
            datasets: BTreeMap::new(),
            logs: LogLimits::default(),
            attempts_kept: 1_000,
            sample_every: None,
        }
    }
    fn attempts(&self) -> PathBuf {
        self.folder.join("attempts")
    }
    fn line_file(&self) -> PathBuf {
        self.folder.join("line.json")
    }
    fn nodes_file(&self) -> PathBuf {
        self.folder.join("nodes.json")
    }
    fn limits(&self) -> waits::Limits {
        waits::Limits { pending: self.pending_max, pull: self.pull_max }
    }
    /// Selects our objects.
    fn selector(&self) -> String {
        api::escape(&format!("{}={},{}={}", names::PEER, self.peer, names::MESH, self.mesh))
    }
}

/// What the cluster has for gangs and queues. What it has not is done without.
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
    keeper: Arc<Keeper>,
    api: tokio::sync::OnceCell<Arc<Api>>,
    watch: OnceLock<run::Watch>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl KubernetesBackend {
    /// Makes its folders; asks nothing yet.
    pub fn new(config: KubernetesConfig) -> anyhow::Result<Self> {
        let folder = config.folder.clone();
        let keeper =
            Keeper::new(config).map_err(|e| anyhow::anyhow!("the folder {}: {e}", folder.display()))?;
        Ok(Self {
            keeper: Arc::new(keeper),
            api: tokio::sync::OnceCell::new(),
            watch: OnceLock::new(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// The folder of an attempt.
    pub fn attempt_dir(&self, key: AttemptKey) -> PathBuf {
        self.keeper.dir(key).path().to_owned()
    }

    async fn api(&self) -> anyhow::Result<Arc<Api>> {
        let made = self
            .api
            .get_or_try_init(|| async { anyhow::Ok(Arc::new(Api::new(&self.keeper.config.access).await?)) });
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
        let config = &self.keeper.config;
        let api = self.api().await?;
        let mut notes = vec![format!("Kubernetes is at {}, namespace {}", api.url, api.namespace)];
        if config.guard_image.is_none() {
            notes.push(
                "pods have no supervisor (kubernetes.guard_image is not set): only jobs with \
                 on_lost_contact: {grace: never} are accepted, and they run again only after `starling \
                 job ID confirm-lost`"
                    .into(),
            );
        }
        if config.image.is_none() {
            notes.push("jobs without an image are not started here (kubernetes.image is not set)".into());
        }
        notes.extend(features::ask(&self.keeper, &api).await);
        let mut images = Vec::new();
        let nodes = match api.list::<Node>("/api/v1/nodes", "").await {
            Ok((nodes, _)) if !nodes.is_empty() => {
                let devices = dra::discover(&api, &config.rules).await;
                let map = self.keeper.map_nodes(&nodes, devices);
                for (name, state) in map.left_out.iter().take(20) {
                    notes.push(format!("node {name} is left out: {state}"));
                }
                images = nodes::images(&nodes, &map);
                let groups = map.groups.clone();
                self.keep_nodes(&groups);
                self.keeper.set_map(map);
                groups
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
        self.keeper.config.volumes.keys().cloned().collect()
    }

    async fn checks(&self) -> Vec<Check> {
        let Some(watch) = self.watch.get() else { return Vec::new() };
        let mut found = admission::checks(&watch.api, &self.keeper.config, &self.keeper.map()).await;
        found.extend(watch.devices.forbidden().map(|why| Check {
            verdict: Verdict::Warning,
            about: "devices",
            text: format!("GPUs that DRA drivers publish cannot be seen: {why}"),
            advice: "Apply deploy/kubernetes/rights.yaml again.".into(),
        }));
        found
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        let api = self.api().await?;
        let config = &self.keeper.config;
        let listener = line::listen(config.listen, &config.line_file()).await?;
        let host = config.host.clone().unwrap_or_else(own_host);
        let mut known = line::line_file(listener.local_addr()?, &host)?;
        // A pod has a loopback of its own: no shortcut over it.
        known.boot = String::new();
        write_json(&config.line_file(), &known)?;
        self.keeper.set_line(known);
        let keeper = self.keeper.clone();
        tokio::task::spawn_blocking(move || keeper.adopt().map(|()| keeper.hold_files())).await??;
        let (wake, _) = broadcast::channel(1_024);
        let serve = line::serve(listener, self.keeper.clone(), wake.clone(), self.stop.clone());
        self.tasks.spawn(essential("guard connections", serve));
        let watch = run::Watch::new(self.keeper.clone(), api, self.tasks.clone(), self.stop.clone(), wake);
        watch.feed();
        self.watch.get_or_init(|| watch.clone());
        self.tasks.spawn(essential("Kubernetes watch", watch.clone().look()));
        self.tasks.spawn(essential("Kubernetes events", watch.pass_on(events)));
        Ok(())
    }

    async fn command(&self, command: BackendCommand) {
        let keeper = self.keeper.clone();
        let done = tokio::task::spawn_blocking(move || keeper.command(command)).await;
        if let Err(error) = done {
            tracing::error!(%error, "a command to the Kubernetes backend was not carried out");
        }
    }

    async fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        self.keeper.renewed(contact, incarnation, sent_at);
    }

    async fn prefetch_image(
        &self,
        image: &str,
        every_node: bool,
        _: starling_backend::pull::PullProgress<'_>,
    ) -> Result<(), String> {
        let api = self.api().await.map_err(|e| format!("{e:#}"))?;
        pull::pull(api, &self.keeper.config, image, every_node).await
    }

    async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>> {
        self.keeper.logs(key)
    }

    fn nodes(&self) -> Vec<NodeStatus> {
        self.keeper.node_statuses()
    }

    fn restrict(&self, restrictions: &Restrictions) {
        starling_backend::hold::open(&self.keeper.health).restrictions.clone_from(restrictions);
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        self.keeper.samples(key)
    }

    async fn connect(&self, key: AttemptKey) -> std::io::Result<starling_backend::replica::Stream> {
        self.keeper.tunnels.connect(key).await
    }

    fn serve_secrets(&self, source: Arc<dyn starling_backend::secrets::SecretSource>) {
        self.keeper.secrets.get_or_init(|| source);
    }

    fn serve_addresses(&self, source: Arc<dyn starling_backend::group_addresses::AddressSource>) {
        self.keeper.addresses.get_or_init(|| source);
    }

    fn guards_fetch_secrets(&self) -> bool {
        true
    }

    fn workspace(&self) -> Option<Workspace> {
        Some(Workspace::remote(self.keeper.config.attempts()))
    }

    fn serve_trees(&self, trees: Arc<dyn Trees>) {
        self.keeper.server.trees.get_or_init(|| trees);
    }

    async fn sent_outputs(&self, key: AttemptKey) -> Vec<SentOutputs> {
        match self.watch.get() {
            Some(watch) => watch.sent_outputs(key).await,
            None => Vec::new(),
        }
    }

    async fn sent_snapshots(&self, key: AttemptKey, progress: &Progress, finishing: bool) -> Snapshots {
        self.keeper.sent_snapshots(key, progress, self.watch.get().filter(|_| finishing).cloned()).await
    }

    async fn dataset_arrived(&self, key: AttemptKey, dataset: &DatasetUse, hold: Hold) {
        self.keeper.dataset_arrived(key, dataset, hold).await;
    }
}

impl KubernetesBackend {
    /// Writes the nodes down, for a start at which the API server does not answer.
    fn keep_nodes(&self, groups: &[NodeCapacity]) {
        if let Err(error) = write_json(&self.keeper.config.nodes_file(), &groups) {
            tracing::warn!(%error, "the nodes could not be written down");
        }
    }
}
