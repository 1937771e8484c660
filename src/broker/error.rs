//! The broker's error type.

use streamcast_api::{HttpServerError, RegistryError};
use streamcast_auth::AuthError;
use streamcast_journal::JournalError;
use streamcast_lake::{LifecycleError, MaintenanceError, MetadataError};
use streamcast_proto::SchemaError;
use streamcast_shards::{IoUringProbeError, ListenError};
use streamcast_sys::{CorePlanError, TlsConfigError};
use streamcast_table::ParquetCodecError;

use crate::config::SettingError;

/// An error while starting, running or stopping a broker.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// io_uring is unavailable or lacks a required feature.
    #[error(transparent)]
    Probe(#[from] IoUringProbeError),
    /// The system clock is outside the range of HTTP dates.
    #[error(
        "the system clock is before 1970 or after 9999, and no answer over HTTP could have a date; set it, then start again"
    )]
    Clock,
    /// A configuration value cannot be applied on this host.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The requested CPU cores are invalid or unavailable.
    #[error(transparent)]
    Cores(#[from] CorePlanError),
    /// The listen address cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A listen address is not loopback, and neither a policy nor `--insecure` is given.
    #[error(
        "the inherited socket listens on {address}, which is not loopback, and nobody is asked for a password; \
             give a --policy, bind it to 127.0.0.1 or [::1], or say --insecure"
    )]
    NotLoopback {
        /// The offending address.
        address: std::net::SocketAddr,
    },
    /// The policy or key file cannot be loaded.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The TLS certificate or key cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsConfigError),
    /// The data root or the journal cannot be opened or written.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// Stream metadata cannot be read or written, or conflicts with the configuration.
    #[error(transparent)]
    Lake(#[from] MetadataError),
    /// The control API's stream registry failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// A lifecycle operation, such as a migration or its recovery, failed.
    #[error(transparent)]
    Lifecycle(#[from] LifecycleError),
    /// Maintenance of Parquet files or Iceberg tables failed.
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// A deleted stream of the same name still has tables at the new stream's location.
    #[error(
        "the tables of the stream {name:?} that was deleted are still where this one's are to be; try again when they \
         are gone. A broker deletes them while it runs and their disk is there: if its configuration has the name, start it once without"
    )]
    DeletionPending {
        /// Name of the stream.
        name: String,
    },
    /// The control API's address cannot be bound.
    #[error("the control API: {0}")]
    ControlAddress(ListenError),
    /// `control_listen` overlaps `listen`.
    #[error("`control_listen` is {address}, which {listen} (`listen`) has already; give it another port")]
    AddressConflict {
        /// Value of `control_listen`.
        address: std::net::SocketAddr,
        /// The conflicting main listen address.
        listen: std::net::SocketAddr,
    },
    /// The HTTP server failed to start or stop.
    #[error(transparent)]
    Http(#[from] HttpServerError),
    /// A stream's schema is invalid.
    #[error("stream {name:?}: {source}")]
    Schema {
        /// Name of the stream.
        name: String,
        /// The schema compiler's error.
        source: SchemaError,
    },
    /// A durable stream's schema or sort order cannot be mapped to a Parquet table.
    #[error("stream {name:?}: {source}")]
    Table {
        /// Name of the stream.
        name: String,
        /// The layout error.
        source: ParquetCodecError,
    },
    /// A stream that has a log is configured as live-only.
    #[error(
        "stream {name:?} has a log in the data root, and `durable = false` would serve it without: drop that key, or give the \
         other stream another name"
    )]
    HasLog {
        /// Name of the stream.
        name: String,
    },
    /// The schema stored in the journal is not valid JSON.
    #[error("stream {name:?}: the journal's record of its schema cannot be read: {detail}")]
    InvalidStoredSchema {
        /// Name of the stream.
        name: String,
        /// The JSON parser's message.
        detail: String,
    },
    /// Two configured streams have the same name.
    #[error("stream {name:?} is declared twice; rename one of them")]
    DuplicateStream {
        /// The duplicated name.
        name: String,
    },
    /// A stream uses a name that is reserved for the broker.
    #[error("stream {name:?}: the name is the broker's own; choose another")]
    ReservedName {
        /// The reserved name.
        name: String,
    },
    /// A stream of that name is already being served.
    #[error("stream {name:?} is served already; stop it first")]
    AlreadyServed {
        /// Name of the stream.
        name: String,
    },
    /// No stream of that name is being served.
    #[error("stream {name:?} is not served; start it first")]
    NotServed {
        /// Name of the stream.
        name: String,
    },
    /// The journal writer has stopped or did not respond in time.
    #[error("the writer does not answer; see the log for why, and start the broker again")]
    WriterStopped,
    /// The replay reader threads did not respond in time.
    #[error("the threads that read the log do not answer; see the log for why, and start the broker again")]
    ReadersUnresponsive,
    /// A row could not be read from the log.
    #[error("the log cannot be read: {detail}")]
    LogUnreadable {
        /// The reader's error message.
        detail: String,
    },
    /// More shards were requested than a connection token can address.
    #[error("{shards} shards are more than the {max} that one process can run; name fewer cores")]
    TooManyShards {
        /// Number of shards requested.
        shards: usize,
        /// Maximum number of shards.
        max: usize,
    },
    /// `RLIMIT_MEMLOCK` is too low for the shards' io_uring instances.
    #[error(
        "this process may lock {limit_bytes} bytes of memory and needs {needed_bytes}; raise the limit \
         (`LimitMEMLOCK=64M` in the systemd unit, or `ulimit -l 65536`)"
    )]
    LockedMemory {
        /// The current limit, in bytes.
        limit_bytes: u64,
        /// The limit that the shards need, in bytes.
        needed_bytes: u64,
    },
    /// The data root was deleted, moved or replaced while the broker ran.
    #[error(
        "{} is gone or not the one that was opened: the data root was deleted, moved or replaced under the broker, which \
         writes nothing more; start it again on the one that is to be served", journal.display()
    )]
    DataRootGone {
        /// Path of the journal.
        journal: std::path::PathBuf,
    },
    /// The catalog, the registry or a WAL file was deleted, truncated or replaced while the broker ran.
    #[error(
        "{} was deleted, emptied or replaced while it was in use, so the broker has stopped; if the next start is refused, \
         that tells the way out. Delete no file of a data root: a -wal file holds the newest part of its database", file.display()
    )]
    FileGone {
        /// Path of the affected file.
        file: std::path::PathBuf,
    },
    /// An `fsync` of the journal's database file failed.
    #[error(
        "the journal could not be synced, so what was read of it may be old; nothing acknowledged is lost: start the broker \
         again, which moves the write-ahead log once more, and look at the disk"
    )]
    SyncFailed,
    /// A thread could not be spawned.
    #[error("a thread cannot start: {0}; raise the limit on processes (`ulimit -u`, TasksMax=, docker --pids-limit)")]
    ThreadSpawn(std::io::Error),
    /// The process limit is too low for all of the broker's threads.
    #[error(
        "the broker needs room for {needed} more threads, and cannot start as many: {source}; raise the limit on processes (`ulimit -u`, \
         TasksMax=, docker --pids-limit)"
    )]
    ThreadLimit {
        /// Number of threads needed in addition to those already running.
        needed: usize,
        /// The error from spawning a thread.
        source: std::io::Error,
    },
    /// An essential thread or task panicked.
    #[error("{component} has ended by a defect; see standard error for where, and start the broker again")]
    ComponentPanicked {
        /// Name of the thread or task.
        component: &'static str,
    },
    /// A shard thread exited unexpectedly.
    #[error("shard {shard} ended: {detail}")]
    ShardFailed {
        /// Index of the shard.
        shard: usize,
        /// The shard's error message.
        detail: String,
    },
}

impl BrokerError {
    /// Whether writing stream metadata or a catalog entry failed because the disk is full.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Lake(error) if error.is_disk_full())
            || matches!(self, Self::Maintenance(error) if error.is_disk_full())
    }
}
