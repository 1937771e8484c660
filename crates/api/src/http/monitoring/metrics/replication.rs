//! Metrics of the replication log.

use streamcast_sys::{NodeRole, ReplicationCounters};

use super::{MetricFamilies, total};

impl MetricFamilies {
    pub(super) fn replication(&mut self, role: NodeRole, counters: &ReplicationCounters) {
        let is_leader = f64::from(u8::from(role == NodeRole::Leader));
        self.gauge("streamcast_replication_leader", "1 if this node leads a replication group.", is_leader);
        for (name, help, value) in [
            ("streamcast_replication_epoch", "Log slot of the leader's claim.", &counters.epoch),
            ("streamcast_replication_position", "Last log slot written or applied.", &counters.position),
            (
                "streamcast_replication_trimmed_position",
                "Slot to which this process has trimmed the log.",
                &counters.trimmed_position,
            ),
            (
                "streamcast_replication_queued_bytes",
                "Transactions waiting to be sent in async mode.",
                &counters.queued_bytes,
            ),
        ] {
            self.gauge(name, help, total(value));
        }
        let help = "Age of the oldest transaction not yet in the log, or a follower's delay.";
        self.gauge("streamcast_replication_lag_seconds", help, total(&counters.lag_us) / 1e6);
    }
}
