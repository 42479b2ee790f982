//! Decides which servers the client accepts as peers, and which certificate it shows them.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use starling_model::access::KEY_HOLDER_NAME;

use crate::expected::ExpectedPeer;

/// A server counts as a peer when the mesh's root signed its certificate, whatever address it is
/// reached at: peers move, and the root signs nothing but members.
#[derive(Debug)]
struct MeshVerifier {
    /// None accepts any server.
    roots: Option<RootCertStore>,
    expected: ExpectedPeer,
    provider: Arc<CryptoProvider>,
}

pub type Shown = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// What a member shows as a client: the first certificate of its file names it. None where it cannot be read, as by others
/// than its own user; and none where its time is over, which the other side would only say after the request was sent.
pub fn certificate(identity: &std::path::Path) -> Option<Shown> {
    let first = CertificateDer::pem_file_iter(identity.join("peer.pem")).ok()?.next()?.ok()?;
    let (_, read) = x509_parser::parse_x509_certificate(&first).ok()?;
    if !read.validity().is_valid() {
        return None;
    }
    let key = PrivateKeyDer::try_from(std::fs::read(identity.join("peer.key")).ok()?).ok()?;
    Some((vec![first], key))
}

/// Trusts the roots in `pem`.
pub fn config(
    pem: &[u8],
    expected: ExpectedPeer,
    shown: Option<Shown>,
) -> Result<rustls::ClientConfig, String> {
    build(Some(roots(pem)?), expected, shown)
}

fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots.add(certificate.map_err(|e| e.to_string())?).map_err(|e| e.to_string())?;
    }
    if roots.is_empty() {
        return Err("it contains no certificate".into());
    }
    Ok(roots)
}

/// Accepts any server. It is only for asking a server which root it claims.
pub fn unverified() -> Result<rustls::ClientConfig, String> {
    build(None, ExpectedPeer::default(), None)
}

fn build(
    roots: Option<RootCertStore>,
    expected: ExpectedPeer,
    shown: Option<Shown>,
) -> Result<rustls::ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = MeshVerifier { roots, expected, provider: provider.clone() };
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| e.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match shown {
        None => Ok(config.with_no_client_auth()),
        Some((chain, key)) => config.with_client_auth_cert(chain, key).map_err(|e| e.to_string()),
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
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let parsed = rustls::server::ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            algorithms,
        )?;
        let holders = ServerName::try_from(KEY_HOLDER_NAME).expect("a constant DNS name");
        let holds_ca_key = rustls::client::verify_server_name(&parsed, &holders).is_ok();
        let (_, read) = x509_parser::parse_x509_certificate(end_entity)
            .map_err(|_| rustls::CertificateError::BadEncoding)?;
        let key = data_encoding::HEXLOWER.encode(&read.public_key().subject_public_key.data);
        self.expected.check(&key, holds_ca_key).map_err(rustls::Error::General)?;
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

#[cfg(test)]
mod tests {
    use super::*;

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
