//! Record batches before and after their conversion to a stream's columns.

use arrow::array::{ArrayRef, AsArray as _, RecordBatch};
use arrow::datatypes::SchemaRef;

use crate::error::ColumnarError;
use crate::json::printer::ColumnJsonPrinter;
use crate::layout::TableLayout;

/// A batch of validated rows from an input file, without offsets and timestamps.
#[derive(Debug, Clone)]
pub struct BulkLoadRowBatch {
    /// One array per declared column, in schema order.
    pub columns: Vec<ArrayRef>,
    /// Number of rows, which is the length of every column array.
    pub rows: usize,
}

impl BulkLoadRowBatch {
    /// Passes each row to `visit` as canonical JSON, without a newline. `layout` is the one the batch was read with.
    ///
    /// # Errors
    /// The first error of `visit`, or [`ColumnarError::InvalidLayout`] if the batch has another layout.
    pub fn for_each_json<E: From<ColumnarError>>(
        &self,
        layout: &TableLayout,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let columns = layout.schema().columns();
        let printers = columns.iter().zip(&self.columns).map(|(it, array)| ColumnJsonPrinter::for_column(it, array));
        let printers = printers.collect::<Result<Vec<_>, _>>().map_err(ColumnarError::InvalidLayout)?;
        let documents = self.columns.first().filter(|_| layout.schema().is_any_object());
        if let Some(documents) = documents.and_then(|array| array.as_string_opt::<i32>()) {
            return (0..self.rows).try_for_each(|row| visit(documents.value(row).as_bytes()));
        }
        let mut line = Vec::new();
        (0..self.rows).try_for_each(|row| {
            line.clear();
            for (column, printer) in columns.iter().zip(&printers) {
                line.extend_from_slice(column.key_prefix());
                printer.push(row, &mut line);
            }
            line.push(b'}');
            visit(&line)
        })
    }
}

/// An error of a format reader, before the file path and absolute row number are attached.
pub enum IngestChunkError {
    /// Error: the bulk load's input file is corrupt.
    Unreadable(String),
    /// Error: a row of the bulk load's input is invalid. Holds its zero-based index within the rows just read, and the
    /// reason.
    InvalidRow(u64, String),
}

impl IngestChunkError {
    /// The input is corrupt, as `error` describes.
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Unreadable(error.to_string())
    }

    /// Adds `rows` to the index of an invalid row.
    pub fn after_rows(self, rows: u64) -> Self {
        match self {
            Self::InvalidRow(row, reason) => Self::InvalidRow(rows + row, reason),
            other => other,
        }
    }
}

/// The record batches of a tabular file, in the file's own types. Each is bounded in size and not empty.
pub struct SourceBatches {
    /// The columns of the file.
    pub schema: SchemaRef,
    /// The rows, in order.
    pub batches: Box<dyn Iterator<Item = Result<RecordBatch, IngestChunkError>> + Send>,
    /// Whether the columns are CSV cells rather than typed values.
    pub is_csv: bool,
    /// The character between the cells, if there are several. See [`Spelling::new`](crate::Spelling::new).
    pub delimiter: Option<u8>,
}
