//! The transport-independent part of the batch API: cursors, inserts, validators, reads and erasures
//! (`docs/reference/http-api.md`).
//!
//! [`BatchService`] connects the pure parsing and rendering modules to the journal's writer and readers. Entries are
//! ordinary rows: an insert is appended like a publish frame, and a read is a replay.

mod answers;
pub mod body;
mod change;
mod directory;
mod duration;
mod effort;
mod erase;
pub mod error;
pub mod follow;
mod growth;
mod helper;
mod insert;
pub mod limits;
pub mod name;
mod nesting;
mod pattern;
pub mod pieces;
mod purge;
pub mod read;
pub mod render;
pub mod retention;
pub mod room;
mod scan;
mod service;
pub mod shared;
mod signature;
mod sip;
pub mod table;
pub mod time;
pub mod token;
mod utc;
pub mod validator;

pub use answers::{CommitWaiters, HTTP_SHARD_ID};
pub use directory::{InitialValidator, StreamCreation, StreamDirectory};
pub use erase::erasure_view as view_erasure;
pub use error::BatchApiError;
pub use helper::try_spawn_blocking;
pub use service::{BatchService, BatchStream, VersionedValidator};
