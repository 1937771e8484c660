//! Many sends, one system call: SEND entries on a ring of the shard's own.
//!
//! Every entry carries MSG_DONTWAIT, so the kernel finishes it while the batch is submitted and its buffer is
//! free again when [`Sender::submit`] returns. `benches/send.rs` compares this with one `send()` a socket.

use std::io;
use std::os::fd::RawFd;

use io_uring::{IoUring, opcode, squeue, types};

/// Entries in one submission. A kernel that does not preempt itself carries a submission out as a whole, some 4 us a
/// send, and a writer on the same core whose sync is done waits for its end: with 256 of them acknowledgements came 3 to
/// 4 times later at 1,000 subscribers. The system call is a hundredth of 32 sends.
pub const BATCH_SENDS: usize = 32;

/// Entries in one submission to the subscribers of a feed while the writer has work on the same core. A commit needs the
/// core four times, for some microseconds each: to write, after each of its waits for the disk, and to answer. Each time it
/// waits for half a submission.
pub const SHARED_BATCH_SENDS: usize = 8;

/// The same on a core that is saturated, whether the writer has work or not. Sends may take 10 to 15 us each then,
/// and a publisher gets no more frames through than its window for every commit.
pub const SATURATED_BATCH_SENDS: usize = 16;

/// What became of one send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sent {
    /// This many bytes were taken; fewer than offered means that the socket is full.
    Bytes(usize),
    /// The socket is full.
    Full,
    /// The connection is gone; an errno.
    Failed(i32),
}

/// The batch that is being filled.
pub struct Sender {
    ring: IoUring,
    queued: usize,
}

impl Sender {
    /// A sender with room for [`BATCH_SENDS`].
    pub fn new() -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_cqsize(2 * BATCH_SENDS as u32)
            .build(BATCH_SENDS as u32)
            .or_else(|_| IoUring::new(BATCH_SENDS as u32))?;
        Ok(Self { ring, queued: 0 })
    }

    /// Whether the batch must be submitted before another send fits.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.queued == BATCH_SENDS
    }

    /// Whether nothing was queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queued == 0
    }

    /// Queues one send; `tag` comes back with its result.
    ///
    /// # Safety
    ///
    /// `bytes` must stay where they are and unchanged until [`Sender::submit`] has returned.
    pub unsafe fn push(&mut self, fd: RawFd, bytes: &[u8], tag: u64) {
        debug_assert!(!self.is_full(), "submit a full batch before pushing more");
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let entry: squeue::Entry = opcode::Send::new(types::Fd(fd), bytes.as_ptr(), length)
            .flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
            .build()
            .user_data(tag);
        // SAFETY: the caller keeps the buffer alive until the entry has been completed by `submit`.
        if unsafe { self.ring.submission().push(&entry) }.is_ok() {
            self.queued += 1;
        }
    }

    /// Submits the batch and calls `each` with every tag and result.
    pub fn submit(&mut self, mut each: impl FnMut(u64, Sent)) -> io::Result<()> {
        let mut left = self.queued;
        self.queued = 0;
        while left > 0 {
            match self.ring.submit_and_wait(left) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::EINTR) => continue,
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN)) => {}
                Err(error) => return Err(error),
            }
            for entry in self.ring.completion() {
                left = left.saturating_sub(1);
                let sent = match entry.result() {
                    bytes if bytes >= 0 => Sent::Bytes(bytes as usize),
                    error if -error == libc::EAGAIN || -error == libc::ENOBUFS => Sent::Full,
                    error if -error == libc::EINTR => Sent::Bytes(0),
                    error => Sent::Failed(-error),
                };
                each(entry.user_data(), sent);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::loopback_tests::pair;

    #[test]
    fn a_batch_reaches_every_socket() {
        let mut sender = Sender::new().unwrap();
        let pairs: Vec<_> = (0..BATCH_SENDS).map(|_| pair()).collect();
        for (index, (server, _)) in pairs.iter().enumerate() {
            // SAFETY: the literal lives for ever.
            unsafe { sender.push(server.as_raw_fd(), b"frame", index as u64) };
        }
        assert!(sender.is_full());
        let mut results = vec![None; pairs.len()];
        sender.submit(|tag, sent| results[tag as usize] = Some(sent)).unwrap();
        assert!(results.iter().all(|sent| *sent == Some(Sent::Bytes(5))), "{results:?}");
        for (_, mut client) in pairs {
            let mut bytes = [0; 5];
            client.read_exact(&mut bytes).unwrap();
            assert_eq!(&bytes, b"frame");
        }
    }

    #[test]
    fn a_full_socket_does_not_wait_and_a_dead_one_is_reported() {
        let mut sender = Sender::new().unwrap();
        let (full, _reader) = pair();
        let (dead, _) = pair();
        dead.shutdown(std::net::Shutdown::Both).unwrap();
        let bytes = vec![0; 1 << 20];
        let mut last = Sent::Bytes(0);
        for _ in 0..100 {
            // SAFETY: `bytes` outlives the submission.
            unsafe { sender.push(full.as_raw_fd(), &bytes, 0) };
            sender.submit(|_, sent| last = sent).unwrap();
            if last == Sent::Full {
                break;
            }
        }
        assert_eq!(last, Sent::Full);
        // SAFETY: `bytes` outlives the submission.
        unsafe { sender.push(dead.as_raw_fd(), &bytes, 1) };
        sender.submit(|_, sent| last = sent).unwrap();
        assert!(matches!(last, Sent::Failed(_)), "{last:?}");
    }
}
