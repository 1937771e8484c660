//! Admin operations on a stream handle.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use streamcast_columnar::{IngestOptions, TableLayout};
use streamcast_lake::LifecycleError;
use streamcast_proto::{RetentionUpdate, Schema};
use streamcast_streams::{
    AlterArgs, MigrateArgs, ServiceError, StreamRef, StreamService, check_ndjson_rows, lifecycle_error,
};
use streamcast_table::{BulkLoadFileReader, InputFile};

use super::error::StreamError;
use super::handle::BrokerServices;
use super::stream::StreamHandle;

/// Size at which the JSON rows of a file are validated or committed.
const CHUNK_BYTES: usize = 1 << 20;

/// Limits beyond which a stream's oldest rows expire. The default keeps all rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionLimits {
    /// Maximum age of a row.
    pub max_age: Option<Duration>,
    /// Maximum size of the stream's files, in bytes.
    pub max_bytes: Option<u64>,
}

/// The operations of the commands with the same names. They fail with [`StreamError::NotDurable`] on a live-only
/// stream. An operation that has begun continues if its future is dropped.
impl StreamHandle {
    /// Changes the schema, and the sort order unless `sort_by` is `None`. Returns whether anything changed.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the schema is invalid, narrows the type of a column, or lacks one that the key or
    /// the validator uses. It also fails if it drops a recently added column and changes something else.
    pub async fn migrate(&self, schema: serde_json::Value, sort_by: Option<Vec<String>>) -> Result<bool, StreamError> {
        let migrate = move |service: &Arc<StreamService>, stream: StreamRef<'_>| {
            let args = MigrateArgs { stream: stream.name.to_owned(), schema, sort_by, ..MigrateArgs::default() };
            service.migrate(&args, stream.stream_id)
        };
        Ok(self.run(migrate).await?.log.changed)
    }

    /// Replaces the validator, a CEL expression that every new row must satisfy. `None` removes it.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the expression is invalid or uses a column that the schema lacks.
    pub async fn set_validator(&self, expression: Option<&str>) -> Result<(), StreamError> {
        let args =
            AlterArgs { stream: self.name().to_owned(), key: None, validator: Some(expression.map(str::to_owned)) };
        self.run(move |service, stream| service.alter(&args, stream.stream_id)).await.map(drop)
    }

    /// Replaces both retention limits.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if a limit is zero or the stream has a history guard.
    pub async fn retain(&self, limits: RetentionLimits) -> Result<(), StreamError> {
        let max_age_us = Some(limits.max_age.map(|age| i64::try_from(age.as_micros()).unwrap_or(i64::MAX)));
        let update = RetentionUpdate { max_age_us, max_bytes: Some(limits.max_bytes) };
        self.run(move |service, stream| service.retain(stream, update, false)).await.map(drop)
    }

    /// Publishes all rows to the stream's table, and returns the table's end offset.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the table cannot be written.
    pub async fn flush(&self) -> Result<u64, StreamError> {
        let flushed = self.run(|service, stream| service.flush(stream, false)).await?;
        Ok(flushed.end_offset as u64)
    }

    /// Publishes all rows and makes the stream read-only. Returns its end offset.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the table cannot be written or the stream has a history guard.
    pub async fn retire(&self) -> Result<u64, StreamError> {
        let retired = self.run(|service, stream| service.retire(stream)).await?;
        Ok(retired.end_offset as u64)
    }

    /// Makes a retired stream writable again.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the stream is not retired.
    pub async fn revive(&self) -> Result<(), StreamError> {
        self.run(|service, stream| service.revive(stream)).await.map(drop)
    }

    /// Loads a CSV, NDJSON, Parquet or Arrow file, and returns its number of rows. The whole file is checked first.
    /// Its rows are then committed in chunks, which subscribers receive, and between which other rows may be stored.
    ///
    /// # Errors
    /// [`StreamError::PartialIngest`] if some rows were stored. After any other error none were.
    pub async fn ingest(&self, path: impl Into<PathBuf>, options: IngestOptions) -> Result<u64, StreamError> {
        let (name, stream_id, path) = (self.name().to_owned(), self.durable_id()?, path.into());
        let served = self.served().await?;
        if served.retired.is_some() {
            return Err(StreamError::Retired(name));
        }
        let schema = served.schema.clone().unwrap_or_else(Schema::any_object);
        self.link.run_blocking(move |services| ingest(services, (&name, &stream_id), &schema, &path, &options)).await
    }

    fn durable_id(&self) -> Result<String, StreamError> {
        self.opened.stream_id.clone().ok_or_else(|| StreamError::NotDurable(self.name().to_owned()))
    }

    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Arc<StreamService>, StreamRef<'_>) -> Result<T, ServiceError> + Send + 'static,
    ) -> Result<T, StreamError> {
        let stream_id = self.durable_id()?;
        let name = self.served().await?.name.clone();
        let run = move |services: &BrokerServices| {
            Ok(operation(&services.streams, StreamRef { name: &name, stream_id: Some(&stream_id) })?)
        };
        self.link.run_blocking(run).await
    }
}

fn ingest(
    services: &BrokerServices,
    (name, stream_id): (&str, &str),
    schema: &Schema,
    path: &Path,
    options: &IngestOptions,
) -> Result<u64, StreamError> {
    let details = services.streams.show(StreamRef { name, stream_id: Some(stream_id) })?;
    let options = &IngestOptions { max_row_bytes: details.max_row_bytes, ..options.clone() };
    let input = InputFile::open(path).map_err(lifecycle_error)?;
    let layout = TableLayout::new(schema).map_err(lifecycle_error)?;
    let max_rows = details.max_append_rows.unwrap_or(u32::MAX);
    // Passes the file to `visit` in chunks of newline-delimited JSON.
    let for_each_chunk = |visit: &mut dyn FnMut(Vec<u8>) -> Result<(), StreamError>| {
        for batch in BulkLoadFileReader::open(&input, options, &layout).map_err(lifecycle_error)? {
            let (mut chunks, mut chunk, mut rows) = (Vec::new(), Vec::new(), 0);
            let append = |row: &[u8]| {
                if rows >= max_rows || chunk.len() >= CHUNK_BYTES {
                    chunks.push(std::mem::take(&mut chunk));
                    rows = 0;
                }
                chunk.extend_from_slice(row);
                chunk.push(b'\n');
                rows += 1;
                Ok::<_, LifecycleError>(())
            };
            batch.map_err(lifecycle_error)?.for_each_json(&layout, append).map_err(lifecycle_error)?;
            chunks.into_iter().chain([chunk]).filter(|chunk| !chunk.is_empty()).try_for_each(&mut *visit)?;
        }
        Ok::<_, StreamError>(())
    };
    for_each_chunk(&mut |chunk| {
        let Some(validator) = &details.validator else { return Ok(()) };
        check_ndjson_rows(validator, &chunk, layout.schema()).map_err(|error| {
            let reason = error.details.as_ref().and_then(|details| details["failures"][0]["reason"].as_str());
            StreamError::Rejected(reason.unwrap_or(&error.message).to_owned())
        })
    })?;
    let mut rows = 0;
    let loaded = for_each_chunk(&mut |chunk| {
        rows += services.streams.append(name, stream_id, String::from_utf8_lossy(&chunk).into_owned())?.rows;
        Ok(())
    });
    match loaded {
        Err(error) if rows > 0 => Err(StreamError::PartialIngest { rows, source: Box::new(error) }),
        loaded => loaded.map(|()| rows),
    }
}
