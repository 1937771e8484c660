//! Finds the rows of a durable stream by time, by count and by key, for `since`, `until`, `last` and `snapshot=latest`.
//!
//! Everything here is derived from the log, and reads it through the journal's reader pool like any replay. It
//! therefore sees the journal, local files, the bucket and finished logs alike, and adds nothing to the commit path.
//!
//! - [`SeekService`] owns one thread for searches, and another for key indexes and snapshots.
//! - [`StreamLog::resolve`] turns a [`RangeRequest`] into offsets, and [`StreamLog::wait_for_end`] does so for an end
//!   time in the future.
//! - A [`KeyIndex`] holds the latest row of every key, and yields a [`LatestSnapshot`].
//! - A [`RangeResolver`] answers the same questions for a log on another server.
//!
//! # Invariants
//!
//! - Once an end offset was returned for a time, no row with an earlier timestamp is committed at or above it.
//! - A snapshot has exactly the latest row of every key below its end offset. It reflects the erasures recorded below
//!   that offset; callers must not send it after a later one.

mod error;
mod latest;
mod log;
mod range;
mod service;

pub use error::SeekError;
pub use latest::index::{KeyIndex, KeyIndexSpec};
pub use latest::snapshot::{LatestSnapshot, SnapshotBuilder, SnapshotPage};
pub use log::StreamLog;
pub use range::{RangeRequest, RangeResolver, ResolvedRange, SeekFuture};
pub use service::{SeekHandle, SeekService, SeekTask};
