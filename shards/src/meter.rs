//! Counting the bytes that many things of one shard hold together.

use std::cell::Cell;
use std::rc::Rc;

/// The sum of its [`Charge`]s.
#[derive(Debug, Default, Clone)]
pub struct Meter(Rc<Cell<u64>>);

impl Meter {
    /// How many bytes there are.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.get()
    }

    /// A part of the sum, `bytes` to begin with.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Charge {
        let charge = Charge { meter: self.clone(), bytes: Cell::new(0) };
        charge.set(bytes);
        charge
    }
}

/// Bytes that count towards a bound of the shard until this is dropped.
#[derive(Debug)]
pub struct Charge {
    meter: Meter,
    bytes: Cell<usize>,
}

impl Charge {
    /// What it counts for.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    pub(crate) fn set(&self, bytes: usize) {
        let before = self.bytes.replace(bytes);
        self.meter.0.update(|sum| sum - before as u64 + bytes as u64);
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.set(self.bytes() + bytes);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
