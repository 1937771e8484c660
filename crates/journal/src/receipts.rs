//! Receipts of idempotent requests (docs/batches.md, "Idempotency"): which key of a stream led to which offsets.
//!
//! A receipt is written by the transaction that does what it tells of, so the two are there together or not at all.

use std::cell::Cell;
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::stream::offsets::AssignedOffset;

use super::error::JournalError;
use super::office::Office;

/// How long a receipt is kept, in microseconds: seven days.
pub const RECEIPT_KEPT_US: i64 = 7 * 24 * 3600 * 1_000_000;

/// Receipts of all streams together. When there are as many, the oldest go before their time.
pub const MAX_RECEIPTS: u64 = 4_000_000;

/// How long a receipt is kept in any case, in microseconds: an hour. When there are [`MAX_RECEIPTS`] that are younger, requests
/// with a new key are refused until the oldest has gone.
pub const RECEIPT_KEPT_FOR_SURE_US: i64 = 3600 * 1_000_000;

/// Receipts that a transaction forgets for each one that it writes, if they are old enough, and on top of it.
const FORGOTTEN_EACH: u64 = 4;
const FORGOTTEN_MORE: u64 = 64;

/// How often receipts are counted while there seem to be too many: it takes a fraction of a second for all there may be.
const COUNT_EVERY: Duration = Duration::from_secs(10);

pub(super) const TABLES: &str = "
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

/// What a key was used for; the same key may be used once for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Entries were inserted.
    Insert = 1,
    /// Entries were erased.
    Erase = 2,
}

/// The idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyed {
    /// What is asked for.
    pub operation: Operation,
    /// The key.
    pub key: String,
    /// The SHA-256 of the request's body.
    pub body_hash: [u8; 32],
}

/// What came of an earlier request with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The SHA-256 of its body.
    pub body_hash: [u8; 32],
    /// The first offset that it got.
    pub first_offset: i64,
    /// How many rows it inserted or erased.
    pub count: u32,
    /// The stamp of its batch, in microseconds.
    pub ts_us: i64,
}

impl Office<'_> {
    /// The receipt of an earlier request with the same key, of whatever body.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn receipt(&self, stream: u32, keyed: &Keyed, now_us: i64) -> Result<Option<Receipt>, JournalError> {
        find(self.connection, stream, keyed.operation, &keyed.key, now_us).map_err(|source| JournalError::Sql {
            action: "read a receipt",
            path: self.path.to_owned(),
            source,
        })
    }
}

/// A receipt that the open transaction is to write.
pub(super) struct Pending {
    pub body_hash: [u8; 32],
    pub first: AssignedOffset,
    pub count: u32,
    pub ts_us: i64,
}

/// All receipts that the open transaction is to write, by stream, operation and key.
pub(super) type PendingReceipts = HashMap<(u32, Operation, String), Pending>;

/// Finds the receipt of a key, unless it is too old.
pub(super) fn find(
    connection: &Connection,
    stream: u32,
    operation: Operation,
    key: &str,
    now_us: i64,
) -> rusqlite::Result<Option<Receipt>> {
    let mut statement = connection.prepare_cached(
        "SELECT body_hash, first_offset, count, ts_us FROM receipts
         WHERE stream = ?1 AND operation = ?2 AND key = ?3 AND kept_until_us > ?4",
    )?;
    statement
        .query_row(params![stream, operation as u8, key, now_us], |row| {
            Ok(Receipt { body_hash: row.get(0)?, first_offset: row.get(1)?, count: row.get(2)?, ts_us: row.get(3)? })
        })
        .optional()
}

/// Writes one receipt; an older one of the same key, which has to be out of date, gives way.
pub(super) fn write(
    connection: &Connection,
    (stream, operation, key): (u32, Operation, &str),
    receipt: &Receipt,
    now_us: i64,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT OR REPLACE INTO receipts
             (stream, operation, key, body_hash, first_offset, count, ts_us, kept_until_us)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)",
    )?;
    let Receipt { body_hash, first_offset, count, ts_us } = receipt;
    statement.execute(params![
        stream,
        operation as u8,
        key,
        body_hash,
        first_offset,
        count,
        ts_us,
        now_us.saturating_add(RECEIPT_KEPT_US)
    ])?;
    Ok(())
}

/// How many receipts there are, and the bound on that. Too high a figure would have them forgotten before their time.
pub(super) struct Tally {
    /// One that has taken the place of another is in it twice, until they are counted again.
    receipts: Cell<u64>,
    counted: Cell<Instant>,
}

impl Tally {
    pub(super) fn new(connection: &Connection) -> rusqlite::Result<Self> {
        Ok(Self { receipts: Cell::new(count(connection)?), counted: Cell::new(Instant::now()) })
    }

    pub(super) fn get(&self) -> u64 {
        self.receipts.get()
    }

    /// Whether a transaction with `pending` receipts may write one more.
    pub(super) fn has_room(&self, connection: &Connection, pending: usize, now_us: i64) -> bool {
        let has_room = || self.get() + (pending as u64) < MAX_RECEIPTS;
        let any = |kept_until_us| any_among(connection, kept_until_us).unwrap_or(false);
        if has_room() || any(out_of_date(true, now_us)) || any(dated_ahead(now_us)) {
            return true;
        }
        if self.counted.get().elapsed() >= COUNT_EVERY {
            self.counted.set(Instant::now());
            self.receipts.set(count(connection).unwrap_or(self.get()));
        }
        has_room()
    }

    /// Takes note of `written` new receipts, in their transaction, and forgets a few old ones for each. If that transaction
    /// fails, [`Tally::put_back`] is due.
    pub(super) fn add(&self, connection: &Connection, written: u64, now_us: i64) -> rusqlite::Result<()> {
        let mut receipts = self.get() + written;
        receipts = receipts.saturating_sub(forget(connection, written, out_of_date(receipts > MAX_RECEIPTS, now_us))?);
        if receipts > MAX_RECEIPTS {
            receipts = receipts.saturating_sub(forget(connection, written, dated_ahead(now_us))?);
        }
        self.receipts.set(receipts);
        Ok(())
    }

    /// Takes note of receipts that went with their stream.
    pub(super) fn remove(&self, deleted: u64) {
        self.receipts.set(self.get().saturating_sub(deleted));
    }

    /// Goes back to the figure from before a transaction that has failed. Counting would hold up all streams, at each failure.
    pub(super) fn put_back(&self, before: u64) {
        self.receipts.set(before);
    }
}

/// Until when receipts were to be kept that are out of date: with `is_full` all that need not be kept for sure are.
fn out_of_date(is_full: bool, now_us: i64) -> RangeInclusive<i64> {
    i64::MIN..=if is_full { now_us.saturating_add(RECEIPT_KEPT_US - RECEIPT_KEPT_FOR_SURE_US) } else { now_us }
}

/// The same of those that a clock wrote which was set back since, by more than anybody should wait for room.
fn dated_ahead(now_us: i64) -> RangeInclusive<i64> {
    now_us.saturating_add(RECEIPT_KEPT_US + RECEIPT_KEPT_FOR_SURE_US)..=i64::MAX
}

/// Forgets the oldest of the receipts that were to be kept until such a time, a few for each of the `written` new ones. Returns how many.
fn forget(connection: &Connection, written: u64, until_us: RangeInclusive<i64>) -> rusqlite::Result<u64> {
    // Without the SELECT in between, SQLite reads all receipts: it looks up no rows of several values that have a LIMIT of their own.
    let mut statement = connection.prepare_cached(
        "DELETE FROM receipts WHERE (stream, operation, key) IN (SELECT * FROM
         (SELECT stream, operation, key FROM receipts WHERE kept_until_us BETWEEN ?1 AND ?2 ORDER BY kept_until_us LIMIT ?3))",
    )?;
    let limit = written.saturating_mul(FORGOTTEN_EACH).saturating_add(FORGOTTEN_MORE);
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    statement.execute(params![until_us.start(), until_us.end(), limit]).map(|forgotten| forgotten as u64)
}

/// Whether there is a receipt that was to be kept until such a time.
fn any_among(connection: &Connection, until_us: RangeInclusive<i64>) -> rusqlite::Result<bool> {
    let mut statement =
        connection.prepare_cached("SELECT 1 FROM receipts WHERE kept_until_us BETWEEN ?1 AND ?2 LIMIT 1")?;
    Ok(statement.query_row([until_us.start(), until_us.end()], |_| Ok(())).optional()?.is_some())
}

/// How many receipts there are.
fn count(connection: &Connection) -> rusqlite::Result<u64> {
    connection.query_row("SELECT count(*) FROM receipts", [], |row| row.get::<_, i64>(0)).map(|count| count as u64)
}

/// The version of a stream's validator; 0 before there was one.
pub(super) fn validator_version(connection: &Connection, stream: u32) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached("SELECT version FROM validators WHERE stream = ?1")?;
    let version = statement.query_row([stream], |row| row.get::<_, i64>(0)).optional()?;
    Ok(version.unwrap_or(0) as u64)
}

/// All validators: version and expression, by stream.
pub(super) fn validators(connection: &Connection) -> rusqlite::Result<HashMap<u32, (u64, Option<String>)>> {
    let mut statement = connection.prepare("SELECT stream, version, source FROM validators")?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, (row.get::<_, i64>(1)? as u64, row.get(2)?))))?;
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_of_a_clock_that_was_set_back_give_way_to_new_ones_where_room_is_short() {
        const NOW_US: i64 = 1 << 50;
        let connection = Connection::open_in_memory().expect("a database");
        connection.execute_batch(TABLES).expect("tables");
        let receipt = Receipt { body_hash: [0; 32], first_offset: 1, count: 1, ts_us: 0 };
        let put = |key, at_us| write(&connection, (1, Operation::Insert, key), &receipt, at_us).expect("written");
        let has = |key| find(&connection, 1, Operation::Insert, key, NOW_US).expect("read").is_some();
        let tally = Tally::new(&connection).expect("counted");
        tally.receipts.set(MAX_RECEIPTS);
        put("a little ahead", NOW_US + RECEIPT_KEPT_FOR_SURE_US / 2);
        assert!(!tally.has_room(&connection, 0, NOW_US));
        put("far ahead", NOW_US + 2 * RECEIPT_KEPT_FOR_SURE_US);
        assert!(tally.has_room(&connection, 0, NOW_US));
        tally.add(&connection, 0, NOW_US).expect("noted");
        assert!(has("far ahead"));
        put("new", NOW_US);
        tally.add(&connection, 1, NOW_US).expect("noted");
        assert_eq!((["a little ahead", "far ahead", "new"].map(has), tally.get()), ([true, false, true], MAX_RECEIPTS));
    }
}
