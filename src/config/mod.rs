//! Broker configuration: the `streamcast.toml` parser and the typed [`BrokerConfig`] that it produces.

mod access;
mod check;
mod error;
mod file;
mod lake;
mod memory;
mod model;
mod registry;
mod schema;
mod setting;
mod stream;
mod table;

pub use access::{AuthConfig, KernelTlsMode, TlsFilesConfig};
pub use check::{EXAMPLE_CONFIG, load_schema};
pub use error::ConfigError;
pub use file::{MAX_CORE, parse_cores, parse_level, parse_listen};
pub use lake::{LakeMaintenanceConfig, S3AccessConfig};
pub use memory::MemoryConfig;
pub use model::{
    BrokerConfig, KeepaliveConfig, LogLevel, LoggingConfig, SlowSubscriberMode, StatsEndpoint, StreamConfig,
    StreamLimitsConfig,
};
pub use registry::{HistoryGuard, RegistryConfig, StorageProfile};
pub use setting::{ConfigFile, ConfigKey, SettingError};
pub use streamcast_sys::cores::CoreOptions;

#[cfg(test)]
mod tests;
