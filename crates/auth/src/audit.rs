//! Limits on the lines of the audit log, which has the log target `audit`.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum length of a field that a client chooses, in bytes.
const MAX_FIELD_BYTES: usize = 512;

/// Maximum audit lines per second for unauthenticated requests, so that they cannot flood the log.
const UNAUTHENTICATED_LINES_PER_S: u32 = 20;

/// Rate limiter for audit lines of unauthenticated requests. Process-wide, because the audit log is.
static UNAUTHENTICATED_LIMITER: Mutex<AuditRateLimiter> =
    Mutex::new(AuditRateLimiter { since: None, logged: 0, suppressed: 0 });

/// Fixed-window rate limiter for audit lines of unauthenticated requests.
#[derive(Default)]
struct AuditRateLimiter {
    since: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl AuditRateLimiter {
    /// Applies the rate limit to one audit log line. Returns `None` if the line must be dropped, otherwise the number
    /// of lines dropped since the last one logged.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + Duration::from_secs(1)) {
            (self.since, self.logged) = (Some(now), 0);
        }
        if self.logged == UNAUTHENTICATED_LINES_PER_S {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Applies the rate limit to an audit line about an unauthenticated client. Returns `None` if the line must be dropped,
/// otherwise the number of lines dropped since the last one logged.
#[must_use]
pub fn admit_unauthenticated_line() -> Option<u64> {
    UNAUTHENTICATED_LIMITER.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now())
}

/// Truncates text from a client to 512 bytes for the audit log.
#[must_use]
pub fn truncate_field(text: &str) -> &str {
    text.get(..text.floor_char_boundary(MAX_FIELD_BYTES)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_lines_are_rate_limited_and_counted() {
        let (mut limiter, now) = (AuditRateLimiter::default(), Instant::now());
        assert_eq!((0..1000).filter_map(|_| limiter.admit(now)).collect::<Vec<_>>(), [0; 20]);
        assert_eq!([(); 2].map(|()| limiter.admit(now + Duration::from_secs(1))), [Some(980), Some(0)]);
    }
}
