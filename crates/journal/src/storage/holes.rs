//! Queries on holes: offset ranges without rows, left by a restore or an erasure (docs/internals/storage-format.md,
//! "Holes").

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::EmptyOffsetRange;

/// Tests ascending offsets of a stream for membership in a hole, with one query per hole.
pub(crate) struct OffsetHoleCursor<'c> {
    connection: &'c Connection,
    stream: u32,
    /// The current or next hole; `None` if no further hole exists.
    next: Option<(i64, i64)>,
    is_loaded: bool,
}

impl<'c> OffsetHoleCursor<'c> {
    pub(crate) fn new(connection: &'c Connection, stream: u32) -> Self {
        Self { connection, stream, next: None, is_loaded: false }
    }

    /// Whether `offset` is in a hole. Offsets must not decrease between calls.
    #[inline]
    pub(crate) fn contains(&mut self, offset: i64) -> rusqlite::Result<bool> {
        if !self.is_loaded || self.next.is_some_and(|(_, end)| end <= offset) {
            self.is_loaded = true;
            self.next = at_or_above(self.connection, self.stream, offset)?;
        }
        Ok(self.next.is_some_and(|(first, _)| first <= offset))
    }

    /// Start of the first hole that ends above the offset last passed to [`Self::contains`].
    pub(crate) fn next_start(&self) -> Option<i64> {
        self.next.map(|(first, _)| first)
    }
}

/// Returns the stream's hole (range of offsets without rows) that contains `offset`, or else the first hole above
/// `offset`.
pub(crate) fn at_or_above(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset FROM skipped WHERE stream = ?1 AND end_offset > ?2 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
         ORDER BY first_offset LIMIT 1",
    )?;
    statement.query_row(params![stream, offset], |row| Ok((row.get(0)?, row.get(1)?))).optional()
}

/// Selects the holes of stream `?1` that overlap `[?2, ?3)`, in order.
const WITHIN: &str = "SELECT first_offset, end_offset FROM skipped
    WHERE stream = ?1 AND first_offset < ?3 AND end_offset > ?2 AND first_offset >=
    coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
    ORDER BY first_offset";

/// Returns the first offset in `[start, end)` that is not in a hole, or `end`. Reads no holes beyond the result.
pub(crate) fn first_outside(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<i64> {
    let mut statement = connection.prepare_cached(WITHIN)?;
    let mut holes = statement.query(params![stream, start, end])?;
    let mut offset = start;
    while let Some(hole) = holes.next()?
        && hole.get::<_, i64>(0)? <= offset
    {
        offset = hole.get(1)?;
    }
    Ok(offset.min(end))
}

/// Returns the holes that overlap `[start, end)`, in order.
pub(crate) fn within(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<Vec<(i64, i64)>> {
    let mut statement = connection.prepare_cached(WITHIN)?;
    let holes = statement.query_map(params![stream, start, end], |row| Ok((row.get(0)?, row.get(1)?)))?;
    holes.collect()
}

/// Counts the offsets in `[start, end)` that are in holes.
pub(crate) fn count_between(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached(
        "SELECT coalesce(sum(min(end_offset, ?3) - max(first_offset, ?2)), 0) FROM skipped
         WHERE stream = ?1 AND first_offset < ?3 AND end_offset > ?2 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)",
    )?;
    statement.query_row(params![stream, start, end], |row| row.get::<_, i64>(0).map(|sum| sum.max(0) as u64))
}

/// Minimum length of an offset gap: a hole that a restore or `accept-loss` adds so that no offset is assigned twice.
/// The Python server's gaps are this long, and this broker's are longer.
const MIN_GAP_OFFSETS: i64 = 1 << 20;

/// Returns the hole that contains `offset`, unless an erasure created it.
fn skipped_range(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<Range<i64>>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset FROM skipped WHERE stream = ?1 AND end_offset > ?2 AND marker IS NULL
         AND first_offset = (SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2)",
    )?;
    statement.query_row(params![stream, offset], |row| Ok(row.get(0)?..row.get(1)?)).optional()
}

/// Whether the offset before `offset` may have held a row that was lost: it is in an offset gap, or in the range of
/// known lost rows directly below one. The last offset of a gap is never assigned.
pub(crate) fn follows_lost_row(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<bool> {
    let is_gap = |hole: &Range<i64>| hole.end - hole.start >= MIN_GAP_OFFSETS;
    Ok(match skipped_range(connection, stream, offset - 1)? {
        None => false,
        Some(hole) if is_gap(&hole) => offset < hole.end,
        Some(hole) => skipped_range(connection, stream, hole.end)?.is_some_and(|next| is_gap(&next)),
    })
}

/// Returns the stream's offset gaps and the ranges of known lost rows directly below them, in order.
pub(crate) fn gaps(connection: &Connection, stream: u32) -> rusqlite::Result<Vec<Range<i64>>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset FROM skipped AS hole WHERE stream = ?1 AND marker IS NULL AND EXISTS (
             SELECT 1 FROM skipped WHERE stream = ?1 AND first_offset IN (hole.first_offset, hole.end_offset)
             AND marker IS NULL AND end_offset - first_offset >= ?2
         ) ORDER BY first_offset",
    )?;
    let gaps = statement.query_map(params![stream, MIN_GAP_OFFSETS], |row| Ok(row.get(0)?..row.get(1)?))?;
    gaps.collect()
}

/// Returns the end offset of the stream's last hole (range of offsets without rows) if the offsets were skipped, for
/// example by a restore. Returns 0 if that hole comes from a row erasure or the stream has no holes.
pub(crate) fn gap_end(connection: &Connection, stream: u32) -> rusqlite::Result<i64> {
    let sql =
        "SELECT iif(marker IS NULL, end_offset, 0) FROM skipped WHERE stream = ?1 ORDER BY first_offset DESC LIMIT 1";
    Ok(connection.query_row(sql, [stream], |row| row.get(0)).optional()?.unwrap_or(0))
}

/// Minimum number of adjacent holes (erased or skipped offset ranges) at the end of a stream that are cached as one
/// range, to speed up finding the stream's last row.
const LONG_TAIL_HOLES: usize = 64;

/// Caches long runs of adjacent holes (erased or skipped offset ranges) at the end of a stream, in ascending order.
/// Without it, finding the last row of a stream whose rows are all erased after use, as in a work queue, would scan
/// every hole.
#[derive(Default)]
pub(crate) struct TrailingOffsetHoleCache(Vec<Range<i64>>);

impl TrailingOffsetHoleCache {
    /// Returns the offset after the last row of a stream whose end offset is `end`. `end` must not decrease between
    /// calls.
    pub(crate) fn rows_end(&mut self, connection: &Connection, stream: u32, end: i64) -> rusqlite::Result<i64> {
        let mut statement = connection.prepare_cached(
            "SELECT first_offset, end_offset FROM skipped
             WHERE stream = ?1 AND first_offset >= ?2 AND first_offset < ?3 ORDER BY first_offset DESC",
        )?;
        let (mut start, mut traversed) = (end, 0);
        loop {
            let known_end = self.0.last().map_or(i64::MIN, |known| known.end);
            let mut holes = statement.query(params![stream, known_end, start])?;
            while let Some(hole) = holes.next()?
                && hole.get::<_, i64>(1)? == start
            {
                (start, traversed) = (hole.get(0)?, traversed + 1);
            }
            let Some(known) = self.0.pop_if(|known| known.end == start) else { break };
            (start, traversed) = (known.start, LONG_TAIL_HOLES);
        }
        if traversed >= LONG_TAIL_HOLES {
            self.0.push(start..end);
        }
        Ok(start)
    }
}

/// Reads all holes of a stream in offset order.
pub(crate) fn all(connection: &Connection, stream: u32) -> rusqlite::Result<Vec<EmptyOffsetRange>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset, marker FROM skipped WHERE stream = ?1 ORDER BY first_offset",
    )?;
    let holes = statement.query_map([stream], |row| {
        Ok(EmptyOffsetRange { first: row.get(0)?, end: row.get(1)?, marker: row.get(2)? })
    })?;
    holes.collect()
}

/// Counts the offsets in holes for each stream. Holes below the stream's first offset are excluded: a restore also
/// imports those of logs dropped by retention.
pub(crate) fn totals(connection: &Connection) -> rusqlite::Result<Vec<(u32, i64)>> {
    let mut statement = connection.prepare(
        "SELECT stream, sum(max(0, hole.end_offset - max(hole.first_offset, streams.first_offset)))
         FROM skipped AS hole JOIN streams ON streams.id = stream GROUP BY stream",
    )?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_offsets_after_possibly_lost_rows_are_reported() {
        const GAP: i64 = 1 << 40;
        let connection = Connection::open_in_memory().expect("open");
        // An erasure, an erasure without a record, lost rows with their gap, and the gap of a later restore.
        let holes = [(2, 4, Some(9)), (5, 7, None), (10, 14, None), (14, GAP, None), (GAP, 2 * GAP, None)];
        connection.execute_batch("CREATE TABLE skipped (stream, first_offset, end_offset, marker)").expect("created");
        for hole in holes {
            connection.execute("INSERT INTO skipped VALUES (1, ?1, ?2, ?3)", hole).expect("inserted");
        }
        let offsets = (1..=15).chain([GAP - 1, GAP, GAP + 1, 2 * GAP]);
        let lost: Vec<i64> = offsets.filter(|at| follows_lost_row(&connection, 1, *at).expect("query")).collect();
        assert_eq!(lost, [11, 12, 13, 14, 15, GAP - 1, GAP + 1]);
        assert_eq!(gaps(&connection, 1).expect("query"), [10..14, 14..GAP, GAP..2 * GAP]);
    }
}
