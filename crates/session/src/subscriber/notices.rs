//! Notices between a subscriber's rows: the end of its replay, its position, and erasures
//! (docs/reference/subscriptions.md, "Notices").
//!
//! An erasure withdraws queued rows but no other output. So a notice that must follow rows is queued only once they have
//! begun to be sent.

use std::ops::Range;

use streamcast_journal::{ErasurePage, ErasureQuery};
use streamcast_proto::{ControlMessage, ErasureNotice, Notices, WebSocketCloseReason};
use streamcast_shards::{ConnId, ShardCommand};

use super::{SubscriberPhase, SubscriberSession};
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::message::SessionInboxMessage;

/// Upper bounds on the size of an erasure notice without its ranges, and of one range.
const ERASURE_NOTICE_BYTES: usize = 100;
const ERASED_RANGE_BYTES: usize = 42;

#[derive(Clone, Copy)]
pub(super) struct NoticeState {
    pub(super) requested: Notices,
    pub(super) awaits_replay_end: bool,
    replay_end: Option<i64>,
    /// The subscriber has been notified of the erasures below this offset; `None` if it asks for none.
    pub(super) erasures_from: Option<i64>,
    /// The last position that the subscriber is known to have.
    position: Option<i64>,
    /// The subscriber's place in its feed a second ago.
    feed_position: Option<(u32, u64)>,
}

impl NoticeState {
    pub(super) fn new(requested: Notices) -> Self {
        let awaits_replay_end = requested.replay_end;
        Self {
            requested,
            awaits_replay_end,
            replay_end: None,
            erasures_from: None,
            position: None,
            feed_position: None,
        }
    }

    /// Records the offsets at which the subscriber starts and its replay ends.
    pub(super) fn begin(&mut self, start: Option<i64>, replay_end: Option<i64>) {
        (self.position, self.replay_end) = (start, replay_end);
        self.erasures_from = start.filter(|_| self.requested.erasure);
    }

    /// The offset before which a replay page must end, for the notice to follow it.
    pub(super) fn pending_replay_end(&self) -> Option<i64> {
        self.replay_end.filter(|_| self.awaits_replay_end)
    }
}

impl SubscriberSession {
    /// Whether the subscriber has its greeting, and is still to be notified of the end of its replay.
    pub(crate) fn awaits_replay_end(&self) -> bool {
        self.notices.awaits_replay_end && self.is_attached()
    }
}

impl PubSubSessionHandler {
    /// Queues the notice of the replay's end if that is due. Returns `false` if it waits for queued rows, in which case
    /// the replay continues once they are sent.
    pub(super) fn mark_replay_end(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return true };
        let NoticeState { awaits_replay_end, replay_end: end_offset, erasures_from, .. } = session.notices;
        let is_behind = |next: Option<i64>| next.is_some() && next < end_offset;
        if !awaits_replay_end
            || session.snapshot_position().is_some()
            || is_behind(session.replay_offset())
            || is_behind(erasures_from)
        {
            return true;
        }
        if engine.await_unsent_rows(id) {
            return false;
        }
        if let Some(ConnectionSession::Subscriber(session)) = engine.session(id) {
            session.notices.awaits_replay_end = false;
        }
        engine.queue(id, ControlMessage::ReplayEnd { end_offset }.frame());
        true
    }

    /// Notifies the subscribers that have been sent no row for a second of their position. Runs once per second.
    pub(crate) fn report_positions(&mut self, engine: &mut PubSubShardEngine) {
        let mut subscribers = std::mem::take(&mut self.position_subscribers);
        subscribers.retain(|&id| self.report_position(engine, id));
        self.position_subscribers = subscribers;
    }

    /// Returns `false` if the subscriber has gone.
    fn report_position(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let (feed_position, has_feed_backlog) = (engine.feed_position(id), engine.unsent_frames(id) != Some(0));
        let has_output = engine.queued_bytes(id) > 0;
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return false };
        let before = std::mem::replace(&mut session.notices.feed_position, feed_position);
        let is_quiet = before.is_none() || before == feed_position;
        let hub = &self.hubs[session.stream.index as usize];
        let position = match &session.phase {
            _ if has_output || session.is_dropped || session.snapshot_position().is_some() => None,
            SubscriberPhase::Replay(replay) => Some(replay.restart_from.unwrap_or(replay.next)),
            SubscriberPhase::Live if is_quiet && !has_feed_backlog && !hub.withholds_rows(&session.selector) => {
                hub.frontier
            }
            _ => None,
        };
        if let Some(offset) = position.filter(|_| position > session.notices.position) {
            session.notices.position = position;
            engine.queue(id, ControlMessage::Position { offset: offset.unsigned_abs() }.frame());
        }
        true
    }

    /// Makes the subscribers who want erasure notices pass an erasure by replay, which finds it in the journal. Must be
    /// called before the frontier advances.
    pub(crate) fn replay_for_erasure_notices(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        let wants_notice = |id: &ConnId| match engine.session(*id) {
            Some(ConnectionSession::Subscriber(it)) => {
                it.notices.requested.erasure && it.is_in_feed() && !it.is_dropped
            }
            _ => false,
        };
        let notified: Vec<_> = self.hubs[stream as usize].subscribers.iter().copied().filter(wants_notice).collect();
        notified.into_iter().for_each(|id| self.demote(engine, id, None));
    }

    /// Has a reader find the erasures among `offsets`. Their notices precede the rows of those offsets.
    pub(super) fn request_erasures(&self, conn: ConnId, stream: u32, offsets: Range<i64>, max_bytes: usize) {
        let (inbox, until) = (self.context.inboxes[self.context.shard].clone(), offsets.end);
        let (marker_bytes, row_bytes) = (ERASURE_NOTICE_BYTES, ERASED_RANGE_BYTES);
        let query = ErasureQuery { stream, offsets, max_bytes, marker_bytes, row_bytes, always_allow_below: until };
        let reply = move |page| inbox.send(ShardCommand::App(SessionInboxMessage::Erasures { conn, until, page }), 0);
        self.context.readers.erasures(query, Box::new(reply));
    }

    pub(crate) fn on_erasures(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        until: i64,
        page: Option<ErasurePage>,
    ) {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let SubscriberPhase::Replay(replay) = &mut session.phase else { return };
        let Some(page) = page else { return self.close(engine, id, &WebSocketCloseReason::InternalError) };
        (replay.reading, replay.erased) = (None, i64::MAX);
        replay.next = replay.restart_from.take().unwrap_or(replay.next);
        session.notices.erasures_from = Some(page.next.unwrap_or(until));
        for marker in page.markers.into_iter().filter(|marker| !marker.erased.is_empty()) {
            let erased = marker.erased.iter().map(|it| (it.start.unsigned_abs(), it.end.unsigned_abs())).collect();
            let notice = ErasureNotice { offset: marker.offset.unsigned_abs(), timestamp: marker.ts_us, erased };
            engine.queue(id, ControlMessage::Erasure(notice).frame());
        }
        self.next_page(engine, id);
    }
}
