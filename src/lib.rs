//! streamcast-uring: a durable fan-out server. See `docs/architecture.md` for the way of a row.

pub mod broker;
pub mod cli;
pub mod config;
pub mod demo;
pub mod logging;
