//! Finds and opens the published tables of a stream.

use std::ops::Range;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use streamcast_proto::{DecodedCloseReason, GreetingFrame, NotReplayableReason, Schema};
use streamcast_query::{PublishedStream, StreamSnapshot};
use streamcast_store::{ObjectStoreClient, S3Config, StoreConfig};
use streamcast_table::{UNKNOWN_TIMESTAMPS, first_offset_outside};

use super::error::HistoryError;
use crate::error::ClientError;

pub(crate) fn object_store(s3: &S3Config) -> ObjectStoreClient {
    ObjectStoreClient::new(StoreConfig { s3: s3.clone(), prefixes: Vec::new() })
}

/// Returns the `configured` metadata URI, or else the one in `greeting`.
pub(crate) fn metadata_uri(configured: Option<&str>, greeting: &GreetingFrame) -> Result<String, HistoryError> {
    let uri = configured.or(greeting.metadata_hint.as_deref()).or(greeting.metadata.as_deref());
    uri.map(str::to_owned).ok_or_else(|| HistoryError::NoTables(greeting.stream.clone()))
}

/// Converts an offset to the type that tables use.
pub(super) fn signed(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}

/// A replay that the broker refused because its first rows are too old or evicted.
pub(crate) struct ReplayGap {
    /// The requested offset, if the refusal has it.
    pub(crate) offset: Option<u64>,
    /// Lowest offset that the broker replays, if the refusal has it.
    pub(crate) earliest: Option<u64>,
}

impl ReplayGap {
    pub(crate) fn of(error: &ClientError) -> Option<Self> {
        let ClientError::Closed(closed) = error else { return None };
        match closed.kind {
            DecodedCloseReason::NotReplayable(NotReplayableReason::Evicted { offset, earliest }) => {
                Some(Self { offset, earliest })
            }
            DecodedCloseReason::NotReplayable(NotReplayableReason::TooOld { offset, behind, max_replay }) => {
                let excess = behind.zip(max_replay).map(|(behind, limit)| behind.saturating_sub(limit));
                Some(Self { offset, earliest: offset.zip(excess).map(|(offset, rows)| offset.saturating_add(rows)) })
            }
            _ => None,
        }
    }

    /// Converts the error of a subscriber at offset `from`, for which the tables have no further rows.
    pub(super) fn explain(error: ClientError, from: u64) -> HistoryError {
        match Self::of(&error).and_then(|gap| gap.earliest) {
            Some(to) => HistoryError::Gap { from, to },
            None => error.into(),
        }
    }
}

/// The tables of all logs of a stream, each at one commit.
pub(crate) struct PublishedTables {
    pub(crate) stream: PublishedStream,
    /// Offsets that the tables cover, from the first unexpired one.
    pub(crate) offsets: Range<u64>,
    /// Time of the newest row, in microseconds since the Unix epoch.
    pub(super) newest_ts_us: Option<i64>,
    /// Columns of the live log, without constraints; `None` if it accepts any object.
    pub(crate) row_schema: Option<Schema>,
    /// Columns of all logs.
    table_schema: Arc<Schema>,
}

impl PublishedTables {
    /// Opens the tables whose metadata is at `uri`, which must have `stream_id` if that is given.
    pub(crate) async fn open(
        store: &ObjectStoreClient,
        uri: &str,
        stream_id: Option<&str>,
    ) -> Result<Self, HistoryError> {
        let stream = Box::pin(PublishedStream::open(store, uri)).await?;
        if let Some(expected) = stream_id.filter(|expected| *expected != stream.stream_id) {
            return Err(HistoryError::StreamIdMismatch { expected: expected.to_owned(), found: stream.stream_id });
        }
        let StreamSnapshot { schema, offsets, logs, .. } = &stream.snapshot;
        let stamps = logs.iter().flat_map(|log| &log.files).map(|file| file.ts_us);
        Ok(Self {
            offsets: offsets.start.unsigned_abs()..offsets.end.unsigned_abs(),
            newest_ts_us: stamps.filter(|stamps| *stamps != UNKNOWN_TIMESTAMPS).map(|stamps| stamps.1).max(),
            row_schema: (!schema.is_any_object()).then(|| schema.without_constraints()),
            table_schema: Arc::new(Schema::union(logs.iter().map(|log| &*log.schema))),
            stream,
        })
    }

    /// Returns the unexpired rows in `offsets`, with the columns of all logs.
    pub(crate) fn select(&self, offsets: &Range<u64>) -> StreamSnapshot {
        let all = &self.stream.snapshot;
        StreamSnapshot {
            latest_by: None,
            schema: self.table_schema.clone(),
            offsets: signed(offsets.start.max(self.offsets.start).min(offsets.end))..signed(offsets.end),
            erased: all.erased.clone(),
            logs: all.logs.clone(),
            store: all.store.clone(),
            guard: None,
        }
    }

    /// Returns the offset of the first row whose time is at least `ts_us`, if one is published.
    pub(crate) async fn first_offset_since(&self, ts_us: i64) -> Result<Option<u64>, HistoryError> {
        let mut recent = self.select(&self.offsets);
        recent.logs.iter_mut().for_each(|log| log.files.retain(|file| file.ts_us.1 >= ts_us));
        let mut pages = recent.into_pages(None);
        while let Some(page) = pages.try_next().await? {
            if let Some((offset, ..)) = page.iter().find(|row| row.1 >= ts_us) {
                return Ok(Some(offset.unsigned_abs()));
            }
        }
        Ok(None)
    }

    /// Fails if a reader that continues at `from` would miss expired rows, or has received rows that a restore lost.
    pub(crate) fn check_continuous(&self, from: u64) -> Result<(), HistoryError> {
        if self.skip_holes(from) < self.offsets.start {
            return Err(HistoryError::Gap { from, to: self.offsets.start });
        }
        match self.stream.skipped.iter().find(|range| range.start < signed(from) && signed(from) < range.end) {
            Some(range) => Err(HistoryError::Gap { from, to: range.end.unsigned_abs() }),
            None => Ok(()),
        }
    }

    /// Returns the first offset from `offset` on that is neither erased nor skipped.
    pub(super) fn skip_holes(&self, offset: u64) -> u64 {
        first_offset_outside(&self.stream.snapshot.erased, signed(offset)).unsigned_abs()
    }

    /// Returns whether the live log has the columns of `greeting`, so that the broker's newer rows belong to it.
    pub(super) fn has_schema_of(&self, greeting: &GreetingFrame) -> bool {
        let served = greeting.schema.as_ref().and_then(|schema| Schema::compile_types(schema).ok());
        let served = served.filter(|schema| !schema.is_any_object());
        served.as_ref().map(Schema::columns) == self.row_schema.as_ref().map(Schema::columns)
    }
}
