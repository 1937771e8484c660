//! Cancellation of a running query.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use datafusion::error::DataFusionError;
use streamcast_sys::throttle;
use tokio::sync::OwnedSemaphorePermit;

use super::heap::QueryHeap;
use crate::error::QueryError;

/// Signals that a query was cancelled or has timed out.
#[derive(Debug)]
pub(crate) struct CancellationToken {
    is_cancelled: AtomicBool,
    deadline: Instant,
    timeout: Duration,
}

impl CancellationToken {
    pub(crate) fn new(deadline: Instant, timeout: Duration) -> Self {
        Self { is_cancelled: AtomicBool::new(false), deadline, timeout }
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }

    /// Fails if the query should stop. The error of a cancelled query has no reader, so it is also a timeout.
    pub(crate) fn check(&self) -> Result<(), QueryError> {
        if self.is_cancelled.load(Relaxed) || Instant::now() >= self.deadline {
            return Err(QueryError::Timeout(self.timeout));
        }
        Ok(())
    }
}

/// Held by every operator of a query, so that its concurrency slot is released only when all of them have stopped.
#[derive(Debug)]
pub(crate) struct QueryControl {
    cancellation: Arc<CancellationToken>,
    pub(super) heap: Arc<QueryHeap>,
    is_planning: AtomicBool,
    _slot: Option<OwnedSemaphorePermit>,
}

impl QueryControl {
    pub(crate) fn new(
        cancellation: Arc<CancellationToken>,
        heap: Arc<QueryHeap>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { cancellation, heap, is_planning: AtomicBool::new(true), _slot: slot }
    }

    /// Whether functions are called to fold constants, and not yet for rows.
    pub(super) fn is_planning(&self) -> bool {
        self.is_planning.load(Relaxed)
    }

    pub(crate) fn finish_planning(&self) {
        self.is_planning.store(false, Relaxed);
    }

    /// Called between two batches of work. Fails if the query should stop.
    pub(crate) fn checkpoint(&self) -> Result<(), DataFusionError> {
        throttle();
        self.cancellation.check().and_then(|()| self.heap.check()).map_err(QueryError::into_datafusion)
    }
}
