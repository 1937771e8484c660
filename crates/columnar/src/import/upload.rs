//! The Arrow IPC streams in which a bulk load sends its converted rows to a broker.

use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter;
use arrow::datatypes::Schema;
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;

use super::batches::{BulkLoadRowBatch, IngestChunkError, SourceBatches};
use super::message::check_framing;
use super::options::IngestOptions;
use super::validate::BatchValidator;
use crate::error::ColumnarError;
use crate::layout::TableLayout;
use crate::panic_guard::catch_decode_panic;

fn declared_columns(layout: &TableLayout) -> Schema {
    Schema::new(layout.arrow().fields()[1..layout.timestamp_index()].to_vec())
}

fn invalid_layout(error: ArrowError) -> ColumnarError {
    ColumnarError::InvalidLayout(error.to_string())
}

impl BulkLoadRowBatch {
    /// Returns `rows` rows from the index `start` on, without copying them.
    #[must_use]
    pub fn slice(&self, start: usize, rows: usize) -> Self {
        Self { columns: self.columns.iter().map(|column| column.slice(start, rows)).collect(), rows }
    }

    /// Returns the rows for which `is_kept` is true.
    ///
    /// # Errors
    /// If `is_kept` is longer than the batch.
    pub fn filter(&self, is_kept: Vec<bool>) -> Result<Self, ColumnarError> {
        let is_kept = BooleanArray::from(is_kept);
        let columns = self.columns.iter().map(|column| filter(column, &is_kept)).collect::<Result<_, _>>();
        Ok(Self { columns: columns.map_err(invalid_layout)?, rows: is_kept.true_count() })
    }

    /// Encodes the rows as IPC streams, each with its number of rows. Only a single row can exceed `max_bytes`.
    ///
    /// # Errors
    /// If the batch has another layout.
    pub fn to_ipc(&self, layout: &TableLayout, max_bytes: usize) -> Result<Vec<(usize, Vec<u8>)>, ColumnarError> {
        let encode = || {
            let batch = RecordBatch::try_new(Arc::new(declared_columns(layout)), self.columns.clone())?;
            let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref())?;
            writer.write(&batch)?;
            writer.into_inner()
        };
        let stream = encode().map_err(invalid_layout)?;
        if stream.len() <= max_bytes || self.rows < 2 {
            return Ok(vec![(self.rows, stream)]);
        }
        let step = self.rows.div_ceil(stream.len() / max_bytes + 1);
        let mut streams = Vec::new();
        for start in (0..self.rows).step_by(step) {
            streams.extend(self.slice(start, step.min(self.rows - start)).to_ipc(layout, max_bytes)?);
        }
        Ok(streams)
    }

    /// Decodes and validates an untrusted result of [`Self::to_ipc`].
    ///
    /// # Errors
    /// Unless `stream` is one uncompressed record batch of valid rows, with exactly the declared columns and their types.
    pub fn from_ipc(stream: &[u8], layout: &TableLayout) -> Result<Self, IngestChunkError> {
        let decode = || {
            check_framing(stream, stream.len(), 1)?;
            let mut reader = StreamReader::try_new(stream, None).map_err(|error| error.to_string())?;
            // These types take space for every value, so the rows cannot outgrow the stream.
            if *reader.schema().fields() != *declared_columns(layout).fields() {
                return Err("its columns are not those of the stream".to_owned());
            }
            let batch = reader.next().ok_or("it has no rows")?.map_err(|error| error.to_string())?;
            if batch.num_rows() / 8 > stream.len() { Err("it has too many rows".to_owned()) } else { Ok(batch) }
        };
        let batch = catch_decode_panic(decode).map_err(IngestChunkError::Unreadable)?;
        let batches = Box::new(std::iter::empty());
        let source = SourceBatches { schema: batch.schema(), batches, is_csv: false, delimiter: None };
        // The sender has judged epoch numbers by its own options.
        let validator = BatchValidator::new(layout, &source, &IngestOptions { any_epoch: true, ..Default::default() });
        validator.map_err(IngestChunkError::unreadable)?.validate(&batch)
    }
}
