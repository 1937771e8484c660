//! Connection timeouts with one-second resolution: request heads, keepalive pings and close handshakes.

use streamcast_proto::OPCODE_PING;

use super::state::{ConnId, Connection, ConnectionPhase, DisconnectCause};
use crate::engine::{ShardEngine, ShardSettings};

/// Close reason after a pong timeout (docs/reference/protocol.md, "Close codes").
const PING_TIMEOUT_REASON: &str = "keepalive ping timeout";

/// Payload of keepalive pings. Pongs with another payload are unsolicited (RFC 6455 section 5.5.3).
const PING_PAYLOAD: &[u8] = b"here";

/// A peer that uploads this many bytes during the pong timeout gets more time: on a slow link, its pong may be queued
/// behind the upload.
const UPLOAD_BYTES: u32 = 64 << 10;

/// Consecutive close timeouts without progress after which a connection with undelivered output is dropped.
const MAX_STALLED_CHECKS: u8 = 4;

/// Timer ticks without input after which a deferred half-close happens. Two ticks span at least one second.
const HALF_CLOSE_QUIET_S: u32 = 2;

impl<S> ShardEngine<S> {
    /// Current timer wheel time in seconds.
    pub(crate) fn now_s(&self) -> u32 {
        self.wheel.now_s()
    }

    /// Advances the timer wheel and handles expired deadlines.
    pub(crate) fn tick(&mut self, now_s: u32) {
        self.lingering.tick(now_s);
        self.sendfile_buffer.tick();
        for id in self.wheel.advance(now_s) {
            self.on_deadline(id, now_s);
        }
        for timer in self.heartbeats.advance(now_s) {
            self.on_heartbeat_timer(timer);
        }
    }

    fn on_deadline(&mut self, id: ConnId, now_s: u32) {
        let ShardSettings { ping_s, pong_timeout_s: timeout_s, close_timeout_s, head_timeout_s, .. } = self.settings;
        // A channel has no timeouts of its own.
        let Some(conn) = self.conn_mut(id).filter(|conn| conn.channel.is_none()) else { return };
        if now_s < conn.deadline_s && conn.phase == ConnectionPhase::Closing && conn.defers_half_close {
            conn.defers_half_close = conn.readable || now_s < conn.last_input_s + HALF_CLOSE_QUIET_S;
            if !conn.defers_half_close {
                self.after_private_output(id);
            }
            return self.wheel.set(id, now_s + 1);
        }
        if now_s < conn.deadline_s {
            // The timer fired before the connection's deadline, so set it again. Wait at most one ping interval,
            // because a pong can move the deadline earlier.
            let deadline_s = conn.deadline_s.min(now_s + ping_s);
            return self.wheel.set(id, deadline_s);
        }
        // An overloaded shard may not have read the peer's input yet, which must not count against the peer.
        let has_unread_input = (conn.decode_pending || conn.readable) && !conn.output_full;
        let uploading = std::mem::take(&mut conn.recent_read_bytes) >= UPLOAD_BYTES || has_unread_input;
        let late = conn.phase == ConnectionPhase::Open
            && conn.awaiting_pong
            && !conn.is_read_suspended()
            && (is_ping_in_transit(conn) || uploading);
        match conn.phase {
            // The HTTP request head arrived, but the application did not decide on the WebSocket upgrade in time. Queue
            // the connection for hand-off to the HTTP server.
            ConnectionPhase::Head if conn.paused => self.admission_timeouts.push(id),
            ConnectionPhase::Head if has_unread_input && !conn.head_timeout_extended => {
                (conn.head_timeout_extended, conn.deadline_s) = (true, now_s + head_timeout_s);
                self.wheel.set(id, now_s + head_timeout_s);
            }
            ConnectionPhase::Head => self.remove(id, DisconnectCause::TimedOut),
            ConnectionPhase::Closing if conn.undelivered_bytes() > 0 && conn.stalled_checks < MAX_STALLED_CHECKS => {
                // Extend the close timeout while the peer is still receiving its last frames, because closing the
                // socket now could reset the connection and lose them. Progress is measured against the smallest
                // backlog seen, since pongs add new output.
                let undelivered = conn.undelivered_bytes().min(conn.min_undelivered_bytes);
                conn.stalled_checks =
                    if undelivered == conn.min_undelivered_bytes { conn.stalled_checks + 1 } else { 0 };
                conn.min_undelivered_bytes = undelivered;
                conn.deadline_s = now_s + close_timeout_s;
                self.wheel.set(id, now_s + close_timeout_s);
            }
            ConnectionPhase::Closing => self.abort(id),
            ConnectionPhase::Open if conn.awaiting_pong && conn.is_read_suspended() => {
                // The shard is not reading this connection, so its pong may be unread in the socket. Allow a full pong
                // timeout after reading resumes, which could be just before the next check.
                conn.ping_in_transit = true;
                conn.deadline_s = now_s + timeout_s;
                self.wheel.set(id, now_s + timeout_s);
            }
            ConnectionPhase::Open if late => {
                conn.deadline_s = now_s + timeout_s;
                self.wheel.set(id, now_s + timeout_s);
            }
            // Any frame shows that the peer is alive. Blocking clients answer pings only while they read.
            ConnectionPhase::Open if conn.awaiting_pong && now_s < conn.last_input_s + ping_s + timeout_s => {
                let deadline_s = conn.last_input_s + ping_s + timeout_s;
                conn.deadline_s = deadline_s;
                self.wheel.set(id, deadline_s.min(now_s + ping_s));
            }
            ConnectionPhase::Open if conn.awaiting_pong => {
                // The peer missed its pong and is unlikely to read anything, so discard its queued output and close
                // promptly.
                conn.discard_queued(false);
                conn.missed_pong = true;
                self.close(id, 1011, PING_TIMEOUT_REASON);
            }
            ConnectionPhase::Open => {
                // Queue the rest of any partially sent WebSocket frame first, so that the ping is not inserted in the
                // middle of it.
                self.finish_partial_frame(id);
                let Some(conn) = self.conn_mut(id) else { return };
                conn.awaiting_pong = true;
                conn.ping_in_transit = false;
                conn.last_acked_bytes = conn.acked_bytes().unwrap_or(0);
                conn.ping_end = conn.last_acked_bytes + (conn.undelivered_bytes() + PING_PAYLOAD.len()) as u64;
                conn.deadline_s = now_s + timeout_s;
                // Wake up after at most one ping interval: if the pong arrives quickly, the next ping can be due before
                // the pong timeout.
                self.wheel.set(id, now_s + timeout_s.min(ping_s));
                self.push_control(id, OPCODE_PING, PING_PAYLOAD);
            }
        }
    }

    /// Postpones the half-close until the peer has stopped sending. A proxy such as nginx ends both directions at the
    /// first EOF, and resets a client that is still sending before it has read the close frame.
    pub(crate) fn defer_half_close(&mut self, id: ConnId) {
        let now_s = self.now_s();
        let Some(conn) = self.conn_mut(id) else { return };
        conn.last_input_s = now_s;
        self.wheel.set(id, now_s + HALF_CLOSE_QUIET_S);
    }

    /// Handles a pong. Only a response to an outstanding ping schedules the next ping.
    pub(crate) fn on_pong(&mut self, id: ConnId, payload: &[u8]) {
        if payload == PING_PAYLOAD && self.conn(id).is_some_and(|conn| conn.awaiting_pong) {
            self.start_keepalive(id);
        }
    }

    /// Schedules the next ping one interval from now, after an upgrade or a pong.
    pub(crate) fn start_keepalive(&mut self, id: ConnId) {
        // The connection's existing timer wheel entry reschedules itself for the new ping deadline, so no new entry is
        // needed.
        let next_s = self.wheel.now_s() + self.settings.ping_s;
        if let Some(conn) = self.conn_mut(id)
            && conn.phase == ConnectionPhase::Open
        {
            conn.awaiting_pong = false;
            conn.deadline_s = next_s;
        }
    }
}

/// Whether the peer is making progress but has not received the ping, or has only just received it.
///
/// For a slow reader the ping can be behind megabytes of rows. While our socket is full, the ping may also be unread in
/// the peer's receive buffer.
fn is_ping_in_transit<S>(conn: &mut Connection<S>) -> bool {
    let Some(acked) = conn.acked_bytes() else { return false };
    if acked >= conn.ping_end && !conn.blocked {
        return std::mem::take(&mut conn.ping_in_transit);
    }
    conn.ping_in_transit = acked > conn.last_acked_bytes;
    conn.last_acked_bytes = acked;
    conn.ping_in_transit
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Creates an open connection with keepalive started. The returned client socket must be kept alive.
    fn peer(settings: ShardSettings) -> (ShardEngine<()>, ConnId, UnixStream) {
        let mut engine = ShardEngine::new(settings).unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        engine.start_keepalive(id);
        (engine, id, theirs)
    }

    #[test]
    fn pong_timeout_is_suspended_while_reading_is_paused() {
        let (mut engine, id, _theirs) =
            peer(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() });
        let start_s = engine.now_s();
        let open = |engine: &ShardEngine<()>| engine.conn(id).is_some_and(|conn| conn.phase == ConnectionPhase::Open);
        engine.pause_reading(id);
        for second in 1..=60 {
            engine.tick(start_s + second);
        }
        assert!(open(&engine) && engine.conn(id).unwrap().awaiting_pong);
        engine.resume_reading(id);
        for second in 61..=66 {
            engine.tick(start_s + second);
        }
        assert!(!open(&engine), "the peer never sent a pong");
    }

    #[test]
    fn unread_input_extends_pong_timeout_unless_output_is_full() {
        for choked in [false, true] {
            let (mut engine, id, _theirs) =
                peer(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() });
            let start_s = engine.now_s();
            let conn = engine.conn_mut(id).unwrap();
            (conn.readable, conn.output_full) = (true, choked);
            (1..=60).for_each(|second| engine.tick(start_s + second));
            assert_eq!(engine.conn(id).is_some_and(|conn| conn.phase == ConnectionPhase::Open), !choked);
        }
    }

    #[test]
    fn unread_input_extends_head_timeout_once() {
        let mut engine = ShardEngine::<()>::new(ShardSettings::default()).unwrap();
        let ids = [false, true].map(|readable| {
            let id = engine.insert(UnixStream::pair().unwrap().0.into());
            engine.conn_mut(id).unwrap().readable = readable;
            id
        });
        for open in [[false, true], [false, false]] {
            (0..12).for_each(|_| engine.tick(engine.now_s() + 1));
            assert_eq!(ids.map(|id| engine.conn(id).is_some()), open);
        }
    }

    #[test]
    fn resumed_connection_gets_full_pong_timeout() {
        let mut engine =
            ShardEngine::<()>::new(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() })
                .unwrap();
        let (ours, _theirs) = crate::test_support::pair();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        engine.start_keepalive(id);
        engine.pause_reading(id);
        let start_s = engine.now_s();
        (1..=29).for_each(|second| engine.tick(start_s + second));
        // Pretend that the peer has acknowledged the ping.
        engine.conn_mut(id).unwrap().ping_end = 0;
        engine.resume_reading(id);
        (30..=34).for_each(|second| engine.tick(start_s + second));
        assert!(!engine.is_closing(id));
        engine.tick(start_s + 35);
        assert!(engine.is_closing(id));
    }

    #[test]
    fn only_matching_pong_answers_the_ping() {
        for (payload, from_s, stays) in
            [(PING_PAYLOAD, 20, true), (PING_PAYLOAD, 26, false), (b"beat", 0, false), (b"", 0, false)]
        {
            let (mut engine, id, _theirs) =
                peer(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() });
            let start_s = engine.now_s();
            for second in 1..=60 {
                engine.tick(start_s + second);
                if second >= from_s {
                    engine.on_pong(id, payload);
                }
            }
            let phase = engine.conn(id).map(|conn| conn.phase);
            assert_eq!(phase == Some(ConnectionPhase::Open), stays, "{payload:?} from second {from_s}");
        }
    }

    #[test]
    fn peer_that_sends_without_answering_pings_times_out_only_after_its_last_frame() {
        let (mut engine, id, _theirs) =
            peer(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() });
        let closed_at_s = (1..200).find(|second| {
            engine.tick(*second);
            if [19, 40, 60].contains(second) {
                engine.conn_mut(id).unwrap().last_input_s = *second;
            }
            engine.is_closing(id)
        });
        assert_eq!(closed_at_s, Some(85));
    }

    #[test]
    fn deferred_half_close_waits_until_the_peer_is_quiet() {
        let (mut engine, id, mut theirs) = peer(ShardSettings::default());
        theirs.set_nonblocking(true).unwrap();
        let conn = engine.conn_mut(id).unwrap();
        (conn.discards_input, conn.defers_half_close) = (true, true);
        engine.close(id, 1009, "");
        crate::test_support::flush(&mut engine);
        let eof_at_s = (1..10).find(|second| {
            engine.tick(*second);
            engine.conn_mut(id).unwrap().last_input_s = 4.min(*second);
            theirs.read_to_end(&mut Vec::new()).is_ok()
        });
        assert_eq!(eof_at_s, Some(6));
    }

    /// Reads some data and gives the kernel time to update the TCP window.
    fn read_some(peer: &mut TcpStream) {
        let count = peer.read(&mut vec![0; 128 << 10]).unwrap();
        assert!(count > 0);
        std::thread::sleep(std::time::Duration::from_millis(5));
    }

    /// Creates a connection whose socket buffers are full.
    fn slow_peer(engine: &mut ShardEngine<()>) -> (ConnId, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let theirs = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // Fix the buffer size; Linux 6.1 would auto-tune it until all data fits.
        socket2::SockRef::from(&theirs).set_recv_buffer_size(64 << 10).unwrap();
        let mut ours = listener.accept().unwrap().0;
        ours.set_nonblocking(true).unwrap();
        theirs.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        while ours.write(&[b'x'; 65_536]).is_ok() {}
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
        engine.start_keepalive(id);
        (id, theirs)
    }

    #[test]
    fn slow_reader_does_not_time_out_while_ping_is_in_transit() {
        for reads in [true, false] {
            let mut engine =
                ShardEngine::new(ShardSettings { ping_s: 20, pong_timeout_s: 5, ..ShardSettings::default() }).unwrap();
            let (id, mut theirs) = slow_peer(&mut engine);
            let start_s = engine.now_s();
            for second in 1..=35 {
                if reads && second > 20 {
                    read_some(&mut theirs);
                }
                engine.tick(start_s + second);
            }
            let phase = engine.conn(id).map(|conn| conn.phase);
            assert_eq!(phase == Some(ConnectionPhase::Open), reads, "{phase:?}");
        }
    }

    #[test]
    fn ping_counts_as_in_transit_while_socket_is_full() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let (id, mut theirs) = slow_peer(&mut engine);
        let conn = engine.conn_mut(id).unwrap();
        (0..4).for_each(|_| read_some(&mut theirs));
        assert!(!is_ping_in_transit(conn), "the ping is acknowledged and the socket is writable");
        conn.blocked = true;
        assert!(is_ping_in_transit(conn));
        assert!((0..100).any(|_| !is_ping_in_transit(conn)), "the peer has stopped reading");
    }

    #[test]
    fn close_waits_for_socket_buffer_to_drain() {
        let mut engine = ShardEngine::new(ShardSettings { close_timeout_s: 10, ..ShardSettings::default() }).unwrap();
        let (id, mut theirs) = slow_peer(&mut engine);
        let start_s = engine.now_s();
        engine.close(id, 4429, "slow");
        for round in 0..10 {
            read_some(&mut theirs);
            (1..=10).for_each(|second| engine.tick(start_s + 10 * round + second));
            assert!(engine.conn(id).is_some(), "dropped after {round} rounds");
        }
    }

    #[test]
    fn ping_interval_is_independent_of_pong_timeout() {
        for (answered_after_s, expected) in [(0, vec![10, 20, 30, 40]), (15, vec![10, 35, 60, 85])] {
            let (mut engine, id, _theirs) =
                peer(ShardSettings { ping_s: 10, pong_timeout_s: 60, ..ShardSettings::default() });
            let start_s = engine.now_s();
            let mut pings = Vec::new();
            let mut pinged = None;
            for second in 1..=expected[3] + 5 {
                engine.tick(start_s + second);
                if engine.conn(id).unwrap().awaiting_pong && pinged.is_none() {
                    pings.push(second);
                    pinged = Some(second);
                }
                if pinged.is_some_and(|pinged| second >= pinged + answered_after_s) {
                    engine.on_pong(id, PING_PAYLOAD);
                    pinged = None;
                }
            }
            assert_eq!(pings, expected);
        }
    }

    #[test]
    fn unsolicited_pongs_do_not_delay_ping() {
        let (mut engine, id, _theirs) = peer(ShardSettings { ping_s: 20, ..ShardSettings::default() });
        let start_s = engine.now_s();
        for second in 1..=20 {
            engine.on_pong(id, PING_PAYLOAD);
            engine.tick(start_s + second);
        }
        assert!(engine.conn(id).unwrap().awaiting_pong);
    }
}
