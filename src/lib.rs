//! streamcast-uring: a durable fan-out server. Rows are synced to disk before any client sees them, then sent to every
//! WebSocket subscriber as the same bytes, and later archived in an Iceberg table.
//!
//! This crate assembles the workspace's other crates into a [`Broker`], parses its [`BrokerConfig`], and implements the
//! `streamcast-uring` command ([`run_cli`]). `docs/internals/architecture.md` maps the code. To connect to a broker,
//! use the `streamcast-client` crate.
//!
//! The API is not stable yet. [`Broker::start`] also changes process-wide settings: it raises the soft limits on open
//! files and locked memory, and tunes glibc's allocator.
//!
//! # Examples
//!
//! Start a broker with one durable stream on a free port, then stop it:
//!
//! ```
//! use streamcast_uring::{Broker, BrokerConfig, StreamConfig};
//!
//! let directory = tempfile::tempdir()?;
//! let schema = serde_json::json!({"properties": {"price": {"type": "number"}}, "required": ["price"]});
//! let broker = Broker::start(&BrokerConfig {
//!     root: directory.path().join("data"),
//!     listen: "127.0.0.1:0".parse()?,
//!     streams: vec![StreamConfig::new("trades", Some(schema))],
//!     ..BrokerConfig::default()
//! })?;
//! assert_ne!(broker.address().port(), 0);
//! broker.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod broker;
mod cli;
mod config;
mod demo;
mod error_report;
mod logging;

pub use broker::{Broker, BrokerError};
pub use cli::{COMMAND_GROUPS, CliExitCode, EXIT_CODES, command as cli_command, main as run_cli};
pub use config::{
    AuthConfig, BrokerConfig, ConfigError, ConfigFile, ConfigKey, ConfigValueError, CpuAffinityOptions, DiskConfig,
    EXAMPLE_CONFIG, KeepaliveConfig, KernelTlsMode, LogLevel, LoggingConfig, MemoryConfig, QueryConfig, S3AccessConfig,
    SlowSubscriberPolicy, StatsEndpoint, StorageProfile, StreamCompletenessCheckConfig, StreamConfig,
    StreamLimitsConfig, StreamRegistryConfig, TableMaintenanceConfig, TlsFilesConfig,
};
