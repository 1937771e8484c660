//! Tracks whether an S3 store accepts `If-Match` on overwrites.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Time for which `If-Match` is omitted after a store rejected it. The rejection may have come from a gateway and be
/// temporary.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// Tracks whether an S3 store supports `If-Match` on PUT. Holds the last time that it rejected a write with the header
/// and then accepted the write without it.
#[derive(Default)]
pub(crate) struct S3IfMatchSupportTracker(Mutex<Option<Instant>>);

impl S3IfMatchSupportTracker {
    pub(crate) fn is_enabled(&self, now: Instant) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_none_or(|rejected_at| now >= rejected_at + RETRY_AFTER)
    }

    /// Stops sending `If-Match` for [`RETRY_AFTER`]. Logs a warning the first time.
    pub(crate) fn suspend(&self, bucket: &str, now: Instant) {
        let is_first = self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(now).is_none();
        if is_first {
            tracing::warn!(bucket, "the object store does not support If-Match: a delayed write can roll a table back");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_match_is_retried_after_the_suspension() {
        let (if_match, now) = (S3IfMatchSupportTracker::default(), Instant::now());
        assert!(if_match.is_enabled(now));
        if_match.suspend("b", now);
        assert!(!if_match.is_enabled(now + RETRY_AFTER / 2));
        assert!(if_match.is_enabled(now + RETRY_AFTER));
    }
}
