//! The batch API without its HTTP: positions and cursors, requests and answers, validators, inserts, reads and
//! erasures (docs/batches.md).
//!
//! What is a function of bytes is in files of its own ([`token`], [`body`], [`validator`], [`render`]); [`Service`]
//! puts them together with the writer and the readers. Every row is an ordinary row of the log: an insert is a frame
//! of one more kind of publisher, a read is a replay.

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

pub use answers::{Answers, HTTP_SHARD};
pub use directory::{Created, Directory, FirstValidator};
pub use erase::view as view_erasure;
pub use error::ApiError;
pub use helper::with_helper;
pub use service::{Check, Service, Stream};
