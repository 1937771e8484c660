//! Whose request the readers answer next.
//!
//! In the order of arrival a greeting or a few rows would wait for a page of every long replay there is, of whatever stream. So
//! short requests have half of the time as long as there are long ones too, and the long ones take turns by stream.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// Where a request waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Short,
    /// With the other long ones of this stream.
    Long(u32),
}

/// Requests that wait.
pub(super) struct Turns<T> {
    short: VecDeque<T>,
    long: HashMap<u32, VecDeque<T>>,
    /// The streams that have long ones, the next first.
    order: VecDeque<u32>,
    /// Time that either kind has had since both wait.
    short_took: Duration,
    long_took: Duration,
}

impl<T> Turns<T> {
    pub(super) fn new() -> Self {
        let (short_took, long_took) = Default::default();
        Self { short: VecDeque::new(), long: HashMap::new(), order: VecDeque::new(), short_took, long_took }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.short.is_empty() && self.order.is_empty()
    }

    pub(super) fn push(&mut self, lane: Lane, request: T) {
        let Lane::Long(stream) = lane else { return self.short.push_back(request) };
        let waiting = self.long.entry(stream).or_default();
        if waiting.is_empty() {
            self.order.push_back(stream);
        }
        waiting.push_back(request);
    }

    /// A request was answered in this time.
    pub(super) fn charge(&mut self, lane: Lane, took: Duration) {
        match lane {
            Lane::Short => self.short_took += took,
            Lane::Long(_) => self.long_took += took,
        }
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        if self.short.is_empty() || self.order.is_empty() {
            (self.short_took, self.long_took) = Default::default();
        }
        if self.short_took <= self.long_took && !self.short.is_empty() {
            return self.short.pop_front();
        }
        let stream = self.order.pop_front()?;
        let mut waiting = self.long.remove(&stream)?;
        let request = waiting.pop_front();
        if !waiting.is_empty() {
            self.long.insert(stream, waiting);
            self.order.push_back(stream);
        }
        request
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

    /// The order in which requests are answered: a dot is a short one of 1 ms, a letter one of 3 ms of that stream.
    fn answered(turns: &mut Turns<char>, requests: &str) -> String {
        let kind = |request| if request == '.' { (Lane::Short, 1) } else { (Lane::Long(request as u32), 3) };
        requests.chars().for_each(|request| turns.push(kind(request).0, request));
        let answer = || turns.pop().inspect(|it| turns.charge(kind(*it).0, Duration::from_millis(kind(*it).1)));
        std::iter::from_fn(answer).collect()
    }

    #[test]
    fn streams_take_turns_and_neither_kind_starves_or_saves_up() {
        let mut turns = Turns::new();
        assert_eq!(answered(&mut turns, "aaaabbc"), "abcabaa");
        assert_eq!(answered(&mut turns, "aaaa........"), ".a...a...a.a");
        assert!(turns.long.is_empty());
    }

    #[test]
    fn a_place_has_its_share_of_threads_and_is_forgotten_with_the_last() {
        let mut shares = Shares::new(2);
        let entered = [("a", 1), ("a", 2), ("a", 3), ("b", 4)].map(|(place, it)| shares.enter(place, Lane::Short, it));
        assert_eq!(entered, [Some(1), Some(2), None, Some(4)]);
        let next = ["b", "a", "a"].map(|place| shares.next(place, (Lane::Short, Duration::ZERO)));
        assert_eq!(next, [None, Some(3), None]);
        assert_eq!([5, 6].map(|it| shares.enter("a", Lane::Short, it)), [Some(5), None]);
        let next = ["a"; 3].map(|place| shares.next(place, (Lane::Short, Duration::ZERO)));
        assert_eq!((next, shares.places.len()), ([Some(6), None, None], 0));
    }
}
