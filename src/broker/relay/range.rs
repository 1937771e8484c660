//! `since`, `until`, `last` and `snapshot=latest` on a relay. The upstream server resolves them, because only the
//! origin has the whole log.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_client::SubscriberMessage;
use streamcast_journal::StoredRow;
use streamcast_proto::{DecodedCloseReason, InvalidRange, RangeParams, RangeStart, TimeBound};
use streamcast_seek::{
    LatestSnapshot, RangeRequest, RangeResolver, ResolvedRange, SeekError, SeekFuture, SnapshotBuilder, SnapshotPage,
};
use streamcast_sys::{MemoryConsumer, now_us};

use super::node::RelayNode;
use super::replay::{RelayReader, offset_parameter, replay_refusal};
use super::stream::RelayedStream;
use super::upstream::{UpstreamError, UpstreamRequest};

/// Minimum interval between two fetches of a stream's snapshot. The requests in between share the second.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(250);

/// Limit on the memory of all snapshots. The memory budget may be lower.
const MAX_SNAPSHOT_BYTES: u64 = 1 << 30;

type SnapshotResult = Result<Arc<LatestSnapshot>, SeekError>;

/// The start time and result of the last fetch of a stream's snapshot. It is locked during a fetch.
#[derive(Default)]
pub(super) struct SharedSnapshot(tokio::sync::Mutex<Option<(Instant, SnapshotResult)>>);

impl SharedSnapshot {
    pub(super) fn release_expired(&self) {
        if let Ok(mut last) = self.0.try_lock() {
            last.take_if(|(started, _)| started.elapsed() >= SNAPSHOT_INTERVAL);
        }
    }
}

impl From<UpstreamError> for SeekError {
    fn from(error: UpstreamError) -> Self {
        if let UpstreamError::Closed(close) = &error
            && let DecodedCloseReason::BadRequest(detail) = &close.kind
        {
            return Self::Rejected(detail.clone());
        }
        replay_refusal(&error).map_or_else(|| Self::Read(error.to_string()), Self::Refused)
    }
}

impl RangeResolver for RelayReader {
    fn resolve(&self, stream: u32, request: RangeRequest) -> SeekFuture<'_, ResolvedRange> {
        Box::pin(async move { self.stream(stream)?.resolve_range(&self.0, request).await })
    }

    fn end_before(&self, stream: u32, until_us: i64) -> SeekFuture<'_, i64> {
        Box::pin(async move { self.stream(stream)?.end_before(&self.0, until_us).await })
    }
}

impl RelayReader {
    fn stream(&self, index: u32) -> Result<Arc<RelayedStream>, UpstreamError> {
        self.0.stream(index).ok_or_else(|| UpstreamError::unavailable("the stream has stopped"))
    }
}

impl RelayedStream {
    async fn resolve_range(&self, node: &RelayNode, request: RangeRequest) -> Result<ResolvedRange, SeekError> {
        let RangeRequest { params, offset, filter, filter_text, frontier, .. } = request;
        if params.start == Some(RangeStart::Snapshot) {
            let mut snapshot = self.latest(node).await?;
            if let Some(filter) = filter {
                snapshot = snapshot.filtered(&*filter, SnapshotPage::ALL).await;
                check_snapshot_memory(node)?;
            }
            return Ok(ResolvedRange { start: snapshot.end(), snapshot: Some(snapshot), until_us: None, end: None });
        }
        let now_us = now_us();
        let until_us = params.until.map(|until| until.resolve(now_us));
        let reached_us =
            until_us.filter(|until_us| *until_us <= now_us.max(self.served.shared.last_send_us.load(Relaxed)));
        let end = match reached_us {
            Some(until_us) => Some(self.end_before(node, until_us).await?),
            None => None,
        };
        let start = match params.start {
            Some(RangeStart::Since(since)) => Some(RangeStart::Since(since.pinned(since.resolve(now_us)))),
            other => other,
        };
        let start = match (start, offset) {
            (None, None) if end.is_some() => return Err(InvalidRange::NoStart.into()),
            (None, None) | (Some(RangeStart::Last(0)), _) => end.unwrap_or(frontier),
            (start, offset) => {
                let offset = offset.map(|offset| offset_parameter(offset, frontier)).transpose();
                // The filter affects only the start of `last`.
                let filter = filter_text.as_deref().filter(|_| matches!(start, Some(RangeStart::Last(_))));
                let range = RangeParams { start, until: params.until.map(|until| until.pinned(until.resolve(now_us))) };
                let request = UpstreamRequest { offset: offset.map_err(SeekError::Refused)?, range, filter };
                self.find_start(node, request).await?
            }
        };
        Ok(ResolvedRange { snapshot: None, start, until_us, end: end.map(|end| end.max(start)) })
    }

    async fn find_start(&self, node: &RelayNode, request: UpstreamRequest<'_>) -> Result<i64, UpstreamError> {
        let _permit = node.lookups.acquire().await;
        let cursor = self.open_cursor(node, request).await?;
        let start = cursor.next;
        // The server applies `max_replay` to the range, and might refuse another connection that starts at its offset.
        if request.filter.is_none()
            && (self.served.event_time.is_none() || request.range.since().or(request.range.until).is_none())
            && Some(start) < self.frontier()
            && node.cache.find(self.served.index, start).is_none()
        {
            self.replays.cursors.keep(cursor, None, &node.idle_cursors);
        }
        Ok(start)
    }

    /// Returns the offset at which an upstream subscription with this `until` time ends, once the frontier is there.
    async fn end_before(&self, node: &RelayNode, until_us: i64) -> Result<i64, SeekError> {
        let permit = node.lookups.acquire().await;
        let range = RangeParams { start: Some(RangeStart::Last(0)), until: Some(TimeBound::At(until_us)) };
        let mut connection = self.fetch(node, UpstreamRequest { range, ..UpstreamRequest::default() }).await?;
        drop(permit);
        let mut end = connection.replay_start()?;
        // Rows arrive only if the server's clock is behind this one.
        loop {
            match connection.next().await {
                Ok(SubscriberMessage::Row(row)) => end = row.offset.unwrap_or_default().cast_signed().saturating_add(1),
                Ok(SubscriberMessage::Progress(_)) => {}
                Err(UpstreamError::Closed(close)) if matches!(close.kind, DecodedCloseReason::GoingAway(_)) => break,
                Err(error) => return Err(error.into()),
            }
        }
        self.reach(end, self.group.max_silence()).await?;
        Ok(end)
    }

    /// Returns a snapshot that was fetched after this call. An earlier one may be outdated even without new rows,
    /// because the stream's key can change.
    async fn latest(&self, node: &RelayNode) -> SnapshotResult {
        let requested = Instant::now();
        let mut last = self.snapshot.0.lock().await;
        if let Some((started, result)) = &*last {
            if *started >= requested {
                return result.clone();
            }
            tokio::time::sleep_until((*started + SNAPSHOT_INTERVAL).into()).await;
        }
        // Free the outdated snapshot's memory first.
        *last = None;
        let started = Instant::now();
        let result = self.fetch_snapshot(node).await;
        last.insert((started, result)).1.clone()
    }

    async fn fetch_snapshot(&self, node: &RelayNode) -> SnapshotResult {
        let range = RangeParams { start: Some(RangeStart::Snapshot), until: None };
        let mut connection = self.fetch(node, UpstreamRequest { range, ..UpstreamRequest::default() }).await?;
        let summary = connection.greeting().snapshot;
        let summary = summary.ok_or_else(|| UpstreamError::unavailable("the greeting has no snapshot"))?;
        let (mut snapshot, mut rows) = (SnapshotBuilder::new(&node.snapshot_bytes), 0);
        while rows < summary.rows {
            let SubscriberMessage::Row(row) = connection.next().await? else { continue };
            let (offset, ts_us) = (row.offset.unwrap_or_default().cast_signed(), row.ts.unwrap_or_default());
            snapshot.push(StoredRow { offset, ts_us, json: row.json().as_bytes() });
            check_snapshot_memory(node)?;
            rows += 1;
        }
        node.process.metrics.relay.fetched_rows_total.fetch_add(rows, Relaxed);
        Ok(snapshot.finish(summary.end_offset.cast_signed()))
    }
}

fn check_snapshot_memory(node: &RelayNode) -> Result<(), SeekError> {
    if node.charge_snapshots(MAX_SNAPSHOT_BYTES) {
        return Ok(());
    }
    node.process.memory.count_refusals(MemoryConsumer::LatestValues, 1);
    Err(SeekError::Busy)
}
