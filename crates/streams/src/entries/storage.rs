//! The files and tables of a stream, as far as requests for entries need them. These methods block on I/O.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use miette::Diagnostic;
use streamcast_lake::{MaintenanceError, StreamLogs};
use streamcast_proto::{CompiledFilter, DiagnosticDisplayExt as _};
use streamcast_session::ServedStream;

use super::error::RequestError;
use super::log_tables::LogTableMetadata;
use super::write::retention::RetentionStatus;
use crate::StreamManager;

impl StreamManager {
    /// Returns up to `limit` offsets of rows that match `filter` and are out of reach of replays, because they are in
    /// an earlier log or only in the Iceberg table.
    pub(super) fn find_in_tables(
        &self,
        stream: u32,
        filter: Arc<CompiledFilter>,
        limit: usize,
    ) -> Result<Vec<i64>, RequestError> {
        self.lake().find_unreplayable(stream, filter, limit).map_err(|error| match error {
            MaintenanceError::StreamNotRegistered(_) => RequestError::not_served(),
            error => storage_failed(&error),
        })
    }

    /// Returns a future that resolves once all rows below offset `end` are in the stream's Iceberg table, or `None` if
    /// this broker is not publishing the stream. It fails if they are not by `until`.
    pub(super) fn wait_published(
        &self,
        stream: u32,
        end: i64,
        until: Instant,
    ) -> Option<BoxFuture<'static, Result<(), RequestError>>> {
        let published = self.lake().wait_until_published(stream, end, until)?;
        let published = published.map_err(|error| {
            RequestError::unavailable(format!(
                "the entries are committed but not yet published to the table; retry with the same idempotency key: {}",
                error.coded()
            ))
        });
        Some(published.boxed())
    }

    /// The offset of the latest erasure that is purged from all files and the replication log, as are all earlier ones.
    pub(super) fn purged_through(&self, stream: u32) -> Option<i64> {
        let in_files = self.lake().purged_through(stream);
        self.replication.as_ref().map_or(in_files, |log| in_files.min(log.trimmed_through(stream)))
    }

    pub(super) fn retention(&self, stream: &ServedStream) -> Result<RetentionStatus, RequestError> {
        let metadata_store = self.lake().storage().metadata_store(&stream.name);
        let current = self.lake().block_on(metadata_store.current()).map_err(|error| storage_failed(&error))?;
        let missing = || RequestError::unavailable(format!("the metadata of stream {:?} is missing", stream.name));
        let metadata = current.ok_or_else(missing)?.metadata;
        let first = metadata.sealed_logs.first().map_or(metadata.live_log.start_offset, |log| log.start_offset);
        Ok(RetentionStatus {
            max_age_us: metadata.retention.max_age_us,
            max_bytes: metadata.retention.max_bytes,
            first_offset: first,
            pending: metadata.pending.map(|pending| (pending.floor, pending.at)),
        })
    }

    /// The numbers of a stream's logs, ascending; the first log ever has number 1.
    pub(super) fn stream_logs(&self, stream: u32, name: &str) -> Result<StreamLogs, RequestError> {
        self.lake().stream_logs(stream, name).map_err(|error| storage_failed(&error))
    }

    pub(super) fn log_table(
        &self,
        stream: u32,
        name: &str,
        number: Option<u64>,
    ) -> Result<Option<LogTableMetadata>, RequestError> {
        let table = match number {
            Some(number) => self.lake().log_table_metadata(stream, name, number),
            None => self.lake().stream_table_metadata(stream, name),
        };
        let table = table.map_err(|error| match error {
            MaintenanceError::ConversionPending { .. } => RequestError::unavailable(error.coded().to_string()),
            _ => storage_failed(&error),
        })?;
        Ok(table.map(|(location, json)| LogTableMetadata { location, json }))
    }
}

fn storage_failed(error: &dyn Diagnostic) -> RequestError {
    tracing::error!(error = %error.coded(), help = error.help_text(), "cannot access a stream's metadata or files");
    RequestError::unavailable(error.coded().to_string())
}
