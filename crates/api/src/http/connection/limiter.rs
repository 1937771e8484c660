//! Limits the number of open connections, in total and per client address.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use streamcast_auth::rate_limit_key;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of per-address counters. Addresses that hash to one counter share its limit. The hash is keyed, so clients
/// cannot choose collisions, and shards need no lock.
const ADDRESS_BUCKETS: usize = 4_096;

/// Lock-free limit on open connections, in total and per client address.
pub(crate) struct ConnectionLimiter {
    pub max: usize,
    free: Arc<Semaphore>,
    max_per_address: usize,
    per_address: Arc<[AtomicUsize]>,
    hasher: RandomState,
}

/// Counts one connection against a [`ConnectionLimiter`] until dropped.
pub(crate) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    per_address: Arc<[AtomicUsize]>,
    bucket: usize,
}

impl ConnectionLimiter {
    /// Allows `max` connections, of which a single address may hold seven eighths.
    pub(crate) fn new(max: usize) -> Self {
        let per_address = (0..ADDRESS_BUCKETS).map(|_| AtomicUsize::new(0)).collect();
        Self {
            max,
            free: Arc::new(Semaphore::new(max)),
            max_per_address: max - max / 8,
            per_address,
            hasher: RandomState::new(),
        }
    }

    /// Returns a permit for a connection from `peer`, or `None` if a limit is reached. Never blocks.
    pub(crate) fn try_acquire(&self, peer: Option<IpAddr>) -> Option<ConnectionPermit> {
        let permit = Arc::clone(&self.free).try_acquire_owned().ok()?;
        let bucket = self.hasher.hash_one(peer.map(rate_limit_key)) as usize % ADDRESS_BUCKETS;
        let connection = ConnectionPermit { _permit: permit, per_address: Arc::clone(&self.per_address), bucket };
        // Increment the connection count of the peer's address. If that exceeds its limit, the permit is dropped, which
        // decrements the count again.
        (self.per_address[bucket].fetch_add(1, Ordering::Relaxed) < self.max_per_address).then_some(connection)
    }

    /// Number of further connections that can be opened before the total limit is reached.
    pub(crate) fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// Number of open connections that count against the limit.
    pub(crate) fn in_use(&self) -> usize {
        self.max - self.free()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.per_address[self.bucket].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_permits() {
        let limiter = ConnectionLimiter::new(16);
        // Pick a second address that hashes to a different counter than the first.
        let of = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        let bucket = |last: u8| limiter.hasher.hash_one(of(last).map(rate_limit_key)) as usize % ADDRESS_BUCKETS;
        let other = (2..=255).find(|last| bucket(*last) != bucket(1)).expect("another counter");
        let held: Vec<ConnectionPermit> = std::iter::from_fn(|| limiter.try_acquire(of(1))).collect();
        assert_eq!((held.len(), limiter.free()), (14, 2));
        let others: Vec<ConnectionPermit> = std::iter::from_fn(|| limiter.try_acquire(of(other))).collect();
        assert_eq!((others.len(), limiter.in_use()), (2, 16));
        drop(held);
        assert!(limiter.try_acquire(of(1)).is_some() && limiter.in_use() == 2);
    }
}
