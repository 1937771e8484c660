//! One client's use of its quotas: counters with RAII permits, and rate limiters.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::limits::{QUOTAS, Quota, QuotaExceeded};
use super::share::{POOLS, SharedPool};

/// The number of refused or delayed requests of all clients, by quota and then by pool.
pub(super) type ExceededCounters = [AtomicU64; QUOTAS + POOLS];

/// The usage that all connections and requests of one client share.
#[derive(Debug)]
pub(super) struct QuotaUsage {
    /// For a counted resource, the number of permits. For a rate, the theoretical arrival time of the generic cell rate
    /// algorithm (GCRA), in nanoseconds since `created`.
    used: [AtomicU64; QUOTAS],
    /// The amount that the client holds of each [`SharedPool`].
    pub(super) pools: [AtomicU64; POOLS],
    /// Number of subscriptions by the hash of their feed.
    feeds: Mutex<HashMap<u64, u32>>,
    hasher: RandomState,
    created: Instant,
    exceeded: Arc<ExceededCounters>,
}

impl QuotaUsage {
    pub(super) fn new(exceeded: Arc<ExceededCounters>, created: Instant) -> Self {
        let (used, pools, feeds) = Default::default();
        Self { used, pools, feeds, hasher: RandomState::new(), created, exceeded }
    }

    pub(super) fn count_pool_refusal(&self, pool: SharedPool) {
        self.exceeded[QUOTAS + pool as usize].fetch_add(1, Relaxed);
    }

    /// Whether a new record would allow a higher rate than this one.
    pub(super) fn has_recent_rate(&self, now: Instant) -> bool {
        let rates = [Quota::PublishRows, Quota::PublishBytes, Quota::IdempotencyKeys];
        rates.into_iter().any(|quota| self.used(quota).load(Relaxed) > self.age_ns(now))
    }

    fn used(&self, quota: Quota) -> &AtomicU64 {
        &self.used[quota as usize]
    }

    fn age_ns(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.created).as_nanos() as u64
    }

    fn feeds(&self) -> MutexGuard<'_, HashMap<u64, u32>> {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One client's usage, with the limits that applied when the account was looked up.
#[derive(Debug, Clone)]
pub struct QuotaAccount {
    pub(super) usage: Arc<QuotaUsage>,
    /// Limits by quota; 0 means unlimited.
    pub(super) limits: [u64; QUOTAS],
    /// Whether the broker has other principals, for which a part of each pool is kept.
    pub(super) is_shared: bool,
}

/// Counts one unit of a resource against a [`QuotaAccount`] until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct QuotaPermit {
    usage: Arc<QuotaUsage>,
    resource: HeldResource,
}

#[derive(Debug)]
enum HeldResource {
    Unit(Quota),
    Feed(u64),
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        match self.resource {
            HeldResource::Unit(quota) => drop(self.usage.used(quota).fetch_sub(1, Relaxed)),
            HeldResource::Feed(hash) => {
                let mut feeds = self.usage.feeds();
                match feeds.get_mut(&hash) {
                    Some(subscriptions) if *subscriptions > 1 => *subscriptions -= 1,
                    _ => drop(feeds.remove(&hash)),
                }
            }
        }
    }
}

impl QuotaAccount {
    /// Returns a nonzero number that identifies the client for as long as it has a permit.
    #[must_use]
    pub fn client_id(&self) -> u64 {
        Arc::as_ptr(&self.usage).addr() as u64
    }

    /// Returns the client's limit, or `None` if it has none.
    #[must_use]
    pub fn limit(&self, quota: Quota) -> Option<u64> {
        Some(self.limits[quota as usize]).filter(|limit| *limit > 0)
    }

    /// Returns the number of permits that the client holds.
    #[must_use]
    pub fn permits(&self, quota: Quota) -> u64 {
        self.usage.used(quota).load(Relaxed)
    }

    /// Counts a refusal in the metrics, and returns its error.
    #[must_use]
    pub fn refuse(&self, quota: Quota) -> QuotaExceeded {
        self.usage.exceeded[quota as usize].fetch_add(1, Relaxed);
        QuotaExceeded { quota, limit: self.limits[quota as usize], retry_after: Duration::ZERO }
    }

    /// Takes one unit of a resource, or returns `None` at the limit. Counts no refusal, and takes no lock.
    #[must_use]
    pub fn try_acquire(&self, quota: Quota) -> Option<QuotaPermit> {
        let limit = self.limit(quota).unwrap_or(u64::MAX);
        self.usage.used(quota).try_update(Relaxed, Relaxed, |used| (used < limit).then_some(used + 1)).ok()?;
        Some(QuotaPermit { usage: Arc::clone(&self.usage), resource: HeldResource::Unit(quota) })
    }

    /// Takes one unit of a resource.
    ///
    /// # Errors
    /// Fails if the client is at its limit.
    pub fn acquire(&self, quota: Quota) -> Result<QuotaPermit, QuotaExceeded> {
        self.try_acquire(quota).ok_or_else(|| self.refuse(quota))
    }

    /// Counts a subscription against [`Quota::Feeds`]. Subscriptions with an equal `feed` count as one.
    ///
    /// # Errors
    /// Fails if the feed is new and the client is at its limit.
    pub fn acquire_feed(&self, feed: impl Hash) -> Result<QuotaPermit, QuotaExceeded> {
        let hash = self.usage.hasher.hash_one(feed);
        let mut feeds = self.usage.feeds();
        if self.limit(Quota::Feeds).is_some_and(|limit| feeds.len() as u64 >= limit) && !feeds.contains_key(&hash) {
            return Err(self.refuse(Quota::Feeds));
        }
        *feeds.entry(hash).or_default() += 1;
        Ok(QuotaPermit { usage: Arc::clone(&self.usage), resource: HeldResource::Feed(hash) })
    }

    /// Whether the client's rows or bytes per second are limited.
    #[must_use]
    pub fn has_publish_rate(&self) -> bool {
        self.limit(Quota::PublishRows).or(self.limit(Quota::PublishBytes)).is_some()
    }

    /// Adds `amount` to a rate, even beyond its limit, so that a batch of any size can pass. Takes no lock.
    pub fn charge(&self, quota: Quota, amount: u64, now: Instant) {
        let Some(limit) = self.limit(quota) else { return };
        let cost_ns = u64::try_from(quota.period().as_nanos() * u128::from(amount) / u128::from(limit));
        let now_ns = self.usage.age_ns(now);
        let add = |arrival_ns: u64| Some(arrival_ns.max(now_ns).saturating_add(cost_ns.unwrap_or(u64::MAX)));
        let _never_fails = self.usage.used(quota).try_update(Relaxed, Relaxed, add);
    }

    /// Checks that the client is within the limits of `rates`.
    ///
    /// # Errors
    /// Fails with the rate that needs the longest pause.
    pub fn check_rates(&self, rates: &[Quota], now: Instant) -> Result<(), QuotaExceeded> {
        let pause = |quota: Quota| {
            let ahead_ns = self.usage.used(quota).load(Relaxed).saturating_sub(self.usage.age_ns(now));
            Duration::from_nanos(ahead_ns).saturating_sub(quota.period())
        };
        let limited = rates.iter().filter(|quota| self.limit(**quota).is_some());
        match limited.map(|quota| (*quota, pause(*quota))).max_by_key(|(_, pause)| *pause) {
            Some((quota, retry_after)) if !retry_after.is_zero() => {
                Err(QuotaExceeded { retry_after, ..self.refuse(quota) })
            }
            _ => Ok(()),
        }
    }
}
