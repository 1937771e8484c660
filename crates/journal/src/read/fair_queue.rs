//! Fair scheduling of read requests.
//!
//! In FIFO order, a greeting or a small read would wait for one page of every long replay. Instead, short and long
//! requests each get half of the reader time while both are queued. Within each class, streams are served round-robin,
//! with a stream's filtered replays in a separate lane.

use std::collections::HashMap;
use std::time::Duration;

use crate::round_robin::RoundRobinQueues;

/// Short and long read requests share the reader threads' time equally. This caps the excess time charged to short
/// requests, so that one stalled short read does not starve later ones for as long as it took.
const MAX_SHORT_DEBT: Duration = Duration::from_millis(100);

/// Identifies the queue (lane) in which a read request waits. Short and long requests form two classes; within a class,
/// lanes are served round-robin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReadRequestQueueKey {
    pub is_long: bool,
    pub stream: u32,
    /// Whether the replay has a row filter. Filtered reads may scan far more than they return, so they queue
    /// separately; behind them, an unfiltered replay could not keep up with its stream.
    pub is_filtered: bool,
}

/// Queue that divides reader time equally between short and long requests.
pub(crate) struct FairQueue<T> {
    short: RoundRobinQueues<ReadRequestQueueKey, T>,
    long: RoundRobinQueues<ReadRequestQueueKey, T>,
    /// Time that the reader threads have spent on short and on long read requests. Both are reset when either queue is
    /// empty.
    short_time: Duration,
    long_time: Duration,
}

impl<T> FairQueue<T> {
    pub(crate) fn new() -> Self {
        Self {
            short: RoundRobinQueues::new(),
            long: RoundRobinQueues::new(),
            short_time: Duration::ZERO,
            long_time: Duration::ZERO,
        }
    }

    pub(crate) fn push(&mut self, lane: ReadRequestQueueKey, request: T) {
        if lane.is_long { &mut self.long } else { &mut self.short }.push(lane, request);
    }

    /// Iterates over the queued read requests that have the scheduling key `lane`, oldest first.
    pub(crate) fn waiting_in(&self, lane: ReadRequestQueueKey) -> impl Iterator<Item = &T> {
        if lane.is_long { &self.long } else { &self.short }.iter_key(lane)
    }

    /// Charges the duration of a finished read to its class, short or long requests. The class that has used less time
    /// is served next.
    pub(crate) fn charge(&mut self, lane: ReadRequestQueueKey, elapsed: Duration) {
        *if lane.is_long { &mut self.long_time } else { &mut self.short_time } += elapsed;
        self.short_time = self.short_time.min(self.long_time + MAX_SHORT_DEBT);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        if self.short.is_empty() || self.long.is_empty() {
            (self.short_time, self.long_time) = Default::default();
        }
        if self.short_time <= self.long_time && !self.short.is_empty() { self.short.pop() } else { self.long.pop() }
    }
}

/// Limits how many threads read from one remote location at a time. Excess requests wait in a fair queue per location.
pub(crate) struct RemoteReadConcurrencyLimiter<T> {
    max_threads: usize,
    /// For each remote storage location being read: the number of reader threads on it, and the requests waiting for
    /// one.
    locations: HashMap<String, (usize, FairQueue<T>)>,
}

impl<T> RemoteReadConcurrencyLimiter<T> {
    pub(crate) fn new(max_threads: usize) -> Self {
        Self { max_threads, locations: HashMap::new() }
    }

    /// Returns `request` if the remote `location` is below its limit of reader threads, and queues it otherwise. After
    /// serving the request, the caller must call [`Self::next`] until it returns `None`.
    pub(crate) fn enter(&mut self, location: &str, lane: ReadRequestQueueKey, request: T) -> Option<T> {
        let (threads, waiting) = self.locations.entry(location.to_owned()).or_insert_with(|| (0, FairQueue::new()));
        if *threads >= self.max_threads {
            waiting.push(lane, request);
            return None;
        }
        *threads += 1;
        Some(request)
    }

    /// Records the duration of a finished read and returns the next request waiting for the remote `location`. After
    /// `None`, the calling thread no longer counts against that location's concurrency limit.
    pub(crate) fn next(&mut self, location: &str, (lane, elapsed): (ReadRequestQueueKey, Duration)) -> Option<T> {
        let (threads, waiting) = self.locations.get_mut(location)?;
        waiting.charge(lane, elapsed);
        let next = waiting.pop();
        *threads -= usize::from(next.is_none());
        if *threads == 0 {
            self.locations.remove(location);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the order in which `requests` are served. A letter is a 3 ms long request of that stream, filtered if
    /// upper case; any other character is a 1 ms short request.
    fn service_order(queue: &mut FairQueue<char>, requests: &str) -> String {
        let lane = |it: char| ReadRequestQueueKey {
            is_long: it.is_alphabetic(),
            stream: it.to_ascii_lowercase() as u32,
            is_filtered: it.is_uppercase(),
        };
        let elapsed = |it| Duration::from_millis(if lane(it).is_long { 3 } else { 1 });
        requests.chars().for_each(|request| queue.push(lane(request), request));
        let answer = || queue.pop().inspect(|it| queue.charge(lane(*it), elapsed(*it)));
        std::iter::from_fn(answer).collect()
    }

    #[test]
    fn streams_alternate_and_neither_class_starves() {
        let mut queue = FairQueue::new();
        assert_eq!(service_order(&mut queue, "aaaabbc"), "abcabaa");
        assert_eq!(service_order(&mut queue, "aaaa........"), ".a...a...a.a");
        assert_eq!(service_order(&mut queue, "....::"), ".:.:..");
        assert_eq!(service_order(&mut queue, "AAAAaa"), "AaAaAA");
        assert!(queue.long.key_count() == 0 && queue.short.key_count() == 0);
    }

    #[test]
    fn debt_from_a_stall_is_capped() {
        let mut queue = FairQueue::new();
        queue.charge(ReadRequestQueueKey::default(), Duration::from_secs(2));
        assert_eq!(service_order(&mut queue, &format!(".{}", "a".repeat(1_000))).find('.'), Some(34));
    }

    #[test]
    fn location_limit_is_enforced_and_idle_locations_are_removed() {
        let mut limiter = RemoteReadConcurrencyLimiter::new(2);
        let entered = [("a", 1), ("a", 2), ("a", 3), ("b", 4)]
            .map(|(location, it)| limiter.enter(location, ReadRequestQueueKey::default(), it));
        assert_eq!(entered, [Some(1), Some(2), None, Some(4)]);
        let next =
            ["b", "a", "a"].map(|location| limiter.next(location, (ReadRequestQueueKey::default(), Duration::ZERO)));
        assert_eq!(next, [None, Some(3), None]);
        assert_eq!([5, 6].map(|it| limiter.enter("a", ReadRequestQueueKey::default(), it)), [Some(5), None]);
        let next = ["a"; 3].map(|location| limiter.next(location, (ReadRequestQueueKey::default(), Duration::ZERO)));
        assert_eq!((next, limiter.locations.len()), ([Some(6), None, None], 0));
    }
}
