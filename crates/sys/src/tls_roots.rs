//! Trusted root certificates for outgoing TLS connections.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use crate::pem::{TlsConfigError, add_trust_anchors, load_certificates};

/// Loads the system's root certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. Unusable certificates are
/// skipped, so the result may be empty.
#[must_use]
pub fn system_root_certificates() -> Vec<CertificateDer<'static>> {
    let mut found = rustls_native_certs::load_native_certs().certs;
    found.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    found
}

/// Returns the cryptography of all TLS connections.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange; see docs/internals/dependencies.md")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Installs `ring` as the process-wide rustls provider. Libraries that build their own TLS clients panic without one.
pub fn install_crypto_provider() {
    // Ignore the error, which only means that a rustls crypto provider is already installed.
    let _ = crypto_provider().install_default();
}

/// Builds a TLS client configuration that trusts the system roots and the certificates in `ca`.
///
/// # Errors
/// If `ca` is unreadable or contains no valid certificate.
pub fn tls_client_config(ca: Option<&Path>) -> Result<ClientConfig, TlsConfigError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system_root_certificates());
    if let Some(path) = ca {
        add_trust_anchors(&mut roots, &load_certificates(path)?).map_err(|problem| problem.at(path))?;
    }
    let provider = Arc::new(crypto_provider());
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsConfigError::Client(Box::new(error)))?
        .with_root_certificates(roots)
        .with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_file_must_contain_a_certificate() {
        assert!(tls_client_config(None).is_ok());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ca.pem");
        let refused = |expected: &str| {
            let message = tls_client_config(Some(&path)).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains("ca.pem") && message.contains(expected), "{message}");
        };
        refused("No such file");
        std::fs::write(&path, include_str!("../../../tests/fixtures/tls/key.pem")).unwrap();
        refused("no certificate");
        std::fs::write(&path, include_str!("../../../tests/fixtures/tls/cert.pem")).unwrap();
        assert!(tls_client_config(Some(&path)).is_ok());
    }
}
