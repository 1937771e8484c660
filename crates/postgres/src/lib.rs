//! The PostgreSQL wire protocol for the broker's SQL (docs/reference/postgres.md).
//!
//! A session turns each query into a request to `/v1/query` with the client's credentials, without a socket. Grants,
//! quotas, limits, the audit log and forwarding to a leader are therefore those of HTTP. The result arrives as Arrow,
//! and is encoded for the client a batch at a time.
//!
//! All sessions run on one thread, which [`PostgresServer::start`] creates.
//!
//! # Invariants
//!
//! - A password is requested only over TLS or from a loopback address.
//! - A result is complete or is followed by an error.
//! - The number of connections is bounded, as are the memory and the idle time of each.

mod command;
mod connection;
mod copy;
mod error;
mod execute;
mod login;
mod parameters;
mod portal;
mod server;
mod session;
mod settings;
mod tokens;
mod values;

pub use server::PostgresServer;
