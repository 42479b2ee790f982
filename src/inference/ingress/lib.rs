//! Takes requests for inference services, and carries them to a replica in any cluster.
//!
//! A request enters at `listener`, is checked in `admission` and queued in `entry`, crosses to another peer in `hop` if it must, and gets
//! a slot in `replica`. Its response streams back through `reply`. The crate `serving` makes the decisions, and `service`
//! holds their state. Everything runs on the ingress's own threads. docs/reference/ingress.md describes what callers see.
//!
//! `models.rs` is the OpenAI address, `duplex.rs` carries WebSockets and gRPC, and `job_streams.rs` carries shells between
//! peers.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod activity;
mod address;
mod admission;
mod affinity;
mod browser;
mod duplex;
mod entry;
mod grpc;
mod handle;
mod headers;
mod hop;
mod http2;
mod job_streams;
mod listener;
mod metrics;
mod models;
mod pool;
mod probes;
mod problem;
mod relocate;
mod replica;
mod reply;
mod reports;
mod request;
mod service;
#[cfg(test)]
mod tests;
mod tls;
mod tokens;
mod visit;
mod witness;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

pub use address::own_origin;
use async_trait::async_trait;
pub use handle::{Ingress, IngressThreads};
pub use listener::{connect, make_room_for};
use serde::{Deserialize, Serialize};
use starling_base::lock;
use starling_base::share::Pool;
use starling_base::{Instant, PeerName, Span};
use starling_protocol::api::AttemptKey;
use starling_serving::Service;
pub use tls::Certificate;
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
    /// The DSCP class of what it sends to callers.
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
    /// The tenant of its job. It gets no requests unless this is the service's tenant.
    pub tenant: String,
    /// The number of its revision.
    pub revision: u32,
    /// Its number within the service.
    pub number: u64,
}

/// A service as this peer last read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The version of its object.
    pub version: u64,
    /// The object's value.
    pub service: Arc<Service>,
}

/// The state behind an [`Ingress`]. Locks are taken in the order `hops`, `replicas`, `clusters`, `services`, and a service's own lock last.
struct Shared {
    me: PeerName,
    config: Config,
    mesh: Arc<dyn Mesh>,
    replicas: Mutex<replica::Registry>,
    clusters: Mutex<reports::Clusters>,
    services: Mutex<BTreeMap<String, Arc<service::Served>>>,
    hops: hop::Hops,
    /// What callers are shown, once it listens with TLS.
    certificate: OnceLock<Arc<Certificate>>,
    job_streams: job_streams::Inbound,
    /// The memory for request bodies.
    bodies: Pool,
    /// The responses of distant clusters that may take more memory than others.
    wide_windows: Pool,
    /// Whether there is more than one service. Otherwise nothing is kept free for others.
    several_services: AtomicBool,
    rate_limits: Mutex<starling_serving::rate::RateLimits>,
    /// The requests that named no service.
    strays: metrics::Outcomes,
    /// Tells the reporter that a service or a replica has changed.
    changed: Notify,
    stopping: CancellationToken,
    /// The connections of callers and of other peers.
    tasks: TaskTracker,
}

impl Shared {
    fn service(&self, name: &str) -> Option<Arc<service::Served>> {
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

    fn all_services(&self) -> Vec<Arc<service::Served>> {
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
