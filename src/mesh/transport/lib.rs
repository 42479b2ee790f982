//! Identities, TLS and QUIC: how peers authenticate each other and exchange messages.
//!
//! The crate `peering` uses [`Net`] and the words in [`api`]; [`Identity`] is the peer's name, its key and the
//! mesh's trust root on disk. Everything else in this layer is private to it:
//!
//! - identity: `keys` (signatures), `certs` (the mesh's certificates), `root` (its rotation), `state` (files), `tls`
//! - bytes: `wire` (what travels in the frames of `starling_protocol::codec`)
//! - links: `greet` (the hello), `pool` (one link per peer), `dial`, `handshake`, `link` (queues and writing),
//!   `receive`, `inbox` (bounded way to the runtime)
//! - services on links: `flash`, `relay`, `meter` (RTT, loss, bandwidth), `join` (strangers with a token),
//!   `trust_channel` (renewals and rotations), `upkeep` (what happens by the clock), `counters`
//! - failure detection: `failure` (probes of ring neighbours, and suspicions)
//! - large meshes: `on_demand` (links that come and go with their use), `flood` (a flash over several hops)
//! - end to end through a relay: `envelope` (frames), `relay_tls` and `stream` (requests)
//! - sites without UDP: `carrier` (the same packets over TCP)
//! - bulk data: `tcp` (TLS over TCP between members), `tunnel` (the fallback inside a link)
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod api;
pub mod carrier;
mod certs;
mod counters;
mod dial;
mod envelope;
mod failure;
mod flash;
mod flood;
mod greet;
mod handshake;
pub mod identity;
mod inbox;
mod join;
pub mod keys;
mod link;
mod meter;
mod net;
mod on_demand;
mod pool;
mod receive;
mod refusal;
mod relay;
mod relay_tls;
mod root;
mod shared;
mod state;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod trust_channel;
mod tunnel;
mod upkeep;
mod wire;

pub use api::{Admission, Directory, Incoming, JoinHandler, NetConfig, NetError, RecvStream, SendStream};
pub use failure::Suspects;
pub use identity::{Identity, IdentityError, Issued};
pub use inbox::Arrivals;
pub use join::{join_call, join_call_expecting, join_call_from};
pub use keys::PublicKey;
pub use net::Net;
pub use on_demand::{Routes, Way};
pub use refusal::{OTHER_DISK, PeerRefusal, REFUSES, STARTED_SINCE};
pub use root::{NewRoot, Root};
pub use tcp::{MemberStream, carries_services};
pub use tls::{Expected, client_verifier, server_certificate};
pub use trust_channel::{TRUST_BYTES_MAX, TRUST_HEAD};
pub use tunnel::{SERVICES_HEAD, SERVICES_PRIORITY, TUNNEL_HEAD, Tunnels};
