//! The fencing token of a stream's writer, stored in its ownership record, stream metadata and Iceberg tables.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Fencing token: the data root that writes a stream, and the epoch in which it does so.
///
/// Each change of owner increments the epoch. A table rejects commits from an epoch below the highest it has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerFencingToken {
    /// Ownership epoch: 1 for a new stream, 0 for a stream last taken over by a release without epochs.
    pub epoch: u64,
    /// Identity of the data root, which a copy of it does not share. Empty if an earlier release wrote the token.
    pub holder: String,
    /// Start of the epoch in ISO 8601. It orders the tokens of epoch 0.
    pub at: String,
    /// Host name of the data root's machine.
    pub host: String,
    /// Path of the data root on that machine.
    pub data_root: String,
    /// The leadership under which a replicated data root holds the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<GroupLeadership>,
}

/// One term of a replication group's leader. A leader takes a stream over only from an earlier term of its own group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupLeadership {
    /// UUID of the replication group.
    pub group: String,
    /// Slot of the leader's claim in the replication log.
    pub epoch: u64,
}

impl GroupLeadership {
    /// Whether this leader may take a stream over from the holder of `owner`.
    #[must_use]
    pub fn succeeds(&self, owner: &OwnerFencingToken) -> bool {
        owner.leader.as_ref().is_some_and(|earlier| earlier.group == self.group && earlier.epoch <= self.epoch)
    }
}

impl OwnerFencingToken {
    /// Whether this token was issued after `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.epoch, &self.at) > (other.epoch, &other.at)
    }

    /// Whether the holder took the stream over from another data root, as opposed to having created it.
    #[must_use]
    pub fn is_successor(&self) -> bool {
        self.epoch > 1 || self.epoch == 0 && !self.at.is_empty()
    }

    /// The epoch check: whether a writer with the token `ours` may modify a table or stream metadata that records the
    /// token `found`. If no token is recorded, any writer may.
    #[must_use]
    pub fn permits_write(found: Option<&Self>, ours: Option<&Self>) -> bool {
        found.is_none_or(|found| !found.supersedes(ours.unwrap_or(&Self::default())))
    }
}

impl fmt::Display for OwnerFencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the data root {} on host {:?} (epoch {} since {})", self.data_root, self.host, self.epoch, self.at)
    }
}
