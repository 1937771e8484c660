//! Encodes entries as an Arrow IPC stream.

use streamcast_proto::{DiagnosticDisplayExt as _, Schema};
use streamcast_table::{ArrowStreamEncoder, ParquetCodecError, TableLayout};

use super::render;
use crate::batches::error::BatchApiError;
use crate::batches::limits::MAX_PAGE_BYTES;
use crate::batches::service::BatchApiStreamHandle;

/// Incremental encoder from row frames to an Arrow IPC stream.
#[derive(Debug)]
pub(crate) struct ArrowResponseEncoder {
    ipc: ArrowStreamEncoder,
    /// Offset of the next row to encode as Arrow. Earlier rows in the input are skipped.
    next_offset: i64,
}

impl ArrowResponseEncoder {
    /// Creates an encoder with the schema of `stream`'s Iceberg table.
    ///
    /// # Errors
    /// 503 if the schema has no Arrow equivalent, which cannot happen for a served durable stream.
    pub(crate) fn new(stream: &BatchApiStreamHandle) -> Result<Self, BatchApiError> {
        let layout = || TableLayout::new(stream.served.schema.as_ref().unwrap_or(&Schema::any_object()));
        let ipc = ArrowStreamEncoder::new(stream.layout.get_or_init(layout).as_ref().map_err(encoding_failed)?);
        ipc.map(|ipc| Self { ipc, next_offset: i64::MIN }).map_err(|error| encoding_failed(&error))
    }

    /// Encodes the not yet encoded rows in `frames` as Arrow IPC data, stopping at [`MAX_PAGE_BYTES`] of output.
    /// Returns the output, and true if rows remain and the same `frames` must be passed again.
    ///
    /// # Errors
    /// 503 if a row is corrupt.
    pub(crate) fn encode(&mut self, frames: &[Vec<u8>]) -> Result<(Vec<u8>, bool), BatchApiError> {
        let (mut pushed, mut is_partial) = (Ok(()), false);
        for page in frames {
            render::for_each_row(page, |offset, ts_us, row| {
                if pushed.is_err() || self.ipc.pending_bytes() >= MAX_PAGE_BYTES as u64 {
                    is_partial = true;
                } else if offset >= self.next_offset {
                    self.next_offset = offset + 1;
                    pushed = self.ipc.push(offset, ts_us, row);
                }
                !is_partial
            });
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
