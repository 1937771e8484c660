//! The table `unique_keys`, which holds the key hashes of runs of consecutive rows.

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension as _, params};

use super::{KeyHash, NO_KEY};

/// Maximum number of keys in one SQL row, which an erasure rewrites as a whole.
const KEYS_PER_ROW: usize = 1024;

/// SQL rows of expired keys that a commit deletes, besides twice as many as it writes.
const TRIMMED_PER_COMMIT: usize = 8;

/// The keys of consecutive rows that one transaction stores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyRun {
    pub first_offset: i64,
    /// Timestamp of the last row, in Unix microseconds.
    pub ts_us: i64,
    /// Offset below which the stream's keys have expired.
    pub floor: i64,
    pub keys: Vec<KeyHash>,
}

impl KeyRun {
    /// Stores the keys, and deletes some expired ones, inside the caller's transaction.
    pub(crate) fn write(&self, connection: &Connection, stream: u32) -> rusqlite::Result<()> {
        let chunks = self.keys.chunks(KEYS_PER_ROW);
        let limit = (TRIMMED_PER_COMMIT + 2 * chunks.len()) as i64;
        connection
            .prepare_cached(
                "DELETE FROM unique_keys WHERE rowid IN
                 (SELECT rowid FROM unique_keys WHERE stream = ?1 AND end_offset <= ?2 ORDER BY end_offset LIMIT ?3)",
            )?
            .execute(params![stream, self.floor, limit])?;
        let mut insert = connection
            .prepare_cached("INSERT INTO unique_keys (stream, end_offset, ts_us, keys) VALUES (?1, ?2, ?3, ?4)")?;
        let mut end_offset = self.first_offset;
        for keys in chunks {
            end_offset += keys.len() as i64;
            insert.execute(params![stream, end_offset, self.ts_us, keys.as_flattened()])?;
        }
        Ok(())
    }
}

/// Passes the key, offset and timestamp of each row from the offset `from` on to `visit`, in offset order.
pub(super) fn read(
    connection: &Connection,
    stream: u32,
    from: i64,
    mut visit: impl FnMut(KeyHash, i64, i64),
) -> rusqlite::Result<()> {
    let sql =
        "SELECT end_offset, ts_us, keys FROM unique_keys WHERE stream = ?1 AND end_offset > ?2 ORDER BY end_offset";
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query(params![stream, from])?;
    while let Some(row) = rows.next()? {
        let (keys, _) = row.get_ref(2)?.as_blob()?.as_chunks();
        let first_offset = row.get::<_, i64>(0)? - keys.len() as i64;
        let ts_us = row.get(1)?;
        for (key, offset) in keys.iter().zip(first_offset..).filter(|(_, offset)| *offset >= from) {
            visit(*key, offset, ts_us);
        }
    }
    Ok(())
}

/// Overwrites the keys of the rows in the ascending `holes`, inside the caller's transaction. Returns them with their
/// offsets.
pub(crate) fn erase(
    connection: &Connection,
    stream: u32,
    holes: &[Range<i64>],
) -> rusqlite::Result<Vec<(KeyHash, i64)>> {
    let mut select = connection.prepare_cached(
        "SELECT end_offset, keys FROM unique_keys WHERE stream = ?1 AND end_offset > ?2 ORDER BY end_offset LIMIT 1",
    )?;
    let mut update =
        connection.prepare_cached("UPDATE unique_keys SET keys = ?3 WHERE stream = ?1 AND end_offset = ?2")?;
    let mut offsets = holes.iter().cloned().flatten().peekable();
    let mut erased = Vec::new();
    while let Some(&next) = offsets.peek() {
        let found = select.query_row(params![stream, next], |row| <(i64, Vec<u8>)>::try_from(row)).optional()?;
        let Some((end_offset, mut bytes)) = found else { break };
        let (keys, _) = bytes.as_chunks_mut();
        let first_offset = end_offset - keys.len() as i64;
        while let Some(offset) = offsets.next_if(|offset| *offset < end_offset) {
            if offset >= first_offset {
                erased.push((std::mem::replace(&mut keys[(offset - first_offset) as usize], NO_KEY), offset));
            }
        }
        update.execute(params![stream, end_offset, bytes])?;
    }
    Ok(erased)
}

/// Deletes up to `limit` SQL rows of a stream's keys, or all if it is negative. Returns false if none were left.
pub(crate) fn delete_some(connection: &Connection, stream: u32, limit: i64) -> rusqlite::Result<bool> {
    let sql = "DELETE FROM unique_keys WHERE rowid IN (SELECT rowid FROM unique_keys WHERE stream = ?1 LIMIT ?2)";
    Ok(connection.execute(sql, params![stream, limit])? > 0)
}
