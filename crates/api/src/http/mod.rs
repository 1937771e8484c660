//! The HTTP server: batch API, control API, statistics, metrics, health checks and console, served on background cores.
//!
//! Shards accept all connections and pass those that are not WebSocket upgrades to [`HttpServerHandle::adopt`]. A
//! connection that upgrades later returns to a shard through [`HttpSettings::on_upgrade`].

pub(crate) mod auth;
pub(crate) mod batches;
pub(crate) mod body;
pub(crate) mod connection;
pub(crate) mod console;
pub(crate) mod content_encoding;
pub(crate) mod control;
pub(crate) mod cors;
mod event_stream_retry;
mod forward;
mod forwarded_prefix;
pub(crate) mod host;
mod iceberg_catalog;
pub(crate) mod monitoring;
pub(crate) mod normalize;
pub(crate) mod openapi;
pub(crate) mod page;
pub(crate) mod response;
pub(crate) mod routes;
mod routing;
pub(crate) mod server;
pub(crate) mod settings;

#[cfg(test)]
mod tests;

pub use host::{Authorization, HostAuthorization, HostHttpSettings};
pub use response::HttpServerError;
pub use routes::is_reserved_path;
pub use routing::{ProbeFailure, RequestRouter, Route, RoutedRequest, Upstream, UpstreamTrust};
pub use server::{HttpConnectionRejectedError, HttpServerHandle, RequestDemand, start_http_server};
pub use settings::{HttpLimits, HttpSettings, HttpUpgradeRequest, UpgradeCallback};
