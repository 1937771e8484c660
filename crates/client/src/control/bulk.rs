//! Inserts any number of rows exactly once, as a sequence of batches with idempotency keys.

use std::ops::Range;
use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use super::typed::{ApiError, Inserted, random_key, stream_path};
use crate::backoff::RetryBackoff;
use crate::client::Client;

/// The size as JSON and the number of rows that a batch should have, well within the broker's limits.
const BATCH_BYTES: usize = 3 << 20;
const BATCH_ROWS: usize = 50_000;

/// Time for which one batch is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Appends rows to a durable stream in order, each exactly once. It is created by [`Client::bulk_insert`].
///
/// Each batch is atomic, but the whole is not: after an error, the first [`BulkInsert::rows`] rows are stored. If the
/// broker was unreachable, so may be the batch after them. Repeating the same calls with the same key completes the work.
#[derive(Debug)]
pub struct BulkInsert {
    client: Client,
    stream: String,
    key: String,
    rows: u64,
}

impl Client {
    /// Starts inserting into `stream`. The broker remembers a `key` as long as its other idempotency keys.
    #[must_use]
    pub fn bulk_insert(&self, stream: &str, key: Option<&str>) -> BulkInsert {
        let key = key.map_or_else(random_key, str::to_owned);
        BulkInsert { client: self.clone(), stream: stream.to_owned(), key, rows: 0 }
    }
}

impl BulkInsert {
    /// Returns the number of rows that the broker has acknowledged.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Inserts rows, each of which is the text of a JSON object.
    ///
    /// # Errors
    /// See [`ApiError`]. The indexes in a rejection count from [`BulkInsert::rows`].
    pub async fn push_json(&mut self, rows: &[String]) -> Result<(), ApiError> {
        let bytes = rows.iter().map(|row| row.len() + 1).sum();
        self.push("application/json", (rows.len(), bytes), |range, key| {
            let entries = rows[range].join(",");
            Ok(format!(r#"{{"idempotencyKey":{},"returnEntryIds":false,"entries":[{entries}]}}"#, json!(key)).into())
        })
        .await
    }

    /// Inserts the rows of a record batch, whose columns the broker converts as it does for `ingest`.
    ///
    /// # Errors
    /// As [`BulkInsert::push_json`].
    #[cfg(feature = "arrow")]
    pub async fn push_batch(&mut self, batch: &arrow::array::RecordBatch) -> Result<(), ApiError> {
        let failed = |error| ApiError::from(crate::subscribe::arrow::invalid(error));
        let batch = ipc::without_shared_buffers(batch).map_err(failed)?;
        let size = (batch.num_rows(), ipc::estimated_json_bytes(&batch));
        let encode =
            |range: Range<usize>, key| ipc::encode(&batch.slice(range.start, range.len()), key).map_err(failed);
        self.push("application/vnd.apache.arrow.stream", size, encode).await
    }

    /// Sends `count` rows of about `bytes` as JSON. `encode` returns the body for a range of them and its key.
    async fn push(
        &mut self,
        media_type: &str,
        (count, bytes): (usize, usize),
        encode: impl Fn(Range<usize>, String) -> Result<Vec<u8>, ApiError>,
    ) -> Result<(), ApiError> {
        let mut batch_rows = (count / bytes.div_ceil(BATCH_BYTES).max(1) + 1).min(BATCH_ROWS);
        let (mut start, path) = (0, stream_path(&self.stream, "/entries"));
        while start < count {
            let end = count.min(start + batch_rows);
            let body = encode(start..end, format!("{}/{}", self.key, self.rows))?;
            let (length, body) = (body.len(), Some((media_type, body.into())));
            let send = || self.client.http().call_with::<Inserted>(Method::POST, &path, body.clone(), 0);
            let is_divisible = end - start > 1;
            // The broker closes the connection on a body that is too large, which may hide its answer.
            if is_divisible && length > 2 * BATCH_BYTES {
                batch_rows = (end - start) / 2;
                continue;
            }
            match RetryBackoff::new(Some(RETRY_TIMEOUT)).retry(send).await {
                Ok(_) => (self.rows, start) = (self.rows + (end - start) as u64, end),
                Err(error) if is_divisible && is_too_large(&error) => batch_rows = (end - start) / 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_too_large(error: &ApiError) -> bool {
    matches!(error, ApiError::Broker { status, message, .. } if *status == 413 || message.contains("publish fewer rows"))
}

#[cfg(feature = "arrow")]
mod ipc {
    use std::sync::Arc;

    use arrow::array::{Array as _, RecordBatch};
    use arrow::compute::cast;
    use arrow::datatypes::{DataType, Field, FieldRef, Schema};
    use arrow::error::ArrowError;
    use arrow::ipc::writer::StreamWriter;

    /// Returns the field with a type whose slices are encoded without the data of other rows.
    fn plain_field(field: &FieldRef) -> FieldRef {
        Arc::new(Field::clone(field).with_data_type(plain_type(field.data_type())))
    }

    fn plain_type(data_type: &DataType) -> DataType {
        match data_type {
            DataType::Utf8View => DataType::LargeUtf8,
            DataType::BinaryView => DataType::LargeBinary,
            DataType::Dictionary(_, values) => plain_type(values),
            DataType::List(item) => DataType::List(plain_field(item)),
            DataType::LargeList(item) => DataType::LargeList(plain_field(item)),
            DataType::FixedSizeList(item, size) => DataType::FixedSizeList(plain_field(item), *size),
            DataType::Struct(fields) => DataType::Struct(fields.iter().map(plain_field).collect()),
            other => other.clone(),
        }
    }

    pub(super) fn without_shared_buffers(batch: &RecordBatch) -> Result<RecordBatch, ArrowError> {
        let fields: Vec<_> = batch.schema_ref().fields().iter().map(plain_field).collect();
        let columns = batch.columns().iter().zip(&fields).map(|(column, field)| cast(column, field.data_type()));
        let columns = columns.collect::<Result<_, _>>()?;
        RecordBatch::try_new(
            Arc::new(Schema::new_with_metadata(fields, batch.schema_ref().metadata().clone())),
            columns,
        )
    }

    pub(super) fn estimated_json_bytes(batch: &RecordBatch) -> usize {
        let names: usize = batch.schema_ref().fields().iter().map(|field| field.name().len() + 4).sum();
        let values = batch.columns().iter().map(|column| column.to_data().get_slice_memory_size().unwrap_or(0));
        names * batch.num_rows() + 2 * values.sum::<usize>()
    }

    /// Encodes an IPC stream that carries the idempotency `key`.
    pub(super) fn encode(batch: &RecordBatch, key: String) -> Result<Vec<u8>, ArrowError> {
        let mut schema = Schema::clone(batch.schema_ref());
        schema.metadata.insert("streamcast.key".to_owned(), key);
        let mut writer = StreamWriter::try_new(Vec::new(), &schema)?;
        writer.write(batch)?;
        writer.into_inner()
    }
}
