//! Lingering close for sockets whose last bytes may still be in flight.
//!
//! Closing a socket that has unread input, or receives input later, sends a TCP reset, which can discard data sent
//! earlier. A peer that sends a close frame and then answers an in-flight ping would lose the reply to its close.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd as _, OwnedFd};

use socket2::SockRef;

use super::state::unacknowledged_bytes;

/// Seconds a socket lingers. The period repeats while the socket has unacknowledged data.
const LINGER_S: u32 = 2;

/// Maximum total linger time in seconds.
const MAX_LINGER_S: u32 = 30;

/// Maximum number of lingering sockets per shard. Beyond it, those due next are closed early.
const MAX_LINGERING: usize = 1024;

/// Half-closed sockets waiting to be closed, ordered by their next check.
#[derive(Debug, Default)]
pub(crate) struct LingeringCloseQueue(VecDeque<LingeringSocket>);

#[derive(Debug)]
struct LingeringSocket {
    socket: OwnedFd,
    /// Times, in timer wheel seconds, at which this half-closed socket is next checked for unacknowledged data, and at
    /// which it is closed regardless.
    check_at_s: u32,
    deadline_s: u32,
}

impl LingeringCloseQueue {
    /// Shuts down the sending side of a socket and schedules its close.
    pub(crate) fn push(&mut self, socket: OwnedFd, now_s: u32) {
        // SAFETY: the descriptor is open.
        unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_WR) };
        self.shrink_to(MAX_LINGERING - 1);
        self.0.push_back(LingeringSocket { socket, check_at_s: now_s + LINGER_S, deadline_s: now_s + MAX_LINGER_S });
    }

    /// Closes lingering sockets early, soonest due first, until at most `max_len` remain.
    pub(crate) fn shrink_to(&mut self, max_len: usize) {
        self.0.drain(..self.0.len().saturating_sub(max_len));
    }

    /// Closes the sockets whose linger time has elapsed.
    pub(crate) fn tick(&mut self, now_s: u32) {
        while let Some(entry) = self.0.pop_front_if(|entry| entry.check_at_s <= now_s) {
            // A reset socket keeps reporting unacknowledged bytes, so check that it is still connected.
            let is_connected = || SockRef::from(&entry.socket).peer_addr().is_ok();
            if now_s < entry.deadline_s && unacknowledged_bytes(&entry.socket) > 0 && is_connected() {
                self.0.push_back(LingeringSocket { check_at_s: now_s + LINGER_S, ..entry });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;
    use crate::test_support::pair;

    /// Whether the queue empties well before the maximum linger time. Sleeps between ticks to allow for delayed ACKs.
    fn is_gone_early(lingering: &mut LingeringCloseQueue, now_s: u32) -> bool {
        (now_s..now_s + MAX_LINGER_S / 2).any(|now_s| {
            std::thread::sleep(Duration::from_millis(100));
            lingering.tick(now_s);
            lingering.0.is_empty()
        })
    }

    /// Returns a queue with one socket that has a full send buffer, the bytes written, and the peer.
    fn with_backlog() -> (LingeringCloseQueue, usize, TcpStream) {
        let (mut lingering, (mut socket, peer), mut bytes) = (LingeringCloseQueue::default(), pair(), 0);
        socket.set_nonblocking(true).unwrap();
        while let Ok(taken) = socket.write(&[b'x'; 65_536]) {
            bytes += taken;
        }
        lingering.push(socket.into(), 0);
        (lingering, bytes, peer)
    }

    #[test]
    fn socket_lingers_for_slow_reader_up_to_limit() {
        let (mut lingering, bytes, mut peer) = with_backlog();
        (1..=10).for_each(|now_s| lingering.tick(now_s));
        peer.write_all(b"pong").unwrap();
        assert_eq!(peer.read_to_end(&mut Vec::new()).unwrap(), bytes);

        let (mut lingering, _, _peer) = with_backlog();
        (1..=MAX_LINGER_S).for_each(|now_s| lingering.tick(now_s));
        assert!(lingering.0.is_empty());

        let (mut lingering, _, peer) = with_backlog();
        drop(peer);
        assert!(is_gone_early(&mut lingering, 1), "a reset socket is closed early");
    }

    #[test]
    fn final_bytes_arrive_despite_input_and_queue_is_bounded() {
        let mut lingering = LingeringCloseQueue::default();
        let (mut socket, mut peer) = pair();
        peer.write_all(b"unread").unwrap();
        socket.write_all(b"farewell").unwrap();
        lingering.push(socket.into(), 10);
        peer.write_all(b"more").unwrap();
        let mut received = String::new();
        peer.read_to_string(&mut received).unwrap();
        assert_eq!(received, "farewell");
        lingering.tick(11);
        assert_eq!(lingering.0.len(), 1);
        assert!(is_gone_early(&mut lingering, 12));
        let file = || std::fs::File::open("/dev/null").unwrap().into();
        (0..2 * MAX_LINGERING).for_each(|_| lingering.push(file(), 0));
        assert_eq!(lingering.0.len(), MAX_LINGERING);
    }
}
