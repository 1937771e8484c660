//! The memory budget that feeds, filters, conflation, latest values, schemas, validators, queries and waiting HTTP
//! readers share.
//!
//! The budget is half of what the program's code leaves of the broker's memory limit; the rest is for connections and I/O
//! buffers. It uses only relaxed atomics, so concurrent requests can exceed it by one reservation each.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// Every consumer may use this fraction of the budget, whatever the others use. Small reservations may exceed the limits
/// by as much, so that large ones are refused first.
const RESERVE_DIVISOR: usize = 16;

/// Resident size of the executable once every feature has been used.
const CODE_BYTES: u64 = 96 << 20;

/// Maximum size of a reservation that counts as small.
const SMALL_RESERVATION_BYTES: usize = 256 << 10;

/// Measured memory of one waiting HTTP reader, with its connection.
pub const WAITING_READER_BYTES: usize = 32 << 10;

/// A kind of work that draws from the [`SharedMemoryBudget`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryConsumer {
    /// Rows that subscribers have not received.
    Feeds,
    /// Filters and projections of subscribers.
    Filters,
    /// Conflated rows that are not due yet.
    Conflation,
    /// Key indexes and their snapshots.
    LatestValues,
    /// Schemas of the served streams.
    Schemas,
    /// Compiled validators and their working memory.
    Validators,
    /// SQL queries.
    Queries,
    /// Event streams, downloads and long polls.
    WaitingReaders,
}

impl MemoryConsumer {
    /// All consumers with their metric labels.
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::Feeds, "feeds"),
        (Self::Filters, "filters"),
        (Self::Conflation, "conflation"),
        (Self::LatestValues, "latest_values"),
        (Self::Schemas, "schemas"),
        (Self::Validators, "validators"),
        (Self::Queries, "queries"),
        (Self::WaitingReaders, "waiting_readers"),
    ];
}

/// Memory usage by consumer, and its limit. Unlimited by default.
#[derive(Debug)]
pub struct SharedMemoryBudget {
    limit_bytes: AtomicUsize,
    used_bytes: [AtomicUsize; MemoryConsumer::ALL.len()],
    refusals_total: [AtomicU64; MemoryConsumer::ALL.len()],
}

impl Default for SharedMemoryBudget {
    fn default() -> Self {
        Self { limit_bytes: usize::MAX.into(), used_bytes: Default::default(), refusals_total: Default::default() }
    }
}

impl SharedMemoryBudget {
    /// Derives the budget from the broker's memory limit.
    pub fn set_process_limit(&self, max_memory_bytes: u64) {
        let data_bytes = max_memory_bytes - CODE_BYTES.min(max_memory_bytes / 2);
        self.limit_bytes.store((data_bytes / 2) as usize, Relaxed);
    }

    /// Returns the limit on all consumers together, if there is one.
    #[must_use]
    pub fn limit_bytes(&self) -> Option<usize> {
        Some(self.limit_bytes.load(Relaxed)).filter(|bytes| *bytes < usize::MAX)
    }

    /// Returns the limit on one consumer: half of the budget.
    #[must_use]
    pub fn consumer_limit_bytes(&self) -> usize {
        self.limit_bytes.load(Relaxed) / 2
    }

    /// Returns the memory that `consumer` uses.
    #[must_use]
    pub fn used_bytes(&self, consumer: MemoryConsumer) -> usize {
        self.used_bytes[consumer as usize].load(Relaxed)
    }

    /// Returns the total that `consumer` may use while the others keep what they have.
    #[must_use]
    pub fn allowance_bytes(&self, consumer: MemoryConsumer) -> usize {
        let limit = self.limit_bytes.load(Relaxed);
        let others = MemoryConsumer::ALL.iter().filter(|(other, _)| *other != consumer);
        let others: usize = others.map(|(other, _)| self.used_bytes(*other)).sum();
        limit.saturating_sub(others).clamp(limit / RESERVE_DIVISOR, limit / 2)
    }

    /// Returns whether a reservation of `consumer` may grow by `growth_bytes`, to `size_bytes`.
    #[must_use]
    pub fn admits(&self, consumer: MemoryConsumer, growth_bytes: usize, size_bytes: usize) -> bool {
        let is_small = size_bytes <= SMALL_RESERVATION_BYTES;
        let reserve = if is_small { self.limit_bytes.load(Relaxed) / RESERVE_DIVISOR } else { 0 };
        self.used_bytes(consumer).saturating_add(growth_bytes) <= self.allowance_bytes(consumer) + reserve
    }

    /// Counts work of `consumer` that was refused or dropped for lack of memory.
    pub fn count_refusals(&self, consumer: MemoryConsumer, count: u64) {
        self.refusals_total[consumer as usize].fetch_add(count, Relaxed);
    }

    /// Returns the total of [`count_refusals`](Self::count_refusals).
    #[must_use]
    pub fn refusals_total(&self, consumer: MemoryConsumer) -> u64 {
        self.refusals_total[consumer as usize].load(Relaxed)
    }

    /// Creates an empty reservation.
    #[must_use]
    pub fn reservation(self: &Arc<Self>, consumer: MemoryConsumer) -> BudgetReservation {
        BudgetReservation { budget: Arc::clone(self), consumer, bytes: AtomicUsize::new(0) }
    }
}

/// Memory that counts against a [`SharedMemoryBudget`] until this value is dropped.
#[derive(Debug)]
pub struct BudgetReservation {
    budget: Arc<SharedMemoryBudget>,
    consumer: MemoryConsumer,
    bytes: AtomicUsize,
}

impl BudgetReservation {
    /// Returns the size of the reservation.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns the budget that the reservation draws from.
    #[must_use]
    pub fn budget(&self) -> &SharedMemoryBudget {
        &self.budget
    }

    /// Adds `bytes`, even beyond the limit.
    pub fn grow(&self, bytes: usize) {
        self.budget.used_bytes[self.consumer as usize].fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Releases `bytes` of the reservation.
    pub fn shrink(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
        self.budget.used_bytes[self.consumer as usize].fetch_sub(bytes, Relaxed);
    }

    /// Sets the size, even beyond the limit.
    pub fn resize(&mut self, bytes: usize) {
        match self.bytes() {
            held if held < bytes => self.grow(bytes - held),
            held if held > bytes => self.shrink(held - bytes),
            _ => {}
        }
    }

    /// Sets the size if the budget [admits](SharedMemoryBudget::admits) it, and returns whether it did.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let is_admitted = bytes <= self.bytes() || self.budget.admits(self.consumer, bytes - self.bytes(), bytes);
        if is_admitted {
            self.resize(bytes);
        }
        is_admitted
    }
}

impl Drop for BudgetReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::MemoryConsumer::{Feeds, Filters, Queries, Validators};
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn consumers_share_the_limit_and_keep_a_minimum() {
        let budget = Arc::new(SharedMemoryBudget::default());
        budget.set_process_limit(352 << 20);
        let [mut feeds, mut queries, mut validators] = [Feeds, Queries, Validators].map(|it| budget.reservation(it));
        assert!(!queries.try_resize(65 * MIB) && queries.try_resize(64 * MIB));
        feeds.resize(40 * MIB);
        assert!(!validators.try_resize(25 * MIB) && validators.try_resize(24 * MIB));
        assert_eq!(budget.allowance_bytes(Filters), 8 * MIB);
        assert!(budget.reservation(Queries).try_resize(SMALL_RESERVATION_BYTES));
        assert!(!budget.reservation(Queries).try_resize(SMALL_RESERVATION_BYTES + 1));
        drop(queries);
        assert_eq!(budget.used_bytes(Queries), 0);
        assert!(validators.try_resize(64 * MIB));
    }
}
