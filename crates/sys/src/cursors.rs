//! A copy in memory of a stream's named cursors, which the journal's writer keeps up to date.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Identifies a cursor within its stream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CursorName {
    /// Name of the principal that has stored the cursor; empty without a policy.
    pub owner: String,
    /// The name that the principal has chosen.
    pub name: String,
}

/// The offset of each cursor of one stream.
#[derive(Debug, Default)]
pub struct NamedCursors(Mutex<BTreeMap<CursorName, i64>>);

impl NamedCursors {
    /// Locks the cursors. A shard must not call this.
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<CursorName, i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets a cursor, or removes it if `offset` is `None`.
    pub fn set(&self, cursor: CursorName, offset: Option<i64>) {
        match offset {
            Some(offset) => self.lock().insert(cursor, offset),
            None => self.lock().remove(&cursor),
        };
    }
}

impl crate::SharedStreamState {
    /// Returns each named cursor with its offset and the number of offsets that its consumer has yet to read.
    #[must_use]
    pub fn cursor_lags(&self) -> Vec<(CursorName, i64, u64)> {
        let end = self.end_offset.load(std::sync::atomic::Ordering::Acquire);
        let lag = |offset| self.rows_between(offset, self.rows_end(end)).unsigned_abs();
        self.cursors.lock().iter().map(|(cursor, &offset)| (cursor.clone(), offset, lag(offset))).collect()
    }
}
