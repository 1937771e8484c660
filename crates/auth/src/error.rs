//! Errors from loading and saving the policy and key files.

use std::path::{Path, PathBuf};

use crate::api_key::is_api_key;

/// Error from loading or saving a policy file or key file. Messages never include secrets.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum AuthError {
    /// Reading or writing a policy or key file failed.
    #[error("{path}: {source}", path = path.display())]
    #[diagnostic(
        code(auth_file_io),
        help("Check that the file exists and that the broker's user has permission to access it.")
    )]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The key file was replaced, but syncing its directory failed, so the change may not survive a power loss.
    #[error("{path} was replaced, but syncing its directory failed: {source}", path = path.display())]
    #[diagnostic(
        code(key_file_not_synced),
        help(
            "The change may be undone by a power loss. Check the contents with `keys list`, and send SIGHUP to \
             a running broker."
        )
    )]
    Unsynced {
        /// Path of the key file.
        path: PathBuf,
        /// Error from syncing the directory.
        source: std::io::Error,
    },
    /// A policy or key file has invalid contents.
    #[error("{path}: {detail}", path = path.display())]
    #[diagnostic(code(auth_file_invalid), help("See docs/reference/policy-file.md for the format."))]
    InvalidFile {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem, with secrets redacted.
        detail: String,
    },
    /// A credential verification thread could not be spawned.
    #[error("cannot spawn a credential verification thread: {0}")]
    #[diagnostic(code(auth_thread_spawn), help("Raise the limit on processes (`ulimit -u`)."))]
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
