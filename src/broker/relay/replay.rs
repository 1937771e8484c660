//! Replays on a relay. Rows that are not cached are fetched upstream, page by page.

use std::ops::{ControlFlow, Range};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use streamcast_journal::{PendingPage, ReplaySource};
use streamcast_proto::{
    DecodedCloseReason, EncodedFrameBatch, EventTimeWindow, NotReplayableReason, ReplayDecision, ReplayRefusal,
    ReplayStartPosition, ReplayStartRequest,
};

use super::cache::RowSegment;
use super::cursor::{IdleCursors, PAGE_BYTES, ReplayCursor};
use super::fetches::InFlightFetches;
use super::node::{RelayNode, lock};
use super::stream::{RelayedStream, push_row};
use super::upstream::{UpstreamError, UpstreamRequest};

/// Number of pages that a cursor reads and discards to save a new connection, after its replay was served from the cache.
const MAX_SKIPPED_PAGES: i64 = 16;

/// Time for which a request above the frontier waits for the rows before it asks upstream whether they exist.
const CATCH_UP_WAIT: Duration = Duration::from_millis(250);

/// Time for which the offset of a stream's earliest row is reused.
const EARLIEST_TTL: Duration = Duration::from_secs(1);

/// Pause before a page that could not be fetched is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Serves the replays and ranges of a relay's streams.
pub(super) struct RelayReader(pub Arc<RelayNode>);

impl std::fmt::Debug for RelayReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RelayReader").finish_non_exhaustive()
    }
}

impl RelayReader {
    /// Runs `request`, which counts as waiting until it ends.
    fn spawn(&self, request: impl Future<Output = ()> + Send + 'static) {
        struct WaitingRequest(Arc<AtomicUsize>);
        impl Drop for WaitingRequest {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }
        let waiting = WaitingRequest(Arc::clone(&self.0.process.load.replay_waiting_requests));
        waiting.0.fetch_add(1, Relaxed);
        self.0.replay_runtime.spawn(async move {
            request.await;
            drop(waiting);
        });
    }
}

impl ReplaySource for RelayReader {
    fn resolve(
        &self,
        stream: u32,
        request: ReplayStartRequest,
        requester: Weak<()>,
        reply: Box<dyn FnOnce(ReplayDecision) + Send>,
    ) {
        let node = Arc::clone(&self.0);
        self.spawn(async move {
            reply(match (node.stream(stream), offset_parameter(request.offset, request.frontier)) {
                (None, _) => ReplayDecision::Failed("the stream has stopped".to_owned()),
                (_, Err(refusal)) => ReplayDecision::Refuse(refusal),
                (Some(stream), Ok(offset)) => match stream.resolve_start(&node, offset, Some(requester)).await {
                    Ok(start) => ReplayDecision::Serve { start },
                    Err(error) => replay_refusal(&error)
                        .map_or_else(|| ReplayDecision::Failed(error.to_string()), ReplayDecision::Refuse),
                },
            });
        });
    }

    fn read(&self, page: PendingPage) {
        let node = Arc::clone(&self.0);
        self.spawn(async move {
            let (offsets, requester) = (page.offsets(), page.requester());
            let window = page.time_window().cloned();
            let segments = match node.stream(page.stream()) {
                _ if offsets.is_empty() => Ok(Vec::new()),
                Some(stream) if let Some(window) = &window => {
                    stream.window_segments_from(&node, offsets.clone(), window).await
                }
                Some(stream) => stream.segments_from(&node, offsets.start, requester).await,
                None => Err(UpstreamError::unavailable("the stream has stopped")),
            };
            match segments {
                Ok(segments) => {
                    let end = segments.last().map_or(offsets.end, RowSegment::end);
                    let rows = page.complete(segments.iter().flat_map(|it| it.rows_from(offsets.start)), end);
                    node.process.metrics.writer.replay_pages_total.fetch_add(1, Relaxed);
                    node.process.metrics.writer.replay_rows_total.fetch_add(rows.into(), Relaxed);
                }
                Err(error) => page.fail(error.to_string()),
            }
        });
    }
}

/// Returns the `offset` parameter that a subscriber gave.
pub(super) fn offset_parameter(position: ReplayStartPosition, frontier: i64) -> Result<i64, ReplayRefusal> {
    match position {
        ReplayStartPosition::At(offset) | ReplayStartPosition::After(offset) => Ok(offset),
        // Only searches of a local log ask for `EarliestSince` or `Last`.
        ReplayStartPosition::Earliest | ReplayStartPosition::EarliestSince(_) | ReplayStartPosition::Last(_) => Ok(0),
        ReplayStartPosition::BeyondI64(offset) => Err(ReplayRefusal::Ahead { offset, end_offset: frontier }),
    }
}

/// Returns the upstream server's refusal of a replay, if `error` is one.
pub(super) fn replay_refusal(error: &UpstreamError) -> Option<ReplayRefusal> {
    let UpstreamError::Closed(close) = error else { return None };
    let DecodedCloseReason::NotReplayable(reason) = &close.kind else { return None };
    // A close frame omits the values that do not fit.
    let signed = |value: &Option<u64>| value.unwrap_or_default().cast_signed();
    match reason {
        NotReplayableReason::Ahead { offset, end_offset } => {
            Some(ReplayRefusal::Ahead { offset: signed(offset).to_string(), end_offset: signed(end_offset) })
        }
        NotReplayableReason::TooOld { offset, behind, max_replay } => Some(ReplayRefusal::TooOld {
            offset: signed(offset),
            behind: behind.unwrap_or_default(),
            max_replay: max_replay.unwrap_or_default(),
        }),
        NotReplayableReason::Evicted { offset, earliest } => {
            Some(ReplayRefusal::Evicted { offset: signed(offset), earliest: signed(earliest) })
        }
        NotReplayableReason::NotDurable | NotReplayableReason::Other(_) => None,
    }
}

/// The upstream side of one stream's replays.
#[derive(Default)]
pub(super) struct UpstreamReplays {
    fetches: InFlightFetches,
    pub cursors: IdleCursors,
    /// The last time at which no server was available. The requests that were waiting then fail too.
    failed_at: Mutex<Option<Instant>>,
    /// The offset of the earliest row, and the time at which it was requested.
    earliest: Mutex<Option<(i64, Instant)>>,
}

fn is_gone(requester: Option<&Weak<()>>) -> bool {
    requester.is_some_and(|requester| requester.strong_count() == 0)
}

impl RelayedStream {
    /// Starts a replay upstream. With a filter, only the cursor's position is useful.
    pub(super) async fn open_cursor(
        &self,
        node: &RelayNode,
        request: UpstreamRequest<'_>,
    ) -> Result<ReplayCursor, UpstreamError> {
        let erasures = self.erasures.load(SeqCst);
        let connection = self.fetch(node, request).await?;
        Ok(ReplayCursor { next: connection.replay_start()?, connection, erasures })
    }

    /// Opens a cursor at `offset`, unless the requester has gone or a fetch has failed since `requested`.
    async fn open_shared_cursor(
        &self,
        node: &RelayNode,
        offset: i64,
        (requester, requested): (Option<&Weak<()>>, Instant),
    ) -> Result<ReplayCursor, UpstreamError> {
        if is_gone(requester) || *lock(&self.replays.failed_at) > Some(requested) {
            return Err(UpstreamError::unavailable("no upstream server is available"));
        }
        let opened = self.open_cursor(node, UpstreamRequest::at(Some(offset))).await;
        if matches!(opened, Err(UpstreamError::Unavailable(_))) {
            *lock(&self.replays.failed_at) = Some(Instant::now());
        }
        opened
    }

    /// Returns the offset at which a replay from `offset` starts, once the frontier has reached it.
    async fn resolve_start(
        &self,
        node: &RelayNode,
        offset: i64,
        requester: Option<Weak<()>>,
    ) -> Result<i64, UpstreamError> {
        let cached = |offset| self.find_segment(node, offset);
        // The frontier must be read first, because it moves past offsets only after their rows are cached.
        let is_known =
            |offset| self.frontier() == Some(offset) || cached(offset).is_some_and(|it| it.can_start_at(offset));
        let (requested, timeout) = (Instant::now(), self.group.config.timeout);
        if self.reach(offset, CATCH_UP_WAIT).await.is_ok() && is_known(offset) {
            return Ok(offset);
        }
        let expected_start = || match *lock(&self.replays.earliest) {
            Some((earliest, at)) if offset == 0 && at.elapsed() < EARLIEST_TTL => earliest,
            _ => offset,
        };
        let known_start = || Some(expected_start()).filter(|start| is_known(*start));
        let fetch = match self.replays.fetches.find_or_begin(offset, known_start).await {
            ControlFlow::Break(start) => return Ok(start),
            ControlFlow::Continue(fetch) => fetch,
        };
        let cursor = self.open_shared_cursor(node, offset, (requester.as_ref(), requested)).await?;
        let start = cursor.next;
        if offset == 0 {
            *lock(&self.replays.earliest) = Some((start, Instant::now()));
        }
        if Some(start) < self.frontier() && cached(start).is_none() {
            // The page is fetched now for the requests that wait. If that fails, the replay tries again.
            let _retried = self.fetch_page(node, cursor).await;
        }
        drop(fetch);
        self.reach(start, timeout).await.map(|()| start)
    }

    /// Returns consecutive segments, of which the first contains `offset`. Waits while no server is available, so that
    /// the subscriber stays connected.
    async fn segments_from(
        &self,
        node: &RelayNode,
        offset: i64,
        requester: Option<Weak<()>>,
    ) -> Result<Vec<RowSegment>, UpstreamError> {
        loop {
            match self.find_or_fetch(node, offset, requester.as_ref()).await {
                Ok(first) => return Ok(node.cache.extend(self.served.index, first)),
                Err(UpstreamError::Unavailable(_)) if !is_gone(requester.as_ref()) && !self.is_stopped() => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Like [`Self::segments_from`], for a replay by event time. Rows that are not cached are selected upstream, where
    /// files can be skipped. The result then lacks the other rows, so it is not cached either.
    async fn window_segments_from(
        &self,
        node: &RelayNode,
        offsets: Range<i64>,
        window: &EventTimeWindow,
    ) -> Result<Vec<RowSegment>, UpstreamError> {
        if let Some(first) = node.cache.find(self.served.index, offsets.start) {
            return Ok(node.cache.extend(self.served.index, first));
        }
        let _permit = node.lookups.acquire().await;
        node.process.metrics.relay.fetches_total.fetch_add(1, Relaxed);
        let read = self.group.read_window(self.server.load(Relaxed), &self.served, offsets.start, window).await?;
        node.process.metrics.relay.fetched_rows_total.fetch_add(read.rows.len() as u64, Relaxed);
        let end = match read.rows.back().and_then(|row| row.offset) {
            Some(last) if !read.is_complete => last.cast_signed() + 1,
            _ => offsets.end,
        };
        let mut block = EncodedFrameBatch { end_offset: Some(end), ..EncodedFrameBatch::default() };
        read.rows.iter().for_each(|row| push_row(&mut block, row));
        Ok(vec![RowSegment { start: offsets.start, block: Arc::new(block) }])
    }

    async fn find_or_fetch(
        &self,
        node: &RelayNode,
        offset: i64,
        requester: Option<&Weak<()>>,
    ) -> Result<RowSegment, UpstreamError> {
        let requested = Instant::now();
        let _fetch = match self.replays.fetches.find_or_begin(offset, || self.find_segment(node, offset)).await {
            ControlFlow::Break(segment) => return Ok(segment),
            ControlFlow::Continue(fetch) => fetch,
        };
        let max_skipped = MAX_SKIPPED_PAGES.saturating_mul(self.replays.fetches.page_rows.load(Relaxed));
        let cursor = match self.replays.cursors.take(offset, max_skipped, self.erasures.load(SeqCst)) {
            Some(cursor) => cursor,
            None => self.open_shared_cursor(node, offset, (requester, requested)).await?,
        };
        self.fetch_page(node, cursor).await
    }

    /// Returns the segment in memory that contains `offset`, if any.
    fn find_segment(&self, node: &RelayNode, offset: i64) -> Option<RowSegment> {
        let kept = || self.replays.cursors.find_page(offset, self.erasures.load(SeqCst));
        node.cache.find(self.served.index, offset).or_else(kept)
    }

    /// Reads and caches one page. It ends where the cached rows or the live rows begin.
    async fn fetch_page(&self, node: &RelayNode, mut cursor: ReplayCursor) -> Result<RowSegment, UpstreamError> {
        let (index, start, mut page) = (self.served.index, cursor.next, EncodedFrameBatch::default());
        let frontier = self.frontier().unwrap_or(start);
        let limit = node.cache.next_start(index, start + 1).unwrap_or(frontier).min(frontier).max(start);
        let read = tokio::time::timeout(self.group.config.timeout, cursor.read(&mut page, limit)).await;
        let end = cursor.next.min(limit);
        if page.frames.len() >= PAGE_BYTES {
            self.replays.fetches.page_rows.store(page.count() as i64, Relaxed);
        }
        node.process.metrics.relay.fetched_rows_total.fetch_add(page.count() as u64, Relaxed);
        page.frames.shrink_to_fit();
        let segment = RowSegment { start, block: Arc::new(EncodedFrameBatch { end_offset: Some(end), ..page }) };
        let erasures = cursor.erasures;
        // A slow server keeps its connection, because another one would have to start again.
        if cursor.next < frontier && !matches!(read, Ok(Err(_))) {
            self.replays.cursors.keep(cursor, Some(segment.clone()), &node.idle_cursors);
        }
        if end == start {
            let reason = read.ok().and_then(Result::err).map(|error| error.to_string());
            return Err(UpstreamError::Unavailable(reason.unwrap_or_else(|| "no rows have arrived".to_owned())));
        }
        // Another stream may get the index of one that has stopped.
        let is_current = || self.erasures.load(SeqCst) == erasures && !self.is_stopped();
        node.cache.insert(index, segment.clone(), Instant::now(), is_current);
        Ok(segment)
    }
}
