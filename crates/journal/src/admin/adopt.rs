//! Commands behind a restore, a bulk load or a repair: adopting a stream, and advancing its end offset without writing
//! rows.

use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};
use streamcast_proto::{EmptyOffsetRange, RowErasureRecord, check_durable_name};

use super::command::CommandContext;
use super::registry;
use crate::error::JournalError;
use crate::storage::publisher_state::{self, PublisherState};
use crate::storage::{database, stream_records};

/// State of a stream that was written in another data root, as passed to [`Command::adopt`](crate::Command::adopt).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Validator, marks and receipts that match the restored rows.
    pub publishers: PublisherState,
}

/// Input to [`Command::RepairLoss`](crate::Command::RepairLoss): the holes and the end offset with which a stream continues after committed rows
/// were lost.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLossRepairPlan {
    /// Offset ranges that the data loss repair records as holes (offsets without rows), in addition to the stream's
    /// existing holes.
    pub holes: Vec<EmptyOffsetRange>,
    /// Row erasures that account for some of the offset ranges in `holes`.
    pub erasures: Vec<RowErasureRecord>,
    /// Offset that the next row will get.
    pub end_offset: i64,
    /// Timestamp of the last known row, in microseconds.
    pub last_ts_us: Option<i64>,
}

impl CommandContext<'_> {
    pub(super) fn adopt(&mut self, adopted: &RestoredStreamDescriptor, created_us: i64) -> Result<(), JournalError> {
        check_durable_name(&adopted.name)?;
        let existing = self.view().record(&adopted.name)?;
        if let Some(existing) = &existing {
            if existing.end_offset > existing.first_offset {
                return Err(JournalError::StreamExists { name: adopted.name.clone() });
            }
            self.require_unserved(existing.id)?;
        }
        self.transact("adopt a stream", |transaction| {
            let id: u32 = transaction.query_row(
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
                    created_us
                ],
                |row| row.get(0),
            )?;
            // Remove any tombstone: the stream may have been deleted in this data root before being restored from a
            // backup.
            transaction.execute("DELETE FROM deleted WHERE stream_id = ?1", [&adopted.stream_id])?;
            registry::rebind(transaction, &adopted.name, &adopted.stream_id)?;
            write_holes(transaction, id, &adopted.holes, &adopted.erasures)?;
            publisher_state::write(transaction, id, &adopted.publishers)?;
            if existing.is_none() {
                transaction.execute_batch(&database::create_batches(id))?;
            }
            Ok(())
        })?;
        self.receipts.restore(self.receipts.get() + adopted.publishers.receipts.len() as u64);
        Ok(())
    }

    pub(super) fn advance_end(&mut self, stream: u32, end: i64, last_ts_us: i64) -> Result<(), JournalError> {
        // Start from the end of the last batch, so that the result does not depend on what this node has evicted.
        let end = end.max(self.view().require(stream)?.0.end_offset);
        self.require_unserved(stream)?;
        self.transact("advance a stream's end offset", |connection| {
            advance_stream_end(connection, stream, end, Some(last_ts_us))
        })
    }

    pub(super) fn repair_loss(&mut self, stream: u32, plan: &DataLossRepairPlan) -> Result<(), JournalError> {
        let end = plan.end_offset.max(self.view().require(stream)?.0.end_offset);
        self.require_unserved(stream)?;
        self.transact("record lost rows", |connection| {
            write_holes(connection, stream, &plan.holes, &plan.erasures)?;
            advance_stream_end(connection, stream, end, plan.last_ts_us)
        })
    }
}

/// Raises a stream's end offset and last timestamp; neither ever decreases.
pub(super) fn advance_stream_end(
    connection: &Connection,
    stream: u32,
    end: i64,
    last_ts_us: Option<i64>,
) -> rusqlite::Result<()> {
    let sql = "UPDATE streams SET end_offset = max(end_offset, ?2), last_ts_us = coalesce(max(last_ts_us, ?3), last_ts_us, ?3)
               WHERE id = ?1";
    connection.execute(sql, params![stream, end, last_ts_us]).map(drop)
}

fn write_holes(
    connection: &Connection,
    id: u32,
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
    use crate::{Command, JournalAccess as _, JournalSettings, open_journal};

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
            publishers: PublisherState::default(),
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
        journal.apply(Command::adopt(adopted(1 << 40))).expect("adopt stream");
        let record = journal.streams().remove(0);
        assert_eq!((record.id, record.end_offset, record.floor), (empty.id, 1 << 40, Some(5)));
        assert_eq!((record.log.as_str(), journal.streams().len()), ("t-v2", 1));
        journal.apply(Command::adopt(adopted(7))).expect_err("stream already has rows");
        let mut advance = |end, last_ts_us| {
            journal.apply(Command::AdvanceEnd { stream: record.id, end, last_ts_us }).expect("advance");
            (journal.streams().remove(0), journal.last_ts_us(record.id).expect("read"))
        };
        let (record, last_ts_us) = advance((1 << 40) + 3, 70);
        assert_eq!((record.end_offset, last_ts_us), ((1 << 40) + 3, Some(77)));
        assert_eq!(advance(4, 80).0, record, "the end never decreases");
        drop(journal);
        let journal = open_journal(dir.path(), JournalSettings::default()).expect("reopen");
        assert_eq!(journal.streams(), [record]);
    }
}
