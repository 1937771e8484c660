//! Reads PEM files.

use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};

/// Why TLS cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or has nothing in it that is wanted.
    #[error("{path}: {detail}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        detail: String,
    },
    /// Certificate and key do not go together, or are of a kind that is not known.
    #[error("{cert} with {key}: {detail}", cert = cert.display(), key = key.display())]
    Pair {
        /// The certificate.
        cert: PathBuf,
        /// The key.
        key: PathBuf,
        /// Why.
        detail: String,
    },
    /// No connection of this host's own can be secured.
    #[error("no TLS client can be made: {0}")]
    Client(String),
}

/// The text of a file, without the mark of its byte order that some editors put before it.
pub fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    // A pipe would be waited for at every reload, and a device has no end.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(wrong(path, "it is not a regular file"));
    }
    let text = std::fs::read(path).map_err(|error| wrong(path, error))?;
    Ok(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text).to_vec())
}

pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(path, &read(path)?)
}

pub fn certificates_in(path: &Path, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    match found {
        Ok(found) if found.is_empty() => Err(wrong(path, "there is no certificate in it; it has to be PEM")),
        found => found.map_err(|error| damaged(path, &error)),
    }
}

pub fn damaged(path: &Path, error: &pem::Error) -> TlsError {
    match error {
        pem::Error::MissingSectionEnd { .. } => wrong(path, "it is cut off: the line with END is missing"),
        pem::Error::IllegalSectionStart { .. } => {
            wrong(path, "it is damaged, or no PEM: a line with BEGIN is not whole")
        }
        _ => wrong(path, format_args!("it is damaged, or no PEM: {error}")),
    }
}

pub fn wrong(path: &Path, detail: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), detail: detail.to_string() }
}
