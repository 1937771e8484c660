//! Errors of opening and writing the registry database.

use std::path::PathBuf;

/// Failure to open, read or write the registry.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum StreamRegistryError {
    /// Error: an SQLite call on the stream registry's database failed.
    #[error("registry {}: cannot {action}: {source}", .path.display())]
    #[diagnostic(
        code(registry_io),
        help("Check free space and permissions in the data root, and that no other process has locked registry.db.")
    )]
    Sql {
        /// The database operation that failed, such as "open the database", for the error message.
        action: &'static str,
        /// Path of the registry database.
        path: PathBuf,
        /// The error that SQLite returned.
        source: rusqlite::Error,
    },
    /// Error: the registry database's WAL, left by the previous process, could not be synced to disk.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Unsynced(#[from] streamcast_journal::WalSyncError),
    /// Error: the stream registry's file is not an SQLite database.
    #[error("registry {} is not an SQLite database", .path.display())]
    #[diagnostic(
        code(registry_not_a_database),
        help("Restore registry.db from a backup, or move it and its -wal file aside and declare the streams again.")
    )]
    NotADatabase {
        /// Path of the registry database.
        path: PathBuf,
    },
    /// Error: the stream registry's file is an SQLite database of another application.
    #[error("registry {} is a database of another program", .path.display())]
    #[diagnostic(code(registry_foreign_database), help("Check the data root path, or move the file aside."))]
    ForeignDatabase {
        /// Path of the registry database.
        path: PathBuf,
    },
    /// Error: the registry database was written by a newer version of the broker.
    #[error("registry {} has format {found}, newer than the supported format {supported}", .path.display())]
    #[diagnostic(
        code(registry_format_too_new),
        help("Run the broker version that wrote the registry, or a later one.")
    )]
    FormatTooNew {
        /// Path of the registry database.
        path: PathBuf,
        /// Format version found in the registry database.
        found: i32,
        /// Newest format version that this build can read.
        supported: i32,
    },
    /// Error: the registry database was created by a broker with a different `broker_id`.
    #[error("registry {} belongs to broker {recorded:?}, but broker_id is {configured:?}", .path.display())]
    #[diagnostic(
        code(broker_id_mismatch),
        help("Set broker_id to the id stored in the registry, or move registry.db aside.")
    )]
    BrokerIdMismatch {
        /// Path of the registry database.
        path: PathBuf,
        /// The `broker_id` stored in the registry.
        recorded: String,
        /// The `broker_id` in the configuration.
        configured: String,
    },
    /// Error: the registry database is corrupt; a row cannot be parsed or refers to a missing row.
    #[error("registry {} is corrupt: {detail}", .path.display())]
    #[diagnostic(code(registry_corrupt), help("Restore registry.db from a backup."))]
    Corrupt {
        /// Path of the registry database.
        path: PathBuf,
        /// Description of the corrupt database row, for the error message.
        detail: String,
    },
    /// Error: the same stream is defined both in the configuration file and through the control API.
    #[error("stream {name:?} is declared in both the configuration and the registry")]
    #[diagnostic(
        code(stream_configured_and_declared),
        help("Remove the stream from the configuration, or rename it there.")
    )]
    DuplicateStream {
        /// Name of the stream.
        name: String,
    },
    /// Error: a stream was declared with a revision of a storage profile (a named storage location) that is no longer
    /// in the configuration.
    #[error("storage profile {profile:?} with revision {revision:?} is not configured (stream ETag: {etag})")]
    #[diagnostic(
        code(storage_profile_missing),
        help(
            "Add that revision back to [registry.profiles]. To adopt a new revision instead, PUT the declaration again with the ETag in If-Match, or retry the failed migration."
        )
    )]
    ProfileMissing {
        /// Name of the profile in the stream's declaration.
        profile: String,
        /// Revision of the storage profile when the stream's declaration was accepted.
        revision: String,
        /// Current entity tag of the stream, for the `If-Match` header of a new declaration.
        etag: String,
    },
    /// Error: the stream registry's worker thread could not be started.
    #[error("cannot start the registry thread: {0}")]
    #[diagnostic(code(registry_thread_start), help("Raise the process limit (TasksMax, `ulimit -u`)."))]
    Thread(std::io::Error),
}
