//! The interface through which the batch API manages the broker's streams.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use serde_json::Value;
use streamcast_journal::DeletedStream;
use streamcast_proto::CompiledFilter;
use streamcast_session::{ServedStream, ServedStreamsSnapshot};

use super::error::BatchApiError;
use super::log_tables::LogTableMetadata;
use super::write::retention::{RetentionLimitsChange, RetentionStatus};

/// Validator that is stored together with a new stream.
pub struct NewStreamValidator {
    /// Source of the CEL expression that inserted rows must satisfy. It has already been compiled successfully.
    pub source: String,
    /// Callback that receives the new stream's numeric journal id. It runs once the stream and its row validator (as
    /// version 1) are durable, before clients can see the stream.
    pub on_recorded: Box<dyn FnOnce(u32) + Send>,
}

/// Operations on the broker's streams that the batch API needs. Implemented by the broker.
pub trait BrokerStreamManager: Send + Sync {
    /// Returns true if local clients may create and delete streams without credentials, which is the case when the
    /// broker has no access policy and is reachable only from this host.
    fn allows_local_admin(&self) -> bool;

    /// Returns a snapshot of the streams being served.
    fn catalog(&self) -> Arc<ServedStreamsSnapshot>;

    /// Creates a stream and serves it, with its validator in force from the first insert. Without a schema the stream
    /// accepts any JSON object. Blocks on disk I/O.
    ///
    /// # Errors
    /// 409 if the name is taken, 422 for an invalid schema. After a 503 the stream may exist as a failed stream, whose
    /// creation a repeated request completes.
    fn create(
        &self,
        name: &str,
        schema: Option<&Value>,
        key: Option<Vec<String>>,
        validator: Option<NewStreamValidator>,
    ) -> Result<Arc<ServedStream>, BatchApiError>;

    /// Replaces a stream's key columns. If they differ, the stream is restarted, and its clients must reconnect.
    ///
    /// # Errors
    /// 400 for an invalid key, 409 if the configuration or the control API declares the key, 503 on an I/O error.
    fn set_key(&self, stream: &ServedStream, columns: &[String]) -> Result<(), BatchApiError>;

    /// Deletes a stream and calls `on_recorded` as soon as the deletion is durable. Then waits for running work on the
    /// stream's files and frees its name.
    ///
    /// # Errors
    /// 404 if the stream is already deleted, 503 if it is not being served, 409 if the batch API does not own it.
    fn delete(
        &self,
        stream: &ServedStream,
        recorded: Box<dyn FnOnce(&DeletedStream) + Send>,
    ) -> Result<DeletedStream, BatchApiError>;

    /// Checks that the configuration has no history guard for the stream.
    ///
    /// # Errors
    /// 409 `history_is_guarded`.
    fn check_unguarded(&self, name: &str) -> Result<(), BatchApiError>;

    /// Returns the names of the streams that should be served but cannot be opened.
    fn failed_names(&self) -> Vec<String>;

    /// Returns the reason why the stream `name` cannot be opened, if it has failed.
    fn failure_reason(&self, name: &str) -> Option<String>;

    /// Returns up to `limit` offsets of rows that match `filter` and are out of reach of replays, because they are in
    /// an earlier log or only in the Iceberg table. Blocks on the disk and the object store.
    ///
    /// # Errors
    /// 503 if the rows cannot be read.
    fn find_in_tables(&self, stream: u32, filter: Arc<CompiledFilter>, limit: usize)
    -> Result<Vec<i64>, BatchApiError>;

    /// Returns a future that resolves once all rows below offset `end` are in the stream's Iceberg table, or `None` if
    /// this broker is not publishing the stream.
    ///
    /// # Errors
    /// The future fails with 503 if the rows are not published by `deadline`. They stay in the log.
    fn wait_published(
        &self,
        stream: u32,
        end: i64,
        deadline: Instant,
    ) -> Option<BoxFuture<'static, Result<(), BatchApiError>>>;

    /// Asks maintenance to purge erased rows from the stream's Parquet files and Iceberg table.
    fn request_purge(&self, stream: u32);

    /// Returns how far erased rows have been purged from the stream's Parquet files: the offset of the latest erasure
    /// that is complete along with all earlier ones.
    fn purged_through(&self, stream: u32) -> Option<i64>;

    /// Whether the replication log, if there is one, no longer holds rows of the deleted stream with this UUID.
    fn is_trimmed_from_log(&self, _stream_id: &str) -> bool {
        true
    }

    /// Reads the retention settings of a durable stream. Blocks on I/O.
    ///
    /// # Errors
    /// 503 if the stream metadata cannot be read.
    fn retention(&self, stream: &ServedStream) -> Result<RetentionStatus, BatchApiError>;

    /// Returns the numbers of a durable stream's logs, ascending; the first log ever has number 1. Blocks on the disk.
    ///
    /// # Errors
    /// 503 if the stream metadata cannot be read.
    fn log_numbers(&self, stream: u32, name: &str) -> Result<Vec<u64>, BatchApiError>;

    /// Reads the Iceberg metadata of the log `number`, or returns `None` if there is no such log. Blocks on I/O.
    ///
    /// # Errors
    /// 503 if the table cannot be read.
    fn log_table(&self, stream: u32, name: &str, number: u64) -> Result<Option<LogTableMetadata>, BatchApiError>;

    /// Changes a stream's retention limits. Blocks on I/O.
    ///
    /// # Errors
    /// 409 if the stream has a history guard, 503 if the stream metadata cannot be written.
    fn retain(&self, stream: &ServedStream, change: RetentionLimitsChange) -> Result<(), BatchApiError>;

    /// Removes everything that a deleted stream has stored outside the journal. Blocks on I/O.
    ///
    /// # Errors
    /// Fails on an I/O error; the call can be retried.
    fn remove_storage(&self, deleted: &DeletedStream) -> Result<(), BatchApiError>;
}
