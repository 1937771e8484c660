//! The published validator, exactly-once marks and idempotency receipts of a stream
//! (docs/internals/storage-format.md#publisher-state).
//!
//! The state file is written before each table commit, and is valid for every offset at which the table may end until
//! the next one. A restore keeps the entries whose rows the table has. Older receipts move to immutable segments, so
//! that the state file stays small.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use streamcast_journal::{IdempotencyReceiptRecord, PublisherState};
use streamcast_proto::{EmptyOffsetRange, json};
use streamcast_store::{ObjectStoreClient, PutOutcome, local_uri};
use streamcast_sys::{failpoint, now_us};
use streamcast_table::StreamMetadata;

use super::error::MetadataError;
use super::relocation::data_root_of;

/// Format version of the state file.
const FORMAT: u32 = 1;

const STATE_FILE: &str = "state.json";

/// Contents of the state file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublishedPublisherState {
    streamcast_publishers: u32,
    stream_id: String,
    /// The validator, the marks, and the receipts that follow the last segment.
    pub recent: PublisherState,
    /// Segments in offset order.
    pub segments: Vec<ReceiptSegment>,
}

/// An immutable file of receipts whose rows are all in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReceiptSegment {
    /// Offset after the last one that the segment's requests were assigned.
    pub end_offset: i64,
    /// Time at which the segment's last receipt expires, in Unix microseconds.
    pub kept_until_us: i64,
}

/// The state file as it was read.
pub(crate) struct StoredPublisherState {
    /// The file's contents, for compare-and-swap; `None` if it does not exist.
    pub bytes: Option<Bytes>,
    /// The parsed contents. Empty if the file is missing, corrupt or another stream's.
    pub state: PublishedPublisherState,
}

/// Follows the stream's name in the name of [`PublisherFiles`].
pub(super) const PUBLISHERS_SUFFIX: &str = ".publishers";

/// The directory with a stream's published publisher state. It is next to the stream's tables, or next to its log
/// directories if the tables are in a data root.
pub(crate) struct PublisherFiles<'a> {
    store: &'a ObjectStoreClient,
    stream: &'a str,
    stream_id: &'a str,
    directory: String,
}

impl<'a> PublisherFiles<'a> {
    /// `published` is the table prefix of the stream's live log.
    pub(crate) fn new(store: &'a ObjectStoreClient, stream: &'a str, stream_id: &'a str, published: &str) -> Self {
        let parent = data_root_of(published, stream).map(|root| local_uri(&root.join(stream)));
        let directory =
            format!("{}/{stream}{PUBLISHERS_SUFFIX}", parent.as_deref().unwrap_or(published).trim_end_matches('/'));
        Self { store, stream, stream_id, directory }
    }

    pub(crate) fn of(store: &'a ObjectStoreClient, metadata: &'a StreamMetadata) -> Self {
        Self::new(
            store,
            &metadata.stream,
            &metadata.stream_id,
            metadata.live_log.published.as_deref().unwrap_or_default(),
        )
    }

    /// Finds the state of a stream that a restore revives. If its tables are in a data root, the new log is in another
    /// one, and the state is still beside the retired log.
    pub(crate) async fn of_revived(
        store: &'a ObjectStoreClient,
        metadata: &'a StreamMetadata,
    ) -> Result<Self, MetadataError> {
        let live = Self::of(store, metadata);
        match metadata.sealed_logs.last().and_then(|log| log.published.as_deref()) {
            Some(retired) if store.size(&live.state_uri()).await?.is_none() => {
                Ok(Self::new(store, &metadata.stream, &metadata.stream_id, retired))
            }
            _ => Ok(live),
        }
    }

    fn state_uri(&self) -> String {
        format!("{}/{STATE_FILE}", self.directory)
    }

    fn segment_uri(&self, segment: &ReceiptSegment) -> String {
        format!("{}/receipts-{}.json", self.directory, segment.end_offset)
    }

    /// Reads the state file.
    pub(crate) async fn read(&self) -> Result<StoredPublisherState, MetadataError> {
        let bytes = self.store.get(&self.state_uri()).await?;
        let found = bytes.as_ref().and_then(|bytes| json::deserialize::<PublishedPublisherState>(bytes).ok());
        let found = found.filter(|state| state.streamcast_publishers == FORMAT && state.stream_id == self.stream_id);
        if found.is_none() && bytes.is_some() {
            self.warn_unusable(&self.state_uri());
        }
        let state = found.unwrap_or_else(|| PublishedPublisherState {
            streamcast_publishers: FORMAT,
            stream_id: self.stream_id.to_owned(),
            recent: PublisherState::default(),
            segments: Vec::new(),
        });
        Ok(StoredPublisherState { bytes, state })
    }

    fn warn_unusable(&self, uri: &str) {
        tracing::warn!(
            stream = self.stream,
            uri,
            help = "After a restore, set the validator again, and expect retried rows to be stored again.",
            "ignoring a file of published validators, marks and receipts that is missing, corrupt or another stream's"
        );
    }

    /// Replaces the state file, provided that it is still `stored`.
    pub(crate) async fn replace(
        &self,
        stored: &StoredPublisherState,
        state: &PublishedPublisherState,
    ) -> Result<(), MetadataError> {
        let outcome = match &stored.bytes {
            Some(expected) => self.store.compare_and_swap(&self.state_uri(), expected, to_json(state)).await?,
            None => self.store.put_if_absent(&self.state_uri(), to_json(state)).await?,
        };
        if outcome == PutOutcome::Conflict {
            return Err(MetadataError::Conflict { stream: self.stream.to_owned() });
        }
        failpoint("publisher state written");
        Ok(())
    }

    /// Writes a segment. It takes effect once the state file lists it.
    pub(crate) async fn write_segment(
        &self,
        receipts: &[IdempotencyReceiptRecord],
    ) -> Result<ReceiptSegment, MetadataError> {
        let segment = ReceiptSegment {
            end_offset: receipts.last().map_or(0, IdempotencyReceiptRecord::end_offset),
            kept_until_us: receipts.iter().map(|receipt| receipt.kept_until_us).max().unwrap_or(0),
        };
        self.store.put(&self.segment_uri(&segment), to_json(&receipts)).await?;
        Ok(segment)
    }

    /// Deletes every segment but those in `kept`, including any that a crash left unlisted.
    pub(crate) async fn delete_segments_except(&self, kept: &[ReceiptSegment]) -> Result<(), MetadataError> {
        let kept: std::collections::HashSet<String> =
            kept.iter().map(|segment| self.segment_uri(segment)).chain([self.state_uri()]).collect();
        let mut found = Vec::new();
        self.store.list(&self.directory)?.for_each(|object| found.push(object.uri)).await?;
        found.retain(|uri| !kept.contains(uri));
        Ok(self.store.delete_many(&found).await?)
    }

    /// Deletes the directory of a deleted stream.
    pub(crate) async fn delete(&self) -> Result<(), MetadataError> {
        self.delete_segments_except(&[]).await?;
        if self.store.size(&self.state_uri()).await?.is_some() {
            self.store.delete(&self.state_uri()).await?;
        }
        Ok(self.store.delete_empty_directories(&self.directory).await?)
    }

    /// Reads the state that matches a table whose rows end at `table_end`. `holes` are the stream's known holes.
    pub(crate) async fn read_for_restore(
        &self,
        table_end: i64,
        holes: &[EmptyOffsetRange],
    ) -> Result<PublisherState, MetadataError> {
        let PublishedPublisherState { recent, segments, .. } = self.read().await?.state;
        let (mut receipts, now_us) = (Vec::new(), now_us());
        for segment in segments.iter().filter(|segment| segment.kept_until_us > now_us) {
            let uri = self.segment_uri(segment);
            let bytes = self.store.get(&uri).await?;
            match bytes.and_then(|bytes| json::deserialize::<Vec<IdempotencyReceiptRecord>>(&bytes).ok()) {
                Some(found) => receipts.extend(found),
                None => self.warn_unusable(&uri),
            }
        }
        receipts.extend(recent.receipts);
        Ok(matching_table(PublisherState { receipts, ..recent }, table_end, holes))
    }
}

/// Keeps the marks and receipts whose rows were published or erased, and none that refers to a lost row.
fn matching_table(mut state: PublisherState, table_end: i64, holes: &[EmptyOffsetRange]) -> PublisherState {
    // Erased rows are never published, so the table can end before the last row that is accounted for.
    let end = holes.iter().fold(table_end, |end, hole| if hole.first <= end { end.max(hole.end) } else { end });
    let is_erased = |offset: i64| {
        let hole = holes.get(holes.partition_point(|hole| hole.end <= offset));
        hole.is_some_and(|hole| hole.first <= offset && hole.marker.is_some())
    };
    let is_accounted_for = |offset: i64| offset < table_end || offset < end && is_erased(offset);
    state.marks.retain(|mark| is_accounted_for(mark.last_offset));
    state.loads.retain(|load| is_accounted_for(load.offsets.end - 1));
    state.receipts.retain(|receipt| match receipt.is_erasure {
        true => is_erased(receipt.first_offset),
        false => is_accounted_for(receipt.end_offset() - 1),
    });
    state
}

fn to_json(value: &impl Serialize) -> Bytes {
    // Serializing numbers and strings cannot fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use streamcast_journal::PublisherMarkRecord;

    use super::*;

    #[test]
    fn restored_state_refers_only_to_published_or_erased_rows() {
        let mark = |last_offset| PublisherMarkRecord {
            publisher: "p".to_owned(),
            last_seq: 1,
            last_offset,
            run: 0,
            owner: None,
        };
        let receipt = |(is_erasure, first_offset, count)| IdempotencyReceiptRecord {
            is_erasure,
            key: String::new(),
            body_hash: String::new(),
            first_offset,
            count,
            ts_us: 0,
            kept_until_us: 0,
        };
        let receipts = [(false, 1, 4), (true, 6, 1), (false, 8, 4), (false, 11, 2), (false, 25, 2), (true, 30, 3)];
        let state = PublisherState {
            validator: None,
            loads: Vec::new(),
            view: None,
            marks: [9, 11, 12, 19, 21, 26].map(mark).to_vec(),
            receipts: receipts.map(receipt).to_vec(),
        };
        // The table ends at 10. Rows 10, 11 and 26 were erased, 12 to 19 were lost earlier, and 20 to 25 are lost now.
        let holes = [(10, 12, Some(30)), (12, 20, None), (26, 27, Some(30)), (30, 31, Some(30))];
        let holes = holes.map(|(first, end, marker)| EmptyOffsetRange { first, end, marker });
        let restored = matching_table(state, 10, &holes);
        assert_eq!(restored.marks, [9, 11].map(mark));
        assert_eq!(restored.receipts, [receipts[0], receipts[2], receipts[5]].map(receipt));
    }
}
