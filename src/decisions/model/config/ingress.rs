//! The `[ingress]` section: where a peer takes requests for inference services, and its limits on them.

use std::net::SocketAddr;
use std::path::PathBuf;

use starling_base::Bytes;

use super::ListenHosts;
use super::keys::INGRESS;
use super::read::{listen, path, set};
use crate::input::{Field, Fields, Mistakes, words};

const PORT: u16 = 7430;

/// How a peer takes requests for services. docs/reference/config.md has the ranges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressConfig {
    /// Where callers connect. Without it, the peer serves its replicas only to other peers.
    pub listen: Option<SocketAddr>,
    /// The operator's certificate chain, in PEM.
    pub certificate: Option<PathBuf>,
    /// The private key of that certificate, in PEM, unless the certificate's file holds it too.
    pub key: Option<PathBuf>,
    /// The most connections of callers at once.
    pub connections: u32,
    /// The memory for the bodies of all requests that have no response yet.
    pub buffer_bytes: Bytes,
}

impl Default for IngressConfig {
    fn default() -> Self {
        Self {
            listen: None,
            certificate: None,
            key: None,
            connections: 16_384,
            buffer_bytes: Bytes::mib(256),
        }
    }
}

fn size(field: Field, m: &mut Mistakes) -> Option<Bytes> {
    let within =
        |text: &str| text.parse().ok().filter(|size| (Bytes(1 << 10)..=Bytes::gib(64)).contains(size));
    field.read(m, format_args!("{}, from 1KiB to 64GiB", words::SIZE), within)
}

pub(super) fn read(config: &mut IngressConfig, hosts: &mut ListenHosts, mut t: Fields, m: &mut Mistakes) {
    config.listen = t.take("listen", m).and_then(|f| listen(f, PORT, hosts, m));
    config.certificate = t.take("certificate", m).and_then(|f| path(f, m));
    config.key = t.take("key", m).and_then(|f| path(f, m));
    if config.key.is_some() && !t.had("certificate") {
        t.missing(m, "certificate", "must name the certificate that belongs to `key`");
    }
    set(&mut config.connections, t.take("connections", m).and_then(|f| f.whole32(m, 1..=1_000_000)));
    set(&mut config.buffer_bytes, t.take("buffer_bytes", m).and_then(|f| size(f, m)));
    t.finish(m, INGRESS, &[]);
}
