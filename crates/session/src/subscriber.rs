//! Subscriber sessions: attach, replay, live delivery, and fallback to replay when too slow
//! (docs/reference/protocol.md, "Replay" and "Backpressure").

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::ReplayFilter;
use streamcast_proto::{
    BorrowedGreetingFrame, CompiledFilter, ConflationKey, ConflationQueryParams, ControlMessage, OffsetQueryParam,
    ParsedRowFilter, RangeStart, ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest, RequestTarget,
    RowProjection, Schema, WebSocketCloseReason, WireFormat,
};
use streamcast_shards::{ConnId, LaggingSubscriber, MemoryUsageGuard, ShardCommand};
use streamcast_sys::{WebSocketCloseCause, now_us};

use self::notices::NoticeState;
use self::range::RangeState;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::conflation::{ConflatingRowFilter, ConflationSpec};
use crate::feed_budget::PrincipalWork;
use crate::greeting::EncodedGreeting;
use crate::hub::{ShardSubscriptionStatus, StreamFanoutHub, SubscriptionFilterSpec};
use crate::message::SessionInboxMessage;
use crate::output::{RowOutput, first_offset};
use crate::stream_table::{ServedStream, load_end_offset};

mod handover;
mod load;
mod notices;
pub(crate) mod range;
mod replay;

/// A replay larger than this, a default socket buffer, runs with `TCP_NOTSENT_LOWAT`. A slow reader's pong would
/// otherwise be stuck behind megabytes of rows.
const LONG_REPLAY_BYTES: i64 = 4 << 20;

/// If a stream's `max_backlog` setting is at most this many frames, a replaying subscriber that exceeds it can be
/// dropped: when its socket has stalled, or within [`STRICT_REPLAY_PERIOD`] of its request. With a larger setting, the
/// subscriber just keeps replaying.
const STRICT_BACKLOG_FRAMES: u32 = 256;
const STRICT_REPLAY_PERIOD: Duration = Duration::from_secs(1);

/// Time after a multi-page replay during which a subscriber still counts as replaying. Its socket may hold megabytes of
/// the replay, and live frames queue up behind them.
const REPLAY_DRAIN_PERIOD: Duration = Duration::from_secs(30);

/// A subscriber counts as stalled once its socket is full and has transmitted nothing for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// State of a connection that receives rows.
pub struct SubscriberSession {
    stream: Arc<ServedStream>,
    /// The subscriber's row filter as text, which the broker echoes in the greeting (its first message).
    filter: Option<Box<str>>,
    conflate: Option<ConflationQueryParams>,
    selector: SubscriptionFilterSpec,
    offset: Option<OffsetQueryParam>,
    range: Option<Box<RangeState>>,
    heartbeat_s: Option<u8>,
    wants_progress: bool,
    notices: NoticeState,
    /// Set if the subscriber is a channel whose keys have changed, until that is acknowledged. Holds the new filter.
    changed_filter: Option<String>,
    is_channel: bool,
    /// Mean size of the rows in the last replay page.
    pub(super) replayed_row_bytes: Option<f64>,
    /// Whether the subscriber asked only for new rows, with or without a snapshot.
    pub(super) skips_backfills: bool,
    phase: SubscriberPhase,
    counted: bool,
    /// Whether the subscriber was dropped and already counted as closed. The connection may stay open for a minute to
    /// drain its final frames.
    pub(super) is_dropped: bool,
    /// Last time at which this subscriber was in a replay longer than one page. Lag shortly afterwards may be excused,
    /// since the replay can still fill its socket.
    last_replay_at: Option<Instant>,
}

enum SubscriberPhase {
    /// Waiting until this shard has received the stream's rows up to `end`, the end offset when the subscriber
    /// connected. The client may already know of those rows through another shard.
    Waiting { end: Option<i64> },
    /// A replay reader thread is determining the offset at which the subscriber's replay starts. Dropping the handle
    /// cancels the request.
    Resolving { _request: Arc<()> },
    /// The subscriber is catching up on stored rows, which reader threads fetch page by page.
    Replay(ReplayCursor),
    /// The subscriber receives new rows as they arrive, from a feed shared with other subscribers.
    Live,
}

struct ReplayCursor {
    /// Offset of the next row to read for this replay.
    next: i64,
    /// Exclusive end offset of the replay.
    until: i64,
    /// Whether the subscriber has already joined a live feed, which buffers the rows from offset `until` on until the
    /// replay ends.
    attached: bool,
    /// Set while a reader thread fetches a page of this replay: the page's memory reservation, and a handle whose drop
    /// cancels the read.
    reading: Option<(MemoryUsageGuard, Arc<()>)>,
    /// If set, the replay page that is being read is discarded on arrival, and the replay restarts from this offset.
    restart_from: Option<i64>,
    /// Lowest row offset that was erased while a replay page was being read. The page may still contain that row, so it
    /// is truncated there.
    erased: i64,
    /// Offset at which the next page must end. An Arrow page cannot be truncated at an erased row, so it is read again
    /// up to that row.
    page_until: Option<i64>,
    /// Whether replay pages are read uncompressed, so that a page can be truncated at a row that was erased while it
    /// was being read.
    uncompressed: bool,
    /// Whether this permessage-deflate subscriber had already received almost all its output when the last replay page
    /// was ready. If so, its network link is not the bottleneck, and compressing pages gains little.
    peer_is_waiting: bool,
    /// The subscriber's lag in rows when its switch from replay to live delivery was last postponed to keep its rows
    /// compressed. Unless its network link is the bottleneck, the switch is postponed again only if the lag has shrunk.
    previous_lag: i64,
    /// Time at which the client requested the replay; `None` for a fallback from a live feed.
    requested_at: Option<Instant>,
}

impl ReplayCursor {
    fn new(next: i64, until: i64) -> Self {
        Self {
            next,
            until,
            attached: false,
            reading: None,
            restart_from: None,
            erased: i64::MAX,
            page_until: None,
            uncompressed: false,
            peer_is_waiting: false,
            previous_lag: i64::MAX,
            requested_at: None,
        }
    }
}

impl SubscriberSession {
    pub(super) fn stream(&self) -> &ServedStream {
        &self.stream
    }

    /// The subscriber's `where` filter as JSON text.
    pub(super) fn filter_text(&self) -> Option<&str> {
        self.filter.as_deref()
    }

    /// Close reason for dropping this subscriber as too slow.
    pub(super) fn too_slow(&self) -> WebSocketCloseReason {
        WebSocketCloseReason::TooSlow { backlog: u64::from(self.stream.settings.max_backlog_frames) }
    }

    /// Returns the offset of the next row to replay to this subscriber, or `None` if it is not replaying.
    pub(super) fn replay_offset(&self) -> Option<i64> {
        if let SubscriberPhase::Replay(replay) = &self.phase { Some(replay.next) } else { None }
    }

    /// Whether the subscriber requested conflation: only the latest row per key in each interval.
    pub(super) fn conflates(&self) -> bool {
        self.conflate.is_some()
    }

    /// Whether delivery has started, and the stream has not stopped.
    pub(super) fn is_attached(&self) -> bool {
        self.counted
    }

    /// Removes the subscriber from the stream's count, so that stopping the stream need not wait for the peer to close.
    pub(super) fn detach_from_stream(&mut self) {
        if std::mem::take(&mut self.counted) {
            self.stream.shared.subscribers.fetch_sub(1, Relaxed);
        }
    }

    /// Whether the subscriber is behind because of a current or recent replay, in which case it is not dropped as too
    /// slow.
    fn is_catching_up(&self, is_stalled: bool) -> bool {
        let is_strict = self.stream.settings.max_backlog_frames <= STRICT_BACKLOG_FRAMES;
        match &self.phase {
            SubscriberPhase::Replay(replay) => {
                !is_strict || !is_stalled && replay.requested_at.is_none_or(|at| at.elapsed() > STRICT_REPLAY_PERIOD)
            }
            _ => !is_strict && self.last_replay_at.is_some_and(|at| at.elapsed() < REPLAY_DRAIN_PERIOD),
        }
    }

    /// A channel has no limit, like a read over HTTP.
    fn max_replay(&self) -> Option<u64> {
        self.stream.settings.max_replay.filter(|_| !self.is_channel)
    }

    /// Whether the subscriber has a `where` filter, or selects rows by event time.
    fn omits_rows(&self) -> bool {
        self.filter.is_some() || self.selector.predicate.as_ref().is_some_and(|it| it.time_window().is_some())
    }

    fn row_filter(&self) -> Option<ReplayFilter> {
        // A feed that differs only in its output has a predicate that matches every row.
        let predicate = self.selector.predicate.clone().filter(|_| self.omits_rows() || self.conflates())?;
        Some(match self.selector.conflation.clone() {
            Some(conflation) => Arc::new(ConflatingRowFilter(predicate, conflation)),
            None => predicate,
        })
    }
}

impl PubSubSessionHandler {
    pub(super) fn begin_subscriber(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        stream: Arc<ServedStream>,
        mut target: RequestTarget,
    ) -> Result<(), WebSocketCloseReason> {
        let has_start = target.offset.is_some() || !matches!(target.range.start, None | Some(RangeStart::Snapshot));
        let skips_backfills = target.skips_backfills || !(has_start || target.progress);
        let (is_channel, change) = (self.channels.contains(id), self.channels.take_applied_change(id));
        let mut notices = NoticeState::new(target.notices);
        if let Some(position) = self.handover.position(id) {
            position.apply_to(&mut target);
            notices.awaits_replay_end &= change.as_ref().is_some_and(|change| change.awaits_replay_end);
        }
        if target.notices.erasure && stream.is_relayed() {
            let detail = "a relay has no erasure notices; subscribe to the origin".to_owned();
            return Err(WebSocketCloseReason::BadRequest { detail });
        }
        let RequestTarget { offset, mut range, filter, conflate, columns, format, heartbeat_s, progress, .. } = target;
        let mut selector = feed_selector(
            &mut self.hubs[stream.index as usize],
            filter.as_ref(),
            conflate.as_ref(),
            columns.as_deref(),
            format,
            self.feed_budget.principal(self.grants.principal(id)),
        )?;
        let window = range.bind(stream.event_time.as_ref(), offset.is_some(), now_us());
        if let Some(window) = window.map_err(|error| WebSocketCloseReason::BadRequest { detail: error.to_string() })? {
            let predicate = selector.predicate.take().map_or_else(CompiledFilter::match_all, Arc::unwrap_or_clone);
            selector.predicate = Some(Arc::new(predicate.within(window)));
        }
        if let Some(view) = self.grants.console_view(id) {
            view.apply_to(&mut selector)?;
        }
        if (offset.is_some() || !range.is_empty()) && !stream.durable() {
            return Err(WebSocketCloseReason::NotDurable);
        }
        // An upstream server would refuse the empty list of such a filter.
        if is_channel && selector.predicate.as_ref().is_some_and(|it| it.matches_nothing()) {
            range.start = range.start.map(|it| if let RangeStart::Last(_) = it { RangeStart::Last(0) } else { it });
        }
        let (changed_filter, added_keys) = change.map(|change| (change.filter, change.added_keys)).unzip();
        let range = match added_keys.flatten().zip(self.handover.position(id).and_then(|it| it.next_offset)) {
            Some((keys, offset)) => RangeState::for_added_keys(keys, offset),
            None => RangeState::new(range),
        };
        if let Some(key) = self.quotas.account(id).and_then(|_| selector.key()) {
            self.quotas.acquire_feed(id, (stream.index, key))?;
        }
        if filter.is_some() || columns.is_some() {
            let (reservation, share) = self.filter_budget.reserve(
                filter.as_ref(),
                &selector,
                self.hubs[stream.index as usize].reusable_reservation(&selector),
                self.quotas.account(id),
            )?;
            selector.reservation = Some(reservation);
            self.quotas.hold_filter_share(id, share);
        }
        let filter = filter.map(|filter| filter.text().into());
        let index = stream.index;
        if let Some(session) = engine.session(id) {
            let phase = SubscriberPhase::Waiting { end: load_end_offset(&stream.shared.end_offset) };
            let subscriber = SubscriberSession {
                stream,
                filter,
                conflate,
                selector,
                offset,
                range,
                notices,
                changed_filter,
                is_channel,
                replayed_row_bytes: None,
                heartbeat_s,
                wants_progress: progress,
                skips_backfills,
                phase,
                counted: false,
                is_dropped: false,
                last_replay_at: None,
            };
            *session = ConnectionSession::Subscriber(Box::new(subscriber));
            self.hubs[index as usize].subscribers.insert(id);
            self.progress_subscribers.extend(progress.then_some(id));
            self.position_subscribers.extend(notices.requested.position.then_some(id));
        }
        if self.hubs[index as usize].interest == ShardSubscriptionStatus::On {
            self.attach(engine, id);
        } else {
            self.hubs[index as usize].waiting.push(id);
            self.request_blocks(engine, index);
        }
        Ok(())
    }

    /// Starts delivery to a new subscriber: joins it to the live feed or, if it requested a replay, first resolves the
    /// start offset. The shard must already be receiving the stream's new rows.
    pub(super) fn attach(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let stream = Arc::clone(&session.stream);
        let hub = &mut self.hubs[stream.index as usize];
        if matches!(session.phase, SubscriberPhase::Waiting { end } if end > hub.frontier) {
            return hub.waiting.push(id);
        }
        if session.range.is_some() {
            return self.attach_range(engine, id);
        }
        if let Some(position) = self.handover.position(id) {
            return self.join(engine, id, position.next_offset);
        }
        let Some(offset) = session.offset.take() else { return self.join(engine, id, None) };
        let (Some(journal_id), Some(frontier)) = (stream.journal_id, hub.frontier) else {
            return self.close(engine, id, &WebSocketCloseReason::NotDurable);
        };
        let offset = stream.start_position(offset);
        let skipped = match offset {
            ReplayStartPosition::At(start) if session.skips_backfills => stream.shared.backfills.count_from(start),
            _ => 0,
        };
        let max_replay = session.max_replay().map(|rows| rows.saturating_add(skipped));
        let request = ReplayStartRequest { offset, frontier, max_replay };
        let inbox = self.context.inboxes[self.context.shard].clone();
        let reply =
            move |resolution| inbox.send(ShardCommand::App(SessionInboxMessage::Resolved { conn: id, resolution }), 0);
        session.phase =
            SubscriberPhase::Resolving { _request: self.context.readers.resolve(journal_id, request, Box::new(reply)) };
    }

    /// Retries attaching the waiting subscribers after the frontier has been set or advanced.
    pub(super) fn attach_waiting(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        let hub = &mut self.hubs[stream as usize];
        if hub.interest == ShardSubscriptionStatus::On && !hub.waiting.is_empty() {
            for id in std::mem::take(&mut hub.waiting) {
                self.attach(engine, id);
            }
        }
    }

    /// Handles the resolved start offset of a replay, or its refusal.
    pub(super) fn on_resolved(&mut self, engine: &mut PubSubShardEngine, id: ConnId, resolution: ReplayDecision) {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        match resolution {
            ReplayDecision::Serve { start } => self.join(engine, id, Some(start)),
            // The leader may have the rows, and gets the client's next attempt.
            _ if session.stream.is_replica => self.refuse(engine, id, &WebSocketCloseReason::LeaderUnavailable),
            ReplayDecision::Refuse(refusal) => self.refuse(engine, id, &refusal_close_reason(refusal)),
            ReplayDecision::Failed(detail) if session.stream.is_relayed() => {
                tracing::debug!(detail, "cannot start a replay upstream");
                self.refuse(engine, id, &WebSocketCloseReason::UpstreamUnavailable);
            }
            ReplayDecision::Failed(detail) => {
                tracing::error!(detail, "replay read failed");
                self.close(engine, id, &WebSocketCloseReason::InternalError);
            }
        }
    }

    /// Starts delivery to a subscriber and sends its greeting (docs/reference/protocol.md, "Greeting"). It joins its
    /// live feed and reads the stream's end offset in one step, so that no row is missed or sent twice.
    fn join(&mut self, engine: &mut PubSubShardEngine, id: ConnId, start: Option<i64>) {
        self.flush_conflated_for(engine, id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        if let Some(fitting) = session.stream.first_offset_fitting.filter(|_| session.selector.output.is_arrow())
            && session.first_snapshot_offset().or(start).is_some_and(|first| first < fitting)
        {
            let detail = format!("rows below offset {fitting} may not fit the current Arrow schema; use JSON");
            return self.refuse(engine, id, &WebSocketCloseReason::BadRequest { detail });
        }
        let frontier = self.hubs[session.stream.index as usize].frontier;
        let limit = session.replay_limit();
        let replay = start.zip(limit.or(frontier));
        // Clients may wait for the row just before the end offset in the greeting. So exclude trailing holes, where no
        // row will arrive: erased rows, or an offset gap at the end of a retired stream.
        let shared = &session.stream.shared;
        let gap_end = session.stream.retired.is_none().then(|| shared.gap_end.load(Relaxed));
        let reported_end = |end: i64| match start {
            Some(start) if gap_end != Some(end) => shared.rows_end(end).max(start),
            _ => end,
        };
        let projection = session.selector.output.projection();
        let schema = projection.map_or(session.stream.schema.as_ref(), RowProjection::schema);
        let greeting = BorrowedGreetingFrame {
            schema: schema.map(Schema::shared_canonical),
            columns: projection,
            end_offset: frontier.map(reported_end),
            replay: replay.map(|(start, end)| (start, reported_end(end))),
            filter: session.filter.as_deref(),
            conflate: session.conflate.as_ref().map(|conflate| (conflate.columns.as_slice(), conflate.every_ms)),
            since_us: session.since_us(),
            until_us: session.range.as_ref().and_then(|range| range.until_us),
            snapshot: session.range.as_ref().and_then(|range| range.summary),
            format: if session.selector.output.is_arrow() { WireFormat::Arrow } else { WireFormat::Json },
            heartbeat_s: session.heartbeat_s,
            notices: session.notices.requested,
            ..session.stream.greeting()
        };
        let replay_end = greeting.replay.map(|(_, end)| end).or(greeting.end_offset);
        let snapshot_rows = greeting.snapshot.map_or(0, |snapshot| snapshot.rows);
        let (greeting, is_resumed) = (EncodedGreeting::new(&greeting), self.handover.finish_resuming(id));
        session.stream.shared.subscribers.fetch_add(1, Relaxed);
        session.counted = true;
        session.notices.begin(start.or(frontier), replay_end);
        let offset = start.map(i64::unsigned_abs);
        let changed =
            session.changed_filter.take().map(|filter| ControlMessage::Changed { offset, filter, snapshot_rows });
        let empty = replay.is_none_or(|(start, frontier)| start >= frontier)
            && limit.is_none()
            && session.snapshot_position().is_none();
        session.phase = match replay {
            Some((next, until)) if !empty => SubscriberPhase::Replay(ReplayCursor {
                attached: limit.is_none(),
                requested_at: (!is_resumed).then(Instant::now),
                ..ReplayCursor::new(next, until)
            }),
            _ => SubscriberPhase::Live,
        };
        let (selector, index, wants_progress) =
            (session.selector.clone(), session.stream.index, session.wants_progress);
        // A relay replays rows from before its subscription too, so it needs their backfills.
        let earlier = (wants_progress && replay.is_none()).then(|| session.stream.shared.backfills.all());
        greeting.queue(engine, id, is_resumed);
        if let Some(changed) = changed {
            engine.queue(id, changed.frame());
        }
        if empty {
            self.mark_replay_end(engine, id);
        }
        for backfill in earlier.into_iter().flatten() {
            self.send_progress(engine, id, Some(backfill));
        }
        if wants_progress {
            self.send_progress(engine, id, None);
        }
        let hub = &mut self.hubs[index as usize];
        if limit.is_none() {
            let feed = hub.feed(engine, &selector);
            engine.subscribe(id, feed, !empty);
        }
        if !empty {
            hub.replaying.insert(id);
            self.next_page(engine, id);
        }
    }

    /// Switches a lagging subscriber to replay, or drops it (docs/reference/protocol.md, "Backpressure").
    pub(super) fn on_subscriber_lagging(&mut self, engine: &mut PubSubShardEngine, lagging: LaggingSubscriber) {
        let id = lagging.conn;
        let stuck = engine.is_stalled(id, STALL_TIMEOUT);
        // A lagging subscriber whose socket is writable is not at fault: the shard is the slow side. On a durable
        // stream, switch it to replay instead of dropping it.
        let is_writable = engine.sendable_bytes(id).is_some();
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let settings = &session.stream.settings;
        // The socket of a channel may be full of another subscription's rows.
        let replays = settings.replay_when_slow || session.is_channel;
        if session.stream.durable() && (replays || session.is_catching_up(stuck) || is_writable) {
            self.demote(engine, id, None);
        } else {
            let reason = session.too_slow();
            if !std::mem::replace(&mut session.is_dropped, true) {
                self.count_closed(WebSocketCloseCause::TooSlow);
                self.log_slow_subscriber(engine, id);
            }
            engine.drop_lagging(lagging, reason.code(), &reason.reason());
        }
    }

    /// Ensures that erased rows are not sent. Subscribers with unsent rows at or before an `erased` offset continue by
    /// replay, which omits them. `erased` must be sorted.
    pub(super) fn retract_erased(&mut self, engine: &mut PubSubShardEngine, stream: u32, erased: &[i64]) {
        self.send_conflated(engine, stream);
        let first_from = |offset: i64| erased.get(erased.partition_point(|erased| *erased < offset)).copied();
        let is_before = |frame: &[u8]| first_offset(frame).is_some_and(|offset| first_from(offset).is_some());
        // A replay page that is still being read may contain erased rows, so record the first erased offset that it
        // could include.
        let subscribers: Vec<ConnId> = self.hubs[stream as usize].subscribers.iter().copied().collect();
        for &id in &subscribers {
            if let Some(ConnectionSession::Subscriber(session)) = engine.session(id)
                && let SubscriberPhase::Replay(replay) = &mut session.phase
                && replay.reading.is_some()
                && let Some(first) = first_from(replay.next)
            {
                replay.erased = replay.erased.min(first);
            }
        }
        let hub = &self.hubs[stream as usize];
        hub.feeds().for_each(|feed| engine.withdraw_from_ring(feed, is_before));
        let waiting: Vec<ConnId> =
            hub.feeds().flat_map(|feed| engine.subscribers_with_unsent(feed, is_before)).collect();
        for id in waiting {
            self.demote(engine, id, None);
        }
        for id in subscribers {
            // Discard the rows still queued for a subscriber that was dropped as too slow. It resumes from an earlier
            // offset when it reconnects.
            engine.retract_final_frames(id);
            if engine.is_closing(id) {
                continue;
            }
            // Replay pages that are queued but unsent may also contain erased rows, so withdraw them too.
            let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { continue };
            if matches!(session.phase, SubscriberPhase::Replay(_))
                && session.snapshot_position().and_then(first_from).is_some()
            {
                self.interrupt_snapshot(engine, id);
                continue;
            }
            // The subscriber's queued replay pages contain only offsets below `read_to`, so erasures at higher offsets
            // do not affect them.
            let read_to = match &session.phase {
                SubscriberPhase::Replay(replay) => replay.next,
                _ => i64::MAX,
            };
            let is_queued = |page: &[u8]| first_offset(page).and_then(first_from).is_some_and(|first| first < read_to);
            let Some(from) = engine.retract_pages(id, is_queued).and_then(|page| first_offset(&page)) else {
                continue;
            };
            match engine.session(id) {
                Some(ConnectionSession::Subscriber(session)) if session.is_in_snapshot(from) => {
                    self.interrupt_snapshot(engine, id);
                }
                Some(ConnectionSession::Subscriber(session)) if matches!(session.phase, SubscriberPhase::Replay(_)) => {
                    if let SubscriberPhase::Replay(replay) = &mut session.phase {
                        if replay.reading.is_some() {
                            replay.restart_from = Some(from);
                        } else {
                            replay.next = from;
                        }
                    }
                    self.next_page(engine, id);
                }
                // The subscriber had already switched to live delivery, so put it back into replay to re-read the
                // withdrawn pages without the erased rows.
                _ => self.demote(engine, id, Some(from)),
            }
        }
    }

    /// Flushes a conflated feed before a subscriber joins or leaves it, so that the feed is complete up to the
    /// frontier.
    pub(super) fn flush_conflated_for(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        if let Some(ConnectionSession::Subscriber(session)) = engine.session(id)
            && session.conflates()
        {
            let (stream, selector) = (session.stream.index, session.selector.clone());
            let lagging = self.hubs[stream as usize].flush_conflated_feed(engine, &selector);
            self.handle_lagging(engine, lagging);
        }
    }

    /// Removes a subscriber from its feed and continues by replay, at `from` or else at its first unsent row.
    pub(super) fn demote(&mut self, engine: &mut PubSubShardEngine, id: ConnId, from: Option<i64>) {
        self.flush_conflated_for(engine, id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let replaying = matches!(session.phase, SubscriberPhase::Replay(_));
        let frontier = self.hubs[session.stream.index as usize].frontier.unwrap_or(0);
        self.counters().demoted_total.fetch_add(1, Relaxed);
        let frame = engine.leave(id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        if replaying {
            if let SubscriberPhase::Replay(replay) = &mut session.phase {
                replay.attached = false;
            }
            return;
        }
        let next = from.or_else(|| frame.as_deref().and_then(first_offset)).unwrap_or(frontier);
        // End the replay no earlier than its start offset `next`. That offset can exceed the stream's frontier (its end
        // offset on this shard) if a conflated feed ran out of memory midway through an append.
        session.phase = SubscriberPhase::Replay(ReplayCursor::new(next, frontier.max(next)));
        self.hubs[session.stream.index as usize].replaying.insert(id);
        self.next_page(engine, id);
    }
}

/// Compiles a subscriber's filter, conflation parameters and output for the stream of `hub`.
fn feed_selector(
    hub: &mut StreamFanoutHub,
    filter: Option<&ParsedRowFilter>,
    conflate: Option<&ConflationQueryParams>,
    columns: Option<&str>,
    format: WireFormat,
    owner: PrincipalWork,
) -> Result<SubscriptionFilterSpec, WebSocketCloseReason> {
    fn refuse(error: impl std::fmt::Display) -> WebSocketCloseReason {
        WebSocketCloseReason::BadRequest { detail: error.to_string() }
    }
    let schema = hub.stream.schema.as_ref();
    let predicate = filter.map(|filter| hub.stream.compile_filter(filter)).transpose().map_err(refuse)?;
    let conflation = |conflate: &ConflationQueryParams| {
        let interval = Duration::from_millis(conflate.every_ms.into());
        ConflationKey::new(&conflate.columns, schema).map(|key| Arc::new(ConflationSpec { key, interval }))
    };
    let conflation = conflate.map(conflation).transpose().map_err(refuse)?;
    let projection = columns.map(|names| RowProjection::parse(names, schema)).transpose().map_err(refuse)?;
    let arrow = hub.arrow_format(format, projection.as_ref())?;
    let output = Arc::new(RowOutput::new(&hub.stream, projection, arrow));
    let has_own_feed = conflation.is_some() || !output.key().is_empty();
    let predicate = predicate.or_else(|| has_own_feed.then(CompiledFilter::match_all));
    Ok(SubscriptionFilterSpec { predicate: predicate.map(Arc::new), conflation, output, reservation: None, owner })
}

/// Converts the reason why a replay request was refused into the WebSocket close reason for the subscriber.
fn refusal_close_reason(refusal: ReplayRefusal) -> WebSocketCloseReason {
    match refusal {
        ReplayRefusal::Ahead { offset, end_offset } => WebSocketCloseReason::Ahead {
            offset: offset.parse().map_or(OffsetQueryParam::BeyondI64(offset), OffsetQueryParam::At),
            end_offset,
        },
        ReplayRefusal::TooOld { offset, behind, max_replay } => WebSocketCloseReason::TooOld {
            offset,
            behind: i64::try_from(behind).unwrap_or(i64::MAX),
            max_replay: i64::try_from(max_replay).unwrap_or(i64::MAX),
        },
        ReplayRefusal::Evicted { offset, earliest } => WebSocketCloseReason::Evicted { offset, earliest },
    }
}
