//! State that shards read without a lock and async code can wait for.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::watch;

/// A value that fits into one byte.
pub trait ByteState: Copy + PartialEq + Send + Sync {
    /// Encodes the value.
    fn to_byte(self) -> u8;

    /// Decodes a result of [`Self::to_byte`].
    fn from_byte(byte: u8) -> Self;
}

/// A small state with an atomic copy for readers that must not lock, and a watch channel for those that wait.
#[derive(Debug)]
pub struct Watched<T> {
    copy: AtomicU8,
    changes: watch::Sender<T>,
}

impl<T: ByteState + Default> Default for Watched<T> {
    fn default() -> Self {
        Self { copy: AtomicU8::new(T::default().to_byte()), changes: watch::Sender::new(T::default()) }
    }
}

impl<T: ByteState> Watched<T> {
    /// The current value. Takes no lock.
    #[inline]
    #[must_use]
    pub fn get(&self) -> T {
        T::from_byte(self.copy.load(SeqCst))
    }

    /// Changes the value atomically, and returns whether it differs now.
    pub fn update(&self, change: impl FnOnce(&mut T)) -> bool {
        self.changes.send_if_modified(|value| {
            let before = *value;
            change(value);
            self.copy.store(value.to_byte(), SeqCst);
            *value != before
        })
    }

    /// Waits until the value satisfies `condition`, which it may do already.
    pub async fn wait_for(&self, condition: impl Fn(T) -> bool) {
        // This cannot fail, because `self` keeps the channel open.
        let _ = self.changes.subscribe().wait_for(|value| condition(*value)).await;
    }
}

/// Wakes the tasks that wait for a change of some other state.
#[derive(Debug, Default)]
pub struct ChangeSignal(watch::Sender<()>);

impl ChangeSignal {
    /// Reports a change, which must be visible already.
    pub fn notify(&self) {
        self.0.send_replace(());
    }

    /// Calls `check` now and after each change, until it returns a value.
    pub async fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(value) = check() {
                return value;
            }
            // This cannot fail, because `self` keeps the channel open.
            let _ = changes.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::{NodeRole, NodeStatus};

    #[test]
    fn a_waiter_sees_the_change_that_it_waits_for() {
        let node = Watched::<NodeStatus>::default();
        let mut leads = pin!(node.wait_for(|status| status.role == NodeRole::Leader));
        assert!(node.update(|status| status.role = NodeRole::Follower));
        assert!(!node.update(|status| status.role = NodeRole::Follower));
        assert_eq!(leads.as_mut().now_or_never(), None);
        node.update(|status| *status = NodeStatus { role: NodeRole::Leader, is_log_unavailable: true });
        assert_eq!(leads.now_or_never(), Some(()));
        assert_eq!(node.get(), NodeStatus { role: NodeRole::Leader, is_log_unavailable: true });
    }

    #[test]
    fn a_signal_repeats_the_check() {
        let signal = ChangeSignal::default();
        let value = Cell::new(None);
        let mut waiter = pin!(signal.wait_for(|| value.get()));
        assert_eq!(waiter.as_mut().now_or_never(), None);
        value.set(Some(7));
        signal.notify();
        assert_eq!(waiter.now_or_never(), Some(7));
    }
}
