//! Exponential backoff with jitter for reconnects.

use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

use crate::control::typed::ApiError;

/// Maximum delay between two attempts.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// Upper bound of the delay before the first retry.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// A connection that stays open this long resets the retry backoff, even if it carried no rows.
const STABLE_CONNECTION: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter that gives up once failures have persisted for a configured time.
#[derive(Debug)]
pub(crate) struct RetryBackoff {
    delays: ExponentialBackoff,
    retry_timeout: Option<Duration>,
    failing_since: Option<Instant>,
}

impl RetryBackoff {
    /// Creates a backoff. A `retry_timeout` of `None` retries forever, and zero never retries.
    pub(crate) fn new(retry_timeout: Option<Duration>) -> Self {
        Self { delays: delays(), retry_timeout, failing_since: None }
    }

    /// Records a failure at `now` and returns the delay before the next attempt, or `None` if the retry timeout has
    /// elapsed.
    pub(crate) fn next_delay(&mut self, now: Instant) -> Option<Duration> {
        let since = *self.failing_since.get_or_insert(now);
        if self.retry_timeout.is_some_and(|timeout| now.duration_since(since) >= timeout) {
            return None;
        }
        self.delays.next()
    }

    /// Updates the retry backoff after a connection that stayed open for `time` but carried no rows. A long connection
    /// resets the backoff. A short one does not, since the broker may keep closing right after accepting, but its
    /// duration does not count towards the retry timeout.
    pub(crate) fn record_uptime(&mut self, time: Duration) {
        if time >= STABLE_CONNECTION {
            return self.reset();
        }
        self.failing_since = self.failing_since.map(|since| since + time);
    }

    /// Whether there has been a failure since the last success.
    pub(crate) fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    /// Repeats an HTTP call while it fails for a reason that may pass.
    pub(crate) async fn retry<T, F>(mut self, mut call: impl FnMut() -> F) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        loop {
            match call().await {
                Err(error) if error.is_retryable() => {
                    tokio::time::sleep(self.next_delay(Instant::now()).ok_or(error)?).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Resets the delay and the retry timeout after a success.
    pub(crate) fn reset(&mut self) {
        self.delays = delays();
        self.failing_since = None;
    }
}

/// Returns an endless sequence of doubling delays. backon's jitter adds up to 100 %, so both bounds are halved.
fn delays() -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(INITIAL_DELAY / 2)
        .with_max_delay(MAX_DELAY / 2)
        .with_jitter()
        .without_max_times()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connected_time_does_not_count_towards_the_timeout() {
        let (now, seconds) = (Instant::now(), Duration::from_secs);
        let mut backoff = RetryBackoff::new(Some(seconds(4)));
        backoff.next_delay(now);
        backoff.record_uptime(seconds(6));
        assert!(backoff.next_delay(now + seconds(7)).is_some() && backoff.next_delay(now + seconds(10)).is_none());
    }

    #[test]
    fn delay_grows_to_the_maximum_and_resets() {
        let now = Instant::now();
        let mut backoff = RetryBackoff::new(None);
        let delays: Vec<_> = (0..20).filter_map(|_| backoff.next_delay(now)).collect();
        assert_eq!(delays.len(), 20);
        assert!(delays[0] >= INITIAL_DELAY / 2 && delays[0] <= INITIAL_DELAY);
        assert!(delays.iter().all(|delay| *delay <= MAX_DELAY));
        assert!(delays[19] >= MAX_DELAY / 2);
        backoff.reset();
        assert!(backoff.next_delay(now).is_some_and(|delay| delay <= INITIAL_DELAY));
    }

    #[test]
    fn gives_up_after_the_timeout() {
        let now = Instant::now();
        assert_eq!(RetryBackoff::new(Some(Duration::ZERO)).next_delay(now), None);
        let mut backoff = RetryBackoff::new(Some(Duration::from_secs(5)));
        assert!(backoff.next_delay(now).is_some());
        assert!(backoff.next_delay(now + Duration::from_secs(4)).is_some());
        assert_eq!(backoff.next_delay(now + Duration::from_secs(5)), None);
        backoff.reset();
        assert!(backoff.next_delay(now + Duration::from_secs(9)).is_some());
    }
}
