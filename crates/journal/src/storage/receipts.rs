//! Receipts, which map a stream's idempotency keys to the offsets of the original request (docs/reference/http-api.md,
//! "Idempotency").
//!
//! A receipt is written in the same transaction as the insert or erasure that it describes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::{Deserialize, Serialize};

use super::count_cache::CountCache;
use crate::writer::plan::HttpInsertFirstOffset;
use crate::writer::validation::StoredValidator;

/// Normal retention of a receipt: seven days, in microseconds.
pub(crate) const RECEIPT_RETENTION_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// Number of receipts over all streams above which the oldest receipts expire early.
pub(crate) const MAX_RECEIPTS: u64 = 4_000_000;

/// Further receipts that may be stored while none can expire. A stream may add one only if it has fewer than remain of
/// this reserve, so the busiest streams are refused first and cannot use it up.
const RESERVED_RECEIPTS: u64 = 2_000_000;

/// Guaranteed retention of a receipt: one hour, in microseconds. While [`MAX_RECEIPTS`] receipts are younger than this,
/// requests with a new key draw on [`RESERVED_RECEIPTS`] or are rejected.
pub(crate) const RECEIPT_MIN_RETENTION_US: i64 = 3600 * 1_000_000;

/// Limits the cleanup of expired idempotency receipts: a transaction deletes at most this many for each receipt that it
/// writes, plus [`EXPIRED_PER_TRANSACTION`].
const EXPIRED_PER_WRITE: u64 = 4;
const EXPIRED_PER_TRANSACTION: u64 = 64;

/// Minimum interval between exact counts of the idempotency receipts while their table appears full. Counting a full
/// table takes a fraction of a second.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) const TABLES: &str = "
    CREATE TABLE receipts (
        stream INTEGER NOT NULL,
        operation INTEGER NOT NULL,
        key TEXT NOT NULL,
        body_hash BLOB NOT NULL,
        first_offset INTEGER NOT NULL,
        count INTEGER NOT NULL,
        ts_us INTEGER NOT NULL,
        kept_until_us INTEGER NOT NULL,
        PRIMARY KEY (stream, operation, key)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX receipts_by_age ON receipts (kept_until_us);
    CREATE TABLE validators (
        stream INTEGER PRIMARY KEY,
        version INTEGER NOT NULL,
        source TEXT
    ) STRICT;
";

/// The kind of request that an idempotency key applies to. Each kind has its own key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum IdempotentRequestKind {
    /// The idempotency key belongs to an HTTP request that inserts a batch of rows.
    Insert = 1,
    /// The idempotency key belongs to a request that erases rows.
    Erase = 2,
}

/// A request's idempotency key, with the body hash that detects reuse of the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// Whether the idempotency key was sent with an insert or with a row erasure.
    pub operation: IdempotentRequestKind,
    /// Key chosen by the client.
    pub key: String,
    /// SHA-256 of the request body.
    pub body_hash: [u8; 32],
}

/// Stored result of a request with an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyReceipt {
    /// SHA-256 of the original request body.
    pub body_hash: [u8; 32],
    /// Offset of the first inserted row, or the marker of the erasure.
    pub first_offset: i64,
    /// Number of rows inserted or erased.
    pub count: u32,
    /// Timestamp of the insert or erasure, in microseconds.
    pub ts_us: i64,
}

/// An idempotency receipt (the stored result of a request) that the next transaction will write.
pub(crate) struct PendingIdempotencyReceipt {
    pub body_hash: [u8; 32],
    pub first: HttpInsertFirstOffset,
    pub count: u32,
    pub ts_us: i64,
}

/// Uncommitted receipts, keyed by stream id, operation and idempotency key.
pub(crate) type PendingIdempotencyReceipts = HashMap<(u32, IdempotentRequestKind, String), PendingIdempotencyReceipt>;

/// Looks up the receipt for a key, ignoring expired receipts.
pub(crate) fn find(
    connection: &Connection,
    stream: u32,
    operation: IdempotentRequestKind,
    key: &str,
    now_us: i64,
) -> rusqlite::Result<Option<IdempotencyReceipt>> {
    let mut statement = connection.prepare_cached(
        "SELECT body_hash, first_offset, count, ts_us FROM receipts
         WHERE stream = ?1 AND operation = ?2 AND key = ?3 AND kept_until_us > ?4",
    )?;
    statement
        .query_row(params![stream, operation as u8, key, now_us], |row| {
            Ok(IdempotencyReceipt {
                body_hash: row.get(0)?,
                first_offset: row.get(1)?,
                count: row.get(2)?,
                ts_us: row.get(3)?,
            })
        })
        .optional()
}

/// Writes a receipt, replacing an expired receipt with the same key.
pub(crate) fn write(
    connection: &Connection,
    (stream, operation, key): (u32, IdempotentRequestKind, &str),
    receipt: &IdempotencyReceipt,
    now_us: i64,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT OR REPLACE INTO receipts
             (stream, operation, key, body_hash, first_offset, count, ts_us, kept_until_us)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)",
    )?;
    let IdempotencyReceipt { body_hash, first_offset, count, ts_us } = receipt;
    statement.execute(params![
        stream,
        operation as u8,
        key,
        body_hash,
        first_offset,
        count,
        ts_us,
        now_us.saturating_add(RECEIPT_RETENTION_US)
    ])?;
    Ok(())
}

/// Cached number of receipts, used to enforce [`MAX_RECEIPTS`]. An overestimate makes receipts expire early.
pub(crate) struct IdempotencyReceiptCounter {
    /// Estimated number of idempotency receipts. One that replaced an expired receipt is counted twice until the table
    /// is counted again.
    receipts: Cell<u64>,
    counted_at: Cell<Instant>,
    /// Number of receipts by stream id, used only while the table is full.
    by_stream: RefCell<CountCache<u32>>,
}

impl IdempotencyReceiptCounter {
    pub(crate) fn new(connection: &Connection) -> rusqlite::Result<Self> {
        Ok(Self {
            receipts: Cell::new(count(connection)?),
            counted_at: Cell::new(Instant::now()),
            by_stream: RefCell::default(),
        })
    }

    pub(crate) fn get(&self) -> u64 {
        self.receipts.get()
    }

    /// Whether a transaction that already has `pending` receipts may write one more for `stream`.
    pub(crate) fn has_capacity(&self, connection: &Connection, stream: u32, pending: usize, now_us: i64) -> bool {
        let has_capacity = || self.get() + (pending as u64) < MAX_RECEIPTS;
        let any = |kept_until_us| any_expiring_in(connection, kept_until_us).unwrap_or(false);
        if has_capacity() || any(expired_range(true, now_us)) || any(future_dated_range(now_us)) {
            return true;
        }
        if self.counted_at.get().elapsed() >= RECOUNT_INTERVAL {
            self.counted_at.set(Instant::now());
            self.receipts.set(count(connection).unwrap_or(self.get()));
        }
        let remaining = (MAX_RECEIPTS + RESERVED_RECEIPTS).saturating_sub(self.get() + pending as u64);
        let count_stream = || {
            let sql = "SELECT count(*) FROM receipts WHERE stream = ?1";
            connection.query_row(sql, [stream], |row| row.get::<_, i64>(0)).map(|count| count as u64)
        };
        let (mut by_stream, times) = (self.by_stream.borrow_mut(), (Instant::now(), RECOUNT_INTERVAL));
        has_capacity() || by_stream.try_increment(stream, remaining, times, count_stream).unwrap_or(false)
    }

    /// Counts `written` new receipts and deletes some expired receipts, inside the caller's transaction. If that
    /// transaction fails, call [`IdempotencyReceiptCounter::restore`].
    pub(crate) fn add(&self, connection: &Connection, written: u64, now_us: i64) -> rusqlite::Result<()> {
        let mut receipts = self.get() + written;
        receipts =
            receipts.saturating_sub(expire(connection, written, expired_range(receipts > MAX_RECEIPTS, now_us))?);
        if receipts > MAX_RECEIPTS {
            receipts = receipts.saturating_sub(expire(connection, written, future_dated_range(now_us))?);
        }
        self.receipts.set(receipts);
        Ok(())
    }

    /// Lowers the cached count of idempotency receipts after receipts of a deleted stream were removed.
    pub(crate) fn remove(&self, deleted: u64) {
        self.receipts.set(self.get().saturating_sub(deleted));
    }

    /// Resets the cached number of idempotency receipts to its value before a failed transaction. Counting the table
    /// after each failure would stall all streams.
    pub(crate) fn restore(&self, before: u64) {
        self.receipts.set(before);
    }
}

/// Returns the range of expiry times (`kept_until_us`) for which an idempotency receipt may be deleted. If the table is
/// full, this includes all receipts older than the guaranteed minimum retention.
fn expired_range(is_full: bool, now_us: i64) -> RangeInclusive<i64> {
    i64::MIN..=if is_full { now_us.saturating_add(RECEIPT_RETENTION_US - RECEIPT_MIN_RETENTION_US) } else { now_us }
}

/// Returns the range of receipt expiry times (`kept_until_us`) that lie implausibly far in the future. Such receipts
/// were written before the system clock was set back by more than the guaranteed retention.
fn future_dated_range(now_us: i64) -> RangeInclusive<i64> {
    now_us.saturating_add(RECEIPT_RETENTION_US + RECEIPT_MIN_RETENTION_US)..=i64::MAX
}

/// Deletes the oldest receipts that expire within `until_us`, up to a limit proportional to `written`. Returns the
/// number deleted.
fn expire(connection: &Connection, written: u64, until_us: RangeInclusive<i64>) -> rusqlite::Result<u64> {
    // The extra `SELECT` level avoids a full scan: SQLite uses no index for a row-value `IN` whose subquery has a
    // `LIMIT`.
    let mut statement = connection.prepare_cached(
        "DELETE FROM receipts WHERE (stream, operation, key) IN (SELECT * FROM
         (SELECT stream, operation, key FROM receipts WHERE kept_until_us BETWEEN ?1 AND ?2 ORDER BY kept_until_us LIMIT ?3))",
    )?;
    let limit = written.saturating_mul(EXPIRED_PER_WRITE).saturating_add(EXPIRED_PER_TRANSACTION);
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    statement.execute(params![until_us.start(), until_us.end(), limit]).map(|deleted| deleted as u64)
}

/// Whether any idempotency receipt has an expiry time within `until_us`.
fn any_expiring_in(connection: &Connection, until_us: RangeInclusive<i64>) -> rusqlite::Result<bool> {
    let mut statement =
        connection.prepare_cached("SELECT 1 FROM receipts WHERE kept_until_us BETWEEN ?1 AND ?2 LIMIT 1")?;
    Ok(statement.query_row([until_us.start(), until_us.end()], |_| Ok(())).optional()?.is_some())
}

fn count(connection: &Connection) -> rusqlite::Result<u64> {
    connection.query_row("SELECT count(*) FROM receipts", [], |row| row.get::<_, i64>(0)).map(|count| count as u64)
}

/// Reads the current version of a stream's validator.
pub(crate) fn validator(connection: &Connection, stream: u32) -> rusqlite::Result<StoredValidator> {
    let mut statement = connection.prepare_cached("SELECT version, source FROM validators WHERE stream = ?1")?;
    let read =
        |row: &rusqlite::Row<'_>| Ok(StoredValidator { version: row.get::<_, i64>(0)? as u64, source: row.get(1)? });
    Ok(statement.query_row([stream], read).optional()?.unwrap_or_default())
}

/// Reads the version and expression of every validator, keyed by stream id.
pub(crate) fn validators(connection: &Connection) -> rusqlite::Result<HashMap<u32, (u64, Option<String>)>> {
    let mut statement = connection.prepare("SELECT stream, version, source FROM validators")?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, (row.get::<_, i64>(1)? as u64, row.get(2)?))))?;
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_refuses_only_the_streams_with_many_receipts() {
        let connection = Connection::open_in_memory().expect("a database");
        connection.execute_batch(TABLES).expect("tables");
        let receipt = IdempotencyReceipt { body_hash: [0; 32], first_offset: 1, count: 1, ts_us: 0 };
        for key in ["a", "b", "c"] {
            write(&connection, (1, IdempotentRequestKind::Insert, key), &receipt, 0).expect("written");
        }
        let counter = IdempotencyReceiptCounter::new(&connection).expect("counted");
        counter.receipts.set(MAX_RECEIPTS + RESERVED_RECEIPTS - 3);
        assert_eq!([1, 2].map(|stream| counter.has_capacity(&connection, stream, 0, 0)), [false, true]);
        assert!(!counter.has_capacity(&connection, 3, 3, 0));
    }

    #[test]
    fn future_dated_receipts_are_dropped_when_the_table_is_full() {
        const NOW_US: i64 = 1 << 50;
        let connection = Connection::open_in_memory().expect("a database");
        connection.execute_batch(TABLES).expect("tables");
        let receipt = IdempotencyReceipt { body_hash: [0; 32], first_offset: 1, count: 1, ts_us: 0 };
        let put =
            |key, at_us| write(&connection, (1, IdempotentRequestKind::Insert, key), &receipt, at_us).expect("written");
        let has = |key| find(&connection, 1, IdempotentRequestKind::Insert, key, NOW_US).expect("read").is_some();
        let counter = IdempotencyReceiptCounter::new(&connection).expect("counted");
        let full = MAX_RECEIPTS + RESERVED_RECEIPTS;
        counter.receipts.set(full);
        put("a little ahead", NOW_US + RECEIPT_MIN_RETENTION_US / 2);
        assert!(!counter.has_capacity(&connection, 1, 0, NOW_US));
        put("far ahead", NOW_US + 2 * RECEIPT_MIN_RETENTION_US);
        assert!(counter.has_capacity(&connection, 1, 0, NOW_US));
        counter.receipts.set(MAX_RECEIPTS);
        counter.add(&connection, 0, NOW_US).expect("count receipts");
        assert!(has("far ahead"));
        put("new", NOW_US);
        counter.add(&connection, 1, NOW_US).expect("count receipts");
        assert_eq!(
            (["a little ahead", "far ahead", "new"].map(has), counter.get()),
            ([true, false, true], MAX_RECEIPTS)
        );
    }
}
