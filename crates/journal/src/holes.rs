//! Offsets that hold no row: skipped when a log was taken up again elsewhere, or erased (docs/storage.md).

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension as _, params};
use streamcast_proto::stream::holes::Hole;

/// The holes of a stream, asked for ascending offsets.
pub(super) struct Holes<'c> {
    connection: &'c Connection,
    stream: u32,
    /// The hole that `offset`s up to its end are compared with; absent when there is none any more.
    next: Option<(i64, i64)>,
    looked: bool,
}

impl<'c> Holes<'c> {
    pub(super) fn new(connection: &'c Connection, stream: u32) -> Self {
        Self { connection, stream, next: None, looked: false }
    }

    /// Whether `offset`, which is not below the one before, is in a hole.
    #[inline]
    pub(super) fn contains(&mut self, offset: i64) -> rusqlite::Result<bool> {
        if !self.looked || self.next.is_some_and(|(_, end)| end <= offset) {
            self.looked = true;
            self.next = at_or_above(self.connection, self.stream, offset)?;
        }
        Ok(self.next.is_some_and(|(first, _)| first <= offset))
    }
}

/// The hole that `offset` is in, or the first above it.
pub(super) fn at_or_above(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<Option<(i64, i64)>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset FROM skipped WHERE stream = ?1 AND end_offset > ?2 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
         ORDER BY first_offset LIMIT 1",
    )?;
    statement.query_row(params![stream, offset], |row| Ok((row.get(0)?, row.get(1)?))).optional()
}

/// The holes of stream `?1` that have offsets of `[?2, ?3)`, in order.
const WITHIN: &str = "SELECT first_offset, end_offset FROM skipped
    WHERE stream = ?1 AND first_offset < ?3 AND end_offset > ?2 AND first_offset >=
    coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)
    ORDER BY first_offset";

/// The first offset of `[start, end)` that is in no hole, or `end`. Holes beyond it cost nothing.
pub(super) fn first_outside(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<i64> {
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

/// The holes that have offsets of `[start, end)`, in order.
pub(super) fn within(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<Vec<(i64, i64)>> {
    let mut statement = connection.prepare_cached(WITHIN)?;
    let holes = statement.query_map(params![stream, start, end], |row| Ok((row.get(0)?, row.get(1)?)))?;
    holes.collect()
}

/// How many offsets of `[start, end)` are in holes.
pub(super) fn between(connection: &Connection, stream: u32, start: i64, end: i64) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare_cached(
        "SELECT coalesce(sum(min(end_offset, ?3) - max(first_offset, ?2)), 0) FROM skipped
         WHERE stream = ?1 AND first_offset < ?3 AND end_offset > ?2 AND first_offset >=
         coalesce((SELECT max(first_offset) FROM skipped WHERE stream = ?1 AND first_offset <= ?2), ?2)",
    )?;
    statement.query_row(params![stream, start, end], |row| row.get::<_, i64>(0).map(|sum| sum.max(0) as u64))
}

/// Whether `offset` is in a hole that an erasure left.
pub(super) fn is_erased(connection: &Connection, stream: u32, offset: i64) -> rusqlite::Result<bool> {
    let mut statement = connection.prepare_cached(
        "SELECT end_offset > ?2 AND marker IS NOT NULL FROM skipped WHERE stream = ?1 AND first_offset <= ?2
         ORDER BY first_offset DESC LIMIT 1",
    )?;
    Ok(statement.query_row(params![stream, offset], |row| row.get(0)).optional()?.unwrap_or(false))
}

/// Where the last hole ends, if no erasure left it; else 0.
pub(super) fn gap_end(connection: &Connection, stream: u32) -> rusqlite::Result<i64> {
    let sql =
        "SELECT iif(marker IS NULL, end_offset, 0) FROM skipped WHERE stream = ?1 ORDER BY first_offset DESC LIMIT 1";
    Ok(connection.query_row(sql, [stream], |row| row.get(0)).optional()?.unwrap_or(0))
}

/// Holes in a row from which it is worth remembering where they begin.
const LONG_TAIL_HOLES: usize = 64;

/// Long stretches of holes that a stream has ended with, ascending. Without them one that is used as a queue would go through
/// all its holes whenever it is emptied.
#[derive(Default)]
pub(super) struct Tails(Vec<Range<i64>>);

impl Tails {
    /// The offset after the last row of a stream that ends at `end`. `end` never falls.
    pub(super) fn rows_end(&mut self, connection: &Connection, stream: u32, end: i64) -> rusqlite::Result<i64> {
        let mut statement = connection.prepare_cached(
            "SELECT first_offset, end_offset FROM skipped
             WHERE stream = ?1 AND first_offset >= ?2 AND first_offset < ?3 ORDER BY first_offset DESC",
        )?;
        let (mut start, mut passed) = (end, 0);
        loop {
            let known_end = self.0.last().map_or(i64::MIN, |known| known.end);
            let mut holes = statement.query(params![stream, known_end, start])?;
            while let Some(hole) = holes.next()?
                && hole.get::<_, i64>(1)? == start
            {
                (start, passed) = (hole.get(0)?, passed + 1);
            }
            let Some(known) = self.0.pop_if(|known| known.end == start) else { break };
            (start, passed) = (known.start, LONG_TAIL_HOLES);
        }
        if passed >= LONG_TAIL_HOLES {
            self.0.push(start..end);
        }
        Ok(start)
    }
}

/// All holes of a stream, in order.
pub(super) fn all(connection: &Connection, stream: u32) -> rusqlite::Result<Vec<Hole>> {
    let mut statement = connection.prepare_cached(
        "SELECT first_offset, end_offset, marker FROM skipped WHERE stream = ?1 ORDER BY first_offset",
    )?;
    let holes =
        statement.query_map([stream], |row| Ok(Hole { first: row.get(0)?, end: row.get(1)?, marker: row.get(2)? }))?;
    holes.collect()
}

/// How many offsets of every stream are in holes, from its first on: a restore brings those of logs that retention has dropped.
pub(super) fn totals(connection: &Connection) -> rusqlite::Result<Vec<(u32, i64)>> {
    let mut statement = connection.prepare(
        "SELECT stream, sum(max(0, hole.end_offset - max(hole.first_offset, streams.first_offset)))
         FROM skipped AS hole JOIN streams ON streams.id = stream GROUP BY stream",
    )?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    rows.collect()
}
