//! The error of every operation on a stream.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use streamcast_columnar::ColumnarError;
use streamcast_config::{ConfigKey, ConfigValueError};
use streamcast_journal::JournalError;
use streamcast_lake::{LifecycleError, MaintenanceError, MetadataError};
use streamcast_proto::SchemaError;
use streamcast_table::TableError;

use crate::entries::error::RequestError;
use crate::operations::error::RejectedOperation;
use crate::registry::error::StreamRegistryError;

/// A stream cannot be opened, changed or deleted.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ServiceError {
    /// A load was refused.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Load(#[from] crate::LoadError),
    /// Error: a configuration value cannot be applied to the data root.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Setting(#[from] ConfigValueError),
    /// Error: the data root or its journal database cannot be opened or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Journal(#[from] JournalError),
    /// Error: stream metadata cannot be read or written, or conflicts with the configuration.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Lake(#[from] MetadataError),
    /// Error from the registry, the database of streams declared through the control API.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Registry(#[from] StreamRegistryError),
    /// Error: a stream lifecycle operation, such as a schema migration or its recovery, failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Lifecycle(#[from] LifecycleError),
    /// Error: the data root holds an incomplete restore of a backup.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Backup(#[from] streamcast_lake::BackupError),
    /// Error: maintenance of Parquet files or Iceberg tables failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// Error: a stream cannot be created yet, because a deleted stream of the same name still has Iceberg tables at the
    /// same location.
    #[error("a deleted stream named {name:?} still has tables at the same location")]
    #[diagnostic(
        code(deletion_pending),
        help(
            "A running broker removes them once their storage is reachable; if the configuration declares the \
              stream, start once without it."
        )
    )]
    DeletionPending {
        /// Name of the stream that cannot be created until the deleted stream's tables are removed.
        name: String,
    },
    /// Error: a stream's JSON Schema is invalid.
    #[error("stream {name:?}: {source}")]
    #[diagnostic(forward(source))]
    Schema {
        /// Name of the stream whose JSON Schema is invalid.
        name: String,
        /// The reason that the stream's JSON Schema did not compile.
        source: SchemaError,
    },
    /// Error: a durable stream's schema or sort order cannot be mapped to a Parquet table.
    #[error("stream {name:?}: {source}")]
    #[diagnostic(forward(source))]
    Table {
        /// Name of the stream whose schema or sort order cannot be mapped to Parquet.
        name: String,
        /// The reason that the schema or sort order cannot be mapped to Parquet.
        source: ColumnarError,
    },
    /// Error: a stream's key, time column or unique columns do not fit its schema.
    #[error("stream {name:?}: {source}")]
    #[diagnostic(forward(source))]
    InvalidColumnRole {
        /// Name of the stream.
        name: String,
        /// The setting that does not fit.
        source: streamcast_proto::InvalidColumnRole,
    },
    /// Configuration error: a stream is configured with `durable = false`, but the data root already stores it as a
    /// durable stream.
    #[error("stream {name:?} has a log in the data root but is configured with `durable = false`")]
    #[diagnostic(code(stream_has_log), help("Remove `durable = false`, or give the live-only stream another name."))]
    HasLog {
        /// Name of the stored stream that is wrongly configured with `durable = false`.
        name: String,
    },
    /// Corruption error: a stream's schema stored in the journal is not valid JSON.
    #[error("stream {name:?}: the schema stored in the journal is invalid: {detail}")]
    #[diagnostic(code(journal_schema_corrupt), help("Restore the data root from a backup."))]
    InvalidStoredSchema {
        /// Name of the stream whose stored schema is corrupt.
        name: String,
        /// The error from parsing the stored schema as JSON.
        detail: String,
    },
    /// Configuration error: two streams have the same name.
    #[error("stream {name:?} is declared twice")]
    #[diagnostic(code(stream_declared_twice))]
    DuplicateStream {
        /// The stream name that is configured twice.
        name: String,
    },
    /// Error: a stream's name is reserved for one of the broker's files or internal streams.
    #[error("stream name {name:?} is reserved")]
    #[diagnostic(
        code(stream_name_reserved),
        help("The broker uses this name for a file in the data root or for an internal stream. Choose another name.")
    )]
    ReservedName {
        /// The stream name, which is reserved for the broker's own use.
        name: String,
    },
    /// Error: a stream cannot be started, because the broker already serves one of the same name.
    #[error("stream {name:?} is already being served")]
    #[diagnostic(code(stream_already_served))]
    AlreadyServed {
        /// Name of the stream that is already being served.
        name: String,
    },
    /// Error: the operation names a stream that the broker is not serving.
    #[error("stream {name:?} is not being served")]
    #[diagnostic(code(stream_not_in_service))]
    NotServed {
        /// Name of the stream that is not being served.
        name: String,
    },
    /// A new leader has not taken over the tables that the request needs.
    #[error("the new leader has not taken over the tables yet")]
    #[diagnostic(
        code(takeover_pending),
        help("Retry. If this lasts, look for the bucket's error in the broker's log.")
    )]
    TakeoverPending,
    /// Another operation holds the lock on the stream's name.
    #[error("another operation on stream {name:?} is in progress")]
    #[diagnostic(code(stream_busy), help("Retry when it has finished."))]
    Busy {
        /// Name of the stream.
        name: String,
    },
    /// A deleted stream's data cannot be removed from a database's WAL while a read transaction is open.
    #[error("another process is reading {database}")]
    #[diagnostic(code(purge_blocked), help("Stop the process that has the file open."))]
    PurgeBlocked {
        /// File name of the database.
        database: &'static str,
    },
    /// Error: a system call on a stream's directory, or on its table directory, does not return.
    #[error("directory {} does not respond", directory.display())]
    #[diagnostic(
        code(directory_unresponsive),
        help("Check its mount. The stream is served again as soon as the directory responds.")
    )]
    DirectoryUnresponsive {
        /// The directory that was probed.
        directory: PathBuf,
    },
    /// Error: the journal writer thread has stopped or did not respond in time.
    #[error("the journal writer does not respond")]
    #[diagnostic(code(writer_unresponsive), help("Find the cause in the log, then restart the broker."))]
    WriterStopped,
    /// Error: the threads that read stored rows for replays did not respond in time.
    #[error("the reader threads do not respond")]
    #[diagnostic(code(readers_unresponsive), help("Find the cause in the log, then restart the broker."))]
    ReadersUnresponsive,
    /// Error: a stored row of a stream could not be read.
    #[error("cannot read the log: {detail}")]
    #[diagnostic(code(log_read_failed))]
    LogUnreadable {
        /// The error message from the replay reader thread.
        detail: String,
    },
    /// A replicated data root was opened without its replication log.
    #[error("data root {} is replicated to {url}", root.display())]
    #[diagnostic(
        code(data_root_replicated),
        help("Start the broker with its [replication] section; commands then go through it.")
    )]
    Replicated {
        /// Path of the data root.
        root: PathBuf,
        /// URL of its group.
        url: String,
    },
    /// A stream was to be created or managed through a group other than its own.
    #[error("stream {name:?} belongs to the replication group {url}")]
    #[diagnostic(code(foreign_stream), help("Create and manage it through a node of that group."))]
    ForeignStream {
        /// Name of the stream.
        name: String,
        /// URL of its group.
        url: String,
    },
    /// A restore would fence a stream of another group, which could then elect no leader.
    #[error("the tables belong to the replication group {url}")]
    #[diagnostic(code(foreign_tables), help("Move the stream with `backup`, `restore --backup` and `delete`."))]
    ForeignTables {
        /// URL of the group.
        url: String,
    },
    /// A shard did not answer a query about its connections within this time.
    #[error("a shard did not answer within {} s", .0.as_secs())]
    #[diagnostic(
        code(shard_unresponsive),
        help("The shard is overloaded or the broker is stopping. Retry the command.")
    )]
    ShardUnresponsive(Duration),
    /// The request was rejected before anything changed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Rejected(#[from] RejectedOperation),
    /// The operation's rows or validator were refused, or could not be stored.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Entries(#[from] RequestError),
    /// Error: the operating system refused to spawn a thread.
    #[error("cannot spawn a thread: {0}")]
    #[diagnostic(code(thread_limit), help("Raise the process limit (`ulimit -u`, TasksMax=, docker --pids-limit)."))]
    ThreadSpawn(io::Error),
}

impl ServiceError {
    /// Whether the stream does not exist, or another one has taken its name.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::Lifecycle(LifecycleError::StreamNotFound { .. }) | Self::Rejected(RejectedOperation::Replaced(_))
        )
    }

    /// Whether another data root owns the stream's tables.
    #[must_use]
    pub fn is_taken_over(&self) -> bool {
        matches!(self, Self::Lifecycle(LifecycleError::Table(TableError::OwnerMismatch { .. })))
    }

    /// Whether other files are where a new stream's directory would be.
    #[must_use]
    pub fn is_path_occupied(&self) -> bool {
        matches!(self, Self::Lake(MetadataError::PathOccupied { .. }))
    }

    /// Whether opening a stream failed because the disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Lake(error) | Self::Lifecycle(LifecycleError::Metadata(error)) => error.is_disk_full(),
            Self::Lifecycle(LifecycleError::Journal(error)) => error.is_disk_full(),
            Self::Maintenance(error) => error.is_disk_full(),
            _ => false,
        }
    }

    /// Whether a stream cannot be opened because its files are corrupt, missing or inaccessible. Such a fault can be
    /// repaired while the broker runs, and says nothing about the configuration or the rest of the data root.
    #[must_use]
    pub fn is_storage_fault(&self) -> bool {
        let metadata = match self {
            _ if self.is_disk_full() => return true,
            Self::DirectoryUnresponsive { .. }
            | Self::Maintenance(
                MaintenanceError::Io { .. }
                | MaintenanceError::UnreadableFile { .. }
                | MaintenanceError::StillBlocked { .. },
            ) => return true,
            Self::Lake(error) | Self::Lifecycle(LifecycleError::Metadata(error)) => error,
            Self::Maintenance(MaintenanceError::Metadata(error)) => error,
            _ => return false,
        };
        matches!(
            metadata,
            MetadataError::Io { .. }
                | MetadataError::Store(_)
                | MetadataError::Corrupt { .. }
                | MetadataError::UnsupportedFormat { .. }
                | MetadataError::StreamDirectoryMissing { .. }
        )
    }
}

/// The reason why `migrate = true` cannot be applied to a stream.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(crate) enum UnusableSettingError {
    #[error("cannot migrate stream {name:?}: it has a history guard")]
    #[diagnostic(code(migration_guarded), help("Keep the current schema and sort order, or remove the guard."))]
    MigrationGuarded { name: String },
    #[error("cannot migrate stream {name:?} at startup: it is declared through the control API")]
    #[diagnostic(code(migration_needs_registry), help("Remove `migrate = true`, and use `streamcast-uring migrate`."))]
    MigrationNeedsRegistry { name: String },
}

impl UnusableSettingError {
    /// Attributes this error to a configuration key.
    pub(crate) fn for_key(self, key: ConfigKey) -> ConfigValueError {
        ConfigValueError::new(key, &self)
    }
}
