//! A shard's limits on filtered feeds: those with a filter, a projection, conflation or Arrow output
//! (docs/reference/protocol.md, "Backpressure").
//!
//! A token bucket limits the time that they take together. While it is empty, the feeds of the principals that
//! caused the most work are shed.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_sys::{BudgetReservation, MemoryConsumer, SharedMemoryBudget};

/// Filtered feeds may take this fraction of a shard's time.
const CPU_SHARE_DIVISOR: u32 = 2;

/// Time by which filtered feeds may exceed their share before those of durable streams are shed.
const DURABLE_BURST: Duration = Duration::from_millis(100);

/// The same for live-only streams, whose subscribers cannot continue by replay.
const LIVE_ONLY_BURST: Duration = Duration::from_millis(400);

/// Limit on the pending conflated rows of a shard, also without a memory limit.
const MAX_CONFLATION_BYTES: usize = 128 << 20;

/// Feed memory is reported in multiples of this size, so that shards rarely write to the shared counter.
const FEED_REPORT_BYTES: usize = 64 << 10;

/// The work that the feeds of one principal have caused recently. It halves every second.
pub(super) type PrincipalWork = Rc<Cell<u64>>;

/// Maximum number of principals that are charged for one feed.
const MAX_FEED_PRINCIPALS: usize = 16;

/// The principals that have subscribed to a feed. Each is charged for it, and the least busy one decides whether it is
/// shed, so that a principal cannot get another's subscribers shed by sharing their feed.
pub(super) struct FeedPrincipals(Vec<PrincipalWork>);

impl FeedPrincipals {
    pub(super) fn new(first: &PrincipalWork) -> Self {
        Self(vec![Rc::clone(first)])
    }

    pub(super) fn add(&mut self, principal: &PrincipalWork) {
        if self.0.len() < MAX_FEED_PRINCIPALS && !self.0.iter().any(|known| Rc::ptr_eq(known, principal)) {
            self.0.push(Rc::clone(principal));
        }
    }

    pub(super) fn charge(&self, work: u64) {
        self.0.iter().for_each(|principal| principal.update(|sum| sum + work));
    }

    pub(super) fn least_work(&self) -> u64 {
        self.0.iter().map(|principal| principal.get()).min().unwrap_or(0)
    }
}

/// State that the filtered feeds of all streams on a shard share.
pub(super) struct FilteredFeedBudget {
    /// Time used beyond the share, as of the instant.
    excess: Cell<(Duration, Instant)>,
    /// By principal name. Clients without one share an entry.
    principals: RefCell<HashMap<Option<String>, PrincipalWork>>,
    /// Number of conflated feeds.
    pub(super) conflated_feeds: Cell<usize>,
    pub(super) memory: Arc<SharedMemoryBudget>,
    max_conflation_bytes: Cell<usize>,
    shards: usize,
}

impl FilteredFeedBudget {
    pub(super) fn new(memory: Arc<SharedMemoryBudget>, shards: usize) -> Self {
        let budget = Self {
            excess: Cell::new((Duration::ZERO, Instant::now())),
            principals: RefCell::default(),
            conflated_feeds: Cell::new(0),
            memory,
            max_conflation_bytes: Cell::new(0),
            shards: shards.max(1),
        };
        budget.tick();
        budget
    }

    /// Returns the work counter of a principal.
    pub(super) fn principal(&self, name: Option<&str>) -> PrincipalWork {
        Rc::clone(self.principals.borrow_mut().entry(name.map(str::to_owned)).or_default())
    }

    /// Records `elapsed` time of work that ended at `now`.
    pub(super) fn charge(&self, elapsed: Duration, now: Instant) {
        let (excess, at) = self.excess.get();
        let earned = now.saturating_duration_since(at) / CPU_SHARE_DIVISOR;
        self.excess.set(((excess + elapsed).saturating_sub(earned).min(2 * LIVE_ONLY_BURST), now));
    }

    /// Returns whether feeds of a durable or live-only stream must be shed.
    pub(super) fn is_exhausted(&self, is_durable: bool) -> bool {
        self.excess.get().0 > if is_durable { DURABLE_BURST } else { LIVE_ONLY_BURST }
    }

    /// Returns the mean work of the principals that caused any. The feeds of those below it are not shed.
    pub(super) fn fair_share(&self) -> u64 {
        let principals = self.principals.borrow();
        let active = principals.values().map(|work| work.get()).filter(|work| *work > 0);
        active.clone().sum::<u64>() / active.count().max(1) as u64
    }

    /// Returns the memory above which a conflated feed is flushed early.
    pub(super) fn conflation_share_bytes(&self) -> usize {
        self.max_conflation_bytes.get() / self.conflated_feeds.get().max(1)
    }

    /// Runs once per second.
    pub(super) fn tick(&self) {
        self.principals.borrow_mut().retain(|_, work| {
            work.set(work.get() / 2);
            work.get() > 0 || Rc::strong_count(work) > 1
        });
        // The capacity of a buffer can be twice its size, and flushed rows need room in the feeds.
        let allowance = self.memory.allowance_bytes(MemoryConsumer::Conflation) / 4 / self.shards;
        self.max_conflation_bytes.set(allowance.min(MAX_CONFLATION_BYTES));
    }
}

/// A shard's part of the shared memory budget.
pub(super) struct ShardMemoryUsage {
    feeds: BudgetReservation,
    filters: BudgetReservation,
    conflation: BudgetReservation,
}

impl ShardMemoryUsage {
    pub(super) fn new(budget: &Arc<SharedMemoryBudget>) -> Self {
        Self {
            feeds: budget.reservation(MemoryConsumer::Feeds),
            filters: budget.reservation(MemoryConsumer::Filters),
            conflation: budget.reservation(MemoryConsumer::Conflation),
        }
    }

    pub(super) fn report(&mut self, feed_bytes: u64, filter_bytes: u64, conflation_bytes: u64) {
        self.feeds.resize(feed_bytes as usize / FEED_REPORT_BYTES * FEED_REPORT_BYTES);
        self.filters.resize(filter_bytes as usize);
        self.conflation.resize(conflation_bytes as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_within_the_share_never_exhausts_the_budget() {
        let (budget, ms) = (FilteredFeedBudget::new(Arc::default(), 1), Duration::from_millis);
        let mut now = Instant::now();
        let mut run = |steps, busy_ms| {
            for _ in 0..steps {
                now += ms(10);
                budget.charge(ms(busy_ms), now);
            }
            [true, false].map(|is_durable| budget.is_exhausted(is_durable))
        };
        assert_eq!(run(1_000, 5), [false, false]);
        assert_eq!(run(20, 10), [false, false]);
        assert_eq!(run(1, 10), [true, false]);
        assert_eq!(run(1_000, 10), [true, true]);
        assert_eq!(run(140, 0), [false, false]);
    }

    #[test]
    fn past_work_decays_and_departed_principals_are_removed() {
        let budget = FilteredFeedBudget::new(Arc::default(), 1);
        let idle = budget.principal(Some("idle"));
        budget.principal(Some("busy")).set(8);
        budget.principal(Some("modest")).set(2);
        assert_eq!((budget.fair_share(), idle.get()), (5, 0));
        (0..4).for_each(|_| budget.tick());
        assert_eq!(budget.principals.borrow().len(), 1);
    }
}
