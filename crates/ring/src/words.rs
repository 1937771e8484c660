//! The memory of a ring: a header and a circular buffer, which are accessed only as atomic words.
//!
//! A position is a count of bytes since the ring was created. The buffer's size is a power of two.

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicU64, Ordering};

/// Words of the header. The two positions are 128 bytes apart, so that they share no cache line.
pub(crate) const HEADER_WORDS: usize = 32;
/// Index of the position after the last published byte.
pub(crate) const HEAD: usize = 0;
/// Index of the position of the first byte that is still valid or unread.
pub(crate) const TAIL: usize = 16;

/// An atomic 64-bit word, of the standard library or of a model checker.
pub trait Word {
    /// As [`AtomicU64::load`].
    fn load(&self, order: Ordering) -> u64;
    /// As [`AtomicU64::store`].
    fn store(&self, value: u64, order: Ordering);
    /// As [`AtomicU64::swap`].
    fn swap(&self, value: u64, order: Ordering) -> u64;
    /// As [`std::sync::atomic::fence`].
    fn fence(order: Ordering);

    /// Loads with acquire ordering. Rust allows only relaxed loads of read-only memory, so this uses a fence.
    #[inline]
    fn acquire(&self) -> u64 {
        let value = self.load(Relaxed);
        Self::fence(Acquire);
        value
    }
}

impl Word for AtomicU64 {
    #[inline]
    fn load(&self, order: Ordering) -> u64 {
        self.load(order)
    }

    #[inline]
    fn store(&self, value: u64, order: Ordering) {
        self.store(value, order);
    }

    #[inline]
    fn swap(&self, value: u64, order: Ordering) -> u64 {
        self.swap(value, order)
    }

    #[inline]
    fn fence(order: Ordering) {
        std::sync::atomic::fence(order);
    }
}

/// Returns the size of the circular buffer in bytes.
pub(crate) fn capacity<W>(memory: &[W]) -> u64 {
    8 * (memory.len() - HEADER_WORDS) as u64
}

/// Returns the words from the one that holds `position` to the end of the buffer, and the index of that byte in its word.
fn words_at<W>(memory: &[W], position: u64) -> (&[W], usize) {
    let index = (position & (capacity(memory) - 1)) as usize;
    (&memory[HEADER_WORDS + index / 8..], index % 8)
}

/// Copies `bytes` to `position`. Only one thread may write.
pub(crate) fn copy_in<W: Word>(memory: &[W], mut position: u64, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let (words, skipped) = words_at(memory, position);
        let count = if skipped > 0 || bytes.len() < 8 {
            let (mut value, count) = (words[0].load(Relaxed).to_ne_bytes(), bytes.len().min(8 - skipped));
            value[skipped..skipped + count].copy_from_slice(&bytes[..count]);
            words[0].store(u64::from_ne_bytes(value), Relaxed);
            count
        } else {
            let chunks = bytes.as_chunks().0;
            words.iter().zip(chunks).for_each(|(word, chunk)| word.store(u64::from_ne_bytes(*chunk), Relaxed));
            8 * words.len().min(chunks.len())
        };
        (position, bytes) = (position.wrapping_add(count as u64), &bytes[count..]);
    }
}

/// Fills `bytes` from `position`.
pub(crate) fn copy_out<W: Word>(memory: &[W], mut position: u64, mut bytes: &mut [u8]) {
    while !bytes.is_empty() {
        let (words, skipped) = words_at(memory, position);
        let count = if skipped > 0 || bytes.len() < 8 {
            let count = bytes.len().min(8 - skipped);
            bytes[..count].copy_from_slice(&words[0].load(Relaxed).to_ne_bytes()[skipped..skipped + count]);
            count
        } else {
            let chunks = bytes.as_chunks_mut().0;
            words.iter().zip(&mut *chunks).for_each(|(word, chunk)| *chunk = word.load(Relaxed).to_ne_bytes());
            8 * words.len().min(chunks.len())
        };
        (position, bytes) = (position.wrapping_add(count as u64), &mut bytes[count..]);
    }
}
