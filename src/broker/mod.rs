//! The broker: wires the journal, lake, shards and HTTP server together, and starts and stops them in order.

mod commit_dispatch;
mod credential_watcher;
mod disk_guard;
mod embed;
mod error;
mod error_setting;
mod host;
mod node_admin;
mod placement;
mod preflight;
mod query;
mod relay;
mod replication;
mod root_watchdog;
mod security;
mod server;
mod upgrade;

pub(crate) use embed::check_settings;
pub use embed::{
    Broker, BrokerBuilder, BrokerHandle, Received, RetentionLimits, StartAt, StreamError, StreamHandle, StreamStats,
    Subscription, block_on,
};
pub use error::BrokerError;
pub(crate) use host::directories::nearest_directory;
pub(crate) use host::limits::{check_thread_limit, locked_bytes_needed};
pub(crate) use host::signals::{ignore_sigxfsz, is_sighup_ignored, with_signals_blocked};
pub(crate) use node_admin::{BrokerStatus, ReplicationStatus, client_url};
pub(crate) use preflight::{check_config, config_warnings};
pub(crate) use query::{local_sql_service, local_view_planner};
pub use replication::NodeError;
pub(crate) use replication::etcd_access;
pub(crate) use server::{ConfigLoader, announce, serve};
pub use upgrade::UpgradeError;
pub(crate) use upgrade::{UpgradeOutcome, UpgradeRequest, UpgradeStatus, answer_upgrade_check, is_upgrade_check};
