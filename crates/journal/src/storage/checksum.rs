//! Batch checksums. SQLite does not checksum its main file, so without them a corrupt byte would be replayed, sealed
//! and published.
//!
//! A stored batch must never change size, or purging it would leave stale copies of neighbouring batches in the file.
//! The checksum is therefore a four-byte blob rather than a variable-length integer, and a batch without a checksum
//! never gets one.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};

use super::database::create_batches;

/// Columns that a query on a batch table must select first, in this order, for its rows to be passed to the checksum
/// functions.
pub(crate) const COLUMNS: &str = "first_offset, count, ts_us, stamps, body, checksum";

/// Big-endian CRC-32 of a batch.
pub(crate) type BatchChecksum = [u8; 4];

/// Computes a batch's CRC-32 over its first offset, row count and last timestamp (each a little-endian `i64`), its
/// encoded timestamps and its body.
pub(crate) fn compute(numbers: [i64; 3], stamps: Option<&str>, body: &[u8]) -> BatchChecksum {
    let mut sum = crc32fast::Hasher::new();
    sum.update(numbers.map(i64::to_le_bytes).as_flattened());
    sum.update(stamps.unwrap_or_default().as_bytes());
    sum.update(body);
    sum.finalize().to_be_bytes()
}

fn compute_for_row(row: &Row<'_>, body: &[u8]) -> rusqlite::Result<BatchChecksum> {
    Ok(compute([row.get(0)?, row.get(1)?, row.get(2)?], row.get_ref(3)?.as_str_or_null()?, body))
}

/// Verifies a stored batch against its checksum. A batch without a checksum passes.
pub(crate) fn is_intact(row: &Row<'_>) -> bool {
    match (row.get_ref(4), row.get_ref(5)) {
        (_, Ok(ValueRef::Null)) => true,
        (Ok(ValueRef::Text(body)), Ok(ValueRef::Blob(stored))) => {
            compute_for_row(row, body).is_ok_and(|sum| sum == stored)
        }
        _ => false,
    }
}

/// Computes the checksum for a stored batch whose body is being replaced. A corrupt batch gets a wrong checksum, so the
/// corruption stays detectable.
pub(crate) fn recompute_for_body(row: &Row<'_>, body: &[u8]) -> rusqlite::Result<Option<BatchChecksum>> {
    if row.get_ref(5)? == ValueRef::Null {
        return Ok(None);
    }
    let sum = compute_for_row(row, body)?;
    Ok(Some(if is_intact(row) { sum } else { sum.map(|byte| !byte) }))
}

/// Returns the SQL of the format migration that adds checksums. The batch tables are copied, because after `ADD COLUMN`
/// a row would grow on its first update. The tables are empty after a clean shutdown.
pub(crate) fn upgrade(connection: &Connection) -> rusqlite::Result<String> {
    let streams =
        "SELECT CAST(substr(name, 9) AS INTEGER) FROM sqlite_schema WHERE type = 'table' AND name GLOB 'batches_*'";
    let step = |row: &Row<'_>| {
        let stream: u32 = row.get(0)?;
        Ok(format!(
            "ALTER TABLE batches_{stream} RENAME TO unchecked; {};
             INSERT INTO batches_{stream} SELECT *, NULL FROM unchecked ORDER BY first_offset; DROP TABLE unchecked;",
            create_batches(stream)
        ))
    };
    connection.prepare(streams)?.query_map([], step)?.collect()
}
