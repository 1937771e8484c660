//! Deadlines of connections, looked at by the second: request heads, pings and pongs, closing handshakes.

use streamcast_proto::frame::opcode;

use crate::conn::{Conn, ConnId, Ended, Phase};
use crate::engine::{Engine, Settings};

/// The reason sent to a peer that answers no ping (wire.md section 9.1).
const PING_TIMEOUT_REASON: &str = "keepalive ping timeout";

/// What our pings carry, and pongs that answer them. Others come unasked (RFC 6455 section 5.5.3).
const PING_PAYLOAD: &[u8] = b"here";

/// A peer that sends so much in the time for a pong may have queued that behind more, on a thin line.
const UPLOAD_BYTES: u32 = 64 << 10;

/// Closing timeouts without progress after which a peer that has bytes to take is let go.
const STALLED_LOOKS: u8 = 4;

impl<S> Engine<S> {
    /// The clock's second.
    pub(crate) fn now_s(&self) -> u32 {
        self.wheel.now_s()
    }

    /// Moves the clock on and acts on what is due.
    pub(crate) fn tick(&mut self, now_s: u32) {
        self.lingering.tick(now_s);
        self.mirror.tick();
        for id in self.wheel.advance(now_s) {
            self.due(id, now_s);
        }
    }

    fn due(&mut self, id: ConnId, now_s: u32) {
        let Settings { ping_s, pong_timeout_s: timeout_s, close_timeout_s, head_timeout_s, .. } = self.settings;
        let Some(conn) = self.conn_mut(id) else { return };
        if now_s < conn.deadline_s {
            // A pong that comes before makes the next ping due earlier.
            let deadline_s = conn.deadline_s.min(now_s + ping_s);
            return self.wheel.set(id, deadline_s);
        }
        // On a shard that has too much to do, it is not for the peer to say how much of it is read.
        let awaits_turn = (conn.stopped || conn.readable) && !conn.choked;
        let uploading = std::mem::take(&mut conn.heard_bytes) >= UPLOAD_BYTES || awaits_turn;
        let late =
            conn.phase == Phase::Open && conn.awaiting_pong && !conn.is_unheard() && (ping_is_late(conn) || uploading);
        match conn.phase {
            // It has said everything, and nobody has decided about it yet.
            Phase::Head if conn.paused => self.undecided.push(id),
            Phase::Head if awaits_turn && !conn.head_excused => {
                (conn.head_excused, conn.deadline_s) = (true, now_s + head_timeout_s);
                self.wheel.set(id, now_s + head_timeout_s);
            }
            Phase::Head => self.remove(id, Ended::TimedOut),
            Phase::Closing if conn.untaken_bytes() > 0 && conn.looks < STALLED_LOOKS => {
                // A dropped subscriber may still drain what was accepted for it, also what the kernel has by now: a socket that
                // is closed before is reset by the next thing that the peer says. One that takes nothing is let go.
                // Pongs add to what is left, which is no progress.
                let left_bytes = conn.untaken_bytes().min(conn.looked_bytes);
                conn.looks = if left_bytes == conn.looked_bytes { conn.looks + 1 } else { 0 };
                conn.looked_bytes = left_bytes;
                conn.deadline_s = now_s + close_timeout_s;
                self.wheel.set(id, now_s + close_timeout_s);
            }
            Phase::Closing => self.abort(id),
            Phase::Open if conn.awaiting_pong && conn.is_unheard() => {
                // Nobody reads what it says, so its pong may be there. It has its time again once it is read,
                // which may be just before the next look.
                conn.ping_late = true;
                conn.deadline_s = now_s + timeout_s;
                self.wheel.set(id, now_s + timeout_s);
            }
            Phase::Open if late => {
                conn.deadline_s = now_s + timeout_s;
                self.wheel.set(id, now_s + timeout_s);
            }
            Phase::Open if conn.awaiting_pong => {
                // The frames before the close will hardly be taken: what matters is that the peer is let go.
                conn.discard_queued(false);
                conn.missed_pong = true;
                self.close(id, 1011, PING_TIMEOUT_REASON);
            }
            Phase::Open => {
                // It goes before the ping.
                self.finish_partial_frame(id);
                let Some(conn) = self.conn_mut(id) else { return };
                conn.awaiting_pong = true;
                conn.ping_late = false;
                conn.taken = conn.taken_bytes().unwrap_or(0);
                conn.ping_end = conn.taken + (conn.untaken_bytes() + PING_PAYLOAD.len()) as u64;
                conn.deadline_s = now_s + timeout_s;
                // The next ping may be due before the time for this one's pong is over.
                self.wheel.set(id, now_s + timeout_s.min(ping_s));
                self.push_control(id, opcode::PING, PING_PAYLOAD);
            }
        }
    }

    /// A pong has come. One that answers a ping proves the peer alive; one that nobody asked for does not.
    pub(crate) fn pong(&mut self, id: ConnId, payload: &[u8]) {
        if payload == PING_PAYLOAD && self.conn(id).is_some_and(|conn| conn.awaiting_pong) {
            self.start_keepalive(id);
        }
    }

    /// The connection is upgraded, or its peer has answered: the next ping is a period away.
    pub(crate) fn start_keepalive(&mut self, id: ConnId) {
        // The wheel's next look, at whatever deadline it was for, goes on as the look at this one.
        let next_s = self.wheel.now_s() + self.settings.ping_s;
        if let Some(conn) = self.conn_mut(id)
            && conn.phase == Phase::Open
        {
            conn.awaiting_pong = false;
            conn.deadline_s = next_s;
        }
    }
}

/// Whether a peer that takes what is sent to it does not have its ping yet, or may have got it just now: it is behind
/// megabytes where somebody reads slowly. While the socket is full, so is the peer's, and the ping may lie in that.
fn ping_is_late<S>(conn: &mut Conn<S>) -> bool {
    let Some(taken) = conn.taken_bytes() else { return false };
    if taken >= conn.ping_end && !conn.blocked {
        return std::mem::take(&mut conn.ping_late);
    }
    conn.ping_late = taken > conn.taken;
    conn.taken = taken;
    conn.ping_late
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    /// A peer whose first period begins now. Its side of the socket is open for as long as it is kept.
    fn peer(settings: Settings) -> (Engine<()>, ConnId, UnixStream) {
        let mut engine = Engine::new(settings).unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = Phase::Open;
        engine.start_keepalive(id);
        (engine, id, theirs)
    }

    #[test]
    fn a_peer_that_is_not_read_is_not_blamed_for_its_pong() {
        let (mut engine, id, _theirs) = peer(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() });
        let begun = engine.now_s();
        let open = |engine: &Engine<()>| engine.conn(id).is_some_and(|conn| conn.phase == Phase::Open);
        engine.pause_reading(id);
        for second in 1..=60 {
            engine.tick(begun + second);
        }
        assert!(open(&engine) && engine.conn(id).unwrap().awaiting_pong);
        engine.resume_reading(id);
        for second in 61..=66 {
            engine.tick(begun + second);
        }
        assert!(!open(&engine), "it has never answered");
    }

    #[test]
    fn nor_one_whose_bytes_wait_for_their_turn_unless_it_takes_no_replies() {
        for choked in [false, true] {
            let (mut engine, id, _theirs) = peer(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() });
            let begun = engine.now_s();
            let conn = engine.conn_mut(id).unwrap();
            (conn.readable, conn.choked) = (true, choked);
            (1..=60).for_each(|second| engine.tick(begun + second));
            assert_eq!(engine.conn(id).is_some_and(|conn| conn.phase == Phase::Open), !choked);
        }
    }

    #[test]
    fn a_head_that_waits_for_its_turn_has_its_time_once_more() {
        let mut engine = Engine::<()>::new(Settings::default()).unwrap();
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
    fn one_that_is_read_again_just_before_a_look_has_its_whole_time() {
        let mut engine = Engine::<()>::new(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() }).unwrap();
        let (ours, _theirs) = crate::loopback_tests::pair();
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = Phase::Open;
        engine.start_keepalive(id);
        engine.pause_reading(id);
        let begun = engine.now_s();
        (1..=29).for_each(|second| engine.tick(begun + second));
        // Its host has the ping.
        engine.conn_mut(id).unwrap().ping_end = 0;
        engine.resume_reading(id);
        (30..=34).for_each(|second| engine.tick(begun + second));
        assert!(!engine.is_closing(id));
        engine.tick(begun + 35);
        assert!(engine.is_closing(id));
    }

    #[test]
    fn only_an_answer_to_a_ping_keeps_a_peer() {
        for (payload, from_s, stays) in
            [(PING_PAYLOAD, 20, true), (PING_PAYLOAD, 26, false), (b"beat", 0, false), (b"", 0, false)]
        {
            let (mut engine, id, _theirs) = peer(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() });
            let begun = engine.now_s();
            for second in 1..=60 {
                engine.tick(begun + second);
                if second >= from_s {
                    engine.pong(id, payload);
                }
            }
            let phase = engine.conn(id).map(|conn| conn.phase);
            assert_eq!(phase == Some(Phase::Open), stays, "{payload:?} from second {from_s}");
        }
    }

    /// Reads a part of what there is, and lets the kernel tell the other side.
    fn read_some(peer: &mut TcpStream) {
        let count = peer.read(&mut vec![0; 128 << 10]).unwrap();
        assert!(count > 0);
        std::thread::sleep(std::time::Duration::from_millis(5));
    }

    /// A peer that has megabytes to read.
    fn slow_peer(engine: &mut Engine<()>) -> (ConnId, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let theirs = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // Left to itself, Linux 6.1 lets the buffer grow with the first reads until it has everything.
        socket2::SockRef::from(&theirs).set_recv_buffer_size(64 << 10).unwrap();
        let mut ours = listener.accept().unwrap().0;
        ours.set_nonblocking(true).unwrap();
        theirs.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        while ours.write(&[b'x'; 65_536]).is_ok() {}
        let id = engine.insert(ours.into());
        engine.conn_mut(id).unwrap().phase = Phase::Open;
        engine.start_keepalive(id);
        (id, theirs)
    }

    #[test]
    fn whoever_reads_slowly_is_not_blamed_for_a_ping_that_is_on_its_way() {
        for reads in [true, false] {
            let mut engine = Engine::new(Settings { ping_s: 20, pong_timeout_s: 5, ..Settings::default() }).unwrap();
            let (id, mut theirs) = slow_peer(&mut engine);
            let begun = engine.now_s();
            for second in 1..=35 {
                if reads && second > 20 {
                    read_some(&mut theirs);
                }
                engine.tick(begun + second);
            }
            let phase = engine.conn(id).map(|conn| conn.phase);
            assert_eq!(phase == Some(Phase::Open), reads, "{phase:?}");
        }
    }

    #[test]
    fn nor_for_one_that_lies_in_its_own_full_socket() {
        let mut engine = Engine::new(Settings::default()).unwrap();
        let (id, mut theirs) = slow_peer(&mut engine);
        let conn = engine.conn_mut(id).unwrap();
        (0..4).for_each(|_| read_some(&mut theirs));
        assert!(!ping_is_late(conn), "its host has the ping, and it keeps up");
        conn.blocked = true;
        assert!(ping_is_late(conn));
        assert!((0..100).any(|_| !ping_is_late(conn)), "it has stopped reading");
    }

    #[test]
    fn a_close_waits_for_what_the_kernel_still_has() {
        let mut engine = Engine::new(Settings { close_timeout_s: 10, ..Settings::default() }).unwrap();
        let (id, mut theirs) = slow_peer(&mut engine);
        let begun = engine.now_s();
        engine.close(id, 4429, "slow");
        for round in 0..10 {
            read_some(&mut theirs);
            (1..=10).for_each(|second| engine.tick(begun + 10 * round + second));
            assert!(engine.conn(id).is_some(), "let go after {round} rounds");
        }
    }

    #[test]
    fn pings_come_in_time_however_long_a_pong_may_take() {
        for (answered_after_s, wanted) in [(0, vec![10, 20, 30, 40]), (15, vec![10, 35, 60, 85])] {
            let (mut engine, id, _theirs) = peer(Settings { ping_s: 10, pong_timeout_s: 60, ..Settings::default() });
            let begun = engine.now_s();
            let mut pings = Vec::new();
            let mut pinged = None;
            for second in 1..=wanted[3] + 5 {
                engine.tick(begun + second);
                if engine.conn(id).unwrap().awaiting_pong && pinged.is_none() {
                    pings.push(second);
                    pinged = Some(second);
                }
                if pinged.is_some_and(|pinged| second >= pinged + answered_after_s) {
                    engine.pong(id, PING_PAYLOAD);
                    pinged = None;
                }
            }
            assert_eq!(pings, wanted);
        }
    }

    #[test]
    fn pongs_before_a_ping_do_not_put_it_off() {
        let (mut engine, id, _theirs) = peer(Settings { ping_s: 20, ..Settings::default() });
        let begun = engine.now_s();
        for second in 1..=20 {
            engine.pong(id, PING_PAYLOAD);
            engine.tick(begun + second);
        }
        assert!(engine.conn(id).unwrap().awaiting_pong);
    }
}
