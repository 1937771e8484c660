//! The broker: wires the journal, lake, shards and HTTP server together, and starts and stops them in order.

mod access;
mod awake;
mod batches;
mod blame;
mod build;
mod check;
mod claims;
mod clock;
mod declared;
mod delivery;
mod directories;
mod error;
mod ground;
mod limits;
mod managed;
mod memory;
mod notify;
mod remains;
mod restraint;
mod running;
mod signals;
mod sockets;
mod streams;
#[cfg(test)]
mod streams_tests;
mod succession;
mod tables;

pub use check::{check_config, config_warnings};
pub use directories::nearest_directory;
pub use error::BrokerError;
pub use limits::{check_thread_limit, locked_bytes_needed};
pub use remains::vacate_name_offline;
pub use running::{Broker, announce, serve};
pub use signals::{ignore_sigxfsz, is_sighup_ignored, with_signals_blocked};
pub use streams::StreamManager;
pub use tables::{accept_loss, maintenance_settings, open_data_root, s3_config};
