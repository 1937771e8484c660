//! The broker's error types.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use streamcast_api::HttpServerError;
use streamcast_auth::AuthError;
use streamcast_config::{ConfigKey, ConfigValueError};
use streamcast_journal::JournalError;
use streamcast_lake::{BackupError, LifecycleError, MaintenanceError, MetadataError};
use streamcast_shards::{IoUringProbeError, ListenError};
use streamcast_streams::{ServiceError, StreamRegistryError};
use streamcast_sys::{CpuAssignmentError, TlsConfigError};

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
    /// Error: a stream, or the data root that holds it, cannot be opened or changed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Streams(#[from] ServiceError),
    /// Error: the data root cannot join or lead its replication group.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Replication(#[from] super::NodeError),
    /// Startup error: the control API's listen address cannot be bound.
    #[error("control API: {0}")]
    #[diagnostic(forward(0))]
    ControlAddress(ListenError),
    /// Startup error: the address for PostgreSQL clients cannot be served.
    #[error("PostgreSQL protocol: {0}")]
    #[diagnostic(forward(0))]
    PostgresAddress(ListenError),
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

/// Lets `?` convert the errors of the layers below the stream service.
macro_rules! from_service_causes {
    ($($cause:ty),*) => {$(
        impl From<$cause> for BrokerError {
            fn from(error: $cause) -> Self {
                Self::Streams(error.into())
            }
        }
    )*};
}

from_service_causes!(BackupError, JournalError, LifecycleError, MaintenanceError, MetadataError, StreamRegistryError);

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
}

impl UnusableSettingError {
    /// Attributes this error to a configuration key.
    pub(super) fn for_key(self, key: ConfigKey) -> ConfigValueError {
        ConfigValueError::new(key, &self)
    }
}
