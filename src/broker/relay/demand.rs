//! Demand for a relayed stream, without which its upstream subscription is released.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::node::lock;

/// Records since when a stream has had no subscribers, and tells its subscription task to end.
#[derive(Default)]
pub(super) struct StreamDemand {
    /// `None` while a shard wants the stream's rows, and before it is first served.
    idle_since: Mutex<Option<Instant>>,
    is_released: watch::Sender<bool>,
}

impl StreamDemand {
    pub(super) fn set_idle(&self, is_idle: bool) {
        *lock(&self.idle_since) = is_idle.then(Instant::now);
    }

    /// Returns the time for which no shard has wanted the stream's rows.
    pub(super) fn idle_time(&self) -> Duration {
        lock(&self.idle_since).map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(super) fn release(&self) {
        self.is_released.send_replace(true);
    }

    pub(super) fn is_released(&self) -> bool {
        *self.is_released.borrow()
    }

    /// Resolves after [`Self::release`].
    pub(super) async fn released(&self) {
        // The channel cannot close, because `self` has its sender.
        let _ = self.is_released.subscribe().wait_for(|is_released| *is_released).await;
    }
}
