//! Creates the memory files of rings, within a limit on their total size.
//!
//! A client can keep a file after the broker has closed it, and its pages stay charged to the broker's cgroup. So a ring
//! counts until inotify reports that its last descriptor and mapping are gone.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, inotify, memfd_create};

use crate::broadcast::BroadcastWriter;
use crate::mapping::SharedMapping;
use crate::pipe::PipeReader;
use crate::words::HEADER_WORDS;

/// Creates rings for clients.
#[derive(Debug)]
pub struct RingAllocator {
    limit_bytes: u64,
    /// Created with the first ring, because a user has few inotify instances.
    inotify: Option<OwnedFd>,
    /// The capacity of each file that exists, by its watch descriptor.
    files: HashMap<i32, u64>,
}

impl RingAllocator {
    /// Creates an allocator whose rings together have a capacity of at most `limit_bytes`.
    #[must_use]
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, inotify: None, files: HashMap::new() }
    }

    /// Returns the capacity of the rings that any process still holds. Makes a system call if there are any.
    pub fn used_bytes(&mut self) -> u64 {
        if let Some(inotify) = self.inotify.as_ref().filter(|_| !self.files.is_empty()) {
            let mut buffer = [MaybeUninit::uninit(); 1024];
            let mut events = inotify::Reader::new(inotify, &mut buffer);
            while let Ok(event) = events.next() {
                self.files.remove(&event.wd());
            }
        }
        self.files.values().sum()
    }

    /// Creates a broadcast ring of `capacity` bytes, a power of two. Nothing can write through the returned file.
    ///
    /// # Errors
    /// [`io::ErrorKind::QuotaExceeded`] at the limit, or the error of a system call.
    pub fn broadcast(&mut self, capacity: u64) -> io::Result<(BroadcastWriter, OwnedFd)> {
        self.create(capacity, SealFlags::FUTURE_WRITE).map(|(memory, file)| (BroadcastWriter::new(memory), file))
    }

    /// Creates a pipe of `capacity` bytes, a power of two. The returned file is for its writer.
    ///
    /// # Errors
    /// As [`Self::broadcast`].
    pub fn pipe(&mut self, capacity: u64) -> io::Result<(PipeReader, OwnedFd)> {
        self.create(capacity, SealFlags::empty()).map(|(memory, file)| (PipeReader::new(memory), file))
    }

    fn create(&mut self, capacity: u64, seals: SealFlags) -> io::Result<(SharedMapping, OwnedFd)> {
        if self.used_bytes() + capacity > self.limit_bytes {
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, "the memory for rings is used up"));
        }
        let inotify = match self.inotify.take() {
            Some(inotify) => inotify,
            None => inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?,
        };
        let inotify = self.inotify.insert(inotify);
        let file = memfd_create("streamcast-ring", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, 8 * HEADER_WORDS as u64 + capacity)?;
        let memory = SharedMapping::writable(&file)?;
        // An access beyond the end of a truncated file would kill the broker.
        fcntl_add_seals(&file, seals | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        self.files.insert(inotify::add_watch(inotify, path, inotify::WatchFlags::DELETE_SELF)?, capacity);
        Ok((memory, file))
    }
}
