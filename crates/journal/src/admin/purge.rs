//! Purge: physical removal of erased rows from the journal (docs/internals/storage-format.md, "Purging").
//!
//! Each step is a short transaction between two commits, and a purge can resume after a crash. The phases are:
//!
//! 1. Overwrite erased rows with spaces, in place. Rewriting a batch at another size could split pages, which leaves
//!    stale copies in their unused parts.
//! 2. Delete the batches that contain only erased rows.
//! 3. Overwrite all free pages, which still hold the bytes of evicted batches.
//! 4. Reset the WAL, which holds copies of all those pages.

use std::ops::RangeInclusive;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::{Deserialize, Serialize};

use super::command::CommandContext;
use super::transaction::{TransactionFailure, in_transaction};
use super::view::JournalView;
use crate::error::JournalError;
use crate::storage::{checksum, holes};
use crate::wal::file::checkpoint_with_timeout;
use crate::writer::store;

/// Approximate bytes of batches rewritten per purge step.
const STEP_BYTES: usize = 1 << 20;

/// Maximum number of batches and holes examined per transaction while purging erased rows.
const STEP_LOOKUPS: usize = 4096;

/// Maximum bytes of free pages overwritten per scrub step.
const STEP_FREE_BYTES: i64 = 256 << 10;

/// Number of zero-filled filler rows deleted per transaction, after they have overwritten SQLite's free pages.
const STEP_ZERO_ROWS: i64 = 4;

/// Maximum time that a WAL reset waits for readers.
const WAL_RESET_TIMEOUT: Duration = Duration::from_millis(50);

/// Position at which the incremental purge of a stream's erased rows resumes. The default starts at the first batch and
/// covers all erasures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ErasedRowPurgeCursor {
    /// Marker (identifying offset) of the oldest erasure whose rows this purge removes.
    since: i64,
    /// Phase of the purge: false while erased rows are being overwritten, true while fully erased batches are being
    /// deleted.
    is_deleting: bool,
    /// Stream offset at which the next purge transaction starts.
    from: i64,
}

impl ErasedRowPurgeCursor {
    /// Returns a cursor that purges, from the start of the stream, the erasure at offset `marker` and all later
    /// erasures.
    #[must_use]
    pub fn since(marker: i64) -> Self {
        Self { since: marker, ..Self::default() }
    }
}

/// Result of [`Command::ResetWal`](crate::Command::ResetWal).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalResetOutcome {
    /// Success: the WAL was checkpointed and truncated.
    Done,
    /// The WAL reset was not attempted because a checkpoint is running or an fsync has failed. Retrying is cheap.
    CheckpointPending,
    /// An open read transaction prevented the WAL reset. Commits were stalled while the writer waited for the reader.
    BlockedByReader,
}

impl JournalView<'_> {
    /// Returns the markers of a stream's oldest and newest unpurged erasures, and the timestamp of the oldest in
    /// microseconds. If given, `from` is a marker below which all erasures are known to be purged. Returns `None` for a
    /// deleted stream, whose rows are removed anyway.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn unpurged(&self, stream: u32, from: Option<i64>) -> Result<Option<(i64, i64, i64)>, JournalError> {
        // Erasures are purged in order and never deleted, so search backwards for the last purged one.
        let sql = "SELECT marker, (SELECT max(marker) FROM erasures WHERE stream = ?1), ts_us FROM erasures
                   WHERE stream = (SELECT id FROM streams WHERE id = ?1) AND purged_us IS NULL AND marker >= coalesce(?2,
                   (SELECT marker FROM erasures WHERE stream = ?1 AND purged_us IS NOT NULL ORDER BY marker DESC LIMIT 1), 0)
                   ORDER BY marker LIMIT 1";
        let read = || self.connection.prepare_cached(sql)?.query_row(params![stream, from], |row| row.try_into());
        read().optional().map_err(self.sql_error("read erasures"))
    }
}

impl CommandContext<'_> {
    /// Purges a bounded amount of a stream's erased rows. Returns the cursor for the next step, or `None` when done.
    pub(super) fn purge_step(
        &mut self,
        stream: u32,
        cursor: ErasedRowPurgeCursor,
    ) -> Result<Option<ErasedRowPurgeCursor>, JournalError> {
        self.with_secure_delete("purge erased rows", |connection| purge(connection, stream, cursor))
    }

    /// Overwrites a bounded number of free pages. Returns false when done. Set `first` on the first step, to restart a
    /// scrub that was interrupted while releasing pages.
    pub(super) fn scrub_step(&mut self, first: bool) -> Result<bool, JournalError> {
        self.with_secure_delete("overwrite free pages", |connection| {
            in_transaction(connection, |connection| scrub(connection, first))
        })
    }

    /// Checkpoints and truncates the WAL, then starts preallocating it again with zeros.
    pub(super) fn reset_wal(&mut self) -> Result<WalResetOutcome, JournalError> {
        if self.writer.as_mut().is_some_and(|writer| !writer.checkpointer.can_reset_wal()) {
            return Ok(WalResetOutcome::CheckpointPending);
        }
        // Use a short timeout for the checkpoint: it blocks all commits while it waits for readers, which normally
        // finish within milliseconds.
        match checkpoint_with_timeout(self.connection, "TRUNCATE", WAL_RESET_TIMEOUT) {
            Ok(true) => self
                .writer
                .as_mut()
                .map_or(Ok(()), |writer| writer.preallocator.begin())
                .map(|()| WalResetOutcome::Done),
            Ok(false) => Ok(WalResetOutcome::BlockedByReader),
            Err(error) if is_busy(&error) => Ok(WalResetOutcome::BlockedByReader),
            Err(error) => {
                if let Some(writer) = &mut self.writer {
                    writer.checkpointer.record_reset_failure(&error);
                }
                Err(self.view().sql_error("reset the WAL")(error))
            }
        }
    }

    /// Records that the erasures in `markers` are fully purged.
    pub(super) fn mark_purged(
        &mut self,
        stream: u32,
        markers: RangeInclusive<i64>,
        now_us: i64,
    ) -> Result<(), JournalError> {
        let sql =
            "UPDATE erasures SET purged_us = ?4 WHERE stream = ?1 AND marker BETWEEN ?2 AND ?3 AND purged_us IS NULL";
        let (first, last) = markers.into_inner();
        self.transact("mark erasures as purged", |connection| {
            connection.execute(sql, params![stream, first, last, now_us]).map(drop)
        })
    }

    /// Runs `step` with SQLite's `secure_delete` on, so that freed pages are zeroed immediately.
    fn with_secure_delete<T>(
        &mut self,
        action: &'static str,
        step: impl FnOnce(&mut Connection) -> Result<T, TransactionFailure>,
    ) -> Result<T, JournalError> {
        self.ensure_can_commit(action)?;
        self.connection.pragma_update(None, "secure_delete", true).map_err(self.view().sql_error(action))?;
        let done = step(self.connection);
        // Switch SQLite's `secure_delete` back to `FAST`, because zeroing every freed page is too expensive for
        // ordinary deletes.
        self.connection.pragma_update(None, "secure_delete", "FAST").map_err(self.view().sql_error(action))?;
        done.map_err(|failed| self.record_failure(action, failed))
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    let code = error.sqlite_error_code();
    matches!(code, Some(rusqlite::ErrorCode::DatabaseBusy | rusqlite::ErrorCode::DatabaseLocked))
}

/// Runs one purge step from `cursor`, limited to about [`STEP_BYTES`]: blanks erased rows or deletes fully erased
/// batches.
fn purge(
    connection: &mut Connection,
    stream: u32,
    mut cursor: ErasedRowPurgeCursor,
) -> Result<Option<ErasedRowPurgeCursor>, TransactionFailure> {
    let next_phase =
        if cursor.is_deleting { None } else { Some(ErasedRowPurgeCursor { is_deleting: true, from: 0, ..cursor }) };
    in_transaction(connection, |connection| {
        let mut bytes = 0;
        for _ in 0..STEP_LOOKUPS {
            let Some((first, end)) = batch_range(connection, stream, cursor.from)? else { return Ok(next_phase) };
            let Some(hole) = next_erased(connection, stream, first.max(cursor.from), cursor.since)? else {
                return Ok(next_phase);
            };
            if hole >= end {
                cursor.from = hole;
                continue;
            }
            bytes += match cursor.is_deleting {
                false => blank_erased_rows(connection, stream, first, end)?,
                true if holes::count_between(connection, stream, first, end)? == end.abs_diff(first) => {
                    delete(connection, stream, first)?
                }
                true => 0,
            };
            cursor.from = end;
            if bytes >= STEP_BYTES {
                break;
            }
        }
        Ok(Some(cursor))
    })
}

/// Returns the first offset at or above `offset` whose row is logically erased but still physically stored. Only the
/// erasure recorded at offset `since` and later erasures are considered.
fn next_erased(connection: &Connection, stream: u32, offset: i64, since: i64) -> rusqlite::Result<Option<i64>> {
    let mut statement = connection.prepare_cached(
        "SELECT max(first_offset, ?2) FROM skipped WHERE stream = ?1 AND end_offset > ?2 AND marker >= ?3 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
         ORDER BY first_offset LIMIT 1",
    )?;
    statement.query_row(params![stream, offset, since], |row| row.get(0)).optional()
}

/// Offset range of the batch that contains `offset`, or else of the first batch above it.
fn batch_range(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    let sql = format!(
        "SELECT first_offset, first_offset + count FROM batches_{stream}
         WHERE first_offset + count > ?1 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM batches_{stream} WHERE first_offset <= ?1), ?1)
         ORDER BY first_offset LIMIT 1"
    );
    let mut statement = connection.prepare_cached(&sql)?;
    statement.query_row([offset], |row| Ok((row.get(0)?, row.get(1)?))).optional()
}

/// Overwrites a batch's erased rows with spaces; readers skip them by offset. Returns the size of the batch in bytes.
fn blank_erased_rows(connection: &Connection, stream: u32, first_offset: i64, end: i64) -> rusqlite::Result<usize> {
    let sql = format!("SELECT {} FROM batches_{stream} WHERE first_offset = ?1", checksum::COLUMNS);
    let mut statement = connection.prepare_cached(&sql)?;
    let mut rows = statement.query([first_offset])?;
    let row = rows.next()?.ok_or(rusqlite::Error::QueryReturnedNoRows)?;
    let mut body = row.get_ref(4)?.as_bytes()?.to_vec();
    let count = end.abs_diff(first_offset);
    // A batch stores one row per line. If its line count differs from its row count, blanking by line number would
    // destroy recoverable rows and miss the erased ones.
    if memchr::memchr_iter(b'\n', &body).count() as u64 != count {
        let message = format!("journal batch at offset {first_offset} is corrupt: expected {count} rows");
        return Err(rusqlite::Error::SqliteFailure(
            rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CORRUPT),
            Some(message),
        ));
    }
    let mut holes = holes::within(connection, stream, first_offset, end)?.into_iter().peekable();
    let mut is_changed = false;
    for (line, offset) in body.split_mut(|byte| *byte == b'\n').zip(first_offset..end) {
        while holes.next_if(|(_, end)| *end <= offset).is_some() {}
        if holes.peek().is_some_and(|(first, _)| *first <= offset) && line.iter().any(|byte| *byte != b' ') {
            line.fill(b' ');
            is_changed = true;
        }
    }
    if is_changed {
        let sum = checksum::recompute_for_body(row, &body)?;
        drop(rows);
        // The erased rows were overwritten with spaces, so the batch keeps its size. SQLite therefore updates it in
        // place and leaves no copy of the old bytes.
        let sql = format!("UPDATE batches_{stream} SET body = ?2, checksum = ?3 WHERE first_offset = ?1");
        connection.prepare_cached(&sql)?.execute(params![first_offset, store::UncheckedUtf8SqlText(&body), sum])?;
    }
    Ok(body.len())
}

/// Overwrites every erased row of a stream, inside the caller's transaction.
pub(crate) fn blank_all_erased_rows(connection: &Connection, stream: u32) -> rusqlite::Result<()> {
    let mut from = 0;
    while let Some((first, end)) = batch_range(connection, stream, from)? {
        if holes::count_between(connection, stream, first, end)? > 0 {
            blank_erased_rows(connection, stream, first, end)?;
        }
        from = end;
    }
    Ok(())
}

/// Deletes one batch and returns its size in bytes.
fn delete(connection: &Connection, stream: u32, first_offset: i64) -> rusqlite::Result<usize> {
    let sql = format!("DELETE FROM batches_{stream} WHERE first_offset = ?1 RETURNING octet_length(body)");
    let bytes = connection.prepare_cached(&sql)?.query_row([first_offset], |row| row.get::<_, i64>(0))?;
    Ok(usize::try_from(bytes).unwrap_or(0))
}

/// Runs one step of overwriting SQLite's free pages, which may hold erased data: fills them with zero-filled rows, then
/// deletes those rows. The next purge deletes filler rows left by a crash.
fn scrub(connection: &Connection, first: bool) -> rusqlite::Result<bool> {
    let number = |pragma: &str| connection.query_row(&format!("PRAGMA {pragma}"), [], |row| row.get::<_, i64>(0));
    let zeros_table =
        connection.query_row("SELECT 1 FROM sqlite_schema WHERE name = 'zeros'", [], |_| Ok(())).optional()?;
    if first && zeros_table.is_some() {
        connection.execute("DELETE FROM zeros WHERE id < 0", [])?;
    }
    let is_releasing = match zeros_table {
        Some(()) => connection.query_row("SELECT 1 FROM zeros WHERE id < 0", [], |_| Ok(())).optional()?.is_some(),
        None => false,
    };
    let free = number("freelist_count")?;
    if !is_releasing && free > 0 {
        connection.execute_batch("CREATE TABLE IF NOT EXISTS zeros (id INTEGER PRIMARY KEY, bytes BLOB) STRICT")?;
        let bytes = (free * (number("page_size")? - 4)).min(STEP_FREE_BYTES);
        connection.execute("INSERT INTO zeros (bytes) VALUES (zeroblob(?1))", [bytes])?;
        return Ok(true);
    }
    if zeros_table.is_none() {
        return Ok(false);
    }
    // Insert a sentinel row with id -1 to record that all free pages have been overwritten with zero-filled rows.
    // Otherwise the pages freed by deleting those rows would be filled again, endlessly.
    connection.execute("INSERT OR IGNORE INTO zeros (id) VALUES (-1)", [])?;
    let sql = "DELETE FROM zeros WHERE id IN (SELECT id FROM zeros WHERE id > 0 LIMIT ?1)";
    if connection.execute(sql, [STEP_ZERO_ROWS])? > 0 {
        return Ok(true);
    }
    connection.execute_batch("DROP TABLE zeros")?;
    Ok(false)
}

/// Ids of the streams that have unpurged erasures.
pub(crate) fn unpurged(connection: &Connection) -> rusqlite::Result<Vec<u32>> {
    let mut statement =
        connection.prepare("SELECT DISTINCT stream FROM erasures WHERE purged_us IS NULL ORDER BY stream")?;
    let rows = statement.query_map([], |row| row.get(0))?;
    rows.collect()
}
