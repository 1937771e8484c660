//! Limits what a query really allocates, including what DataFusion's memory pool does not see.
//!
//! The global allocator counts the allocations. It cannot refuse one, so the count is checked after every operator and
//! every function that produces values of variable size. A program that embeds the broker may have another allocator, so
//! the results of functions are counted here as well.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use arrow::array::{Array, ArrayRef};
use streamcast_sys::{BudgetReservation, MemoryConsumer, SharedMemoryBudget, charge_allocations};

use crate::engine::QueryLimits;
use crate::error::QueryError;

/// Allowance for the batches in flight in one partition, in addition to twice the memory pool.
const PARTITION_BYTES: usize = 64 << 20;

/// A query below this size is never refused, whatever other queries use.
const ALWAYS_ADMITTED_BYTES: usize = 4 << 20;

/// Lower bounds of [`QueryHeap::call_limit_bytes`] and [`QueryHeap::result_limit_bytes`], with which a full batch of
/// ordinary rows passes under any memory limit.
const MIN_CALL_LIMIT_BYTES: usize = 64 << 20;
const MIN_RESULT_LIMIT_BYTES: usize = 32 << 20;

/// Smaller results of functions are not counted.
const MIN_HELD_BYTES: usize = 32 << 10;

/// The heap memory of one query.
#[derive(Debug)]
pub(crate) struct QueryHeap {
    allocated: Arc<BudgetReservation>,
    /// Room for the largest batch that an operator is expected to build. `expected_bytes` is its size.
    expected: BudgetReservation,
    expected_bytes: AtomicUsize,
    limit_bytes: usize,
    /// Limit of the worst case of one call of a function.
    pub(super) call_limit_bytes: usize,
    /// Limit of what one function or operator returns for one batch.
    pub(super) result_limit_bytes: usize,
    /// The results of functions that may still exist, and their sizes.
    results: Mutex<Vec<(Weak<dyn Array>, usize)>>,
}

impl QueryHeap {
    pub(crate) fn new(budget: &Arc<SharedMemoryBudget>, limits: &QueryLimits) -> Self {
        let own_limit = limits.memory_bytes.saturating_mul(2).saturating_add(PARTITION_BYTES * (limits.threads + 3));
        Self {
            allocated: Arc::new(budget.reservation(MemoryConsumer::Queries)),
            expected: budget.reservation(MemoryConsumer::Queries),
            expected_bytes: AtomicUsize::new(0),
            limit_bytes: own_limit.min(budget.consumer_limit_bytes()),
            call_limit_bytes: limits.memory_bytes.max(MIN_CALL_LIMIT_BYTES),
            result_limit_bytes: (limits.memory_bytes / 4).max(MIN_RESULT_LIMIT_BYTES),
            results: Mutex::default(),
        }
    }

    /// Runs `work`, and attributes its allocations to the query.
    pub(crate) fn charge<R>(&self, work: impl FnOnce() -> R) -> R {
        charge_allocations(&self.allocated, work)
    }

    /// Reserves room for a batch of `bytes` before an operator builds it, so that concurrent queries cannot all build
    /// one. The reservation lasts until the query ends.
    pub(super) fn expect_batch(&self, bytes: usize) -> Result<(), QueryError> {
        self.expected.grow(bytes.saturating_sub(self.expected_bytes.fetch_max(bytes, Relaxed)));
        self.check()
    }

    /// Counts a function's result of `bytes` until it is dropped.
    pub(super) fn hold(&self, result: &ArrayRef, bytes: usize) -> Result<(), QueryError> {
        if bytes < MIN_HELD_BYTES {
            return self.check();
        }
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.retain(|(result, _)| result.strong_count() > 0);
        results.push((Arc::downgrade(result), bytes));
        self.check_at_least(results.iter().map(|(_, bytes)| bytes).sum())
    }

    /// Fails if the query exceeds its own limit or the shared budget.
    pub(super) fn check(&self) -> Result<(), QueryError> {
        self.check_at_least(0)
    }

    fn check_at_least(&self, known_bytes: usize) -> Result<(), QueryError> {
        let bytes = self.allocated.bytes().max(known_bytes) + self.expected.bytes();
        let budget = self.expected.budget();
        let error = if bytes > self.limit_bytes {
            QueryError::ResourceLimit(format!("it needs more than {} bytes of memory", self.limit_bytes))
        } else if bytes > ALWAYS_ADMITTED_BYTES && !budget.admits(MemoryConsumer::Queries, 0, bytes) {
            QueryError::Busy("the memory budget is exhausted".to_owned())
        } else {
            return Ok(());
        };
        budget.count_refusals(MemoryConsumer::Queries, 1);
        Err(error)
    }
}
