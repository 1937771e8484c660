//! TLS configuration of the client: trusted root certificates, and the classification of handshake errors.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{CertificateError, ClientConfig, RootCertStore};

/// The TLS client configuration could not be built.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TlsClientConfigError {
    /// Error: the CA certificate file is unreadable or contains no valid certificate.
    #[error("{}: {detail}", path.display())]
    #[diagnostic(
        code(client_ca_file),
        help("The CA file must be a readable regular file with at least one certificate in PEM format.")
    )]
    CaFile {
        /// Path of the CA file.
        path: PathBuf,
        /// Explanation of why the CA file could not be loaded.
        detail: String,
    },
    /// Error: rustls rejected the TLS client configuration.
    #[error("cannot configure TLS: {0}")]
    #[diagnostic(code(client_tls_config))]
    Config(#[from] rustls::Error),
}

/// Cause of a failed TLS handshake with the broker.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TlsError {
    /// Error: the trusted root certificates could not be loaded.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Trust(#[from] TlsClientConfigError),
    /// Error: the broker's TLS certificate was not issued by a trusted certificate authority.
    #[error("the broker's certificate has an unknown issuer")]
    #[diagnostic(code(tls_unknown_issuer), help("Pass the issuer's certificate with `--ca FILE`."))]
    UnknownIssuer,
    /// Error: the broker's certificate names a trusted issuer but was signed with another key. This can happen when the
    /// system trusts an unrelated self-signed certificate for `localhost`.
    #[error("the broker's certificate was not signed by the trusted issuer of that name")]
    #[diagnostic(code(tls_bad_signature), help("Pass the actual issuer's certificate with `--ca FILE`."))]
    BadSignature,
    /// The broker's certificate is a CA certificate, which `openssl req -x509` generates by default.
    #[error("the broker's certificate is a CA certificate (CA:TRUE)")]
    #[diagnostic(
        code(tls_ca_as_server_certificate),
        help(
            "Generate the certificate with `-addext basicConstraints=critical,CA:FALSE -addext \
             subjectAltName=DNS:HOST`."
        )
    )]
    CaCertificate,
    /// Error: the server answered the TLS handshake with something other than TLS.
    #[error("the server does not speak TLS")]
    #[diagnostic(code(server_not_tls), help("Connect with ws:// or http://."))]
    NotTls,
    /// Error: the TLS handshake failed for a reason without its own variant. Holds the message from rustls.
    #[error("{0}")]
    #[diagnostic(code(tls_handshake_failed))]
    Other(String),
}

impl From<&rustls::Error> for TlsError {
    fn from(error: &rustls::Error) -> Self {
        use rustls::Error::{InvalidCertificate, InvalidMessage};
        match error {
            InvalidCertificate(CertificateError::UnknownIssuer) => Self::UnknownIssuer,
            InvalidCertificate(
                CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => Self::BadSignature,
            // rustls has no variant for webpki's `CaUsedAsEndEntity` error, so detect it in the debug output.
            InvalidCertificate(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => Self::CaCertificate,
            InvalidMessage(_) => Self::NotTls,
            other => Self::Other(other.to_string()),
        }
    }
}

/// Root certificates for TLS: those of the system, plus an optional CA file. Loaded once, on first use; clones share
/// the result.
#[derive(Debug, Clone, Default)]
pub struct TlsTrustStore(Arc<LazyTlsClientConfig>);

#[derive(Debug, Default)]
struct LazyTlsClientConfig {
    ca: Option<PathBuf>,
    config: OnceLock<Arc<ClientConfig>>,
}

impl TlsTrustStore {
    /// Creates a trust store that also trusts the certificates in the PEM file `ca`.
    #[must_use]
    pub fn with_ca_file(ca: &Path) -> Self {
        Self(Arc::new(LazyTlsClientConfig { ca: Some(ca.to_owned()), config: OnceLock::new() }))
    }

    /// Loads the certificates now rather than on the first connection.
    ///
    /// # Errors
    /// [`TlsClientConfigError`] if the CA file is unreadable or contains no certificate.
    pub fn load(&self) -> Result<(), TlsClientConfigError> {
        self.config().map(drop)
    }

    pub(crate) fn config(&self) -> Result<Arc<ClientConfig>, TlsClientConfigError> {
        if let Some(config) = self.0.config.get() {
            return Ok(Arc::clone(config));
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if let Some(path) = &self.0.ca {
            add_ca_file(&mut roots, path)?;
        }
        let config = client_config(roots)?;
        Ok(Arc::clone(self.0.config.get_or_init(|| Arc::new(config))))
    }
}

/// Builds a rustls configuration for HTTP/1.1 that trusts `roots`.
pub(crate) fn client_config(roots: RootCertStore) -> Result<ClientConfig, TlsClientConfigError> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Adds the certificates in the PEM file `path` to `roots`.
pub(crate) fn add_ca_file(roots: &mut RootCertStore, path: &Path) -> Result<(), TlsClientConfigError> {
    add_pem_file(roots, path)
        .map_err(|error| TlsClientConfigError::CaFile { path: path.to_owned(), detail: error.to_string() })
}

fn add_pem_file(roots: &mut RootCertStore, path: &Path) -> Result<(), Box<dyn std::error::Error>> {
    // Accept only a regular file as the CA file, because reading a pipe or a device could block forever.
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
