//! One request of a replay, answered from one connection in one short transaction.

use rusqlite::{Connection, OptionalExtension as _};
use streamcast_proto::stream::offsets::DurableOffset;
use streamcast_proto::stream::replay;
use streamcast_proto::stream::replay::{LogFacts, NotReplayable, Resolution, ResolveRequest};
use streamcast_proto::wire::row::RowFramer;
use streamcast_sys::manner::give_way;

use super::archive::Archive;
use super::holes::{self, Holes};
use super::reader::{Allowance, Page, RowFilter};
use super::scan::{ScanError, scan};
use super::sql;

/// Rows that one page looks at, at most, so that a filter that lets nothing through still takes turns.
const MAX_SCANNED_ROWS: u64 = 50_000;

/// Bytes of rows that one page looks at, at most.
pub(super) const MAX_SCANNED_BYTES: usize = 4 << 20;

/// Room for the frame that turns out to be one too many: without it every full page would be moved to one of twice the size.
const SPARE_BYTES: usize = 4 << 10;

/// Rows between two offers of the core to those that need it for rows on their way.
const PIECE_ROWS: u64 = 64;

/// How often it is asked where a replay starts, at most, while files keep losing their first rows.
const MAX_RESOLVES: usize = 8;

/// Why a request cannot be answered.
#[derive(Debug, thiserror::Error)]
pub(super) enum PageError {
    /// SQLite refused.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
    /// The rows are gone, or never made sense.
    #[error("{0}")]
    Log(String),
}

impl From<ScanError> for PageError {
    fn from(error: ScanError) -> Self {
        match error {
            ScanError::Sql(error) => Self::Sql(error),
            damaged @ ScanError::Damaged(_) => Self::Log(damaged.to_string()),
        }
    }
}

/// What a failure means: that SQLite knows nothing of a stream that was deleted meanwhile is no fault of the journal.
pub(super) fn explain(connection: &Connection, stream: u32, error: PageError) -> PageError {
    match error {
        PageError::Sql(_) if matches!(sql::has_batches(connection, stream), Ok(false)) => {
            PageError::Log("the stream has been deleted".to_owned())
        }
        error => error,
    }
}

/// What a page is to hold; see [`super::reader::PageRequest`].
pub(super) struct Wanted<'a> {
    pub stream: u32,
    pub from: i64,
    pub until: i64,
    pub max_bytes: usize,
    pub allowance: Option<Allowance>,
    pub filter: Option<&'a RowFilter>,
}

/// Decides where a replay starts.
pub(super) fn resolve(
    connection: &Connection,
    archive: &dyn Archive,
    stream: u32,
    request: &ResolveRequest,
) -> Result<Resolution, PageError> {
    // One transaction, so that every answer is about the same state of the journal. The archive is not part of it.
    let ask = || -> Result<Resolution, PageError> {
        let transaction = connection.unchecked_transaction()?;
        let resolution = replay::resolve(request, &mut Facts { connection, archive, stream })?;
        transaction.finish()?;
        Ok(resolution)
    };
    // A purge may take rows from the archive of whose erasure the transaction knows nothing, and the earliest row may leave between two
    // questions. So rows count as evicted when a transaction that began after they were missed finds the same.
    let mut resolution = ask()?;
    for _ in 1..MAX_RESOLVES {
        if !matches!(resolution, Resolution::Refuse(NotReplayable::Evicted { .. })) {
            break;
        }
        let again = ask()?;
        if again == resolution {
            break;
        }
        resolution = again;
    }
    Ok(resolution)
}

struct Facts<'a> {
    connection: &'a Connection,
    archive: &'a dyn Archive,
    stream: u32,
}

impl LogFacts for Facts<'_> {
    type Error = PageError;

    fn first_row_at_or_above(&mut self, offset: i64, frontier: i64) -> Result<Option<i64>, PageError> {
        if offset >= frontier {
            return Ok(None);
        }
        let sql = format!(
            "SELECT max(first_offset, ?1) FROM batches_{0} WHERE first_offset + count > ?1 AND first_offset >=
             coalesce((SELECT max(first_offset) FROM batches_{0} WHERE first_offset <= ?1), ?1)
             ORDER BY first_offset LIMIT 1",
            self.stream
        );
        let mut statement = self.connection.prepare_cached(&sql)?;
        let first: Option<i64> = statement.query_row([offset], |row| row.get(0)).optional()?;
        if first == Some(offset) {
            return Ok(first);
        }
        let archived = self.archived_at_or_above(offset, first.unwrap_or(frontier))?;
        Ok(archived.or(first).filter(|first| *first < frontier))
    }

    fn skipped_between(&mut self, offset: i64, frontier: i64) -> Result<u64, PageError> {
        Ok(holes::between(self.connection, self.stream, offset, frontier)?)
    }

    fn is_erased(&mut self, offset: i64) -> Result<bool, PageError> {
        Ok(holes::is_erased(self.connection, self.stream, offset)?)
    }
}

impl Facts<'_> {
    /// The offset of the first row in the archive at or above `offset` and below `below`.
    fn archived_at_or_above(&self, mut offset: i64, below: i64) -> Result<Option<i64>, PageError> {
        while let Some((start, end)) = self
            .archive
            .stretch_at_or_above(self.stream, offset)
            .map_err(PageError::Log)?
            .filter(|(start, _)| *start < below)
        {
            // The offset may be one that was left out on purpose.
            offset = holes::first_outside(self.connection, self.stream, offset.max(start), end)?;
            if offset < end {
                return Ok(Some(offset).filter(|offset| *offset < below));
            }
        }
        Ok(None)
    }
}

/// Reads one page: from the journal, or from the archive if the journal's rows begin later. `None` if `only_near` is wanted and
/// it is far.
pub(super) fn read(
    connection: &Connection,
    archive: &dyn Archive,
    wanted: &Wanted<'_>,
    only_near: bool,
) -> Result<Option<Page>, PageError> {
    let mut builder = Builder::new(connection, wanted);
    let take = |offset, ts_us, line: &[u8]| builder.take(offset, ts_us, line);
    match scan(connection, wanted.stream, wanted.from, wanted.until, take) {
        // The rows before it are good, here or in the archive. The page that begins with it will tell.
        Err(ScanError::Damaged(offset)) if offset > wanted.from => builder.full |= builder.skip_to(offset),
        scanned => scanned?,
    }
    if builder.is_missing_the_first() {
        // Asked after the journal: rows are there before they are deleted from it.
        if only_near && archive.is_far(wanted.stream, wanted.from) {
            return Ok(None);
        }
        builder.failure = None;
        let mut take = |offset, ts_us, line: &[u8]| builder.take(offset, ts_us, line);
        if let Err(why) = archive.rows(wanted.stream, wanted.from, wanted.until, &mut take) {
            builder.failure = Some(PageError::Log(why));
        }
        if builder.next == wanted.from && builder.has_room() {
            builder.skip_to(wanted.until);
        }
    } else if builder.has_room() {
        builder.skip_to(wanted.until);
    }
    builder.finish().map(Some)
}

/// A page in the making.
struct Builder<'a> {
    connection: &'a Connection,
    wanted: &'a Wanted<'a>,
    holes: Holes<'a>,
    framer: RowFramer,
    frames: Vec<u8>,
    rows: u32,
    next: i64,
    scanned_rows: u64,
    scanned_bytes: usize,
    full: bool,
    failure: Option<PageError>,
}

impl<'a> Builder<'a> {
    fn new(connection: &'a Connection, wanted: &'a Wanted<'a>) -> Self {
        Self {
            connection,
            wanted,
            holes: Holes::new(connection, wanted.stream),
            framer: RowFramer::default(),
            frames: Vec::with_capacity(wanted.max_bytes.min(MAX_SCANNED_BYTES) + SPARE_BYTES),
            rows: 0,
            next: wanted.from,
            scanned_rows: 0,
            scanned_bytes: 0,
            full: false,
            failure: None,
        }
    }

    fn has_room(&self) -> bool {
        !self.full
            && self.failure.is_none()
            && self.next < self.wanted.until
            && self.scanned_rows < MAX_SCANNED_ROWS
            && self.scanned_bytes < MAX_SCANNED_BYTES
    }

    /// Whether the journal has no row at the page's start although one was given out.
    fn is_missing_the_first(&mut self) -> bool {
        if self.failure.is_none() && self.next == self.wanted.from && !self.full {
            // There was no row at all: nothing may be left out up to the end.
            self.skip_to(self.wanted.until);
        }
        self.next == self.wanted.from && matches!(self.failure, Some(PageError::Log(_)))
    }

    /// Moves on to `offset`, if every offset before it was left out on purpose.
    fn skip_to(&mut self, offset: i64) -> bool {
        if offset <= self.next {
            return true;
        }
        match holes::first_outside(self.connection, self.wanted.stream, self.next, offset) {
            Ok(first) if first == offset => {
                self.next = offset;
                true
            }
            Ok(_) => {
                let what = format!(
                    "rows from offset {} on are neither in the journal nor in a file that replays read; retention or \
                     eviction may have overtaken this one",
                    self.next
                );
                self.failure = Some(PageError::Log(what));
                false
            }
            Err(error) => {
                self.failure = Some(PageError::Sql(error));
                false
            }
        }
    }

    /// Takes one row, unless the page has no room for it; false to be given no more.
    #[inline]
    fn take(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> bool {
        if !self.has_room() || (offset != self.next && !self.skip_to(offset)) {
            return false;
        }
        match self.holes.contains(offset) {
            Ok(false) => {}
            // Erased: its bytes are here for a little longer, for nobody.
            Ok(true) => {
                self.next = offset + 1;
                self.scanned_rows += 1;
                return true;
            }
            Err(error) => {
                self.failure = Some(PageError::Sql(error));
                return false;
            }
        }
        if self.wanted.filter.is_none_or(|filter| filter.passes(line)) {
            let before = self.frames.len();
            self.framer.push(&mut self.frames, Some(DurableOffset::stored(offset).get()), ts_us, line);
            let is_over =
                self.wanted.allowance.is_some_and(|left| !left.covers(self.rows as usize + 1, self.frames.len()));
            if is_over || (before > 0 && self.frames.len() > self.wanted.max_bytes) {
                self.frames.truncate(before);
                self.full = true;
                return false;
            }
            self.rows += 1;
            self.full = self.wanted.allowance.is_some_and(|left| left.rows == self.rows as usize);
        }
        self.next = offset + 1;
        self.scanned_rows += 1;
        self.scanned_bytes += line.len() + 1;
        if self.scanned_rows.is_multiple_of(PIECE_ROWS) {
            give_way();
        }
        true
    }

    fn finish(self) -> Result<Page, PageError> {
        match self.failure {
            // What was read before a hole or a damaged file is good; the next page will find out about it again.
            Some(failure) if self.next == self.wanted.from => Err(failure),
            _ => Ok(Page::Rows {
                frames: self.frames,
                rows: self.rows,
                next: self.next,
                done: self.next >= self.wanted.until,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::archive::NoArchive;
    use super::*;

    proptest! {
        #[test]
        fn facts_about_any_log_are_those_of_its_offsets(
            parts in prop::collection::vec((any::<bool>(), 1_i64..6), 0..12),
        ) {
            let connection = Connection::open_in_memory().expect("opens");
            connection
                .execute_batch(
                    "CREATE TABLE batches_1 (first_offset INTEGER PRIMARY KEY, count INTEGER);
                     CREATE TABLE skipped (stream INTEGER, first_offset INTEGER, end_offset INTEGER)",
                )
                .expect("created");
            let (mut rows, mut holes, mut next) = (Vec::new(), Vec::new(), 1);
            for (is_batch, length) in parts {
                let end = next + length;
                if is_batch {
                    connection.execute("INSERT INTO batches_1 VALUES (?1, ?2)", [next, length]).expect("inserted");
                    rows.extend(next..end);
                } else {
                    connection.execute("INSERT INTO skipped VALUES (1, ?1, ?2)", [next, end]).expect("inserted");
                    holes.extend(next..end);
                }
                next = end;
            }
            let mut facts = Facts { connection: &connection, archive: &NoArchive, stream: 1 };
            for frontier in 1..=next {
                for offset in [i64::MIN].into_iter().chain(0..=next + 1) {
                    let first = rows.iter().copied().find(|row| (offset..frontier).contains(row));
                    prop_assert_eq!(facts.first_row_at_or_above(offset, frontier).expect("asked"), first);
                    let skipped = holes.iter().filter(|hole| (offset..frontier).contains(hole)).count() as u64;
                    if offset <= frontier {
                        prop_assert_eq!(facts.skipped_between(offset, frontier).expect("asked"), skipped);
                        let outside = (offset..frontier).find(|each| !holes.contains(each)).unwrap_or(frontier);
                        prop_assert_eq!(holes::first_outside(&connection, 1, offset, frontier).expect("asked"), outside);
                    }
                }
            }
        }
    }
}
