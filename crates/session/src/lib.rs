//! Sessions: what a shard does with the connections of subscribers and publishers (wire.md sections 1 to 9).
//!
//! The session room knows the wire, schemas and the shard's engine. The log is behind two channels: jobs for
//! the writer, pages from the readers. Nothing here waits.

mod app;
mod append;
mod arrears;
mod chores;
mod conflated;
mod filter_room;
mod greeting;
mod hub;
mod late;
mod outbox;
mod passes;
mod publisher;
mod remote;
mod served;
mod subscriber;
pub mod tls;

pub use app::{SessionApp, SessionContext};
pub use passes::attach_grant;
pub use remote::{ConnectionToken, LIVE_ORIGIN_NONE, LiveOnlyRows, SessionMessage, send_commit};
pub use served::{ServedStream, SharedStreamTable, StreamSettings, StreamTable, StreamTableLimits, load_end_offset};
