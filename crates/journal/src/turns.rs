//! Whose request the readers answer next.
//!
//! In the order of arrival a greeting or a few rows would wait for a page of every long replay there is, of whatever stream. So
//! short requests have half of the time as long as there are long ones too, and within either kind the streams take turns,
//! their filtered replays apart from the others.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

/// How far short requests can be ahead of long ones. One that met a stall does not make all others wait as long again.
const MOST_AHEAD: Duration = Duration::from_millis(100);

/// Queues that take turns, each in the order of arrival.
pub(super) struct Rounds<K, T> {
    queues: HashMap<K, VecDeque<T>>,
    /// Those that are not empty, the next first.
    order: VecDeque<K>,
}

impl<K: Copy + Eq + Hash, T> Rounds<K, T> {
    pub(super) fn new() -> Self {
        Self { queues: HashMap::new(), order: VecDeque::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn has(&self, key: K) -> bool {
        self.queues.contains_key(&key)
    }

    pub(super) fn push(&mut self, key: K, item: T) {
        let waiting = self.queues.entry(key).or_default();
        if waiting.is_empty() {
            self.order.push_back(key);
        }
        waiting.push_back(item);
    }

    /// Puts an item right behind the last of its queue that `goes_before` it, or gives it back if there is none.
    pub(super) fn put_behind(&mut self, key: K, item: T, goes_before: impl Fn(&T) -> bool) -> Option<T> {
        let Some(waiting) = self.queues.get_mut(&key) else { return Some(item) };
        let Some(last) = waiting.iter().rposition(goes_before) else { return Some(item) };
        waiting.insert(last + 1, item);
        None
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let mut first = None;
        self.pop_while(|item| {
            first = Some(item);
            false
        });
        first
    }

    /// Gives the items of the queue whose turn it is to `take`, until that returns false.
    pub(super) fn pop_while(&mut self, mut take: impl FnMut(T) -> bool) {
        let Some((key, mut waiting)) = self.order.pop_front().and_then(|key| self.queues.remove_entry(&key)) else {
            return;
        };
        while waiting.pop_front().is_some_and(&mut take) {}
        if !waiting.is_empty() {
            self.queues.insert(key, waiting);
            self.order.push_back(key);
        }
    }
}

/// Where a request waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Lane {
    pub is_long: bool,
    pub stream: u32,
    /// Such a page may read many times what it gives. Behind all of them, who takes every row would not keep up with the stream.
    pub is_filtered: bool,
}

/// Requests that wait.
pub(super) struct Turns<T> {
    short: Rounds<Lane, T>,
    long: Rounds<Lane, T>,
    /// Time that either kind has had since both wait.
    short_took: Duration,
    long_took: Duration,
}

impl<T> Turns<T> {
    pub(super) fn new() -> Self {
        Self { short: Rounds::new(), long: Rounds::new(), short_took: Duration::ZERO, long_took: Duration::ZERO }
    }

    pub(super) fn push(&mut self, lane: Lane, request: T) {
        if lane.is_long { &mut self.long } else { &mut self.short }.push(lane, request);
    }

    /// Those of a lane, the next first.
    pub(super) fn waiting_in(&self, lane: Lane) -> impl Iterator<Item = &T> {
        if lane.is_long { &self.long } else { &self.short }.queues.get(&lane).into_iter().flatten()
    }

    /// A request was answered in this time.
    pub(super) fn charge(&mut self, lane: Lane, took: Duration) {
        *if lane.is_long { &mut self.long_took } else { &mut self.short_took } += took;
        self.short_took = self.short_took.min(self.long_took + MOST_AHEAD);
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        if self.short.is_empty() || self.long.is_empty() {
            (self.short_took, self.long_took) = Default::default();
        }
        if self.short_took <= self.long_took && !self.short.is_empty() { self.short.pop() } else { self.long.pop() }
    }
}

/// Keeps requests for one place from taking more than so many threads. The others wait for one of these to come free, in turns of
/// their own.
pub(super) struct Shares<T> {
    most: usize,
    /// The threads at work for a place and what waits for them, as long as there are any.
    places: HashMap<String, (usize, Turns<T>)>,
}

impl<T> Shares<T> {
    pub(super) fn new(most: usize) -> Self {
        Self { most, places: HashMap::new() }
    }

    /// Gives a request back if the caller may answer it. That one then calls [`Shares::next`] until it gets no more.
    pub(super) fn enter(&mut self, place: &str, lane: Lane, request: T) -> Option<T> {
        let (threads, waiting) = self.places.entry(place.to_owned()).or_insert_with(|| (0, Turns::new()));
        if *threads >= self.most {
            waiting.push(lane, request);
            return None;
        }
        *threads += 1;
        Some(request)
    }

    /// What waits for a place, after one of `lane` that `took` so long.
    pub(super) fn next(&mut self, place: &str, (lane, took): (Lane, Duration)) -> Option<T> {
        let (threads, waiting) = self.places.get_mut(place)?;
        waiting.charge(lane, took);
        let next = waiting.pop();
        *threads -= usize::from(next.is_none());
        if *threads == 0 {
            self.places.remove(place);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order in which requests are answered: a letter is a long one of 3 ms of that stream, with a filter if it is a capital;
    /// any other sign a short one of 1 ms.
    fn answered(turns: &mut Turns<char>, requests: &str) -> String {
        let lane = |it: char| Lane {
            is_long: it.is_alphabetic(),
            stream: it.to_ascii_lowercase() as u32,
            is_filtered: it.is_uppercase(),
        };
        let took = |it| Duration::from_millis(if lane(it).is_long { 3 } else { 1 });
        requests.chars().for_each(|request| turns.push(lane(request), request));
        let answer = || turns.pop().inspect(|it| turns.charge(lane(*it), took(*it)));
        std::iter::from_fn(answer).collect()
    }

    #[test]
    fn streams_take_turns_and_neither_kind_starves_or_saves_up() {
        let mut turns = Turns::new();
        assert_eq!(answered(&mut turns, "aaaabbc"), "abcabaa");
        assert_eq!(answered(&mut turns, "aaaa........"), ".a...a...a.a");
        assert_eq!(answered(&mut turns, "....::"), ".:.:..");
        assert_eq!(answered(&mut turns, "AAAAaa"), "AaAaAA");
        assert!(turns.long.queues.is_empty() && turns.short.queues.is_empty());
    }

    #[test]
    fn short_requests_do_not_pay_for_a_stall() {
        let mut turns = Turns::new();
        turns.charge(Lane::default(), Duration::from_secs(2));
        assert_eq!(answered(&mut turns, &format!(".{}", "a".repeat(1_000))).find('.'), Some(34));
    }

    #[test]
    fn a_place_has_its_share_of_threads_and_is_forgotten_with_the_last() {
        let mut shares = Shares::new(2);
        let entered =
            [("a", 1), ("a", 2), ("a", 3), ("b", 4)].map(|(place, it)| shares.enter(place, Lane::default(), it));
        assert_eq!(entered, [Some(1), Some(2), None, Some(4)]);
        let next = ["b", "a", "a"].map(|place| shares.next(place, (Lane::default(), Duration::ZERO)));
        assert_eq!(next, [None, Some(3), None]);
        assert_eq!([5, 6].map(|it| shares.enter("a", Lane::default(), it)), [Some(5), None]);
        let next = ["a"; 3].map(|place| shares.next(place, (Lane::default(), Duration::ZERO)));
        assert_eq!((next, shares.places.len()), ([Some(6), None, None], 0));
    }
}
