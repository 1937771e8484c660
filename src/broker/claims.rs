//! Names whose streams are being changed: one change after the other for each, and side by side for different ones. A change
//! may wait for peers, for a disk or for a bucket, and that is nothing to other streams.

use std::collections::HashSet;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// The names that are taken.
#[derive(Default)]
pub(super) struct Claims {
    taken: Mutex<HashSet<String>>,
    given_back: Condvar,
}

/// A name that nobody else changes; given back when this is dropped.
pub(super) struct Claim<'a> {
    claims: &'a Claims,
    name: String,
}

impl Claims {
    /// Waits until nobody changes the stream called `name`.
    pub(super) fn take(&self, name: &str) -> Claim<'_> {
        let taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.given_back.wait_while(taken, |taken| taken.contains(name));
        free.unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
        Claim { claims: self, name: name.to_owned() }
    }

    /// The same, but for no longer than `patience`.
    pub(super) fn take_within(&self, name: &str, patience: Duration) -> Option<Claim<'_>> {
        let taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.given_back.wait_timeout_while(taken, patience, |taken| taken.contains(name));
        let is_free = waited.unwrap_or_else(PoisonError::into_inner).0.insert(name.to_owned());
        is_free.then(|| Claim { claims: self, name: name.to_owned() })
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims.taken.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.name);
        self.claims.given_back.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_want_the_same_name_wait() {
        let claims = Claims::default();
        let (first, _other) = (claims.take("a"), claims.take("b"));
        std::thread::scope(|scope| {
            let next = scope.spawn(|| drop(claims.take("a")));
            std::thread::yield_now();
            assert!(!next.is_finished());
            assert!(claims.take_within("a", Duration::from_millis(1)).is_none());
            assert!(claims.take_within("c", Duration::ZERO).is_some());
            drop(first);
        });
        assert_eq!(claims.taken.lock().unwrap().len(), 1);
    }
}
