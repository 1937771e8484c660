//! Serves one replay request: resolves a start offset or reads one page, in one short read transaction.

use rusqlite::{Connection, OptionalExtension as _};
use streamcast_proto::{
    DurableOffset, LogOffsetLookup, ReplayDecision, ReplayRefusal, ReplayStartRequest, RowFrameEncoder, resolve_replay,
};
use streamcast_sys::throttle;

use super::archive::{ArchiveReadError, RowArchive};
use super::request::{RemainingResponseLimits, ReplayFilter, ReplayPage};
use super::scan::{BatchScanError, scan};
use crate::storage::holes::OffsetHoleCursor;
use crate::storage::{database, holes};

/// Maximum rows scanned per page, so that a filter that matches nothing cannot monopolise a reader.
const MAX_SCANNED_ROWS: u64 = 50_000;

/// Maximum bytes of rows scanned per page.
pub(crate) const MAX_SCANNED_BYTES: usize = 4 << 20;

/// Extra capacity in a replay page's buffer for the frame that crosses the size limit. Without it, every full buffer
/// would be reallocated at twice the size.
const SPARE_BYTES: usize = 4 << 10;

/// Number of rows scanned between two calls to the background throttle.
const THROTTLE_INTERVAL_ROWS: u64 = 64;

/// Maximum attempts to resolve a start offset while the earliest rows keep being removed.
const MAX_RESOLVE_ATTEMPTS: usize = 8;

/// Error from reading a replay page or resolving a start offset.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PageReadError {
    /// Error: a SQLite query on the journal failed while serving a replay.
    #[error(transparent)]
    Sql(#[from] rusqlite::Error),
    /// Error: the rows that a replay requested are missing or corrupt.
    #[error("{0}")]
    Unreadable(String),
}

impl From<ArchiveReadError> for PageReadError {
    fn from(error: ArchiveReadError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

impl From<BatchScanError> for PageReadError {
    fn from(error: BatchScanError) -> Self {
        match error {
            BatchScanError::Sql(error) => Self::Sql(error),
            corrupt @ BatchScanError::Corrupt(_) => Self::Unreadable(corrupt.to_string()),
        }
    }
}

/// Replaces a SQLite error with a clearer message if the cause is that the stream's table was dropped concurrently.
pub(crate) fn explain_deleted_stream(connection: &Connection, stream: u32, error: PageReadError) -> PageReadError {
    match error {
        PageReadError::Sql(_) if matches!(database::has_batches(connection, stream), Ok(false)) => {
            PageReadError::Unreadable("the stream has been deleted".to_owned())
        }
        error => error,
    }
}

/// The parameters of a [`ReplayPageRequest`](crate::ReplayPageRequest), without its reply callback.
pub(crate) struct ReplayPageQuery<'a> {
    pub stream: u32,
    /// The stream's [`RowArchive::generation`].
    pub generation: i64,
    pub from: i64,
    pub until: i64,
    pub max_bytes: usize,
    pub budget: Option<RemainingResponseLimits>,
    pub filter: Option<&'a ReplayFilter>,
}

/// Resolves the offset at which a replay starts.
pub(crate) fn resolve(
    connection: &Connection,
    archive: &dyn RowArchive,
    stream: u32,
    request: &ReplayStartRequest,
) -> Result<ReplayDecision, PageReadError> {
    // Run all queries in one transaction so that they see the same snapshot of the journal. Rows archived in Parquet
    // files are outside that snapshot and can change meanwhile.
    let attempt = || -> Result<ReplayDecision, PageReadError> {
        let transaction = connection.unchecked_transaction()?;
        let resolution = resolve_replay(request, &mut ReplayStartOffsetLookup { connection, archive, stream })?;
        transaction.finish()?;
        Ok(resolution)
    };
    // A concurrent purge or retention run can remove archived rows during the lookup and make its result wrong. So
    // refuse a replay because its rows are gone only after a retry gives the same result.
    let mut resolution = attempt()?;
    for _ in 1..MAX_RESOLVE_ATTEMPTS {
        if !matches!(resolution, ReplayDecision::Refuse(ReplayRefusal::Evicted { .. })) {
            break;
        }
        let retried = attempt()?;
        if retried == resolution {
            break;
        }
        resolution = retried;
    }
    Ok(resolution)
}

/// Provides the offset lookups that determine where a replay starts, using both the journal and the archived Parquet
/// files.
struct ReplayStartOffsetLookup<'a> {
    connection: &'a Connection,
    archive: &'a dyn RowArchive,
    stream: u32,
}

impl LogOffsetLookup for ReplayStartOffsetLookup<'_> {
    type Error = PageReadError;

    fn first_row_at_or_above(&mut self, offset: i64, frontier: i64) -> Result<Option<i64>, PageReadError> {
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

    fn skipped_between(&mut self, offset: i64, frontier: i64) -> Result<u64, PageReadError> {
        Ok(holes::count_between(self.connection, self.stream, offset, frontier)?)
    }

    fn follows_lost_row(&mut self, offset: i64) -> Result<bool, PageReadError> {
        Ok(holes::follows_lost_row(self.connection, self.stream, offset)?)
    }
}

impl ReplayStartOffsetLookup<'_> {
    /// Offset of the first archived row in `[offset, below)`.
    fn archived_at_or_above(&self, mut offset: i64, below: i64) -> Result<Option<i64>, PageReadError> {
        while let Some((start, end)) =
            self.archive.range_at_or_above(self.stream, offset)?.filter(|(start, _)| *start < below)
        {
            // Skip erased or skipped offsets (holes), because an archived offset range need not have a row at every
            // offset.
            offset = holes::first_outside(self.connection, self.stream, offset.max(start), end)?;
            if offset < end {
                return Ok(Some(offset).filter(|offset| *offset < below));
            }
        }
        Ok(None)
    }
}

/// Reads one page from the journal, or from the archive if the first row was evicted. Returns `None` if the rows are
/// remote and `local_only` is set.
pub(crate) fn read(
    connection: &Connection,
    archive: &dyn RowArchive,
    query: &ReplayPageQuery<'_>,
    local_only: bool,
) -> Result<Option<ReplayPage>, PageReadError> {
    let mut builder = ReplayPageBuilder::new(connection, query);
    let take = |offset, ts_us, line: &[u8]| builder.push_row(offset, ts_us, line);
    match scan(connection, query.stream, query.from, query.until, take) {
        // The scan hit a corrupt batch after the start of this replay page. Return the rows before that batch; the
        // request for the next page reports the error.
        Err(BatchScanError::Corrupt(offset)) if offset > query.from => builder.full |= builder.skip_to(offset),
        scanned => scanned?,
    }
    if builder.is_first_row_missing() {
        // The archive is queried after the journal, because rows are archived before they are evicted.
        if local_only && archive.is_remote(query.stream, query.from) {
            return Ok(None);
        }
        builder.failure = None;
        let mut take = |offset, ts_us, line: &[u8]| builder.push_row(offset, ts_us, line);
        if let Err(error) = archive.read_rows(query.stream, query.from, query.until, &mut take) {
            builder.failure = Some(PageReadError::from(error));
        }
        if builder.next == query.from && builder.has_capacity() {
            builder.skip_to(query.until);
        }
    } else if builder.has_capacity() {
        builder.skip_to(query.until);
    }
    builder.finish().map(Some)
}

/// Accumulates the frames of one replay page, applying holes, the filter and the size limits.
struct ReplayPageBuilder<'a> {
    connection: &'a Connection,
    query: &'a ReplayPageQuery<'a>,
    holes: OffsetHoleCursor<'a>,
    framer: RowFrameEncoder,
    frames: Vec<u8>,
    rows: u32,
    next: i64,
    scanned_rows: u64,
    scanned_bytes: usize,
    full: bool,
    failure: Option<PageReadError>,
}

impl<'a> ReplayPageBuilder<'a> {
    fn new(connection: &'a Connection, query: &'a ReplayPageQuery<'a>) -> Self {
        Self {
            connection,
            query,
            holes: OffsetHoleCursor::new(connection, query.stream),
            framer: RowFrameEncoder::default(),
            frames: Vec::with_capacity(query.max_bytes.min(MAX_SCANNED_BYTES) + SPARE_BYTES),
            rows: 0,
            next: query.from,
            scanned_rows: 0,
            scanned_bytes: 0,
            full: false,
            failure: None,
        }
    }

    fn has_capacity(&self) -> bool {
        !self.full
            && self.failure.is_none()
            && self.next < self.query.until
            && self.scanned_rows < MAX_SCANNED_ROWS
            && self.scanned_bytes < MAX_SCANNED_BYTES
    }

    /// Whether the replay page's first row should exist but is not in the journal, so that it must be read from the
    /// archived Parquet files.
    fn is_first_row_missing(&mut self) -> bool {
        if self.failure.is_none() && self.next == self.query.from && !self.full {
            // The journal scan found no row. That is an error unless all requested offsets were erased or skipped,
            // which `skip_to` checks.
            self.skip_to(self.query.until);
        }
        self.next == self.query.from && matches!(self.failure, Some(PageReadError::Unreadable(_)))
    }

    /// Advances the replay page's read position to `offset`, provided that all offsets in between are holes (erased or
    /// skipped). Otherwise rows are missing: records an error and returns false.
    fn skip_to(&mut self, offset: i64) -> bool {
        if offset <= self.next {
            return true;
        }
        match holes::first_outside(self.connection, self.query.stream, self.next, offset) {
            Ok(first) if first == offset => {
                self.next = offset;
                true
            }
            Ok(_) => {
                let message = format!(
                    "rows from offset {} are neither in the journal nor in a replayable \
                     file; retention or eviction may have removed them",
                    self.next
                );
                self.failure = Some(PageReadError::Unreadable(message));
                false
            }
            Err(error) => {
                self.failure = Some(PageReadError::Sql(error));
                false
            }
        }
    }

    /// Adds one row to the replay page being built. Returns false when the page accepts no more rows.
    #[inline]
    #[expect(clippy::disallowed_methods, reason = "the rows were read from committed storage")]
    fn push_row(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> bool {
        if !self.has_capacity() || (offset != self.next && !self.skip_to(offset)) {
            return false;
        }
        match self.holes.contains(offset) {
            Ok(false) => {}
            // Leave the row out of the replay: it has been erased, although its bytes are still stored.
            Ok(true) => {
                self.next = offset + 1;
                self.scanned_rows += 1;
                return true;
            }
            Err(error) => {
                self.failure = Some(PageReadError::Sql(error));
                return false;
            }
        }
        if self.query.filter.is_none_or(|filter| filter.accepts(line)) {
            let before = self.frames.len();
            self.framer.push(&mut self.frames, Some(DurableOffset::stored(offset).get()), ts_us, line);
            let is_over =
                self.query.budget.is_some_and(|remaining| !remaining.covers(self.rows as usize + 1, self.frames.len()));
            if is_over || (before > 0 && self.frames.len() > self.query.max_bytes) {
                self.frames.truncate(before);
                self.full = true;
                return false;
            }
            self.rows += 1;
            self.full = self.query.budget.is_some_and(|remaining| remaining.rows == self.rows as usize);
        }
        self.next = offset + 1;
        self.scanned_rows += 1;
        self.scanned_bytes += line.len() + 1;
        if self.scanned_rows.is_multiple_of(THROTTLE_INTERVAL_ROWS) {
            throttle();
        }
        true
    }

    fn finish(self) -> Result<ReplayPage, PageReadError> {
        match self.failure {
            // If an error occurred partway through the replay page, return the rows read before it. Return the error
            // only if the read made no progress.
            Some(failure) if self.next == self.query.from => Err(failure),
            _ => Ok(ReplayPage::Rows {
                frames: self.frames,
                rows: self.rows,
                next: self.next,
                done: self.next >= self.query.until,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::archive::EmptyArchive;
    use super::*;

    proptest! {
        #[test]
        fn log_facts_match_a_model_of_rows_and_holes(
            parts in prop::collection::vec((any::<bool>(), 1_i64..6), 0..12),
        ) {
            let connection = Connection::open_in_memory().expect("open");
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
            let mut facts = ReplayStartOffsetLookup { connection: &connection, archive: &EmptyArchive, stream: 1 };
            for frontier in 1..=next {
                for offset in [i64::MIN].into_iter().chain(0..=next + 1) {
                    let first = rows.iter().copied().find(|row| (offset..frontier).contains(row));
                    prop_assert_eq!(facts.first_row_at_or_above(offset, frontier).expect("query"), first);
                    let skipped = holes.iter().filter(|hole| (offset..frontier).contains(hole)).count() as u64;
                    if offset <= frontier {
                        prop_assert_eq!(facts.skipped_between(offset, frontier).expect("query"), skipped);
                        let outside = (offset..frontier).find(|each| !holes.contains(each)).unwrap_or(frontier);
                        prop_assert_eq!(holes::first_outside(&connection, 1, offset, frontier).expect("query"), outside);
                    }
                }
            }
        }
    }
}
