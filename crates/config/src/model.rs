//! The typed configuration and its defaults.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use streamcast_auth::QuotaConfig;
use streamcast_proto::{ColumnRolesUpdate, RetentionUpdate};
use streamcast_shards::IoBackend;
use streamcast_sys::CpuAffinityOptions;

use super::access::{AuthConfig, TlsFilesConfig};
use super::disk::DiskConfig;
use super::lake::{S3AccessConfig, TableMaintenanceConfig};
use super::memory::MemoryConfig;
use super::query::QueryConfig;
use super::registry::StreamRegistryConfig;
use super::relay::RelayConfig;
use super::replication::ReplicationConfig;
use super::units::saturating_micros;

/// Complete configuration of a broker. The default listens on loopback and declares no streams.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerConfig {
    /// Listen address; port 0 picks a free port.
    pub listen: SocketAddr,
    /// Data root: the directory that holds the journal. Created if missing.
    pub root: PathBuf,
    /// Table location of new streams that name none, `file:///prefix` or `s3://bucket/prefix`. `None` is the data root.
    pub published: Option<String>,
    /// Free space watermark and reserve of the data root's disk.
    pub disk: DiskConfig,
    /// Requested core assignment, which is resolved against the available cores at startup.
    pub cores: CpuAffinityOptions,
    /// Kernel interface with which the shards poll and send.
    pub io: IoBackend,
    /// Whether shards and the writer spin instead of sleeping, on cores without background threads.
    pub busy_poll: bool,
    /// Maximum size of an inbound WebSocket message, in bytes (docs/reference/protocol.md, "Limits").
    pub transport_max_bytes: u32,
    /// Maximum size of the message that delivers a row to a subscriber, in bytes. Larger rows are refused.
    pub max_row_bytes: u32,
    /// Maximum number of unique keys that one stream remembers.
    pub max_unique_keys: u32,
    /// WebSocket ping interval and pong timeout.
    pub keepalive: KeepaliveConfig,
    /// Path of the statistics endpoint (docs/reference/http-api.md, "Statistics").
    pub stats: StatsEndpoint,
    /// Target size of a group commit, in rows. The journal writer adds queued publish frames to a transaction while it
    /// has fewer rows than this.
    pub group_rows: u32,
    /// Whether subscribers that offer permessage-deflate receive compressed frames.
    pub compression: bool,
    /// Maximum number of open connections across all shards.
    pub max_connections: u32,
    /// Memory limit and the budgets derived from it.
    pub memory: MemoryConfig,
    /// Number of threads that read the journal for replays. `None` means two, or one if there is a single background
    /// core.
    pub reader_threads: Option<u32>,
    /// Time limit of a graceful shutdown, after which remaining work is aborted.
    pub stop_timeout: Duration,
    /// Whether a non-loopback address may be served without authentication.
    pub insecure: bool,
    /// Patterns of the browser origins that are allowed, in addition to the policy's.
    pub allow_origins: Vec<String>,
    /// Policy and API key files.
    pub auth: AuthConfig,
    /// TLS certificate, key and client CAs.
    pub tls: TlsFilesConfig,
    /// Level and format of the broker's diagnostic logging.
    pub log: LoggingConfig,
    /// Settings of the control API; `None` disables declaring streams at run time.
    pub registry: Option<StreamRegistryConfig>,
    /// Second HTTP listen address. If set, the control API is served only there.
    pub control_listen: Option<SocketAddr>,
    /// Listen address for PostgreSQL clients.
    pub postgres_listen: Option<SocketAddr>,
    /// Path of a Unix socket that serves the same as `listen`, without TLS.
    pub unix_socket: Option<PathBuf>,
    /// Permission bits of that socket's file. Clients need write permission.
    pub unix_socket_mode: u32,
    /// S3 connection settings.
    pub s3: S3AccessConfig,
    /// Maintenance settings of the streams that do not override them.
    pub lake: TableMaintenanceConfig,
    /// Replication of the journal; `None` keeps it on this machine only.
    pub replication: Option<ReplicationConfig>,
    /// Upstream servers, if the process is a relay. The first section that matches a stream applies.
    pub relays: Vec<RelayConfig>,
    /// Resource limits of SQL queries.
    pub query: QueryConfig,
    /// Limits per principal, and per address for anonymous clients.
    pub quotas: QuotaConfig,
    /// Statically declared streams, in file order. Names are unique.
    pub streams: Vec<StreamConfig>,
    /// Views that are created if they are missing, in this order.
    pub views: Vec<crate::ViewConfig>,
}

impl BrokerConfig {
    /// Names the settings in which `new` differs, other than the streams. A reload does not apply them.
    pub fn keys_needing_restart(&self, new: &Self) -> Vec<&'static str> {
        macro_rules! differing {
            ($($field:ident),*) => {{
                // The pattern makes the compiler check that the list is complete.
                let Self { $($field,)* streams: _, views: _ } = self;
                [$((*$field != new.$field).then_some(stringify!($field))),*].into_iter().flatten().collect()
            }};
        }
        differing! {
            relays,
            listen, root, published, disk, cores, transport_max_bytes, max_row_bytes, max_unique_keys, keepalive, stats, group_rows, compression,
            max_connections, memory, reader_threads, stop_timeout, insecure, auth, tls, log, registry, control_listen,
            s3, lake, replication, query, quotas, io, allow_origins, unix_socket, unix_socket_mode,
            busy_poll, postgres_listen
        }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8765),
            root: PathBuf::from("data"),
            published: None,
            disk: DiskConfig::default(),
            cores: CpuAffinityOptions::default(),
            io: IoBackend::Auto,
            busy_poll: false,
            transport_max_bytes: 1 << 20,
            max_row_bytes: 1 << 20,
            max_unique_keys: 4_000_000,
            keepalive: KeepaliveConfig::default(),
            stats: StatsEndpoint::At("/stats".to_owned()),
            group_rows: 10_000,
            compression: false,
            max_connections: 65_536,
            memory: MemoryConfig::default(),
            reader_threads: None,
            stop_timeout: Duration::from_secs(10),
            insecure: false,
            allow_origins: Vec::new(),
            auth: AuthConfig::default(),
            tls: TlsFilesConfig::default(),
            log: LoggingConfig::default(),
            registry: None,
            control_listen: None,
            postgres_listen: None,
            unix_socket: None,
            unix_socket_mode: 0o660,
            s3: S3AccessConfig::default(),
            lake: TableMaintenanceConfig::default(),
            replication: None,
            relays: Vec::new(),
            query: QueryConfig::default(),
            quotas: QuotaConfig::default(),
            streams: Vec::new(),
            views: Vec::new(),
        }
    }
}

/// WebSocket keepalive: a ping is sent `ping` after the last pong, and the connection is closed if the next pong takes
/// longer than `timeout`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepaliveConfig {
    /// Time from a pong to the next ping.
    pub ping: Duration,
    /// Time to wait for a WebSocket pong before closing the connection.
    pub timeout: Duration,
}

impl Default for KeepaliveConfig {
    fn default() -> Self {
        Self { ping: Duration::from_secs(20), timeout: Duration::from_secs(20) }
    }
}

/// Whether and where the broker serves its statistics as JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatsEndpoint {
    /// The statistics endpoint is disabled.
    Off,
    /// The broker serves its JSON statistics at this absolute HTTP path, which is never `/`.
    At(String),
}

impl StatsEndpoint {
    /// The HTTP path of the statistics endpoint, or `None` if it is disabled.
    #[must_use]
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::Off => None,
            Self::At(path) => Some(path),
        }
    }
}

/// Level and output format of diagnostic logging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LoggingConfig {
    /// Minimum severity that is logged.
    pub level: LogLevel,
    /// Whether to log JSON lines instead of text. `None` logs text on a terminal and JSON otherwise.
    pub json: Option<bool>,
}

/// Minimum severity of logged events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogLevel {
    /// Log only failures that need an operator's attention.
    Error,
    /// Log errors, and also problems that the broker works around or retries.
    Warn,
    /// Log errors and warnings, and also startup, shutdown and changes to streams.
    #[default]
    Info,
    /// Log everything at `info` level, and also details for diagnosing a problem.
    Debug,
    /// Log every event, including those of libraries.
    Trace,
}

impl LogLevel {
    /// Every log level with its name, most severe first.
    pub const ALL: [(&'static str, Self); 5] = [
        ("error", Self::Error),
        ("warn", Self::Warn),
        ("info", Self::Info),
        ("debug", Self::Debug),
        ("trace", Self::Trace),
    ];

    /// The level's name, which is also a valid `tracing_subscriber::EnvFilter` directive.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }
}

/// A stream declared in the configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamConfig {
    /// Case-sensitive stream name; `""` is the stream at path `/`.
    pub name: String,
    /// JSON Schema of a row, with keys in their written order. `None` uses the schema in the data root, or accepts any
    /// JSON object if the data root does not have the stream.
    pub schema: Option<serde_json::Value>,
    /// Whether rows are stored in the journal. Otherwise the stream is live-only.
    pub durable: bool,
    /// True if neither `durable` nor a schema was given. Such a stream is durable if the data root already has it.
    pub durable_unspecified: bool,
    /// Whether publishers may use ids and sequence numbers (docs/reference/protocol.md, "Exactly once"). Requires
    /// `durable`. `None` keeps the stored setting if no schema is declared, and otherwise means false.
    pub exactly_once: Option<bool>,
    /// Whether group commit is enabled: the stream's publish frames may share a journal transaction with other frames.
    pub group_commit: bool,
    /// Sort columns of the stream's tables. They are distinct columns of the schema.
    pub sort_by: Vec<String>,
    /// The key, event-time column and unique columns that are stored whenever the stream is started.
    pub roles: ColumnRolesUpdate,
    /// Whether the broker migrates the stream at startup if its stored schema or sort order differs.
    pub migrate: bool,
    /// Maximum number of rows behind the stream's end from which a subscriber may start a replay. `None` is unbounded;
    /// 0 rejects every non-empty replay.
    pub max_replay: Option<u64>,
    /// Handling of a subscriber that lags by more than `limits.max_backlog_frames`.
    pub slow: SlowSubscriberPolicy,
    /// Backpressure and size limits of the stream.
    pub limits: StreamLimitsConfig,
    /// URI prefix of the stream's tables, `file:///prefix` or `s3://bucket/prefix`. `None` keeps the stored one;
    /// a new stream then gets [`BrokerConfig::published`].
    pub published: Option<String>,
    /// Whether replays also read the published table (docs/reference/protocol.md, "Replay").
    pub replay_published: bool,
    /// Retention limits that are stored whenever the stream is started from this declaration.
    pub retention: RetentionUpdate,
    /// Parquet and Iceberg maintenance settings of this stream; `None` uses the broker-wide [`BrokerConfig::lake`].
    pub lake: Option<TableMaintenanceConfig>,
}

impl StreamConfig {
    /// Whether startup may migrate the stream. That needs `migrate`, `durable` and a declared schema.
    #[must_use]
    pub fn may_migrate(&self) -> bool {
        self.migrate && self.durable && self.schema.is_some()
    }

    /// The declared sort columns, or `None` to keep the stored sort order.
    #[must_use]
    pub fn sort_order(&self) -> Option<&[String]> {
        (!self.sort_by.is_empty()).then_some(&self.sort_by)
    }

    /// A stream with default settings. It is durable if it has a schema.
    #[must_use]
    pub fn new(name: impl Into<String>, schema: Option<serde_json::Value>) -> Self {
        Self {
            name: name.into(),
            durable: schema.is_some(),
            durable_unspecified: schema.is_none(),
            schema,
            exactly_once: None,
            group_commit: true,
            sort_by: Vec::new(),
            roles: ColumnRolesUpdate::default(),
            migrate: false,
            max_replay: Some(100_000),
            slow: SlowSubscriberPolicy::default(),
            limits: StreamLimitsConfig::default(),
            published: None,
            replay_published: true,
            retention: RetentionUpdate::default(),
            lake: None,
        }
    }

    /// Sets the key: the columns by which snapshots group rows.
    #[must_use]
    pub fn with_key(mut self, columns: &[&str]) -> Self {
        self.roles.key = Some(columns.iter().map(ToString::to_string).collect());
        self
    }

    /// Sets the event-time column, by which snapshots and time ranges select rows.
    #[must_use]
    pub fn with_time(mut self, column: &str) -> Self {
        self.roles.time = Some(Some(column.to_owned()));
        self
    }

    /// Drops each row that equals, in `columns`, a row that was stored within `window`.
    #[must_use]
    pub fn with_unique(mut self, columns: &[&str], window: Duration) -> Self {
        self.roles.unique = Some(columns.iter().map(ToString::to_string).collect());
        self.roles.unique_window_us = Some(saturating_micros(window));
        self
    }

    /// A stream whose rows are stored, and can be replayed from its published table too. Without
    /// [a schema](Self::with_schema) it keeps the stored one, or accepts any JSON object if it is new.
    #[must_use]
    pub fn durable(name: impl Into<String>) -> Self {
        Self { durable_unspecified: false, ..Self::undeclared(name, None) }
    }

    /// A stream whose rows only reach the current subscribers, and get no offsets.
    #[must_use]
    pub fn live_only(name: impl Into<String>) -> Self {
        Self { durable_unspecified: false, ..Self::new(name, None) }
    }

    /// Sets the JSON Schema of a row (docs/reference/column-types.md).
    #[must_use]
    pub fn with_schema(self, schema: serde_json::Value) -> Self {
        Self {
            schema: Some(schema),
            durable: self.durable || self.durable_unspecified,
            durable_unspecified: false,
            ..self
        }
    }

    /// Returns the settings of a durable stream that has no `[[stream]]` section or control API declaration.
    pub fn undeclared(name: impl Into<String>, schema: Option<serde_json::Value>) -> Self {
        Self { durable: true, ..Self::new(name, schema) }
    }
}

/// Handling of a subscriber that exceeds its backlog limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SlowSubscriberPolicy {
    /// Disconnect the slow subscriber: send the frames already queued, then close with code 4429
    /// (docs/reference/protocol.md, "Backpressure").
    #[default]
    Drop,
    /// Keep the slow subscriber connected, and send it stored rows until it has caught up. Durable streams only.
    Replay,
}

/// Per-stream backpressure and size limits (docs/reference/protocol.md, "Limits").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamLimitsConfig {
    /// Maximum number of frames that a subscriber may lag behind.
    pub max_backlog_frames: u32,
    /// Maximum number of rows queued for the writer, across all publishers of the stream.
    pub max_inbound_rows: u32,
    /// Maximum number of unacknowledged frames per publisher connection.
    pub max_in_flight_frames: u32,
    /// Maximum size of a publish frame, in bytes; `None` uses [`BrokerConfig::transport_max_bytes`].
    pub max_message_bytes: Option<u32>,
    /// Maximum number of distinct keys for which snapshots are served.
    pub max_keys: u32,
    /// Maximum memory for the latest row of every key, in bytes.
    pub max_snapshot_bytes: u32,
}

impl Default for StreamLimitsConfig {
    fn default() -> Self {
        Self {
            max_backlog_frames: 8_192,
            max_inbound_rows: 65_536,
            max_in_flight_frames: 64,
            max_message_bytes: None,
            max_keys: 1_000_000,
            max_snapshot_bytes: 256 << 20,
        }
    }
}
