//! A memory pool that leaves a sort enough memory to spill.
//!
//! To spill, a sort merges its buffered batches, and encodes their keys into memory that it has not reserved. With
//! DataFusion's own pools the buffer may fill the pool first, so that a sort with wide keys fails instead of spilling.

use std::fmt;

use datafusion::common::resources_err;
use datafusion::error::Result;
use datafusion::execution::memory_pool::{FairSpillPool, MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation};

use crate::engine::QueryLimits;

/// Prefix of the names under which DataFusion registers the buffers of sorts.
const SORT_CONSUMER: &str = "ExternalSorter[";

/// The buffers of one sort may use this fraction of the pool.
const SORT_BUFFER_DIVISOR: usize = 4;

/// Name of the buffer of a scan in time order, which changes to a sort if it cannot grow.
pub(crate) const REORDER_CONSUMER: &str = "ordered scan";

/// Sorts and ordered scans leave this fraction of the pool to the operators that cannot spill.
const HEADROOM_DIVISOR: usize = 4;

/// A sort's buffer may always reach this fraction of its limit, so that it does not spill tiny runs.
const MIN_RUN_DIVISOR: usize = 4;

/// A [`FairSpillPool`] with limits on the buffers of sorts and ordered scans.
#[derive(Debug)]
pub(crate) struct QueryMemoryPool {
    inner: FairSpillPool,
    max_sort_buffer_bytes: usize,
    /// The use of the pool above which the buffers spill.
    spill_threshold_bytes: usize,
}

impl QueryMemoryPool {
    pub(crate) fn new(limits: &QueryLimits) -> Self {
        let divisor = if limits.spill_directory.is_some() { SORT_BUFFER_DIVISOR * limits.threads } else { 1 };
        let headroom = if limits.spill_directory.is_some() { limits.memory_bytes / HEADROOM_DIVISOR } else { 0 };
        Self {
            inner: FairSpillPool::new(limits.memory_bytes),
            max_sort_buffer_bytes: limits.memory_bytes / divisor,
            spill_threshold_bytes: limits.memory_bytes - headroom,
        }
    }
}

impl fmt::Display for QueryMemoryPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}

impl MemoryPool for QueryMemoryPool {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn register(&self, consumer: &MemoryConsumer) {
        self.inner.register(consumer);
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        self.inner.unregister(consumer);
    }

    fn grow(&self, reservation: &MemoryReservation, additional: usize) {
        self.inner.grow(reservation, additional);
    }

    fn shrink(&self, reservation: &MemoryReservation, shrink: usize) {
        self.inner.shrink(reservation, shrink);
    }

    fn try_grow(&self, reservation: &MemoryReservation, additional: usize) -> Result<()> {
        // An empty buffer accepts a batch of any size, because there is nothing to spill.
        let (limit, size) = (self.max_sort_buffer_bytes, reservation.size());
        let name = reservation.consumer().name();
        let is_sort = name.starts_with(SORT_CONSUMER);
        if is_sort && size > 0 && size.saturating_add(additional) > limit {
            return resources_err!("a sort needs more than {limit} bytes");
        }
        let can_spill = name == REORDER_CONSUMER || (is_sort && size > limit / MIN_RUN_DIVISOR);
        if can_spill && self.reserved().saturating_add(additional) > self.spill_threshold_bytes {
            return resources_err!("a sort needs more than the {size} bytes that are available to it");
        }
        self.inner.try_grow(reservation, additional)
    }

    fn reserved(&self) -> usize {
        self.inner.reserved()
    }

    fn memory_limit(&self) -> MemoryLimit {
        self.inner.memory_limit()
    }
}
