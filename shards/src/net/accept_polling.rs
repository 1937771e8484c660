//! Switches a listener from notifications to polling during connection bursts.
//!
//! Each accept notification wakes two threads. That is two fifths of the cost of a connect, which matters when
//! thousands of clients reconnect after an outage. After a burst, the shard therefore leaves the notifier disarmed and
//! polls the listener, like interrupt mitigation in a network driver.

use std::time::Duration;

/// Number of connections accepted in one go that counts as a burst and switches the listener to polling. Polling would
/// slow down a client with fewer concurrent connects.
const MIN_BURST_CONNECTIONS: u32 = 5;

/// Number of times that a listening socket is polled after a burst of new connections, even if it is empty, because
/// another burst often follows.
const POLLS_PER_BURST: u32 = 8;

/// During a burst of new connections, the delay before the next `accept` poll grows by this much per connection just
/// accepted. That still allows 33,000 connections per second.
const DELAY_PER_CONNECTION: Duration = Duration::from_micros(30);
const MIN_POLL_DELAY: Duration = Duration::from_micros(100);
const MAX_POLL_DELAY: Duration = Duration::from_micros(400);

/// Recent accept activity on one listener.
#[derive(Debug, Default, Clone)]
pub(crate) struct AcceptBurstDetector {
    /// Connections accepted since the accept queue was last empty.
    accepted: u32,
    polls_left: u32,
}

impl AcceptBurstDetector {
    /// Records an accepted connection.
    pub(crate) fn on_accept(&mut self) {
        self.accepted = self.accepted.saturating_add(1);
    }

    /// Called when the accept queue is empty. Returns the delay until the next poll, or `None` if the caller must
    /// re-arm the accept notifier.
    pub(crate) fn next_poll_delay(&mut self) -> Option<Duration> {
        let accepted = std::mem::take(&mut self.accepted);
        if accepted >= MIN_BURST_CONNECTIONS {
            self.polls_left = POLLS_PER_BURST;
        }
        self.polls_left = self.polls_left.checked_sub(1)?;
        Some((DELAY_PER_CONNECTION * accepted).clamp(MIN_POLL_DELAY, MAX_POLL_DELAY))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a poll that accepts `accepted` connections and returns the next delay in microseconds.
    fn poll(state: &mut AcceptBurstDetector, accepted: u32) -> Option<u128> {
        (0..accepted).for_each(|_| state.on_accept());
        state.next_poll_delay().map(|pause| pause.as_micros())
    }

    #[test]
    fn small_bursts_never_enable_polling() {
        let mut state = AcceptBurstDetector::default();
        assert!((0..100).all(|round| poll(&mut state, round % 5).is_none()));
    }

    #[test]
    fn poll_delay_grows_with_burst_size_up_to_limit() {
        let mut state = AcceptBurstDetector::default();
        let pauses = [5, 0, 4, 10, 4096].map(|accepted| poll(&mut state, accepted));
        assert_eq!(pauses, [150, 100, 120, 300, 400].map(Some));
    }

    #[test]
    fn polling_stops_eight_polls_after_last_burst() {
        let mut state = AcceptBurstDetector::default();
        for _ in 0..3 {
            assert!([5, 1, 0, 4, 0, 0, 2, 0].iter().all(|&accepted| poll(&mut state, accepted).is_some()));
        }
        assert_eq!([4, 0, 1].map(|accepted| poll(&mut state, accepted)), [None; 3]);
    }
}
