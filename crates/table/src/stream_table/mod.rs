//! One Iceberg table with the rows of all logs of a stream, for the REST catalog (docs/internals/storage-format.md,
//! "Stream tables").
//!
//! The logs' tables remain the source of truth. This table is derived from their current snapshots, so compaction,
//! retention and purges need no second commit, and any of its files can be written again.

mod copies;
mod plan;
mod snapshot;

pub use copies::{ConvertedLog, remove_outdated_copies};
pub use plan::StreamTable;
pub use snapshot::StreamTableMetadata;

/// Directory within a log's table that holds the derived files.
pub(crate) const STREAM_TABLE_DIRECTORY: &str = "_stream/";
