//! Read leases, which hold back the garbage collection horizon of a stream.
//!
//! While a lease exists, files that became obsolete after it was taken are not deleted. Files that were obsolete
//! before are deleted as usual, so overlapping leases delay a deletion by the duration of one lease at most.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Added to the age of a lease. A change is dated before it commits, so a reader may still see the state before it.
const COMMIT_MARGIN: Duration = Duration::from_secs(5);

/// Keeps the files that a stream has now, or gets later, from being deleted until it is dropped. Deleting the stream
/// itself ignores leases.
#[derive(Debug)]
pub struct ReadLease {
    stream: String,
    since: Instant,
}

/// The read leases of a data root.
#[derive(Default)]
pub(crate) struct ReadLeases(Mutex<Vec<Weak<ReadLease>>>);

impl ReadLeases {
    /// Takes a lease on `stream`. Call this before listing its files.
    pub(crate) fn acquire(&self, stream: &str) -> Arc<ReadLease> {
        let lease = Arc::new(ReadLease { stream: stream.to_owned(), since: Instant::now() });
        self.active().push(Arc::downgrade(&lease));
        lease
    }

    /// Returns the stream of each lease, and how far back the lease protects obsolete files. Oldest first.
    pub(crate) fn horizons(&self) -> Vec<(String, Duration)> {
        let horizon = |lease: Arc<ReadLease>| (lease.stream.clone(), lease.since.elapsed() + COMMIT_MARGIN);
        self.active().iter().filter_map(Weak::upgrade).map(horizon).collect()
    }

    /// Returns the minimum time for which an obsolete file of `stream` must be kept; zero without a lease.
    pub(crate) fn horizon(&self, stream: &str) -> Duration {
        self.horizons().into_iter().find(|(name, _)| name == stream).map_or(Duration::ZERO, |(_, age)| age)
    }

    fn active(&self) -> MutexGuard<'_, Vec<Weak<ReadLease>>> {
        let mut leases = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        leases.retain(|lease| lease.strong_count() > 0);
        leases
    }
}
