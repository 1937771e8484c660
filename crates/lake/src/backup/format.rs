//! The files of a backup, and the reports of the backup operations.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamcast_journal::PublisherState;
use streamcast_proto::JournalStreamMetadata;
use streamcast_table::{FinishedLogMetadata, LiveLogMetadata, StreamMetadata};

/// Directory with one subdirectory per stream.
pub(super) const STREAMS_DIRECTORY: &str = "streams";

/// File with a stream's [`BackupStreamState`].
pub(super) const STATE_FILE: &str = "stream.json";

/// File with a stream's holes and erasures, in the format of the file of that name next to the tables.
pub(super) const HOLES_FILE: &str = "holes.json";

/// Name prefix of the files with a stream's receipts. Each holds a JSON array.
pub(super) const RECEIPTS_PREFIX: &str = "receipts-";

/// Progress of a backup, a verification or a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// Number of streams that are finished.
    pub streams_done: u64,
    /// Number of streams in all.
    pub streams: u64,
    /// Bytes of the files processed so far.
    pub bytes: u64,
}

/// Contents of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// Directory of the backup.
    pub directory: PathBuf,
    /// Time at which the backup began, in Unix microseconds.
    pub created_us: i64,
    /// The streams, ordered by name.
    pub streams: Vec<BackupStreamSummary>,
}

/// One stream of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStreamSummary {
    /// Name of the stream.
    pub stream: String,
    /// Number of rows in the stream's files.
    pub rows: u64,
    /// Size of the stream's files in bytes.
    pub bytes: u64,
    /// Offset that the stream's next row would have had.
    pub end_offset: i64,
}

/// A stream that could not be copied into a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmittedStream {
    /// Name of the stream.
    pub stream: String,
    /// One-line message of the error that prevented the copy.
    pub reason: String,
}

/// A stream's state at one journal commit, apart from its holes and receipts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BackupStreamState {
    /// Stream metadata without locations, owner, or expired logs.
    pub metadata: StreamMetadata,
    pub exactly_once: bool,
    pub end_offset: i64,
    pub last_ts_us: Option<i64>,
    pub publishers: PublisherState,
    /// Names of each log's Parquet files in offset order; the oldest log is first.
    pub files: Vec<Vec<String>>,
}

pub(super) fn stream_directory(backup: &Path, stream: &str) -> PathBuf {
    backup.join(STREAMS_DIRECTORY).join(stream)
}

/// Returns all logs of a stream in the form of a live log, oldest first, each with its end offset if it is finished.
pub(super) fn logs(metadata: &StreamMetadata) -> Vec<(LiveLogMetadata, Option<i64>)> {
    let finished = metadata.sealed_logs.iter().cloned().map(|log| {
        let FinishedLogMetadata { name, published, start_offset, start_ts, schema, system_schema, sort_by, .. } = log;
        (
            LiveLogMetadata { name, published, start_offset, start_ts, schema, system_schema, sort_by },
            Some(log.end_offset),
        )
    });
    finished.chain([(metadata.live_log.clone(), metadata.retirement.as_ref().map(|it| it.end_offset))]).collect()
}

/// Returns the parts of `metadata` that do not depend on where the stream is stored.
pub(super) fn portable_metadata(metadata: &StreamMetadata) -> StreamMetadata {
    let live = LiveLogMetadata { published: None, ..metadata.live_log.clone() };
    let without_location = |log: &FinishedLogMetadata| FinishedLogMetadata { published: None, ..log.clone() };
    StreamMetadata {
        sealed_logs: metadata.sealed_logs.iter().map(without_location).collect(),
        roles: metadata.roles.clone(),
        retention: metadata.retention,
        retirement: metadata.retirement.clone(),
        others: metadata.others.clone(),
        ..StreamMetadata::new(&metadata.stream, &metadata.stream_id, live)
    }
}

/// Whether `metadata` describes the stream and the live log of `record`.
pub(super) fn describes(metadata: &StreamMetadata, record: &JournalStreamMetadata) -> bool {
    metadata.stream_id == record.stream_id && metadata.live_log.name == record.log
}
