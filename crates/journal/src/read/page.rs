//! Serves one replay request: resolves a start offset or reads one page, in one short read transaction.

use std::ops::Range;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::Int64Type;
use rusqlite::{Connection, OptionalExtension as _};
use streamcast_proto::{
    EventTimeWindow, LogOffsetLookup, ReplayDecision, ReplayRefusal, ReplayStartRequest, resolve_replay,
};
use streamcast_sys::throttle;

use super::archive::{ArchiveReadError, RowArchive, RowVisitor};
use super::encoder::{PageEncoder, RowPage, StoredRow};
use super::request::{RemainingResponseLimits, ReplayFilter};
use super::scan::{BatchScanError, scan};
use crate::storage::holes::OffsetHoleCursor;
use crate::storage::{database, holes};

/// Maximum rows scanned per page, so that a filter that matches nothing cannot monopolise a reader.
const MAX_SCANNED_ROWS: u64 = 50_000;

/// Number of scanned rows that a skipped file counts as, because its footer may have to be fetched.
const ROWS_PER_SKIP: u64 = 1_000;

/// Maximum bytes of rows scanned per page.
pub(crate) const MAX_SCANNED_BYTES: usize = 4 << 20;

/// Extra capacity in a replay page's buffer for the row that crosses the size limit. Without it, every full buffer
/// would be reallocated at twice the size.
const SPARE_BYTES: usize = 4 << 10;

/// Number of rows scanned between two calls to the background throttle.
pub(crate) const THROTTLE_INTERVAL_ROWS: u64 = 64;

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

/// The parameters of a [`ReplayPageRequest`](crate::ReplayPageRequest), without its encoder and callback.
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

impl ReplayPageQuery<'_> {
    /// Whether the query has neither a filter nor a response budget.
    pub(crate) fn is_unfiltered(&self) -> bool {
        self.filter.is_none() && self.budget.is_none()
    }

    /// Bytes to allocate for the page.
    pub(crate) fn capacity_bytes(&self) -> usize {
        self.max_bytes.min(MAX_SCANNED_BYTES) + SPARE_BYTES
    }

    /// Size that a page of `rows` rows may have with one more row.
    #[inline]
    pub(crate) fn size_limit(&self, rows: u32) -> usize {
        let limit = if rows == 0 { usize::MAX } else { self.max_bytes };
        match self.budget {
            Some(budget) if rows > 0 || !budget.always_allow_first => {
                limit.min(budget.bytes.saturating_sub((rows as usize + 1) * budget.row_overhead_bytes))
            }
            _ => limit,
        }
    }
}

/// The number of rows in a page and the position after it, as in [`ReplayPage::Rows`](crate::ReplayPage::Rows).
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageExtent {
    pub rows: u32,
    pub next: i64,
    pub done: bool,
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
        let floor = archive.retention_floor(stream);
        let resolution = resolve_replay(request, &mut ReplayStartOffsetLookup { connection, archive, stream, floor })?;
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
    /// The stream's [`RowArchive::retention_floor`].
    floor: i64,
}

impl LogOffsetLookup for ReplayStartOffsetLookup<'_> {
    type Error = PageReadError;

    fn first_row_at_or_above(&mut self, offset: i64, frontier: i64) -> Result<Option<i64>, PageReadError> {
        let offset = offset.max(self.floor);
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

    fn first_unreadable_row(&mut self, since_us: i64, frontier: i64) -> Result<Option<i64>, PageReadError> {
        let Some(rows) = self.archive.unreadable_rows(self.stream).filter(|rows| rows.max_ts_us >= since_us) else {
            return Ok(None);
        };
        let unexpired = rows.offsets.start.max(self.floor)..rows.offsets.end.min(frontier);
        Ok(first_outside_holes(self.connection, self.stream, unexpired)?)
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

/// Returns the first of `offsets` that is not in a hole.
fn first_outside_holes(connection: &Connection, stream: u32, offsets: Range<i64>) -> rusqlite::Result<Option<i64>> {
    if offsets.is_empty() {
        return Ok(None);
    }
    let first = holes::first_outside(connection, stream, offsets.start, offsets.end)?;
    Ok(offsets.contains(&first).then_some(first))
}

/// Fails if `query` asks for a row that retention has expired.
pub(crate) fn check_not_expired(
    connection: &Connection,
    archive: &dyn RowArchive,
    query: &ReplayPageQuery<'_>,
) -> Result<(), PageReadError> {
    let floor = archive.retention_floor(query.stream);
    match first_outside_holes(connection, query.stream, query.from..query.until.min(floor))? {
        Some(_) => Err(PageReadError::Unreadable(format!("the rows below offset {floor} have expired"))),
        None => Ok(()),
    }
}

/// Reads one page into `encoder` from the journal, or from the archive if the first row was evicted. Rows that are read
/// as JSON are also appended to `copy`. Returns `None` if the rows are remote and `local_only` is set.
pub(crate) fn read(
    connection: &Connection,
    archive: &dyn RowArchive,
    query: &ReplayPageQuery<'_>,
    local_only: bool,
    encoder: &mut impl PageEncoder,
    copy: Option<&mut RowPage>,
) -> Result<Option<PageExtent>, PageReadError> {
    let mut builder = ReplayPageBuilder::new(connection, query, encoder, copy);
    let take = |offset, ts_us, line: &[u8]| builder.row(offset, ts_us, line);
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
        if let Err(error) = archive.read_rows(query.stream, query.from, query.until, &mut builder) {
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

/// Passes the rows of one replay page to its encoder, applying holes, the filter and the size limits.
struct ReplayPageBuilder<'a, E> {
    connection: &'a Connection,
    query: &'a ReplayPageQuery<'a>,
    holes: OffsetHoleCursor<'a>,
    encoder: &'a mut E,
    copy: Option<&'a mut RowPage>,
    rows: u32,
    next: i64,
    scanned_rows: u64,
    scanned_bytes: usize,
    full: bool,
    failure: Option<PageReadError>,
}

impl<'a, E: PageEncoder> ReplayPageBuilder<'a, E> {
    fn new(
        connection: &'a Connection,
        query: &'a ReplayPageQuery<'a>,
        encoder: &'a mut E,
        copy: Option<&'a mut RowPage>,
    ) -> Self {
        encoder.reserve(query.capacity_bytes());
        Self {
            connection,
            query,
            holes: OffsetHoleCursor::new(connection, query.stream),
            encoder,
            copy,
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

    /// Moves the read position to the stored row at `offset`. Returns whether the row belongs in the page, or `None` if
    /// the page ends before it.
    #[inline]
    fn seek(&mut self, offset: i64) -> Option<bool> {
        if !self.has_capacity() || (offset != self.next && !self.skip_to(offset)) {
            return None;
        }
        match self.holes.contains(offset) {
            Ok(false) => Some(true),
            // The row has been erased, although its bytes are still stored.
            Ok(true) => {
                self.next = offset + 1;
                self.scanned_rows += 1;
                Some(false)
            }
            Err(error) => {
                self.failure = Some(PageReadError::Sql(error));
                None
            }
        }
    }

    /// Number of rows that the response budget still allows.
    fn remaining_rows(&self) -> usize {
        self.query.budget.map_or(usize::MAX, |budget| budget.rows - self.rows as usize)
    }

    fn finish(self) -> Result<PageExtent, PageReadError> {
        match self.failure {
            // If an error occurred partway through the replay page, return the rows read before it. Return the error
            // only if the read made no progress.
            Some(failure) if self.next == self.query.from => Err(failure),
            _ => Ok(PageExtent { rows: self.rows, next: self.next, done: self.next >= self.query.until }),
        }
    }
}

impl<E: PageEncoder> RowVisitor for ReplayPageBuilder<'_, E> {
    #[inline]
    fn row(&mut self, offset: i64, ts_us: i64, json: &[u8]) -> bool {
        match self.seek(offset) {
            Some(true) => {}
            skipped => return skipped.is_some(),
        }
        if self.query.filter.is_none_or(|filter| filter.accepts(json)) {
            let row = StoredRow { offset, ts_us, json };
            if self.remaining_rows() == 0 || !self.encoder.push(row, self.query.size_limit(self.rows)) {
                self.full = true;
                return false;
            }
            if let Some(copy) = &mut self.copy {
                copy.append(row);
            }
            self.rows += 1;
            self.full = self.remaining_rows() == 0;
        }
        self.next = offset + 1;
        self.scanned_rows += 1;
        self.scanned_bytes += json.len() + 1;
        if self.scanned_rows.is_multiple_of(THROTTLE_INTERVAL_ROWS) {
            throttle();
        }
        true
    }

    fn time_window(&self) -> Option<&EventTimeWindow> {
        self.query.filter?.time_window()
    }

    fn predicate(&self) -> Option<&streamcast_proto::CompiledFilter> {
        self.query.filter.filter(|_| self.has_capacity())?.predicate()
    }

    fn reject(&mut self, offsets: Range<i64>) -> bool {
        let continues = self.has_capacity() && self.skip_to(offsets.start);
        if continues {
            self.next = offsets.end;
            self.scanned_rows += offsets.end.abs_diff(offsets.start);
            throttle();
        }
        continues
    }

    fn skip(&mut self, offsets: Range<i64>) -> bool {
        let continues = self.has_capacity() && self.skip_to(offsets.start);
        if continues {
            self.next = offsets.end;
            self.scanned_rows += ROWS_PER_SKIP;
        }
        continues
    }

    fn accepts_batches(&self) -> bool {
        self.query.filter.is_none() && self.encoder.accepts_batches()
    }

    fn batch(&mut self, batch: &RecordBatch) -> usize {
        let offsets = batch.column(0).as_primitive::<Int64Type>().values();
        let mut consumed = 0;
        while let Some(&first) = offsets.get(consumed) {
            let Some(is_visible) = self.seek(first) else { break };
            if !is_visible {
                consumed += 1;
                continue;
            }
            // Pass on the rows up to the next hole or missing offset. The first row of a page is passed alone, because
            // it has its own size limit.
            let consecutive = first..self.holes.next_start().unwrap_or(i64::MAX);
            let run = offsets[consumed..].iter().zip(consecutive).take_while(|(found, expected)| *found == expected);
            let run = run.take(self.remaining_rows().min(if self.rows == 0 { 1 } else { usize::MAX })).count();
            let taken = self.encoder.push_batch(&batch.slice(consumed, run), self.query.size_limit(self.rows));
            consumed += taken;
            self.next = first + taken as i64;
            self.rows += taken as u32;
            self.scanned_rows += taken as u64;
            self.full = taken < run || self.remaining_rows() == 0;
            throttle();
        }
        consumed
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
            let mut facts = ReplayStartOffsetLookup { connection: &connection, archive: &EmptyArchive, stream: 1, floor: 0 };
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
