//! Offset types that distinguish uncommitted from durable rows at compile time.
//!
//! A row gets an [`AssignedOffset`] while its transaction is open. Converting it to a [`DurableOffset`] requires a
//! [`CommitProof`], and deliveries and acknowledgements require a `DurableOffset`. Exposing a row before it is durable
//! is therefore a type error.

/// Offset of a new stream's first row. Offset 0 is never assigned; on the wire it means "earliest".
pub const FIRST_OFFSET: i64 = 1;

/// Offset of a row whose transaction is not committed yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AssignedOffset(i64);

/// Offset of a row whose transaction is committed and synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurableOffset(i64);

/// Token proving that a transaction was committed with a full sync. Only the journal may create one, after `COMMIT`
/// returns.
#[derive(Debug)]
pub struct CommitProof(());

impl CommitProof {
    /// Creates the token that allows a transaction's offsets to be treated as durable. Call this only after SQLite's
    /// `COMMIT` has succeeded.
    #[inline]
    pub fn after_commit() -> Self {
        Self(())
    }
}

impl AssignedOffset {
    /// Returns the uncommitted offset as an integer, for storing its row in the open journal transaction.
    #[inline]
    #[must_use]
    pub fn get(self) -> i64 {
        self.0
    }

    /// Converts the offset to a durable one after its transaction has committed.
    #[inline]
    #[must_use]
    pub fn into_durable(self, _proof: &CommitProof) -> DurableOffset {
        DurableOffset(self.0)
    }
}

impl DurableOffset {
    /// Returns the raw offset, for row frames and publish replies.
    #[inline]
    #[must_use]
    pub fn get(self) -> i64 {
        self.0
    }
}

/// Assigns the offsets of one stream, tracking the durable end and the uncommitted end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetAllocator {
    durable: i64,
    assigned: i64,
}

impl OffsetAllocator {
    /// Creates an allocator whose next row gets `end_offset`.
    #[must_use]
    pub fn new(end_offset: i64) -> Self {
        Self { durable: end_offset, assigned: end_offset }
    }

    /// Returns the offset after the last durable row.
    #[inline]
    #[must_use]
    pub fn durable(&self) -> i64 {
        self.durable
    }

    /// Assigns `rows` consecutive offsets and returns the first. Returns `None`, assigning nothing, if the end would
    /// overflow an `i64`.
    #[inline]
    pub fn assign(&mut self, rows: u32) -> Option<AssignedOffset> {
        let first = self.assigned;
        self.assigned = first.checked_add(i64::from(rows))?;
        Some(AssignedOffset(first))
    }

    /// Records that the journal transaction has committed, so all offsets assigned so far are durable.
    #[inline]
    pub fn commit(&mut self, _proof: &CommitProof) {
        self.durable = self.assigned;
    }

    /// Releases the offsets of a failed transaction for reuse.
    #[inline]
    pub fn rollback(&mut self) {
        self.assigned = self.durable;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_reuses_offsets_and_commit_does_not() {
        let mut end = OffsetAllocator::new(FIRST_OFFSET);
        assert_eq!(end.assign(2).map(AssignedOffset::get), Some(1));
        assert_eq!(end.assign(3).map(AssignedOffset::get), Some(3));
        assert_eq!((end.durable(), end.assigned), (1, 6));
        end.rollback();
        let first = end.assign(2).expect("room");
        let proof = CommitProof::after_commit();
        end.commit(&proof);
        assert_eq!(first.into_durable(&proof).get(), 1);
        assert_eq!((end.durable(), end.assigned), (3, 3));
    }

    #[test]
    fn offset_overflow_assigns_nothing() {
        let mut end = OffsetAllocator::new(i64::MAX - 1);
        assert_eq!(end.assign(2), None);
        assert_eq!(end.assigned, i64::MAX - 1);
        assert!(end.assign(1).is_some());
    }
}
