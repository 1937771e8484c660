//! Export and import of a stream's publisher state: its validator, exactly-once marks, receipts and loads.

use std::collections::HashSet;
use std::ops::Range;

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::{Deserialize, Serialize};
use streamcast_proto::PublisherSequenceMark;

use super::loads::{self, LoadRecord};
use super::receipts::IdempotentRequestKind;
use super::views::{self, ExportedView};

pub(crate) const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS mark_history (
        stream INTEGER NOT NULL,
        end_offset INTEGER NOT NULL,
        appends TEXT NOT NULL,
        PRIMARY KEY (stream, end_offset)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS receipts_by_offset ON receipts (stream, first_offset);
";

/// The state that decides whether a stream accepts, rejects or deduplicates a published row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherState {
    /// The stream's validator; `None` if it never had one.
    pub validator: Option<ValidatorRecord>,
    /// Exactly-once marks in offset order. Of several marks of one publisher, the last applies.
    pub marks: Vec<PublisherMarkRecord>,
    /// Idempotency receipts in offset order.
    pub receipts: Vec<IdempotencyReceiptRecord>,
    /// Bulk loads in offset order, without their files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loads: Vec<LoadRecord>,
    /// The definition and the progress of a view, which is its own only publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<ExportedView>,
}

impl PublisherState {
    /// Number of publishers that have a mark.
    #[must_use]
    pub fn publisher_count(&self) -> u64 {
        self.marks.iter().map(|mark| &mark.publisher).collect::<HashSet<_>>().len() as u64
    }
}

/// A version of a stream's validator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidatorRecord {
    /// Number of times that the validator was set or removed.
    pub version: i64,
    /// The CEL expression; `None` if the validator was removed.
    pub source: Option<String>,
}

/// An exactly-once publisher's mark after one of its rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherMarkRecord {
    /// Publisher id.
    pub publisher: String,
    /// Sequence number of the row.
    pub last_seq: u64,
    /// Offset of the row.
    pub last_offset: i64,
    /// Id of the publishing process (docs/reference/protocol.md#runs).
    pub run: u64,
    /// The principal that owns the publisher id, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// An idempotency receipt with its key and expiry time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyReceiptRecord {
    /// Whether the request erased rows instead of inserting them.
    pub is_erasure: bool,
    /// Key chosen by the client.
    pub key: String,
    /// SHA-256 of the request body, in hexadecimal.
    pub body_hash: String,
    /// Offset of the first inserted row, or the marker of the erasure.
    pub first_offset: i64,
    /// Number of rows inserted or erased.
    pub count: u32,
    /// Time of the request, in Unix microseconds.
    pub ts_us: i64,
    /// Expiry time, in Unix microseconds.
    pub kept_until_us: i64,
}

impl IdempotencyReceiptRecord {
    /// Offset after the last one that the request was assigned.
    #[must_use]
    pub fn end_offset(&self) -> i64 {
        self.first_offset.saturating_add(if self.is_erasure { 1 } else { self.count.into() })
    }
}

pub(crate) fn validator(connection: &Connection, stream: u32) -> rusqlite::Result<Option<ValidatorRecord>> {
    let mut statement = connection.prepare_cached("SELECT version, source FROM validators WHERE stream = ?1")?;
    statement.query_row([stream], |row| Ok(ValidatorRecord { version: row.get(0)?, source: row.get(1)? })).optional()
}

/// The columns of `marks` that [`mark_record`] reads.
pub(super) const MARK_COLUMNS: &str = "publisher, last_seq, last_offset, run, owner";

pub(super) fn mark_record(row: &rusqlite::Row<'_>) -> rusqlite::Result<PublisherMarkRecord> {
    let (last_seq, run) = (row.get::<_, i64>(1)? as u64, row.get::<_, i64>(3)? as u64);
    Ok(PublisherMarkRecord { publisher: row.get(0)?, last_seq, last_offset: row.get(2)?, run, owner: row.get(4)? })
}

/// Reads the latest mark of each publisher.
pub(crate) fn marks(connection: &Connection, stream: u32) -> rusqlite::Result<Vec<PublisherMarkRecord>> {
    let mut statement = connection.prepare_cached(&format!("SELECT {MARK_COLUMNS} FROM marks WHERE stream = ?1"))?;
    statement.query_map([stream], mark_record)?.collect()
}

/// Stores a publisher's latest mark.
pub(crate) fn write_mark(
    connection: &Connection,
    stream: u32,
    publisher: &str,
    mark: PublisherSequenceMark,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT INTO marks (stream, publisher, last_seq, last_offset, run) VALUES (?1, ?2, ?3, ?4, ?5)
         ON CONFLICT DO UPDATE SET last_seq = ?3, last_offset = ?4, run = ?5",
    )?;
    statement.execute(params![stream, publisher, mark.last_seq as i64, mark.last_offset, mark.run as i64]).map(drop)
}

/// Reads the first `limit` receipts that start in `offsets` and have not expired at `now_us`.
pub(crate) fn receipts(
    connection: &Connection,
    stream: u32,
    offsets: Range<i64>,
    limit: usize,
    now_us: i64,
) -> rusqlite::Result<Vec<IdempotencyReceiptRecord>> {
    let mut statement = connection.prepare_cached(
        "SELECT operation, key, hex(body_hash), first_offset, count, ts_us, kept_until_us
         FROM receipts INDEXED BY receipts_by_offset
         WHERE stream = ?1 AND first_offset >= ?2 AND first_offset < ?3 AND kept_until_us > ?4
         ORDER BY first_offset LIMIT ?5",
    )?;
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let receipts = statement.query_map(params![stream, offsets.start, offsets.end, now_us, limit], |row| {
        Ok(IdempotencyReceiptRecord {
            is_erasure: row.get::<_, u8>(0)? == IdempotentRequestKind::Erase as u8,
            key: row.get(1)?,
            body_hash: row.get(2)?,
            first_offset: row.get(3)?,
            count: row.get(4)?,
            ts_us: row.get(5)?,
            kept_until_us: row.get(6)?,
        })
    })?;
    receipts.collect()
}

/// Returns the offset after the rows of the insert that wrote `offset`, or `None` if that insert has no receipt.
pub(crate) fn keyed_insert_end(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<i64>> {
    let mut statement = connection.prepare_cached(
        "SELECT iif(operation = ?3, first_offset + count, 0) FROM receipts INDEXED BY receipts_by_offset
         WHERE stream = ?1 AND first_offset <= ?2 AND count > 0 ORDER BY first_offset DESC LIMIT 1",
    )?;
    let end = statement.query_row(params![stream, offset, IdempotentRequestKind::Insert as u8], |row| row.get(0));
    Ok(end.optional()?.filter(|end| *end > offset))
}

/// Stores the publisher state of a restored stream. A validator that the stream already has is kept.
pub(crate) fn write(connection: &Connection, stream: u32, state: &PublisherState) -> rusqlite::Result<()> {
    if let Some(ValidatorRecord { version, source }) = &state.validator {
        let sql = "INSERT OR IGNORE INTO validators (stream, version, source) VALUES (?1, ?2, ?3)";
        connection.execute(sql, params![stream, version, source])?;
    }
    let mut insert = connection.prepare(
        "INSERT OR REPLACE INTO marks (stream, publisher, last_seq, last_offset, run, owner)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
    )?;
    for PublisherMarkRecord { publisher, last_seq, last_offset, run, owner } in &state.marks {
        insert.execute(params![stream, publisher, *last_seq as i64, last_offset, *run as i64, owner])?;
    }
    let mut insert = connection.prepare(
        "INSERT OR REPLACE INTO receipts (stream, operation, key, body_hash, first_offset, count, ts_us, kept_until_us)
         VALUES (?1, ?2, ?3, unhex(?4), ?5, ?6, ?7, ?8)",
    )?;
    for receipt in &state.receipts {
        let IdempotencyReceiptRecord { is_erasure, key, body_hash, first_offset, count, ts_us, kept_until_us } =
            receipt;
        let operation = if *is_erasure { IdempotentRequestKind::Erase } else { IdempotentRequestKind::Insert };
        insert.execute(params![stream, operation as u8, key, body_hash, first_offset, count, ts_us, kept_until_us])?;
    }
    state.view.iter().try_for_each(|view| views::import(connection, stream, view))?;
    state.loads.iter().try_for_each(|load| loads::write(connection, stream, load))
}
