//! The ownership record and its JSON format.

use serde::{Deserialize, Serialize};
use streamcast_table::OwnerFencingToken;

/// The record that names a stream's only writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnershipRecord {
    /// UUID of the stream.
    pub stream_id: String,
    /// Epoch and holder.
    #[serde(flatten)]
    pub owner: OwnerFencingToken,
    /// Highest offset assigned or skipped: exact in the state `Released`, otherwise a lower bound.
    pub issued_through: i64,
    pub state: OwnershipState,
    /// Number of writes so far. No content ever recurs, so a delayed conditional put cannot succeed after a later one.
    pub revision: u64,
    /// Whether the record was read from a copy of the directory that it was written to. Such a record may be outdated.
    #[serde(skip)]
    pub is_copy: bool,
}

/// Whether the owner may have assigned offsets that the ownership record does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OwnershipState {
    /// The owner is running or has crashed.
    Active,
    /// All rows are published, and the owner assigns no further offset of this range until it has made the record
    /// active again.
    Released,
    /// The owner has deleted the stream. The record remains to fence earlier owners.
    Deleted,
}

impl OwnershipRecord {
    /// Builds the record that replaces `before`.
    pub(crate) fn after(
        before: Option<&Self>,
        (stream_id, owner): (&str, &OwnerFencingToken),
        issued_through: i64,
        state: OwnershipState,
    ) -> Self {
        let revision = before.map_or(0, |before| before.revision).wrapping_add(1);
        Self { stream_id: stream_id.to_owned(), owner: owner.clone(), issued_through, state, revision, is_copy: false }
    }

    /// Whether the record gives the location to another stream, or the stream to a later owner than `ours`.
    pub(crate) fn fences(&self, stream_id: &str, ours: Option<&OwnerFencingToken>) -> bool {
        #[cfg(test)]
        if super::simulation::SKIPS_EPOCH_CHECK.get() {
            return self.stream_id != stream_id;
        }
        self.stream_id != stream_id || !OwnerFencingToken::permits_write(Some(&self.owner), ours)
    }

    /// Describes the holder of the location, for an error about the stream `stream_id`.
    pub(crate) fn describe(&self, stream_id: &str) -> String {
        match self.state {
            OwnershipState::Deleted => format!("{}, which has deleted it", self.owner),
            _ if self.stream_id != stream_id => format!("another stream of the same name in {}", self.owner),
            _ => self.owner.to_string(),
        }
    }
}
