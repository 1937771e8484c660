//! Copies a shard's engine counters to the shared atomics that `/metrics`, `/stats` and the console read.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_shards::DisconnectCause;
use streamcast_sys::WebSocketCloseCause;

use crate::app::{PubSubSessionHandler, PubSubShardEngine};

/// A loop iteration longer than this is counted as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(10);

/// Returns the cause under which a closed connection is counted.
pub(super) fn close_cause(ended: DisconnectCause) -> WebSocketCloseCause {
    match ended {
        DisconnectCause::Peer | DisconnectCause::HandedOff => WebSocketCloseCause::Peer,
        DisconnectCause::TimedOut => WebSocketCloseCause::Keepalive,
        DisconnectCause::Closed(1011) => WebSocketCloseCause::Failed,
        DisconnectCause::Closed(1001) => WebSocketCloseCause::Stopping,
        DisconnectCause::Closed(1013) => WebSocketCloseCause::Unfinished,
        DisconnectCause::Closed(4409) => WebSocketCloseCause::Superseded,
        DisconnectCause::Closed(4429) => WebSocketCloseCause::TooSlow,
        DisconnectCause::Closed(1002 | 1007 | 1009) => WebSocketCloseCause::Protocol,
        DisconnectCause::Closed(code) if code >= 4400 => WebSocketCloseCause::Refused,
        DisconnectCause::Closed(_) => WebSocketCloseCause::Peer,
    }
}

impl PubSubSessionHandler {
    /// Publishes the shard's metrics at the end of a loop iteration that took `busy_time`.
    pub(super) fn export_metrics(&mut self, engine: &PubSubShardEngine, busy_time: Duration) {
        self.memory_usage.report(engine.backlog_bytes(), self.filter_budget.used_bytes(), self.conflated_bytes);
        let totals = engine.counters;
        let counters = self.counters();
        counters.connections.store(engine.connections() as i64, Relaxed);
        counters.accepted_total.store(totals.accepted_total, Relaxed);
        counters.accept_errors_total.store(totals.accept_errors_total, Relaxed);
        counters.delivered_frames_total.store(totals.delivered_frames_total, Relaxed);
        counters.sent_bytes_total.store(totals.sent_bytes_total, Relaxed);
        counters.sends_total.store(totals.sends_total, Relaxed);
        counters.deflate_read_bytes_total.store(totals.deflate_read_bytes_total, Relaxed);
        counters.deflate_output_bytes_total.store(totals.deflate_output_bytes_total, Relaxed);
        counters.zero_copy_bytes_total.store(totals.zero_copy_bytes_total, Relaxed);
        counters.undeflated_frames_total.store(totals.undeflated_frames_total, Relaxed);
        counters.received_bytes_total.store(totals.received_bytes_total, Relaxed);
        counters.read_waits_total.store(totals.read_waits_total, Relaxed);
        counters.incoming_bytes.store(engine.incoming_bytes() as i64, Relaxed);
        counters.outgoing_bytes.store(engine.outgoing_bytes() as i64, Relaxed);
        counters.feed_bytes.store((engine.backlog_bytes() + self.conflated_bytes) as i64, Relaxed);
        counters.filter_bytes.store(self.filter_budget.used_bytes() as i64, Relaxed);
        counters.epoll_shards.store(engine.uses_epoll().into(), Relaxed);
        counters.ring_users.store(engine.ring_users() as i64, Relaxed);
        counters.feeds.store(engine.feeds() as i64, Relaxed);
        counters.loop_iterations_total.store(totals.loop_iterations_total, Relaxed);
        counters.tls_shard_connections.store(totals.tls_shard_connections as i64, Relaxed);
        counters.tls_kernel_connections.store(totals.tls_kernel_connections as i64, Relaxed);
        if busy_time > STALL_THRESHOLD {
            counters.stalls_total.fetch_add(1, Relaxed);
        }
        counters.loop_iteration_max_us.fetch_max(busy_time.as_micros() as u64, Relaxed);
    }
}
