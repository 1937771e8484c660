//! Exponential backoff with jitter for reconnects.

use std::time::{Duration, Instant};

/// Maximum delay between two attempts.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// Upper bound of the first delay.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// A connection that lasts this long counts as a success, even if it carried no rows.
const STABLE_CONNECTION: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter that gives up once failures have persisted for a configured time.
#[derive(Debug)]
pub struct RetryBackoff {
    next: Duration,
    retry_timeout: Option<Duration>,
    failing_since: Option<Instant>,
    random: u64,
}

impl RetryBackoff {
    /// Creates a backoff. A `retry_timeout` of `None` retries forever, and zero never retries.
    #[must_use]
    pub fn new(retry_timeout: Option<Duration>, seed: u64) -> Self {
        Self { next: INITIAL_DELAY, retry_timeout, failing_since: None, random: seed | 1 }
    }

    /// Records a failure at `now` and returns the delay before the next attempt, or `None` if the retry timeout has
    /// elapsed.
    pub fn next_delay(&mut self, now: Instant) -> Option<Duration> {
        let since = *self.failing_since.get_or_insert(now);
        if self.retry_timeout.is_some_and(|most| now.duration_since(since) >= most) {
            return None;
        }
        // Equal jitter from an xorshift generator.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let spread = (self.random % 1_000) as u32;
        let pause = self.next / 2 + self.next / 2_000 * spread;
        self.next = (self.next * 2).min(MAX_DELAY);
        Some(pause)
    }

    /// Records that a connection lasted for `time` without carrying any rows. A long connection resets the backoff. A
    /// short one does not, since the broker may close right after its greeting, but its duration is excluded from the
    /// retry timeout.
    pub fn record_uptime(&mut self, time: Duration) {
        if time >= STABLE_CONNECTION {
            return self.reset();
        }
        self.failing_since = self.failing_since.map(|since| since + time);
    }

    /// Resets the delay and the retry timeout after a success.
    pub fn reset(&mut self) {
        self.next = INITIAL_DELAY;
        self.failing_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connected_time_does_not_count_towards_the_timeout() {
        let (now, seconds) = (Instant::now(), Duration::from_secs);
        let mut backoff = RetryBackoff::new(Some(seconds(4)), 7);
        backoff.next_delay(now);
        backoff.record_uptime(seconds(6));
        assert!(backoff.next_delay(now + seconds(7)).is_some() && backoff.next_delay(now + seconds(10)).is_none());
    }

    #[test]
    fn delay_grows_to_the_maximum_and_resets() {
        let now = Instant::now();
        let mut backoff = RetryBackoff::new(None, 7);
        let pauses: Vec<_> = (0..20).filter_map(|_| backoff.next_delay(now)).collect();
        assert_eq!(pauses.len(), 20);
        assert!(pauses[0] >= INITIAL_DELAY / 2 && pauses[0] <= INITIAL_DELAY);
        assert!(pauses.iter().all(|pause| *pause <= MAX_DELAY));
        assert!(pauses[19] >= MAX_DELAY / 2);
        backoff.reset();
        assert!(backoff.next_delay(now).is_some_and(|pause| pause <= INITIAL_DELAY));
    }

    #[test]
    fn gives_up_after_the_timeout() {
        let now = Instant::now();
        assert_eq!(RetryBackoff::new(Some(Duration::ZERO), 1).next_delay(now), None);
        let mut backoff = RetryBackoff::new(Some(Duration::from_secs(5)), 1);
        assert!(backoff.next_delay(now).is_some());
        assert!(backoff.next_delay(now + Duration::from_secs(4)).is_some());
        assert_eq!(backoff.next_delay(now + Duration::from_secs(5)), None);
        backoff.reset();
        assert!(backoff.next_delay(now + Duration::from_secs(9)).is_some());
    }
}
