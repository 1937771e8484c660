//! A bounded ring from one writer to one reader, which may both write to its memory.
//!
//! The reader copies bytes out before anything interprets them, and keeps its own position. A faulty writer can
//! therefore send garbage, but can do nothing else. Each side sets a flag before it sleeps, and the other then wakes it
//! by some other channel.

use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};

use crate::mapping::SharedMapping;
use crate::words::{HEAD, TAIL, Word, capacity, copy_in, copy_out};

/// Indexes in the header of the flags that the reader waits for bytes, and the writer for room.
const READER_SLEEPS: usize = HEAD + 8;
const WRITER_SLEEPS: usize = TAIL + 8;

/// Error: the writer's position is impossible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CorruptPipe;

/// Asks the other side for a wakeup. The caller must then check its condition again.
fn request_wakeup<W: Word>(flag: &W) {
    flag.store(1, Relaxed);
    // With the fence in `take_request`, either this side sees the other's progress, or the other sees the flag.
    W::fence(SeqCst);
}

fn take_request<W: Word>(flag: &W) -> bool {
    W::fence(SeqCst);
    flag.load(Relaxed) != 0 && flag.swap(0, Relaxed) != 0
}

/// The writing end of a pipe.
#[derive(Debug)]
pub struct PipeWriter<M = SharedMapping> {
    memory: M,
    head: u64,
    /// The reader's position when it was last loaded.
    tail: u64,
}

impl<W: Word, M: Deref<Target = [W]>> PipeWriter<M> {
    /// Starts writing to a new pipe.
    pub fn new(memory: M) -> Self {
        Self { memory, head: 0, tail: 0 }
    }

    /// Writes as many of `bytes` as fit, and returns their number. If that is 0, the reader is asked for a wakeup.
    pub fn write(&mut self, bytes: &[u8]) -> usize {
        if self.room() < bytes.len() {
            self.tail = self.memory[TAIL].acquire();
        }
        if self.room() == 0 {
            request_wakeup(&self.memory[WRITER_SLEEPS]);
            self.tail = self.memory[TAIL].acquire();
        }
        let count = bytes.len().min(self.room());
        copy_in(&self.memory, self.head, &bytes[..count]);
        self.head += count as u64;
        self.memory[HEAD].store(self.head, Release);
        count
    }

    /// Returns whether the reader must be woken. Call it after a write.
    pub fn take_wakeup(&self) -> bool {
        take_request(&self.memory[READER_SLEEPS])
    }

    fn room(&self) -> usize {
        capacity(&self.memory).saturating_sub(self.head.wrapping_sub(self.tail)) as usize
    }
}

/// The reading end of a pipe.
#[derive(Debug)]
pub struct PipeReader<M = SharedMapping> {
    memory: M,
    tail: u64,
}

impl<W: Word, M: Deref<Target = [W]>> PipeReader<M> {
    /// Takes over zeroed memory.
    pub(crate) fn new(memory: M) -> Self {
        Self { memory, tail: 0 }
    }

    /// Returns whether the writer has ever written.
    pub fn has_started(&self) -> bool {
        self.tail > 0 || !self.is_empty()
    }

    /// Returns whether there is nothing to read.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.memory[HEAD].load(Relaxed) == self.tail
    }

    /// Copies bytes to `buffer`, and returns their number.
    ///
    /// # Errors
    /// [`CorruptPipe`].
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize, CorruptPipe> {
        let available = self.memory[HEAD].acquire().wrapping_sub(self.tail);
        if available > capacity(&self.memory) {
            return Err(CorruptPipe);
        }
        let count = buffer.len().min(available as usize);
        copy_out(&self.memory, self.tail, &mut buffer[..count]);
        self.tail += count as u64;
        self.memory[TAIL].store(self.tail, Release);
        Ok(count)
    }

    /// Returns whether the writer must be woken. Call it after a read.
    pub fn take_wakeup(&self) -> bool {
        take_request(&self.memory[WRITER_SLEEPS])
    }

    /// Asks the writer for a wakeup. Returns `false` if there are bytes, in which case the reader must not sleep.
    pub fn prepare_sleep(&self) -> bool {
        request_wakeup(&self.memory[READER_SLEEPS]);
        self.is_empty()
    }
}
