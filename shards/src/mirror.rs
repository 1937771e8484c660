//! Sending without a copy for each socket: `sendfile` from a file in memory.
//!
//! A `send` copies its bytes into memory of that one socket, which is most of what a large one costs. Bytes that many are
//! sent go once into a file that exists only in memory, and each socket takes references to its pages. The kernel reads them
//! until the peer has acknowledged them, or over loopback until it has read them, so they must never change: the file is
//! only appended to, or cut to nothing, which leaves its pages to those who still refer to them.
//!
//! It takes a system call for each socket, where copies go in batches. `benches/send.rs` shows from what size on it pays.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};

use crate::sender::Sent;

/// The fewest bytes of a send that are cheaper without a copy.
pub const LEAST_BYTES: usize = 20 * 1024;

/// The fewest sockets for which it pays to begin the file anew: filling it costs as much as a few copies.
pub const LEAST_SOCKETS: usize = 8;

/// The file begins anew before it would hold more than this.
const MOST_BYTES: u64 = 512 * 1024;

/// The largest page that the file may be made of. A socket that holds one byte of a page keeps all of it.
const MOST_PAGE_BYTES: u64 = 64 * 1024;

/// A file in memory with a range of the bytes of one source, such as a feed.
#[derive(Debug)]
pub struct Mirror {
    /// None where the system does not allow it; everything is copied then.
    file: Option<File>,
    source: u64,
    /// The positions in the source of what the file has.
    held: Range<u64>,
    /// Whether anything was sent from it since the last tick.
    is_used: bool,
}

impl Default for Mirror {
    fn default() -> Self {
        // SAFETY: the name ends with a zero.
        let fd = unsafe { libc::memfd_create(c"streamcast-frames".as_ptr(), libc::MFD_CLOEXEC) };
        // SAFETY: the descriptor is new and nobody else's.
        let file = (fd >= 0).then(|| unsafe { File::from_raw_fd(fd) });
        let mut mirror = Self { file, source: 0, held: 0..0, is_used: false };
        if fd < 0 {
            mirror.give_up(&io::Error::last_os_error());
        }
        mirror
    }
}

impl Mirror {
    /// Sends `bytes` to the socket `fd`, which must not block. They are at `position` in `source`: a number that is never used
    /// for other bytes at that position. `is_common` is asked whether [`LEAST_SOCKETS`] want the same, if the file has to begin
    /// anew for them. `None` if nothing was sent and the caller has to send a copy.
    ///
    /// A peer that is gone raises `SIGPIPE`, which every Rust program ignores.
    pub fn send(
        &mut self,
        fd: RawFd,
        (source, position): (u64, u64),
        bytes: &[u8],
        is_common: impl FnOnce() -> bool,
    ) -> Option<Sent> {
        let end = position + bytes.len() as u64;
        let goes_on = source == self.source
            && !self.held.is_empty()
            && (self.held.start..=self.held.end).contains(&position)
            && end - self.held.start <= MOST_BYTES;
        if self.file.is_none() || !(goes_on || is_common()) {
            return None;
        }
        self.is_used = true;
        let filled = if goes_on { self.extend(position, bytes) } else { self.begin(source, position, bytes) };
        if let Err(error) = filled {
            self.give_up(&error);
            return None;
        }
        let (file, mut from) = (self.file.as_ref()?.as_raw_fd(), (position - self.held.start) as libc::off_t);
        // SAFETY: `from` is valid for the call.
        let taken = unsafe { libc::sendfile(fd, file, &raw mut from, bytes.len()) };
        if let Ok(taken) = usize::try_from(taken) {
            return Some(Sent::Bytes(taken));
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EAGAIN) => return Some(Sent::Full),
            Some(libc::ENOSYS | libc::EPERM | libc::EINVAL) => self.give_up(&error),
            // If it is the connection that has failed, the copy says so.
            _ => {}
        }
        None
    }

    /// Empties the file if nothing was sent from it since the last call, so that no row lies in it that may be erased.
    pub fn tick(&mut self) {
        if !std::mem::take(&mut self.is_used)
            && !self.held.is_empty()
            && let Err(error) = self.empty()
        {
            self.give_up(&error);
        }
    }

    fn empty(&mut self) -> io::Result<()> {
        self.held = 0..0;
        self.file.as_ref().map_or(Ok(()), |file| file.set_len(0))
    }

    fn begin(&mut self, source: u64, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.empty()?;
        (self.source, self.held) = (source, position..position);
        self.extend(position, bytes)?;
        let taken_bytes = self.file.as_ref().map_or(Ok(0), |file| file.metadata().map(|found| found.blocks() * 512))?;
        if taken_bytes >= bytes.len() as u64 + MOST_PAGE_BYTES {
            return Err(io::Error::other(
                "files in memory are made of huge pages; write never to /sys/kernel/mm/transparent_hugepage/shmem_enabled",
            ));
        }
        Ok(())
    }

    /// Appends what the file lacks of `bytes`, which begin within it or at its end.
    fn extend(&mut self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let lacking = bytes.get((self.held.end - position) as usize..).unwrap_or_default();
        if let Some(file) = &self.file {
            file.write_all_at(lacking, self.held.end - self.held.start)?;
        }
        self.held.end += lacking.len() as u64;
        Ok(())
    }

    fn give_up(&mut self, error: &io::Error) {
        self.file = None;
        tracing::warn!(%error, "a shard copies frames for each subscriber from now on: it cannot send them from a file in memory");
    }
}

#[cfg(test)]
mod tests;
