//! TLS over TCP between members, for bulk data and inference requests, which must stay off the QUIC links.
//!
//! As on QUIC, the server shows strangers only its nameless certificate. After the handshake the
//! client sends its store id. If the server admits it, the server sends its own store id, its named
//! certificate and a signature over this TLS session, so the client knows which member it reached.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ConnectionCommon;
use rustls_pki_types::{CertificateDer, ServerName};
use starling_base::{PeerName, StoreId};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{Net, certs, tls};

const ALPN: &[u8] = b"starling-data/1";
/// Marks a connection that carries requests for inference services.
const SERVICES_ALPN: &[u8] = b"starling-services/1";
/// Keeps this signature from being valid anywhere else.
const CONTEXT: &str = "data";
const SIGNATURE_BYTES: usize = 64;
/// Without a buffer, rustls makes a system call for every 4 KiB.
const READ_BUFFER_BYTES: usize = 128 << 10;

/// A TCP connection whose other end is a proven member.
pub type MemberStream = TlsStream<BufReader<TcpStream>>;

fn refused(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.to_string())
}

/// A value that both ends of one TLS session, and nobody else, can compute.
fn binding<D>(session: &ConnectionCommon<D>) -> io::Result<[u8; 32]> {
    if !matches!(session.alpn_protocol(), Some(ALPN | SERVICES_ALPN)) {
        return Err(refused("the other side is not a peer's data service"));
    }
    session.export_keying_material([0; 32], b"EXPORTER-starling-data", None).map_err(refused)
}

/// Whether the other end made this connection with [`Net::connect_tcp_for_services`].
pub fn carries_services(stream: &MemberStream) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(SERVICES_ALPN)
}

impl Net {
    /// Whether a name is on the current member list.
    pub fn is_member(&self, peer: &PeerName) -> bool {
        self.shared.pool.members().contains(peer)
    }

    /// Where a member is reached, best first.
    pub fn addresses(&self, peer: &PeerName) -> Vec<SocketAddr> {
        self.shared.directory.addresses(peer)
    }

    /// Authenticates an incoming connection, and returns the member that made it.
    pub async fn accept_tcp(&self, stream: TcpStream) -> io::Result<(PeerName, MemberStream)> {
        self.in_time(async {
            let identity = self.identity();
            let mut config = tls::server_for_members(identity).map_err(refused)?;
            config.alpn_protocols = vec![ALPN.to_vec(), SERVICES_ALPN.to_vec()];
            stream.set_nodelay(true)?;
            let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
            let session = stream.get_ref().1;
            let binding = binding(session)?;
            let certificate = session.peer_certificates().and_then(<[_]>::first);
            let proven =
                identity.prove(certificate.ok_or_else(|| refused("no certificate"))?).map_err(refused)?;
            let mut store = StoreId::default();
            stream.read_exact(&mut store.0).await?;
            self.admit(&proven, &store)?;
            let named = identity.issued().named;
            let length = u16::try_from(named.len()).map_err(refused)?.to_be_bytes();
            let signature = identity.sign_bytes(CONTEXT, &binding);
            stream
                .write_all(&[&self.shared.config.store.0[..], &signature, &length, &named].concat())
                .await?;
            stream.flush().await?;
            Ok((proven.name, stream.into()))
        })
        .await
    }

    /// Connects to a member. All of its addresses are tried at once, because a firewall that drops
    /// packets gives no answer to wait for.
    pub async fn connect_tcp(&self, peer: &PeerName) -> io::Result<MemberStream> {
        self.connect_tcp_with(peer, ALPN).await
    }

    /// Like [`Self::connect_tcp`], but the connection goes to the member's ingress and not to its data service.
    pub async fn connect_tcp_for_services(&self, peer: &PeerName) -> io::Result<MemberStream> {
        self.connect_tcp_with(peer, SERVICES_ALPN).await
    }

    async fn connect_tcp_with(&self, peer: &PeerName, alpn: &'static [u8]) -> io::Result<MemberStream> {
        let mut tries = JoinSet::new();
        for address in self.addresses(peer).into_iter().filter(|_| !self.shared.pool.blocked(peer)) {
            let (net, peer) = (self.clone(), peer.clone());
            tries.spawn(async move { net.in_time(net.connect_at(&peer, address, alpn)).await });
        }
        let mut failure = io::Error::other("no address is known");
        while let Some(tried) = tries.join_next().await {
            match tried? {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn connect_at(
        &self,
        peer: &PeerName,
        address: SocketAddr,
        alpn: &[u8],
    ) -> io::Result<MemberStream> {
        let mut config = tls::client_for_members(self.identity()).map_err(refused)?;
        config.alpn_protocols = vec![alpn.to_vec()];
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let host = ServerName::try_from(certs::DNS_NAME).map_err(refused)?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(host, stream).await?;
        let binding = binding(stream.get_ref().1)?;
        stream.write_all(&self.shared.config.store.0).await?;
        stream.flush().await?;
        let (mut store, mut signature) = (StoreId::default(), [0; SIGNATURE_BYTES]);
        stream.read_exact(&mut store.0).await.map_err(|_| refused("it does not admit this peer"))?;
        stream.read_exact(&mut signature).await?;
        let mut named = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut named).await?;
        let proven = self.identity().prove(&CertificateDer::from(named)).map_err(refused)?;
        if proven.name != *peer || !proven.key.verify_bytes(CONTEXT, &binding, &signature) {
            return Err(refused(format!("another peer answers at {address}")));
        }
        self.admit(&proven, &store)?;
        Ok(stream.into())
    }

    fn admit(&self, proven: &certs::Proven, store: &StoreId) -> io::Result<()> {
        let peer = &proven.name;
        self.shared.check_key(peer, &proven.key).map_err(refused)?;
        if !self.is_member(peer) || self.shared.pool.blocked(peer) {
            return Err(refused(format!("{peer} is not a member")));
        }
        self.shared.admission.admitted(peer, store).map_err(refused)
    }

    async fn in_time<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let limit = self.shared.config.hello_timeout;
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {limit}"));
        tokio::time::timeout(limit.to_std(), work).await.map_err(late)?
    }
}
