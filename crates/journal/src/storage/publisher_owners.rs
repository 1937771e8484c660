//! The principal that owns each exactly-once publisher id (docs/reference/protocol.md#publisher-fencing).
//!
//! The owner is a column of the publisher's mark, so it is stored in the transaction of its first row.

use rusqlite::{Connection, OptionalExtension as _, params};

use super::publisher_state::{MARK_COLUMNS, PublisherMarkRecord, mark_record};

/// Adds the owners of publisher ids and of streams.
pub(crate) const MIGRATION: &str = "
    ALTER TABLE marks ADD COLUMN owner TEXT;
    CREATE INDEX marks_by_owner ON marks (owner) WHERE owner IS NOT NULL;
    CREATE TABLE IF NOT EXISTS stream_owners (
        name TEXT PRIMARY KEY,
        owner TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX IF NOT EXISTS streams_by_owner ON stream_owners (owner);
";

/// Counts the publisher ids of `owner` in all streams.
pub(crate) fn count(connection: &Connection, owner: &str) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached("SELECT count(*) FROM marks WHERE owner = ?1")?;
    statement.query_row([owner], |row| row.get::<_, i64>(0)).map(|count| count as u64)
}

/// Reads the owner of a publisher id.
pub(crate) fn read(connection: &Connection, stream: u32, publisher: &str) -> rusqlite::Result<Option<String>> {
    let mut statement = connection.prepare_cached("SELECT owner FROM marks WHERE stream = ?1 AND publisher = ?2")?;
    Ok(statement.query_row(params![stream, publisher], |row| row.get(0)).optional()?.flatten())
}

/// Gives a publisher id that has a mark but no owner to `owner`. Returns whether it did.
pub(crate) fn assign(connection: &Connection, stream: u32, publisher: &str, owner: &str) -> rusqlite::Result<bool> {
    let sql = "UPDATE marks SET owner = ?3 WHERE stream = ?1 AND publisher = ?2 AND owner IS NULL";
    Ok(connection.prepare_cached(sql)?.execute(params![stream, publisher, owner])? > 0)
}

/// Removes the owner of a publisher id, and keeps its mark.
pub(crate) fn release(connection: &Connection, stream: u32, publisher: &str) -> rusqlite::Result<()> {
    let sql = "UPDATE marks SET owner = NULL WHERE stream = ?1 AND publisher = ?2";
    connection.execute(sql, params![stream, publisher]).map(drop)
}

/// Reads the marks of the first `limit` publisher ids that are not less than `from`.
pub(crate) fn list(
    connection: &Connection,
    stream: u32,
    from: &str,
    limit: u32,
) -> rusqlite::Result<Vec<PublisherMarkRecord>> {
    let sql =
        format!("SELECT {MARK_COLUMNS} FROM marks WHERE stream = ?1 AND publisher >= ?2 ORDER BY publisher LIMIT ?3");
    connection.prepare(&sql)?.query_map(params![stream, from, limit], mark_record)?.collect()
}
