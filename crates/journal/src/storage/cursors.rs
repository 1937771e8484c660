//! Named cursors: the offsets at which consumers resume (docs/reference/subscriptions.md#named-cursors).

use rusqlite::{Connection, params};
use streamcast_sys::{CursorName, NamedCursors};

pub(crate) const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS cursors (
        stream INTEGER NOT NULL,
        owner TEXT NOT NULL,
        name TEXT NOT NULL,
        next_offset INTEGER NOT NULL,
        PRIMARY KEY (stream, owner, name)
    ) STRICT, WITHOUT ROWID;
";

/// Stores a cursor, or deletes it if `offset` is `None`. The cursors of a deleted stream stay deleted.
pub(crate) fn write(
    connection: &Connection,
    stream: u32,
    cursor: &CursorName,
    offset: Option<i64>,
) -> rusqlite::Result<()> {
    let CursorName { owner, name } = cursor;
    let written = match offset {
        Some(offset) => connection
            .prepare_cached("INSERT OR REPLACE INTO cursors SELECT id, ?2, ?3, ?4 FROM streams WHERE id = ?1")?
            .execute(params![stream, owner, name, offset]),
        None => connection
            .prepare_cached("DELETE FROM cursors WHERE stream = ?1 AND owner = ?2 AND name = ?3")?
            .execute(params![stream, owner, name]),
    };
    written.map(drop)
}

/// Replaces `cursors` by the stored cursors of a stream.
pub(crate) fn load(connection: &Connection, stream: u32, cursors: &NamedCursors) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached("SELECT owner, name, next_offset FROM cursors WHERE stream = ?1")?;
    let rows =
        statement.query_map([stream], |row| Ok((CursorName { owner: row.get(0)?, name: row.get(1)? }, row.get(2)?)))?;
    *cursors.lock() = rows.collect::<Result<_, _>>()?;
    Ok(())
}

/// Deletes the cursors of a deleted stream. Returns false if it had none.
pub(crate) fn delete_all(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    Ok(connection.execute("DELETE FROM cursors WHERE stream = ?1", [stream])? > 0)
}
