//! Journal updates made by a restore or a bulk load: adopting a stream, and advancing its end offset without writing
//! rows.

use rusqlite::{Connection, params};
use streamcast_proto::{EmptyOffsetRange, JournalStreamMetadata, RowErasureRecord, check_durable_name};
use streamcast_sys::now_us;

use super::Journal;
use crate::error::JournalError;
use crate::storage::{database, stream_records};

/// State of a stream that was written in another data root, as passed to [`Journal::adopt`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredStreamDescriptor {
    /// Name of the stream.
    pub name: String,
    /// UUID of the restored stream, the same as in the data root that originally wrote it.
    pub stream_id: String,
    /// Name of the stream's current log.
    pub log: String,
    /// Schema in canonical form (docs/reference/column-types.md, "Canonical schema").
    pub schema_canonical: String,
    /// Columns by which sealed Parquet files are sorted.
    pub sort_by: Vec<String>,
    /// Whether the stream accepts exactly-once publishers.
    pub exactly_once: bool,
    /// Offset of the first row the stream ever had.
    pub first_offset: i64,
    /// First offset of the current log, if the stream was migrated.
    pub floor: Option<i64>,
    /// Offset ranges below `end_offset` that contain no row.
    pub holes: Vec<EmptyOffsetRange>,
    /// Row erasures of the restored stream. They are recorded as not yet purged, so that the physical removal of the
    /// erased rows runs again.
    pub erasures: Vec<RowErasureRecord>,
    /// Offset that the next row will get.
    pub end_offset: i64,
    /// Timestamp of the last known row in microseconds; a lower bound for the timestamps of new rows.
    pub last_ts_us: Option<i64>,
}

impl Journal {
    /// Records a stream restored from another data root. An existing stream of the same name is replaced if it never
    /// had a row.
    ///
    /// # Errors
    /// Fails if the name is invalid for a durable stream, if a stream of that name already has rows, or if SQLite
    /// fails.
    pub fn adopt(&mut self, adopted: &RestoredStreamDescriptor) -> Result<JournalStreamMetadata, JournalError> {
        check_durable_name(&adopted.name)?;
        let path = self.path.clone();
        let fail = |source| JournalError::sql("adopt a stream", &path, source);
        if let Some(existing) = self.record(&adopted.name)
            && existing.end_offset > existing.first_offset
        {
            return Err(JournalError::StreamExists { name: adopted.name.clone() });
        }
        let transaction = self.connection.transaction().map_err(fail)?;
        let write = || -> rusqlite::Result<i64> {
            let id: i64 = transaction.query_row(
                "INSERT INTO streams (name, log, stream_id, schema, sort_by, exactly_once, first_offset, floor,
                                      end_offset, last_ts_us, created_us)
                 VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)
                 ON CONFLICT (name) DO UPDATE SET
                     log = excluded.log, stream_id = excluded.stream_id, schema = excluded.schema,
                     sort_by = excluded.sort_by, exactly_once = excluded.exactly_once,
                     first_offset = excluded.first_offset, floor = excluded.floor, end_offset = excluded.end_offset,
                     last_ts_us = excluded.last_ts_us
                 RETURNING id",
                params![
                    adopted.name,
                    adopted.log,
                    adopted.stream_id,
                    adopted.schema_canonical,
                    stream_records::sort_by_text(&adopted.sort_by),
                    adopted.exactly_once,
                    adopted.first_offset,
                    adopted.floor,
                    adopted.end_offset,
                    adopted.last_ts_us,
                    now_us()
                ],
                |row| row.get(0),
            )?;
            // Remove any tombstone: the stream may have been deleted in this data root before being restored from a
            // backup.
            transaction.execute("DELETE FROM deleted WHERE stream_id = ?1", [&adopted.stream_id])?;
            write_holes(&transaction, id, &adopted.holes, &adopted.erasures)?;
            let existing = self.streams.iter().any(|record| i64::from(record.id) == id);
            if let (false, Ok(id)) = (existing, u32::try_from(id)) {
                transaction.execute_batch(&database::create_batches(id))?;
            }
            Ok(id)
        };
        write().map_err(fail)?;
        transaction.commit().map_err(fail)?;
        self.reload(&adopted.name)
    }

    /// Advances a stream's end offset to `end` after rows were loaded directly into Parquet files. `last_ts_us` is the
    /// timestamp of the last loaded row. Idempotent: neither value ever decreases.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails.
    pub fn advance_end(
        &mut self,
        stream: u32,
        end: i64,
        last_ts_us: i64,
    ) -> Result<JournalStreamMetadata, JournalError> {
        let name = self.stream_name(stream)?;
        let fail = |source| JournalError::sql("advance a stream's end offset", &self.path, source);
        advance_stream_end(&self.connection, stream, end, Some(last_ts_us)).map_err(fail)?;
        self.reload(&name)
    }

    /// Deletes all publisher marks of a stream, so that every publisher restarts at sequence number 1.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn clear_marks(&mut self, stream: u32) -> Result<(), JournalError> {
        let fail = |source| JournalError::sql("clear publisher marks", &self.path, source);
        self.connection.execute("DELETE FROM marks WHERE stream = ?1", [stream]).map(|_| ()).map_err(fail)
    }

    pub(crate) fn stream_name(&self, stream: u32) -> Result<String, JournalError> {
        Ok(self.streams[self.position_of(stream)?].name.clone())
    }

    /// Refreshes the cached record of a stream from the database.
    pub(crate) fn reload(&mut self, name: &str) -> Result<JournalStreamMetadata, JournalError> {
        let found = stream_records::find(&self.connection, &self.path, name)?;
        let (record, last_ts_us) = found.ok_or(JournalError::UnknownStream { stream: 0 })?;
        if let Some(ts_us) = last_ts_us {
            self.last_ts_us.insert(record.id, ts_us);
        }
        self.cache_record(record.clone());
        Ok(record)
    }
}

/// Raises a stream's end offset and last timestamp; neither ever decreases.
pub(crate) fn advance_stream_end(
    connection: &Connection,
    stream: u32,
    end: i64,
    last_ts_us: Option<i64>,
) -> rusqlite::Result<()> {
    let sql = "UPDATE streams SET end_offset = max(end_offset, ?2), last_ts_us = coalesce(max(last_ts_us, ?3), last_ts_us, ?3)
               WHERE id = ?1";
    connection.execute(sql, params![stream, end, last_ts_us]).map(drop)
}

pub(crate) fn write_holes(
    connection: &Connection,
    id: i64,
    holes: &[EmptyOffsetRange],
    erasures: &[RowErasureRecord],
) -> rusqlite::Result<()> {
    let mut hole = connection.prepare_cached(
        "INSERT OR REPLACE INTO skipped (stream, first_offset, end_offset, marker) VALUES (?1, ?2, ?3, ?4)",
    )?;
    for EmptyOffsetRange { first, end, marker } in holes {
        hole.execute(params![id, first, end, marker])?;
    }
    let mut erasure = connection
        .prepare_cached("INSERT OR REPLACE INTO erasures (stream, marker, records, ts_us) VALUES (?1, ?2, ?3, ?4)")?;
    for RowErasureRecord { marker, records, ts_us } in erasures {
        erasure.execute(params![id, marker, records, ts_us])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamcast_proto::DurableStreamSpec;

    use super::*;
    use crate::{JournalSettings, open_journal};

    fn adopted(end_offset: i64) -> RestoredStreamDescriptor {
        RestoredStreamDescriptor {
            name: "t".to_owned(),
            stream_id: "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14".to_owned(),
            log: "t-v2".to_owned(),
            schema_canonical: r#"{"type":"object","properties":{},"required":[]}"#.to_owned(),
            sort_by: vec!["a".to_owned()],
            exactly_once: true,
            first_offset: 1,
            floor: Some(5),
            holes: vec![
                EmptyOffsetRange { first: 3, end: 5, marker: Some(8) },
                EmptyOffsetRange { first: 9, end: end_offset.max(10), marker: None },
            ],
            erasures: vec![RowErasureRecord { marker: 8, records: 2, ts_us: 70 }],
            end_offset,
            last_ts_us: Some(77),
        }
    }

    #[test]
    fn adopted_stream_continues_at_its_end_offset() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let mut journal = open_journal(dir.path(), JournalSettings::default()).expect("open");
        let spec = DurableStreamSpec {
            name: "t".to_owned(),
            schema_canonical: "{}".to_owned(),
            sort_by: vec![],
            exactly_once: false,
            group_commit: true,
        };
        let empty = journal.declare(&spec).expect("created");
        // A stream that was created by mistake and has no rows is replaced.
        let record = journal.adopt(&adopted(1 << 40)).expect("adopt stream");
        assert_eq!((record.id, record.end_offset, record.floor), (empty.id, 1 << 40, Some(5)));
        assert_eq!((record.log.as_str(), journal.streams().len()), ("t-v2", 1));
        journal.adopt(&adopted(7)).expect_err("stream already has rows");
        let record = journal.advance_end(record.id, (1 << 40) + 3, 70).expect("rename");
        assert_eq!((record.end_offset, journal.last_ts_us(record.id)), ((1 << 40) + 3, Some(77)));
        assert_eq!(journal.advance_end(record.id, 4, 80).expect("advance is idempotent").end_offset, (1 << 40) + 3);
        journal.clear_marks(record.id).expect("clear marks");
        drop(journal);
        let journal = open_journal(dir.path(), JournalSettings::default()).expect("reopen");
        assert_eq!(journal.streams(), [record]);
    }
}
