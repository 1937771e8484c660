//! Closes the subscribers of a stream or broker that stops.

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::stream_table::ServedStream;
use crate::subscriber::STALL_TIMEOUT;

/// Largest backlog, in bytes, that is still sent to a subscriber when its stream stops: the size of one full
/// transaction. More would delay the close frame too long.
const MAX_FINAL_BACKLOG_BYTES: u64 = 8 << 20;

impl PubSubSessionHandler {
    /// Closes the subscribers of one or all streams. Subscribers that keep up receive their remaining rows first.
    pub(super) fn stop_subscribers(&mut self, engine: &mut PubSubShardEngine, stream: Option<u32>) {
        let is_stopping = |served: &ServedStream| stream.is_none_or(|stream| served.index == stream);
        let mut subscribers = Vec::new();
        for stream in 0..self.hubs.len() {
            if is_stopping(&self.hubs[stream].stream) {
                self.send_conflated(engine, stream as u32);
                self.hubs[stream].taps.clear();
                subscribers.extend(self.hubs[stream].subscribers.iter().copied());
            }
        }
        let retracts = stream.and_then(|stream| self.hubs.get(stream as usize)).is_some_and(|it| it.stream.durable());
        for id in subscribers {
            if retracts {
                // Discard the rows still queued for a subscriber that was dropped as too slow. It may take minutes to
                // read them, and rows erased after the stream stops could no longer be withdrawn.
                engine.retract_final_frames(id);
            }
            if engine.is_closing(id) {
                continue;
            }
            let reads = !engine.is_stalled(id, STALL_TIMEOUT);
            // On a high-latency link, even a fast subscriber can have a full socket. Measure its lag anyway, so that it
            // is not mistaken for a slow one and denied its last rows.
            let behind = engine.sendable_bytes(id).or_else(|| engine.remote_lag_bytes(id).filter(|_| reads));
            let keeps_up = behind.is_some_and(|bytes| bytes <= MAX_FINAL_BACKLOG_BYTES);
            if let Some(mut subscriber) = self.end_session(engine, id) {
                // A subscriber that was dropped during its replay has not been sent its "too slow" close reason yet.
                let reason = if subscriber.is_dropped { subscriber.too_slow() } else { self.stop_reason() };
                // Send the backlog before closing if the subscriber keeps up, if it is conflated (its pending rows were
                // only just queued), or if it is still reading a live-only stream, which cannot be replayed.
                if keeps_up || subscriber.conflates() || (reads && !subscriber.stream().durable()) {
                    engine.close_after_feed(id, reason.code(), &reason.reason());
                } else {
                    self.close(engine, id, &reason);
                }
                subscriber.detach_from_stream();
            }
        }
        for id in if stream.is_none() { engine.open_connections() } else { Vec::new() } {
            if matches!(engine.session(id), Some(ConnectionSession::Carrier(_))) {
                self.close(engine, id, &self.stop_reason());
            }
        }
        for session in engine.closing_sessions() {
            match session {
                ConnectionSession::Subscriber(subscriber) if is_stopping(subscriber.stream()) => {
                    subscriber.detach_from_stream()
                }
                ConnectionSession::Publisher(publisher) if is_stopping(&publisher.stream) => {
                    publisher.detach_from_stream()
                }
                _ => {}
            }
        }
    }
}
