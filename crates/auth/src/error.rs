//! Errors from loading and saving the policy and key files.

use std::path::{Path, PathBuf};

use crate::api_key::is_api_key;

/// Error from loading or saving a policy file or key file. Messages never include secrets.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// Reading or writing a policy or key file failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The key file was replaced, but syncing its directory failed, so the change may not survive a power loss.
    #[error(
        "{path} is changed, but may be as before after a loss of power: {source}. `keys list` shows what it has; send SIGHUP to a \
         running broker",
        path = path.display()
    )]
    Unsynced {
        /// Path of the key file.
        path: PathBuf,
        /// Error from syncing the directory.
        source: std::io::Error,
    },
    /// A policy or key file has invalid contents.
    #[error("{path}: {detail}", path = path.display())]
    InvalidFile {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem, with secrets redacted.
        detail: String,
    },
    /// A credential verification thread could not be spawned.
    #[error("the threads that check passwords do not start: {0}; raise the limit on processes (`ulimit -u`)")]
    Thread(std::io::Error),
}

impl AuthError {
    pub(super) fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    pub(super) fn invalid_file(path: &Path, detail: impl Into<String>) -> Self {
        Self::InvalidFile { path: path.to_owned(), detail: redact_secrets(&detail.into()) }
    }
}

/// Redacts Argon2 hashes and API keys from a message. Parse errors quote misplaced values, which may be secrets.
fn redact_secrets(detail: &str) -> String {
    let redact = |text: &str| match text.split_once("$argon2") {
        Some((before, _)) => format!("{before}…"),
        None if is_api_key(text) => "…".to_owned(),
        None => text.to_owned(),
    };
    detail.split('"').map(redact).collect::<Vec<_>>().join("\"")
}
