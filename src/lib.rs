//! streamcast-uring: a durable fan-out server. See `docs/internals/architecture.md` for the path of a row.

pub mod broker;
pub mod cli;
pub mod config;
pub mod demo;
mod error_report;
pub mod logging;
