//! Zero-copy fan-out with `sendfile` from a memfd.
//!
//! Most of the cost of a large `send` is the copy into the socket buffer. Bytes bound for many sockets are instead
//! written once to a memfd, and each socket references its pages. The kernel reads those pages until the peer
//! acknowledges them (over loopback, until the peer reads them), so they must never change. The file is only appended
//! to or truncated to zero, which leaves referenced pages intact.
//!
//! `sendfile` costs one system call per socket, whereas copying sends are batched. `benches/send.rs` measures the
//! break-even size.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};

use super::batch_sender::SendOutcome;

/// Smallest send for which `sendfile` is cheaper than a copy.
pub(crate) const MIN_SENDFILE_BYTES: usize = 20 * 1024;

/// Minimum number of recipients that justifies refilling the memfd, which costs as much as a few copies.
pub(crate) const MIN_SENDFILE_SOCKETS: usize = 8;

/// Maximum size of the memfd that is used for `sendfile`. At this size it is truncated and refilled.
const MAX_FILE_BYTES: u64 = 512 * 1024;

/// Largest acceptable memfd page size. A socket that references one byte pins the whole page.
const MAX_PAGE_BYTES: u64 = 64 * 1024;

/// A memfd that holds one contiguous byte range of a source, such as a feed, for `sendfile`.
#[derive(Debug)]
pub struct SendfileBuffer {
    /// The memfd; `None` if the system does not support `sendfile` from it, in which case all sends copy.
    file: Option<File>,
    source: u64,
    /// Byte range of the source feed that the memfd currently holds.
    range: Range<u64>,
    /// Whether the `sendfile` buffer was used since the last periodic check, which empties an unused buffer.
    is_used: bool,
}

impl Default for SendfileBuffer {
    fn default() -> Self {
        // SAFETY: the name is NUL-terminated.
        let fd = unsafe { libc::memfd_create(c"streamcast-frames".as_ptr(), libc::MFD_CLOEXEC) };
        // SAFETY: the descriptor is valid and has no other owner.
        let file = (fd >= 0).then(|| unsafe { File::from_raw_fd(fd) });
        let mut buffer = Self { file, source: 0, range: 0..0, is_used: false };
        if fd < 0 {
            buffer.disable(&io::Error::last_os_error());
        }
        buffer
    }
}

impl SendfileBuffer {
    /// Sends `bytes` to the non-blocking socket `fd`. Returns `None` if nothing was sent and the caller must use a
    /// copying send.
    ///
    /// `(source, position)` must identify these bytes permanently. If the file has to be refilled, `is_worth_refill`
    /// decides whether enough sockets need the same bytes.
    ///
    /// Sending to a closed peer raises `SIGPIPE`, which Rust programs ignore by default.
    pub fn send(
        &mut self,
        fd: RawFd,
        (source, position): (u64, u64),
        bytes: &[u8],
        is_worth_refill: impl FnOnce() -> bool,
    ) -> Option<SendOutcome> {
        let end = position + bytes.len() as u64;
        let is_contiguous = source == self.source
            && !self.range.is_empty()
            && (self.range.start..=self.range.end).contains(&position)
            && end - self.range.start <= MAX_FILE_BYTES;
        if self.file.is_none() || !(is_contiguous || is_worth_refill()) {
            return None;
        }
        self.is_used = true;
        let filled = if is_contiguous { self.extend(position, bytes) } else { self.restart(source, position, bytes) };
        if let Err(error) = filled {
            self.disable(&error);
            return None;
        }
        let (file, mut from) = (self.file.as_ref()?.as_raw_fd(), (position - self.range.start) as libc::off_t);
        // SAFETY: `from` is a valid, writable offset.
        let written = unsafe { libc::sendfile(fd, file, &raw mut from, bytes.len()) };
        if let Ok(written) = usize::try_from(written) {
            return Some(SendOutcome::Bytes(written));
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EAGAIN) => return Some(SendOutcome::Full),
            Some(libc::ENOSYS | libc::EPERM | libc::EINVAL) => self.disable(&error),
            // On any other `sendfile` error, the caller falls back to a plain send, which reports the error if the
            // connection is broken.
            _ => {}
        }
        None
    }

    /// Empties the `sendfile` memfd if it was unused since the last call, so that copies of rows, which may later be
    /// erased, do not stay in memory.
    pub(crate) fn tick(&mut self) {
        if !std::mem::take(&mut self.is_used)
            && !self.range.is_empty()
            && let Err(error) = self.truncate()
        {
            self.disable(&error);
        }
    }

    fn truncate(&mut self) -> io::Result<()> {
        self.range = 0..0;
        self.file.as_ref().map_or(Ok(()), |file| file.set_len(0))
    }

    fn restart(&mut self, source: u64, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.truncate()?;
        (self.source, self.range) = (source, position..position);
        self.extend(position, bytes)?;
        let allocated_bytes =
            self.file.as_ref().map_or(Ok(0), |file| file.metadata().map(|found| found.blocks() * 512))?;
        if allocated_bytes >= bytes.len() as u64 + MAX_PAGE_BYTES {
            return Err(io::Error::other(
                "memfd uses huge pages; set /sys/kernel/mm/transparent_hugepage/shmem_enabled to `never`",
            ));
        }
        Ok(())
    }

    /// Appends to the memfd the part of `bytes` that it does not hold yet. `position`, the source position of `bytes`,
    /// must be within the memfd's range or at its end.
    fn extend(&mut self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let missing = bytes.get((self.range.end - position) as usize..).unwrap_or_default();
        if let Some(file) = &self.file {
            file.write_all_at(missing, self.range.end - self.range.start)?;
        }
        self.range.end += missing.len() as u64;
        Ok(())
    }

    fn disable(&mut self, error: &io::Error) {
        self.file = None;
        tracing::warn!(%error, "sendfile disabled on this shard; frames are copied for each subscriber");
    }
}

#[cfg(test)]
mod tests;
