//! The subscriber's part of an upgrade in place: it continues at the first row that it has not been sent.

use streamcast_proto::{OffsetQueryParam, RangeParams, RangeStart, RequestTarget, TimeBound};
use streamcast_shards::ConnId;

use super::SubscriberPhase;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::handover::{SessionPosition, UnresumableSession};
use crate::output::first_offset;

impl SessionPosition {
    /// Replaces the start and the end that a subscriber once requested, which may be relative to that time.
    pub(crate) fn apply_to(self, target: &mut RequestTarget) {
        target.offset = self.next_offset.map(OffsetQueryParam::At);
        let pin = |bound: Option<TimeBound>, resolved_us: Option<i64>| Some(bound?.pinned(resolved_us?));
        target.range = RangeParams {
            start: pin(target.range.since(), self.since_us).map(RangeStart::Since),
            until: pin(target.range.until, self.until_us),
        };
    }
}

impl PubSubSessionHandler {
    /// Whether a subscriber has started and has been sent any snapshot, so that an offset describes its position.
    pub(crate) fn is_resumable(&self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let has_unsent_rows = engine.has_unsent_rows(id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return false };
        let may_have_unsent_snapshot = has_unsent_rows && session.range.as_ref().is_some_and(|it| it.summary.is_some());
        matches!(session.phase, SubscriberPhase::Replay(_) | SubscriberPhase::Live)
            && !session.is_dropped
            && session.snapshot_position().is_none()
            && !may_have_unsent_snapshot
    }

    /// Takes a subscriber out of its feed, whose conflated rows must have been flushed. Returns its position; `None` if
    /// it has not started. Unsent rows stay in its output queue if they cannot be replayed.
    pub(crate) fn leave_for_handover(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
    ) -> Result<Option<SessionPosition>, UnresumableSession> {
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return Ok(None) };
        let replay_next = match &session.phase {
            _ if session.is_dropped => return Err(UnresumableSession::Closing(session.too_slow())),
            SubscriberPhase::Waiting { .. } | SubscriberPhase::Resolving { .. } => return Ok(None),
            SubscriberPhase::Replay(replay) => Some(replay.restart_from.unwrap_or(replay.next)),
            SubscriberPhase::Live => None,
        };
        let Some(frontier) = self.hubs[session.stream.index as usize].frontier.filter(|_| session.stream.durable())
        else {
            engine.leave_with_backlog(id);
            return Ok(Some(SessionPosition::default()));
        };
        let live_frame = engine.leave(id).filter(|_| replay_next.is_none());
        let next = match engine.retract_pages(id, |_| true).or(live_frame) {
            Some(unsent) => first_offset(&unsent).ok_or(UnresumableSession::Reconnect)?,
            None => replay_next.unwrap_or(frontier),
        };
        match engine.session(id) {
            Some(ConnectionSession::Subscriber(it)) if it.snapshot_position().is_none() && !it.is_in_snapshot(next) => {
                let until_us = it.range.as_ref().and_then(|range| range.until_us);
                Ok(Some(SessionPosition { next_offset: Some(next), since_us: it.since_us(), until_us }))
            }
            _ => Err(UnresumableSession::Reconnect),
        }
    }
}
