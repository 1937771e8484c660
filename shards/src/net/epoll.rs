//! The epoll reactor, for hosts on which io_uring is unavailable.
//!
//! Registrations are edge-triggered, like io_uring's multishot polls, so the event loop treats both reactors alike.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use crate::connection::state::ConnId;
use crate::net::reactor::ReactorEvent;

/// Maximum events per wait. The rest stay on the kernel's ready list for the next wait.
const MAX_EVENTS: usize = 1024;

/// Token of the inbox eventfd. A packed `ConnId` has at most 60 bits.
const WAKEUP_TOKEN: u64 = u64::MAX;

const READ_INTEREST: i32 = libc::EPOLLIN | libc::EPOLLRDHUP | libc::EPOLLET;
const FAILED: i32 = libc::EPOLLHUP | libc::EPOLLERR;

/// An epoll instance. Clones refer to the same one.
#[derive(Clone)]
pub(crate) struct EpollSet(Arc<OwnedFd>);

impl EpollSet {
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: `epoll_create1` takes no pointers.
        let fd = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is valid and has no other owner.
        Ok(Self(Arc::new(unsafe { OwnedFd::from_raw_fd(fd) })))
    }

    /// Calls `epoll_ctl`.
    pub(crate) fn control(&self, operation: i32, fd: RawFd, interest: i32, token: u64) -> io::Result<()> {
        let mut event = libc::epoll_event { events: interest as u32, u64: token };
        // SAFETY: `event` is valid for the call.
        match unsafe { libc::epoll_ctl(self.as_raw_fd(), operation, fd, &raw mut event) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Removes a socket. Call it before closing the descriptor: a registration lasts as long as any duplicate, such as
    /// the HTTP server's, is open.
    pub(crate) fn deregister(&self, fd: RawFd) {
        // This fails only if the socket was never registered.
        let _ = self.control(libc::EPOLL_CTL_DEL, fd, 0, 0);
    }
}

impl AsRawFd for EpollSet {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Readiness polling of one shard with epoll.
pub(crate) struct EpollReactor {
    set: EpollSet,
    ready: Vec<libc::epoll_event>,
    /// Cleared if `epoll_pwait2` (Linux 5.11) is missing or denied by a seccomp filter.
    has_pwait2: bool,
}

impl EpollReactor {
    pub(crate) fn new(set: EpollSet) -> Self {
        Self { set, ready: vec![libc::epoll_event { events: 0, u64: 0 }; MAX_EVENTS], has_pwait2: true }
    }

    /// Registers a socket for reading. Data that is already buffered is reported too.
    pub(crate) fn poll_readable(&self, fd: RawFd, id: ConnId) -> io::Result<()> {
        self.set.control(libc::EPOLL_CTL_ADD, fd, READ_INTEREST, id.to_word())
    }

    /// Requests an event as soon as a registered socket is writable, which may be now.
    ///
    /// The interest is never withdrawn. That causes no extra wakeups, because TCP signals free space only after a send
    /// found none, but later read events also report the socket as writable.
    pub(crate) fn poll_writable(&self, fd: RawFd, id: ConnId) -> io::Result<()> {
        self.set.control(libc::EPOLL_CTL_MOD, fd, READ_INTEREST | libc::EPOLLOUT, id.to_word())
    }

    /// Registers the inbox eventfd.
    pub(crate) fn poll_wakeup(&self, fd: RawFd) -> io::Result<()> {
        self.set.control(libc::EPOLL_CTL_ADD, fd, libc::EPOLLIN | libc::EPOLLET, WAKEUP_TOKEN)
    }

    /// Waits up to `timeout` for an event and appends the available events. A zero timeout does not block.
    pub(crate) fn wait(&mut self, timeout: Duration, events: &mut Vec<ReactorEvent>) -> io::Result<()> {
        let count = match self.fill_ready(timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            result => result?,
        };
        for event in self.ready.iter().take(count) {
            let (flags, token) = (event.events as i32, event.u64);
            if token == WAKEUP_TOKEN {
                events.push(ReactorEvent::Wakeup { still_armed: true });
                continue;
            }
            let id = ConnId::from_word(token);
            let hung_up = flags & (libc::EPOLLRDHUP | FAILED) != 0;
            if hung_up || flags & libc::EPOLLIN != 0 {
                events.push(ReactorEvent::Readable { id, hung_up, still_armed: true });
            }
            // Unlike an io_uring write poll, this is not triggered by a half-close, so the caller need not know of one.
            if flags & (libc::EPOLLOUT | FAILED) != 0 {
                events.push(ReactorEvent::Writable { id, hung_up: false, still_armed: false });
            }
        }
        Ok(())
    }

    /// Returns the number of events stored in `self.ready`. The timeout of `epoll_wait` is in milliseconds, which is too
    /// coarse for pacing, so other calls do the blocking.
    fn fill_ready(&mut self, timeout: Duration) -> io::Result<usize> {
        let checked = |count: libc::c_long| usize::try_from(count).map_err(|_| io::Error::last_os_error());
        let (fd, ready, capacity) = (self.set.as_raw_fd(), self.ready.as_mut_ptr(), MAX_EVENTS as libc::c_int);
        if !timeout.is_zero() {
            let limit = libc::timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
            let no_mask = std::ptr::null::<libc::sigset_t>();
            if self.has_pwait2 {
                // SAFETY: `ready` has room for `capacity` events, and `limit` is valid for the call.
                let count = unsafe {
                    libc::syscall(libc::SYS_epoll_pwait2, fd, ready, capacity, &raw const limit, no_mask, 0_usize)
                };
                match checked(count) {
                    Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM | libc::EACCES)) => {
                        self.has_pwait2 = false;
                    }
                    result => return result,
                }
            }
            let mut poll_fd = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointers refer to one valid `pollfd` and one valid `timespec`.
            checked(unsafe { libc::ppoll(&raw mut poll_fd, 1, &raw const limit, no_mask) }.into())?;
        }
        // SAFETY: `ready` has room for `capacity` events.
        checked(unsafe { libc::epoll_wait(fd, ready, capacity, 0) }.into())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::Shutdown;

    use super::*;
    use crate::test_support::pair;

    const ID: ConnId = ConnId { index: 3, generation: 7 };
    const SHORT: Duration = Duration::from_millis(5);
    const LONG: Duration = Duration::from_secs(60);
    const WRITABLE: ReactorEvent = ReactorEvent::Writable { id: ID, hung_up: false, still_armed: false };

    fn readable(hung_up: bool) -> ReactorEvent {
        ReactorEvent::Readable { id: ID, hung_up, still_armed: true }
    }

    fn reactor() -> EpollReactor {
        EpollReactor::new(EpollSet::new().unwrap())
    }

    fn wait(reactor: &mut EpollReactor, timeout: Duration) -> Vec<ReactorEvent> {
        let mut events = Vec::new();
        reactor.wait(timeout, &mut events).unwrap();
        events
    }

    #[test]
    fn every_arrival_and_eof_is_reported_once() {
        for has_pwait2 in [true, false] {
            let mut reactor = EpollReactor { has_pwait2, ..reactor() };
            let (server, mut client) = pair();
            reactor.poll_readable(server.as_raw_fd(), ID).unwrap();
            for _ in 0..3 {
                client.write_all(b"row").unwrap();
                assert_eq!(wait(&mut reactor, LONG), [readable(false)]);
                assert_eq!(wait(&mut reactor, SHORT), []);
            }
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(wait(&mut reactor, LONG), [readable(true)]);
        }
    }

    #[test]
    fn half_closed_socket_is_reported_when_it_has_space_again() {
        let mut reactor = reactor();
        let (mut server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), ID).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(wait(&mut reactor, LONG), [readable(true)]);
        server.set_nonblocking(true).unwrap();
        let sent_bytes: usize = std::iter::from_fn(|| server.write(&[0; 1 << 16]).ok()).sum();
        reactor.poll_writable(server.as_raw_fd(), ID).unwrap();
        client.read_exact(&mut vec![0; sent_bytes]).unwrap();
        assert!(wait(&mut reactor, LONG).contains(&WRITABLE));
    }

    #[test]
    fn deregistered_socket_is_silent_while_a_duplicate_is_open() {
        let mut reactor = reactor();
        let (server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), ID).unwrap();
        let mut duplicate = server.try_clone().unwrap();
        reactor.set.deregister(server.as_raw_fd());
        drop(server);
        client.write_all(b"row").unwrap();
        duplicate.read_exact(&mut [0]).unwrap();
        assert_eq!(wait(&mut reactor, SHORT), []);
    }
}
