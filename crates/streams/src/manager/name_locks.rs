//! Per-name locks that serialise admin operations on one stream. An operation may block on clients, the disk or an
//! object store without delaying other streams.

use std::collections::HashSet;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Maximum wait for another operation on the same stream name, which may be blocked on an object store. The waiting
/// request occupies one of a few blocking threads.
pub(crate) const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The set of stream names that are currently locked.
#[derive(Default)]
pub(crate) struct StreamNameLocks {
    locked: Mutex<HashSet<String>>,
    unlocked: Condvar,
}

/// Exclusive lock on one stream name, released on drop.
pub struct StreamNameLockGuard<'a> {
    locks: &'a StreamNameLocks,
    name: String,
}

impl StreamNameLocks {
    /// Blocks until `name` is free, then locks it.
    pub(crate) fn lock(&self, name: &str) -> StreamNameLockGuard<'_> {
        let locked = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.unlocked.wait_while(locked, |locked| locked.contains(name));
        free.unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
        StreamNameLockGuard { locks: self, name: name.to_owned() }
    }

    /// Locks `name`, or returns `None` if it is still locked after `timeout`.
    pub(crate) fn lock_within(&self, name: &str, timeout: Duration) -> Option<StreamNameLockGuard<'_>> {
        let locked = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.unlocked.wait_timeout_while(locked, timeout, |locked| locked.contains(name));
        let is_free = waited.unwrap_or_else(PoisonError::into_inner).0.insert(name.to_owned());
        is_free.then(|| StreamNameLockGuard { locks: self, name: name.to_owned() })
    }
}

impl Drop for StreamNameLockGuard<'_> {
    fn drop(&mut self) {
        self.locks.locked.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.name);
        self.locks.unlocked.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_callers_with_the_same_name_block() {
        let locks = StreamNameLocks::default();
        let (first, _other) = (locks.lock("a"), locks.lock("b"));
        std::thread::scope(|scope| {
            let next = scope.spawn(|| drop(locks.lock("a")));
            std::thread::yield_now();
            assert!(!next.is_finished());
            assert!(locks.lock_within("a", Duration::from_millis(1)).is_none());
            assert!(locks.lock_within("c", Duration::ZERO).is_some());
            drop(first);
        });
        assert_eq!(locks.locked.lock().unwrap().len(), 1);
    }
}
