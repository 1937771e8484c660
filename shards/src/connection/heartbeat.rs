//! Heartbeats: data messages on otherwise silent connections, for peers that cannot observe pings
//! (docs/reference/protocol.md#heartbeats).

use streamcast_proto::{ControlMessage, HEARTBEAT_MESSAGE, OPCODE_TEXT, push_frame};

use super::state::{ConnId, ConnectionPhase};
use crate::engine::ShardEngine;

/// Timer wheel entry of a connection that requested heartbeats. It holds their state, so other connections need none.
#[derive(Debug)]
pub(crate) struct HeartbeatTimer {
    id: ConnId,
    interval_s: u8,
    is_control: bool,
    /// The connection's feed and its position in that feed at the previous check.
    feed_position: Option<(u32, u64)>,
}

impl<S> ShardEngine<S> {
    /// Checks the connection every `interval_s` seconds, at most 60, and sends a heartbeat if it was sent no data
    /// message since the previous check. Call it once per connection. With `is_control`, heartbeats are control messages.
    pub fn start_heartbeats(&mut self, id: ConnId, interval_s: u8, is_control: bool) {
        let feed_position = self.feed_position(id);
        self.schedule_heartbeat_check(HeartbeatTimer { id, interval_s, is_control, feed_position });
    }

    pub(super) fn on_heartbeat_timer(&mut self, timer: HeartbeatTimer) {
        let feed_position = self.feed_position(timer.id);
        let Some(conn) = self.conn(timer.id).filter(|conn| conn.phase == ConnectionPhase::Open) else { return };
        // Heartbeats must not accumulate behind a full socket.
        if !conn.queued_message && feed_position == timer.feed_position && !conn.blocked {
            let mut frame = Vec::new();
            match timer.is_control {
                true => frame = ControlMessage::Heartbeat.frame(),
                false => push_frame(&mut frame, OPCODE_TEXT, HEARTBEAT_MESSAGE),
            }
            self.queue(timer.id, frame);
        }
        self.schedule_heartbeat_check(HeartbeatTimer { feed_position, ..timer });
    }

    fn schedule_heartbeat_check(&mut self, timer: HeartbeatTimer) {
        let Some(conn) = self.conn_mut(timer.id) else { return };
        conn.queued_message = false;
        let at_s = self.now_s() + u32::from(timer.interval_s);
        self.heartbeats.set(timer, at_s);
    }

    /// Returns a value that changes whenever a subscriber is sent frames of its feed.
    #[must_use]
    pub fn feed_position(&self, id: ConnId) -> Option<(u32, u64)> {
        let (feed, slot) = self.conn(id)?.subscription?;
        Some((feed, self.feeds[feed as usize].slots[slot as usize].position))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::engine::ShardSettings;

    #[test]
    fn heartbeat_follows_a_silent_interval_unless_the_socket_is_full() {
        let mut engine = ShardEngine::<()>::new(ShardSettings::default()).unwrap();
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        engine.start_keepalive(id);
        engine.start_heartbeats(id, 2, false);
        engine.queue(id, b"reply".to_vec());
        engine.conn_mut(id).unwrap().advance_out(5);
        let queued = [2, 3, 4, 6, 8].map(|now_s| {
            engine.conn_mut(id).unwrap().blocked = now_s > 4;
            engine.tick(now_s);
            engine.conn(id).unwrap().out_bytes
        });
        let frame_bytes = HEARTBEAT_MESSAGE.len() + 2;
        assert_eq!(queued, [0, 0, frame_bytes, frame_bytes, frame_bytes]);
    }
}
