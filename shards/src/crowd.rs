//! When a shard looks at a listener by itself, and does not wait for the doorbell.
//!
//! A ring of the bell wakes two threads, at the cost of the core on which the connection arrives. That is little for one
//! visitor, but two fifths of a connect when thousands come back after an outage. So a shard that has found several visitors
//! at once leaves the bell off and comes back after a moment, as a network driver does with its interrupts.

use std::time::Duration;

/// Visitors that one look must find. A client with fewer connections under way would wait for each look, and get slower.
const LEAST_VISITORS: u32 = 5;

/// Looks that follow such a one, whatever they find: crowds come in waves.
const LOOKS: u32 = 8;

/// The pause after a look, for each visitor it has found. A client that waits for all of these gets 33,000 a second.
const PAUSE_A_VISITOR: Duration = Duration::from_micros(30);
const SHORTEST_PAUSE: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_micros(400);

/// Who has come to one listener lately.
#[derive(Debug, Default, Clone)]
pub(crate) struct Crowd {
    /// Accepted since the listener was last found empty.
    visitors: u32,
    looks_left: u32,
}

impl Crowd {
    /// A connection was accepted.
    pub(crate) fn came(&mut self) {
        self.visitors = self.visitors.saturating_add(1);
    }

    /// Nobody waits any more. Returns the pause until the next look; without one, the doorbell must be armed.
    pub(crate) fn pause(&mut self) -> Option<Duration> {
        let visitors = std::mem::take(&mut self.visitors);
        if visitors >= LEAST_VISITORS {
            self.looks_left = LOOKS;
        }
        self.looks_left = self.looks_left.checked_sub(1)?;
        Some((PAUSE_A_VISITOR * visitors).clamp(SHORTEST_PAUSE, LONGEST_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause after a look that finds so many, in microseconds.
    fn look(crowd: &mut Crowd, visitors: u32) -> Option<u128> {
        (0..visitors).for_each(|_| crowd.came());
        crowd.pause().map(|pause| pause.as_micros())
    }

    #[test]
    fn a_few_at_a_time_never_wait_however_many_they_are_in_all() {
        let mut crowd = Crowd::default();
        assert!((0..100).all(|round| look(&mut crowd, round % 5).is_none()));
    }

    #[test]
    fn the_pause_grows_with_the_crowd_up_to_a_limit() {
        let mut crowd = Crowd::default();
        let pauses = [5, 0, 4, 10, 4096].map(|visitors| look(&mut crowd, visitors));
        assert_eq!(pauses, [150, 100, 120, 300, 400].map(Some));
    }

    #[test]
    fn the_doorbell_takes_over_eight_looks_after_the_last_crowd() {
        let mut crowd = Crowd::default();
        for _ in 0..3 {
            assert!([5, 1, 0, 4, 0, 0, 2, 0].iter().all(|&visitors| look(&mut crowd, visitors).is_some()));
        }
        assert_eq!([4, 0, 1].map(|visitors| look(&mut crowd, visitors)), [None; 3]);
    }
}
