//! The requests, results and errors of a load.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use streamcast_columnar::BulkLoadRowBatch;

/// Body of the `load_begin` operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoadArgs {
    /// Stream name.
    pub stream: String,
    /// If given, the load fails unless the stream has this UUID.
    pub stream_id: Option<String>,
    /// Stays the same when the load is repeated after a lost answer, so that it is committed once.
    pub id: String,
    /// The files, in order.
    pub inputs: Vec<LoadInput>,
    /// Whether files that the stream already has are loaded too.
    #[serde(default)]
    pub again: bool,
    /// Whether subscribers who asked only for new rows skip these; by default, if the stream has an event-time column.
    pub backfill: Option<bool>,
}

/// One file of a load.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoadInput {
    /// Name of the file, for messages.
    pub name: String,
    /// SHA-256 of its data in hexadecimal, followed by `+` and a hash of the rows and lines that are left out, if any.
    pub digest: String,
}

/// Result of `load_begin`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LoadPlan {
    /// Identifies this attempt in the requests that follow.
    pub upload: String,
    /// UUID of the stream.
    pub stream_id: String,
    /// The stream's schema, in canonical form.
    pub schema: String,
    /// Iceberg field ids that the rows must carry.
    pub field_ids: Vec<i32>,
    /// Size limit of a row's frame, in bytes.
    pub max_row_bytes: u32,
    /// Indexes of the inputs that must not be sent, because they are loaded already.
    pub skipped: Vec<usize>,
    /// The result, if nothing remains to be sent.
    pub done: Option<LoadedRows>,
}

/// Body of the `load_rows` operation: these members on one line, and then an Arrow IPC stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoadRowsArgs {
    /// Stream name.
    pub stream: String,
    /// [`LoadPlan::upload`].
    pub upload: String,
    /// Number of earlier `load_rows` requests of this upload, so that none counts twice.
    pub part: u64,
    /// Index of the file that has the rows.
    pub input: usize,
    /// Number of rows before them in that file.
    pub first_row: u64,
    /// The rows, as [`BulkLoadRowBatch::to_ipc`] encodes them.
    #[serde(skip)]
    pub rows: Bytes,
}

/// Consecutive rows of one file.
#[derive(Debug)]
pub struct LoadChunk {
    /// Index of the file.
    pub input: usize,
    /// Number of rows before these in the file.
    pub first_row: u64,
    /// The rows, in the stream's columns.
    pub rows: BulkLoadRowBatch,
}

/// Result of a load. Its rows have consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedRows {
    /// Number of rows that were stored.
    pub rows: u64,
    /// Offset of the first of them.
    pub first_offset: i64,
    /// Offset after the last of them.
    pub end_offset: i64,
    /// Number of rows that the stream's unique key dropped.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub dropped: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A load that is refused. Nothing was loaded.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum LoadError {
    #[error("cannot load rows into stream {stream:?}: it is {state}")]
    #[diagnostic(code(stream_not_loadable), help("`ingest` needs a durable stream that the broker is serving."))]
    NotLoadable { stream: String, state: &'static str },
    #[error("{file}: row {row} fails the stream's validator: {reason}")]
    #[diagnostic(code(ingest_row_rejected), help("Correct or remove the row, or change the validator."))]
    RowRejected { file: String, row: u64, reason: String },
    #[error("--skip-rows is {skipped}, but the files have {rows} rows")]
    #[diagnostic(code(skip_exceeds_input), help("`--skip-rows` counts from the start of the first file."))]
    SkipExceedsInput { skipped: u64, rows: u64 },
    #[error("{file} was loaded with another --skip-rows or --skip-lines, so the stream may have only some of its rows")]
    #[diagnostic(
        code(ingest_loaded_in_part),
        help("Load a file with the missing rows, or pass `--again` to load all.")
    )]
    LoadedInPart { file: String },
    #[error("invalid load request: {0}")]
    #[diagnostic(code(load_request_invalid))]
    InvalidRequest(String),
    #[error("the broker no longer has the rows that were sent; nothing was loaded")]
    #[diagnostic(code(upload_unknown), help("Run the command again."))]
    UnknownUpload,
    #[error("the broker is running too many loads")]
    #[diagnostic(code(too_many_loads), help("Run the command again."))]
    Busy,
}
