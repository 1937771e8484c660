//! The HTTP server: batch API, control API, statistics, metrics, health checks and console, served on background cores.
//!
//! Shards accept all connections and pass those that are not WebSocket upgrades to [`HttpServerHandle::adopt`]. A
//! connection that upgrades later returns to a shard through [`HttpSettings::on_upgrade`].

mod access;
mod activity;
mod audit;
mod batches;
mod body;
mod caller;
mod coding;
mod connection;
pub mod console;
mod control;
mod cors;
mod errors;
mod handed;
mod health;
mod lent;
mod lookout;
mod metrics;
mod openapi;
mod page;
mod pieces;
mod places;
mod plain;
mod process;
mod routes;
mod server;
mod settings;
mod spelled;
mod stats;
mod upgrade;

#[cfg(test)]
mod tests;

pub use caller::HttpCaller;
pub use errors::HttpServerError;
pub use routes::is_reserved_path;
pub use server::{AdoptError, HttpServerHandle, start_http_server};
pub use settings::{HttpLimits, HttpSettings, HttpUpgradeRequest, UpgradeCallback};
