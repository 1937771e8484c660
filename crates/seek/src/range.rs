//! Resolves times and row counts to offsets (docs/reference/protocol.md#time-ranges).

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_journal::ReplayFilter;
use streamcast_proto::{EventTimeWindow, InvalidRange, RangeParams, RangeStart, ReplayRefusal, ReplayStartPosition};
use streamcast_sys::now_us;

use crate::error::SeekError;
use crate::latest::index::KeyIndex;
use crate::latest::snapshot::{LatestSnapshot, SnapshotPage};
use crate::log::{BackwardWindows, StreamLog};

/// The search by time reads a range of at most this many offsets instead of dividing it further.
const SCAN_OFFSETS: i64 = 4_096;

/// The search for `last` with a filter gives up once it has read at least this many rows.
const MAX_SEARCHED_ROWS: u64 = 1_000_000;

/// Longest sleep before the wall clock is read again, because it can be set.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The rows that a subscription or an HTTP read asks for.
#[derive(Clone)]
pub struct RangeRequest {
    /// The `since`, `last`, `snapshot` and `until` parameters.
    pub params: RangeParams,
    /// Start position if `params` has none; `None` for new rows only.
    pub offset: Option<ReplayStartPosition>,
    /// The `where` filter, which affects `last` and snapshots. If `since` and `until` select by event time, it has their
    /// window.
    pub filter: Option<ReplayFilter>,
    /// The filter as JSON, which only a [`RangeResolver`] needs.
    pub filter_text: Option<String>,
    /// The stream's key index, if it has a key.
    pub index: Option<Arc<KeyIndex>>,
    /// The part of a filtered snapshot that the requester needs.
    pub snapshot_page: SnapshotPage,
    /// The stream's end offset as the requester knows it.
    pub frontier: i64,
    /// Maximum number of stored rows in the range; `None` for no limit.
    pub max_replay: Option<u64>,
}

/// The offsets that a [`RangeRequest`] selects.
#[derive(Debug, Clone)]
pub struct ResolvedRange {
    /// The rows that precede `start`, if a snapshot was requested.
    pub snapshot: Option<Arc<LatestSnapshot>>,
    /// First offset from which rows are selected. It can be above the request's frontier.
    pub start: i64,
    /// The `until` time in microseconds since the Unix epoch.
    pub until_us: Option<i64>,
    /// Exclusive end offset, at least `start`, if the `until` time has been reached. Otherwise all rows below the
    /// request's frontier are before that time.
    pub end: Option<i64>,
}

/// The result of a [`RangeResolver`].
pub type SeekFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, SeekError>> + Send + 'a>>;

/// Resolves the ranges of logs that are on another server.
pub trait RangeResolver: Send + Sync + std::fmt::Debug {
    /// Does the work of [`StreamLog::resolve`].
    fn resolve(&self, stream: u32, request: RangeRequest) -> SeekFuture<'_, ResolvedRange>;

    /// Returns the offset that separates the rows before `until_us` from all later rows. That time is probably past.
    fn end_before(&self, stream: u32, until_us: i64) -> SeekFuture<'_, i64>;
}

impl StreamLog {
    /// Resolves a request to offsets. Durations count back from now.
    ///
    /// # Errors
    /// [`SeekError`] if the request is refused or the log cannot be read.
    pub async fn resolve(&self, request: RangeRequest) -> Result<ResolvedRange, SeekError> {
        if let Some(resolver) = &self.seek.resolver {
            return resolver.resolve(self.stream, request).await;
        }
        if let Some(window) = request.filter.as_ref().and_then(|filter| filter.time_window()).cloned() {
            return self.resolve_window(request, window).await;
        }
        let RangeRequest { params, offset, filter, index, snapshot_page, frontier, max_replay, .. } = request;
        let now_us = now_us();
        let until_us = params.until.map(|until| until.resolve(now_us));
        let end = match until_us {
            Some(until_us) => self.end_if_reached(until_us, frontier).await?,
            None => None,
        };
        let stored_end = end.unwrap_or(frontier);
        let position = match (params.start, offset) {
            (Some(RangeStart::Snapshot), _) => {
                let snapshot = index.ok_or(SeekError::NoKey)?.snapshot(self, filter, snapshot_page).await?;
                return Ok(ResolvedRange { start: snapshot.end(), snapshot: Some(snapshot), until_us, end });
            }
            (Some(RangeStart::Since(since)), _) => {
                let since_us = since.resolve(now_us);
                if until_us.is_some_and(|until_us| since_us > until_us) {
                    return Err(InvalidRange::Reversed.into());
                }
                let readable = self.readable(stored_end).await?;
                match self.first_at_or_after(since_us, readable.clone()).await? {
                    first if first == readable.start => ReplayStartPosition::EarliestSince(since_us),
                    first => ReplayStartPosition::At(first),
                }
            }
            (Some(RangeStart::Last(rows)), _) => match filter.filter(|_| rows > 0) {
                Some(filter) => ReplayStartPosition::At(self.last_matching(rows, &filter, stored_end).await?),
                None => ReplayStartPosition::Last(rows),
            },
            (None, Some(offset)) => offset,
            (None, None) if end.is_some() => return Err(InvalidRange::NoStart.into()),
            (None, None) => ReplayStartPosition::At(frontier),
        };
        // An offset between the end of the range and the frontier selects no rows, and is not an error.
        let limit = match position {
            ReplayStartPosition::At(offset) | ReplayStartPosition::After(offset) => {
                stored_end.max(offset.min(frontier))
            }
            _ => stored_end,
        };
        let start = self.start(position, limit, max_replay).await?;
        Ok(ResolvedRange { snapshot: None, start, until_us, end: end.map(|end| end.max(start)) })
    }

    /// Resolves a request whose times are event times. Its rows can be at any offset, so the offsets only narrow the read,
    /// which must apply the filter. It ends at the frontier if `until` has passed, and otherwise when the clock gets there.
    async fn resolve_window(&self, request: RangeRequest, window: EventTimeWindow) -> Result<ResolvedRange, SeekError> {
        let RangeRequest { params, offset, filter, frontier, max_replay, .. } = request;
        let until_us = params.until.map(|until| until.resolve(now_us()));
        let end = until_us.is_some_and(|until_us| self.may_have_reached(until_us)).then_some(frontier);
        let window: ReplayFilter = Arc::new(window);
        let start = match (offset, params.start) {
            (Some(position), _) => self.start(position, frontier, None).await?,
            (None, Some(RangeStart::Last(rows))) => {
                self.last_matching(rows, filter.as_ref().unwrap_or(&window), frontier).await?
            }
            (None, Some(_)) => {
                let first = self.first_row(self.earliest(frontier).await?..frontier, Some(&window)).await?;
                first.map_or(frontier, |(offset, _)| offset)
            }
            (None, None) if end.is_some() => return Err(InvalidRange::NoStart.into()),
            (None, None) => frontier,
        };
        let behind = frontier.abs_diff(start);
        if let Some(max_replay) = max_replay.filter(|max_replay| behind > *max_replay) {
            let mut rows = 0;
            let counted = self.scan(start..frontier, Some(&window), |page| {
                rows += page.len() as u64;
                if rows > max_replay { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if counted.await?.is_some() {
                return Err(SeekError::Refused(ReplayRefusal::TooOld { offset: start, behind, max_replay }));
            }
        }
        Ok(ResolvedRange { snapshot: None, start, until_us, end })
    }

    /// Whether a row that is committed or about to be may have a timestamp at or after `until_us`. If not, every row
    /// below an end offset that the caller has read before is earlier, provided that [`StreamLog::resolve`] found no
    /// end.
    #[must_use]
    pub fn may_have_reached(&self, until_us: i64) -> bool {
        self.shared.last_send_us.load(Relaxed) >= until_us || now_us() >= until_us
    }

    /// Waits until the time `until_us`, and returns the offset that separates the rows before it from all later rows.
    ///
    /// # Errors
    /// [`SeekError`] if the stream stops or the log cannot be read.
    pub async fn wait_for_end(&self, until_us: i64) -> Result<i64, SeekError> {
        loop {
            if self.may_have_reached(until_us)
                && let Some(end) = self.end_if_reached(until_us, self.end()).await?
            {
                return Ok(end);
            }
            let remaining = Duration::from_micros(until_us.saturating_sub(now_us()).max(0).unsigned_abs());
            tokio::time::sleep(remaining.min(CLOCK_POLL_INTERVAL)).await;
        }
    }

    /// Returns the offset that separates the rows before `until_us` from all later rows, or `None` if that time is in
    /// the future and no row below `frontier` has reached it.
    async fn end_if_reached(&self, until_us: i64, frontier: i64) -> Result<Option<i64>, SeekError> {
        if let Some(resolver) = &self.seek.resolver {
            return resolver.end_before(self.stream, until_us).await.map(Some);
        }
        let found = self.first_at_or_after(until_us, self.readable(frontier).await?).await?;
        if found < frontier || now_us() < until_us {
            return Ok(Some(found).filter(|found| *found < frontier));
        }
        // Rows get their timestamp before they are queued, so some from before that time may not be committed yet.
        match self.raise_timestamp_floor(until_us).await? {
            end if end == frontier => Ok(Some(end)),
            end => self.first_at_or_after(until_us, self.readable(end).await?).await.map(Some),
        }
    }

    /// Returns the offsets below `end` that replays can read.
    async fn readable(&self, end: i64) -> Result<Range<i64>, SeekError> {
        Ok(self.first_readable(ReplayStartPosition::Earliest, end).await?..end)
    }

    /// Returns the offset of the first row in `offsets` whose timestamp is at least `ts_us`, or else their end.
    ///
    /// This is an exponential search from the end followed by a binary search, so a recent time needs no old files.
    async fn first_at_or_after(&self, ts_us: i64, offsets: Range<i64>) -> Result<i64, SeekError> {
        // Rows below `low` are earlier than `ts_us`. `found` is the first row from `high` on, and is not earlier.
        let (mut low, mut high, mut found) = (offsets.start, offsets.end, offsets.end);
        let mut step = 1_i64;
        while high - low > SCAN_OFFSETS {
            let probe = high - step.min((high - low) / 2);
            step = step.saturating_mul(8);
            match self.first_row(probe..high, None).await? {
                Some((offset, row_us)) if row_us < ts_us => low = offset + 1,
                Some((offset, _)) => (high, found) = (probe, offset),
                None => high = probe,
            }
        }
        let scanned = self.scan(low..high, None, |page| {
            let first = page.iter().find(|row| row.ts_us >= ts_us);
            first.map_or(ControlFlow::Continue(()), |row| ControlFlow::Break(row.offset))
        });
        Ok(scanned.await?.unwrap_or(found))
    }

    /// Returns the offset of the first of the last `rows` rows below `end` that match `filter`.
    async fn last_matching(&self, rows: u64, filter: &ReplayFilter, end: i64) -> Result<i64, SeekError> {
        let (mut windows, mut start, mut found) = (BackwardWindows::below(end), end, 0);
        while found < rows {
            let searched = windows.rows;
            let Some(window) = windows.next(self).await? else { break };
            if searched >= MAX_SEARCHED_ROWS {
                return Err(SeekError::SearchLimit { found, searched });
            }
            let mut last = VecDeque::new();
            let scanned = self.scan(window, Some(filter), |page| {
                last.extend(page.iter().map(|row| row.offset));
                last.drain(..(last.len() as u64).saturating_sub(rows - found) as usize);
                ControlFlow::<()>::Continue(())
            });
            scanned.await?;
            found += last.len() as u64;
            start = last.front().copied().unwrap_or(start);
        }
        Ok(start)
    }
}
