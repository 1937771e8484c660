//! Limits what a query really allocates, including what DataFusion's memory pool does not see.
//!
//! The global allocator counts the allocations. It cannot refuse one, so the count is checked after every operator and
//! every function that produces values of variable size.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_sys::{BudgetReservation, MemoryConsumer, SharedMemoryBudget, charge_allocations};

use crate::engine::QueryLimits;
use crate::error::QueryError;

/// Allowance for the batches in flight in one partition, in addition to twice the memory pool.
const PARTITION_BYTES: usize = 64 << 20;

/// A query below this size is never refused, whatever other queries use.
const ALWAYS_ADMITTED_BYTES: usize = 4 << 20;

/// The heap memory of one query.
#[derive(Debug)]
pub(crate) struct QueryHeap {
    allocated: Arc<BudgetReservation>,
    /// Room for the largest batch that an operator is expected to build. `expected_bytes` is its size.
    expected: BudgetReservation,
    expected_bytes: AtomicUsize,
    limit_bytes: usize,
}

impl QueryHeap {
    pub(crate) fn new(budget: &Arc<SharedMemoryBudget>, limits: &QueryLimits) -> Self {
        let own_limit = limits.memory_bytes.saturating_mul(2).saturating_add(PARTITION_BYTES * (limits.threads + 3));
        Self {
            allocated: Arc::new(budget.reservation(MemoryConsumer::Queries)),
            expected: budget.reservation(MemoryConsumer::Queries),
            expected_bytes: AtomicUsize::new(0),
            limit_bytes: own_limit.min(budget.consumer_limit_bytes()),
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

    /// Fails if the query exceeds its own limit or the shared budget.
    pub(super) fn check(&self) -> Result<(), QueryError> {
        let (bytes, budget) = (self.allocated.bytes() + self.expected.bytes(), self.expected.budget());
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
