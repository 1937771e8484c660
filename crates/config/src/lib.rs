//! Broker configuration: the `streamcast.toml` parser and the typed [`BrokerConfig`] that it produces.
//!
//! Each section of the file is deserialized into a private `*Section` struct that rejects unknown keys and keeps source
//! positions. Its `resolve` method applies the defaults and the checks that involve several keys. `example.toml`
//! documents every key, and `docs/reference/configuration.md` is generated from it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod access;
mod disk;
mod document;
mod error;
mod file;
mod groups;
mod lake;
mod memory;
mod model;
mod problem;
mod query;
mod quotas;
mod registry;
mod relay;
mod replication;
mod schema;
mod setting;
mod stream;
mod units;
mod validate;
mod values;
mod view;

pub use access::{AuthConfig, KernelTlsMode, TlsFilesConfig};
pub use disk::DiskConfig;
pub use error::ConfigError;
pub use file::{MAX_CORE, parse_cores, parse_level, parse_listen, parse_origin};
pub use groups::ReplicationGroupConfig;
pub use lake::{S3AccessConfig, TableMaintenanceConfig};
pub use memory::MemoryConfig;
pub use model::{
    BrokerConfig, KeepaliveConfig, LogLevel, LoggingConfig, SlowSubscriberPolicy, StatsEndpoint, StreamConfig,
    StreamLimitsConfig,
};
pub use problem::ConfigErrorKind;
pub use query::QueryConfig;
pub use registry::{StorageProfile, StreamCompletenessCheckConfig, StreamRegistryConfig};
pub use relay::RelayConfig;
pub use relay::parse_upstream;
pub use replication::{ReplicationConfig, ReplicationMode};
pub use setting::{ConfigFile, ConfigKey, ConfigValueError};
pub use streamcast_auth::{Quota, QuotaConfig, QuotaLimits};
pub use streamcast_shards::IoBackend;
pub use streamcast_sys::CpuAffinityOptions;
pub use units::{Limit, format_size, parse_duration_us, parse_max_age, parse_max_bytes, retention_update};
pub use validate::EXAMPLE_CONFIG;
pub use validate::load_schema;
pub use view::ViewConfig;

#[cfg(test)]
mod tests;
