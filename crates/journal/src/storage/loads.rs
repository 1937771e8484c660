//! The record of each bulk load. Its commit makes the load's Parquet files part of the stream
//! (docs/internals/storage-format.md#loads).

use std::ops::Range;

use rusqlite::types::Type;
use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};
use streamcast_proto::json;

/// A committed bulk load, whose rows are in Parquet files and never in the journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadRecord {
    /// Chosen by the client, which looks it up after a lost answer.
    pub id: String,
    /// Offsets of the rows; never empty.
    pub offsets: Range<i64>,
    /// Timestamp of all rows, in Unix microseconds.
    pub ts_us: i64,
    /// Whether subscribers who asked only for new rows skip these.
    pub is_backfill: bool,
    /// Number of rows that the stream's unique key dropped.
    pub dropped: u64,
    /// Digests of the input files.
    pub inputs: Vec<String>,
    /// Names of the Parquet files, in offset order; empty after a restore, which finds them in the table.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
}

/// Stores a load inside the caller's transaction. A restore may store one again.
pub(crate) fn write(connection: &Connection, stream: u32, load: &LoadRecord) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO loads (stream, first_offset, record) VALUES (?1, ?2, ?3)";
    connection.execute(sql, params![stream, load.offsets.start, serde_json::json!(load).to_string()]).map(drop)
}

/// Reads a stream's loads that start at or above `from`, in offset order.
pub(crate) fn read(connection: &Connection, stream: u32, from: i64) -> rusqlite::Result<Vec<LoadRecord>> {
    let sql = "SELECT record FROM loads WHERE stream = ?1 AND first_offset >= ?2 ORDER BY first_offset";
    let mut statement = connection.prepare_cached(sql)?;
    let loads = statement.query_map(params![stream, from], |row| {
        json::deserialize(row.get_ref(0)?.as_str()?)
            .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, error.to_string().into()))
    })?;
    loads.collect()
}
