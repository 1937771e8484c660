//! Reads certificates and keys from PEM files.

use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};

/// Failure to build a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsConfigError {
    /// A PEM file is unreadable or does not contain what is expected.
    #[error("{path}: {detail}", path = path.display())]
    File {
        /// Path of the PEM file.
        path: PathBuf,
        /// Description of the problem.
        detail: String,
    },
    /// The certificate and private key do not match, or use an unsupported algorithm.
    #[error("{cert} with {key}: {detail}", cert = cert.display(), key = key.display())]
    Pair {
        /// Path of the certificate chain.
        cert: PathBuf,
        /// Path of the private key.
        key: PathBuf,
        /// Description of the problem.
        detail: String,
    },
    /// The configuration for outgoing TLS connections cannot be built.
    #[error("no TLS client can be made: {0}")]
    Client(String),
}

/// Reads a PEM file, stripping a UTF-8 byte order mark.
///
/// # Errors
/// If `path` is unreadable or not a regular file.
pub fn read_pem_file(path: &Path) -> Result<Vec<u8>, TlsConfigError> {
    // A FIFO would block every reload, and a device may never reach EOF.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(tls_file_error(path, "it is not a regular file"));
    }
    let text = std::fs::read(path).map_err(|error| tls_file_error(path, error))?;
    Ok(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text).to_vec())
}

pub fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    parse_certificates(path, &read_pem_file(path)?)
}

pub fn parse_certificates(path: &Path, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    match found {
        Ok(found) if found.is_empty() => Err(tls_file_error(path, "there is no certificate in it; it has to be PEM")),
        found => found.map_err(|error| invalid_pem_error(path, &error)),
    }
}

pub fn invalid_pem_error(path: &Path, error: &pem::Error) -> TlsConfigError {
    match error {
        pem::Error::MissingSectionEnd { .. } => tls_file_error(path, "it is cut off: the line with END is missing"),
        pem::Error::IllegalSectionStart { .. } => {
            tls_file_error(path, "it is damaged, or no PEM: a line with BEGIN is not whole")
        }
        _ => tls_file_error(path, format_args!("it is damaged, or no PEM: {error}")),
    }
}

pub fn tls_file_error(path: &Path, detail: impl ToString) -> TlsConfigError {
    TlsConfigError::File { path: path.to_owned(), detail: detail.to_string() }
}
