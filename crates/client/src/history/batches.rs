//! Scans, and the results of queries.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamDecoder;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use streamcast_query::{QueryError, QueryOutput};

use super::error::HistoryError;
use super::snapshot::Snapshot;
use super::view_filter::quote_identifier;

/// A read of rows in offset order, created by [`Snapshot::scan`].
#[must_use]
#[derive(Debug)]
pub struct Scan {
    snapshot: Snapshot,
    columns: String,
    condition: String,
}

impl Scan {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self { snapshot, columns: "*".to_owned(), condition: "true".to_owned() }
    }

    /// Reads only these columns, which may include `litelink_offset` and `streamcast_ts`.
    pub fn columns(self, columns: &[&str]) -> Self {
        Self { columns: columns.iter().map(|name| quote_identifier(name)).collect::<Vec<_>>().join(", "), ..self }
    }

    /// Reads only the rows that satisfy an SQL condition, such as `price > 500`, and those of earlier calls. Files and
    /// row groups that cannot match are skipped.
    pub fn filter(self, condition: &str) -> Self {
        Self { condition: format!("{} AND ({condition}\n)", self.condition), ..self }
    }

    /// Starts the scan. A stream with `sort_by` columns must be sorted first, which spills to disk if necessary.
    ///
    /// # Errors
    /// As [`Snapshot::sql`].
    pub async fn execute(self) -> Result<RecordBatches, HistoryError> {
        let Self { snapshot, columns, condition } = self;
        let order = if snapshot.tables.stream.is_in_offset_order { "" } else { "ORDER BY litelink_offset" };
        snapshot.sql(&format!("SELECT {columns} FROM log WHERE {condition} {order}")).await
    }
}

/// The result of a query, as a [`Stream`] of Arrow record batches. Dropping it cancels the query.
///
/// An error is the last item, and means that the batches before it are not the complete result.
pub struct RecordBatches {
    schema: SchemaRef,
    /// `None` after the last chunk.
    output: Option<QueryOutput>,
    decoder: StreamDecoder,
    decoded: VecDeque<RecordBatch>,
}

impl RecordBatches {
    /// Decodes `output`, an Arrow IPC stream whose first chunk contains the schema.
    pub(super) async fn new(mut output: QueryOutput) -> Result<Self, HistoryError> {
        let (mut decoder, mut decoded) = (StreamDecoder::new(), VecDeque::new());
        let schema = loop {
            let chunk = output.try_next().await?;
            let chunk = chunk.ok_or_else(|| QueryError::Internal("the result has no schema".to_owned()))?;
            decode(&mut decoder, chunk.into(), &mut decoded)?;
            if let Some(schema) = decoder.schema() {
                break schema;
            }
        };
        Ok(Self { schema, output: Some(output), decoder, decoded })
    }

    /// Returns the result's columns, even if it has no rows.
    #[must_use]
    pub fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    /// Reads the remaining rows into one batch.
    ///
    /// # Errors
    /// As [`Snapshot::sql`].
    pub async fn read_all(self) -> Result<RecordBatch, HistoryError> {
        let schema = self.schema();
        let batches: Vec<RecordBatch> = self.try_collect().await?;
        Ok(concat_batches(&schema, &batches).map_err(|error| QueryError::ResourceLimit(error.to_string()))?)
    }
}

fn decode(decoder: &mut StreamDecoder, mut chunk: Buffer, out: &mut VecDeque<RecordBatch>) -> Result<(), QueryError> {
    let failed = |error: ArrowError| QueryError::Internal(error.to_string());
    while let Some(batch) = decoder.decode(&mut chunk).map_err(failed)? {
        out.push_back(batch);
    }
    Ok(())
}

impl Stream for RecordBatches {
    type Item = Result<RecordBatch, HistoryError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while this.decoded.is_empty()
            && let Some(output) = &mut this.output
        {
            let Some(chunk) = ready!(output.poll_next_unpin(cx)) else {
                this.output = None;
                break;
            };
            if let Err(error) = chunk.and_then(|chunk| decode(&mut this.decoder, chunk.into(), &mut this.decoded)) {
                this.output = None;
                this.decoded.clear();
                return Poll::Ready(Some(Err(error.into())));
            }
        }
        Poll::Ready(this.decoded.pop_front().map(Ok))
    }
}

impl fmt::Debug for RecordBatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordBatches").field("schema", &self.schema).finish_non_exhaustive()
    }
}
