//! The tables that record the journal's replication group, its position in the log, and the published table ends.

use std::collections::HashSet;

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::{Deserialize, Serialize};

use crate::storage::database;

pub(crate) const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS replication (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        group_id TEXT NOT NULL,
        sequence INTEGER NOT NULL,
        slot INTEGER,
        digest BLOB
    ) STRICT;
    CREATE TABLE IF NOT EXISTS published (
        stream INTEGER PRIMARY KEY,
        log TEXT NOT NULL,
        end_offset INTEGER NOT NULL
    ) STRICT;
";

/// Position of a record in the replication log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// Number of the record's last slot.
    pub slot: u64,
    /// SHA-256 of that slot's bytes.
    pub digest: [u8; 32],
}

/// Group membership and replication progress of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationState {
    /// Id of the replication group.
    pub group: String,
    /// Sequence number of the last transaction body in the journal. The group's first body has number 1.
    pub sequence: u64,
    /// A log position up to which the journal contains every body; `None` if none is known yet.
    pub position: Option<LogPosition>,
}

/// The offset below which a stream's rows are in its Iceberg tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedEnd {
    /// Journal id of the stream.
    pub stream: u32,
    /// Name of the log whose table ends there.
    pub log: String,
    /// Offset after the last published row.
    pub end_offset: i64,
}

/// The part of a stream's metadata that changes without any other trace in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataNotice {
    /// Journal id of the stream.
    pub stream: u32,
    /// First offset that retention has not expired.
    pub retention_floor: i64,
    /// Time of the retirement in microseconds since the Unix epoch, if the stream is retired.
    pub retired_us: Option<i64>,
}

/// Reads the replication state; `None` if the journal is not in a group.
pub(crate) fn read(connection: &Connection) -> rusqlite::Result<Option<ReplicationState>> {
    // A journal is read before its format is migrated.
    if !database::has_table(connection, "replication")? {
        return Ok(None);
    }
    let sql = "SELECT group_id, sequence, slot, digest FROM replication WHERE one = 1";
    let found = connection.prepare_cached(sql)?.query_row([], |row| row.try_into()).optional()?;
    Ok(found.map(|(group, sequence, slot, digest): (_, i64, Option<i64>, Option<_>)| ReplicationState {
        group,
        sequence: sequence as u64,
        position: slot.zip(digest).map(|(slot, digest)| LogPosition { slot: slot as u64, digest }),
    }))
}

/// Counts `bodies` further bodies inside the caller's transaction, and returns the sequence number of the last.
pub(crate) fn advance_sequence(connection: &Connection, bodies: usize) -> rusqlite::Result<u64> {
    let sql = "UPDATE replication SET sequence = sequence + ?1 WHERE one = 1 RETURNING sequence";
    connection.prepare_cached(sql)?.query_row([bodies as i64], |row| row.get::<_, i64>(0)).map(|last| last as u64)
}

/// Rewrites the replication state unchanged, because only a transaction that writes a row is logged.
pub(crate) fn touch(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute("UPDATE replication SET sequence = sequence WHERE one = 1", []).map(drop)
}

/// Stores `position` inside the caller's transaction, unless a later one is stored.
pub(crate) fn advance_position(connection: &Connection, position: &LogPosition) -> rusqlite::Result<()> {
    let sql = "UPDATE replication SET slot = ?1, digest = ?2 WHERE one = 1 AND (slot IS NULL OR slot < ?1)";
    connection.prepare_cached(sql)?.execute(params![position.slot as i64, position.digest]).map(drop)
}

/// Stores a published end, unless a higher one is stored or the stream no longer exists.
pub(crate) fn write_published(connection: &Connection, end: &PublishedEnd) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT INTO published SELECT id, ?2, ?3 FROM streams WHERE id = ?1
         ON CONFLICT DO UPDATE SET log = ?2, end_offset = ?3 WHERE end_offset < ?3 OR (end_offset = ?3 AND log <> ?2)",
    )?;
    statement.execute(params![end.stream, end.log, end.end_offset]).map(drop)
}

/// Reads the published ends in stream id order.
pub(crate) fn published_ends(connection: &Connection) -> rusqlite::Result<Vec<PublishedEnd>> {
    let mut statement = connection.prepare("SELECT stream, log, end_offset FROM published ORDER BY stream")?;
    let ends = statement
        .query_map([], |row| Ok(PublishedEnd { stream: row.get(0)?, log: row.get(1)?, end_offset: row.get(2)? }))?;
    ends.collect()
}

/// Runs [`Command::SetStable`](crate::Command::SetStable) inside the caller's transaction.
pub(crate) fn set_stable(connection: &Connection, streams: &[u32], is_stable: bool) -> rusqlite::Result<()> {
    let mut statement =
        connection.prepare_cached("UPDATE streams SET is_stable = ?2 WHERE id = ?1 AND is_stable <> ?2")?;
    streams.iter().try_for_each(|stream| statement.execute(params![stream, is_stable]).map(drop))
}

/// Reads the journal ids of the stable streams.
pub(crate) fn stable_streams(connection: &Connection) -> rusqlite::Result<HashSet<u32>> {
    connection.prepare("SELECT id FROM streams WHERE is_stable")?.query_map([], |row| row.get(0))?.collect()
}
