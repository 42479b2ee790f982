//! The operations that the API may perform on a running peer. They form one trait, so that tests can use a fake peer.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use serde::{Deserialize, Serialize};
use starling_base::address::Address;
use starling_base::{PeerName, Span, StoreId, WallTime};
use starling_model::files::flow::Flow;
use starling_model::monitoring::alert::{Alert, AlertsReport};
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::{SampledAttempt, Samples};
use starling_model::record::Birth;
use starling_model::record::extension::Amendment;
use starling_model::record::retention::Retention;
use starling_model::report::View;
use starling_model::resources::isolation::Status;
use starling_model::resources::node_health::{MachineRequest, NodeChange, NodeRefusal, NodeReport};
use starling_model::spec::files::{DatasetUse, Tree};
use starling_model::spec::image::ImageCommand;
use starling_model::spec_input::SpecDefaults;
use starling_protocol::api::{AttemptKey, Event};
use starling_protocol::disks::{DiskRequest, MachineStorage};
use starling_protocol::{ClientRequest, ClientResponse};
use tokio::sync::broadcast;

use super::eventlog::EventLog;
use super::mesh::ReconnectError;

/// An API request that this peer passes to another, whose router answers it as its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyRequest {
    /// `GET`, `POST`, `DELETE`.
    pub method: String,
    /// Path and query, `/v1/local/jobs?limit=10`.
    pub uri: String,
    /// JSON body, may be empty.
    pub body: Vec<u8>,
}

/// Bytes of an answer as they come.
pub type BodyStream = Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>;

/// The answer of another peer's API to a [`ProxyRequest`].
pub struct ProxyResponse {
    /// HTTP status.
    pub status: u16,
    /// The body's media type.
    pub content_type: String,
    /// The body, perhaps endless (logs that are followed).
    pub body: BodyStream,
}

/// Why a call could not be made. The other side may or may not have acted on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Not a member.
    #[error("{0} is not a peer of this mesh")]
    NoSuchPeer(PeerName),
    /// Neither straight nor through another peer.
    #[error("{0} cannot be reached from {1}, either directly or through another peer")]
    Unreachable(PeerName, PeerName),
    /// The peer did not answer in time.
    #[error("{0} did not answer within {1}")]
    Timeout(PeerName, Span),
    /// The peer stopped with the request under way: it may have been done.
    #[error("this peer stopped before it could answer, so the outcome is unknown")]
    Interrupted,
    /// The peer is going down, and has not begun the request.
    #[error("this peer is stopping, so ask another one")]
    Stopping,
    /// The request may not be made here.
    #[error("{0}")]
    Invalid(String),
}

/// One entry of the signed member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Name.
    pub name: PeerName,
    /// The id of the peer's store, which identifies its disk.
    pub store: StoreId,
    /// Addresses it is reached at.
    pub addresses: Vec<String>,
    /// No longer a member.
    pub removed: bool,
    /// Holds records only.
    pub witness: bool,
    /// Holds the mesh's CA key.
    #[serde(default = "holds_key")]
    pub can_admit: bool,
}

/// The default of `can_admit`: older versions do not send the field, and all of their members hold the CA key.
fn holds_key() -> bool {
    true
}

/// Facts about the peer itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfInfo {
    /// Name.
    pub name: PeerName,
    /// Mesh id, hex.
    pub mesh: String,
    /// The id of the peer's store, which identifies its disk.
    pub store: StoreId,
    /// How often the peer has started with this store.
    pub boot: u64,
    /// Where QUIC listens.
    pub listen: String,
    /// Where the HTTP API listens on TCP, if it does.
    pub api: Option<String>,
    /// Version of the binary.
    pub version: String,
    /// When its certificate began and ends.
    pub certificate: (WallTime, WallTime),
    /// When this process started.
    pub started_at: WallTime,
    /// Whether this peer is draining, and so takes no new attempts.
    pub draining: bool,
}

/// Settings of a peer that others compare with their own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerSettings {
    /// How far clock rates may be off, in thousandths. It must be equal on all peers, or a job may run twice.
    pub rho_milli: u64,
    /// The time allowed for killing an attempt, plus a safety margin. It must be equal on all peers, or a job may run
    /// twice.
    pub margin: Span,
    /// How many peers store a replica of a new record.
    pub replicas: usize,
    /// The grace period of jobs that specify none.
    pub grace: Span,
    /// Names of the notifiers.
    pub notifiers: Vec<String>,
    /// The whole configuration as TOML, without secrets.
    pub config: String,
}

/// How far a cluster has come with pulling an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImagePull {
    /// The pull is under way.
    Pulling,
    /// Every node has the image.
    Done,
    /// The pull failed for this reason.
    Failed(String),
}

/// Bytes in both directions, each of which can be closed alone.
pub trait ByteStream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send> ByteStream for T {}

/// A running peer.
#[async_trait]
pub trait PeerHandle: Send + Sync + 'static {
    /// Facts about the peer itself.
    fn about(&self) -> SelfInfo;
    /// What it knows of the mesh, now.
    fn view(&self) -> Arc<View>;
    /// The signed member list.
    fn members(&self) -> Vec<MemberInfo>;
    /// Sends a request to the peer's core, the state machine that schedules jobs and replicates their records.
    async fn call(&self, request: ClientRequest) -> Result<ClientResponse, CallError>;
    /// Asks another peer's API, straight or through one that reaches both.
    async fn proxy(&self, peer: &PeerName, request: ProxyRequest) -> Result<ProxyResponse, CallError>;
    /// Like [`Self::proxy`], but never through a peer outside the flow's regions and compliance domains.
    async fn proxy_within(
        &self,
        peer: &PeerName,
        request: ProxyRequest,
        _flow: &Flow,
    ) -> Result<ProxyResponse, CallError> {
        self.proxy(peer, request).await
    }
    /// A single-use join token of this peer, good for `ttl` (at most one hour).
    async fn token_create(&self, ttl: Span) -> Result<String, CallError>;
    /// Like [`Self::token_create`]. The newcomer gets the mesh's CA key only if `admit` is true.
    async fn token_create_with(&self, ttl: Span, admit: bool) -> Result<String, CallError> {
        if !admit {
            return Err(CallError::Invalid("this peer cannot withhold the CA key".into()));
        }
        self.token_create(ttl).await
    }
    /// Takes a member off the list, for good.
    async fn member_remove(&self, name: &PeerName) -> Result<(), CallError>;
    /// Whether it has the mesh's CA key, without which it cannot remove members.
    fn has_ca_key(&self) -> bool {
        true
    }
    /// Whether the signed member list lets this member admit others. It does not for one that joined with `--no-admit`.
    fn can_admit(&self, member: &PeerName) -> bool {
        self.members().iter().all(|entry| entry.name != *member || entry.can_admit)
    }
    /// How well this cluster confines its jobs, if that is Starling's task here. Blocks.
    fn isolation(&self) -> Option<Status> {
        None
    }
    /// The folders of `PATH` that jobs on the peer's machine lose once the mesh has users. Blocks.
    #[doc(hidden)]
    fn hidden_by_users(&self) -> Vec<std::path::PathBuf> {
        Vec::new()
    }
    /// Why the jobs of a mesh with users can see this real folder of the peer's machine, if they can. Blocks.
    fn exposure(&self, _folder: &std::path::Path) -> Option<String> {
        None
    }
    /// What the backend finds when it checks its cluster.
    async fn backend_checks(&self) -> Vec<Check> {
        Vec::new()
    }
    /// Why GPUs of this cluster can run no job.
    #[doc(hidden)]
    fn broken_gpus(&self) -> Vec<String> {
        Vec::new()
    }
    /// The service that renews certificates and rotates the trust root; none where there is no network.
    fn trust(&self) -> Option<Arc<crate::trust::Trust>> {
        None
    }
    /// Whether user accounts or single sign-on have been set up in the mesh.
    fn has_users(&self) -> bool {
        self.directory().is_some_and(|directory| directory.in_use())
    }
    /// This peer's copy of the directory of users, if it keeps one.
    fn directory(&self) -> Option<Arc<crate::directory::Directory>> {
        None
    }
    /// Takes no new attempts (true) or takes them again. Running attempts are stopped with notice and
    /// run again elsewhere.
    async fn drain(&self, draining: bool) -> Result<(), CallError>;
    /// The nodes of this cluster, with their health.
    fn nodes(&self) -> Vec<NodeReport> {
        Vec::new()
    }
    /// The racks of those nodes that are in a known one, by the nodes' names.
    #[doc(hidden)]
    fn racks(&self) -> std::collections::BTreeMap<String, String> {
        Default::default()
    }
    /// Saves and applies an operator's decision about a node of this cluster.
    async fn change_node(&self, _node: &str, _change: NodeChange) -> Result<NodeReport, NodeRefusal> {
        Err(NodeRefusal::Unknown)
    }
    /// Admits or removes the machines of a cluster of plain servers.
    #[doc(hidden)]
    async fn change_machines(&self, _request: MachineRequest) -> Result<String, NodeRefusal> {
        Err(MachineRequest::unsupported())
    }
    /// Asks this peer's disk and then those of its agents, or only that of one `node`.
    #[doc(hidden)]
    async fn ask_disks(&self, _request: DiskRequest, _node: Option<&str>) -> Vec<MachineStorage> {
        Vec::new()
    }
    /// The alerts about this cluster's nodes, and about its jobs that hold GPUs idle.
    fn health_alerts(&self) -> Vec<Alert> {
        Vec::new()
    }
    /// The samples of an attempt at this cluster. Blocks.
    fn samples(&self, _key: AttemptKey) -> Option<Samples> {
        None
    }
    /// Copies files of a running attempt's working folder into this peer's cache, or says why it cannot.
    async fn store_live_paths(
        &self,
        _key: AttemptKey,
        _spec: &starling_model::JobSpec,
        _paths: Vec<PathBuf>,
        _limits: starling_data::Limits,
    ) -> Result<Tree, String> {
        Err("this peer cannot read the folder of a running job".into())
    }
    /// Makes the files readable that an attempt had not synced when its machine failed, or says why it cannot. Each tree
    /// comes with its rank, if the ranks had folders of their own. `nodes` is where the attempt ran.
    #[doc(hidden)]
    async fn serve_unsynced_files(
        &self,
        _key: AttemptKey,
        _nodes: &str,
    ) -> Result<Vec<(Option<u32>, starling_data::Hold)>, String> {
        Ok(Vec::new())
    }
    /// Whether the operator lets users into the jobs of this cluster.
    #[doc(hidden)]
    fn is_interactive(&self) -> bool {
        false
    }
    /// Connects to a port of a rank at this cluster, or else to its SSH server. The errors are those of `Backend::enter`.
    #[doc(hidden)]
    async fn enter(
        &self,
        _key: AttemptKey,
        _rank: u32,
        _port: Option<u16>,
    ) -> std::io::Result<Box<dyn ByteStream>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
    /// Passes a request for a stream to another peer. If the stream shares the peers' link, it also returns the bytes per
    /// second to which the caller must keep.
    #[doc(hidden)]
    async fn stream_to(
        &self,
        peer: &PeerName,
        _uri: &str,
        _flow: &Flow,
    ) -> Result<(Box<dyn ByteStream>, Option<u64>), CallError> {
        Err(CallError::Unreachable(peer.clone(), self.about().name))
    }
    /// What the supervisors of an attempt at this cluster want its owner to know. Blocks.
    fn notices(&self, _key: AttemptKey) -> Vec<String> {
        Vec::new()
    }
    /// The newest samples of the attempts that run at this cluster.
    fn sampled_attempts(&self) -> Vec<SampledAttempt> {
        Vec::new()
    }
    /// The defaults for what a job's spec leaves out.
    fn spec_defaults(&self) -> SpecDefaults {
        SpecDefaults::default()
    }
    /// Whether the default grace period may be extended while a job runs.
    fn extends_grace(&self) -> bool {
        false
    }
    /// The default grace period of a job that pauses, and the limit on its pause.
    #[doc(hidden)]
    fn pause_defaults(&self) -> Option<(Span, Span)> {
        None
    }
    /// The digest of an image's tag, or why its registry gave none. None means that the image is not looked up.
    async fn resolve_image(&self, _image: &str) -> Result<Option<String>, String> {
        Ok(None)
    }
    /// The CPU architectures of an image that is named with its digest, separated by commas.
    #[doc(hidden)]
    async fn image_architectures(&self, _image: &str) -> Result<Option<String>, String> {
        Ok(None)
    }
    /// What an image runs by itself, or why its registry does not say.
    async fn image_command(&self, _image: &str) -> Result<ImageCommand, String> {
        Err("this peer asks no registries".into())
    }
    /// Begins to pull an image to this cluster's nodes, or says how far that has come.
    fn pull_image(&self, _image: &str) -> ImagePull {
        ImagePull::Failed("this cluster runs no images".into())
    }
    /// Like [`Self::pull_image`], but within this party's share of the pulls that may run at once.
    fn pull_image_for(&self, _party: Option<starling_base::share::Party>, image: &str) -> ImagePull {
        self.pull_image(image)
    }
    /// Log files of an attempt at this cluster; none if it never ran here.
    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>>;
    /// Events as they come.
    fn events(&self) -> broadcast::Receiver<Arc<Event>>;
    /// The core's own events as they come, without notes that are made only for watchers.
    fn journal(&self) -> broadcast::Receiver<Arc<Event>> {
        self.events()
    }
    /// Keeps an event of a part that is not the core.
    fn note(&self, _event: Event) {}
    /// Gossips this peer's alerts, and the notifications that were sent about them.
    fn tell_alerts(&self, _report: AlertsReport) {}
    /// How long it keeps an ended job, if that is known.
    fn retains_for(&self) -> Option<Span> {
        None
    }
    /// Keeps a job, lets it expire again, or deletes it. The answer has its record.
    async fn retain(&self, job: Birth, wanted: Retention) -> Result<ClientResponse, CallError> {
        self.amend(job, Amendment::Retain(wanted)).await
    }
    /// Changes a job's record. The answer has that record.
    #[doc(hidden)]
    async fn amend(&self, _job: Birth, _amendment: Amendment) -> Result<ClientResponse, CallError> {
        Err(CallError::Invalid("this peer cannot keep, change or delete jobs".into()))
    }
    /// Lists some of the jobs on its disk whose submitters have yet to be notified.
    #[doc(hidden)]
    async fn unnotified(&self) -> Result<ClientResponse, CallError> {
        Ok(ClientResponse::Jobs(Vec::new()))
    }
    /// Lists some of the jobs that it coordinates and that wait for the files of an ended array.
    #[doc(hidden)]
    async fn awaiting_trials(&self) -> Result<ClientResponse, CallError> {
        Ok(ClientResponse::Jobs(Vec::new()))
    }
    /// Settings in effect.
    fn settings(&self) -> PeerSettings {
        PeerSettings::default()
    }
    /// This peer's log of events and audit entries, if it keeps one.
    fn log(&self) -> Option<EventLog> {
        None
    }
    /// This cluster's usage history, if it keeps one.
    fn usage(&self) -> Option<crate::usage::UsageLog> {
        None
    }
    /// The data service, which stores and transfers files, if this peer has one.
    fn data(&self) -> Option<crate::data::DataService> {
        None
    }
    /// The keys of the mesh's secrets.
    fn keyring(&self) -> Option<Arc<crate::keyring::Keyring>> {
        None
    }
    /// The client for this peer's S3 object stores, if it has one.
    fn s3(&self) -> Option<crate::S3> {
        None
    }
    /// Brings a dataset into this cluster's cache, and returns when a job could start on it at once.
    async fn prefetch(&self, dataset: DatasetUse, flow: Flow) -> starling_data::Result<()> {
        let none =
            || starling_data::Error::new(starling_data::ErrorKind::Refused, "this peer has no data service");
        let data = self.data().ok_or_else(none)?;
        let _room = data.store().reserve_cache(&flow.tenant, dataset.tree.id, dataset.tree.bytes.0).await?;
        data.fetch(dataset.tree.id, &dataset.holders, &flow).await.map(drop)
    }
    /// The address given by `--api-tls`, if any.
    fn api_tls(&self) -> Option<String> {
        None
    }
    /// The mesh's root certificate, in DER.
    fn root_certificate(&self) -> Option<Vec<u8>> {
        None
    }
    /// Connects to the member that answers at this address, remembers the address, and returns the member's name.
    async fn reconnect(&self, address: &Address) -> Result<PeerName, ReconnectError> {
        Err(ReconnectError::Unreachable(address.clone(), "this peer has no network".into()))
    }
    /// The members that refuse this peer's connections, each with the reason that it gives.
    fn refusals(&self) -> Vec<(PeerName, String)> {
        Vec::new()
    }
    /// Counters and gauges that the core does not know, in Prometheus' text format.
    fn metrics(&self) -> String;
}
