//! Composition: what a broker is made of, in what order it starts, and in what order it stops.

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

pub use check::{check, doubts};
pub use directories::nearest_directory;
pub use error::BrokerError;
pub use limits::{locked_bytes_needed, try_threads};
pub use remains::clear_name;
pub use running::{Broker, announce, run};
pub use signals::{ignores_hangups, survive_file_limit, uninterrupted};
pub use streams::Streams;
pub use tables::{accept_loss, mover_settings, open_root, s3};
