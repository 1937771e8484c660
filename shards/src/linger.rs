//! Sockets whose last bytes may still be on their way. Closing one with something unread, or that comes to something later,
//! resets it, and a reset overtakes what was sent before: a peer that has closed and then answers a ping that was under way
//! would not get the answer to its close.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd as _, OwnedFd};

/// How long a socket stays, in seconds of the wheel. Its peer has seen the end long before.
const LINGER_S: u32 = 2;

/// Sockets that stay at once. Where there are more, the oldest go.
const MAX_LINGERING: usize = 1024;

/// The sockets, oldest first, each with the second at which it goes.
#[derive(Debug, Default)]
pub(crate) struct Lingering(VecDeque<(u32, OwnedFd)>);

impl Lingering {
    /// Says that nothing more follows, and closes the socket later.
    pub(crate) fn keep(&mut self, socket: OwnedFd, now_s: u32) {
        // SAFETY: the descriptor is open.
        unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_WR) };
        self.shorten(MAX_LINGERING - 1);
        self.0.push_back((now_s + LINGER_S, socket));
    }

    /// Closes the oldest, so that `most` are left.
    pub(crate) fn shorten(&mut self, most: usize) {
        self.0.drain(..self.0.len().saturating_sub(most));
    }

    /// Closes those whose time is over.
    pub(crate) fn tick(&mut self, now_s: u32) {
        while self.0.pop_front_if(|(until_s, _)| *until_s <= now_s).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_last_words_arrive_although_more_comes_and_few_sockets_stay() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut lingering = Lingering::default();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut socket = listener.accept().unwrap().0;
        peer.write_all(b"unread").unwrap();
        socket.write_all(b"farewell").unwrap();
        lingering.keep(socket.into(), 10);
        peer.write_all(b"more").unwrap();
        let mut heard = String::new();
        peer.read_to_string(&mut heard).unwrap();
        assert_eq!(heard, "farewell");
        lingering.tick(11);
        assert_eq!(lingering.0.len(), 1);
        lingering.tick(12);
        assert!(lingering.0.is_empty());
        let file = || std::fs::File::open("/dev/null").unwrap().into();
        (0..2 * MAX_LINGERING).for_each(|_| lingering.keep(file(), 0));
        assert_eq!(lingering.0.len(), MAX_LINGERING);
    }
}
