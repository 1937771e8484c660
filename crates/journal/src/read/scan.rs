//! Scans a stream's rows in the journal in offset order, verifying batch checksums.

use rusqlite::{Connection, Row, params};

use crate::storage::checksum::{COLUMNS, is_intact};
use crate::storage::timestamps;
use crate::storage::timestamps::TimestampRun;

/// Error from scanning the batches of a stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BatchScanError {
    /// Error: the SQLite query that scans a stream's row batches failed.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
    /// Error: the stored row batch that starts at this offset is corrupt. Its checksum or its row count does not match
    /// its contents.
    #[error("journal batch at offset {0} is corrupt")]
    Corrupt(i64),
}

/// Calls `visit` with the offset, timestamp and canonical encoding of each row in `[from, until)`, until `visit`
/// returns false.
pub(crate) fn scan(
    connection: &Connection,
    stream: u32,
    from: i64,
    until: i64,
    mut visit: impl FnMut(i64, i64, &[u8]) -> bool,
) -> Result<(), BatchScanError> {
    let sql = format!(
        "SELECT {COLUMNS} FROM batches_{stream} WHERE first_offset < ?2 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM batches_{stream} WHERE first_offset <= ?1), ?1) ORDER BY first_offset"
    );
    let mut statement = connection.prepare_cached(&sql)?;
    let mut rows = statement.query(params![from, until])?;
    while let Some(row) = rows.next()? {
        if !scan_batch(row, from, until, &mut visit)? {
            break;
        }
    }
    Ok(())
}

/// Visits the rows of one batch. Returns false if `visit` stopped the scan.
fn scan_batch(
    row: &Row<'_>,
    from: i64,
    until: i64,
    visit: &mut impl FnMut(i64, i64, &[u8]) -> bool,
) -> Result<bool, BatchScanError> {
    let first_offset: i64 = row.get(0)?;
    let count: u32 = row.get(1)?;
    let end_offset = first_offset.saturating_add(i64::from(count));
    if end_offset <= from {
        return Ok(true);
    }
    let corrupt = || BatchScanError::Corrupt(first_offset);
    let runs = match row.get_ref(3)?.as_str_or_null().map_err(|_| corrupt())? {
        None => vec![TimestampRun { rows: count, ts_us: row.get(2)? }],
        Some(text) => timestamps::parse(text, count).ok_or_else(corrupt)?,
    };
    let body = row.get_ref(4)?.as_bytes().map_err(|_| corrupt())?;
    if !is_intact(row) {
        return Err(corrupt());
    }
    let skipped = (from - first_offset).max(0) as usize;
    let mut start = match skipped.checked_sub(1) {
        None => 0,
        Some(last) => memchr::memchr_iter(b'\n', body).nth(last).ok_or_else(corrupt)? + 1,
    };
    let mut timestamps = runs.iter().flat_map(|run| std::iter::repeat_n(run.ts_us, run.rows as usize)).skip(skipped);
    for offset in first_offset.max(from)..end_offset.min(until) {
        let length = memchr::memchr(b'\n', &body[start..]).ok_or_else(corrupt)?;
        let ts_us = timestamps.next().ok_or_else(corrupt)?;
        if !visit(offset, ts_us, &body[start..start + length]) {
            return Ok(false);
        }
        start += length + 1;
    }
    Ok(true)
}
