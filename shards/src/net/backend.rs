//! The choice between io_uring and epoll, and the reactor that hides it from the event loop.

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use crate::connection::state::ConnId;
use crate::net::epoll::{EpollReactor, EpollSet};
use crate::net::reactor::{IoUringReactor, ReactorEvent};

/// The kernel interface with which a shard polls and sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IoBackend {
    /// io_uring, or epoll with a warning if the rings cannot be created.
    #[default]
    Auto,
    /// io_uring only.
    Uring,
    /// epoll, and one `send` call per socket. Needs no locked memory.
    Epoll,
}

/// A shard's source of readiness events.
#[expect(clippy::large_enum_variant, reason = "there is one per shard")]
pub(crate) enum Reactor {
    Uring(IoUringReactor),
    Epoll(EpollReactor),
}

impl Reactor {
    /// Creates a reactor on `epoll`, or on a new io_uring if that is `None`.
    pub(crate) fn new(epoll: Option<EpollSet>) -> io::Result<Self> {
        Ok(match epoll {
            Some(set) => Self::Epoll(EpollReactor::new(set)),
            None => Self::Uring(IoUringReactor::new()?),
        })
    }

    /// Reports every arrival on a socket from now on. Fails if the `fs.epoll.max_user_watches` limit is reached.
    pub(crate) fn poll_readable(&mut self, fd: RawFd, id: ConnId) -> io::Result<()> {
        match self {
            Self::Uring(reactor) => reactor.poll_readable(fd, id),
            Self::Epoll(reactor) => reactor.poll_readable(fd, id)?,
        }
        Ok(())
    }

    /// Reports when a socket is writable; see [`IoUringReactor::poll_writable`].
    pub(crate) fn poll_writable(&mut self, fd: RawFd, id: ConnId, multishot: bool) -> io::Result<()> {
        match self {
            Self::Uring(reactor) => reactor.poll_writable(fd, id, multishot),
            Self::Epoll(reactor) => reactor.poll_writable(fd, id)?,
        }
        Ok(())
    }

    /// Reports every write to the inbox eventfd from now on.
    pub(crate) fn poll_wakeup(&mut self, fd: RawFd) -> io::Result<()> {
        match self {
            Self::Uring(reactor) => reactor.poll_wakeup(fd),
            Self::Epoll(reactor) => reactor.poll_wakeup(fd)?,
        }
        Ok(())
    }

    /// Cancels the io_uring polls of a removed connection. With epoll, the engine has deregistered it already.
    pub(crate) fn cancel_polls(&mut self, id: ConnId, has_write_poll: bool) {
        if let Self::Uring(reactor) = self {
            reactor.cancel_polls(id, has_write_poll);
        }
    }

    /// Waits up to `timeout` for an event and appends the available events. A zero timeout does not block.
    pub(crate) fn wait(&mut self, timeout: Duration, events: &mut Vec<ReactorEvent>) -> io::Result<()> {
        match self {
            Self::Uring(reactor) => reactor.wait(timeout, events),
            Self::Epoll(reactor) => reactor.wait(timeout, events),
        }
    }
}
