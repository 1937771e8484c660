//! The mapping of a ring's memory file, and the futex in its header.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};

use memmap2::{MmapOptions, MmapRaw};
use rustix::thread::futex;

use crate::words::{HEAD, HEADER_WORDS};

/// Longest sleep on the futex. Any reader can move the others to another futex, where they would miss the wakeup.
const MAX_SLEEP: futex::Timespec = futex::Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// The words of a ring in shared memory. Clones share the mapping.
#[derive(Debug, Clone)]
pub struct SharedMapping(Arc<MmapRaw>);

impl SharedMapping {
    /// Maps the file of a broadcast ring for a reader.
    ///
    /// # Errors
    /// If the file cannot be mapped, or does not have the size of a ring.
    pub fn read_only(file: impl AsFd) -> io::Result<Self> {
        Self::new(MmapOptions::new().map_raw_read_only(file.as_fd().as_raw_fd())?)
    }

    /// Maps the file of a pipe, or of a broadcast ring that is not sealed yet.
    ///
    /// # Errors
    /// As [`Self::read_only`].
    pub fn writable(file: impl AsFd) -> io::Result<Self> {
        Self::new(MmapOptions::new().map_raw(file.as_fd().as_raw_fd())?)
    }

    fn new(map: MmapRaw) -> io::Result<Self> {
        match map.len().checked_sub(8 * HEADER_WORDS) {
            Some(capacity @ 8..) if capacity.is_power_of_two() => Ok(Self(Arc::new(map))),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the file does not have the size of a ring")),
        }
    }

    /// Returns the writer's position.
    #[must_use]
    pub fn head(&self) -> u64 {
        self[HEAD].load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Sleeps while the writer of a broadcast ring is at the position `head`. May return early.
    pub fn wait(&self, head: u64) {
        // The errors are a timeout, a signal and another position.
        let _ = futex::wait(self.futex(), futex::Flags::empty(), head as u32, Some(&MAX_SLEEP));
    }

    pub(crate) fn wake(&self) {
        // This fails only for an invalid address.
        let _ = futex::wake(self.futex(), futex::Flags::empty(), i32::MAX.unsigned_abs());
    }

    /// Returns the low half of the writer's position.
    fn futex(&self) -> &AtomicU32 {
        let halves = self[HEAD].as_ptr().cast::<AtomicU32>();
        // SAFETY: both halves are aligned and within the word. Only the kernel reads through the reference.
        unsafe { &*halves.add(usize::from(cfg!(target_endian = "big"))) }
    }
}

impl Deref for SharedMapping {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned to a page, the file is sealed against shrinking, and atomics may change at any
        // time.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), self.0.len() / 8) }
    }
}
