//! Loads the root certificates that the client trusts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

/// The TLS client configuration could not be built.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TrustError {
    /// The CA file is unreadable or contains no valid certificate.
    #[error("{}: {detail}", path.display())]
    #[diagnostic(
        code(client_ca_file),
        help("The CA file must be a readable regular file with at least one certificate in PEM format.")
    )]
    CaFile {
        /// Path of the CA file.
        path: PathBuf,
        /// Reason for the failure.
        detail: String,
    },
    /// rustls rejected the configuration.
    #[error("cannot configure TLS: {0}")]
    #[diagnostic(code(client_tls_config))]
    Config(#[from] rustls::Error),
}

/// Builds a configuration that trusts the system's root certificates and those in the PEM file `ca`.
pub(crate) fn client_config(ca: Option<&Path>) -> Result<ClientConfig, TrustError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(path) = ca {
        add_pem_file(&mut roots, path)
            .map_err(|error| TrustError::CaFile { path: path.to_owned(), detail: error.to_string() })?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth())
}

fn add_pem_file(roots: &mut RootCertStore, path: &Path) -> Result<(), Box<dyn std::error::Error>> {
    // Reading a pipe or a device could block forever.
    if !path.metadata()?.is_file() {
        return Err("not a regular file".into());
    }
    let text = std::fs::read(path)?;
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let certificates = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()?;
    if certificates.is_empty() {
        return Err("no certificate in PEM format".into());
    }
    certificates.into_iter().try_for_each(|certificate| Ok(roots.add(certificate)?))
}
