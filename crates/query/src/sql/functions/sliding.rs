//! Summarizes the rows of a sliding frame in amortized constant time, without subtracting those that leave it.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A summary of consecutive rows. The default is that of no rows.
pub(crate) trait Summary: Debug + Copy + Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    type Value: Debug + Copy + Serialize + DeserializeOwned + Send + Sync;

    fn of(value: Self::Value) -> Self;

    fn merge(self, later: Self) -> Self;
}

/// A queue made of two stacks.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct SlidingQueue<S: Summary> {
    /// The older rows, oldest last. Each entry summarizes its row and the entries before it.
    older: Vec<S>,
    /// The newer rows, oldest first, and their summary.
    newer: Vec<S::Value>,
    newer_summary: S,
}

impl<S: Summary> Default for SlidingQueue<S> {
    fn default() -> Self {
        Self { older: Vec::new(), newer: Vec::new(), newer_summary: S::default() }
    }
}

impl<S: Summary> SlidingQueue<S> {
    pub(crate) fn push(&mut self, value: S::Value) {
        self.newer.push(value);
        self.newer_summary = self.newer_summary.merge(S::of(value));
    }

    /// Removes the oldest row.
    pub(crate) fn pop(&mut self) {
        if self.older.is_empty() {
            let mut summary = S::default();
            for value in self.newer.drain(..).rev() {
                summary = S::of(value).merge(summary);
                self.older.push(summary);
            }
            self.newer_summary = S::default();
        }
        self.older.pop();
    }

    pub(crate) fn summary(&self) -> S {
        self.older.last().copied().unwrap_or_default().merge(self.newer_summary)
    }

    pub(super) fn size_bytes(&self) -> usize {
        size_of_val(&self.older[..]) + size_of_val(&self.newer[..])
    }
}
