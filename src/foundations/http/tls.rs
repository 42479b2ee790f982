//! Loads the certificates that a client trusts.

use std::path::Path;
use std::sync::Arc;

use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::Error;

/// Trusts the certificates in the PEM file `ca`, or else the system's, which `SSL_CERT_FILE` and `SSL_CERT_DIR` replace.
/// This reads files, so it is called only for a connection that needs it.
pub(crate) fn trusting(ca: Option<&Path>) -> Result<Arc<ClientConfig>, Error> {
    // A certificate that cannot be parsed is no reason to ignore the others.
    let (certificates, if_none): (Vec<_>, _) = match ca {
        Some(file) => {
            let pem = std::fs::read(file)
                .map(starling_base::decode::normalize)
                .map_err(|e| Error::Setup(format!("cannot read {}: {e}", file.display())))?;
            let read = CertificateDer::pem_slice_iter(&pem);
            (read.filter_map(Result::ok).collect(), format!("{} contains no certificate", file.display()))
        }
        // The keychain of macOS would need Apple's SDK to build.
        #[cfg(not(target_os = "linux"))]
        None => {
            let file = std::env::var_os("SSL_CERT_FILE").unwrap_or_else(|| "/etc/ssl/cert.pem".into());
            return trusting(Some(Path::new(&file)));
        }
        #[cfg(target_os = "linux")]
        None => {
            let found = rustls_native_certs::load_native_certs();
            let cause = found.errors.first().map(|e| format!(" ({e})")).unwrap_or_default();
            let hint = "install ca-certificates, or set SSL_CERT_FILE";
            (found.certs, format!("this system has no trusted certificates{cause}: {hint}"))
        }
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(Error::Setup(if_none));
    }
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|e| Error::Setup(e.to_string()))?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()))
}
