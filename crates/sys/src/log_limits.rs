//! Limits on recurring log messages.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Log lines dropped because standard error did not accept them. A static, because logging starts before the broker.
pub static LOST_LOG_LINES_TOTAL: AtomicU64 = AtomicU64::new(0);

/// Limits a recurring log message to its first occurrence and then one per minute.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Option<Instant>);

impl LogRateLimiter {
    const INTERVAL: Duration = Duration::from_secs(60);

    /// Returns whether the rate-limited message may be logged at `now`. If so, suppresses it for the next minute.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|logged| now.duration_since(logged) >= Self::INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Rate-limits log lines about a condition that blocks work until an operator removes it. Returns `true` once per hour
/// for each `cause` and `location`.
#[must_use]
pub fn should_log_blocker(cause: &'static str, location: &str) -> bool {
    const INTERVAL: Duration = Duration::from_secs(3600);
    static LOGGED: Mutex<BTreeMap<(&str, String), Instant>> = Mutex::new(BTreeMap::new());
    let (mut logged, key) = (LOGGED.lock().unwrap_or_else(PoisonError::into_inner), (cause, location.to_owned()));
    if logged.get(&key).is_some_and(|at| at.elapsed() < INTERVAL) {
        return false;
    }
    logged.retain(|_, at| at.elapsed() < INTERVAL);
    logged.insert(key, Instant::now());
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_allows_first_line_then_one_per_minute() {
        let (mut limiter, began) = (LogRateLimiter::default(), Instant::now());
        let logged = (0..150).filter(|second| limiter.is_due(began + Duration::from_secs(*second)));
        assert_eq!(Vec::from_iter(logged), [0, 60, 120]);
    }
}
