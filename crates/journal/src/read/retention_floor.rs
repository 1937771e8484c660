//! The offset below which a stream's rows have expired.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::SeqCst;

/// A stream's first offset that retention has not expired. Clones share the value.
///
/// Expired rows stay in files and caches for a while, so every read checks this offset.
#[derive(Debug, Clone, Default)]
pub struct RetentionFloor(Arc<FloorOffsets>);

#[derive(Debug, Default)]
struct FloorOffsets {
    current: AtomicI64,
    highest: AtomicI64,
}

impl RetentionFloor {
    /// Creates a floor at `offset`.
    #[must_use]
    pub fn new(offset: i64) -> Self {
        let floor = Self::default();
        floor.set(offset);
        floor
    }

    /// Returns the first offset that has not expired.
    #[must_use]
    pub fn get(&self) -> i64 {
        self.0.current.load(SeqCst)
    }

    /// Returns the highest value that the floor has had. No read so far has omitted a row from there on.
    #[must_use]
    pub fn highest(&self) -> i64 {
        self.0.highest.load(SeqCst)
    }

    /// Moves the floor. It moves down only if an expiry could not be committed.
    pub fn set(&self, offset: i64) {
        self.0.highest.fetch_max(offset, SeqCst);
        self.0.current.store(offset, SeqCst);
    }
}
