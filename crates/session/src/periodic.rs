//! Timer-driven work of a shard: conflation deadlines, cleanup of unused feeds and filters, and lag sampling.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::app::{PubSubSessionHandler, PubSubShardEngine};
use crate::hub::ShardSubscriptionStatus;

/// Time budget for removing unused filters in one loop iteration.
const FILTER_CLEANUP_BUDGET: Duration = Duration::from_micros(200);

impl PubSubSessionHandler {
    /// Registers a stream with the shard's timer callback if it has conflation timers or unused filters. The callback
    /// can run every millisecond, so it must not scan thousands of streams.
    pub(super) fn track_timed_work(&mut self, stream: u32) {
        if self.hubs[stream as usize].has_timed_work() {
            self.timed_streams.insert(stream);
        }
    }

    /// Sends the conflated rows that are due.
    pub(super) fn send_due(&mut self, engine: &mut PubSubShardEngine) {
        let (now, mut lagging) = (Instant::now(), Vec::new());
        self.timed_streams.retain(|&stream| {
            let hub = &mut self.hubs[stream as usize];
            lagging.append(&mut hub.send_due(engine, now));
            hub.has_timed_work()
        });
        self.handle_lagging(engine, lagging);
    }

    /// Removes feeds without subscribers, and stops this shard from receiving the new rows of streams that it no longer
    /// has subscribers for. Runs once per second.
    pub(super) fn clean_up_streams(&mut self, engine: &mut PubSubShardEngine) {
        self.feed_budget.tick();
        for index in 0..self.hubs.len() {
            let lagging = self.hubs[index].send_conflated(engine, false);
            self.handle_lagging(engine, lagging);
            let is_idle = self.hubs[index].remove_unused_feeds(engine);
            self.track_timed_work(index as u32);
            if is_idle {
                self.hubs[index].interest = ShardSubscriptionStatus::Off;
                self.send_interest(engine, index as u32, false);
            }
            self.reset_if_released(index as u32);
        }
    }

    /// Samples subscriber lag once per second, so that it is reported even when no rows arrive.
    pub(super) fn measure_lag(&mut self, engine: &mut PubSubShardEngine) {
        let mut worst = 0;
        for hub in &mut self.hubs {
            let lag = hub.measure_lag(engine);
            if lag > 0 {
                hub.stream.shared.note_lag(lag);
                worst = worst.max(lag);
            }
        }
        self.counters().max_lag_frames.store(worst, Relaxed);
    }

    /// Removes unused filters for a bounded time, and sets an alarm to continue if any remain.
    pub(super) fn remove_unused_filters(&mut self, engine: &mut PubSubShardEngine) {
        let until = Instant::now() + FILTER_CLEANUP_BUDGET;
        for &stream in &self.timed_streams {
            while self.hubs[stream as usize].remove_unused_filter() {
                if Instant::now() >= until {
                    return engine.wake_at(until);
                }
            }
        }
    }
}
