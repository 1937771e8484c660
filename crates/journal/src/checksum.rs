//! The checksum of a batch. SQLite has none for its main file, and a byte that a disk has changed would be served, sealed and
//! published as if it had been sent.
//!
//! A batch keeps its size for life, or purging it would leave copies of its neighbours behind ([`super::purge`]). So the checksum
//! is four bytes and no number, of which SQLite stores as many bytes as it needs; and a batch that has none never gets one.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};

use super::sql::create_batches;

/// What the functions here want of a query, as its first columns.
pub(super) const COLUMNS: &str = "first_offset, count, ts_us, stamps, body, checksum";

/// A CRC-32, the highest byte first.
pub(super) type Checksum = [u8; 4];

/// That of a batch: of its three numbers as eight bytes each, the lowest first, then its stamps and its body.
pub(super) fn of(numbers: [i64; 3], stamps: Option<&str>, body: &[u8]) -> Checksum {
    let mut sum = crc32fast::Hasher::new();
    sum.update(numbers.map(i64::to_le_bytes).as_flattened());
    sum.update(stamps.unwrap_or_default().as_bytes());
    sum.update(body);
    sum.finalize().to_be_bytes()
}

fn of_row(row: &Row<'_>, body: &[u8]) -> rusqlite::Result<Checksum> {
    Ok(of([row.get(0)?, row.get(1)?, row.get(2)?], row.get_ref(3)?.as_str_or_null()?, body))
}

/// Whether a stored batch is what was written. One without a checksum is believed.
pub(super) fn is_intact(row: &Row<'_>) -> bool {
    match (row.get_ref(4), row.get_ref(5)) {
        (_, Ok(ValueRef::Null)) => true,
        (Ok(ValueRef::Text(body)), Ok(ValueRef::Blob(kept))) => of_row(row, body).is_ok_and(|sum| sum == kept),
        _ => false,
    }
}

/// The checksum for a stored batch that gets another body. What was damaged stays so.
pub(super) fn for_body(row: &Row<'_>, body: &[u8]) -> rusqlite::Result<Option<Checksum>> {
    if row.get_ref(5)? == ValueRef::Null {
        return Ok(None);
    }
    let sum = of_row(row, body)?;
    Ok(Some(if is_intact(row) { sum } else { sum.map(|byte| !byte) }))
}

/// The step to the format with checksums, for a journal that has none. Batches are copied: one that is older than a column of its
/// table grows when it is first changed. After an orderly stop there are none.
pub(super) fn upgrade(connection: &Connection) -> rusqlite::Result<String> {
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
