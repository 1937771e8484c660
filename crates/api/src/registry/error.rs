//! Errors of opening and writing the registry database.

use std::path::PathBuf;

/// Failure to open, read or write the registry.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// An SQLite call failed.
    #[error("cannot {action} of the registry {}: {source}", .path.display())]
    Sql {
        /// The action that failed, as a verb phrase.
        action: &'static str,
        /// Path of the registry database.
        path: PathBuf,
        /// The error that SQLite returned.
        source: rusqlite::Error,
    },
    /// The WAL left by the previous process could not be made durable.
    #[error(transparent)]
    Unsynced(#[from] streamcast_journal::WalSyncError),
    /// The file is not a registry, or has a newer format.
    #[error("{} is not a registry that this program can read: {what}", .path.display())]
    NotARegistry {
        /// Path of the file.
        path: PathBuf,
        /// Description of what the file is instead.
        what: String,
    },
    /// The registry was created by a broker with a different `broker_id`.
    #[error(
        "the registry {} belongs to the broker {recorded:?}, and this one is called {configured:?}; set broker_id to the former, or move the registry away",
        .path.display()
    )]
    BrokerIdMismatch {
        /// Path of the registry database.
        path: PathBuf,
        /// The `broker_id` stored in the registry.
        recorded: String,
        /// The `broker_id` in the configuration.
        configured: String,
    },
    /// A row of the registry cannot be parsed or refers to a missing row.
    #[error("the registry {} is damaged: {what}; restore it from a backup", .path.display())]
    Corrupt {
        /// Path of the registry database.
        path: PathBuf,
        /// Description of the corrupt row.
        what: String,
    },
    /// A stream is declared both in the configuration file and in the registry.
    #[error(
        "stream {name:?} is declared in the configuration and in the registry; rename it in the configuration, or take it out of the registry with `streamcast-uring undeclare`"
    )]
    DuplicateStream {
        /// Name of the stream.
        name: String,
    },
    /// The registry's worker thread could not be started.
    #[error("the registry's thread cannot start: {0}; raise the limit on processes (`ulimit -u`)")]
    Thread(std::io::Error),
}
