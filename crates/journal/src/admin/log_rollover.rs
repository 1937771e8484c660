//! Log rollover: the journal changes made by migrating, retiring or reviving a stream.

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::JournalStreamMetadata;

use super::context::WriterAdminHandle;
use super::deletion::delete_some_marks;
use crate::error::JournalError;
use crate::storage::eviction::StreamEndPosition;
use crate::storage::{eviction, stream_records};

/// Switches a stream to a new log (schema generation) by storing the log name, schema and sort order from `changed`. If
/// the stream still has rows in the journal, changes nothing and returns their first offset.
pub(crate) fn begin_log(connection: &Connection, changed: &JournalStreamMetadata) -> rusqlite::Result<Option<i64>> {
    let first_remaining = eviction::first_stored_offset(connection, changed.id)?;
    if first_remaining.is_none() {
        let sort_by = stream_records::sort_by_text(&changed.sort_by);
        connection.execute(
            "UPDATE streams SET log = ?2, schema = ?3, sort_by = ?4, floor = ?5 WHERE id = ?1",
            params![changed.id, changed.log, changed.schema_canonical, sort_by, changed.floor],
        )?;
    }
    Ok(first_remaining)
}

impl WriterAdminHandle<'_> {
    /// Runs one step of [`Journal::evict`](crate::Journal::evict) for a detached stream. Returns true while more
    /// batches remain.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails.
    pub fn evict(&mut self, name: &str, below: i64) -> Result<bool, JournalError> {
        let (record, last_ts_us) = self.require_record(name)?;
        let end = StreamEndPosition { offset: record.end_offset, last_ts_us };
        let step = self.transact("evict sealed rows", |connection| {
            eviction::step(connection, record.id, below, end, eviction::ONLINE_STEP)
        })?;
        Ok(step.has_more)
    }

    /// Starts a new log for a detached stream, like [`Journal::begin_log`](crate::Journal::begin_log).
    ///
    /// # Errors
    /// Fails if the stream is unknown, rows remain in the journal, or SQLite fails.
    pub fn begin_log(
        &mut self,
        name: &str,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<(), JournalError> {
        let (record, _) = self.require_record(name)?;
        let changed = JournalStreamMetadata {
            log: log.to_owned(),
            schema_canonical: schema_canonical.to_owned(),
            sort_by: sort_by.to_vec(),
            floor,
            ..record
        };
        match self.transact("start a new log", |connection| begin_log(connection, &changed))? {
            None => Ok(()),
            Some(first) => Err(JournalError::UnsealedRows { name: name.to_owned(), first }),
        }
    }

    /// Deletes a bounded number of a detached stream's publisher marks. Returns true while more may remain.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn clear_marks(&mut self, stream: u32) -> Result<bool, JournalError> {
        self.transact("clear publisher marks", |connection| delete_some_marks(connection, stream))
    }

    /// Looks up a stream's name by its id.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn name_of(&self, stream: u32) -> Result<Option<String>, JournalError> {
        let fail = |source| JournalError::sql("read a stream", self.path, source);
        let sql = "SELECT name FROM streams WHERE id = ?1";
        self.connection.query_row(sql, [stream], |row| row.get(0)).optional().map_err(fail)
    }

    fn require_record(&self, name: &str) -> Result<stream_records::StreamRecordWithLastTimestamp, JournalError> {
        let found = stream_records::find(self.connection, self.path, name)?;
        found.ok_or(JournalError::UnknownStream { stream: 0 })
    }
}
