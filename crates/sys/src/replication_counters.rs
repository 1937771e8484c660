//! State of a replicated broker, for metrics and readiness.

use std::sync::atomic::{AtomicBool, AtomicU64};

/// Progress of the replication log. All zero if replication is off.
#[derive(Debug, Default)]
pub struct ReplicationCounters {
    /// Whether this node leads its group.
    pub is_leader: AtomicBool,
    /// Whether this node serves only copies of streams: it follows, or is still taking over as the leader.
    pub is_follower: AtomicBool,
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
    /// Whether commits cannot succeed, because the log is unreachable or this node no longer leads.
    pub is_unavailable: AtomicBool,
}
