//! Broker configuration: the `streamcast.toml` parser and the typed [`BrokerConfig`] that it produces.

pub(crate) mod access;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod lake;
pub(crate) mod memory;
pub(crate) mod model;
pub(crate) mod registry;
pub(crate) mod schema;
pub(crate) mod setting;
pub(crate) mod stream;
pub(crate) mod table;
pub(crate) mod validate;

pub use access::{AuthConfig, KernelTlsMode, TlsFilesConfig};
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
pub use streamcast_sys::CoreOptions;
pub use validate::{EXAMPLE_CONFIG, load_schema};

#[cfg(test)]
mod tests;
