//! The memory of validators. Compiled validators are a cache: the largest is evicted first, and compiled again on its
//! next use.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use streamcast_sys::{BudgetReservation, MemoryConsumer, SharedMemoryBudget};

use super::CelValidator;
use crate::entries::error::RequestError;

/// Limit on the cached validators, also without a memory limit.
const MAX_CACHED_BYTES: usize = 256 << 20;

/// Reservations up to this size are never refused, so that ordinary validators keep working. Only a few threads hold
/// one at a time, and the cache makes room for those that it keeps.
const ALWAYS_ADMITTED_BYTES: usize = 4 << 20;

/// Holds the compiled form of one validator until it is evicted.
#[derive(Debug, Default)]
pub(crate) struct CompiledValidatorSlot(Mutex<Option<Arc<CelValidator>>>);

impl CompiledValidatorSlot {
    pub(crate) fn get(&self) -> Option<Arc<CelValidator>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, validator: Option<Arc<CelValidator>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = validator;
    }
}

/// The validators' part of the shared memory budget.
#[derive(Debug, Default)]
pub(crate) struct ValidatorMemory {
    budget: Arc<SharedMemoryBudget>,
    /// The filled slots with their sizes in bytes, ascending.
    cached: Mutex<Vec<(usize, Weak<CompiledValidatorSlot>)>>,
}

impl ValidatorMemory {
    pub(crate) fn new(budget: Arc<SharedMemoryBudget>) -> Self {
        Self { budget, cached: Mutex::default() }
    }

    /// Stores `validator` in the empty `slot`, and evicts others until the cache fits in half of the validators'
    /// allowance.
    pub(crate) fn cache(&self, slot: &Arc<CompiledValidatorSlot>, validator: Arc<CelValidator>) {
        let bytes = validator.reservation.bytes();
        let limit = MAX_CACHED_BYTES.min(self.budget.allowance_bytes(MemoryConsumer::Validators) / 2);
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        cached.retain(|(_, slot)| slot.strong_count() > 0);
        let mut total = bytes + cached.iter().map(|(bytes, _)| bytes).sum::<usize>();
        // A large validator displaces no small one. It is kept alone above the limit instead.
        let is_evictable = |other: usize| bytes <= ALWAYS_ADMITTED_BYTES || other > ALWAYS_ADMITTED_BYTES;
        while let Some((freed, evicted)) = cached.pop_if(|(other, _)| total > limit && is_evictable(*other)) {
            total -= freed;
            self.evict(&evicted);
        }
        slot.set(Some(validator));
        let position = cached.partition_point(|(other, _)| *other <= bytes);
        cached.insert(position, (bytes, Arc::downgrade(slot)));
    }

    /// Reserves `bytes`, or all that validators may ever use if that is less. Evicts large validators to make room.
    ///
    /// # Errors
    /// `Busy` if the budget is exhausted.
    pub(super) fn reserve(&self, bytes: usize) -> Result<BudgetReservation, RequestError> {
        let mut reservation = self.budget.reservation(MemoryConsumer::Validators);
        if bytes <= ALWAYS_ADMITTED_BYTES {
            reservation.resize(bytes);
            return Ok(reservation);
        }
        // The other half is for the cache.
        let bytes = bytes.min(self.budget.consumer_limit_bytes() / 2);
        while !reservation.try_resize(bytes) {
            let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
            let Some((_, largest)) = cached.pop_if(|(other, _)| *other > ALWAYS_ADMITTED_BYTES) else {
                self.budget.count_refusals(MemoryConsumer::Validators, 1);
                return Err(RequestError::busy("the memory budget for validators is exhausted; retry later"));
            };
            self.evict(&largest);
        }
        Ok(reservation)
    }

    fn evict(&self, slot: &Weak<CompiledValidatorSlot>) {
        if let Some(slot) = slot.upgrade() {
            slot.set(None);
            self.budget.count_refusals(MemoryConsumer::Validators, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    const LARGE: &str = r#"entry.a.matches("(b{1000}){300}")"#;

    #[test]
    fn large_validators_are_evicted_and_refused_before_small_ones() {
        let budget = Arc::new(SharedMemoryBudget::default());
        budget.set_process_limit(352 << 20);
        let memory = Arc::new(ValidatorMemory::new(Arc::clone(&budget)));
        let cache = |source| {
            let slot = Arc::default();
            memory.cache(&slot, Arc::new(CelValidator::compile_stored(source, &memory).unwrap()));
            slot
        };
        let small = cache("entry.a > 1");
        let large: Vec<_> = (0..8).map(|_| cache(LARGE)).collect();
        assert!(small.get().is_some() && large[7].get().is_some());
        assert!(large.iter().any(|slot| slot.get().is_none()));
        assert!(budget.used_bytes(MemoryConsumer::Validators) <= 32 << 20);

        let mut others = budget.reservation(MemoryConsumer::Feeds);
        others.resize(128 << 20);
        assert_eq!(CelValidator::compile_stored(LARGE, &memory).unwrap_err().kind, ErrorKind::Busy);
        assert!(small.get().is_some() && cache(r#"entry.a.matches("^[a-z]+$")"#).get().is_some());
        drop((small, large));
        assert_eq!(budget.used_bytes(MemoryConsumer::Validators), 0);
    }
}
