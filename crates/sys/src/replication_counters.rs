//! Metrics of a replicated broker.

use std::sync::atomic::AtomicU64;

/// Progress of the replication log. All zero if replication is off.
#[derive(Debug, Default)]
pub struct ReplicationCounters {
    /// Slot of the leader's claim.
    pub epoch: AtomicU64,
    /// Slot of the last record that this node appended or applied.
    pub position: AtomicU64,
    /// Slot of the last checkpoint that this node has trimmed the log to.
    pub trimmed_position: AtomicU64,
    /// Age of the oldest transaction that is not yet in the log, in microseconds.
    pub lag_us: AtomicU64,
    /// Size of the transactions that wait to be sent to the log, in bytes.
    pub queued_bytes: AtomicU64,
}
