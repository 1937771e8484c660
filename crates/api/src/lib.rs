//! The broker's HTTP server: the batch, control, admin and SQL APIs, metrics and the web console.
//!
//! This crate parses requests, checks credentials, calls `streamcast-streams` and renders the result. Only it knows
//! HTTP statuses. [`start_http_server`] takes the broker's services in [`HttpSettings`].
//!
//! The server runs on one thread with a single-threaded tokio runtime. It does not own the broker's main listener:
//! shards accept all connections and pass those that speak plain HTTP to [`HttpServerHandle::adopt`]. The routes are
//! specified in `docs/reference/http-api.md`.
//!
//! # Invariants
//!
//! - [`HttpServerHandle::adopt`], which shards call, never waits for the HTTP thread. Disk I/O and expensive parsing run
//!   on blocking threads, with a limit per kind of work.
//! - A request is authenticated before any stream is looked up.
//!
//! # Example
//!
//! Serve a health check on a connection that was accepted elsewhere:
//!
//! ```
//! use std::io::{Read, Write};
//! use std::net::{TcpListener, TcpStream};
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use streamcast_api::{HttpSettings, start_http_server};
//! use streamcast_sys::ProcessState;
//!
//! // A broker would pass upgraded WebSocket connections back to a shard here.
//! let settings = HttpSettings::new(Arc::new(|_socket, _request, _unread, _tls| {}));
//! let server = start_http_server(settings, Arc::new(ProcessState::new(1)), || {})?;
//!
//! let listener = TcpListener::bind("127.0.0.1:0")?;
//! let mut client = TcpStream::connect(listener.local_addr()?)?;
//! server.adopt(listener.accept()?.0, Vec::new())?;
//!
//! client.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
//! let mut response = String::new();
//! client.read_to_string(&mut response)?;
//! assert!(response.ends_with(r#"{"status":"ok"}"#));
//!
//! server.stop(Duration::from_secs(1))?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod admin;
mod http;
mod query;

pub use admin::{ADMIN_SOCKET_FILE, AdminSocketPath, NodeAdmin};
pub use axum;
pub use http::{
    Authorization, HostAuthorization, HostHttpSettings, HttpConnectionRejectedError, HttpLimits, HttpServerError,
    HttpServerHandle, HttpSettings, HttpUpgradeRequest, ProbeFailure, RequestDemand, RequestRouter, Route,
    RoutedRequest, UpgradeCallback, Upstream, UpstreamTrust, is_reserved_path, start_http_server,
};
pub use query::{
    SqlCaller, SqlError, SqlErrorKind, SqlOutput, SqlRequest, SqlService, SqlServiceStats, SqlSession, StreamReadCheck,
};
