//! Encodes entries as an Arrow IPC stream.

use std::sync::Arc;

use streamcast_journal::{RowPage, StoredRow};
use streamcast_proto::{DiagnosticDisplayExt as _, RowFieldIndex, Schema};
use streamcast_session::ServedStream;
use streamcast_table::{ArrowStreamEncoder, ParquetCodecError, TableLayout};

use super::page::PageOfRows;
use super::projection::ReadProjection;
use crate::batches::error::BatchApiError;
use crate::batches::limits::MAX_PAGE_BYTES;
use crate::batches::service::BatchApiStreamHandle;

/// Incremental encoder from rows to an Arrow IPC stream.
pub(crate) struct ArrowResponseEncoder {
    served: Arc<ServedStream>,
    ipc: ArrowStreamEncoder,
    /// Whether the rows have the columns of a projection instead of those of their log.
    is_projected: bool,
    /// Offset of the next row to encode as Arrow. Earlier rows in the input are skipped.
    next_offset: i64,
}

impl ArrowResponseEncoder {
    /// Creates an encoder with the schema of `stream`'s current Iceberg table, for a response that starts with `first`.
    /// With a `projection`, the rows must already be projected.
    ///
    /// # Errors
    /// 400 if the response would have rows from before a migration that do not fit that schema. 503 if the schema has
    /// no Arrow equivalent, which cannot happen for a served durable stream.
    pub(crate) fn new(
        stream: &BatchApiStreamHandle,
        first: &PageOfRows,
        projection: Option<&ReadProjection>,
    ) -> Result<Self, BatchApiError> {
        let start = first.iter().next().map(|row| row.offset).or(first.next);
        if let Some(fitting) = stream.served.first_offset_fitting
            && start.is_some_and(|start| start < fitting)
        {
            let message = format!(
                "entries below offset {fitting} may lack a required column of the current schema, so Arrow cannot \
                 hold them; read them as JSON or NDJSON"
            );
            let details = serde_json::json!({"earliest": stream.codec.cursor(fitting), "earliestOffset": fitting});
            return Err(BatchApiError::invalid(message).with_details(details));
        }
        let served = Arc::clone(&stream.served);
        let layout = || TableLayout::new(stream.served.schema.as_ref().unwrap_or(&Schema::any_object()));
        let projected = projection.and_then(|projection| projection.fields.schema()).map(TableLayout::new);
        let layout = projected.as_ref().unwrap_or_else(|| stream.layout.get_or_init(layout));
        let ipc = ArrowStreamEncoder::new(layout.as_ref().map_err(encoding_failed)?);
        ipc.map(|ipc| Self { served, ipc, is_projected: projection.is_some(), next_offset: i64::MIN })
            .map_err(|error| encoding_failed(&error))
    }

    /// Encodes the not yet encoded rows in `chunks` as Arrow IPC data, stopping at [`MAX_PAGE_BYTES`] of output.
    /// Returns the output, and true if rows remain and the same `chunks` must be passed again.
    ///
    /// # Errors
    /// 503 if a row is corrupt.
    pub(crate) fn encode(&mut self, chunks: &[RowPage]) -> Result<(Vec<u8>, bool), BatchApiError> {
        let (mut pushed, mut is_partial) = (Ok(()), false);
        let (mut index, mut projected) = (RowFieldIndex::new(), Vec::new());
        for StoredRow { offset, ts_us, json: row } in chunks.iter().flat_map(RowPage::iter) {
            if pushed.is_err() || self.ipc.pending_bytes() >= MAX_PAGE_BYTES as u64 {
                is_partial = true;
                break;
            } else if offset >= self.next_offset {
                self.next_offset = offset + 1;
                pushed = match (&self.served.schema, self.served.floor) {
                    // A row from before a migration has the columns of its own log.
                    (Some(schema), Some(floor)) if offset < floor && !self.is_projected => {
                        projected.clear();
                        index.project(schema, row, &mut projected);
                        self.ipc.push(offset, ts_us, &projected)
                    }
                    _ => self.ipc.push(offset, ts_us, row),
                };
            }
        }
        Ok((pushed.and_then(|()| self.ipc.flush_batch()).map_err(|error| encoding_failed(&error))?, is_partial))
    }

    /// Ends the IPC stream and returns its remaining bytes.
    ///
    /// # Errors
    /// 503 if the last record batch cannot be encoded.
    pub(crate) fn finish(self) -> Result<Vec<u8>, BatchApiError> {
        self.ipc.finish().map_err(|error| encoding_failed(&error))
    }
}

fn encoding_failed(error: &ParquetCodecError) -> BatchApiError {
    tracing::error!(error = %error.coded(), "cannot encode rows as Arrow record batches");
    BatchApiError::unavailable(error.coded().to_string())
}
