//! The principal that owns each exactly-once publisher id (docs/reference/protocol.md#publisher-fencing).
//!
//! The owner is a column of the publisher's mark, so it is stored in the transaction of its first row.

use rusqlite::{Connection, OptionalExtension as _, params};

use super::publisher_state::{MARK_COLUMNS, PublisherMarkRecord, mark_record};

pub(crate) const MIGRATION: &str = "ALTER TABLE marks ADD COLUMN owner TEXT;";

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
