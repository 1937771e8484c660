//! Round-robin queues, which the writer and the reader pool use to share their time between streams.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

/// FIFO queues, one per key, served in round-robin order.
pub(crate) struct RoundRobinQueues<K, T> {
    queues: HashMap<K, VecDeque<T>>,
    /// Keys of the non-empty queues, in round-robin order.
    order: VecDeque<K>,
}

impl<K: Copy + Eq + Hash, T> RoundRobinQueues<K, T> {
    pub(crate) fn new() -> Self {
        Self { queues: HashMap::new(), order: VecDeque::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn key_count(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn contains_key(&self, key: K) -> bool {
        self.queues.contains_key(&key)
    }

    /// Iterates over the items queued under `key`, oldest first.
    pub(crate) fn iter_key(&self, key: K) -> impl Iterator<Item = &T> {
        self.queues.get(&key).into_iter().flatten()
    }

    pub(crate) fn push(&mut self, key: K, item: T) {
        let waiting = self.queues.entry(key).or_default();
        if waiting.is_empty() {
            self.order.push_back(key);
        }
        waiting.push_back(item);
    }

    /// Inserts `item` into the queue for `key`, directly after the last queued item that satisfies `precedes`. If no
    /// queued item satisfies it, inserts nothing and returns `item`.
    pub(crate) fn insert_after(&mut self, key: K, item: T, precedes: impl Fn(&T) -> bool) -> Option<T> {
        let Some(waiting) = self.queues.get_mut(&key) else { return Some(item) };
        let Some(last) = waiting.iter().rposition(precedes) else { return Some(item) };
        waiting.insert(last + 1, item);
        None
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let mut first = None;
        self.pop_while(|item| {
            first = Some(item);
            false
        });
        first
    }

    /// Pops items from the next queue in round-robin order and passes them to `consume`, until it returns false or that
    /// queue is empty.
    pub(crate) fn pop_while(&mut self, mut consume: impl FnMut(T) -> bool) {
        let Some((key, mut waiting)) = self.order.pop_front().and_then(|key| self.queues.remove_entry(&key)) else {
            return;
        };
        while waiting.pop_front().is_some_and(&mut consume) {}
        if !waiting.is_empty() {
            self.queues.insert(key, waiting);
            self.order.push_back(key);
        }
    }
}
