//! Taking the bytes of erased rows out of the journal (docs/batches.md, "Erasures"), in steps that are short enough to
//! come between two commits: each is a transaction of its own, and a crash in between leaves the rest.
//!
//! First such rows are overwritten with blanks where they lie. Batches are not written anew without them: a page that gets
//! full is divided, and then SQLite leaves copies of what was on it in parts of pages that nobody overwrites. Batches that are
//! nothing but blanks are deleted when there are no others. Then everything that is free in the file is overwritten, for batches
//! that were sealed leave their bytes behind in pages that wait to be used again. Last the write-ahead log begins anew, which
//! has copies of all these pages.

use std::ops::RangeInclusive;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, params};

use super::error::JournalError;
use super::office::Office;
use super::transaction::{Failed, in_transaction};
use super::{checksum, holes, store};
use crate::vfs::checkpoint_within;

/// Bytes of batches that one step rewrites, about.
const STEP_BYTES: usize = 1 << 20;

/// Batches and holes that one step looks at, at most.
const STEP_LOOKS: usize = 4096;

/// Bytes of free pages that one step overwrites, at most.
const STEP_FREE_BYTES: i64 = 256 << 10;

/// Rows of zeros that one step gives back.
const STEP_ZEROS: i64 = 4;

/// How long readers may keep the write-ahead log from beginning anew.
const PATIENCE: Duration = Duration::from_millis(50);

/// Where the purge of a stream's batches goes on. The default is the beginning, for all erasures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PurgeAt {
    /// The marker of the first erasure whose rows may be there still.
    since: i64,
    /// Whether all erased rows are overwritten, and batches are deleted that have no others.
    deletes: bool,
    /// The offset to go on from.
    from: i64,
}

impl PurgeAt {
    /// The beginning, for the erasures from `marker` on.
    #[must_use]
    pub fn since(marker: i64) -> Self {
        Self { since: marker, ..Self::default() }
    }
}

/// Whether the write-ahead log began anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// It did.
    Done,
    /// A pass moves it, or has failed: asking costs nothing.
    Moving,
    /// Somebody reads it: commits have waited for that a while.
    Read,
}

impl Office<'_> {
    /// The markers of the oldest and the newest erasure of a stream that are not purged, and the stamp of the oldest, in
    /// microseconds. Who knows that all before one are purged gives it as `from`. A deleted stream has none: its rows go anyway.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn unpurged(&self, stream: u32, from: Option<i64>) -> Result<Option<(i64, i64, i64)>, JournalError> {
        // They are purged in their order and kept for ever, so the last one that is purged is looked for from the end.
        let sql = "SELECT marker, (SELECT max(marker) FROM erasures WHERE stream = ?1), ts_us FROM erasures
                   WHERE stream = (SELECT id FROM streams WHERE id = ?1) AND purged_us IS NULL AND marker >= coalesce(?2,
                   (SELECT marker FROM erasures WHERE stream = ?1 AND purged_us IS NOT NULL ORDER BY marker DESC LIMIT 1), 0)
                   ORDER BY marker LIMIT 1";
        let read = || self.connection.prepare_cached(sql)?.query_row(params![stream, from], |row| row.try_into());
        read().optional().map_err(self.refused("read erasures"))
    }

    /// Overwrites erased rows of a stream; gives where to go on, or none at the end.
    ///
    /// # Errors
    /// When SQLite refuses. The step may be repeated.
    pub fn purge_step(&mut self, stream: u32, at: PurgeAt) -> Result<Option<PurgeAt>, JournalError> {
        self.thoroughly("purge erased rows", |connection| purge(connection, stream, at))
    }

    /// Overwrites some of what is free in the file; false when nothing is left to overwrite. The `first` step of all forgets
    /// one that was cut off, which may have been giving pages back already.
    ///
    /// # Errors
    /// When SQLite refuses. The step may be repeated.
    pub fn scrub_step(&mut self, first: bool) -> Result<bool, JournalError> {
        self.thoroughly("overwrite free pages", |connection| {
            in_transaction(connection, |connection| scrub(connection, first))
        })
    }

    /// Begins the write-ahead log anew, filled with zeros, when everything in it is in the file.
    ///
    /// # Errors
    /// When SQLite or the file system refuses.
    pub fn renew_log(&mut self) -> Result<Renewal, JournalError> {
        if !self.checkpointer.may_renew() {
            return Ok(Renewal::Moving);
        }
        // Readers take milliseconds; commits must not wait for one that takes longer.
        match checkpoint_within(self.connection, "TRUNCATE", PATIENCE) {
            Ok(true) => self.reserve.begin().map(|()| Renewal::Done),
            Ok(false) => Ok(Renewal::Read),
            Err(error) if is_busy(&error) => Ok(Renewal::Read),
            Err(error) => {
                self.checkpointer.renewal_failed(&error);
                Err(self.refused("begin the write-ahead log anew")(error))
            }
        }
    }

    /// Notes that nothing is left of the rows that the erasures with these `markers` took.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn note_purged(&mut self, stream: u32, markers: RangeInclusive<i64>, now_us: i64) -> Result<(), JournalError> {
        let sql =
            "UPDATE erasures SET purged_us = ?4 WHERE stream = ?1 AND marker BETWEEN ?2 AND ?3 AND purged_us IS NULL";
        let (first, last) = markers.into_inner();
        self.change("note a purge", |connection| {
            connection.execute(sql, params![stream, first, last, now_us]).map(drop)
        })
    }

    /// Does something with every page that it frees overwritten at once.
    fn thoroughly<T>(
        &mut self,
        action: &'static str,
        step: impl FnOnce(&mut Connection) -> Result<T, Failed>,
    ) -> Result<T, JournalError> {
        self.may_commit(action)?;
        self.connection.pragma_update(None, "secure_delete", true).map_err(self.refused(action))?;
        let done = step(self.connection);
        // Only these deletions are worth what it costs.
        self.connection.pragma_update(None, "secure_delete", "FAST").map_err(self.refused(action))?;
        done.map_err(|failed| self.undone(action, failed))
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    let code = error.sqlite_error_code();
    matches!(code, Some(rusqlite::ErrorCode::DatabaseBusy | rusqlite::ErrorCode::DatabaseLocked))
}

/// Overwrites rows in holes, or deletes batches that are nothing else, from `at` on, up to [`STEP_BYTES`].
fn purge(connection: &mut Connection, stream: u32, mut at: PurgeAt) -> Result<Option<PurgeAt>, Failed> {
    let after_all = if at.deletes { None } else { Some(PurgeAt { deletes: true, from: 0, ..at }) };
    in_transaction(connection, |connection| {
        let mut bytes = 0;
        for _ in 0..STEP_LOOKS {
            let Some((first, end)) = extent(connection, stream, at.from)? else { return Ok(after_all) };
            let Some(hole) = next_erased(connection, stream, first.max(at.from), at.since)? else {
                return Ok(after_all);
            };
            if hole >= end {
                at.from = hole;
                continue;
            }
            bytes += match at.deletes {
                false => blank(connection, stream, first, end)?,
                true if holes::between(connection, stream, first, end)? == end.abs_diff(first) => {
                    delete(connection, stream, first)?
                }
                true => 0,
            };
            at.from = end;
            if bytes >= STEP_BYTES {
                break;
            }
        }
        Ok(Some(at))
    })
}

/// The first offset from `offset` on that an erasure took since that with the marker `since`. What others took is gone.
fn next_erased(connection: &Connection, stream: u32, offset: i64, since: i64) -> rusqlite::Result<Option<i64>> {
    let mut statement = connection.prepare_cached(
        "SELECT max(first_offset, ?2) FROM skipped WHERE stream = ?1 AND end_offset > ?2 AND marker >= ?3 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
         ORDER BY first_offset LIMIT 1",
    )?;
    statement.query_row(params![stream, offset, since], |row| row.get(0)).optional()
}

/// The offsets of the batch that holds `offset`, or of the first above it.
fn extent(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    let sql = format!(
        "SELECT first_offset, first_offset + count FROM batches_{stream}
         WHERE first_offset + count > ?1 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM batches_{stream} WHERE first_offset <= ?1), ?1)
         ORDER BY first_offset LIMIT 1"
    );
    let mut statement = connection.prepare_cached(&sql)?;
    statement.query_row([offset], |row| Ok((row.get(0)?, row.get(1)?))).optional()
}

/// Puts blanks in the place of rows in holes: readers pass them over by their offsets. Returns the bytes of the batch.
fn blank(connection: &Connection, stream: u32, first_offset: i64, end: i64) -> rusqlite::Result<usize> {
    let sql = format!("SELECT {} FROM batches_{stream} WHERE first_offset = ?1", checksum::COLUMNS);
    let mut statement = connection.prepare_cached(&sql)?;
    let mut rows = statement.query([first_offset])?;
    let row = rows.next()?.ok_or(rusqlite::Error::QueryReturnedNoRows)?;
    let mut body = row.get_ref(4)?.as_bytes()?.to_vec();
    let count = end.abs_diff(first_offset);
    // Lines are told by their places. Other rows would go, which can still be mended, and the erased ones stay.
    if memchr::memchr_iter(b'\n', &body).count() as u64 != count {
        let why =
            format!("the batch at offset {first_offset} of the journal is damaged: it does not have {count} lines");
        return Err(rusqlite::Error::SqliteFailure(
            rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CORRUPT),
            Some(why),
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
        let sum = checksum::for_body(row, &body)?;
        drop(rows);
        // As long as before, so SQLite puts it where the old one is.
        let sql = format!("UPDATE batches_{stream} SET body = ?2, checksum = ?3 WHERE first_offset = ?1");
        connection.prepare_cached(&sql)?.execute(params![first_offset, store::Text(&body), sum])?;
    }
    Ok(body.len())
}

/// Deletes a batch. Returns its bytes.
fn delete(connection: &Connection, stream: u32, first_offset: i64) -> rusqlite::Result<usize> {
    let sql = format!("DELETE FROM batches_{stream} WHERE first_offset = ?1 RETURNING octet_length(body)");
    let bytes = connection.prepare_cached(&sql)?.query_row([first_offset], |row| row.get::<_, i64>(0))?;
    Ok(usize::try_from(bytes).unwrap_or(0))
}

/// Takes free pages up with rows of zeros until none is free, then gives them back; a crash leaves rows that the next
/// purge gives back.
fn scrub(connection: &Connection, first: bool) -> rusqlite::Result<bool> {
    let number = |pragma: &str| connection.query_row(&format!("PRAGMA {pragma}"), [], |row| row.get::<_, i64>(0));
    let made = connection.query_row("SELECT 1 FROM sqlite_schema WHERE name = 'zeros'", [], |_| Ok(())).optional()?;
    if first && made.is_some() {
        connection.execute("DELETE FROM zeros WHERE id < 0", [])?;
    }
    let full = match made {
        Some(()) => connection.query_row("SELECT 1 FROM zeros WHERE id < 0", [], |_| Ok(())).optional()?.is_some(),
        None => false,
    };
    let free = number("freelist_count")?;
    if !full && free > 0 {
        connection.execute_batch("CREATE TABLE IF NOT EXISTS zeros (id INTEGER PRIMARY KEY, bytes BLOB) STRICT")?;
        let bytes = (free * (number("page_size")? - 4)).min(STEP_FREE_BYTES);
        connection.execute("INSERT INTO zeros (bytes) VALUES (zeroblob(?1))", [bytes])?;
        return Ok(true);
    }
    if made.is_none() {
        return Ok(false);
    }
    // From here on pages become free that hold nothing; they must not be taken up again.
    connection.execute("INSERT OR IGNORE INTO zeros (id) VALUES (-1)", [])?;
    let sql = "DELETE FROM zeros WHERE id IN (SELECT id FROM zeros WHERE id > 0 LIMIT ?1)";
    if connection.execute(sql, [STEP_ZEROS])? > 0 {
        return Ok(true);
    }
    connection.execute_batch("DROP TABLE zeros")?;
    Ok(false)
}

/// Streams with erasures whose rows may not be gone yet.
pub(super) fn unpurged(connection: &Connection) -> rusqlite::Result<Vec<u32>> {
    let mut statement =
        connection.prepare("SELECT DISTINCT stream FROM erasures WHERE purged_us IS NULL ORDER BY stream")?;
    let rows = statement.query_map([], |row| row.get(0))?;
    rows.collect()
}
