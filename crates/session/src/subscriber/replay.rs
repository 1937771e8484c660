//! Sends stored rows to a replaying subscriber, one page at a time, until it reaches the live feed.

use std::sync::Arc;
use std::time::Instant;

use streamcast_journal::{ReplayPage, ReplayPageRequest};
use streamcast_proto::{WebSocketCloseReason, frame_bytes_below};
use streamcast_shards::{ConnId, REPLAY_PAGE_BYTES, ShardCommand, deflate_page};

use super::{LONG_REPLAY_BYTES, SubscriberPhase};
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::conflation::ConflatingEncoder;
use crate::message::SessionInboxMessage;

impl PubSubSessionHandler {
    /// Requests the next replay page, unless enough output is queued.
    pub(crate) fn next_page(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let is_due =
            |phase: &SubscriberPhase| matches!(phase, SubscriberPhase::Replay(replay) if replay.reading.is_none());
        if engine.is_closing(id)
            || !matches!(engine.session(id), Some(ConnectionSession::Subscriber(it)) if is_due(&it.phase))
            || !self.mark_replay_end(engine, id)
            || self.is_at_replay_limit(engine, id)
        {
            return;
        }
        let Some((max_bytes, reservation)) = engine.reserve_page(id) else { return };
        let accepts_deflate = engine.accepts_deflate(id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        if let Some(backfill) = session.align_with_backfills() {
            self.send_progress(engine, id, Some(backfill));
        }
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let filter = session.row_filter();
        let Some(stream) = session.stream.journal_id else { return };
        let SubscriberPhase::Replay(replay) = &mut session.phase else { return };
        let (_, request) = replay.reading.insert((reservation, Arc::new(())));
        let request = Some(Arc::downgrade(request));
        if let Some(from) = session.notices.erasures_from.filter(|from| *from < replay.until) {
            return self.request_erasures(id, stream, from..replay.until, max_bytes);
        }
        // Compressing a replay page costs several times as much as reading it. So if the replay is far behind or the
        // reader threads are busy, compress only when the subscriber's network link is the bottleneck.
        let has_time = replay.attached && !self.context.readers.is_busy();
        let deflates = accepts_deflate && !replay.uncompressed && (has_time || !replay.peer_is_waiting);
        let (from, until) = (replay.next, replay.page_until.take().map_or(replay.until, |end| end.min(replay.until)));
        let until = session.notices.pending_replay_end().filter(|end| *end > from).map_or(until, |end| end.min(until));
        if session.snapshot_position().is_some() {
            return self.request_snapshot_page(session, id, max_bytes, deflates);
        }
        let conflates = session.selector.conflation.clone().map(|conflation| (conflation, Arc::clone(&session.stream)));
        let inbox = self.context.inboxes[self.context.shard].clone();
        let request = ReplayPageRequest {
            stream,
            from,
            until,
            max_bytes,
            budget: None,
            filter,
            requester: request,
            encoder: session.selector.output.writer(),
            reply: Box::new(move |mut page| {
                if deflates && let ReplayPage::Rows { data, .. } = &mut page {
                    *data = deflate_page(data);
                }
                inbox.send(ShardCommand::App(SessionInboxMessage::Page { conn: id, page }), 0);
            }),
        };
        let readers = &self.context.readers;
        match conflates {
            Some((spec, served)) => {
                readers.page(request.map_encoder(|writer| ConflatingEncoder::new(writer, spec, served)))
            }
            None => readers.page(request),
        }
    }

    /// Handles a replay page from a reader.
    pub(crate) fn on_page(&mut self, engine: &mut PubSubShardEngine, id: ConnId, page: ReplayPage<Vec<u8>>) {
        let accepts_deflate = engine.accepts_deflate(id);
        let peer_is_waiting = accepts_deflate && engine.undelivered_bytes(id) < REPLAY_PAGE_BYTES / 4;
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        let SubscriberPhase::Replay(replay) = &mut session.phase else { return };
        replay.reading = None;
        replay.peer_is_waiting = peer_is_waiting;
        let erased = std::mem::replace(&mut replay.erased, i64::MAX);
        if let Some(next) = replay.restart_from.take() {
            replay.next = next;
            return self.next_page(engine, id);
        }
        let floor = session.stream.retention_floor.get();
        match page {
            // A follower's readers do not know the floor, and only the leader may refuse a replay.
            _ if session.stream.is_replica && replay.next < floor => {
                self.close(engine, id, &WebSocketCloseReason::LeaderUnavailable);
            }
            ReplayPage::Failed(detail) if session.stream.is_replica => {
                tracing::info!(detail, stream = session.stream.name, "a replay must continue on the leader");
                self.close(engine, id, &WebSocketCloseReason::LeaderUnavailable);
            }
            ReplayPage::Failed(_) if replay.next < floor => {
                let reason = WebSocketCloseReason::Evicted { offset: replay.next, earliest: floor };
                self.close(engine, id, &reason);
            }
            ReplayPage::Failed(detail) if session.stream.is_relayed() => {
                tracing::debug!(detail, stream = session.stream.name, "cannot continue a replay upstream");
                self.close(engine, id, &WebSocketCloseReason::UpstreamUnavailable);
            }
            ReplayPage::Failed(detail) => {
                tracing::error!(detail, stream = session.stream.name, "replay read failed");
                self.close(engine, id, &WebSocketCloseReason::InternalError);
            }
            ReplayPage::Rows { data: mut frames, next, .. } => {
                let read_to = next.min(replay.until);
                // If rows were erased while this replay page was being read, keep the rows before the first erased
                // offset. Discarding the whole page would let frequent erasures starve a replay.
                let valid_to = read_to.min(erased.max(replay.next));
                if valid_to < read_to {
                    if session.selector.output.is_arrow() {
                        replay.page_until = Some(valid_to).filter(|end| *end > replay.next);
                        return self.next_page(engine, id);
                    }
                    if accepts_deflate && !std::mem::replace(&mut replay.uncompressed, true) {
                        // Some rows of this replay page were erased, and a compressed page cannot be truncated to
                        // exclude them. Read it again uncompressed.
                        return self.next_page(engine, id);
                    }
                    frames.truncate(frame_bytes_below(&frames, valid_to));
                }
                let pages_left = (replay.until - valid_to) / (valid_to - replay.next).max(1);
                let is_long = pages_left.saturating_mul(frames.len() as i64) > LONG_REPLAY_BYTES;
                if !frames.is_empty() {
                    session.replayed_row_bytes = Some(frames.len() as f64 / (valid_to - replay.next).max(1) as f64);
                }
                replay.next = valid_to;
                let over = replay.next >= replay.until;
                if !over {
                    session.last_replay_at = Some(Instant::now());
                }
                if over || is_long {
                    engine.set_unsent_limit(id, is_long);
                }
                engine.queue_page(id, frames);
                if over {
                    self.on_replay_end(engine, id);
                } else {
                    self.next_page(engine, id);
                }
            }
        }
    }

    /// Handles a replay that has reached its end offset: switches to the live feed, or extends the replay.
    fn on_replay_end(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        if !self.mark_replay_end(engine, id) {
            return;
        }
        self.flush_conflated_for(engine, id);
        let is_late = engine.lags_too_far_for_deflate(id);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return };
        if session.replay_limit().is_some() {
            return self.next_page(engine, id);
        }
        let SubscriberPhase::Replay(replay) = &mut session.phase else { return };
        let hub = &mut self.hubs[session.stream.index as usize];
        let frontier = hub.frontier.unwrap_or(replay.until);
        let behind = frontier - replay.next;
        let is_near = behind <= i64::from(session.stream.settings.max_backlog_frames);
        if replay.attached {
            // Switch a conflated subscriber to live delivery without delay, because a replay sends it far more rows
            // than its live conflated feed does.
            let keeps_replaying = is_late && is_near && session.conflate.is_none();
            if !keeps_replaying || replay.peer_is_waiting && behind >= replay.previous_lag {
                session.phase = SubscriberPhase::Live;
                return engine.release(id);
            }
            replay.previous_lag = behind;
        }
        replay.until = frontier;
        replay.attached = is_near;
        if replay.attached {
            let selector = session.selector.clone();
            if behind <= 0 {
                session.phase = SubscriberPhase::Live;
            }
            let feed = hub.feed(engine, &selector);
            engine.subscribe(id, feed, behind > 0);
        }
        self.next_page(engine, id);
    }
}
