//! Coalescing of identical concurrent reads.
//!
//! Readers at the head of a stream wake together and want the same rows, so one of them reads and renders the page for
//! all. On a stream with frequent commits they wake on a shared tick instead of once per commit. Readers catching up
//! after a network outage share reads too, as they would otherwise fall further behind.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::OnceCell;

use super::page::{PageOfRows, ROW_OVERHEAD_BYTES};
use crate::entries::error::RequestError;

/// HTTP readers of a stream with frequent commits wake on a shared timer instead of on every commit. These are the
/// bounds of that timer's interval.
const MIN_TICK: Duration = Duration::from_millis(20);
const MAX_TICK: Duration = Duration::from_millis(250);

/// The timer that wakes waiting HTTP readers fires at this multiple of the time needed to serve them all. This caps
/// their CPU share and leaves time for WebSocket subscribers on the same core.
const TICK_PER_SERVICE_TIME: u32 = 5;

/// HTTP readers of a stream switch from per-commit wake-ups to the shared timer when its commits are less than this
/// many timer intervals apart.
const BUSY_TICKS: u32 = 3;

/// Capacity and TTLs of the cache of read results. A result must stay cached until all HTTP readers that share it have
/// woken, which takes longer when a timer wakes them than when a commit does.
const MAX_CACHED_READS: usize = 16;
const HEAD_TTL: Duration = Duration::from_millis(100);
const TICK_TTL: Duration = Duration::from_millis(500);

/// Pages whose response exceeds this many bytes are not cached.
pub(crate) const MAX_CACHED_READ_BYTES: usize = 432 << 10;

/// A page of rows shared by identical reads, with its renderings cached.
#[derive(Debug, Default)]
pub struct CachedReadPage {
    read: PageOfRows,
    events: OnceLock<Bytes>,
    page: OnceLock<Bytes>,
}

impl CachedReadPage {
    pub(crate) fn new(rows: PageOfRows) -> Arc<Self> {
        Arc::new(Self { read: rows, ..Self::default() })
    }

    /// Returns the page as server-sent events, calling `render` only on first use.
    pub fn events(&self, render: impl FnOnce(&PageOfRows) -> Vec<u8>) -> Bytes {
        self.events.get_or_init(|| render(&self.read).into()).clone()
    }

    /// Returns the page as JSON without the `head` member, calling `render` only on first use.
    pub fn page(&self, render: impl FnOnce(&PageOfRows) -> Vec<u8>) -> Bytes {
        self.page.get_or_init(|| render(&self.read).into()).clone()
    }

    /// Total size of the page's rows and erasure markers in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.read.chunks.iter().map(|chunk| chunk.bytes()).sum::<usize>() + self.read.erasure_bytes
    }
}

impl Deref for CachedReadPage {
    type Target = PageOfRows;

    fn deref(&self) -> &PageOfRows {
        &self.read
    }
}

/// The condition under which a cached page of rows may be reused. Part of the cache key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCacheValidityCondition {
    /// A cached read result that is valid only while the stream's end offset has this value. Every insert and erasure
    /// advances the end offset.
    End(i64),
    /// A cached read result that is valid for the HTTP readers woken by the timer at this instant. The integer is the
    /// stream's hole count (offsets without a row), so erasing rows invalidates the result.
    Tick(Instant, i64),
    /// A cached read of older rows, which later inserts cannot affect. The integer is the stream's hole count (offsets
    /// without a row), so erasing rows invalidates the result.
    Past(i64),
}

/// Key of the read cache: concurrent unfiltered HTTP reads with equal keys share one result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadCacheKey {
    pub stream: u32,
    /// First offset of the stream's current log, so that a schema migration invalidates the result.
    pub floor: Option<i64>,
    /// First offset that has not expired, so that an expiry invalidates the result.
    pub retention_floor: i64,
    pub after: i64,
    pub snapshot: ReadCacheValidityCondition,
    pub limit: usize,
    pub with_erasures: bool,
    pub max_bytes: usize,
}

impl ReadCacheKey {
    /// Time for which a page with this key stays in the read cache.
    fn ttl(&self) -> Duration {
        match self.snapshot {
            ReadCacheValidityCondition::End(_) => HEAD_TTL,
            ReadCacheValidityCondition::Tick(..) | ReadCacheValidityCondition::Past(_) => TICK_TTL,
        }
    }
}

/// Result of a shared read. Errors are shared too, so that waiting readers do not repeat a failing read one after
/// another.
pub(crate) type SharedReadResult = Result<Arc<CachedReadPage>, RequestError>;

/// A slot in the read cache: empty while the first reader is fetching the rows, then holding the result for all
/// identical reads.
pub(crate) type ReadCacheEntry = Arc<OnceCell<SharedReadResult>>;

/// Small LRU cache of recent and in-progress reads.
#[derive(Debug, Default)]
pub(crate) struct ReadCache(Mutex<VecDeque<(ReadCacheKey, Instant, ReadCacheEntry)>>);

impl ReadCache {
    /// Returns the read cache entry for `key`, inserting an empty one on a miss. The first caller fills it, and the
    /// others wait for that result.
    pub(crate) fn get_or_insert(&self, key: ReadCacheKey, now: Instant) -> ReadCacheEntry {
        self.expire(now);
        let mut reads = self.reads();
        // On a cache hit, move the entry to the back of the queue, so that the least recently used entry is evicted
        // first.
        let known = reads.iter().rposition(|(cached, ..)| *cached == key).and_then(|at| reads.remove(at));
        let read = known.unwrap_or_else(|| (key, now, ReadCacheEntry::default()));
        if reads.len() == MAX_CACHED_READS {
            reads.pop_front();
        }
        Arc::clone(&reads.push_back_mut(read).2)
    }

    /// Evicts the cached read results whose TTL has expired.
    pub(crate) fn expire(&self, now: Instant) {
        self.reads().retain(|(cached, since, _)| now.saturating_duration_since(*since) <= cached.ttl());
    }

    /// Evicts `key` from the read cache if the read failed or returned a page too large to cache.
    pub(crate) fn remove_if_uncacheable(&self, key: ReadCacheKey, outcome: &SharedReadResult) {
        if !outcome
            .as_ref()
            .is_ok_and(|shared| shared.bytes() + shared.rows * ROW_OVERHEAD_BYTES <= MAX_CACHED_READ_BYTES)
        {
            self.reads().retain(|(cached, ..)| *cached != key);
        }
    }

    fn reads(&self) -> MutexGuard<'_, VecDeque<(ReadCacheKey, Instant, ReadCacheEntry)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tracks how often a stream's end offset changes, to decide whether its waiting HTTP readers are woken on every commit
/// or by a timer.
#[derive(Debug)]
pub(crate) struct CommitRateTracker(Mutex<CommitRateObservation>);

#[derive(Debug)]
struct CommitRateObservation {
    end: i64,
    advanced_at: Option<Instant>,
    is_busy: bool,
}

impl Default for CommitRateTracker {
    fn default() -> Self {
        Self(Mutex::new(CommitRateObservation { end: i64::MIN, advanced_at: None, is_busy: false }))
    }
}

impl CommitRateTracker {
    /// Records the stream's current `end` offset and returns true if its last commits were less than [`BUSY_TICKS`]
    /// timer intervals (`tick`) apart.
    pub(crate) fn is_busy(&self, end: i64, now: Instant, tick: Duration) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let window = tick * BUSY_TICKS;
        let recent = |moved: Option<Instant>| moved.is_some_and(|moved| now.saturating_duration_since(moved) < window);
        if last.end != end {
            *last = CommitRateObservation { end, advanced_at: Some(now), is_busy: recent(last.advanced_at) };
        }
        last.is_busy && recent(last.advanced_at)
    }
}

/// Shared timer that wakes the HTTP readers of frequently written streams, so that one read covers many commits. Its
/// interval grows when serving all readers is slow.
#[derive(Debug)]
pub(crate) struct ReaderWakeupTimer(Mutex<ReaderWakeupSchedule>);

#[derive(Debug)]
struct ReaderWakeupSchedule {
    /// Most recently scheduled time at which the timer wakes the waiting HTTP readers.
    at: Instant,
    /// Current interval between reader wake-ups.
    tick: Duration,
    /// Time taken to serve all HTTP readers after the timer last woke them. `previous_late` is the same measurement for
    /// the preceding wake-up.
    late: Duration,
    previous_late: Duration,
}

impl Default for ReaderWakeupTimer {
    fn default() -> Self {
        let (at, late) = (Instant::now(), Duration::ZERO);
        Self(Mutex::new(ReaderWakeupSchedule { at, tick: MIN_TICK, late, previous_late: late }))
    }
}

impl ReaderWakeupTimer {
    /// Returns the current interval between reader wake-ups.
    pub(crate) fn tick(&self) -> Duration {
        self.state().tick
    }

    /// Returns the next time after `now` at which the timer wakes waiting HTTP readers. The interval grows with the
    /// time recently taken to serve them all.
    pub(crate) fn next(&self, now: Instant) -> Instant {
        let mut state = self.state();
        if state.at <= now {
            state.tick = (state.late.max(state.previous_late) * TICK_PER_SERVICE_TIME).clamp(MIN_TICK, MAX_TICK);
            state.previous_late = std::mem::take(&mut state.late);
            let next = state.at + state.tick;
            state.at = if next > now { next } else { now + state.tick };
        }
        state.at
    }

    /// Records that an HTTP reader woken by the timer at `at` got its rows at `now`. The largest such delay determines
    /// the timer's next interval.
    pub(crate) fn record_served(&self, at: Instant, now: Instant) {
        let mut state = self.state();
        state.late = state.late.max(now.saturating_duration_since(at));
    }

    fn state(&self) -> MutexGuard<'_, ReaderWakeupSchedule> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(until: i64) -> ReadCacheKey {
        ReadCacheKey {
            stream: 1,
            floor: None,
            retention_floor: 1,
            after: 3,
            snapshot: ReadCacheValidityCondition::End(until),
            limit: 10,
            with_erasures: false,
            max_bytes: 1000,
        }
    }

    #[tokio::test]
    async fn identical_reads_are_shared_and_the_cache_is_bounded() {
        let (reads, now) = (ReadCache::default(), Instant::now());
        let mut made = 0;
        for _ in 0..3 {
            let reading = reads.get_or_insert(key(5), now);
            let shared = reading.get_or_init(|| async {
                made += 1;
                Ok(CachedReadPage::new(PageOfRows { rows: 7, ..PageOfRows::default() }))
            });
            assert_eq!(shared.await.as_ref().expect("read").events(|rows| vec![rows.rows as u8; 100]), vec![7; 100]);
        }
        assert_eq!(made, 1);
        assert!(reads.get_or_insert(key(5), now + HEAD_TTL).initialized());
        assert!(!reads.get_or_insert(key(5), now + 2 * HEAD_TTL).initialized(), "too old");
        let tick = ReadCacheKey { snapshot: ReadCacheValidityCondition::Tick(now, 0), ..key(5) };
        assert!(reads.get_or_insert(tick, now).set(Ok(CachedReadPage::new(PageOfRows::default()))).is_ok());
        assert!(reads.get_or_insert(tick, now + TICK_TTL).initialized(), "a late reader still hits the cache");
        let erased = ReadCacheKey { snapshot: ReadCacheValidityCondition::Tick(now, 2), ..tick };
        assert!(!reads.get_or_insert(erased, now).initialized(), "entries were erased meanwhile");
        for until in 6..100 {
            assert!(!reads.get_or_insert(key(until), now + 2 * HEAD_TTL).initialized());
            assert!(
                reads.get_or_insert(tick, now + 2 * HEAD_TTL).initialized(),
                "recently used entries are not evicted"
            );
        }
        assert_eq!(reads.0.lock().unwrap().len(), MAX_CACHED_READS);
        let large = PageOfRows { erasure_bytes: MAX_CACHED_READ_BYTES, rows: 1, ..PageOfRows::default() };
        for outcome in [Ok(CachedReadPage::new(large)), Err(RequestError::invalid_cursor())] {
            reads.get_or_insert(key(5), now + 2 * HEAD_TTL);
            reads.remove_if_uncacheable(key(5), &outcome);
            assert!(reads.0.lock().unwrap().iter().all(|(cached, ..)| *cached != key(5)));
        }
        reads.expire(now + 2 * TICK_TTL);
        assert!(reads.0.lock().unwrap().is_empty());
    }

    #[test]
    fn only_closely_spaced_commits_count_as_busy() {
        let tracker = CommitRateTracker::default();
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        for (ms, end, is_busy) in [
            (0, 1, false),   // first observation
            (10, 1, false),  // no new commit
            (30, 2, true),   // 30 ms after the previous commit
            (31, 2, true),   // another reader of the same rows
            (95, 2, false),  // the last commit is too old
            (200, 3, false), // first commit after a pause
            (220, 4, true),
        ] {
            assert_eq!(tracker.is_busy(end, at(ms), MIN_TICK), is_busy, "at {ms} ms");
        }
    }

    #[test]
    fn stream_stays_busy_with_long_ticks() {
        let (tracker, start) = (CommitRateTracker::default(), Instant::now());
        for (number, is_busy) in [(0, false), (1, true), (2, true)] {
            let now = start + MAX_TICK * number;
            assert_eq!(tracker.is_busy(number.into(), now, MAX_TICK), is_busy, "{number}");
        }
        assert!(!tracker.is_busy(2, start + MAX_TICK * 6, MAX_TICK));
    }

    #[test]
    fn tick_lengthens_with_service_time() {
        let ticker = ReaderWakeupTimer::default();
        let start = ticker.next(Instant::now());
        let at = |ms: u64| start + Duration::from_millis(ms);
        assert_eq!(ticker.next(start - Duration::from_millis(1)), start, "the same for all");
        assert_eq!(ticker.next(start), at(20));
        ticker.record_served(at(20), at(21));
        ticker.record_served(at(20), at(30));
        ticker.record_served(at(20), at(22));
        // The slowest reader was 10 ms late, and 2 ms late on the next tick.
        assert_eq!(ticker.next(at(30)), at(70));
        assert_eq!(ticker.tick(), Duration::from_millis(50));
        ticker.record_served(at(70), at(72));
        assert_eq!(ticker.next(at(72)), at(120), "as slow as the slower of the last two");
        ticker.record_served(at(120), at(122));
        assert_eq!(ticker.next(at(122)), at(140));
        ticker.record_served(at(140), at(940));
        assert_eq!(ticker.next(at(940)), at(940) + MAX_TICK);
        assert_eq!(ticker.next(at(60_000)), at(60_000) + MAX_TICK, "no reader arrived meanwhile");
        assert_eq!(ticker.next(at(90_000)), at(90_020));
    }
}
