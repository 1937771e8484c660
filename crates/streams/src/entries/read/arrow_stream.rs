//! Encodes entries as an Arrow IPC stream, and reads record batches for Arrow downloads.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamcast_columnar::{ArrowRowEncoder, ArrowRowFormat, ArrowStreamEncoder, ColumnarError};
use streamcast_journal::{PageEncodeError, PageEncoder, ReplayPage, ReplayPageRequest, RowPage, StoredRow};
use streamcast_proto::{DiagnosticDisplayExt as _, RowProjector};
use tokio::sync::oneshot;

use super::page::{PageOfRows, ReadRequest};
use super::projection::ReadProjection;
use crate::entries::error::RequestError;
use crate::entries::limits::MAX_PAGE_BYTES;
use crate::entries::service::{DurableStream, StreamService};

/// Maximum size of a record batch that is read for a download.
const BATCH_BYTES: usize = 1 << 20;

impl DurableStream {
    /// Returns the Arrow format of the stream's rows, or of a projection of them.
    ///
    /// # Errors
    /// `Invalid` if a table could not have these columns.
    pub(crate) fn arrow_format(&self, projection: Option<&ReadProjection>) -> Result<ArrowRowFormat, RequestError> {
        let refuse = |error: &ColumnarError| RequestError::invalid(error.to_string());
        match projection {
            Some(projection) => self.served.arrow_format(Some(&projection.fields)).map_err(|error| refuse(&error)),
            None => self.arrow.get_or_init(|| self.served.arrow_format(None)).as_ref().cloned().map_err(refuse),
        }
    }
}

/// Incremental encoder from pages to an Arrow IPC stream.
pub struct ArrowResponseEncoder {
    ipc: ArrowStreamEncoder,
    /// Offset of the next row to encode as Arrow. Earlier rows in the input are skipped.
    next_offset: i64,
}

impl ArrowResponseEncoder {
    /// Creates an encoder with the schema of `stream`'s current Iceberg table, for a response that starts with `first`.
    /// With a `projection`, the rows must already be projected.
    ///
    /// # Errors
    /// `Invalid` if the response would have rows from before a migration that do not fit that schema.
    pub fn new(
        stream: &DurableStream,
        first: &PageOfRows,
        projection: Option<&ReadProjection>,
    ) -> Result<Self, RequestError> {
        let start = first.iter().next().map(|row| row.offset).or(first.next);
        if let Some(fitting) = stream.served.first_offset_fitting
            && start.is_some_and(|start| start < fitting)
        {
            let message = format!(
                "entries below offset {fitting} may lack a required column of the current schema, so Arrow cannot \
                 hold them; read them as JSON or NDJSON"
            );
            let details = serde_json::json!({"earliest": stream.codec.cursor(fitting), "earliestOffset": fitting});
            return Err(RequestError::invalid(message).with_details(details));
        }
        let ipc = ArrowStreamEncoder::new(&stream.arrow_format(projection)?).map_err(encoding_failed)?;
        Ok(Self { ipc, next_offset: i64::MIN })
    }

    /// Returns the columns of the response.
    pub fn format(&mut self) -> ArrowRowFormat {
        self.ipc.rows().format().clone()
    }

    /// Encodes `batch` and the not yet encoded rows in `chunks` as Arrow IPC data, stopping at `MAX_PAGE_BYTES` of
    /// output. Returns the output, and true if rows remain and the same `chunks` must be passed again.
    ///
    /// # Errors
    /// `Unavailable` if a row is corrupt.
    pub fn encode(&mut self, chunks: &[RowPage], batch: Option<&RecordBatch>) -> Result<(Vec<u8>, bool), RequestError> {
        batch.map_or(Ok(()), |batch| self.ipc.write(batch)).map_err(encoding_failed)?;
        let (rows, mut is_partial) = (self.ipc.rows(), false);
        for StoredRow { offset, ts_us, json } in chunks.iter().flat_map(RowPage::iter) {
            if rows.bytes() >= MAX_PAGE_BYTES {
                is_partial = true;
                break;
            } else if offset >= self.next_offset {
                self.next_offset = offset + 1;
                rows.push(offset, ts_us, json);
            }
        }
        Ok((self.ipc.flush_batch().map_err(encoding_failed)?, is_partial))
    }

    /// Ends the IPC stream and returns its remaining bytes.
    ///
    /// # Errors
    /// `Unavailable` if the last record batch cannot be encoded.
    pub fn finish(self) -> Result<Vec<u8>, RequestError> {
        self.ipc.finish().map_err(encoding_failed)
    }
}

fn encoding_failed(error: ColumnarError) -> RequestError {
    tracing::error!(error = %error.coded(), "cannot encode rows as Arrow record batches");
    RequestError::unavailable(error.coded().to_string())
}

/// Builds one record batch on a reader thread. Its page is the batch, if there are rows, and its size in bytes.
struct RecordBatchEncoder {
    rows: ArrowRowEncoder,
    projection: Option<Arc<ReadProjection>>,
    projector: RowProjector,
}

impl PageEncoder for RecordBatchEncoder {
    type Page = (Option<RecordBatch>, usize);

    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        let json = self.projector.project(self.projection.as_ref().map(|projection| &projection.fields), row.json);
        let fits = self.rows.bytes() + json.len() <= max_bytes;
        if fits {
            self.rows.push(row.offset, row.ts_us, json);
        }
        fits
    }

    fn accepts_batches(&self) -> bool {
        self.rows.format().accepts_batches()
    }

    fn push_batch(&mut self, batch: &RecordBatch, max_bytes: usize) -> usize {
        self.rows.push_batch(batch, max_bytes)
    }

    fn bytes(&self) -> usize {
        self.rows.bytes()
    }

    fn finish(&mut self) -> Result<Self::Page, PageEncodeError> {
        let bytes = self.rows.bytes();
        Ok((self.rows.take_batch()?, bytes))
    }
}

impl StreamService {
    /// Continues an unfiltered download at the offset `from` with one record batch. Rows in Parquet files do not pass
    /// through JSON. Returns `None` if the rows cannot be read; [`StreamService::read_until`] then finds the
    /// reason.
    ///
    /// # Errors
    /// `Busy` if the memory budget is exhausted, `Gone` or `Unavailable` if the stream is no longer served.
    pub(super) async fn read_batch(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        (from, until): (i64, i64),
        format: &ArrowRowFormat,
    ) -> Result<Option<PageOfRows>, RequestError> {
        let (reservation, request_guard) = (self.response_budget.begin(request.account.as_ref()), Arc::new(()));
        let (reply, response) = oneshot::channel();
        let (rows, projection) = (ArrowRowEncoder::new(format), request.projection.clone());
        self.readers.page(ReplayPageRequest {
            stream: stream.journal_id,
            from,
            until,
            max_bytes: reservation.available_bytes().min(BATCH_BYTES),
            budget: None,
            filter: None,
            requester: Some(Arc::downgrade(&request_guard)),
            encoder: RecordBatchEncoder { rows, projection, projector: RowProjector::default() },
            // The HTTP request may have been cancelled, so ignore a closed reply channel.
            reply: Box::new(move |page| drop(reply.send(page))),
        });
        let Ok(ReplayPage::Rows { data: (batch, bytes), rows, next, .. }) = response.await else { return Ok(None) };
        // The erasures of a stream that was deleted meanwhile are no longer applied.
        self.check_served(stream)?;
        let (rows, reservation) = (rows as usize, reservation.finish(bytes).await?);
        Ok(Some(PageOfRows { batch, rows, next: Some(next), head: Some(until), reservation, ..PageOfRows::default() }))
    }
}
