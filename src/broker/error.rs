//! The broker's error types.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use streamcast_api::{HttpServerError, StreamRegistryError};
use streamcast_auth::AuthError;
use streamcast_journal::JournalError;
use streamcast_lake::{LifecycleError, MaintenanceError, MetadataError};
use streamcast_proto::SchemaError;
use streamcast_shards::{IoUringProbeError, ListenError};
use streamcast_sys::{CpuAssignmentError, TlsConfigError};
use streamcast_table::ParquetCodecError;

use crate::config::{ConfigKey, ConfigValueError};

/// An error while starting, running or stopping a broker.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum BrokerError {
    /// Startup error: io_uring is unavailable or lacks a required feature.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Probe(#[from] IoUringProbeError),
    /// Error: this program cannot take over from the previous one in an upgrade in place.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Upgrade(#[from] super::UpgradeError),
    /// Startup error: the system clock is before 1970 or after 9999, which an HTTP `Date` header cannot express.
    #[error("system clock is before 1970 or after 9999")]
    #[diagnostic(code(invalid_system_clock), help("Set the system time, then start again."))]
    Clock,
    /// Error: a configuration value, such as a directory, cannot be used on this host.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Setting(#[from] ConfigValueError),
    /// Startup error: the requested CPU cores are invalid or unavailable.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Cores(#[from] CpuAssignmentError),
    /// Startup error: the broker's listen address cannot be bound.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Listen(#[from] ListenError),
    /// Startup error: the broker refuses to listen on a non-loopback address without an access policy, unless
    /// `--insecure` is given.
    #[error("listen address {address} is not loopback and no policy is configured")]
    #[diagnostic(
        code(unauthenticated_listener),
        help("Give a --policy, bind the socket to 127.0.0.1 or [::1], or pass --insecure.")
    )]
    NotLoopback {
        /// The listen address that is not a loopback address.
        address: SocketAddr,
    },
    /// Error: the access policy file or the API key file cannot be loaded.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Auth(#[from] AuthError),
    /// Error: the TLS certificate or private key cannot be loaded.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Tls(#[from] TlsConfigError),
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
    /// Error: the data root cannot join or lead its replication group.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Replication(#[from] super::NodeError),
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
    /// Startup error: the control API's listen address cannot be bound.
    #[error("control API: {0}")]
    #[diagnostic(forward(0))]
    ControlAddress(ListenError),
    /// Startup error: the Unix socket for clients cannot be created.
    #[error("cannot listen on {}: {source}", path.display())]
    #[diagnostic(
        code(unix_socket_failed),
        help("Give `unix_socket` an unused path of at most 107 bytes, in a directory that the broker can write.")
    )]
    UnixSocket {
        /// The configured path (`unix_socket`).
        path: PathBuf,
        /// The reason why the path is unusable.
        source: io::Error,
    },
    /// Configuration error: the `control_listen` and `listen` addresses overlap, so they cannot both be bound.
    #[error("`control_listen` {address} overlaps `listen` {listen}")]
    #[diagnostic(code(listen_address_conflict), help("Give `control_listen` another port."))]
    AddressConflict {
        /// The control API's listen address (`control_listen`), which conflicts with the main address.
        address: SocketAddr,
        /// The broker's main listen address (`listen`), which conflicts with the control API's address.
        listen: SocketAddr,
    },
    /// Error: the HTTP server failed to start or stop.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Http(#[from] HttpServerError),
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
        source: ParquetCodecError,
    },
    /// Error: a stream's key does not fit its schema.
    #[error("stream {name:?}: {source}")]
    #[diagnostic(forward(source))]
    InvalidKey {
        /// Name of the stream.
        name: String,
        /// Reason why the key is invalid.
        source: streamcast_proto::InvalidStreamKey,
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
    /// Startup error: more shard threads were requested than the shard index in a connection id can represent.
    #[error("{shards} shards exceed the maximum of {max}")]
    #[diagnostic(code(too_many_shards), help("List fewer cores in --cores."))]
    TooManyShards {
        /// Number of shard threads that the CPU core configuration asks for.
        shards: usize,
        /// Maximum number of shards.
        max: usize,
    },
    /// Startup error: `RLIMIT_MEMLOCK` is too low for the shards' io_uring instances.
    #[error("locked memory is limited to {limit_bytes} bytes, but {needed_bytes} are needed")]
    #[diagnostic(code(memlock_limit), help("Set `LimitMEMLOCK=64M` in the systemd unit, or run `ulimit -l 65536`."))]
    LockedMemory {
        /// The current `RLIMIT_MEMLOCK`, in bytes.
        limit_bytes: u64,
        /// The `RLIMIT_MEMLOCK` that the shards need, in bytes.
        needed_bytes: u64,
    },
    /// Fatal error: the data root directory was deleted, moved or replaced while the broker ran.
    #[error("{} was deleted, moved or replaced while the broker was running", journal.display())]
    #[diagnostic(
        code(data_root_gone),
        help("The broker stopped without writing anything more; restart it on the intended data root.")
    )]
    DataRootGone {
        /// Path of the journal.
        journal: PathBuf,
    },
    /// Fatal error: the file catalog database, the stream registry database or a SQLite WAL was deleted, truncated or
    /// replaced while the broker ran.
    #[error("{} was deleted, truncated or replaced while in use", file.display())]
    #[diagnostic(
        code(database_file_gone),
        help("Restart the broker, which reports any loss; never delete files in a data root, including -wal files.")
    )]
    FileGone {
        /// Path of the database or WAL file that was deleted, truncated or replaced.
        file: PathBuf,
    },
    /// Fatal error: an `fsync` of the journal's database file failed.
    #[error("fsync of the journal failed")]
    #[diagnostic(
        code(journal_fsync_failed),
        help("No acknowledged row is lost: check the disk, then restart the broker to repeat the WAL checkpoint.")
    )]
    SyncFailed,
    /// Fatal error in an embedded broker: a database file was truncated, or a checkpoint could not be written.
    #[error("{0}")]
    #[diagnostic(
        code(storage_fault),
        help("The broker writes nothing more; check the disk, then restart the process.")
    )]
    StorageFault(String),
    /// Startup error: an option of the [`BrokerBuilder`](crate::BrokerBuilder) is invalid.
    #[error("{0}")]
    #[diagnostic(code(invalid_option))]
    InvalidOption(String),
    /// Error: the operating system refused to spawn a thread.
    #[error("cannot spawn a thread: {0}")]
    #[diagnostic(code(thread_limit), help("Raise the process limit (`ulimit -u`, TasksMax=, docker --pids-limit)."))]
    ThreadSpawn(io::Error),
    /// Startup error: the process limit is too low for all of the broker's threads.
    #[error("cannot spawn the {needed} threads that the broker needs: {source}")]
    #[diagnostic(code(thread_limit), help("Raise the process limit (`ulimit -u`, TasksMax=, docker --pids-limit)."))]
    ThreadLimit {
        /// Number of threads needed in addition to those already running.
        needed: usize,
        /// The operating system's error from the thread spawn that hit the limit.
        source: io::Error,
    },
    /// Fatal error: a thread or task that the broker cannot run without panicked.
    #[error("{component} panicked")]
    #[diagnostic(
        code(component_panicked),
        help("This is a bug; report the panic message from standard error, and restart the broker.")
    )]
    ComponentPanicked {
        /// Name of the thread or task that panicked.
        component: &'static str,
    },
    /// Fatal error: a shard (per-core network thread) exited unexpectedly.
    #[error("shard {shard} failed: {detail}")]
    #[diagnostic(code(shard_failed))]
    ShardFailed {
        /// Index of the shard thread that failed.
        shard: usize,
        /// The error message with which the shard thread exited.
        detail: String,
    },
}

impl BrokerError {
    /// Whether opening a stream failed because the disk is full.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::Lake(error) | Self::Lifecycle(LifecycleError::Metadata(error)) => error.is_disk_full(),
            Self::Lifecycle(LifecycleError::Journal(error)) => error.is_disk_full(),
            Self::Maintenance(error) => error.is_disk_full(),
            _ => false,
        }
    }

    /// Whether a stream cannot be opened because its files are corrupt, missing or inaccessible. Such a fault can be
    /// repaired while the broker runs, and says nothing about the configuration or the rest of the data root.
    pub(super) fn is_storage_fault(&self) -> bool {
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

/// A configured value that conflicts with the host or the data root. Reported as a [`ConfigValueError`] for its key.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(super) enum UnusableSettingError {
    #[error("{}: {role} is not a directory", path.display())]
    #[diagnostic(code(invalid_directory), help("Choose a directory on a regular file system."))]
    NotADirectory { path: PathBuf, role: &'static str },
    #[error("{}: a parent of {role} is not a directory", path.display())]
    #[diagnostic(code(invalid_directory), help("Choose a directory on a regular file system."))]
    ParentNotADirectory { path: PathBuf, role: &'static str },
    #[error("{}: {role} is on procfs or sysfs", path.display())]
    #[diagnostic(code(invalid_directory), help("Choose a directory on a regular file system."))]
    PseudoFileSystem { path: PathBuf, role: &'static str },
    #[error("{}: this user cannot write to {role}: {source}", path.display())]
    #[diagnostic(code(directory_not_writable), help("The user that runs the broker needs write access."))]
    NotWritable { path: PathBuf, role: &'static str, source: io::Error },
    #[error("cannot listen on {ip}: {source}")]
    #[diagnostic(code(address_not_local), help("Use an address of this host."))]
    AddressNotLocal { ip: IpAddr, source: io::Error },
    #[error("{0}, unless a service manager passes the sockets")]
    #[diagnostic(forward(0))]
    UnlessSocketActivated(BrokerError),
    #[error("startup will fail unless the journal already has this stream: {0}")]
    #[diagnostic(forward(0))]
    UnlessStreamExists(MetadataError),
    #[error("cannot migrate stream {name:?}: it has a history guard")]
    #[diagnostic(code(migration_guarded), help("Keep the current schema and sort order, or remove the guard."))]
    MigrationGuarded { name: String },
    #[error("cannot migrate stream {name:?} at startup: it is declared through the control API")]
    #[diagnostic(code(migration_needs_registry), help("Remove `migrate = true`, and use `streamcast-uring migrate`."))]
    MigrationNeedsRegistry { name: String },
}

impl UnusableSettingError {
    /// Attributes this error to a configuration key.
    pub(super) fn for_key(self, key: ConfigKey) -> ConfigValueError {
        ConfigValueError::new(key, &self)
    }
}
