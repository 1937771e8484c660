//! A short-lived cache of row counts, so that checking a limit does not count the rows every time.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// Row counts by key. They are all discarded at a fixed interval, which picks up deletions and bounds the cache.
pub(crate) struct CountCache<K> {
    counts: HashMap<K, u64>,
    cleared_at: Option<Instant>,
}

impl<K> Default for CountCache<K> {
    fn default() -> Self {
        Self { counts: HashMap::new(), cleared_at: None }
    }
}

impl<K: Hash + Eq> CountCache<K> {
    /// Adds one to the count of `key` unless it has reached `limit`. Calls `count` at most once per `interval`.
    pub(crate) fn try_increment(
        &mut self,
        key: K,
        limit: u64,
        (now, interval): (Instant, Duration),
        count: impl FnOnce() -> rusqlite::Result<u64>,
    ) -> rusqlite::Result<bool> {
        if self.cleared_at.is_none_or(|at| now.saturating_duration_since(at) >= interval) {
            *self = Self { counts: HashMap::new(), cleared_at: Some(now) };
        }
        let used = self.counts.get(&key).copied().map_or_else(count, Ok)?;
        self.counts.insert(key, used + u64::from(used < limit));
        Ok(used < limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_counted_again_only_after_the_interval() {
        let (mut cache, start, interval) = (CountCache::default(), Instant::now(), Duration::from_secs(1));
        let mut add = |now, stored| cache.try_increment("a", 3, (now, interval), || Ok(stored)).expect("counted");
        assert_eq!([add(start, 2), add(start, 0), add(start + interval, 0)], [true, false, true]);
    }
}
