//! The handle through which the HTTP server reaches a running peer.

pub(crate) mod metrics;
pub(crate) mod node_metrics;
pub(crate) mod parts;

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use starling_backend::job_files::{RankTrees, serve_unsynced_files, store_live_paths};
use starling_base::address::Address;
use starling_base::{PeerName, Span};
use starling_event_loop::CoreHandle;
use starling_ingress::{Ingress, Route};
use starling_model::files::flow::{Class, Flow};
use starling_model::monitoring::alert::{Alert, AlertsReport};
use starling_model::monitoring::check::Check;
use starling_model::monitoring::samples::{SampledAttempt, Samples};
use starling_model::record::Birth;
use starling_model::record::extension::Amendment;
use starling_model::report::View;
use starling_model::resources::isolation::Status;
use starling_model::resources::node_health::{MachineRequest, NodeChange, NodeRefusal, NodeReport};
use starling_model::spec::files::{DatasetUse, Tree};
use starling_model::spec::image::ImageCommand;
use starling_model::spec_input::SpecDefaults;
use starling_os::task::{self, SpawnBoxed};
use starling_peering::data::DataService;
use starling_peering::directory::Directory;
use starling_peering::eventlog::EventLog;
use starling_peering::gossip::Facet;
use starling_peering::handle::{
    ByteStream, CallError, MemberInfo, PeerHandle, PeerSettings, ProxyRequest, ProxyResponse, SelfInfo,
};
use starling_peering::mesh::{Mesh, ReconnectError};
use starling_peering::trust::Trust;
use starling_protocol::api::{AttemptKey, Event, Flash, Look};
use starling_protocol::data::DataEvent;
use starling_protocol::disks::{DiskRequest, MachineStorage};
use starling_protocol::{ClientRequest, ClientResponse, Input, codec};
use starling_supervisor::streams::inside::Target;
use starling_transport::{Net, NetError, PeerRefusal};
use tokio::sync::broadcast;

use crate::handle::parts::DaemonParts;
use crate::mesh::proxy_head::{PROXY_HEAD_BYTES_MAX, ProxyHead};
use crate::state::drain::Drain;

/// A proxied request must begin to be answered within this.
const PROXY_PATIENCE: Span = Span::secs(20);

/// A running peer.
pub struct DaemonHandle {
    /// A trait object, which saves compile time: otherwise the compiler proves again for every async method that all
    /// the parts are `Sync`.
    parts: Box<dyn std::ops::Deref<Target = DaemonParts> + Send + Sync>,
    draining: Arc<std::sync::atomic::AtomicBool>,
    /// Whether events and audit entries are being recorded.
    is_recording: std::sync::atomic::AtomicBool,
}

impl DaemonHandle {
    fn is_witness(&self) -> bool {
        self.members().iter().any(|m| m.witness && m.name == *self.parts.identity.name())
    }

    /// Whether the mesh has known this peer's name with another disk before.
    pub(super) fn had_another_disk(&self) -> bool {
        self.parts.members.list().entry(&self.about().name).is_some_and(|entry| entry.generation > 1)
    }

    pub(super) fn new(parts: DaemonParts) -> Self {
        let draining = Arc::new(parts.drain.draining.into());
        Self { parts: Box::new(Box::new(parts)), draining, is_recording: Default::default() }
    }

    /// The handle that sends inputs to the core, the state machine that schedules jobs and replicates their records.
    pub fn core(&self) -> &CoreHandle {
        &self.parts.core
    }

    /// The gossip service, with this peer's view of the mesh.
    pub fn mesh(&self) -> &Mesh {
        &self.parts.mesh
    }
    /// The transport.
    pub fn net(&self) -> &Net {
        &self.parts.net
    }

    /// What routes the requests for inference services.
    pub fn ingress(&self) -> &Ingress {
        &self.parts.ingress
    }

    pub(super) fn set_recording(&self, is_recording: bool) {
        self.is_recording.store(is_recording, std::sync::atomic::Ordering::Relaxed);
    }

    pub(super) fn say_goodbye(&self) {
        self.parts.net.flash(Flash::Leaving { peer: self.parts.identity.name().clone() });
    }

    /// The number of attempts at this cluster whose end is not in their records yet.
    pub(super) async fn attempts(&self) -> Option<usize> {
        match self.parts.core.call(ClientRequest::Inspect(Look::default())).await {
            Ok(ClientResponse::Inspect(report)) => Some(report.attempts.len()),
            _ => None,
        }
    }

    fn unreachable(&self, peer: &PeerName) -> CallError {
        CallError::Unreachable(peer.clone(), self.parts.identity.name().clone())
    }

    async fn ask(&self, peer: &PeerName, head: Vec<u8>, flow: &Flow) -> Result<ProxyResponse, CallError> {
        let opened =
            self.parts.net.open_within(peer, head, &|relay| self.parts.data.may_relay(relay, flow)).await;
        let (_send, mut recv, _) = opened.map_err(|e| match e {
            NetError::Timeout(after) => CallError::Timeout(peer.clone(), after),
            NetError::TooLarge { .. } | NetError::NoAllowedRelay(..) => CallError::Invalid(e.to_string()),
            _ => self.unreachable(peer),
        })?;
        let mut length = [0; 4];
        recv.read_exact(&mut length).await.map_err(|_| self.unreachable(peer))?;
        let length = u32::from_be_bytes(length);
        if length > PROXY_HEAD_BYTES_MAX {
            return Err(CallError::Invalid(format!("{peer} sent a malformed answer")));
        }
        let mut head = vec![0; length as usize];
        recv.read_exact(&mut head).await.map_err(|_| self.unreachable(peer))?;
        let head: ProxyHead = codec::decode(&head, PROXY_HEAD_BYTES_MAX as usize)
            .map_err(|e| CallError::Invalid(format!("{peer} sent a malformed answer: {e}")))?;
        let body = Box::pin(tokio_util::io::ReaderStream::new(recv));
        Ok(ProxyResponse { status: head.status, content_type: head.content_type, body })
    }
}

#[async_trait]
impl PeerHandle for DaemonHandle {
    fn about(&self) -> SelfInfo {
        let parts = &self.parts;
        SelfInfo {
            name: parts.identity.name().clone(),
            mesh: parts.identity.mesh().to_string(),
            store: parts.store.id(),
            boot: parts.store.boot(),
            listen: parts.net.local_addr().to_string(),
            api: parts.api.map(|a| a.to_string()),
            version: env!("CARGO_PKG_VERSION").into(),
            certificate: parts.identity.validity(),
            started_at: parts.started_at,
            draining: self.draining.load(std::sync::atomic::Ordering::Relaxed),
        }
    }

    async fn resolve_image(&self, image: &str) -> Result<Option<String>, String> {
        // TLS and the system's certificates are too slow for the commit thread, on which the core and the transport run
        // too.
        let images = self.parts.images.clone();
        let image = image.to_owned();
        let resolved = self.parts.data.runtime().spawn_boxed(async move { images.resolve(&image).await });
        resolved.await.map_err(|_| CallError::Stopping.to_string())?
    }

    async fn image_architectures(&self, image: &str) -> Result<Option<String>, String> {
        let images = self.parts.images.clone();
        let image = image.to_owned();
        let found = self.parts.data.runtime().spawn_boxed(async move { images.architectures(&image).await });
        found.await.map_err(|_| CallError::Stopping.to_string())?
    }

    async fn image_command(&self, image: &str) -> Result<ImageCommand, String> {
        let images = self.parts.images.clone();
        let image = image.to_owned();
        let found = self.parts.data.runtime().spawn_boxed(async move { images.command(&image).await });
        found.await.map_err(|_| CallError::Stopping.to_string())?
    }

    fn pull_image(&self, image: &str) -> starling_peering::ImagePull {
        self.pull_image_for(None, image)
    }
    fn pull_image_for(
        &self,
        party: Option<starling_base::share::Party>,
        image: &str,
    ) -> starling_peering::ImagePull {
        let _there = self.parts.data.runtime().enter();
        self.parts.images.pull(party, image)
    }

    fn view(&self) -> Arc<View> {
        self.parts.mesh.view().borrow().clone()
    }

    fn members(&self) -> Vec<MemberInfo> {
        let list = self.parts.members.list();
        let info = |e: &starling_peering::members::Entry| MemberInfo {
            name: e.name.clone(),
            store: e.store,
            addresses: e.addresses.clone(),
            removed: e.removed,
            witness: e.witness,
            can_admit: e.can_admit,
        };
        list.entries().map(info).collect()
    }

    fn can_admit(&self, member: &PeerName) -> bool {
        self.parts.members.list().entry(member).is_some_and(|entry| entry.can_admit)
    }

    async fn call(&self, request: ClientRequest) -> Result<ClientResponse, CallError> {
        self.parts.core.call(request).await
    }

    fn retains_for(&self) -> Option<Span> {
        Some(self.parts.retain)
    }

    async fn amend(&self, job: Birth, amendment: Amendment) -> Result<ClientResponse, CallError> {
        let birth = Box::new(job);
        let amendment = Box::new(amendment);
        self.parts.core.call_with(|token| Input::Data(DataEvent::Amend { token, birth, amendment })).await
    }

    async fn unnotified(&self) -> Result<ClientResponse, CallError> {
        self.parts.core.call_with(|token| Input::Data(DataEvent::Unnotified { token })).await
    }

    async fn awaiting_trials(&self) -> Result<ClientResponse, CallError> {
        self.parts.core.call_with(|token| Input::Data(DataEvent::AwaitingTrials { token })).await
    }

    async fn proxy(&self, peer: &PeerName, request: ProxyRequest) -> Result<ProxyResponse, CallError> {
        self.proxy_within(peer, request, &Flow::new(Class::Result, "default", "a request")).await
    }

    async fn proxy_within(
        &self,
        peer: &PeerName,
        request: ProxyRequest,
        flow: &Flow,
    ) -> Result<ProxyResponse, CallError> {
        if self.parts.members.list().member(peer).is_none() {
            return Err(CallError::NoSuchPeer(peer.clone()));
        }
        let head = codec::encode(&request).map_err(|e| CallError::Invalid(e.to_string()))?;
        let asked = tokio::time::timeout(PROXY_PATIENCE.to_std(), self.ask(peer, head, flow)).await;
        asked.unwrap_or_else(|_| Err(CallError::Timeout(peer.clone(), PROXY_PATIENCE)))
    }

    async fn token_create(&self, ttl: Span) -> Result<String, CallError> {
        self.token_create_with(ttl, true).await
    }

    async fn token_create_with(&self, ttl: Span, admit: bool) -> Result<String, CallError> {
        let issuer = self.parts.issuer.clone();
        let made = task::spawn_blocking(move || issuer.create(ttl, admit)).await;
        made.map_err(|_| CallError::Interrupted)?.map_err(|e| CallError::Invalid(e.to_string()))
    }

    fn directory(&self) -> Option<Arc<Directory>> {
        Some(self.parts.directory.clone())
    }

    fn trust(&self) -> Option<Arc<Trust>> {
        Some(self.parts.trust.clone())
    }

    fn has_ca_key(&self) -> bool {
        self.parts.identity.ca_key().is_some()
    }

    async fn member_remove(&self, name: &PeerName) -> Result<(), CallError> {
        if name == self.parts.identity.name() {
            let text = "a peer does not remove itself: ask another peer, or stop this one";
            return Err(CallError::Invalid(text.into()));
        }
        if self.parts.members.list().member(name).is_none() {
            return Err(CallError::NoSuchPeer(name.clone()));
        }
        let members = self.parts.members.clone();
        let identity = self.parts.identity.clone();
        let name = name.clone();
        let done = task::spawn_blocking(move || members.remove(&name, &*identity).map(|_| ())).await;
        done.map_err(|_| CallError::Interrupted)?.map_err(|e| CallError::Invalid(e.to_string()))
    }

    async fn drain(&self, draining: bool) -> Result<(), CallError> {
        let flag = self.draining.clone();
        let core = self.parts.core.clone();
        let apply = async move {
            flag.store(draining, std::sync::atomic::Ordering::Relaxed);
            // A core that has stopped reads the decision at its next start.
            core.input(Input::Drain(draining)).await;
        };
        self.parts.drain_file.commit(|| Drain { draining }, apply).await.map_err(|error| {
            CallError::Invalid(format!(
                "the decision was not applied, because it could not be saved to {error}"
            ))
        })
    }

    fn nodes(&self) -> Vec<NodeReport> {
        self.parts.monitor.nodes()
    }

    fn racks(&self) -> std::collections::BTreeMap<String, String> {
        let nodes = self.parts.backend.racks().unwrap_or_default().nodes;
        nodes.into_iter().map(|node| (node.name, node.rack)).collect()
    }

    async fn change_node(&self, node: &str, change: NodeChange) -> Result<NodeReport, NodeRefusal> {
        self.parts.monitor.change(&self.parts.core, node, change).await
    }

    async fn change_machines(&self, request: MachineRequest) -> Result<String, NodeRefusal> {
        self.parts.backend.change_machines(request).await
    }

    async fn ask_disks(&self, request: DiskRequest, node: Option<&str>) -> Vec<MachineStorage> {
        self.parts.files.ask_disks(request, node).await
    }

    fn health_alerts(&self) -> Vec<Alert> {
        self.parts.monitor.alerts()
    }

    fn samples(&self, key: AttemptKey) -> Option<Samples> {
        self.parts.backend.samples(key)
    }

    fn notices(&self, key: AttemptKey) -> Vec<String> {
        let attempt = self.parts.backend.workspace().map(|workspace| workspace.attempt(key));
        attempt.as_ref().map(starling_supervisor::attempts::status::notices).unwrap_or_default()
    }

    async fn store_live_paths(
        &self,
        key: AttemptKey,
        spec: &starling_model::JobSpec,
        paths: Vec<PathBuf>,
        limits: starling_data::Limits,
    ) -> Result<Tree, String> {
        let backend = self.parts.backend.clone();
        let store = self.parts.data.store();
        store_live_paths(backend, store, limits, key, spec, paths).await.map_err(|error| error.message)
    }

    async fn serve_unsynced_files(&self, key: AttemptKey, nodes: &str) -> Result<RankTrees, String> {
        let served = serve_unsynced_files(self.parts.backend.clone(), self.parts.data.store(), key, nodes);
        served.await.map_err(|error| error.message)
    }

    fn is_interactive(&self) -> bool {
        self.parts.is_interactive
    }

    async fn enter(
        &self,
        key: AttemptKey,
        rank: u32,
        port: Option<u16>,
    ) -> std::io::Result<Box<dyn ByteStream>> {
        Ok(Box::new(self.parts.backend.enter(key, rank, port.map_or(Target::Ssh, Target::Port)).await?))
    }

    async fn stream_to(
        &self,
        peer: &PeerName,
        uri: &str,
        flow: &Flow,
    ) -> Result<(Box<dyn ByteStream>, Option<u64>), CallError> {
        let opened = self.parts.ingress.open_job_stream(peer, uri, flow).await;
        let (stream, route) =
            opened.ok_or_else(|| CallError::Unreachable(peer.clone(), self.about().name))?;
        Ok((Box::new(stream), (route != Route::Tcp).then_some(self.parts.udp_rate.0)))
    }

    fn sampled_attempts(&self) -> Vec<SampledAttempt> {
        self.parts.monitor.sampled_attempts()
    }

    fn spec_defaults(&self) -> SpecDefaults {
        SpecDefaults { grace: Some(self.parts.settings.grace) }
    }
    fn pause_defaults(&self) -> Option<(Span, Span)> {
        Some(self.parts.pause_defaults)
    }
    fn extends_grace(&self) -> bool {
        self.parts.extends_grace
    }

    fn isolation(&self) -> Option<Status> {
        if self.is_witness() { None } else { self.parts.backend.isolation() }
    }
    fn hidden_by_users(&self) -> Vec<PathBuf> {
        if self.is_witness() { Vec::new() } else { self.parts.backend.hidden_by_users() }
    }

    fn exposure(&self, folder: &std::path::Path) -> Option<String> {
        let exposure = self.parts.backend.exposure(folder)?;
        (!self.is_witness()).then_some(exposure)
    }

    fn broken_gpus(&self) -> Vec<String> {
        self.parts.backend.broken_gpus()
    }

    async fn backend_checks(&self) -> Vec<Check> {
        if self.is_witness() { Vec::new() } else { self.parts.backend.checks().await }
    }

    fn logs(&self, key: AttemptKey) -> Option<Vec<PathBuf>> {
        self.parts.backend.logs(key)
    }

    fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.parts.core.events()
    }

    fn journal(&self) -> broadcast::Receiver<Arc<Event>> {
        self.parts.core.journal()
    }

    fn note(&self, event: Event) {
        self.parts.core.note(event);
    }

    fn tell_alerts(&self, report: AlertsReport) {
        if let Err(error) = self.parts.mesh.publish(Facet::Alerts(report)) {
            tracing::error!("cannot publish this peer's alerts: {error}");
        }
    }

    fn settings(&self) -> PeerSettings {
        self.parts.settings.clone()
    }

    fn log(&self) -> Option<EventLog> {
        let is_recording = self.is_recording.load(std::sync::atomic::Ordering::Relaxed);
        is_recording.then(|| self.parts.log.clone())
    }

    fn usage(&self) -> Option<starling_peering::usage::UsageLog> {
        Some(self.parts.usage.clone())
    }

    fn keyring(&self) -> Option<Arc<starling_peering::keyring::Keyring>> {
        Some(self.parts.keyring.clone())
    }

    fn s3(&self) -> Option<starling_s3::S3> {
        Some(self.parts.s3.clone())
    }

    fn data(&self) -> Option<DataService> {
        Some(self.parts.data.clone())
    }

    async fn prefetch(&self, dataset: DatasetUse, flow: Flow) -> starling_data::Result<()> {
        self.parts.files.datasets().prefetch(&dataset, &flow).await.map(drop)
    }
    fn root_certificate(&self) -> Option<Vec<u8>> {
        Some(self.parts.identity.ca_certificate().to_vec())
    }
    fn api_tls(&self) -> Option<String> {
        self.parts.api_tls.map(|address| address.to_string())
    }

    async fn reconnect(&self, address: &Address) -> Result<PeerName, ReconnectError> {
        crate::mesh::trust::reconnect(&self.parts.trust, &self.parts.net, &self.parts.roster, address).await
    }

    fn refusals(&self) -> Vec<(PeerName, String)> {
        let said = |(peer, why): (PeerName, String)| Some((peer, PeerRefusal::said_in(&why)?.to_owned()));
        self.parts.net.troubles().into_iter().filter_map(said).collect()
    }
    fn metrics(&self) -> String {
        crate::handle::metrics::text(&self.parts)
    }
}
