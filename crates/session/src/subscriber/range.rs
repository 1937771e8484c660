//! Subscriptions with `since`, `until`, `last` or `snapshot` (docs/reference/protocol.md, "Time ranges" and "Latest
//! values"). The seek thread resolves them to offsets, and they then run as replays.
//!
//! A subscriber whose `until` time lies ahead shares a live feed with others. It leaves the feed before any row of that
//! time is appended, waits for its end offset, and receives the remaining rows by replay.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_journal::PageEncoder as _;
use streamcast_proto::{CompiledFilter, RangeParams, RangeStart, SnapshotSummary, TimeBound, WebSocketCloseReason};
use streamcast_seek::{LatestSnapshot, RangeRequest, ResolvedRange, SeekError, SeekTask, SnapshotPage};
use streamcast_shards::{ConnId, ShardCommand, deflate_page};

use super::{SubscriberPhase, SubscriberSession, refusal_close_reason};
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::message::SessionInboxMessage;

/// Pause before a snapshot is requested again because it is older than a change of keys.
const OUTDATED_SNAPSHOT_PAUSE: Duration = Duration::from_millis(50);

/// A result from the seek thread for one subscriber.
#[derive(Debug)]
pub enum RangeEvent {
    /// The subscriber's parameters were resolved against the given frontier. The last field describes the part of a
    /// snapshot that is sent.
    Resolved(ResolvedRange, i64, Option<SnapshotSummary>),
    /// The `until` time has passed, and the rows before it end at this offset.
    End(i64),
    /// Frames of the snapshot, and the offset of its next row if any remain.
    SnapshotPage(Vec<u8>, Option<i64>),
    /// The subscription cannot be served.
    Failed(SeekError),
}

/// The offset at which a subscriber's rows stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeEnd {
    /// There is no `until` time, or no row has reached it.
    Open,
    /// The rows below this offset are before the `until` time. Later rows may be too, so the end is still unknown.
    AtLeast(i64),
    /// The subscription ends here.
    At(i64),
}

/// State of a subscription with range parameters.
pub(super) struct RangeState {
    params: RangeParams,
    /// The start offset, once it is resolved.
    start: Option<i64>,
    pub(super) until_us: Option<i64>,
    end: RangeEnd,
    pub(super) summary: Option<SnapshotSummary>,
    /// The snapshot and the offset of its next row, until its last page is queued.
    snapshot: Option<(Arc<LatestSnapshot>, i64)>,
    /// Set if the snapshot is only for keys that were added at an offset. Their later rows are in the replay.
    added_keys: Option<(AddedKeys, i64)>,
    task: Option<SeekTask>,
}

/// The filter that selects the keys which a change has added, and its JSON text.
pub(crate) type AddedKeys = (Arc<CompiledFilter>, String);

impl RangeState {
    /// Returns `None` if the subscriber has no range parameters.
    pub(super) fn new(params: RangeParams) -> Option<Box<Self>> {
        let end = RangeEnd::Open;
        let state = || Self {
            params,
            start: None,
            until_us: None,
            end,
            summary: None,
            snapshot: None,
            added_keys: None,
            task: None,
        };
        (!params.is_empty()).then(|| Box::new(state()))
    }

    /// Starts with the latest rows of `keys`, and continues at `offset`.
    pub(super) fn for_added_keys(keys: AddedKeys, offset: i64) -> Option<Box<Self>> {
        let state = Self::new(RangeParams { start: Some(RangeStart::Snapshot), until: None })?;
        Some(Box::new(Self { added_keys: Some((keys, offset)), ..*state }))
    }
}

impl SubscriberSession {
    /// The `since` time in microseconds since the Unix epoch, if it selects rows by event time.
    pub(crate) fn since_us(&self) -> Option<i64> {
        let since_ns = self.selector.predicate.as_ref()?.time_window()?.since_ns?;
        Some(TimeBound::from_nanos(since_ns).resolve(0))
    }

    /// The offset below which the replay must stay. A subscriber that has one is in no feed.
    pub(super) fn replay_limit(&self) -> Option<i64> {
        match self.range.as_ref()?.end {
            RangeEnd::Open => None,
            RangeEnd::AtLeast(offset) | RangeEnd::At(offset) => Some(offset),
        }
    }

    /// The offset of the next snapshot row to queue, while pages of a snapshot remain.
    pub(super) fn snapshot_position(&self) -> Option<i64> {
        Some(self.range.as_ref()?.snapshot.as_ref()?.1)
    }

    /// The offset of the first row of the subscriber's snapshot, while pages of it remain.
    pub(super) fn first_snapshot_offset(&self) -> Option<i64> {
        Some(self.range.as_ref()?.snapshot.as_ref()?.0.rows_from(0).next()?.offset)
    }

    /// Whether the row at `offset` can only be sent as part of the subscriber's snapshot.
    pub(super) fn is_in_snapshot(&self, offset: i64) -> bool {
        self.range.as_ref().and_then(|range| range.summary).is_some_and(|it| offset.unsigned_abs() < it.end_offset)
    }
}

impl PubSubSessionHandler {
    fn range_sender(&self, conn: ConnId) -> impl Fn(RangeEvent) + Send + Sync + use<> {
        let inbox = self.context.inboxes[self.context.shard].clone();
        move |event| inbox.send(ShardCommand::App(SessionInboxMessage::Range { conn, event }), 0)
    }

    /// Starts resolving a subscriber's range or, once this shard has reached the resolved offsets, starts delivery.
    pub(super) fn attach_range(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let send = self.range_sender(id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let (omits_rows, max_replay) = (session.omits_rows(), session.max_replay());
        let (stream, Some(range)) = (&session.stream, &mut session.range) else { return };
        // A snapshot from before an erasure is taken again.
        if let Some(start) = range.start.filter(|at| range.summary.is_none() || !stream.erased.has_erasure_from(*at)) {
            let start = range.added_keys.as_ref().map_or(start, |(_, offset)| *offset);
            return self.join(engine, id, Some(start));
        }
        let Some((journal_id, frontier)) = stream.journal_id.zip(self.hubs[stream.index as usize].frontier) else {
            return self.refuse(engine, id, &WebSocketCloseReason::NotDurable);
        };
        let (added_keys, added_at) = range.added_keys.clone().unzip();
        let (filter, filter_text) = match added_keys {
            Some((filter, text)) => (Some(filter), Some(text)),
            None => (session.selector.predicate.clone(), session.filter.as_deref().map(str::to_owned)),
        };
        let request = RangeRequest {
            params: range.params,
            offset: session.offset.take().map(|offset| session.stream.start_position(offset)),
            filter: filter.filter(|_| omits_rows).map(|filter| filter as _),
            filter_text: filter_text.filter(|_| stream.is_relayed()),
            index: stream.key_index.clone(),
            snapshot_page: SnapshotPage::ALL,
            frontier,
            max_replay: max_replay.filter(|_| self.handover.position(id).is_none()),
        };
        let log = self.context.seek.log(journal_id, &stream.shared);
        range.task = Some(self.context.seek.spawn(async move {
            let resolved = loop {
                match log.resolve(request.clone()).await {
                    // A relay shares a snapshot among requests for a while.
                    Ok(resolved) if Some(resolved.start) < added_at => {
                        tokio::time::sleep(OUTDATED_SNAPSHOT_PAUSE).await
                    }
                    Ok(resolved) => break resolved,
                    Err(error) => return send(RangeEvent::Failed(error)),
                }
            };
            let end_offset = added_at.unwrap_or(resolved.start);
            let summary = resolved.snapshot.as_ref().map(|it| SnapshotSummary {
                rows: (it.row_count() - it.rows_from(end_offset).count()) as u64,
                end_offset: end_offset.unsigned_abs(),
            });
            let pending_us = resolved.until_us.filter(|_| resolved.end.is_none());
            send(RangeEvent::Resolved(resolved, frontier, summary));
            if let Some(until_us) = pending_us {
                send(log.wait_for_end(until_us).await.map_or_else(RangeEvent::Failed, RangeEvent::End));
            }
        }));
    }

    /// Handles a result from the seek thread.
    pub(crate) fn on_range_event(&mut self, engine: &mut PubSubShardEngine, id: ConnId, event: RangeEvent) {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let Some(range) = &mut session.range else { return };
        match event {
            RangeEvent::Resolved(ResolvedRange { snapshot, start, until_us, end }, frontier, summary) => {
                (range.start, range.until_us) = (Some(start), until_us);
                range.end = match (end, until_us) {
                    (Some(end), _) => RangeEnd::At(end),
                    (None, Some(until_us)) if session.stream.shared.last_send_us.load(Relaxed) >= until_us => {
                        RangeEnd::AtLeast(frontier)
                    }
                    (None, _) => RangeEnd::Open,
                };
                range.summary = summary;
                range.snapshot = snapshot.map(|snapshot| (snapshot, 0));
                let hub = &mut self.hubs[session.stream.index as usize];
                hub.next_until_us = hub.next_until_us.into_iter().chain(until_us.filter(|_| end.is_none())).min();
                session.phase = SubscriberPhase::Waiting { end: Some(end.unwrap_or(start)) };
                self.attach(engine, id);
            }
            RangeEvent::End(end) => self.limit_replay(engine, id, RangeEnd::At(end)),
            RangeEvent::SnapshotPage(frames, next) => {
                let SubscriberPhase::Replay(replay) = &mut session.phase else { return };
                replay.reading = None;
                range.snapshot = range.snapshot.take().map(|(snapshot, _)| snapshot).zip(next);
                if next.is_some() {
                    session.last_replay_at = Some(std::time::Instant::now());
                }
                engine.set_unsent_limit(id, next.is_some());
                engine.queue_page(id, frames);
                self.next_page(engine, id);
            }
            RangeEvent::Failed(error) => {
                let reason = match error {
                    SeekError::Refused(refusal) => refusal_close_reason(refusal),
                    SeekError::Busy => WebSocketCloseReason::SnapshotInterrupted,
                    SeekError::Stopping => WebSocketCloseReason::StreamStopping,
                    SeekError::Read(_) if session.stream.is_relayed() => WebSocketCloseReason::UpstreamUnavailable,
                    SeekError::Read(detail) => {
                        tracing::error!(detail, stream = session.stream.name, "replay read failed");
                        WebSocketCloseReason::InternalError
                    }
                    refused => WebSocketCloseReason::BadRequest { detail: refused.to_string() },
                };
                match session.phase {
                    SubscriberPhase::Waiting { .. } => self.refuse(engine, id, &reason),
                    _ => self.close(engine, id, &reason),
                }
            }
        }
    }

    /// Takes the subscribers whose `until` time has been reached out of their feeds. Must be called before the
    /// stream's frontier advances.
    #[inline]
    pub(crate) fn stop_feeds_at_until(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        let hub = &mut self.hubs[stream as usize];
        let Some(next_until_us) = hub.next_until_us else { return };
        // The writer stores the timestamp before it dispatches the rows, so none that this shard has seen is later.
        let last_us = hub.stream.shared.last_send_us.load(Relaxed);
        let Some(frontier) = hub.frontier.filter(|_| last_us >= next_until_us) else { return };
        let pending = hub.subscribers.iter().filter_map(|&id| match engine.session(id) {
            Some(ConnectionSession::Subscriber(session)) => {
                Some((id, session.range.as_ref().filter(|range| range.end == RangeEnd::Open)?.until_us?))
            }
            _ => None,
        });
        let (reached, later): (Vec<_>, Vec<_>) = pending.partition(|(_, until_us)| *until_us <= last_us);
        hub.next_until_us = later.into_iter().map(|(_, until_us)| until_us).min();
        for (id, _) in reached {
            self.limit_replay(engine, id, RangeEnd::AtLeast(frontier));
        }
    }

    /// Continues a subscription by replay, up to `end`.
    fn limit_replay(&mut self, engine: &mut PubSubShardEngine, id: ConnId, end: RangeEnd) {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let Some(range) = &mut session.range else { return };
        if std::mem::replace(&mut range.end, end) == RangeEnd::Open {
            self.demote(engine, id, None);
        }
        self.next_page(engine, id);
    }

    /// Extends a replay to its limit, and returns whether it has got there. If the limit is the subscription's end,
    /// closes the connection once no row is left that an erasure could withdraw.
    pub(super) fn is_at_replay_limit(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return false };
        let Some(limit) = session.replay_limit() else { return false };
        let is_final = session.range.as_ref().is_some_and(|range| range.end == RangeEnd::At(limit));
        let SubscriberPhase::Replay(replay) = &mut session.phase else { return false };
        replay.until = limit;
        let is_reached = replay.next >= limit;
        if is_reached && is_final && !engine.await_unsent_rows(id) {
            self.close(engine, id, &WebSocketCloseReason::UntilReached);
        }
        is_reached
    }

    /// Has the snapshot thread encode the next page of the subscriber's snapshot. A snapshot is not conflated, so that the
    /// number of rows in the greeting holds.
    pub(super) fn request_snapshot_page(
        &self,
        session: &mut SubscriberSession,
        id: ConnId,
        max_bytes: usize,
        deflates: bool,
    ) {
        let Some(range) = &mut session.range else { return };
        let Some((snapshot, from)) = range.snapshot.clone() else { return };
        let (send, mut writer) = (self.range_sender(id), session.selector.output.writer());
        let end = range.added_keys.as_ref().map_or(i64::MAX, |(_, offset)| *offset);
        range.task = Some(self.context.seek.spawn_snapshot_work(async move {
            let mut rows = snapshot.rows_from(from).take_while(|row| row.offset < end).enumerate();
            let next = rows.find(|(at, row)| !writer.push(*row, if *at == 0 { usize::MAX } else { max_bytes }));
            let next = next.map(|(_, row)| row.offset);
            send(match writer.finish() {
                Ok(frames) => RangeEvent::SnapshotPage(if deflates { deflate_page(&frames) } else { frames }, next),
                Err(error) => RangeEvent::Failed(SeekError::Read(error.to_string())),
            });
        }));
    }

    /// Closes a subscriber whose snapshot may have erased rows that are not sent yet. Their keys' previous rows could
    /// not be sent in offset order.
    pub(super) fn interrupt_snapshot(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        engine.retract_pages(id, |_| true);
        self.close(engine, id, &WebSocketCloseReason::SnapshotInterrupted);
    }
}
