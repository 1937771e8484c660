//! Reads rows that have left the journal from Parquet files, for replays.
//!
//! A replay reads one page at a time, and a page is a small part of a file. The cursor at the end of each page is
//! cached, because the next page usually starts there.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arrow::array::AsArray as _;
use arrow::datatypes::Int64Type;
use streamcast_columnar::TableLayout;
use streamcast_journal::{ArchiveReadError, RowArchive, RowVisitor, UnreadableRows};
use streamcast_proto::{ColumnHistory, DiagnosticDisplayExt as _, EventTimeWindow, split_s3_uri};
use streamcast_table::{ParquetCodecError, ParquetRowReader, read_time_bounds};
use tokio::runtime::Handle;

use super::context::SharedMaintenanceResources;
use super::file_source::open_source;
use super::replay_history::{FinishedLogPosition, ReplayableLog};
use super::stream_state::StreamMaintenanceState;
use super::time_bounds::TimeBoundsCache;
use crate::catalog::{LogFileListView, ParquetFileEntry};

/// Maximum number of cached replay positions.
pub(crate) const MAX_CURSORS: usize = 256;

/// Default limit on decoded rows held by all cached cursors, in bytes. A cursor can hold about 16 MiB if the file
/// is not sorted by offset.
const MAX_DECODED_BYTES: usize = 512 << 20;

/// One file may stay open per this many bytes of the cache limit. Parquet page buffers are not counted.
const OPEN_FILE_BYTES: usize = 8 << 20;

/// Maximum bytes of upcoming rows kept by a cursor that had to close its file, so the row group is not decoded again
/// for every page.
const READ_AHEAD_BYTES: usize = 2 << 20;

/// Maximum number of open cursors of readers that have fetched only one page. Most such readers, like single-row
/// lookups, never return.
const MAX_FIRST_PAGE_CURSORS: usize = 8;

/// Maximum attempts to open a file that may be deleted between the catalog lookup and the open.
const MAX_ATTEMPTS: usize = 3;

/// Idle time after which a cached replay position is dropped.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// [`RowArchive`] implementation over the Parquet files of all registered streams.
pub(crate) struct ParquetReplayReader {
    context: Arc<SharedMaintenanceResources>,
    /// Runtime that performs object store reads for the blocking reader threads.
    handle: Option<Handle>,
    time_bounds: TimeBoundsCache,
}

/// Source of a stream's first archived rows at or above some offset.
enum ArchivedRows {
    Live(Arc<ParquetFileEntry>),
    Finished(FinishedLogPosition),
}

impl ArchivedRows {
    /// Returns the file, or the finished log whose files are not listed yet.
    fn file(&self) -> Result<&Arc<ParquetFileEntry>, &ReplayableLog> {
        match self {
            Self::Live(file) | Self::Finished(FinishedLogPosition::File(_, file)) => Ok(file),
            Self::Finished(FinishedLogPosition::Unlisted(log)) => Err(log),
        }
    }

    /// Returns the start and the exclusive end of the rows. Expired rows of a finished log are excluded.
    fn range(&self) -> (i64, i64) {
        match self {
            Self::Live(file) => (file.start, file.end),
            Self::Finished(FinishedLogPosition::File(log, file)) => {
                (file.start.max(log.metadata.start_offset), file.end)
            }
            Self::Finished(FinishedLogPosition::Unlisted(log)) => (log.metadata.start_offset, log.metadata.end_offset),
        }
    }

    /// Returns the URI from which the rows are read, or `None` if they have a local path.
    fn remote_uri(&self) -> Option<&str> {
        match self.file() {
            Ok(file) => file.path.is_none().then_some(file.uri.as_str()),
            Err(log) => Some(log.metadata.published.as_deref().unwrap_or_default()),
        }
    }
}

/// Open Parquet file positioned at the row where a replay page ended.
struct ReplayFileCursor {
    stream: u32,
    next: i64,
    /// Offset at which this replay cursor is exhausted: the end of its Parquet file, or of its buffered rows if the
    /// file was closed.
    end: i64,
    file: Arc<ParquetFileEntry>,
    rows: ParquetRowReader,
    /// See [`ReplayableLog::renames`].
    renames: Option<Arc<ColumnHistory>>,
    /// Whether the replay has read more than one page through this cursor.
    is_resumed: bool,
}

/// Stream and offset at which a replay page ended, with its cursor if that is still cached.
struct SavedReplayPosition {
    since: Instant,
    stream: u32,
    next: i64,
    /// Open Parquet cursor, or `None` if it was closed. The saved offset alone still identifies a replay that returns
    /// for its next page.
    cursor: Option<ReplayFileCursor>,
}

impl SavedReplayPosition {
    fn is_first_page(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| !cursor.is_resumed)
    }
}

/// Cache of replay cursors between pages. Open cursors pin deleted files on disk, so the cache is small and entries
/// expire quickly.
pub(crate) struct ReplayCursorCache {
    positions: Mutex<VecDeque<SavedReplayPosition>>,
    max_bytes: usize,
}

impl ReplayCursorCache {
    pub(crate) fn new(max_bytes: Option<usize>) -> Self {
        Self { positions: Mutex::default(), max_bytes: max_bytes.unwrap_or(MAX_DECODED_BYTES) }
    }

    fn positions(&self) -> MutexGuard<'_, VecDeque<SavedReplayPosition>> {
        self.positions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the newest cached replay position at this stream and offset, which is the most likely to
    /// still have an open cursor.
    fn take(&self, stream: u32, next: i64) -> Option<SavedReplayPosition> {
        let mut positions = self.positions();
        let position = positions.iter().rposition(|position| position.stream == stream && position.next == next)?;
        positions.remove(position)
    }

    /// Returns the share of the cache, in bytes, that each replay cursor may use regardless of the other cursors.
    fn min_bytes_per_cursor(&self) -> usize {
        self.max_bytes / MAX_CURSORS
    }

    /// Returns how many bytes of upcoming rows a replay cursor may buffer when it must close its Parquet file. The
    /// allowance shrinks as the cursor cache fills.
    fn read_ahead_bytes(&self) -> usize {
        (self.max_bytes.saturating_sub(self.sum(ParquetRowReader::printed_bytes)) / 4)
            .max(self.min_bytes_per_cursor())
            .min(READ_AHEAD_BYTES)
    }

    /// Closes the oldest cursor that has served only one page. Returns whether there was one.
    fn close_first_page(&self) -> bool {
        self.positions()
            .iter_mut()
            .find(|position| position.is_first_page())
            .map(|position| position.cursor = None)
            .is_some()
    }

    /// Whether the replay cursor cache has room to keep one more Parquet file open, with `bytes` of decoded rows.
    fn has_capacity(&self, bytes: usize) -> bool {
        let positions = self.positions();
        let open = positions.iter().filter_map(|position| position.cursor.as_ref()?.rows.decoded_bytes());
        open.clone().count() < (self.max_bytes / OPEN_FILE_BYTES).max(2)
            && (bytes <= self.min_bytes_per_cursor() || open.sum::<usize>() + bytes <= self.max_bytes)
    }

    fn save(&self, mut cursor: ReplayFileCursor) {
        let (stream, next) = (cursor.stream, cursor.next);
        // To make space, close only cursors that have served a single page. LRU eviction would fail here: concurrent
        // replays take turns, so the least recently used cursor is needed next.
        let has_capacity = || cursor.rows.decoded_bytes().is_none_or(|bytes| self.has_capacity(bytes));
        while cursor.is_resumed && !has_capacity() && self.close_first_page() {}
        let fits = has_capacity();
        if !fits && cursor.is_resumed {
            // If reading ahead in the Parquet file fails, just drop the replay cursor. The error is reported when the
            // replay reaches the corrupt row.
            let Ok(rest) = cursor.rows.release_file(self.read_ahead_bytes()) else { return };
            cursor.end = rest.unwrap_or(cursor.end);
        }
        let cursor = (fits || cursor.is_resumed).then_some(cursor);
        let mut positions = self.positions();
        positions.push_back(SavedReplayPosition { since: Instant::now(), stream, next, cursor });
        if let Some(oldest) =
            positions.iter_mut().rev().filter(|position| position.is_first_page()).nth(MAX_FIRST_PAGE_CURSORS)
        {
            oldest.cursor = None;
        }
        if positions.len() > MAX_CURSORS {
            positions.pop_front();
        }
    }

    /// Returns the bytes of decoded and encoded rows held by all cached cursors.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.sum(|rows| rows.decoded_bytes().unwrap_or(0) + rows.printed_bytes())
    }

    fn sum(&self, bytes: fn(&ParquetRowReader) -> usize) -> usize {
        self.positions().iter().filter_map(|position| Some(bytes(&position.cursor.as_ref()?.rows))).sum()
    }

    /// Drops all cached cursors of a stream.
    pub(crate) fn close(&self, stream: u32) {
        self.positions().retain(|position| position.stream != stream);
    }

    /// Drops the cursors that have been idle for [`MAX_IDLE`].
    pub(crate) fn close_idle(&self) {
        self.positions().retain(|position| position.since.elapsed() < MAX_IDLE);
    }
}

impl ParquetReplayReader {
    pub(crate) fn new(context: Arc<SharedMaintenanceResources>, handle: Option<Handle>) -> Self {
        Self { context, handle, time_bounds: TimeBoundsCache::default() }
    }

    fn view(&self, stream: u32) -> Option<(Arc<StreamMaintenanceState>, Arc<LogFileListView>)> {
        let stream = self.context.stream(stream)?;
        let view = self.context.catalog.log(stream.log)?;
        Some((stream, view))
    }

    /// Finds the first replayable rows at or above `offset`, in a finished log or else in the live log.
    fn locate(&self, stream: u32, offset: i64) -> Result<Option<(Arc<StreamMaintenanceState>, ArchivedRows)>, String> {
        let Some((state, mut view)) = self.view(stream) else { return Ok(None) };
        if offset >= view.sealed_end {
            let _attached = state.attach_lock.read().unwrap_or_else(PoisonError::into_inner);
            view = self.context.catalog.log(state.log).unwrap_or(view);
        }
        if reaches_history(&state, &view, offset)
            && let Some(position) = state.history.locate(&self.context, &state, offset)?
        {
            return Ok(Some((state, ArchivedRows::Finished(position))));
        }
        let file = view.file_at_or_above(offset, replayable_filter(&state));
        Ok(file.map(|(_, file)| (state, ArchivedRows::Live(Arc::clone(file)))))
    }

    /// Like [`Self::locate`], but lists the files of finished logs as needed, which may block on an object store.
    fn locate_file(
        &self,
        stream: u32,
        offset: i64,
    ) -> Result<Option<(Arc<StreamMaintenanceState>, ArchivedRows)>, String> {
        loop {
            match self.locate(stream, offset)? {
                Some((_, ArchivedRows::Finished(FinishedLogPosition::Unlisted(log)))) => {
                    log.list_files(&self.context.store, self.handle.as_ref().ok_or("maintenance has stopped")?)?;
                }
                found => return Ok(found),
            }
        }
    }

    /// Returns a cached or newly opened cursor at `from`, or `None` if no file reaches that offset. Sets `is_resumed`
    /// if a previous page ended there.
    fn cursor(&self, stream: u32, from: i64, is_resumed: &mut bool) -> Result<Option<ReplayFileCursor>, String> {
        // Discard a cursor whose file was compacted or purged, so a slow replay does not keep the deleted file open.
        let is_in_log = |saved: &ReplayFileCursor| {
            let found = self.locate(stream, from).ok().flatten();
            found.is_some_and(|(_, rows)| rows.file().is_ok_and(|file| file.uri == saved.file.uri))
        };
        let position = self.context.cursors.take(stream, from);
        *is_resumed |= position.is_some();
        let is_resumed = *is_resumed;
        if let Some(saved) = position.and_then(|position| position.cursor).filter(is_in_log) {
            return Ok(Some(ReplayFileCursor { is_resumed, ..saved }));
        }
        let mut failure = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let Some((state, source)) = self.locate_file(stream, from)? else { return Ok(None) };
            let Ok(file) = source.file() else { continue };
            let (layout, renames) = match &source {
                ArchivedRows::Finished(FinishedLogPosition::File(log, _)) => (log.layout()?, log.renames.clone()),
                _ => (&state.layout, None),
            };
            match self.open(layout, file, from.max(source.range().0)) {
                Ok(rows) => {
                    let (end, file) = (file.end, Arc::clone(file));
                    return Ok(Some(ReplayFileCursor { stream, next: from, end, file, rows, renames, is_resumed }));
                }
                // The Parquet file may have been compacted or evicted since it was looked up, so retry with the log's
                // current file list.
                Err(error) => failure = error.coded().to_string(),
            }
        }
        Err(failure)
    }

    /// Divides the offsets of the first file that reaches `from` into those that have no row in `window`, and the run after
    /// them that may have some. Either can be empty. Returns `None` if there is no such file.
    fn plan_window(&self, stream: u32, from: i64, window: &EventTimeWindow) -> Result<Option<[Range<i64>; 2]>, String> {
        let Some((state, source)) = self.locate_file(stream, from)? else { return Ok(None) };
        let Ok(file) = source.file() else { return Ok(None) };
        let layout = match &source {
            ArchivedRows::Finished(FinishedLogPosition::File(log, _)) => log.layout()?,
            _ => &state.layout,
        };
        let first = from.max(source.range().0);
        let read = || {
            let source = open_source(&self.context.store, self.handle.as_ref(), file)?;
            read_time_bounds(source, layout, window.column.name())
        };
        let run = match self.time_bounds.next_run(stream, &file.uri, window, first, read) {
            Ok(run) => run.unwrap_or(file.end..file.end),
            // Reading the rows finds the successor of a replaced file, or reports the error.
            Err(_) => first..file.end,
        };
        Ok(Some([first..run.start, run]))
    }

    fn open(
        &self,
        layout: &TableLayout,
        file: &ParquetFileEntry,
        from: i64,
    ) -> Result<ParquetRowReader, ParquetCodecError> {
        let source = open_source(&self.context.store, self.handle.as_ref(), file)?;
        ParquetRowReader::open(source, layout, from, i64::MAX)?.expect_row_count(file.rows)
    }
}

/// Returns a predicate for the files that replays may read: the local tier, or all files with `replay_published`.
pub(crate) fn replayable_filter(stream: &StreamMaintenanceState) -> impl Fn(&ParquetFileEntry) -> bool + use<> {
    let published = stream.replay_published.load(Relaxed);
    move |file| file.local || published
}

/// Whether a replay from `offset` starts in a finished log. Replays have no gaps, so finished logs are out of reach
/// once the live log's first rows are.
fn reaches_history(stream: &StreamMaintenanceState, live: &LogFileListView, offset: i64) -> bool {
    // Only a stream's first log is named after the stream.
    offset < live.start_offset
        && stream.log_name != stream.name
        && live.files.first().is_none_or(|file| replayable_filter(stream)(file))
}

impl RowArchive for ParquetReplayReader {
    fn range_at_or_above(&self, stream: u32, offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError> {
        if let Some((state, _)) = self.view(stream).filter(|(state, view)| reaches_history(state, view, offset)) {
            state.history.refresh(&self.context, &state)?;
        }
        Ok(self.locate(stream, offset)?.map(|(_, rows)| rows.range()))
    }

    fn retention_floor(&self, stream: u32) -> i64 {
        self.context.stream(stream).map_or(i64::MIN, |state| state.retention_floor.get())
    }

    fn unreadable_rows(&self, stream: u32) -> Option<UnreadableRows> {
        let (state, view) = self.view(stream)?;
        let floor = state.retention_floor.get();
        // The local tier is a suffix of the log.
        let is_replayable = replayable_filter(&state);
        if let Some(last) = view.files[..view.files.partition_point(|file| !is_replayable(file))].last() {
            return Some(UnreadableRows { offsets: floor..last.end, max_ts_us: last.ts_us.1 });
        }
        let untimed = state.untimed_end.filter(|end| *end > floor).map(|end| floor..end);
        let offsets = untimed.or_else(|| state.uncataloged_range.get().cloned())?;
        Some(UnreadableRows { offsets, max_ts_us: i64::MAX })
    }

    fn generation(&self, stream: u32) -> i64 {
        self.context.stream(stream).map_or(0, |state| state.log.0)
    }

    fn is_remote(&self, stream: u32, offset: i64) -> bool {
        matches!(self.locate(stream, offset), Ok(Some((_, rows))) if rows.remote_uri().is_some())
    }

    fn remote_location(&self, stream: u32, offset: i64) -> String {
        let Ok(Some((state, rows))) = self.locate(stream, offset) else { return String::new() };
        // Local directories are keyed by failure domain. The slash keeps the key distinct from every bucket name.
        let directory = || format!("/{}", state.domain.index);
        match rows.remote_uri() {
            Some(uri) => split_s3_uri(uri).map_or_else(directory, |(bucket, _)| bucket.to_owned()),
            None if !state.seals_in_data_root => directory(),
            // Return an empty string for rows that are read from the data root's own disk rather than remote storage.
            None => String::new(),
        }
    }

    fn read_rows(
        &self,
        stream: u32,
        from: i64,
        until: i64,
        visit: &mut dyn RowVisitor,
    ) -> Result<(), ArchiveReadError> {
        let (first, was_remote) = (from, self.is_remote(stream, from));
        let (mut from, mut is_resumed) = (from, false);
        let mut respelled = Vec::new();
        while from < until {
            if from > first && !was_remote && self.is_remote(stream, from) {
                return Ok(());
            }
            let mut run_end = i64::MAX;
            if let Some(window) = visit.time_window() {
                let Some([skipped, run]) = self.plan_window(stream, from, window)? else { return Ok(()) };
                if !skipped.is_empty() {
                    if skipped.start >= until || !visit.skip(skipped.start..skipped.end.min(until)) {
                        return Ok(());
                    }
                    from = skipped.end;
                    continue;
                }
                run_end = run.end;
            }
            let Some(mut cursor) = self.cursor(stream, from, &mut is_resumed)? else { return Ok(()) };
            let (accepts_batches, coded) =
                (visit.accepts_batches() && cursor.renames.is_none(), |error: ParquetCodecError| {
                    error.coded().to_string()
                });
            loop {
                if accepts_batches && let Some(batch) = cursor.rows.peek_batch().map_err(coded)? {
                    let offsets = batch.column(0).as_primitive::<Int64Type>().values();
                    let wanted = offsets.partition_point(|offset| *offset < until.min(cursor.end));
                    let consumed = visit.batch(&batch.slice(0, wanted));
                    cursor.rows.advance_batch(consumed);
                    cursor.next = offsets[..consumed].last().map_or(cursor.next, |last| last + 1);
                    if consumed < wanted {
                        self.context.cursors.save(cursor);
                        return Ok(());
                    }
                    if wanted > 0 {
                        continue;
                    }
                }
                if let Some(filter) = visit.predicate().filter(|_| cursor.renames.is_none())
                    && let Some(rejected) = cursor.rows.skip_rejected(filter, until.min(cursor.end).min(run_end))
                {
                    cursor.next = rejected.end;
                    if !visit.reject(rejected) {
                        return Ok(());
                    }
                }
                let Some(row) = cursor.rows.peek().map_err(coded)? else { break };
                let offset = row.offset;
                if offset >= cursor.end {
                    let (name, end) = (cursor.rows.name(), cursor.end);
                    return Err(
                        format!("{name} contains offset {offset}, but the catalog says it ends before {end}").into()
                    );
                }
                if offset >= until {
                    return Ok(());
                }
                if offset >= run_end {
                    break;
                }
                let mut json = row.line;
                if let Some(renames) = &cursor.renames {
                    respelled.clear();
                    renames.respell(json, &mut respelled);
                    json = &respelled;
                }
                if !visit.row(offset, row.ts_us, json) {
                    self.context.cursors.save(cursor);
                    return Ok(());
                }
                cursor.rows.advance();
                cursor.next = offset + 1;
            }
            from = from.max(cursor.end.min(run_end));
        }
        Ok(())
    }
}
