//! Commands that delete a stream and purge its data in steps.

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::{Deserialize, Serialize};

use super::command::CommandContext;
use super::registry;
use super::view::JournalView;
use crate::error::JournalError;
use crate::storage::eviction::ONLINE_STEP;
use crate::storage::{database, mark_history};

pub(crate) const TABLES: &str = "
    CREATE TABLE deleted (
        stream_id TEXT PRIMARY KEY,
        stream INTEGER NOT NULL,
        name TEXT NOT NULL,
        deleted_us INTEGER NOT NULL,
        purged_us INTEGER
    ) STRICT, WITHOUT ROWID;
";

/// Maximum number of receipts or batches deleted per purge step of a deleted stream.
const STEP_BATCHES: i64 = 256;
/// Maximum number of marks, holes or erasures deleted per step. These records are small and stored contiguously.
const STEP_RECORDS: i64 = 4096;

/// Deletes up to [`STEP_RECORDS`] publisher marks of a stream, or some of their history. Returns false if none were
/// left.
pub(crate) fn delete_some_marks(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    let sql = "DELETE FROM marks WHERE stream = ?1 AND publisher IN
               (SELECT publisher FROM marks WHERE stream = ?1 LIMIT ?2)";
    Ok(mark_history::delete_some(connection, stream, STEP_BATCHES)?
        || connection.execute(sql, params![stream, STEP_RECORDS])? > 0)
}

/// Deletes up to [`STEP_RECORDS`] erasures or holes of a stream. Returns false if none were left.
fn delete_some_holes(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    let erasures = "DELETE FROM erasures WHERE stream = ?1 AND marker IN
                    (SELECT marker FROM erasures WHERE stream = ?1 LIMIT ?2)";
    let holes = "DELETE FROM skipped WHERE stream = ?1 AND first_offset IN
                 (SELECT first_offset FROM skipped WHERE stream = ?1 LIMIT ?2)";
    let delete = |sql: &str| connection.execute(sql, params![stream, STEP_RECORDS]);
    Ok(delete(erasures)? > 0 || delete(holes)? > 0)
}

/// Tombstone of a deleted stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedStream {
    /// UUID of the deleted stream.
    pub stream_id: String,
    /// Journal id of the deleted stream.
    pub stream: u32,
    /// Name of the deleted stream, which a new stream may reuse.
    pub name: String,
    /// Time of the deletion, in microseconds since the Unix epoch.
    pub deleted_us: i64,
    /// Time at which the stream's storage was fully removed, in microseconds; `None` while the purge is pending.
    pub purged_us: Option<i64>,
}

impl JournalView<'_> {
    /// Returns the tombstones of all deleted streams that had this name.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn deletions_of(&self, name: &str) -> Result<Vec<DeletedStream>, JournalError> {
        let fail = |source| JournalError::sql("read deletions", self.path, source);
        deleted(self.connection, Some(name)).map_err(fail)
    }

    /// Looks up the journal id of the deleted stream with this UUID.
    pub(crate) fn deleted_stream(&self, stream_id: &str) -> Result<Option<u32>, JournalError> {
        let sql = "SELECT stream FROM deleted WHERE stream_id = ?1";
        let found = self.connection.query_row(sql, [stream_id], |row| row.get(0));
        found.optional().map_err(self.sql_error("read deletions"))
    }
}

impl CommandContext<'_> {
    pub(super) fn delete(&mut self, deleted: &DeletedStream) -> Result<(), JournalError> {
        let DeletedStream { stream_id, stream, name, deleted_us, .. } = deleted;
        self.detach(*stream);
        self.transact("delete a stream", |connection| {
            // Use `OR REPLACE`, because the stream already has a tombstone if it was deleted before and then restored
            // from a backup.
            connection.execute(
                "INSERT OR REPLACE INTO deleted (stream_id, stream, name, deleted_us) VALUES (?1, ?2, ?3, ?4)",
                params![stream_id, stream, name, deleted_us],
            )?;
            registry::remove(connection, name)?;
            connection.execute("DELETE FROM validators WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM loads WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM published WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM streams WHERE id = ?1", [stream]).map(drop)
        })
    }

    /// Deletes a bounded amount of a deleted stream's rows, receipts, marks, holes or erasures. Returns true while more
    /// remain.
    pub(super) fn purge_deleted(&mut self, stream: u32) -> Result<bool, JournalError> {
        let mut receipts = 0;
        let has_more = self.transact("purge a deleted stream", |connection| {
            // The nested `SELECT` keeps SQLite from scanning the whole `receipts` table.
            receipts = connection.execute(
                "DELETE FROM receipts WHERE (stream, operation, key) IN (SELECT * FROM
                 (SELECT stream, operation, key FROM receipts WHERE stream = ?1 LIMIT ?2))",
                params![stream, STEP_BATCHES],
            )?;
            if receipts > 0
                || delete_some_marks(connection, stream)?
                || crate::storage::cursors::delete_all(connection, stream)?
                || crate::storage::views::delete_some(connection, stream)?
                || crate::unique::table::delete_some(connection, stream, STEP_BATCHES)?
            {
                return Ok(true);
            }
            if !database::has_batches(connection, stream)? {
                return Ok(false);
            }
            let sql = format!(
                "DELETE FROM batches_{stream} WHERE first_offset IN
                 (SELECT first_offset FROM batches_{stream} ORDER BY first_offset LIMIT ?1)"
            );
            if connection.execute(&sql, [batches_per_step(connection, stream)?])? > 0 {
                return Ok(true);
            }
            // Delete the stream's holes (erased offset ranges) only after its rows. Readers use the holes to skip
            // erased rows, so a replay still in progress would otherwise return them.
            if delete_some_holes(connection, stream)? {
                return Ok(true);
            }
            connection.execute_batch(&format!("DROP TABLE batches_{stream}"))?;
            Ok(false)
        })?;
        self.receipts.remove(receipts as u64);
        Ok(has_more)
    }

    pub(super) fn mark_deletion_purged(&mut self, stream_id: &str, now_us: i64) -> Result<(), JournalError> {
        let sql = "UPDATE deleted SET purged_us = ?2 WHERE stream_id = ?1";
        self.transact("mark a deleted stream as purged", |connection| {
            connection.execute(sql, params![stream_id, now_us]).map(drop)
        })
    }
}

/// Returns how many of a deleted stream's oldest row batches to remove in one transaction. Their total size is limited
/// as for eviction, because large deletes delay the commits of other streams.
fn batches_per_step(connection: &Connection, stream: u32) -> rusqlite::Result<i64> {
    let sql = format!(
        "SELECT count(*) FROM
         (SELECT sum(bytes) OVER (ORDER BY first_offset) - bytes AS before FROM
          (SELECT first_offset, octet_length(body) AS bytes FROM batches_{stream} ORDER BY first_offset LIMIT ?1))
         WHERE before < ?2"
    );
    connection.query_row(&sql, [STEP_BATCHES, ONLINE_STEP.bytes as i64], |row| row.get(0))
}

/// Reads the tombstones of deleted streams, optionally only those with the given name.
pub(crate) fn deleted(connection: &Connection, name: Option<&str>) -> rusqlite::Result<Vec<DeletedStream>> {
    let sql = "SELECT stream_id, stream, name, deleted_us, purged_us FROM deleted WHERE ?1 IS NULL OR name = ?1";
    let mut statement = connection.prepare(sql)?;
    let rows = statement.query_map([name], |row| {
        Ok(DeletedStream {
            stream_id: row.get(0)?,
            stream: row.get(1)?,
            name: row.get(2)?,
            deleted_us: row.get(3)?,
            purged_us: row.get(4)?,
        })
    })?;
    rows.collect()
}
