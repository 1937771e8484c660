//! Places for connections: so many in all, and fewer for any one address, so that nobody can have them all.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use streamcast_auth::network;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Counters for addresses. Two that share one share its bound, too; nobody can choose with whom, and no lock is needed where a
/// shard asks.
const COUNTERS: usize = 4_096;

/// The places of a broker.
pub struct Places {
    pub max: usize,
    free: Arc<Semaphore>,
    max_each: usize,
    taken: Arc<[AtomicUsize]>,
    hasher: RandomState,
}

/// A connection's place, until this is dropped.
pub struct Place {
    _permit: OwnedSemaphorePermit,
    taken: Arc<[AtomicUsize]>,
    counter: usize,
}

impl Places {
    /// So many places, an eighth of which no single address can get.
    pub fn new(max: usize) -> Self {
        let taken = (0..COUNTERS).map(|_| AtomicUsize::new(0)).collect();
        Self { max, free: Arc::new(Semaphore::new(max)), max_each: max - max / 8, taken, hasher: RandomState::new() }
    }

    /// A place for a connection from this address, if there is one. It never waits.
    pub fn take(&self, peer: Option<IpAddr>) -> Option<Place> {
        let permit = Arc::clone(&self.free).try_acquire_owned().ok()?;
        let counter = self.hasher.hash_one(peer.map(network)) as usize % COUNTERS;
        let place = Place { _permit: permit, taken: Arc::clone(&self.taken), counter };
        // If it is one too many, dropping the place takes it back.
        (self.taken[counter].fetch_add(1, Ordering::Relaxed) < self.max_each).then_some(place)
    }

    /// How many are free.
    pub fn free(&self) -> usize {
        self.free.available_permits()
    }

    /// How many are taken.
    pub fn taken(&self) -> usize {
        self.max - self.free()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.taken[self.counter].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_leaves_places_for_others() {
        let places = Places::new(16);
        // Whoever shares its counter with the first would say nothing about the rest.
        let of = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        let counter = |last: u8| places.hasher.hash_one(of(last).map(network)) as usize % COUNTERS;
        let other = (2..=255).find(|last| counter(*last) != counter(1)).expect("another counter");
        let held: Vec<Place> = std::iter::from_fn(|| places.take(of(1))).collect();
        assert_eq!((held.len(), places.free()), (14, 2));
        let others: Vec<Place> = std::iter::from_fn(|| places.take(of(other))).collect();
        assert_eq!((others.len(), places.taken()), (2, 16));
        drop(held);
        assert!(places.take(of(1)).is_some() && places.taken() == 2);
    }
}
