//! streamcast-uring: a durable fan-out server. Rows are synced to disk before any client sees them, then sent to every
//! WebSocket subscriber as the same bytes, and later archived in an Iceberg table.
//!
//! This crate embeds the server in a Rust program, and implements the `streamcast-uring` command ([`run_cli`]). Start a
//! [`Broker`], open a [`StreamHandle`], and send or subscribe without a socket while remote clients use the same
//! streams. `docs/guides/embed.md` is the guide, and `docs/internals/architecture.md` maps the code. To connect to a
//! broker in another process, use the `streamcast-client` crate.
//!
//! The broker runs on threads of its own, so its futures work on any executor. Synchronous programs use the `_blocking`
//! methods and [`block_on`]. The API is not stable yet.
//!
//! # Examples
//!
//! ```
//! use futures_util::TryStreamExt as _;
//! use serde_json::{Value, json};
//! use streamcast_uring::{Broker, StartAt, StreamConfig};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! let broker = Broker::builder(directory.path()).listen("127.0.0.1:0".parse()?).start().await?;
//! let schema = json!({"properties": {"price": {"type": "number"}}, "required": ["price"]});
//! let trades = broker.open_stream(StreamConfig::durable("trades").with_schema(schema)).await?;
//!
//! let offset = trades.send(&json!({"price": 2.5})).await?;
//! let mut rows = trades.subscribe::<Value>(StartAt::Earliest)?;
//! assert_eq!(rows.try_next().await?.map(|received| received.offset), Some(offset));
//! broker.shutdown().await?;
//! # Ok(())
//! # }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod broker;
mod cli;
mod demo;
mod logging;
mod shell;

pub use broker::{
    Broker, BrokerBuilder, BrokerError, BrokerHandle, NodeError, Received, RetentionLimits, StartAt, StreamError,
    StreamHandle, StreamStats, Subscription, UpgradeError, block_on,
};
pub use cli::{COMMAND_GROUPS, CliExitCode, EXIT_CODES, command as cli_command, main as run_cli};
pub use streamcast_api::{Authorization, SqlError, axum};
pub use streamcast_auth::AuthAction;
pub use streamcast_columnar::IngestOptions;
pub use streamcast_config::{
    AuthConfig, BrokerConfig, ConfigError, ConfigFile, ConfigKey, ConfigValueError, CpuAffinityOptions, DiskConfig,
    EXAMPLE_CONFIG, IoBackend, KeepaliveConfig, KernelTlsMode, LogLevel, LoggingConfig, MemoryConfig, QueryConfig,
    Quota, QuotaConfig, QuotaLimits, RelayConfig, ReplicationConfig, ReplicationGroupConfig, ReplicationMode,
    S3AccessConfig, SlowSubscriberPolicy, StatsEndpoint, StorageProfile, StreamCompletenessCheckConfig, StreamConfig,
    StreamLimitsConfig, StreamRegistryConfig, TableMaintenanceConfig, TlsFilesConfig, ViewConfig,
};
pub use streamcast_proto::{ColumnRolesUpdate, ViewKind};
pub use streamcast_streams::{AdminError, AdminErrorKind, ServiceError, ViewChange, ViewReport};
pub use streamcast_sys::AccountingAllocator;
