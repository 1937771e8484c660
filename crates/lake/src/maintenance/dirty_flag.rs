//! A dirty flag that does not lose requests made while the work is running.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// Tracks whether work is pending. Uses two counters, because clearing a boolean after the work would drop requests
/// made during it.
#[derive(Debug, Default)]
pub(crate) struct DirtyFlag {
    requested: AtomicU64,
    completed: AtomicU64,
}

/// Number of times a [`DirtyFlag`] had been set when the work that clears it started.
#[must_use = "the flag stays set until the ticket is passed to `complete`"]
pub(crate) struct DirtyFlagSnapshot(u64);

impl DirtyFlag {
    /// Creates a flag that is initially set or clear.
    pub(crate) fn new(is_set: bool) -> Self {
        Self { requested: AtomicU64::new(is_set.into()), completed: AtomicU64::new(0) }
    }

    pub(crate) fn set(&self) {
        self.requested.fetch_add(1, SeqCst);
    }

    pub(crate) fn is_set(&self) -> bool {
        // Load `completed` before `requested`, so that a concurrent update can make the dirty flag appear set but never
        // wrongly clear.
        let completed = self.completed.load(SeqCst);
        self.requested.load(SeqCst) > completed
    }

    /// Takes a snapshot of the dirty flag. Call this before starting the work, and pass the result to `complete`
    /// afterwards.
    pub(crate) fn begin_work(&self) -> DirtyFlagSnapshot {
        DirtyFlagSnapshot(self.requested.load(SeqCst))
    }

    /// Clears the dirty flag, unless it was set again after the snapshot `ticket` was taken.
    pub(crate) fn complete(&self, ticket: &DirtyFlagSnapshot) {
        self.completed.fetch_max(ticket.0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_during_work_keeps_flag_set() {
        let flag = DirtyFlag::new(true);
        assert!(flag.is_set());
        let ticket = flag.begin_work();
        flag.set();
        flag.complete(&ticket);
        assert!(flag.is_set(), "the request came after the work started");
        let (early, late) = (flag.begin_work(), flag.begin_work());
        flag.complete(&late);
        flag.complete(&early);
        assert!(!flag.is_set());
        let fresh = DirtyFlag::new(false);
        assert!(!fresh.is_set());
        fresh.set();
        assert!(fresh.is_set());
    }
}
