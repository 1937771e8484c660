//! Each client's share of the pools that all clients draw from, so that one client cannot exhaust them.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::account::QuotaAccount;

/// Number of [`SharedPool`] variants.
pub(super) const POOLS: usize = 4;

/// A resource with a broker-wide limit. On a broker with several principals, one client may hold three quarters of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharedPool {
    /// Memory of HTTP request bodies that are being received.
    RequestBodies,
    /// Memory of HTTP responses that have not been sent.
    Responses,
    /// Memory of filters and projections.
    Filters,
    /// Running SQL queries.
    Queries,
}

impl SharedPool {
    /// All pools with their metric labels, in the order of their discriminants.
    pub const ALL: [(Self, &'static str); POOLS] = [
        (Self::RequestBodies, "request_body_share"),
        (Self::Responses, "response_share"),
        (Self::Filters, "filter_share"),
        (Self::Queries, "query_share"),
    ];
}

/// The part of a [`SharedPool`] that one request or connection holds until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct PoolShare {
    /// `None` if the client's share is unlimited.
    account: Option<QuotaAccount>,
    pool: SharedPool,
    limit: u64,
    amount: u64,
}

impl PoolShare {
    /// Creates an empty share of a pool of size `capacity`. Without an `account` it is unlimited.
    pub fn new(account: Option<&QuotaAccount>, pool: SharedPool, capacity: usize) -> Self {
        let (account, capacity) = (account.filter(|account| account.is_shared).cloned(), capacity as u64);
        Self { account, pool, limit: capacity - capacity.div_ceil(4), amount: 0 }
    }

    /// Returns the amount that the client holds apart from this share; 0 if its share is unlimited.
    #[must_use]
    pub fn held_elsewhere(&self) -> usize {
        self.held().map_or(0, |held| held.load(Relaxed) - self.amount) as usize
    }

    /// Returns the size to which this share could grow. A client's only share may have any size.
    #[must_use]
    pub fn max_size(&self) -> usize {
        match self.held_elsewhere() {
            0 => usize::MAX,
            elsewhere => (self.limit as usize).saturating_sub(elsewhere).max(self.amount as usize),
        }
    }

    /// Sets the size unless it exceeds [`max_size`](Self::max_size), and returns whether it did. Takes no lock, so
    /// concurrent threads can exceed the limit by one share each.
    #[must_use]
    pub fn try_resize(&mut self, amount: usize) -> bool {
        let fits = amount <= self.max_size();
        if fits {
            self.resize(amount);
        }
        fits
    }

    /// Sets the size, even beyond the limit.
    pub fn resize(&mut self, amount: usize) {
        let before = std::mem::replace(&mut self.amount, amount as u64);
        // Atomic addition wraps, so this also subtracts.
        if let Some(held) = self.held() {
            held.fetch_add(self.amount.wrapping_sub(before), Relaxed);
        }
    }

    /// Counts a request that was refused because the share could not grow.
    pub fn count_refusal(&self) {
        self.account.iter().for_each(|account| account.usage.count_pool_refusal(self.pool));
    }

    fn held(&self) -> Option<&AtomicU64> {
        Some(&self.account.as_ref()?.usage.pools[self.pool as usize])
    }
}

impl Drop for PoolShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}
