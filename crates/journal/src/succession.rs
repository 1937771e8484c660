//! One log after the other: what a migration, a retirement and a revival change in the journal.

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::stream::record::StreamRecord;

use super::change::forget_some_marks;
use super::error::JournalError;
use super::evict::{self, End};
use super::office::Office;
use super::records;

/// Writes down that a stream goes on as `changed` says, if none of its rows are left; gives the first offset of those that
/// are.
pub(super) fn begin_log(connection: &Connection, changed: &StreamRecord) -> rusqlite::Result<Option<i64>> {
    let left = evict::first_kept(connection, changed.id)?;
    if left.is_none() {
        let sort_by = records::sort_by_text(&changed.sort_by);
        connection.execute(
            "UPDATE streams SET log = ?2, schema = ?3, sort_by = ?4, floor = ?5 WHERE id = ?1",
            params![changed.id, changed.log, changed.schema_canonical, sort_by, changed.floor],
        )?;
    }
    Ok(left)
}

impl Office<'_> {
    /// As [`super::Journal::evict`], for a stream that is detached, and a part of it at a time: whether there is more.
    ///
    /// # Errors
    /// When the stream is unknown or SQLite refuses.
    pub fn evict(&mut self, name: &str, below: i64) -> Result<bool, JournalError> {
        let (record, last_ts_us) = self.known(name)?;
        let end = End { offset: record.end_offset, last_ts_us };
        let step = self.change("delete rows that were moved", |connection| {
            evict::step(connection, record.id, below, end, evict::STEP)
        })?;
        Ok(step.more)
    }

    /// As [`super::Journal::begin_log`], for a stream that is detached.
    ///
    /// # Errors
    /// When the stream is unknown, rows are left, or SQLite refuses.
    pub fn begin_log(
        &mut self,
        name: &str,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<(), JournalError> {
        let (record, _) = self.known(name)?;
        let changed = StreamRecord {
            log: log.to_owned(),
            schema_canonical: schema_canonical.to_owned(),
            sort_by: sort_by.to_vec(),
            floor,
            ..record
        };
        match self.change("begin a log", |connection| begin_log(connection, &changed))? {
            None => Ok(()),
            Some(first) => Err(JournalError::RowsLeft { name: name.to_owned(), first }),
        }
    }

    /// A step of [`super::Journal::forget_marks`], for a stream that is detached; true while there may be more.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn forget_marks(&mut self, stream: u32) -> Result<bool, JournalError> {
        self.change("forget publishers", |connection| forget_some_marks(connection, stream))
    }

    /// The name of a stream by its number.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn name_of(&self, stream: u32) -> Result<Option<String>, JournalError> {
        let fail = |source| JournalError::Sql { action: "read a stream", path: self.path.to_owned(), source };
        let sql = "SELECT name FROM streams WHERE id = ?1";
        self.connection.query_row(sql, [stream], |row| row.get(0)).optional().map_err(fail)
    }

    fn known(&self, name: &str) -> Result<records::Recorded, JournalError> {
        let found = records::find(self.connection, self.path, name)?;
        found.ok_or(JournalError::Unknown { stream: 0 })
    }
}
