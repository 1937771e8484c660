//! Paged reads by cursor, and long polling at the head of a stream.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicUsize, fence};
use std::time::Instant;

use arrow::array::RecordBatch;
use futures_util::FutureExt as _;
use streamcast_auth::{QuotaAccount, SharedPool};
use streamcast_journal::{
    ErasureMarker, RemainingResponseLimits, ReplayFilter, ReplayPage, ReplayPageRequest, RowPage, StoredRow,
};
use streamcast_proto::{
    CompiledFilter, ParsedRowFilter, ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest,
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::coalesce::{CachedReadPage, ReadCacheKey, ReadCacheValidityCondition};
use super::projection::{ProjectingEncoder, ReadProjection};
use super::range::ReadBound;
use crate::ErrorKind;
use crate::entries::error::RequestError;
use crate::entries::limits::{MAX_FILTERED_SCAN, MAX_PAGE_BYTES, MAX_UNFILTERED_SCAN};
use crate::entries::memory_budget::{self, MemoryReservation};
use crate::entries::service::{DurableStream, StreamService};
use crate::entries::waiters::NewRowsSubscription;

/// Maximum bytes requested from the journal's readers in one call.
const CHUNK_BYTES: usize = 256 << 10;

/// Bytes that a JSON response adds to each row of a [`RowPage`] (ids, cursor, offset and member names).
/// `PAGE_OVERHEAD_BYTES` is added once per page.
pub const ROW_OVERHEAD_BYTES: usize = 162;
const PAGE_OVERHEAD_BYTES: usize = 144;

/// A reader at most this many offsets behind the end of its stream counts as caught up, and may be woken by the shared
/// timer to coalesce its read with others.
pub(crate) const NEAR_HEAD_OFFSETS: i64 = 1_000;

/// Start position, row limit and filter of a read.
#[derive(Clone)]
pub struct ReadRequest {
    /// Offset to start at, or `None` for the stream's first row.
    pub after: Option<i64>,
    /// Maximum number of rows to return.
    pub limit: usize,
    /// Row filter; `None` returns all rows.
    pub filter: Option<ReplayFilter>,
    /// Fields to return; `None` returns whole rows.
    pub projection: Option<Arc<ReadProjection>>,
    /// True if the client tails the stream (long poll or server-sent events). Such clients tend to reconnect at the
    /// same time, so their reads of older rows also go through the read cache.
    pub is_following: bool,
    /// Whether the read also returns erasure markers. They are not filtered, and do not count towards `limit`.
    pub with_erasures: bool,
    /// Whether the rows of backfills are left out, except from a snapshot.
    pub skips_backfills: bool,
    /// Set if the read ends at a time, or returns a snapshot.
    pub bound: Option<Arc<ReadBound>>,
    /// The client whose share of the memory for responses is used.
    pub account: Option<QuotaAccount>,
}

impl ReadRequest {
    /// The `since` time in nanoseconds since the Unix epoch, if it selects rows by event time.
    pub fn since_ns(&self) -> Option<i128> {
        self.filter.as_ref()?.time_window()?.since_ns
    }

    /// Returns a page of this read that has no rows.
    fn empty_page(&self, next: Option<i64>, head: Option<i64>) -> PageOfRows {
        PageOfRows { next, head, since_ns: self.since_ns(), ..PageOfRows::default() }
    }

    /// Returns the first backfill that the read skips from the offset `from` on.
    fn next_skipped(&self, stream: &DurableStream, from: i64) -> Option<Range<i64>> {
        let is_skipping = self.skips_backfills && self.snapshot().is_none();
        is_skipping.then(|| stream.served.shared.backfills.at_or_above(from)).flatten()
    }

    /// Returns the read's start offset and its lag behind the end offset `until`. Returns `None` if the read is
    /// filtered, projected or bounded, has no start offset or starts beyond `until`.
    pub fn lag(&self, until: i64) -> Option<(i64, i64)> {
        let is_plain = self.filter.is_none() && self.projection.is_none() && self.bound.is_none();
        let after = self.after.filter(|after| is_plain && *after <= until)?;
        Some((after, until - after))
    }

    /// Returns the read cache key of this request, given the stream's end offset `until`, or `None` if the request
    /// bypasses the cache.
    fn cache_key(
        &self,
        stream: &DurableStream,
        until: i64,
        max_bytes: usize,
        tick: Option<Instant>,
    ) -> Option<ReadCacheKey> {
        let (after, offsets) = self.lag(until)?;
        let snapshot = if offsets <= NEAR_HEAD_OFFSETS {
            tick.map_or(ReadCacheValidityCondition::End(until), |tick| {
                ReadCacheValidityCondition::Tick(tick, stream.skipped_offsets())
            })
        } else if !self.is_following {
            return None;
        } else if offsets > self.limit as i64 {
            ReadCacheValidityCondition::Past(stream.skipped_offsets())
        } else {
            ReadCacheValidityCondition::End(until)
        };
        Some(ReadCacheKey {
            stream: stream.journal_id,
            floor: stream.served.floor,
            retention_floor: stream.served.retention_floor.get(),
            after,
            snapshot,
            limit: self.limit,
            with_erasures: self.with_erasures,
            max_bytes,
        })
    }
}

/// The rows that one read returned, with the position to continue from.
#[derive(Debug, Default)]
pub struct PageOfRows {
    /// The rows that were read, in offset order.
    pub chunks: Vec<RowPage>,
    /// The rows of an Arrow download, instead of `chunks`.
    pub batch: Option<RecordBatch>,
    /// Number of rows.
    pub rows: usize,
    /// The erasure markers among the offsets that were read, in order.
    pub erasures: Vec<ErasureMarker>,
    /// Size of the markers in a response.
    pub erasure_bytes: usize,
    /// Offset at which the client's next read should continue; `None` if the stream is empty.
    pub next: Option<i64>,
    /// End offset of the stream at the time of the read; `None` if the stream is empty.
    pub head: Option<i64>,
    /// The read's [`ReadRequest::since_ns`], which its cursors must carry.
    pub since_ns: Option<i128>,
    /// Memory budget held for the response.
    pub reservation: MemoryReservation,
}

impl PageOfRows {
    /// Returns true if the page has neither rows nor erasure markers.
    pub fn is_empty(&self) -> bool {
        self.rows == 0 && self.erasures.is_empty()
    }

    /// Iterates over the rows.
    pub fn iter(&self) -> impl Iterator<Item = StoredRow<'_>> {
        self.chunks.iter().flat_map(RowPage::iter)
    }
}

impl DurableStream {
    /// Compiles a `where` filter against the columns of the stream's rows. Fails with `Invalid` `invalid_where`.
    pub fn predicate(&self, text: &str) -> Result<Arc<CompiledFilter>, RequestError> {
        let invalid =
            |error: &dyn std::error::Error| RequestError::new(ErrorKind::Invalid, "invalid_where", error.to_string());
        let filter = ParsedRowFilter::parse(text).map_err(|error| invalid(&error))?;
        self.served.compile_filter(&filter).map(Arc::new).map_err(|error| invalid(&error))
    }

    /// Returns the refusal of a read that needs rows before `earliest`, the first offset that can be read.
    pub(super) fn evicted(&self, earliest: i64) -> RequestError {
        let message = "the first entries of this read have expired, were lost or are only in the table; resume from \
                       the earliest cursor";
        let details = serde_json::json!({"earliest": self.codec.cursor(earliest), "earliestOffset": earliest});
        RequestError::new(ErrorKind::Gone, "cursor_expired", message).with_details(details)
    }

    /// Decodes a cursor into the offset of the next row to read.
    ///
    /// # Errors
    /// `Invalid` `invalid_cursor` if the cursor is malformed or belongs to another stream.
    pub fn decode_cursor(&self, cursor: &str) -> Result<i64, RequestError> {
        self.codec.decode_cursor(cursor).ok_or_else(RequestError::invalid_cursor)
    }
}

impl StreamService {
    /// Compiles a `where` filter into a row filter. A large filter holds memory budget until it is dropped.
    ///
    /// # Errors
    /// `Invalid` if the filter is invalid for this stream, `Busy` if the budget is exhausted.
    pub fn filter(
        &self,
        stream: &DurableStream,
        text: &str,
        account: Option<&QuotaAccount>,
    ) -> Result<ReplayFilter, RequestError> {
        let predicate = stream.predicate(text)?;
        let (bytes, mut share) = (predicate.memory_bytes(), self.filter_budget.share(account, SharedPool::Filters));
        if bytes > CompiledFilter::ALWAYS_ADMITTED_BYTES && !share.try_resize(bytes) {
            share.count_refusal();
            return Err(memory_budget::memory_exhausted());
        }
        let permit = (self.reserve_filter_memory(bytes)?, share);
        Ok(Arc::new(move |row: &[u8]| {
            let _permit = &permit;
            predicate.matches(row)
        }))
    }

    /// Charges a large filter or projection to the filter memory budget. Fails with `Busy` if the budget is exhausted.
    pub(crate) fn reserve_filter_memory(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
        (bytes > CompiledFilter::ALWAYS_ADMITTED_BYTES).then(|| self.filter_budget.try_reserve(bytes)).transpose()
    }

    /// Reads at most `request.limit` rows and `max_bytes` bytes below offset `until`, which defaults to the current
    /// head. A selective filter ends the read after a time limit, at the offset it has reached.
    ///
    /// # Errors
    /// `Invalid` for a cursor beyond the head, `Gone` for an expired cursor, `Unavailable` if the log cannot be read.
    pub async fn read_until(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        until: Option<i64>,
        max_bytes: usize,
    ) -> Result<PageOfRows, RequestError> {
        let until = until.unwrap_or_else(|| stream.end());
        let until = self.bound_end(stream, request).await?.map_or(until, |end| end.min(until));
        let head = Some(until).filter(|end| *end > stream.served.first_offset);
        // Return no rows if the read starts at the end of the stream, or has no start offset and the stream is empty.
        // Any earlier start offset is still checked, even on an empty stream: its rows may have been dropped before a
        // restore from backup.
        if request.after.map_or(head.is_none(), |after| after == until) {
            return Ok(request.empty_page(head, head));
        }
        let mut start = match request.snapshot().and(request.after) {
            Some(after) => after,
            None => self.resolve_start(stream, request.after, until).await?,
        };
        let mut end = until;
        while let Some(backfill) = request.next_skipped(stream, start).filter(|it| it.start.max(start) < end) {
            if backfill.start <= start { start = backfill.end.min(end) } else { end = backfill.start }
        }
        Ok(PageOfRows { head: Some(until), ..self.read_range(stream, request, (start, end), max_bytes).await? })
    }

    /// Like [`StreamService::read_until`], but identical concurrent reads share one cached result, as do readers
    /// that [`StreamService::wait_for_tick`] woke at the same `tick`. A shared result that ends before the end of
    /// the stream may report an outdated end offset.
    ///
    /// # Errors
    /// As [`StreamService::read_until`].
    pub(crate) async fn read_shared(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        max_bytes: usize,
        tick: Option<Instant>,
    ) -> Result<Arc<CachedReadPage>, RequestError> {
        let until = stream.end();
        let read = || async { self.read_until(stream, request, Some(until), max_bytes).await.map(CachedReadPage::new) };
        let meets_backfill = || request.next_skipped(stream, request.after.unwrap_or(0)).is_some();
        let key = request.cache_key(stream, until, max_bytes, tick).filter(|_| !meets_backfill());
        let Some(key) = key else { return read().await };
        let cell = self.read_cache.get_or_insert(key, Instant::now());
        let read_once = || read().inspect(|outcome| self.read_cache.remove_if_uncacheable(key, outcome));
        let shared = cell.get_or_init(read_once).await.clone()?;
        if meets_backfill() {
            // Another reader has read a backfill that was committed meanwhile.
            return read().await;
        }
        if matches!(key.snapshot, ReadCacheValidityCondition::Past(_))
            && shared.next == shared.head
            && shared.head < Some(until)
        {
            // This cached result is stale: gaps in the offsets let it reach the then end of the stream, and rows have
            // been appended since. Read again without the cache.
            return read().await;
        }
        if let ReadCacheValidityCondition::Tick(tick, _) = key.snapshot {
            self.ticker.record_served(tick, Instant::now());
        }
        Ok(shared)
    }

    /// If the stream commits frequently, sleeps until the readers' shared wake-up timer fires or `deadline` passes, so
    /// that concurrent reads can be coalesced. Returns the wake-up time if it was reached.
    pub(crate) async fn wait_for_tick(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        deadline: Instant,
    ) -> Option<Instant> {
        let (end, now) = (stream.end(), Instant::now());
        request.lag(end).filter(|(_, offsets)| *offsets <= NEAR_HEAD_OFFSETS)?;
        if !stream.commit_rate.is_busy(end, now, self.ticker.tick()) {
            return None;
        }
        let tick = self.ticker.next(now);
        tokio::time::sleep_until(tick.min(deadline).into()).await;
        (tick <= deadline).then_some(tick)
    }

    /// Resolves a cursor position to the offset at which the replay starts.
    async fn resolve_start(&self, stream: &DurableStream, after: Option<i64>, until: i64) -> Result<i64, RequestError> {
        let request = ReplayStartRequest {
            offset: after.map_or(ReplayStartPosition::Earliest, ReplayStartPosition::After),
            frontier: until,
            max_replay: None,
        };
        let (reply, response) = oneshot::channel();
        let reply = move |resolution| {
            // The HTTP request may have been cancelled, so ignore a closed reply channel.
            let _ = reply.send(resolution);
        };
        let _request_guard = self.readers.resolve(stream.journal_id, request, Box::new(reply));
        let response = response.await;
        // Fail the read if the stream is being stopped. A stopping stream appears to have no Parquet files, so the
        // start offset just computed could skip rows.
        self.check_served(stream)?;
        match response {
            Ok(ReplayDecision::Serve { start }) => Ok(start),
            Ok(ReplayDecision::Refuse(ReplayRefusal::Evicted { earliest, .. })) => Err(stream.evicted(earliest)),
            Ok(ReplayDecision::Refuse(_)) => Err(RequestError::invalid_cursor()),
            Ok(ReplayDecision::Failed(detail)) => Err(self.read_failed(stream, &detail)),
            Err(_) => Err(RequestError::unavailable("the broker is shutting down")),
        }
    }

    /// Reads rows in `[start, until)` until the row limit, `max_bytes` of response or the memory budget is reached.
    async fn read_range(
        &self,
        stream: &DurableStream,
        wanted: &ReadRequest,
        (start, until): (i64, i64),
        max_bytes: usize,
    ) -> Result<PageOfRows, RequestError> {
        let started = Instant::now();
        // Cached read results count against the memory budget for responses, so evict the expired ones before reserving
        // memory for this read.
        self.read_cache.expire(started);
        let mut result = wanted.empty_page(Some(start), Some(until));
        let mut next = start;
        let mut bytes = PAGE_OVERHEAD_BYTES;
        let mut reservation = self.response_budget.begin(wanted.account.as_ref());
        while next < until && result.rows < wanted.limit && bytes < max_bytes {
            if started.elapsed() > if wanted.filter.is_some() { MAX_FILTERED_SCAN } else { MAX_UNFILTERED_SCAN } {
                break;
            }
            let mut left = RemainingResponseLimits {
                rows: wanted.limit - result.rows,
                bytes: reservation.available_bytes().min(max_bytes).saturating_sub(bytes),
                row_overhead_bytes: ROW_OVERHEAD_BYTES,
                always_allow_first: result.is_empty(),
            };
            let page = match wanted.snapshot() {
                Some(snapshot) => self.snapshot_chunk(stream, wanted, snapshot, next, left)?,
                None => self.read_chunk(stream, wanted, (next, until), left).await?,
            };
            if let ReplayPage::Failed(detail) = &page {
                // The read may have failed because its rows were evicted from local storage meanwhile. Return the rows
                // read so far; if there are none, look up the start offset again to get the precise error.
                if !result.is_empty() {
                    break;
                }
                let start = self.resolve_start(stream, wanted.after, until).await?;
                if start <= std::mem::replace(&mut next, start) {
                    return Err(self.read_failed(stream, detail));
                }
                continue;
            }
            let ReplayPage::Rows { data: mut chunk, rows, next: after, done } = page else {
                return Err(self.read_failed(stream, "unexpected page type"));
            };
            let mut taken = rows as usize;
            let begin = next;
            next = if done { until } else { after };
            let needed = bytes + chunk.bytes() + taken * ROW_OVERHEAD_BYTES;
            left.bytes = reservation.grow_to(needed.min(max_bytes)).saturating_sub(bytes);
            if !left.covers(taken, chunk.bytes()) {
                // Concurrent reads have exhausted the memory budget for responses, so return fewer rows: only those
                // that fit in the memory already reserved.
                truncate_to_fit(&mut chunk, left);
                (taken, next) = (chunk.len(), chunk.iter().next_back().map_or(begin, |last| last.offset + 1));
            }
            let mut is_full = taken < rows as usize;
            // A marker takes an offset, so there is none if every offset has a row.
            if wanted.with_erasures && wanted.snapshot().is_none() && next - begin > taken as i64 {
                let used = bytes + chunk.bytes() + taken * ROW_OVERHEAD_BYTES;
                let free = reservation.available_bytes().min(max_bytes).saturating_sub(used);
                let found = self.read_erasures(stream, &result, (begin..next, &chunk), free).await?;
                if let Some(marker) = found.next {
                    (taken, next, is_full) = (chunk.iter().take_while(|row| row.offset < marker).count(), marker, true);
                    chunk.truncate(taken);
                }
                result.erasures.extend(found.markers);
                result.erasure_bytes += found.bytes;
                bytes += found.bytes;
            }
            // Free the buffer's spare capacity, because only its length is charged to the memory budget.
            chunk.shrink_to_fit();
            result.rows += taken;
            bytes += chunk.bytes() + taken * ROW_OVERHEAD_BYTES;
            if !chunk.is_empty() {
                result.chunks.push(chunk);
            }
            if is_full || next == begin {
                break;
            }
        }
        result.next = Some(next);
        result.reservation = reservation.finish(bytes).await?;
        Ok(result)
    }

    async fn read_chunk(
        &self,
        stream: &DurableStream,
        wanted: &ReadRequest,
        (from, until): (i64, i64),
        left: RemainingResponseLimits,
    ) -> Result<ReplayPage, RequestError> {
        let max_bytes = CHUNK_BYTES.min(left.bytes).min(left.rows.saturating_mul(512).max(4 << 10));
        let (reply, response) = oneshot::channel();
        let reply = Box::new(move |page| {
            let _ = reply.send(page);
        });
        let request_guard = Arc::new(());
        self.readers.page(ReplayPageRequest {
            stream: stream.journal_id,
            from,
            until,
            max_bytes,
            budget: Some(left),
            filter: wanted.filter.clone(),
            requester: Some(Arc::downgrade(&request_guard)),
            encoder: ProjectingEncoder::new(wanted.projection.clone()),
            reply,
        });
        match response.await {
            // Discard the rows just read if the stream was deleted meanwhile, because they could then include erased
            // rows that are no longer filtered out.
            Ok(page) => self.check_served(stream).map(|()| page),
            Err(_) => Err(RequestError::unavailable("the broker is shutting down")),
        }
    }

    /// Long poll: like [`StreamService::read_until`], but if there are no rows, calls `on_wait` and waits for some
    /// until `deadline`.
    ///
    /// # Errors
    /// As [`StreamService::read_until`].
    pub async fn read_or_wait(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        deadline: Instant,
        on_wait: impl FnOnce(),
    ) -> Result<Arc<CachedReadPage>, RequestError> {
        let tick = self.wait_for_tick(stream, request, deadline).await;
        let page = self.read_shared(stream, request, MAX_PAGE_BYTES, tick).await?;
        if !page.is_empty() || Instant::now() >= deadline || self.is_finished(stream, request, page.next).await? {
            return Ok(page);
        }
        on_wait();
        let watch = self.waiters.watch(stream.journal_id);
        let mut request = request.clone();
        request.after = page.next;
        loop {
            let page = self.read_next(stream, &request, &watch, MAX_PAGE_BYTES, deadline).await?;
            if !page.is_empty() || Instant::now() >= deadline || self.is_finished(stream, &request, page.next).await? {
                return Ok(page);
            }
            request.after = page.next;
        }
    }

    /// Waits until the stream has rows after `request.after` or `deadline` passes, then reads them. The page can be
    /// empty before the deadline if the filter matches nothing.
    ///
    /// # Errors
    /// As [`StreamService::read_until`], `Gone` if the stream is deleted, `Unavailable` if it is stopped or the broker
    /// is shutting down.
    pub(crate) async fn read_next(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        watch: &NewRowsSubscription,
        max_bytes: usize,
        deadline: Instant,
    ) -> Result<Arc<CachedReadPage>, RequestError> {
        self.check_can_wait(stream)?;
        let mut tick = self.wait_for_tick(stream, request, deadline).await;
        let head = stream.head();
        if request.after == head || request.after == Some(stream.end()) {
            if !watch.wait_for_rows(stream, head, request.wait_deadline(deadline)).await {
                return Ok(CachedReadPage::new(request.empty_page(head, head)));
            }
            if stream.served.is_stopped.load(SeqCst) || self.waiters.is_stopping() {
                self.check_can_wait(stream)?;
            }
            // New rows have arrived, so wait again for the timer that batches reader wake-ups. Reusing its previous
            // firing time would count the idle wait as time spent serving readers and slow the timer for all streams.
            tick = self.wait_for_tick(stream, request, deadline).await;
        }
        self.read_shared(stream, request, max_bytes, tick).await
    }

    /// Fails if the broker is shutting down or the stream is no longer served.
    fn check_can_wait(&self, stream: &DurableStream) -> Result<(), RequestError> {
        if self.waiters.is_stopping() {
            Err(RequestError::unavailable("the broker is shutting down"))
        } else {
            self.check_served(stream)
        }
    }

    /// Maps a failed read to an error: shutdown or a stopped stream if that explains it, otherwise a logged
    /// `Unavailable`.
    pub(super) fn read_failed(&self, stream: &DurableStream, detail: &str) -> RequestError {
        let log_and_fail = || {
            tracing::error!(detail, stream = stream.served.name, "cannot read the stream's rows");
            RequestError::unavailable("cannot read the stream's rows; see the broker's log")
        };
        self.check_can_wait(stream).err().unwrap_or_else(log_and_fail)
    }
}

impl NewRowsSubscription {
    /// Waits until the stream's head differs from `head`, the stream stops or the broker shuts down. Returns false on
    /// timeout.
    pub(crate) async fn wait_for_rows(&self, stream: &DurableStream, head: Option<i64>, deadline: Instant) -> bool {
        let _sleeper = WaitingReaderGuard::new(&stream.served.long_polls);
        loop {
            let advanced = self.advanced.notified();
            tokio::pin!(advanced);
            // Register for commit notifications before checking the stream's end offset, so that no commit is missed.
            advanced.as_mut().enable();
            if stream.head() != head || stream.served.is_stopped.load(SeqCst) || self.waiters.is_stopping() {
                return true;
            }
            if tokio::time::timeout_at(deadline.into(), advanced).await.is_err() {
                return stream.head() != head;
            }
        }
    }
}

/// Counts a reader as waiting on a stream, so that the writer sends a wake-up for its commits.
struct WaitingReaderGuard<'a>(&'a AtomicUsize);

impl<'a> WaitingReaderGuard<'a> {
    fn new(sleepers: &'a AtomicUsize) -> Self {
        sleepers.fetch_add(1, SeqCst);
        // Prevent a lost wake-up: the reader increments the waiter count and then loads the stream's end offset, while
        // the writer thread stores the end offset and then loads the count.
        fence(SeqCst);
        Self(sleepers)
    }
}

impl Drop for WaitingReaderGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Truncates `chunk` to the row and byte limits in `allowance`.
fn truncate_to_fit(chunk: &mut RowPage, allowance: RemainingResponseLimits) {
    while !chunk.is_empty() && !allowance.covers(chunk.len(), chunk.bytes()) {
        chunk.truncate(chunk.len() - 1);
    }
}
