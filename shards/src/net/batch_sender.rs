//! Batched socket sends: many io_uring `SEND` entries per system call.
//!
//! Every entry has `MSG_DONTWAIT`, so the kernel completes it during submission and its buffer is free when
//! [`BatchedSocketSender::submit`] returns. `benches/send.rs` compares this with one `send()` per socket, which
//! the epoll backend uses.

use std::io;
use std::os::fd::RawFd;

use io_uring::{IoUring, opcode, squeue, types};

/// Maximum sends per io_uring submission.
///
/// A non-preemptible kernel runs a submission to completion, at about 4 µs per send, and delays a writer on the same
/// core meanwhile. With 256 entries, acknowledgements took 3 to 4 times as long at 1,000 subscribers. At 32, the system
/// call is 1 % of the cost.
pub const MAX_BATCH_SENDS: usize = 32;

/// Socket sends per io_uring submission while the journal writer is busy on the same core. The batch is small because a
/// commit needs the core four times, and each time waits for the running submission to finish.
pub(crate) const SHARED_BATCH_SENDS: usize = 8;

/// Socket sends per io_uring submission when the shard is saturated and shares its core with the writer. A send can
/// then take 10 to 15 µs, and larger batches would delay commits, which limits publisher throughput.
pub(crate) const SATURATED_BATCH_SENDS: usize = 16;

/// Result of one non-blocking send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendOutcome {
    /// The socket accepted this many bytes. A short write means that it is now full.
    Bytes(usize),
    /// The socket buffer is full; nothing was sent.
    Full,
    /// The send failed with this errno.
    Failed(i32),
}

impl SendOutcome {
    fn from_errno(errno: i32) -> Self {
        match errno {
            libc::EAGAIN | libc::ENOBUFS => Self::Full,
            libc::EINTR => Self::Bytes(0),
            errno => Self::Failed(errno),
        }
    }
}

/// Submits a batch of socket sends with one io_uring system call.
pub struct BatchedSocketSender {
    /// `None` with the epoll backend, where `push` sends immediately.
    ring: Option<IoUring>,
    /// Tags and outcomes of the batch's immediate sends.
    completed: Vec<(u64, SendOutcome)>,
    queued: usize,
}

impl BatchedSocketSender {
    /// Creates a sender for batches of up to [`MAX_BATCH_SENDS`].
    ///
    /// # Errors
    /// If the ring cannot be created.
    pub fn new() -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_cqsize(2 * MAX_BATCH_SENDS as u32)
            .build(MAX_BATCH_SENDS as u32)
            .or_else(|_| IoUring::new(MAX_BATCH_SENDS as u32))?;
        Ok(Self { ring: Some(ring), completed: Vec::new(), queued: 0 })
    }

    /// Creates a sender that makes one `send` call per socket.
    pub(crate) fn without_ring() -> Self {
        Self { ring: None, completed: Vec::with_capacity(MAX_BATCH_SENDS), queued: 0 }
    }

    /// Whether the batch must be submitted before another send fits.
    #[must_use]
    pub(crate) fn is_full(&self) -> bool {
        self.queued == MAX_BATCH_SENDS
    }

    /// Returns whether no socket sends are waiting to be submitted.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.queued == 0
    }

    /// Adds a send to the batch. `tag` is passed back with its result.
    ///
    /// # Safety
    ///
    /// `bytes` must remain valid and unmodified until [`BatchedSocketSender::submit`] returns.
    pub unsafe fn push(&mut self, fd: RawFd, bytes: &[u8], tag: u64) {
        debug_assert!(!self.is_full(), "submit a full batch before pushing more");
        let Some(ring) = &mut self.ring else {
            let failed = |error: io::Error| SendOutcome::from_errno(error.raw_os_error().unwrap_or(libc::EIO));
            self.completed.push((tag, transmit(fd, bytes).map_or_else(failed, SendOutcome::Bytes)));
            self.queued += 1;
            return;
        };
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let entry: squeue::Entry = opcode::Send::new(types::Fd(fd), bytes.as_ptr(), length)
            .flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
            .build()
            .user_data(tag);
        // SAFETY: the caller keeps the buffer alive until the entry has been completed by `submit`.
        if unsafe { ring.submission().push(&entry) }.is_ok() {
            self.queued += 1;
        }
    }

    /// Submits the batch and calls `on_result` with the tag and outcome of each send.
    ///
    /// # Errors
    /// If `io_uring_enter` fails with a non-retryable error.
    pub fn submit(&mut self, mut on_result: impl FnMut(u64, SendOutcome)) -> io::Result<()> {
        let mut left = self.queued;
        self.queued = 0;
        let Some(ring) = &mut self.ring else {
            self.completed.drain(..).for_each(|(tag, sent)| on_result(tag, sent));
            return Ok(());
        };
        while left > 0 {
            match ring.submit_and_wait(left) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::EINTR) => continue,
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EAGAIN)) => {}
                Err(error) => return Err(error),
            }
            for entry in ring.completion() {
                left = left.saturating_sub(1);
                let sent = match entry.result() {
                    bytes if bytes >= 0 => SendOutcome::Bytes(bytes as usize),
                    error => SendOutcome::from_errno(-error),
                };
                on_result(entry.user_data(), sent);
            }
        }
        Ok(())
    }
}

/// Makes one non-blocking `send` call.
pub(crate) fn transmit(fd: RawFd, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the kernel reads at most `bytes.len()` bytes of `bytes`.
    let count = unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), flags) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::test_support::pair;

    #[test]
    fn a_batch_reaches_every_socket() {
        both_senders().into_iter().for_each(check_full_batch);
    }

    fn both_senders() -> [BatchedSocketSender; 2] {
        [BatchedSocketSender::new().unwrap(), BatchedSocketSender::without_ring()]
    }

    fn check_full_batch(mut sender: BatchedSocketSender) {
        let pairs: Vec<_> = (0..MAX_BATCH_SENDS).map(|_| pair()).collect();
        for (index, (server, _)) in pairs.iter().enumerate() {
            // SAFETY: the buffer is a static literal.
            unsafe { sender.push(server.as_raw_fd(), b"frame", index as u64) };
        }
        assert!(sender.is_full());
        let mut results = vec![None; pairs.len()];
        sender.submit(|tag, sent| results[tag as usize] = Some(sent)).unwrap();
        assert!(results.iter().all(|sent| *sent == Some(SendOutcome::Bytes(5))), "{results:?}");
        for (_, mut client) in pairs {
            let mut bytes = [0; 5];
            client.read_exact(&mut bytes).unwrap();
            assert_eq!(&bytes, b"frame");
        }
    }

    #[test]
    fn full_socket_does_not_block_and_closed_socket_fails() {
        both_senders().into_iter().for_each(check_full_and_closed_sockets);
    }

    fn check_full_and_closed_sockets(mut sender: BatchedSocketSender) {
        let (full, _reader) = pair();
        let (dead, _) = pair();
        dead.shutdown(std::net::Shutdown::Both).unwrap();
        let bytes = vec![0; 1 << 20];
        let mut last = SendOutcome::Bytes(0);
        for _ in 0..100 {
            // SAFETY: `bytes` outlives the submission.
            unsafe { sender.push(full.as_raw_fd(), &bytes, 0) };
            sender.submit(|_, sent| last = sent).unwrap();
            if last == SendOutcome::Full {
                break;
            }
        }
        assert_eq!(last, SendOutcome::Full);
        // SAFETY: `bytes` outlives the submission.
        unsafe { sender.push(dead.as_raw_fd(), &bytes, 1) };
        sender.submit(|_, sent| last = sent).unwrap();
        assert!(matches!(last, SendOutcome::Failed(_)), "{last:?}");
    }
}
