//! Reads certificates and keys from PEM files.

use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::{InconsistentKeys, RootCertStore};

/// Failure to build a TLS configuration.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TlsConfigError {
    /// Error: a PEM file for TLS is unreadable or does not contain the expected certificates, key or revocation lists.
    #[error("{path}: {problem}", path = path.display())]
    #[diagnostic(forward(problem))]
    File {
        /// Path of the PEM file.
        path: PathBuf,
        /// Reason why the PEM file is unusable.
        problem: PemFileError,
    },
    /// Error: the server's TLS certificate and private key cannot be used together.
    #[error("{cert} with {key}: {problem}", cert = cert.display(), key = key.display())]
    #[diagnostic(forward(problem))]
    Pair {
        /// Path of the certificate chain.
        cert: PathBuf,
        /// Path of the private key.
        key: PathBuf,
        /// Reason why rustls rejected the certificate and private key.
        problem: KeyPairError,
    },
    /// Error: rustls rejected the TLS configuration for outgoing connections.
    #[error("cannot configure the TLS client: {0}")]
    #[diagnostic(code(tls_client_config))]
    Client(Box<rustls::Error>),
}

/// A defect in a PEM file of certificates, private keys or revocation lists.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum PemFileError {
    /// Error: the PEM file cannot be read.
    #[error("{0}")]
    #[diagnostic(code(tls_file_unreadable), help("Check that the path is a regular file that this user can read."))]
    Io(io::Error),
    /// Error: the path of the PEM file refers to a directory, FIFO or device instead of a regular file.
    #[error("not a regular file")]
    #[diagnostic(code(tls_file_unreadable), help("Check that the path is a regular file that this user can read."))]
    NotRegularFile,
    /// Error: the PEM file is truncated, because one of its sections has no `END` line.
    #[error("truncated PEM: missing END line")]
    #[diagnostic(code(tls_invalid_pem), help("The file is corrupt or not in PEM format. Export it again as PEM."))]
    Truncated,
    /// Error: the PEM file has invalid syntax. Holds a description of the problem.
    #[error("invalid PEM: {0}")]
    #[diagnostic(code(tls_invalid_pem), help("The file is corrupt or not in PEM format. Export it again as PEM."))]
    InvalidPem(String),
    /// Error: the PEM file has no `CERTIFICATE` section.
    #[error("no certificate found")]
    #[diagnostic(code(tls_no_certificate), help("The file must contain at least one certificate in PEM format."))]
    NoCertificate,
    /// Error: a certificate in the PEM file cannot be parsed. Holds its position in the file, starting at 1.
    #[error("certificate {0} is corrupt")]
    #[diagnostic(code(tls_corrupt_certificate), help("Replace the certificate with a valid X.509 certificate."))]
    CorruptCertificate(usize),
    /// Error: the PEM file has no private key section.
    #[error("no private key found")]
    #[diagnostic(code(tls_no_private_key), help("The file must contain a private key in PEM format."))]
    NoPrivateKey,
    /// Error: the private key in the PEM file is protected by a password, which is not supported.
    #[error("the private key is encrypted")]
    #[diagnostic(code(tls_key_encrypted), help("Decrypt the key with `openssl pkey -in FILE -out NEW`."))]
    EncryptedKey,
    /// Error: a certificate revocation list in the PEM file is unusable. Holds the parser's error.
    #[error("invalid certificate revocation list: {0}")]
    #[diagnostic(
        code(tls_invalid_crl),
        help("Use a complete version 2 CRL. `openssl ca` writes one if its configuration sets `crlnumber`.")
    )]
    InvalidCrl(String),
    /// Error: the PEM file has several certificate revocation lists from the same issuer.
    #[error("two certificate revocation lists from one CA")]
    #[diagnostic(code(tls_duplicate_crl), help("Keep only the latest CRL of each CA."))]
    DuplicateCrl,
}

/// Reason why a server certificate and private key cannot be used together.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum KeyPairError {
    /// Error: the TLS private key does not match the server certificate.
    #[error("the private key does not match the certificate")]
    #[diagnostic(
        code(tls_key_mismatch),
        help("Use the key of the server's certificate, and put that certificate first in the chain.")
    )]
    Mismatch,
    /// Error: the first certificate of the server's chain is not a valid end-entity certificate.
    #[error("the first certificate is corrupt or not X.509 version 3")]
    #[diagnostic(
        code(tls_invalid_server_certificate),
        help("Issue the certificate with a subjectAltName extension, which makes it version 3.")
    )]
    InvalidCertificate,
    /// Error: the TLS private key is corrupt or of an unsupported type.
    #[error("the private key is corrupt or of an unsupported type")]
    #[diagnostic(
        code(tls_unsupported_key),
        help("Use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519.")
    )]
    UnsupportedKey,
    /// Error: rustls rejected the server certificate and private key for a reason that has no more specific variant.
    #[error("{0}")]
    #[diagnostic(code(tls_server_config))]
    Other(Box<rustls::Error>),
}

impl From<rustls::Error> for KeyPairError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => Self::Mismatch,
            rustls::Error::InvalidCertificate(_) => Self::InvalidCertificate,
            rustls::Error::General(_) => Self::UnsupportedKey,
            error => Self::Other(Box::new(error)),
        }
    }
}

impl From<pem::Error> for PemFileError {
    fn from(error: pem::Error) -> Self {
        match error {
            pem::Error::MissingSectionEnd { .. } => Self::Truncated,
            pem::Error::IllegalSectionStart { .. } => Self::InvalidPem("malformed BEGIN line".to_owned()),
            error => Self::InvalidPem(error.to_string()),
        }
    }
}

impl PemFileError {
    /// Converts the error into a [`TlsConfigError`] that names the PEM file at `path`.
    #[must_use]
    pub fn at(self, path: &Path) -> TlsConfigError {
        TlsConfigError::File { path: path.to_owned(), problem: self }
    }
}

/// Reads a PEM file, stripping a UTF-8 byte order mark.
///
/// # Errors
/// If `path` is unreadable or not a regular file.
pub fn read_pem_file(path: &Path) -> Result<Vec<u8>, TlsConfigError> {
    // Accept only regular files: reading a FIFO would block every certificate reload, and a device may never reach EOF.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(PemFileError::NotRegularFile.at(path));
    }
    let text = std::fs::read(path).map_err(|error| PemFileError::Io(error).at(path))?;
    Ok(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text).to_vec())
}

/// Reads all certificates in a PEM file.
///
/// # Errors
/// If the file is unreadable, is not valid PEM, or has no certificate.
pub fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    parse_certificates(&read_pem_file(path)?).map_err(|problem| problem.at(path))
}

/// Parses all certificates in PEM text.
///
/// # Errors
/// If the text is not valid PEM or has no certificate.
pub fn parse_certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    let certificates = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()?;
    if certificates.is_empty() { Err(PemFileError::NoCertificate) } else { Ok(certificates) }
}

/// Adds `certificates` to `roots` as trust anchors.
///
/// # Errors
/// [`PemFileError::CorruptCertificate`] for the first certificate that cannot be parsed.
pub fn add_trust_anchors(roots: &mut RootCertStore, certificates: &[CertificateDer<'_>]) -> Result<(), PemFileError> {
    for (index, certificate) in certificates.iter().enumerate() {
        roots.add(certificate.clone()).map_err(|_| PemFileError::CorruptCertificate(index + 1))?;
    }
    Ok(())
}
