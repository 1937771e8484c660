//! A ring with one writer and any number of readers, which write nothing.
//!
//! It is a sequence lock. The writer advances the tail before it overwrites bytes, and a reader checks the tail after it
//! has copied them. So a reader that is overrun gets an error, and never a torn byte.

use std::ops::{Deref, Range};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::mapping::SharedMapping;
use crate::words::{HEAD, TAIL, Word, capacity, copy_in, copy_out};

/// Index in the header of the number of messages that were published.
const MESSAGES: usize = HEAD + 1;
/// Index in the header of the flag that nothing more is written.
const RETIRED: usize = TAIL + 1;

/// The tail advances by this fraction of the ring, so that its cache line rarely changes.
const TAIL_STEPS: u64 = 32;

/// Error: bytes that the reader had not read were overwritten or withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overrun;

/// The writing end of a broadcast ring.
#[derive(Debug)]
pub struct BroadcastWriter<M = SharedMapping> {
    memory: M,
    head: u64,
    tail: u64,
    messages: u64,
}

impl<W: Word, M: Deref<Target = [W]>> BroadcastWriter<M> {
    /// Takes over zeroed memory.
    pub(crate) fn new(memory: M) -> Self {
        Self { memory, head: 0, tail: 0, messages: 0 }
    }

    /// Returns the position of the next byte.
    pub fn position(&self) -> u64 {
        self.head
    }

    /// Returns the number of messages that were published.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Appends bytes, which readers get after [`Self::publish`].
    pub fn write(&mut self, bytes: &[u8]) {
        let (capacity, end) = (capacity(&self.memory), self.head + bytes.len() as u64);
        if end - self.tail > capacity {
            self.withdraw((end - capacity).next_multiple_of((capacity / TAIL_STEPS).max(1)));
        }
        copy_in(&self.memory, self.head, bytes);
        self.head = end;
    }

    /// Makes the written bytes visible, and counts them as `messages`.
    pub fn publish(&mut self, messages: u64) {
        self.messages += messages;
        self.memory[MESSAGES].store(self.messages, Relaxed);
        self.memory[HEAD].store(self.head, Release);
    }

    /// Returns the position of the first byte that is neither overwritten nor withdrawn.
    pub fn first_valid(&self) -> u64 {
        self.tail
    }

    /// Copies written bytes that are still valid.
    pub fn bytes(&self, positions: Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; (positions.end - positions.start) as usize];
        copy_out(&self.memory, positions.start, &mut bytes);
        bytes
    }

    /// Fails the readers that have not reached `position`.
    pub fn withdraw(&mut self, position: u64) {
        self.tail = self.tail.max(position);
        self.memory[TAIL].store(self.tail, Relaxed);
        // A reader that sees a later write to the buffer must also see the new tail.
        W::fence(Release);
    }

    /// Announces that nothing more is written, so that readers can unmap the ring.
    pub fn retire(&self) {
        self.memory[RETIRED].store(1, Relaxed);
    }
}

impl BroadcastWriter {
    /// Wakes the readers that sleep. Makes a system call.
    pub fn wake(&self) {
        self.memory.wake();
    }
}

/// One reader's position in a broadcast ring.
#[derive(Debug)]
pub struct BroadcastReader<M = SharedMapping> {
    memory: M,
    position: u64,
}

impl<W: Word, M: Deref<Target = [W]>> BroadcastReader<M> {
    /// Starts reading at a `position` that the writer has published.
    pub fn new(memory: M, position: u64) -> Self {
        Self { memory, position }
    }

    /// Returns the position of the next byte.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns whether the reader has read all published bytes.
    #[inline]
    pub fn is_drained(&self) -> bool {
        self.memory[HEAD].load(Relaxed) <= self.position
    }

    /// Returns the number of messages that the writer has published.
    pub fn published_messages(&self) -> u64 {
        self.memory[MESSAGES].load(Relaxed)
    }

    /// Returns whether the writer has ended.
    pub fn is_retired(&self) -> bool {
        self.memory[RETIRED].load(Relaxed) != 0
    }

    /// Appends up to `limit_bytes` to `out`, and returns their number.
    ///
    /// # Errors
    /// [`Overrun`], in which case `out` is unchanged.
    pub fn read(&mut self, out: &mut Vec<u8>, limit_bytes: usize) -> Result<usize, Overrun> {
        let count = self.memory[HEAD].acquire().saturating_sub(self.position).min(limit_bytes as u64) as usize;
        let start = out.len();
        out.resize(start + count, 0);
        copy_out(&self.memory, self.position, &mut out[start..]);
        W::fence(Acquire);
        if self.memory[TAIL].load(Relaxed) > self.position {
            out.truncate(start);
            return Err(Overrun);
        }
        self.position += count as u64;
        Ok(count)
    }
}
