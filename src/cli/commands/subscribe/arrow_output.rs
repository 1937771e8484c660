//! `subscribe --format arrow`: encodes the received rows as one Arrow IPC stream.
//!
//! The subscription itself uses JSON, so that resuming, HTTP catch-up and `--limit` work row by row. The columns are
//! those that the broker sends for `format=arrow`.

use streamcast_client::{GreetingFrame, RowFrame};
use streamcast_columnar::{ArrowRowFormat, ArrowStreamEncoder, ColumnarError};
use streamcast_proto::{Schema, SchemaError};

/// Reason that rows cannot be written as Arrow.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(super) enum ArrowOutputError {
    /// Error: the stream was migrated while `subscribe --format arrow` ran.
    #[error("the stream's columns changed, but an Arrow stream has one schema")]
    #[diagnostic(
        code(arrow_columns_changed),
        help("Subscribe again. With --cursor, the new run continues at the next row.")
    )]
    ColumnsChanged,
    /// Error: the schema in the broker's greeting is invalid.
    #[error("cannot write Arrow: {0}")]
    #[diagnostic(code(arrow_output))]
    Schema(#[from] SchemaError),
    /// Error: the columns have no Arrow equivalent, or a row from before a migration does not fit them.
    #[error("cannot write Arrow: {0}")]
    #[diagnostic(code(arrow_output))]
    Encode(#[from] ColumnarError),
}

/// Encoder of the IPC stream, which starts with the first greeting.
#[derive(Debug, Default)]
pub(super) struct ArrowOutput {
    encoder: Option<ArrowStreamEncoder>,
}

impl ArrowOutput {
    /// Takes the columns from the first greeting, and checks that later ones have the same.
    pub(super) fn set_columns(&mut self, greeting: &GreetingFrame) -> Result<(), ArrowOutputError> {
        let schema = greeting.schema.as_ref().map(Schema::compile_types).transpose()?;
        // The greeting does not say where the current log starts, so any row may have the columns of an earlier one.
        let format = ArrowRowFormat::new(schema.as_ref(), None)?.with_floor(Some(i64::MAX));
        let format = if greeting.durable { format } else { format.without_offsets() };
        match self.encoder.as_mut().map(|encoder| encoder.rows().format().schema() == format.schema()) {
            Some(true) => {}
            Some(false) => return Err(ArrowOutputError::ColumnsChanged),
            None => self.encoder = Some(ArrowStreamEncoder::new(&format)?),
        }
        Ok(())
    }

    /// Adds a row to the next record batch. Returns the size of that batch in bytes.
    pub(super) fn push(&mut self, row: &RowFrame) -> usize {
        let Some(rows) = self.encoder.as_mut().map(ArrowStreamEncoder::rows) else { return 0 };
        rows.push(row.offset.unwrap_or(0).cast_signed(), row.ts.unwrap_or(0), row.json().as_bytes());
        rows.bytes()
    }

    /// Encodes the added rows, and returns all bytes not yet returned.
    pub(super) fn flush(&mut self) -> Result<Vec<u8>, ArrowOutputError> {
        Ok(self.encoder.as_mut().map(ArrowStreamEncoder::flush_batch).transpose()?.unwrap_or_default())
    }

    /// Returns the end-of-stream marker, if the stream has started. All rows must have been flushed.
    pub(super) fn finish(self) -> Option<Vec<u8>> {
        self.encoder?.finish().ok()
    }
}
