//! A shard's readiness reactor: polls sockets and the inbox eventfd on one io_uring.
//!
//! Reads use multishot polls, which are edge-triggered: they report each arrival, not data left unread. New polls and
//! cancellations are submitted with the next wait, so a wait costs one system call.
//!
//! A poll holds a reference to its socket. The socket stays open until the poll is cancelled, even after its descriptor
//! is closed.

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue, types};

use crate::connection::state::ConnId;

/// Submission queue size. When it fills, entries are submitted before the next wait.
const SQ_ENTRIES: u32 = 256;

/// Completion queue size. Further completions go to the kernel's overflow list.
const CQ_ENTRIES: u32 = 4096;

/// Bit position of the poll kind in `user_data`, above the packed `ConnId`.
const KIND_BITS: u32 = 60;
const READ: u64 = 0;
const WRITE: u64 = 1;
const WAKEUP: u64 = 2;
const CANCEL: u64 = 3;

/// A readiness event returned by the reactor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReactorEvent {
    /// A socket has new data or EOF.
    Readable {
        /// Connection that became readable.
        id: ConnId,
        /// The peer has shut down its sending side, or the socket failed.
        hung_up: bool,
        /// Whether the io_uring read poll stays registered after this event.
        still_armed: bool,
    },
    /// A publisher's pipe in shared memory has input. The shard finds these itself.
    RingReadable {
        /// Connection that has the pipe.
        id: ConnId,
    },
    /// A full socket may accept data again.
    Writable {
        /// Connection that became writable.
        id: ConnId,
        /// Whether the peer has shut down its sending side. If so, a one-shot write poll on the socket completes
        /// immediately, even while its send buffer is still full.
        hung_up: bool,
        /// Whether the io_uring write poll stays registered after this event.
        still_armed: bool,
    },
    /// The inbox eventfd was signalled.
    Wakeup {
        /// Whether the io_uring poll on the eventfd stays registered after this event.
        still_armed: bool,
    },
}

/// An io_uring used for readiness polling by one shard.
pub(crate) struct IoUringReactor {
    ring: IoUring,
    /// io_uring entries that did not fit in the submission queue and wait here, in order, to be submitted.
    overflow: VecDeque<squeue::Entry>,
}

impl IoUringReactor {
    /// Creates a reactor that only the calling thread may use.
    pub(crate) fn new() -> io::Result<Self> {
        // Prefer `DEFER_TASKRUN`, which runs completion work only when the shard waits. Kernels before 6.1 lack it.
        let ring = IoUring::builder()
            .setup_cqsize(CQ_ENTRIES)
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .build(SQ_ENTRIES)
            .or_else(|_| IoUring::builder().setup_cqsize(CQ_ENTRIES).build(SQ_ENTRIES))?;
        Ok(Self { ring, overflow: VecDeque::new() })
    }

    /// Registers a multishot read poll, which also reports data that is already buffered.
    pub(crate) fn poll_readable(&mut self, fd: RawFd, id: ConnId) {
        let events = (libc::POLLIN | libc::POLLRDHUP) as u32;
        let poll = opcode::PollAdd::new(types::Fd(fd), events).multi(true).build();
        self.push(poll.user_data(user_data(READ, id)));
    }

    /// Registers a write poll. A `multishot` poll fires each time the socket stops being full.
    pub(crate) fn poll_writable(&mut self, fd: RawFd, id: ConnId, multishot: bool) {
        let poll = opcode::PollAdd::new(types::Fd(fd), libc::POLLOUT as u32).multi(multishot).build();
        self.push(poll.user_data(user_data(WRITE, id)));
    }

    /// Registers a multishot poll on the inbox eventfd.
    pub(crate) fn poll_wakeup(&mut self, fd: RawFd) {
        let poll = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).multi(true).build();
        self.push(poll.user_data(WAKEUP << KIND_BITS));
    }

    /// Cancels a connection's read poll and, if `has_write_poll` is set, its write poll.
    pub(crate) fn cancel_polls(&mut self, id: ConnId, has_write_poll: bool) {
        // Use `AsyncCancel`. `PollRemove` fails while the poll is being completed, which would leak the poll and its
        // socket.
        for kind in [READ].into_iter().chain(has_write_poll.then_some(WRITE)) {
            self.push(opcode::AsyncCancel::new(user_data(kind, id)).build().user_data(CANCEL << KIND_BITS));
        }
    }

    fn push(&mut self, entry: squeue::Entry) {
        self.overflow.push_back(entry);
        self.drain_overflow();
    }

    /// Moves overflow entries into the submission queue for as long as the kernel accepts them.
    fn drain_overflow(&mut self) {
        while let Some(entry) = self.overflow.front() {
            // SAFETY: poll and cancel entries refer to no user memory.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                self.overflow.pop_front();
            } else if self.ring.submit().is_err() {
                // The io_uring submission failed because the kernel is out of memory or completion queue space. Keep
                // the remaining entries; the reactor's next wait retries them.
                return;
            }
        }
    }

    /// Waits up to `timeout` for an event and appends all available events. A zero timeout does not block.
    pub(crate) fn wait(&mut self, timeout: Duration, events: &mut Vec<ReactorEvent>) -> io::Result<()> {
        // Enter the kernel even if completions are ready, so that pending entries are submitted. Before Linux 6.1,
        // completions arrive asynchronously, so a busy shard always has some.
        let has_events = !self.ring.completion().is_empty();
        self.enter(if has_events { Duration::ZERO } else { timeout })?;
        for entry in self.ring.completion() {
            events.extend(decode_event(&entry));
        }
        Ok(())
    }

    fn enter(&mut self, timeout: Duration) -> io::Result<()> {
        self.drain_overflow();
        let entered = if timeout.is_zero() {
            let mut submission = self.ring.submission();
            submission.sync();
            let idle = submission.is_empty() && !submission.taskrun() && !submission.cq_overflow();
            drop(submission);
            if idle && (self.ring.params().is_setup_single_issuer() || !self.ring.completion().is_empty()) {
                return Ok(());
            }
            self.ring.submit()
        } else {
            let limit = Timespec::new().sec(timeout.as_secs()).nsec(timeout.subsec_nanos());
            self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&limit))
        };
        match entered {
            Ok(_) => Ok(()),
            Err(error)
                if matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

fn user_data(kind: u64, id: ConnId) -> u64 {
    kind << KIND_BITS | id.to_word()
}

fn decode_event(entry: &cqueue::Entry) -> Option<ReactorEvent> {
    let id = ConnId::from_word(entry.user_data());
    let (result, still_armed) = (entry.result(), cqueue::more(entry.flags()));
    match entry.user_data() >> KIND_BITS {
        // A cancelled socket poll produces no readiness event.
        READ | WRITE if result == -libc::ECANCELED => None,
        // Report a failed poll as readiness, so that the next read or write on the socket returns the actual error.
        READ => {
            let ends = i32::from(libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR);
            Some(ReactorEvent::Readable { id, hung_up: result < 0 || result & ends != 0, still_armed })
        }
        WRITE => Some(ReactorEvent::Writable {
            id,
            hung_up: result > 0 && result & i32::from(libc::POLLRDHUP) != 0,
            still_armed,
        }),
        WAKEUP => Some(ReactorEvent::Wakeup { still_armed }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::test_support::pair;

    const LONG: Duration = Duration::from_secs(60);

    fn id(index: u32) -> ConnId {
        ConnId { index, generation: 7 }
    }

    fn next(reactor: &mut IoUringReactor) -> Vec<ReactorEvent> {
        let mut events = Vec::new();
        reactor.wait(LONG, &mut events).unwrap();
        events
    }

    #[test]
    fn every_arrival_and_eof_is_reported() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), id(3));
        for _ in 0..3 {
            client.write_all(b"row").unwrap();
            assert_eq!(next(&mut reactor), [ReactorEvent::Readable { id: id(3), hung_up: false, still_armed: true }]);
        }
        drop(client);
        let events = next(&mut reactor);
        assert!(matches!(events[..], [ReactorEvent::Readable { hung_up: true, .. }]), "{events:?}");
    }

    #[test]
    fn idle_socket_produces_no_events() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, _client) = pair();
        reactor.poll_readable(server.as_raw_fd(), id(1));
        let mut events = Vec::new();
        reactor.wait(Duration::ZERO, &mut events).unwrap();
        reactor.wait(Duration::from_millis(5), &mut events).unwrap();
        assert_eq!(events, []);
    }

    #[test]
    fn zero_timeout_wait_returns_new_events() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), id(1));
        let mut events = Vec::new();
        reactor.wait(Duration::ZERO, &mut events).unwrap();
        client.write_all(b"row").unwrap();
        while events.is_empty() {
            reactor.wait(Duration::ZERO, &mut events).unwrap();
        }
        assert_eq!(events, [ReactorEvent::Readable { id: id(1), hung_up: false, still_armed: true }]);
    }

    #[test]
    fn ring_without_defer_taskrun_submits_while_events_are_pending() {
        let mut reactor = IoUringReactor { ring: IoUring::new(SQ_ENTRIES).unwrap(), overflow: VecDeque::new() };
        let ((busy, mut sender), (new, _client)) = (pair(), pair());
        reactor.poll_readable(busy.as_raw_fd(), id(1));
        let mut events = Vec::new();
        reactor.wait(Duration::ZERO, &mut events).unwrap();
        reactor.poll_writable(new.as_raw_fd(), id(2), false);
        sender.write_all(b"row").unwrap();
        let began = std::time::Instant::now();
        while reactor.ring.completion().is_empty() {
            assert!(began.elapsed() < LONG, "no completion arrived");
            std::thread::yield_now();
        }
        reactor.wait(LONG, &mut events).unwrap();
        assert!(
            events.contains(&ReactorEvent::Writable { id: id(2), hung_up: false, still_armed: false }),
            "{events:?}"
        );
    }

    #[test]
    fn overflowed_completions_are_returned() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, _client) = pair();
        (0..4 * CQ_ENTRIES).for_each(|index| reactor.poll_writable(server.as_raw_fd(), id(index), false));
        let mut events = Vec::new();
        (0..10).for_each(|_| reactor.wait(Duration::ZERO, &mut events).unwrap());
        assert_eq!(events.len(), 4 * CQ_ENTRIES as usize);
    }

    #[test]
    fn writability_is_reported_once() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, _client) = pair();
        reactor.poll_writable(server.as_raw_fd(), id(2), false);
        assert_eq!(next(&mut reactor), [ReactorEvent::Writable { id: id(2), hung_up: false, still_armed: false }]);
        let mut events = Vec::new();
        reactor.wait(Duration::from_millis(5), &mut events).unwrap();
        assert_eq!(events, []);
    }

    #[test]
    fn cancelling_polls_closes_dropped_socket() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), id(4));
        let mut events = Vec::new();
        reactor.wait(Duration::ZERO, &mut events).unwrap();
        drop(server);
        reactor.cancel_polls(id(4), true);
        reactor.wait(Duration::from_millis(1), &mut events).unwrap();
        assert_eq!(events, []);
        client.set_read_timeout(Some(LONG)).unwrap();
        assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), 0);
    }

    #[test]
    fn cancelling_polls_during_arrival_closes_socket() {
        let mut reactor = IoUringReactor::new().unwrap();
        let (server, mut client) = pair();
        reactor.poll_readable(server.as_raw_fd(), id(5));
        let mut events = Vec::new();
        reactor.wait(Duration::from_millis(1), &mut events).unwrap();
        // The next wait submits the cancellation before the kernel reports this arrival.
        client.write_all(b"row").unwrap();
        drop(server);
        reactor.cancel_polls(id(5), false);
        for _ in 0..3 {
            reactor.wait(Duration::from_millis(1), &mut events).unwrap();
        }
        client.set_read_timeout(Some(LONG)).unwrap();
        // Unread data turns the close into a reset.
        let end = client.read_to_end(&mut Vec::new());
        assert!(
            matches!(&end, Ok(0)) || end.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ECONNRESET)),
            "{end:?}"
        );
    }

    #[test]
    fn more_polls_than_sq_entries_are_all_armed() {
        let mut reactor = IoUringReactor::new().unwrap();
        let mut pairs: Vec<_> = (0..SQ_ENTRIES + 50).map(|_| pair()).collect();
        for (index, (server, client)) in pairs.iter_mut().enumerate() {
            reactor.poll_readable(server.as_raw_fd(), id(index as u32));
            client.write_all(b"row").unwrap();
        }
        let mut seen = std::collections::HashSet::new();
        while seen.len() < pairs.len() {
            let events = next(&mut reactor);
            assert!(!events.is_empty(), "only {} of {} were reported", seen.len(), pairs.len());
            seen.extend(events.iter().map(|event| match event {
                ReactorEvent::Readable { id, .. } => id.index,
                other => panic!("{other:?}"),
            }));
        }
    }
}
