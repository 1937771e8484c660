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

/// A [`FairSpillPool`] with a limit on the buffer of each partition of a sort.
#[derive(Debug)]
pub(crate) struct QueryMemoryPool {
    inner: FairSpillPool,
    max_sort_buffer_bytes: usize,
}

impl QueryMemoryPool {
    pub(crate) fn new(limits: &QueryLimits) -> Self {
        let divisor = if limits.spill_directory.is_some() { SORT_BUFFER_DIVISOR * limits.threads } else { 1 };
        Self { inner: FairSpillPool::new(limits.memory_bytes), max_sort_buffer_bytes: limits.memory_bytes / divisor }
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
        if size > 0
            && size.saturating_add(additional) > limit
            && reservation.consumer().name().starts_with(SORT_CONSUMER)
        {
            return resources_err!("a sort needs more than {limit} bytes");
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
