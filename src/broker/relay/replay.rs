//! Replays on a relay. Rows that are not cached are fetched upstream, one page at a time per stream, so that replays
//! near the same offset share them.

use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use streamcast_client::SubscriberMessage;
use streamcast_journal::{PendingPage, ReplaySource};
use streamcast_proto::{
    DecodedCloseReason, EncodedFrameBatch, EventTimeWindow, NotReplayableReason, ReplayDecision, ReplayRefusal,
    ReplayStartPosition, ReplayStartRequest,
};

use super::cache::RowSegment;
use super::node::{RelayNode, lock};
use super::stream::{RelayedStream, push_row};
use super::upstream::{UpstreamConnection, UpstreamError, UpstreamRequest};

/// Size at which a fetched page ends.
const PAGE_BYTES: usize = 1 << 20;

/// Number of upstream connections per stream that are kept for the next page of their replay. Beyond it, the one that
/// was idle longest is closed.
const MAX_IDLE_CURSORS: usize = 8;
const CURSOR_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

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

/// An upstream connection that replays unfiltered rows.
pub(super) struct ReplayCursor {
    connection: UpstreamConnection,
    /// All rows below this offset have been read.
    pub next: i64,
    /// The stream's count of erasures before the connection was opened.
    erasures: u64,
}

impl ReplayCursor {
    /// Reads rows below `limit` into `page`. Cancel-safe. Once it has reached the limit, the cursor cannot continue.
    async fn read(&mut self, page: &mut EncodedFrameBatch, limit: i64) -> Result<(), UpstreamError> {
        loop {
            self.next = self.connection.progress.skip_empty_offsets(self.next).min(limit);
            if self.next == limit || page.frames.len() >= PAGE_BYTES {
                return Ok(());
            }
            let SubscriberMessage::Row(row) = self.connection.next().await? else { continue };
            let offset = row.offset.unwrap_or_default().cast_signed();
            if (self.next..limit).contains(&offset) {
                push_row(page, &row);
            }
            self.next = self.next.max(offset.saturating_add(1));
        }
    }
}

#[derive(Default)]
struct FetchState {
    /// The last time at which no server was available. The requests that were waiting then fail too.
    failed_at: Option<Instant>,
    /// The offset of the earliest row, and the time at which it was requested.
    earliest: Option<(i64, Instant)>,
}

/// The upstream side of one stream's replays.
#[derive(Default)]
pub(super) struct UpstreamReplays {
    /// Locked during a fetch, so that the waiting requests find its rows in the cache.
    fetching: tokio::sync::Mutex<FetchState>,
    /// Cursors with the time of their last use, oldest first.
    idle: Mutex<Vec<(ReplayCursor, Instant)>>,
}

impl UpstreamReplays {
    /// Keeps `cursor` for the replay that asks for its next row.
    pub(super) fn keep(&self, cursor: ReplayCursor) {
        let mut idle = lock(&self.idle);
        if idle.len() == MAX_IDLE_CURSORS {
            idle.remove(0);
        }
        idle.push((cursor, Instant::now()));
    }

    fn take(&self, next: i64, erasures: u64) -> Option<ReplayCursor> {
        let mut idle = lock(&self.idle);
        idle.retain(|(cursor, _)| cursor.erasures == erasures);
        let at = idle.iter().position(|(cursor, _)| cursor.next == next)?;
        Some(idle.remove(at).0)
    }

    pub(super) fn close_idle(&self) {
        lock(&self.idle).retain(|(_, used_at)| used_at.elapsed() < CURSOR_IDLE_TIMEOUT);
    }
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
        state: &mut FetchState,
        offset: i64,
        (requester, requested): (Option<&Weak<()>>, Instant),
    ) -> Result<ReplayCursor, UpstreamError> {
        if is_gone(requester) || state.failed_at > Some(requested) {
            return Err(UpstreamError::unavailable("no upstream server is available"));
        }
        let opened = self.open_cursor(node, UpstreamRequest::at(Some(offset))).await;
        if matches!(opened, Err(UpstreamError::Unavailable(_))) {
            state.failed_at = Some(Instant::now());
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
        let cached = |offset| node.cache.find(self.served.index, offset);
        // The frontier must be read first, because it moves past offsets only after their rows are cached.
        let is_known =
            |offset| self.frontier() == Some(offset) || cached(offset).is_some_and(|it| it.can_start_at(offset));
        let (requested, timeout) = (Instant::now(), self.group.config.timeout);
        if self.reach(offset, CATCH_UP_WAIT).await.is_ok() && is_known(offset) {
            return Ok(offset);
        }
        let mut state = self.replays.fetching.lock().await;
        let earliest = state.earliest.filter(|(_, at)| offset == 0 && at.elapsed() < EARLIEST_TTL);
        let known = earliest.map_or(offset, |(earliest, _)| earliest);
        if is_known(known) {
            return Ok(known);
        }
        let cursor = self.open_shared_cursor(node, &mut state, offset, (requester.as_ref(), requested)).await?;
        let start = cursor.next;
        if offset == 0 {
            state.earliest = Some((start, Instant::now()));
        }
        if Some(start) < self.frontier() && cached(start).is_none() {
            // The page is fetched now for the requests that wait. If that fails, the replay tries again.
            let _retried = self.fetch_page(node, cursor).await;
        }
        drop(state);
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
        let (cached, requested) = (|| node.cache.find(self.served.index, offset), Instant::now());
        if let Some(segment) = cached() {
            return Ok(segment);
        }
        let mut state = self.replays.fetching.lock().await;
        if let Some(segment) = cached() {
            return Ok(segment);
        }
        let cursor = match self.replays.take(offset, self.erasures.load(SeqCst)) {
            Some(cursor) => cursor,
            None => self.open_shared_cursor(node, &mut state, offset, (requester, requested)).await?,
        };
        self.fetch_page(node, cursor).await
    }

    /// Reads and caches one page. It ends where the cached rows or the live rows begin.
    async fn fetch_page(&self, node: &RelayNode, mut cursor: ReplayCursor) -> Result<RowSegment, UpstreamError> {
        let (index, start, mut page) = (self.served.index, cursor.next, EncodedFrameBatch::default());
        let frontier = self.frontier().unwrap_or(start);
        let limit = node.cache.next_start(index, start + 1).unwrap_or(frontier).min(frontier).max(start);
        let read = tokio::time::timeout(self.group.config.timeout, cursor.read(&mut page, limit)).await;
        let (end, erasures) = (cursor.next, cursor.erasures);
        // A slow server keeps its connection, because another one would have to start again.
        if end < limit && !matches!(read, Ok(Err(_))) {
            self.replays.keep(cursor);
        }
        if end == start {
            let reason = read.ok().and_then(Result::err).map(|error| error.to_string());
            return Err(UpstreamError::Unavailable(reason.unwrap_or_else(|| "no rows have arrived".to_owned())));
        }
        node.process.metrics.relay.fetched_rows_total.fetch_add(page.count() as u64, Relaxed);
        page.frames.shrink_to_fit();
        let segment = RowSegment { start, block: Arc::new(EncodedFrameBatch { end_offset: Some(end), ..page }) };
        node.cache.insert(index, segment.clone(), Instant::now(), || self.erasures.load(SeqCst) == erasures);
        Ok(segment)
    }
}
