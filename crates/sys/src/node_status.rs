//! The part that this process plays in serving its streams.

use crate::watched::ByteState;

/// The role of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// A broker without replication.
    #[default]
    Standalone,
    /// It serves the streams of upstream servers.
    Relay,
    /// It applies the replication log, and serves only subscribers.
    Follower,
    /// It has claimed the log, but still serves like a follower.
    TakingOver,
    /// It appends to the log.
    Leader,
    /// It has lost the log, and is about to restart or stop.
    Deposed,
}

/// The role of a node, and whether it can play it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The current role.
    pub role: NodeRole,
    /// Whether commits cannot succeed, because the replication log is unreachable or this node has left its group.
    pub is_log_unavailable: bool,
}

impl NodeStatus {
    /// Whether the node serves only copies of streams.
    #[must_use]
    pub fn is_follower(self) -> bool {
        matches!(self.role, NodeRole::Follower | NodeRole::TakingOver)
    }

    /// Whether the node belongs to a replication group.
    #[must_use]
    pub fn is_replicated(self) -> bool {
        !matches!(self.role, NodeRole::Standalone | NodeRole::Relay)
    }
}

impl ByteState for NodeStatus {
    fn to_byte(self) -> u8 {
        (self.role as u8) << 1 | u8::from(self.is_log_unavailable)
    }

    fn from_byte(byte: u8) -> Self {
        use NodeRole::{Deposed, Follower, Leader, Relay, Standalone, TakingOver};
        let role = [Standalone, Relay, Follower, TakingOver, Leader, Deposed][usize::from(byte >> 1)];
        Self { role, is_log_unavailable: byte & 1 == 1 }
    }
}
