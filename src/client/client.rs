//! The API's client: it asks one peer over a Unix socket, loopback TCP or TLS.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde::de::DeserializeOwned;
use starling_base::address::Address;
use starling_data::Remote;
use starling_http::{Method, Proxies, Request, Server, header};
use starling_model::config::API_PORT;

use super::documents::{ErrorBody, ErrorDocument};

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Above what a peer gives itself for an ordinary request.
const ANSWER_WITHIN: Duration = Duration::from_secs(40);
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Where a peer's API is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A socket of this machine.
    Unix(PathBuf),
    /// Plain TCP, loopback only, since the token would travel in the clear.
    Plain(String, u16),
    /// TLS.
    Tls(String, u16),
}

impl FromStr for Target {
    type Err = String;
    /// `unix:/path`, `/path`, `http://host:port`, `https://host:port`, `host:port`. The port may be left out.
    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:").or_else(|| text.starts_with('/').then_some(text)) {
            return Ok(Self::Unix(path.trim_start_matches("//").into()));
        }
        let (scheme, rest) = text.split_once("://").map_or((None, text), |(s, rest)| (Some(s), rest));
        let address = rest.trim_end_matches('/');
        let wrong =
            || format!("{text:?} is not unix:/path, http://HOST:PORT, https://HOST:PORT or HOST:PORT");
        let address = address.parse::<Address>().map_err(|_| wrong())?;
        let (host, port, loopback) =
            (address.host(), address.port().unwrap_or(API_PORT), address.is_loopback());
        match scheme {
            Some("http") | None if loopback => Ok(Self::Plain(host.into(), port)),
            Some("http") => Err(format!(
                "{host} is not this machine: use https://{address}, or the token would be readable on the way"
            )),
            Some("https") | None => Ok(Self::Tls(host.into(), port)),
            Some(_) => Err(wrong()),
        }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Plain(host, port) if host.contains(':') => write!(f, "http://[{host}]:{port}"),
            Self::Tls(host, port) if host.contains(':') => write!(f, "https://[{host}]:{port}"),
            Self::Plain(host, port) => write!(f, "http://{host}:{port}"),
            Self::Tls(host, port) => write!(f, "https://{host}:{port}"),
        }
    }
}

/// Why a request has no good answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientFailure {
    /// No connection: nothing was asked, nothing changed.
    #[error("no peer answers at {0}: {1}")]
    Unreachable(Target, String),
    /// Somebody listens there, and is no peer of the mesh whose certificate was given, or does not speak TLS: nothing was
    /// asked, nothing changed.
    #[error("{0} does not prove to be a peer of the mesh whose certificate was given: {1}")]
    Untrusted(Target, String),
    /// The peer said no.
    #[error("{}", .1.message)]
    Api(u16, ErrorBody),
    /// The connection broke or the time was up after the request was sent: the outcome is unknown.
    #[error("the answer of {0} did not come: {1}; the outcome is unknown")]
    Broken(Target, String),
    /// Not this API, or another version of it.
    #[error("{0} gave an answer that is not understood: {1}")]
    Protocol(Target, String),
    /// The client itself is set up wrongly.
    #[error("{0}")]
    Setup(String),
}

/// A body to send, with its media type.
pub type Payload = Option<(&'static str, Vec<u8>)>;

/// Asks one peer.
#[derive(Clone)]
pub struct Client {
    target: Target,
    token: Option<String>,
    http: starling_http::Client,
}

/// A response whose body is still to be read. Dropping it early closes its connection.
pub struct Answer {
    target: Target,
    response: starling_http::Response,
}

impl Answer {
    /// The next bytes; none at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, ClientFailure> {
        self.response.chunk().await.map_err(|e| failure(&self.target, e))
    }

    async fn all(self) -> Result<Vec<u8>, ClientFailure> {
        self.response.bytes(ANSWER_BYTES_MAX, ANSWER_WITHIN).await.map_err(|e| failure(&self.target, e))
    }
}

fn failure(target: &Target, error: starling_http::Error) -> ClientFailure {
    use starling_http::Error;
    let (target, text) = (target.clone(), error.to_string());
    match error {
        Error::Setup(_) => ClientFailure::Setup(text),
        Error::NotSent(_) => ClientFailure::Unreachable(target, text),
        Error::Untrusted(_) => ClientFailure::Untrusted(target, text),
        Error::Unknown(_) => ClientFailure::Broken(target, text),
        Error::TooLarge(_) => ClientFailure::Protocol(target, text),
    }
}

impl Client {
    /// A client of this target. `ca` is the mesh's certificate (PEM), which TLS needs.
    pub fn new(
        target: Target,
        token: Option<String>,
        ca: Option<&std::path::Path>,
    ) -> Result<Self, ClientFailure> {
        Self::with_identity(target, token, ca, None)
    }

    /// The same; over TLS it shows the certificate of this member (the folder `identity` of its state), where that can be
    /// read and no token is given.
    pub fn with_identity(
        target: Target,
        token: Option<String>,
        ca: Option<&std::path::Path>,
        identity: Option<&std::path::Path>,
    ) -> Result<Self, ClientFailure> {
        let shown = identity.filter(|_| token.is_none()).and_then(certificate);
        // Only TLS may pass a proxy, which could otherwise read the token.
        let (server, proxies) = match (&target, ca) {
            (Target::Unix(path), _) => (Server::Unix(path.clone()), Proxies::default()),
            (Target::Plain(host, port), _) => (Server::Plain(host.clone(), *port), Proxies::default()),
            (Target::Tls(host, port), Some(path)) => {
                (Server::Tls(host.clone(), *port, Arc::new(tls_config(path, shown)?)), Proxies::from_env())
            }
            (Target::Tls(..), None) => {
                let text = "TLS needs the mesh's certificate: copy identity/ca.pem from a peer's state folder and give --ca FILE";
                return Err(ClientFailure::Setup(text.into()));
            }
        };
        let http = starling_http::Client::new(server, proxies).open_within(CONNECT_WITHIN);
        Ok(Self { target, token, http })
    }

    /// Whom it asks.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// The trees that the peer serves under the path `prefix`, for uploads and downloads.
    pub fn trees(&self, prefix: &str) -> starling_data::Result<Remote> {
        let client = self.clone();
        let connect = move || {
            let client = client.clone();
            async move {
                client.http.connect().await.map_err(|e| std::io::Error::other(failure(&client.target, e)))
            }
        };
        let remote = Remote::new(connect).prefix(prefix);
        match &self.token {
            Some(token) => remote.token(token),
            None => Ok(remote),
        }
    }

    /// Sends a request and reads the answer's head within `within`; an error of the API is one here.
    pub async fn open(
        &self,
        method: Method,
        path: &str,
        payload: Payload,
        extra: &[(&'static str, String)],
        within: Duration,
    ) -> Result<Answer, ClientFailure> {
        let mut builder = Request::builder().method(method).uri(path).header(header::HOST, "starling");
        if let Some(token) = &self.token {
            builder = builder.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        for (name, value) in extra {
            builder = builder.header(*name, value);
        }
        let body = payload.map(|(kind, bytes)| {
            builder
                .headers_mut()
                .map(|h| h.insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind)));
            Bytes::from(bytes)
        });
        let request =
            builder.body(body.unwrap_or_default()).map_err(|e| ClientFailure::Setup(e.to_string()))?;
        let response = self.http.send(request, within).await.map_err(|e| failure(&self.target, e))?;
        let answer = Answer { target: self.target.clone(), response };
        let status = answer.response.status();
        if status.is_success() {
            return Ok(answer);
        }
        let bytes = answer.all().await?;
        match serde_json::from_slice::<ErrorDocument>(&bytes) {
            Ok(document) => Err(ClientFailure::Api(status.as_u16(), document.error)),
            Err(_) => Err(ClientFailure::Protocol(self.target.clone(), format!("status {status}"))),
        }
    }

    /// A request whose answer is one JSON document.
    pub async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        payload: Payload,
        extra: &[(&'static str, String)],
        within: Duration,
    ) -> Result<T, ClientFailure> {
        let bytes = self.open(method, path, payload, extra, within).await?.all().await?;
        serde_json::from_slice(&bytes)
            .map_err(|e| ClientFailure::Protocol(self.target.clone(), e.to_string()))
    }

    /// `GET` of a document.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientFailure> {
        self.json(Method::GET, path, None, &[], ANSWER_WITHIN).await
    }

    /// `GET` of a text.
    pub async fn text(&self, path: &str) -> Result<String, ClientFailure> {
        let bytes = self.open(Method::GET, path, None, &[], ANSWER_WITHIN).await?.all().await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// `POST` or `DELETE` for a document.
    pub async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        payload: Payload,
    ) -> Result<T, ClientFailure> {
        self.json(method, path, payload, &[], ANSWER_WITHIN).await
    }
}

/// A server counts as a peer when the mesh's root signed its certificate, whatever address it is
/// reached at: peers move, and the root signs nothing but members.
#[derive(Debug)]
struct MeshVerifier {
    roots: RootCertStore,
    provider: Arc<CryptoProvider>,
}

type Shown = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// What a member shows as a client: the first certificate of its file names it. None where it cannot be read, as by others
/// than its own user; and none where its time is over, which the other side would only say after the request was sent.
fn certificate(identity: &std::path::Path) -> Option<Shown> {
    let first = CertificateDer::pem_file_iter(identity.join("peer.pem")).ok()?.next()?.ok()?;
    let (_, read) = x509_parser::parse_x509_certificate(&first).ok()?;
    if !read.validity().is_valid() {
        return None;
    }
    let key = PrivateKeyDer::try_from(std::fs::read(identity.join("peer.key")).ok()?).ok()?;
    Some((vec![first], key))
}

fn tls_config(ca: &std::path::Path, shown: Option<Shown>) -> Result<rustls::ClientConfig, ClientFailure> {
    let setup = |e: String| ClientFailure::Setup(format!("{}: {e}", ca.display()));
    let mut roots = RootCertStore::empty();
    let certificate = CertificateDer::from_pem_file(ca).map_err(|e| setup(e.to_string()))?;
    roots.add(certificate).map_err(|e| setup(e.to_string()))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = MeshVerifier { roots, provider: provider.clone() };
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| setup(e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match shown {
        None => Ok(config.with_no_client_auth()),
        Some((chain, key)) => config.with_client_auth_cert(chain, key).map_err(|e| setup(e.to_string())),
    }
}

impl ServerCertVerifier for MeshVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = rustls::server::ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is spoken".into()))
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Escapes a query value.
pub fn escape(text: &str) -> String {
    escape_bytes(text.as_bytes())
}

/// Escapes a query value that need not be UTF-8.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let keep = |b: u8| b.is_ascii_alphanumeric() || b"-._~".contains(&b);
    bytes.iter().map(|&b| if keep(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_read() {
        for (text, want) in [
            ("unix:/a/b.sock", "unix:/a/b.sock"),
            ("/a/b.sock", "unix:/a/b.sock"),
            ("127.0.0.1:80", "http://127.0.0.1:80"),
            ("[::1]:80", "http://[::1]:80"),
            ("::1", "http://[::1]:7421"),
            ("host", "https://host:7421"),
            ("http://localhost:8/", "http://localhost:8"),
            ("10.0.0.1:80", "https://10.0.0.1:80"),
            ("https://eu.example:443", "https://eu.example:443"),
        ] {
            assert_eq!(text.parse::<Target>().expect(text).to_string(), want);
        }
        for bad in ["", "host:x", "ftp://h:1", "http://10.0.0.1:80", "https://h/x:1", ":80"] {
            assert!(bad.parse::<Target>().is_err(), "{bad}");
        }
    }
    #[test]
    fn a_certificate_whose_time_is_over_is_not_shown() {
        let dir = tempfile::tempdir().expect("dir");
        let key = rcgen::KeyPair::generate().expect("a key");
        std::fs::write(dir.path().join("peer.key"), key.serialize_der()).expect("written");
        for (until, shown) in [(2000, false), (4000, true)] {
            let mut params = rcgen::CertificateParams::default();
            (params.not_before, params.not_after) =
                (rcgen::date_time_ymd(1999, 1, 1), rcgen::date_time_ymd(until, 1, 1));
            let text = params.self_signed(&key).expect("signed").pem();
            std::fs::write(dir.path().join("peer.pem"), text).expect("written");
            assert_eq!(certificate(dir.path()).is_some(), shown, "until {until}");
        }
    }
}
