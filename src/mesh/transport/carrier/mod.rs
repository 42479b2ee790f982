//! Carries QUIC packets over TCP, for peers whose site blocks UDP.
//!
//! Each such QUIC connection has one *carrier*: a TLS connection to the other peer's TCP port, perhaps through a proxy.
//! QUIC knows it by a synthetic address, which stays the same when a broken carrier is replaced. A carrier proves
//! nothing about either end. Like a UDP port, it only leads to the endpoint, and QUIC authenticates as usual.
//!
//! The caller sends 16 secret bytes, from which both ends derive the address, and one that says whether it uses a
//! proxy. The other end answers with 8 bytes that identify its process. Each packet then follows its big-endian `u16` length.

mod accept;
mod addresses;
mod dial;
mod marked;
mod socket;
mod window;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

pub(crate) use accept::take;
pub(crate) use addresses::is_synthetic;
#[cfg(test)]
pub(crate) use addresses::synthetic;
pub use addresses::{named, unresolved};
pub(crate) use socket::Socket;
use starling_base::PeerName;
use starling_base::address::Address;
pub use starling_http::Proxies;
use starling_model::config::DscpClasses;
use tokio::net::TcpStream;

pub use crate::join::join_call_over;
use crate::{Admission, Arrivals, Directory, Identity, MemberStream, Net, NetConfig, NetError};

pub(crate) const ALPN: &[u8] = b"starling-packets/1";

/// How a peer sends its packets. Peers of both kinds accept carriers.
#[derive(Clone)]
pub enum Outbound {
    /// As datagrams.
    Udp,
    /// Over TCP, with these proxy settings. Datagrams that arrive are ignored.
    Tcp(Proxies),
}

/// Where a carrier leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FarEnd {
    /// This peer opened it.
    Dialled {
        /// The other peer's address.
        to: Address,
        /// The proxy's host and port.
        proxy: Option<String>,
    },
    /// The other peer opened it.
    Accepted {
        /// Where the TCP connection came from.
        from: SocketAddr,
        /// Whether the other peer says that it uses a proxy.
        proxied: bool,
    },
}

impl std::fmt::Display for FarEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Dialled { to, proxy: None } => write!(f, "TCP to {to}"),
            Self::Dialled { to, proxy: Some(proxy) } => write!(f, "TCP to {to} through the proxy {proxy}"),
            Self::Accepted { from, proxied: false } => write!(f, "TCP from {}", from.ip().to_canonical()),
            Self::Accepted { from, proxied: true } => {
                write!(f, "TCP from a proxy at {}", from.ip().to_canonical())
            }
        }
    }
}

/// Like [`Net::bind`], with a choice of how packets are sent and marked.
pub fn bind(
    outbound: Outbound,
    dscp: DscpClasses,
    config: NetConfig,
    identity: Arc<Identity>,
    admission: Arc<dyn Admission>,
    directory: Arc<dyn Directory>,
) -> Result<(Net, Arrivals), NetError> {
    Net::bind_with(outbound, dscp, config, identity, admission, directory)
}

/// Like [`Net::accept_tcp`], but also accepts a carrier, which it hands to the endpoint. It then returns none.
pub async fn accept_tcp(net: &Net, stream: TcpStream) -> io::Result<Option<(PeerName, MemberStream)>> {
    net.accept_any(stream).await
}

/// Whether this peer sends datagrams.
pub fn uses_udp(net: &Net) -> bool {
    net.shared.socket.proxies().is_none()
}

/// The carrier of the link to a member, if it has one.
pub fn far_end(net: &Net, peer: &PeerName) -> Option<FarEnd> {
    net.shared.socket.far_end(net.shared.pool.link(peer)?.connection.remote_address())
}

/// What to dial for an address. Without UDP, a name is resolved only when it is dialled, because perhaps only the proxy can.
pub async fn lookup(uses_udp: bool, address: &Address) -> io::Result<Vec<SocketAddr>> {
    if uses_udp { starling_os::network::lookup(address).await } else { Ok(vec![unresolved(address)]) }
}

fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes)
        .map_err(|_| io::Error::other("the operating system provides no random numbers"))?;
    Ok(bytes)
}
