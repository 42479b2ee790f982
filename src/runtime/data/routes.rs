//! Chooses between TCP and a QUIC tunnel for each member, and remembers which one works.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use starling_base::PeerName;
use starling_data::Remote;
use starling_model::config::DataConfig;
use starling_transport::{MemberStream, Net, Tunnels};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use super::metrics::Metrics;
use super::{Serves, lock};

/// While a member is reached by tunnel, TCP is tried again in the background at most this often.
const RETRY_TCP_AFTER: Duration = Duration::from_secs(60);

type Stream = Either<MemberStream, DuplexStream>;

pub(super) struct Routes {
    pub net: Net,
    pub tunnels: Tunnels,
    tcp: bool,
    serves: Serves,
    runtime: Handle,
    metrics: Metrics,
    /// The members that only a tunnel has reached, and when TCP was last tried.
    tunnelled: Mutex<HashMap<PeerName, Instant>>,
}

impl Routes {
    pub fn new(net: Net, config: &DataConfig, serves: Serves, runtime: Handle, metrics: Metrics) -> Self {
        let tunnels = Tunnels::new(net.clone(), config.udp_rate);
        Self { net, tunnels, tcp: config.tcp, serves, runtime, metrics, tunnelled: Mutex::default() }
    }

    pub fn serves(&self, peer: &PeerName) -> bool {
        (self.serves)(peer)
    }

    pub fn remote(self: &Arc<Self>, peer: &PeerName) -> Remote {
        let (routes, peer) = (self.clone(), peer.clone());
        Remote::new(move || {
            let connecting =
                AbortOnDropHandle::new(routes.runtime.spawn(routes.clone().connect(peer.clone())));
            async { connecting.await? }
        })
    }

    pub async fn check_tcp(&self, peer: &PeerName) -> Result<(), String> {
        self.connect_tcp(peer).await.map(drop)
    }

    async fn connect(self: Arc<Self>, peer: PeerName) -> io::Result<Stream> {
        let mut tcp_failure = None;
        if self.tcp && !self.is_tunnelled(&peer) {
            match self.connect_tcp(&peer).await {
                Ok(stream) => {
                    self.metrics.tcp_connections.inc();
                    return Ok(Either::Left(stream));
                }
                Err(why) => tcp_failure = Some(why),
            }
        }
        let opened = if self.serves(&peer) {
            self.tunnels.open(&peer).await
        } else {
            Err(io::Error::other(format!("{peer} is not known to run a version that transfers files")))
        };
        match (opened, tcp_failure) {
            (Ok(stream), tcp_failure) => {
                if let Some(why) = tcp_failure {
                    tracing::warn!(%peer, "transferring files over the slower UDP connection, because TCP fails: {why}");
                    lock(&self.tunnelled).insert(peer, Instant::now());
                }
                self.metrics.udp_connections.inc();
                Ok(Either::Right(stream))
            }
            (Err(error), tcp_failure) => {
                // The member may have been down, so the next connection starts with TCP again.
                lock(&self.tunnelled).remove(&peer);
                Err(io::Error::other(match tcp_failure {
                    Some(why) => format!("{error}; TCP: {why}"),
                    None => error.to_string(),
                }))
            }
        }
    }

    /// Also starts a new try of TCP when one is due, so that no transfer waits for its timeout.
    fn is_tunnelled(self: &Arc<Self>, peer: &PeerName) -> bool {
        let mut tunnelled = lock(&self.tunnelled);
        let Some(tried) = tunnelled.get_mut(peer) else { return false };
        if tried.elapsed() >= RETRY_TCP_AFTER {
            *tried = Instant::now();
            let (routes, peer) = (self.clone(), peer.clone());
            self.runtime.spawn(async move { routes.check_tcp(&peer).await });
        }
        true
    }

    async fn connect_tcp(&self, peer: &PeerName) -> Result<MemberStream, String> {
        let stream =
            self.net.connect_tcp(peer).await.map_err(|error| match self.net.addresses(peer).first() {
                Some(address) => format!("port {} of {} ({error})", address.port(), address.ip()),
                None => error.to_string(),
            })?;
        lock(&self.tunnelled).remove(peer);
        Ok(stream)
    }
}
