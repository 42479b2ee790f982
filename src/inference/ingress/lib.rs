//! Takes requests for inference services, and carries them to a replica in any cluster.
//!
//! The crate `serving` makes the decisions, and this one does their I/O, on its own threads. [`Ingress`] is its handle,
//! and docs/how-to/ingress.md describes what callers see.
//!
//! A request passes through these folders, each of which imports only those after it:
//!
//! - `callers/` accepts the connection, finds the service, checks the key, and tries clusters until one takes the
//!   request.
//! - `forwarding/` sends it to another peer, or to a replica in this cluster. It also carries shells between peers.
//! - `responses/` streams the answer back.
//! - `services/` holds the state of each service and local replica: queues, slots (each replica's room for concurrent
//!   requests), probes and reports.
//! - `requests/` has what all of them handle: requests, their headers and bodies, and the reasons to refuse one.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod callers;
mod forwarding;
mod handle;
mod requests;
mod responses;
mod services;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
pub use callers::address::own_origin;
pub use callers::listener::make_room_for;
pub use callers::tls::Certificate;
pub use handle::{Ingress, IngressThreads, connect};
use serde::{Deserialize, Serialize};
use starling_base::lock;
use starling_base::share::Pool;
use starling_base::{Instant, PeerName, Span};
use starling_protocol::api::AttemptKey;
use starling_serving::Service;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Bytes in both directions.
pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// A connection to a replica or to another peer.
pub type Stream = Box<dyn Io>;

/// The way to one replica in this cluster.
#[async_trait]
pub trait Connect: Send + Sync {
    /// Connects to the replica's port. It must fail if nothing listens there, because only then is a request retried.
    async fn connect(&self) -> io::Result<Stream>;
}

/// How a connection to another peer travels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// On a connection of its own.
    Tcp,
    /// Inside the link between the peers, or through this relay. TCP is tried again from time to time.
    Link(Option<PeerName>),
}

/// What the ingress needs of the mesh. It is called on the ingress's threads.
#[async_trait]
pub trait Mesh: Send + Sync {
    /// Opens an authenticated connection, which the other peer gives to [`Ingress::serve_peer`].
    async fn connect(
        &self,
        peer: &PeerName,
        may_relay: &(dyn for<'a> Fn(&'a PeerName) -> bool + Sync),
    ) -> io::Result<(Stream, Route)>;
    /// Whether a peer is still a member.
    fn is_member(&self, peer: &PeerName) -> bool;
    /// Gossips one page of this cluster's reports, which the other peers give to [`Ingress::hear`].
    fn publish(&self, page: usize, text: String);
    /// Looks for changed services now, because a caller has named a service or a key that may be new.
    async fn refresh_services(&self);
    /// Whether a token claims to be from the mesh's identity provider, and meant for Starling.
    fn is_sign_on_token(&self, _token: &str) -> bool {
        false
    }
    /// The value of a tenant's secret, if it can be read now.
    async fn secret(&self, _tenant: &str, _name: &str) -> Option<String> {
        None
    }
}

/// The limits of one peer's ingress.
#[derive(Debug, Clone)]
pub struct Config {
    /// The most connections of callers at once.
    pub connections: u32,
    /// The memory for the bodies of all requests that have no response yet.
    pub buffer_bytes: u64,
    /// How long a caller may take to send its headers, to send more of its body, or to read on.
    pub client_timeout: Duration,
    /// The host names of services, and whether they may be public.
    pub services: starling_model::config::ServicesConfig,
    /// The DSCP class of what the ingress sends to callers.
    pub dscp: Option<u8>,
}

impl From<&starling_model::config::IngressConfig> for Config {
    fn from(config: &starling_model::config::IngressConfig) -> Self {
        let client_timeout = Duration::from_secs(60);
        Self {
            connections: config.connections,
            buffer_bytes: config.buffer_bytes.0,
            client_timeout,
            services: Default::default(),
            dscp: None,
        }
    }
}

/// An attempt in this cluster that is a replica of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The attempt.
    pub attempt: AttemptKey,
    /// The name of the service.
    pub service: String,
    /// The tenant of its job. The replica gets no requests unless this is the service's tenant.
    pub tenant: String,
    /// The number of its revision.
    pub revision: u32,
    /// The replica's number within the service.
    pub number: u64,
}

/// A service as this peer last read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The version of the replicated object that stores the service.
    pub version: u64,
    /// The object's value.
    pub service: Arc<Service>,
}

/// The state behind an [`Ingress`]. Locks are taken in the order `hops`, `replicas`, `clusters`, `services`, and a service's own lock last.
struct IngressState {
    me: PeerName,
    config: Config,
    mesh: Arc<dyn Mesh>,
    replicas: Mutex<services::replica::Registry>,
    clusters: Mutex<services::reports::Clusters>,
    services: Mutex<BTreeMap<String, Arc<services::service::ServedService>>>,
    hops: forwarding::hop::Hops,
    /// The certificate that callers are shown, once the ingress listens with TLS.
    certificate: OnceLock<Arc<Certificate>>,
    job_streams: forwarding::job_streams::Inbound,
    /// The memory for request bodies.
    bodies: Pool,
    /// The permits for large HTTP/2 windows, which responses from distant clusters need and which take more memory.
    wide_windows: Pool,
    /// Whether there is more than one service. Otherwise nothing is kept free for others.
    several_services: AtomicBool,
    rate_limits: Mutex<starling_serving::rate::RateLimits>,
    /// The requests that named no service.
    strays: services::metrics::Outcomes,
    /// Tells the reporter that a service or a replica has changed.
    changed: Notify,
    stopping: CancellationToken,
    /// The connections of callers and of other peers.
    tasks: TaskTracker,
}

impl IngressState {
    fn service(&self, name: &str) -> Option<Arc<services::service::ServedService>> {
        lock(&self.services).get(name).cloned()
    }

    fn has_several_services(&self) -> bool {
        self.several_services.load(Ordering::Relaxed)
    }

    /// Must follow every change to the services.
    fn count_services(&self) {
        let services = lock(&self.services);
        self.several_services.store(services.len() > 1, Ordering::Relaxed);
    }

    fn all_services(&self) -> Vec<Arc<services::service::ServedService>> {
        lock(&self.services).values().cloned().collect()
    }
}

static ORIGIN: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);

/// The timers' clock, as the crate `serving` takes it.
fn now() -> Instant {
    Instant(Span::from(ORIGIN.elapsed()).0)
}

/// The reverse of [`now`].
fn deadline(at: Instant) -> tokio::time::Instant {
    *ORIGIN + Span(at.0).to_std()
}
