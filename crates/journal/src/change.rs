//! What changes about a stream besides its rows: its validator, and that it is no more (docs/batches.md).

use rusqlite::{Connection, Transaction, params};

use super::error::JournalError;
use super::evict::STEP;
use super::office::Office;
use super::sql;

pub(super) const TABLES: &str = "
    CREATE TABLE deleted (
        stream_id TEXT PRIMARY KEY,
        stream INTEGER NOT NULL,
        name TEXT NOT NULL,
        deleted_us INTEGER NOT NULL,
        purged_us INTEGER
    ) STRICT, WITHOUT ROWID;
";

/// Receipts or batches that one step of a deletion deletes, at most.
const STEP_BATCHES: i64 = 256;
/// The same for marks of publishers, holes and erasures, which are small and lie side by side.
const STEP_RECORDS: i64 = 4096;

/// Deletes some marks of a stream; false if it has none.
pub(super) fn forget_some_marks(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    let sql = "DELETE FROM marks WHERE stream = ?1 AND publisher IN
               (SELECT publisher FROM marks WHERE stream = ?1 LIMIT ?2)";
    Ok(connection.execute(sql, params![stream, STEP_RECORDS])? > 0)
}

/// Deletes some erasures or holes of a stream; false if it has none.
fn forget_some_holes(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    let erasures = "DELETE FROM erasures WHERE stream = ?1 AND marker IN
                    (SELECT marker FROM erasures WHERE stream = ?1 LIMIT ?2)";
    let holes = "DELETE FROM skipped WHERE stream = ?1 AND first_offset IN
                 (SELECT first_offset FROM skipped WHERE stream = ?1 LIMIT ?2)";
    let delete = |sql: &str| connection.execute(sql, params![stream, STEP_RECORDS]);
    Ok(delete(erasures)? > 0 || delete(holes)? > 0)
}

/// A stream that is no more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deleted {
    /// The UUID that it had.
    pub stream_id: String,
    /// The number that it had.
    pub stream: u32,
    /// The name that it had.
    pub name: String,
    /// When it was deleted, in microseconds.
    pub deleted_us: i64,
    /// When its storage was gone, in microseconds.
    pub purged_us: Option<i64>,
}

/// Records a stream's validator, or that it has none now; returns its version, 1 for the first.
pub(super) fn record_validator(
    transaction: &Transaction<'_>,
    stream: u32,
    source: Option<&str>,
) -> rusqlite::Result<u64> {
    let version = transaction.query_row(
        "INSERT INTO validators (stream, version, source) VALUES (?1, 1, ?2)
         ON CONFLICT DO UPDATE SET version = version + 1, source = excluded.source RETURNING version",
        params![stream, source],
        |row| row.get::<_, i64>(0),
    )?;
    Ok(version as u64)
}

impl Office<'_> {
    /// Gives a stream another validator, or none. Rows that were checked by the one before and are not committed yet
    /// are sent back. Returns the new version.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn set_validator(&mut self, stream: u32, source: Option<&str>) -> Result<u64, JournalError> {
        let version = self.change("record a validator", |transaction| record_validator(transaction, stream, source))?;
        if let Some(place) = self.index.get(&stream) {
            self.streams[*place].validator_version = version;
        }
        Ok(version)
    }

    /// Forgets a stream that is detached: its name is free, its number is never given again. Its rows, receipts, marks,
    /// holes and erasures are still there and go with [`Office::purge_deleted`].
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn delete(&mut self, deleted: &Deleted) -> Result<(), JournalError> {
        let Deleted { stream_id, stream, name, deleted_us, .. } = deleted;
        self.change("delete a stream", |connection| {
            // It may have been deleted before, and restored from a copy.
            connection.execute(
                "INSERT OR REPLACE INTO deleted (stream_id, stream, name, deleted_us) VALUES (?1, ?2, ?3, ?4)",
                params![stream_id, stream, name, deleted_us],
            )?;
            connection.execute("DELETE FROM validators WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM streams WHERE id = ?1", [stream]).map(drop)
        })
    }

    /// The deleted streams of this name.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn deletions_of(&self, name: &str) -> Result<Vec<Deleted>, JournalError> {
        let fail = |source| JournalError::Sql { action: "read deletions", path: self.path.to_owned(), source };
        deleted(self.connection, Some(name)).map_err(fail)
    }

    /// Deletes some rows, receipts, marks, holes or erasures of a deleted stream; true while there are more.
    ///
    /// # Errors
    /// When SQLite refuses. The step may be repeated.
    pub fn purge_deleted(&mut self, stream: u32) -> Result<bool, JournalError> {
        let mut receipts = 0;
        let has_more = self.change("purge a deleted stream", |connection| {
            // The SELECT in between keeps SQLite from reading all receipts, as in `receipts::forget`.
            receipts = connection.execute(
                "DELETE FROM receipts WHERE (stream, operation, key) IN (SELECT * FROM
                 (SELECT stream, operation, key FROM receipts WHERE stream = ?1 LIMIT ?2))",
                params![stream, STEP_BATCHES],
            )?;
            if receipts > 0 || forget_some_marks(connection, stream)? {
                return Ok(true);
            }
            if !sql::has_batches(connection, stream)? {
                return Ok(false);
            }
            let sql = format!(
                "DELETE FROM batches_{stream} WHERE first_offset IN
                 (SELECT first_offset FROM batches_{stream} ORDER BY first_offset LIMIT ?1)"
            );
            if connection.execute(&sql, [batches_of_step(connection, stream)?])? > 0 {
                return Ok(true);
            }
            // After the rows: a reader that is still at it would give those that were erased.
            if forget_some_holes(connection, stream)? {
                return Ok(true);
            }
            connection.execute_batch(&format!("DROP TABLE batches_{stream}"))?;
            Ok(false)
        })?;
        self.receipts.remove(receipts as u64);
        Ok(has_more)
    }

    /// Notes that nothing of a deleted stream is left.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn note_deleted(&mut self, stream_id: &str, now_us: i64) -> Result<(), JournalError> {
        let sql = "UPDATE deleted SET purged_us = ?2 WHERE stream_id = ?1";
        self.change("note a deletion", |connection| connection.execute(sql, params![stream_id, now_us]).map(drop))
    }
}

/// How many of the first batches of a stream one step deletes: commits wait for it by their bytes, as for an eviction.
fn batches_of_step(connection: &Connection, stream: u32) -> rusqlite::Result<i64> {
    let sql = format!(
        "SELECT count(*) FROM
         (SELECT sum(bytes) OVER (ORDER BY first_offset) - bytes AS before FROM
          (SELECT first_offset, octet_length(body) AS bytes FROM batches_{stream} ORDER BY first_offset LIMIT ?1))
         WHERE before < ?2"
    );
    connection.query_row(&sql, [STEP_BATCHES, STEP.bytes as i64], |row| row.get(0))
}

/// The streams that are no more; those of one name if it is given.
pub(super) fn deleted(connection: &Connection, name: Option<&str>) -> rusqlite::Result<Vec<Deleted>> {
    let sql = "SELECT stream_id, stream, name, deleted_us, purged_us FROM deleted WHERE ?1 IS NULL OR name = ?1";
    let mut statement = connection.prepare(sql)?;
    let rows = statement.query_map([name], |row| {
        Ok(Deleted {
            stream_id: row.get(0)?,
            stream: row.get(1)?,
            name: row.get(2)?,
            deleted_us: row.get(3)?,
            purged_us: row.get(4)?,
        })
    })?;
    rows.collect()
}
