//! Level-triggered epoll wrapper with nanosecond timeouts (`epoll_pwait2`).

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// The epoll event mask that a socket is registered with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EpollInterest(u32);

impl EpollInterest {
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const READ: Self = Self(libc::EPOLLIN as u32 | libc::EPOLLRDHUP as u32);
    const WRITE: Self = Self(libc::EPOLLOUT as u32);
    pub(crate) const BOTH: Self = Self(Self::READ.0 | Self::WRITE.0);
}

/// An epoll event: whether the socket that was registered with `token` is readable or writable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EpollEvent {
    pub token: u64,
    pub readable: bool,
    pub writable: bool,
}

/// An epoll instance and its event buffer.
pub(crate) struct Epoll {
    epoll: OwnedFd,
    events: Vec<libc::epoll_event>,
    ready: usize,
}

impl Epoll {
    /// Creates an epoll instance that returns at most `capacity` events per wait.
    ///
    /// # Errors
    ///
    /// Fails if `epoll_create1` fails, for example at the file descriptor limit.
    pub(crate) fn new(capacity: usize) -> io::Result<Self> {
        // SAFETY: epoll_create1 takes flags and touches no memory.
        let fd = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: `fd` was just created and has no other owner.
        let epoll = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Self { epoll, events: vec![libc::epoll_event { events: 0, u64: 0 }; capacity.max(1)], ready: 0 })
    }

    /// Registers `fd`; its events carry `token`.
    ///
    /// # Errors
    ///
    /// Fails if `epoll_ctl` fails, for example at the `fs.epoll.max_user_watches` limit.
    pub(crate) fn add(&self, fd: RawFd, token: u64, interest: EpollInterest) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, fd, token, interest)
    }

    /// Changes the event mask of `fd`.
    ///
    /// # Errors
    ///
    /// Fails if `fd` is not registered.
    pub(crate) fn change(&self, fd: RawFd, token: u64, interest: EpollInterest) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, fd, token, interest)
    }

    fn control(&self, operation: libc::c_int, fd: RawFd, token: u64, interest: EpollInterest) -> io::Result<()> {
        let mut event = libc::epoll_event { events: interest.0, u64: token };
        // SAFETY: `event` is valid for the call; bad descriptors are reported as errors.
        let failed = unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, fd, &raw mut event) } != 0;
        if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Waits up to `timeout_ns` (0 polls) and returns the number of ready events. An interrupted wait returns 0.
    ///
    /// # Errors
    ///
    /// Returns any error of `epoll_pwait2` other than `EINTR`.
    pub(crate) fn wait(&mut self, timeout_ns: u64) -> io::Result<usize> {
        let timeout = libc::timespec {
            tv_sec: (timeout_ns / 1_000_000_000) as i64,
            tv_nsec: (timeout_ns % 1_000_000_000) as i64,
        };
        // SAFETY: `events` has the capacity given and the timespec is valid; no signal mask is passed.
        let count = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                self.epoll.as_raw_fd(),
                self.events.as_mut_ptr(),
                self.events.len() as libc::c_int,
                &raw const timeout,
                std::ptr::null::<libc::sigset_t>(),
                0usize,
            )
        };
        self.ready = match usize::try_from(count) {
            Ok(count) => count,
            Err(_) => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => 0,
                error => return Err(error),
            },
        };
        Ok(self.ready)
    }

    /// Returns the event at index `at` from the last wait.
    #[must_use]
    pub(crate) fn event(&self, at: usize) -> EpollEvent {
        let event = self.events[..self.ready][at];
        let flags = event.events;
        let broken = (libc::EPOLLERR | libc::EPOLLHUP) as u32;
        EpollEvent {
            token: event.u64,
            readable: flags & (libc::EPOLLIN as u32 | libc::EPOLLRDHUP as u32 | broken) != 0,
            writable: flags & (libc::EPOLLOUT as u32 | broken) != 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn reports_ready_sockets() {
        let (mut near, far) = UnixStream::pair().unwrap();
        let mut poll = Epoll::new(4).unwrap();
        poll.add(far.as_raw_fd(), 7, EpollInterest::READ).unwrap();
        assert_eq!(poll.wait(0).unwrap(), 0);
        near.write_all(b"x").unwrap();
        assert_eq!(poll.wait(1_000_000_000).unwrap(), 1);
        let event = poll.event(0);
        assert_eq!((event.token, event.readable, event.writable), (7, true, false));
        poll.change(far.as_raw_fd(), 7, EpollInterest::NONE).unwrap();
        assert_eq!(poll.wait(1_000).unwrap(), 0);
    }
}
