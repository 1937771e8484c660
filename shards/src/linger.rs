//! Sockets whose last bytes may still be on their way. Closing one with something unread, or that comes to something later,
//! resets it, and a reset overtakes what was sent before: a peer that has closed and then answers a ping that was under way
//! would not get the answer to its close.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd as _, OwnedFd};

use socket2::SockRef;

use crate::conn::unacknowledged_bytes;

/// How long a socket stays, in seconds of the wheel, and as long again while its peer's host has not got everything.
const LINGER_S: u32 = 2;

/// How long at most.
const MAX_LINGER_S: u32 = 30;

/// Sockets that stay at once. Where there are more, those go that are next.
const MAX_LINGERING: usize = 1024;

/// The sockets, in the order in which they are looked at.
#[derive(Debug, Default)]
pub(crate) struct Lingering(VecDeque<Kept>);

#[derive(Debug)]
struct Kept {
    socket: OwnedFd,
    /// The second at which it is looked at next, and that at which it goes in any case.
    look_s: u32,
    last_s: u32,
}

impl Lingering {
    /// Says that nothing more follows, and closes the socket later.
    pub(crate) fn keep(&mut self, socket: OwnedFd, now_s: u32) {
        // SAFETY: the descriptor is open.
        unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_WR) };
        self.shorten(MAX_LINGERING - 1);
        self.0.push_back(Kept { socket, look_s: now_s + LINGER_S, last_s: now_s + MAX_LINGER_S });
    }

    /// Closes those that are next, so that `most` are left.
    pub(crate) fn shorten(&mut self, most: usize) {
        self.0.drain(..self.0.len().saturating_sub(most));
    }

    /// Closes those whose time is over.
    pub(crate) fn tick(&mut self, now_s: u32) {
        while let Some(kept) = self.0.pop_front_if(|kept| kept.look_s <= now_s) {
            // One that was reset has no peer any more, and counts its bytes for ever.
            let is_connected = || SockRef::from(&kept.socket).peer_addr().is_ok();
            if now_s < kept.last_s && unacknowledged_bytes(&kept.socket) > 0 && is_connected() {
                self.0.push_back(Kept { look_s: now_s + LINGER_S, ..kept });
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
    use crate::loopback_tests::pair;

    /// Whether all go from `now_s` on, long before they have to. The kernel takes its time for an acknowledgement.
    fn is_gone_early(lingering: &mut Lingering, now_s: u32) -> bool {
        (now_s..now_s + MAX_LINGER_S / 2).any(|now_s| {
            std::thread::sleep(Duration::from_millis(100));
            lingering.tick(now_s);
            lingering.0.is_empty()
        })
    }

    /// A socket that is kept at second 0 with more than its peer takes, how much that is, and the peer.
    fn with_backlog() -> (Lingering, usize, TcpStream) {
        let (mut lingering, (mut socket, peer), mut bytes) = (Lingering::default(), pair(), 0);
        socket.set_nonblocking(true).unwrap();
        while let Ok(taken) = socket.write(&[b'x'; 65_536]) {
            bytes += taken;
        }
        lingering.keep(socket.into(), 0);
        (lingering, bytes, peer)
    }

    #[test]
    fn whoever_reads_slowly_is_waited_for_but_not_for_ever() {
        let (mut lingering, bytes, mut peer) = with_backlog();
        (1..=10).for_each(|now_s| lingering.tick(now_s));
        peer.write_all(b"pong").unwrap();
        assert_eq!(peer.read_to_end(&mut Vec::new()).unwrap(), bytes);

        let (mut lingering, _, _peer) = with_backlog();
        (1..=MAX_LINGER_S).for_each(|now_s| lingering.tick(now_s));
        assert!(lingering.0.is_empty());

        let (mut lingering, _, peer) = with_backlog();
        drop(peer);
        assert!(is_gone_early(&mut lingering, 1), "it was reset");
    }

    #[test]
    fn the_last_words_arrive_although_more_comes_and_few_sockets_stay() {
        let mut lingering = Lingering::default();
        let (mut socket, mut peer) = pair();
        peer.write_all(b"unread").unwrap();
        socket.write_all(b"farewell").unwrap();
        lingering.keep(socket.into(), 10);
        peer.write_all(b"more").unwrap();
        let mut heard = String::new();
        peer.read_to_string(&mut heard).unwrap();
        assert_eq!(heard, "farewell");
        lingering.tick(11);
        assert_eq!(lingering.0.len(), 1);
        assert!(is_gone_early(&mut lingering, 12));
        let file = || std::fs::File::open("/dev/null").unwrap().into();
        (0..2 * MAX_LINGERING).for_each(|_| lingering.keep(file(), 0));
        assert_eq!(lingering.0.len(), MAX_LINGERING);
    }
}
