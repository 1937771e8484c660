//! Whether a write over an object names the one that it is meant for (`If-Match`).

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a store that would not have it is not asked again. The refusal may have been a gateway's, and of a moment.
const LEFT_OUT_FOR: Duration = Duration::from_secs(600);

/// When a store has last taken without the condition what it would not take with it.
#[derive(Default)]
pub(super) struct IfMatch(Mutex<Option<Instant>>);

impl IfMatch {
    pub(super) fn is_sent(&self, now: Instant) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_none_or(|refused| now >= refused + LEFT_OUT_FOR)
    }

    /// Leaves it out for a while, and warns the first time.
    pub(super) fn leave_out(&self, bucket: &str, now: Instant) {
        let is_first = self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(now).is_none();
        if is_first {
            tracing::warn!(
                bucket,
                "the store does not take If-Match: a write that reaches it late can set a table back"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_has_refused_it_is_asked_again_after_a_while() {
        let (if_match, now) = (IfMatch::default(), Instant::now());
        assert!(if_match.is_sent(now));
        if_match.leave_out("b", now);
        assert!(!if_match.is_sent(now + LEFT_OUT_FOR / 2));
        assert!(if_match.is_sent(now + LEFT_OUT_FOR));
    }
}
