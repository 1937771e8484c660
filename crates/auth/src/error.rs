//! Why a policy cannot be used.

use std::path::{Path, PathBuf};

use super::keys::is_key;

/// What is wrong with a policy or its files; no message repeats a secret.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// A file cannot be read or written.
    #[error("{path}: {source}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's words.
        source: std::io::Error,
    },
    /// A file was replaced, and that may not last.
    #[error(
        "{path} is changed, but may be as before after a loss of power: {source}. `keys list` shows what it has; send SIGHUP to a \
         running broker",
        path = path.display()
    )]
    Unsynced {
        /// The file.
        path: PathBuf,
        /// The system's words.
        source: std::io::Error,
    },
    /// A file says something that is not understood.
    #[error("{path}: {detail}", path = path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What, and where.
        detail: String,
    },
    /// A thread did not start.
    #[error("the threads that check passwords do not start: {0}; raise the limit on processes (`ulimit -u`)")]
    Thread(std::io::Error),
}

impl AuthError {
    pub(super) fn file(path: &Path, source: std::io::Error) -> Self {
        Self::File { path: path.to_owned(), source }
    }

    pub(super) fn content(path: &Path, detail: impl Into<String>) -> Self {
        Self::Content { path: path.to_owned(), detail: without_secrets(&detail.into()) }
    }
}

/// A message without the hashes of passwords and the keys that it quotes: a value in a wrong place is quoted, whatever it is.
fn without_secrets(detail: &str) -> String {
    let shown = |text: &str| match text.split_once("$argon2") {
        Some((before, _)) => format!("{before}…"),
        None if is_key(text) => "…".to_owned(),
        None => text.to_owned(),
    };
    detail.split('"').map(shown).collect::<Vec<_>>().join("\"")
}
