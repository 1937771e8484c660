//! A data root's membership in a replication group, and the table locations that the group stores for its streams.

use std::path::Path;

use serde::{Deserialize, Serialize};
use streamcast_proto::json;
use streamcast_table::{GroupLeadership, StreamMetadata};

use crate::TableLocations as _;
use crate::metadata::{MetadataError, MetadataStore, files};

/// Name of the file that marks a data root as replicated.
const MEMBERSHIP_FILE: &str = ".replication";

/// The content of `.replication` in a replicated data root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMembership {
    /// The group's `s3://bucket/prefix`.
    pub url: String,
    /// UUID of the group.
    pub group: String,
    /// Epoch in which this data root last led the group; 0 if it never has.
    pub epoch: u64,
    /// Whether the journal may have transactions that the replication log lacks.
    pub is_ahead_of_log: bool,
    /// Whether the streams must still skip the offsets that a lost asynchronous leader may have assigned.
    pub must_skip_offsets: bool,
    /// Slot and digest of a log record up to which the journal is complete, if the journal does not store a later one.
    pub position: Option<(u64, [u8; 32])>,
}

impl GroupMembership {
    /// Reads the membership of the data root `root`, or returns `None` if it is not replicated.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(root: &Path) -> Result<Option<Self>, MetadataError> {
        let path = root.join(MEMBERSHIP_FILE);
        let corrupt =
            |error: serde_json::Error| MetadataError::Corrupt { path: path.clone(), reason: error.to_string() };
        if !streamcast_sys::may_exist(&path) {
            return Ok(None);
        }
        files::read(&path)?.map(|bytes| json::deserialize(&bytes).map_err(corrupt)).transpose()
    }

    /// Stores the membership atomically and durably.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, root: &Path) -> Result<(), MetadataError> {
        files::write(&root.join(MEMBERSHIP_FILE), serde_json::json!(self).to_string().as_bytes())
    }

    pub(crate) fn leadership(&self) -> GroupLeadership {
        GroupLeadership { group: self.group.clone(), epoch: self.epoch }
    }

    /// URI of the object that holds a stream's table location. The journal does not record it.
    pub(crate) fn location_uri(&self, stream_id: &str) -> String {
        format!("{}/locations/{stream_id}", self.url)
    }
}

impl MetadataStore {
    /// In a replicated data root, stores the stream's table location in the group's bucket. Call this before taking
    /// ownership of the location.
    ///
    /// # Errors
    /// [`MetadataError::LocalTableInGroup`], or a write error.
    pub(crate) async fn record_location(&self, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        let Some(membership) = GroupMembership::read(&self.root)? else { return Ok(()) };
        metadata.check_replicable()?;
        self.bucket()?
            .put(&membership.location_uri(&metadata.stream_id), metadata.ownership_prefix().into_bytes())
            .await
    }
}
