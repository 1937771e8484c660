//! Memory limit for the subscriber filters of one shard. A compiled list of thousands of values takes about 70 times
//! the size of its text.

use std::rc::Rc;
use std::sync::Arc;

use streamcast_auth::{PoolShare, QuotaAccount, SharedPool};
use streamcast_proto::{CompiledFilter, ParsedRowFilter, RowProjection, WebSocketCloseReason};
use streamcast_shards::{MemoryUsageCounter, MemoryUsageGuard};
use streamcast_sys::{MemoryConsumer, SharedMemoryBudget};

use crate::hub::SubscriptionFilterSpec;

/// Tracks the memory of a shard's subscriber filters against its limit.
pub(super) struct FilterMemoryBudget {
    max_bytes: u64,
    shards: usize,
    used: MemoryUsageCounter,
    shared: Arc<SharedMemoryBudget>,
}

impl FilterMemoryBudget {
    pub(super) fn new(max_bytes: u64, shards: usize, shared: Arc<SharedMemoryBudget>) -> Self {
        Self { max_bytes, shards, used: MemoryUsageCounter::default(), shared }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used.bytes()
    }

    /// Reserves memory for a filter and a projection, or returns the close reason. A reconnecting subscriber can take
    /// over the `reusable` reservation of its previous feed. The share must be held while the subscriber is connected.
    pub(super) fn reserve(
        &self,
        filter: Option<&ParsedRowFilter>,
        selector: &SubscriptionFilterSpec,
        reusable: Option<&Rc<MemoryUsageGuard>>,
        account: Option<&QuotaAccount>,
    ) -> Result<(Rc<MemoryUsageGuard>, PoolShare), WebSocketCloseReason> {
        // Charge the filter's source text as well as its compiled form: a filter that repeats one value is long but
        // compiles to little.
        let bytes = filter.map_or(0, |filter| filter.text().len())
            + selector.predicate.as_ref().map_or(0, |predicate| predicate.memory_bytes())
            + selector.output.projection().map_or(0, RowProjection::memory_bytes);
        let capacity = (self.max_bytes as usize).saturating_mul(self.shards).min(self.shared.consumer_limit_bytes());
        let mut share = PoolShare::new(account, SharedPool::Filters, capacity);
        let is_large = bytes > CompiledFilter::ALWAYS_ADMITTED_BYTES;
        if is_large && bytes as u64 <= self.max_bytes && bytes > share.max_size() {
            share.count_refusal();
            return Err(WebSocketCloseReason::FilterMemoryExhausted);
        }
        share.resize(bytes);
        if let Some(reusable) = reusable.filter(|reusable| reusable.bytes() >= bytes) {
            return Ok((Rc::clone(reusable), share));
        }
        // The budget's reserve is for clients that hold little.
        if is_large && self.used_bytes() + bytes as u64 > self.max_bytes
            || !self.shared.admits(MemoryConsumer::Filters, bytes, bytes + share.held_elsewhere())
        {
            self.shared.count_refusals(MemoryConsumer::Filters, 1);
            // Clients do not retry after close code 4400 (bad request), so use it only for a filter that exceeds the
            // whole filter memory limit.
            return Err(if bytes as u64 > self.max_bytes {
                WebSocketCloseReason::BadRequest {
                    detail: "the filter exceeds the memory limit; use a smaller filter".to_owned(),
                }
            } else {
                WebSocketCloseReason::FilterMemoryExhausted
            });
        }
        Ok((Rc::new(self.used.charge(bytes)), share))
    }
}
