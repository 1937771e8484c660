//! Memory budgets shared by all requests, for bodies, parsed rows, responses and filters.
//!
//! A read reserves memory as its rows arrive, and the reservation is released once the response is sent. When the
//! budget is exhausted pages get shorter, so a slow reader costs other clients extra requests rather than errors.

use std::sync::Arc;

use streamcast_auth::{PoolShare, QuotaAccount, SharedPool};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::RequestError;
use super::limits::{MAX_QUEUE_WAIT, MAX_RESPONSE_MEMORY_WAIT, UNMETERED_RESPONSE_BYTES};

/// Granularity of the memory budget: each permit of its semaphore stands for this many bytes.
const UNIT_BYTES: usize = 1 << 10;

/// A fixed amount of memory that concurrent requests reserve from.
#[derive(Debug)]
pub struct MemoryBudget {
    free: Arc<Semaphore>,
    total_units: usize,
}

/// Memory reserved for one response, released when the last clone is dropped. `None` for responses too small to be
/// charged.
pub type MemoryReservation = Option<Arc<(OwnedSemaphorePermit, PoolShare)>>;

/// Memory reservation that grows while a response is being read.
pub struct GrowableMemoryReservation<'a> {
    budget: &'a MemoryBudget,
    permit: Option<OwnedSemaphorePermit>,
    share: PoolShare,
}

impl MemoryBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let total_units = bytes / UNIT_BYTES;
        Self { free: Arc::new(Semaphore::new(total_units)), total_units }
    }

    /// Reserves `bytes`, waiting up to [`MAX_QUEUE_WAIT`]. Fails with `Busy` on timeout.
    pub async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        let units = self.units(bytes).max(1) as u32;
        match tokio::time::timeout(MAX_QUEUE_WAIT, Arc::clone(&self.free).acquire_many_owned(units)).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(memory_exhausted()),
        }
    }

    /// Reserves `bytes` for data that is already in memory and so cannot wait. Fails with `Busy` if the budget is
    /// exhausted.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        Arc::clone(&self.free).try_acquire_many_owned(self.units(bytes) as u32).map_err(|_| memory_exhausted())
    }

    /// Returns the number of semaphore permits needed to reserve `bytes` of memory, capped at the size of the whole
    /// budget.
    fn units(&self, bytes: usize) -> usize {
        bytes.div_ceil(UNIT_BYTES).min(self.total_units)
    }

    /// Creates an empty memory reservation, which grows as the rows of an HTTP response are read.
    pub fn begin(&self, account: Option<&QuotaAccount>) -> GrowableMemoryReservation<'_> {
        GrowableMemoryReservation { budget: self, permit: None, share: self.share(account, SharedPool::Responses) }
    }

    /// Creates an empty share of this budget, in bytes, for the client `account`.
    pub fn share(&self, account: Option<&QuotaAccount>, pool: SharedPool) -> PoolShare {
        PoolShare::new(account, pool, self.total_units * UNIT_BYTES)
    }
}

impl GrowableMemoryReservation<'_> {
    /// Size in bytes that this memory reservation could grow to without waiting.
    pub(crate) fn available_bytes(&self) -> usize {
        let free_bytes = (self.units_held() + self.budget.free.available_permits()) * UNIT_BYTES;
        UNMETERED_RESPONSE_BYTES.max(free_bytes.min(self.share.max_size()))
    }

    /// Tries to grow this memory reservation to `bytes`, and returns the number of bytes that the response may use. If
    /// the budget is exhausted, that is the amount already reserved, but at least [`UNMETERED_RESPONSE_BYTES`].
    pub(crate) fn grow_to(&mut self, bytes: usize) -> usize {
        let held = self.units_held();
        let missing = self.budget.units(bytes).saturating_sub(held);
        if bytes > UNMETERED_RESPONSE_BYTES && missing > 0 {
            match Arc::clone(&self.budget.free).try_acquire_many_owned(missing as u32) {
                Ok(more) if self.share.try_resize(bytes) => self.add(more),
                _ => return UNMETERED_RESPONSE_BYTES.max(held * UNIT_BYTES),
            }
        }
        bytes
    }

    /// Resizes the reservation to the response's final size. Waits briefly if that is more than is reserved, which a
    /// single large row can cause.
    ///
    /// # Errors
    /// `Busy` if the missing memory does not become available in time.
    pub async fn finish(mut self, bytes: usize) -> Result<MemoryReservation, RequestError> {
        if bytes <= UNMETERED_RESPONSE_BYTES {
            return Ok(None);
        }
        let held = self.units_held();
        let needed = self.budget.units(bytes);
        let busy = || RequestError::busy("too many large responses are being sent; retry later");
        if needed > held && bytes > self.share.max_size() {
            self.share.count_refusal();
            return Err(busy());
        }
        self.share.resize(bytes);
        if needed > held {
            let missing = Arc::clone(&self.budget.free).acquire_many_owned((needed - held) as u32);
            match tokio::time::timeout(MAX_RESPONSE_MEMORY_WAIT, missing).await {
                Ok(Ok(more)) => self.add(more),
                Ok(Err(_)) | Err(_) => return Err(busy()),
            }
        } else if let Some(permit) = &mut self.permit {
            drop(permit.split(held - needed));
        }
        Ok(self.permit.map(|permit| Arc::new((permit, self.share))))
    }

    /// Size of this memory reservation, in units of [`UNIT_BYTES`].
    fn units_held(&self) -> usize {
        self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(permit) => permit.merge(more),
            None => self.permit = Some(more),
        }
    }
}

/// The error for a request that cannot get its memory.
pub fn memory_exhausted() -> RequestError {
    RequestError::busy("too many large requests are in progress; retry later")
}

/// Shrinks a memory reservation to `bytes` and returns the excess to the memory budget.
pub(crate) fn shrink_to(mut permit: OwnedSemaphorePermit, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let units = bytes.div_ceil(UNIT_BYTES).min(permit.num_permits());
    permit.split(units)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    const BUDGET_BYTES: usize = 256 << 20;
    const ALL: usize = BUDGET_BYTES / UNIT_BYTES;

    #[tokio::test]
    async fn reservation_grows_shrinks_and_is_released() {
        let budget = MemoryBudget::new(BUDGET_BYTES);
        let mut small = budget.begin(None);
        assert_eq!(small.grow_to(UNMETERED_RESPONSE_BYTES), UNMETERED_RESPONSE_BYTES);
        assert!(small.finish(UNMETERED_RESPONSE_BYTES).await.expect("small responses are not charged").is_none());
        let mut large = budget.begin(None);
        assert_eq!(large.grow_to(1 << 20), 1 << 20);
        assert_eq!(large.grow_to(3 << 20), 3 << 20);
        assert_eq!(budget.free.available_permits(), ALL - (3 << 10));
        let permit = large.finish(2 << 20).await.expect("shrinking succeeds");
        assert_eq!(budget.free.available_permits(), ALL - (2 << 10));
        let copy = permit.clone();
        drop(permit);
        assert_eq!(budget.free.available_permits(), ALL - (2 << 10), "a clone still holds the reservation");
        drop(copy);
        assert_eq!(budget.free.available_permits(), ALL);
    }

    #[tokio::test]
    async fn memory_exhausted_budget_shortens_pages_and_rejects_only_oversized_rows() {
        let budget = MemoryBudget::new(BUDGET_BYTES);
        let mut first = budget.begin(None);
        assert_eq!(first.grow_to(BUDGET_BYTES - (100 << 10)), BUDGET_BYTES - (100 << 10));
        let mut second = budget.begin(None);
        assert_eq!(second.grow_to(100 << 10), 100 << 10);
        assert_eq!(second.grow_to(200 << 10), 100 << 10, "the existing reservation");
        let mut third = budget.begin(None);
        assert_eq!(third.grow_to(1 << 20), UNMETERED_RESPONSE_BYTES);
        assert!(third.finish(UNMETERED_RESPONSE_BYTES).await.is_ok());
        assert_eq!(budget.begin(None).finish(1 << 20).await.expect_err("budget exhausted").kind, ErrorKind::Busy);
        let permit = first.finish(1 << 20).await;
        assert!(budget.begin(None).finish(1 << 20).await.is_ok());
        drop((permit, second));
        assert_eq!(budget.free.available_permits(), ALL);
    }
}
