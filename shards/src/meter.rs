//! Single-threaded memory accounting with RAII charges.

use std::cell::Cell;
use std::rc::Rc;

/// Running total of the live [`MemoryUsageGuard`]s created from it. Clones share the total.
#[derive(Debug, Default, Clone)]
pub struct MemoryUsageCounter(Rc<Cell<u64>>);

impl MemoryUsageCounter {
    /// Returns the memory usage currently recorded in this counter, in bytes.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.0.get()
    }

    /// Adds `bytes` to the total until the returned charge is dropped.
    #[must_use]
    #[inline]
    pub fn charge(&self, bytes: usize) -> MemoryUsageGuard {
        let charge = MemoryUsageGuard { meter: self.clone(), bytes: Cell::new(0) };
        charge.set(bytes);
        charge
    }
}

/// Bytes counted in a [`MemoryUsageCounter`] until this value is dropped.
#[derive(Debug)]
pub struct MemoryUsageGuard {
    meter: MemoryUsageCounter,
    bytes: Cell<usize>,
}

impl MemoryUsageGuard {
    /// Returns the bytes of memory that this guard accounts for.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    #[inline]
    pub(crate) fn set(&self, bytes: usize) {
        let before = self.bytes.replace(bytes);
        self.meter.0.update(|sum| sum - before as u64 + bytes as u64);
    }

    #[inline]
    pub(crate) fn add(&self, bytes: usize) {
        self.set(self.bytes() + bytes);
    }
}

impl Drop for MemoryUsageGuard {
    fn drop(&mut self) {
        self.set(0);
    }
}
