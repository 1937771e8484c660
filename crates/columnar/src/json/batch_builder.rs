//! Builds Arrow record batches from canonical JSON rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};

use super::column_builder::{ColumnBuilder, take_keeping_capacity};
use super::scanner::{JsonCursor, JsonScanError};
use crate::error::ColumnarError;
use crate::layout::TableLayout;

/// Accumulates canonical JSON rows with their offsets and timestamps into a [`RecordBatch`].
#[derive(Debug)]
pub struct RecordBatchBuilder {
    layout: TableLayout,
    key_prefixes: Vec<Box<[u8]>>,
    builders: Vec<ColumnBuilder>,
    offsets: Vec<i64>,
    timestamps_us: Vec<i64>,
    /// Fixed Arrow size of a row in bits: offset, column slots and timestamp.
    fixed_bits: u64,
    bytes: u64,
    /// Whether the stream is schemaless, so that each row's JSON text is stored in a single string column.
    is_any_object: bool,
}

/// Bits that the offset column adds to a row's size estimate.
const OFFSET_BITS: u64 = 64;
/// Bits that the timestamp column adds to a row's size estimate, including a validity bit.
const TIMESTAMP_BITS: u64 = 65;

impl RecordBatchBuilder {
    /// Creates an empty builder for rows of `layout`.
    #[must_use]
    pub fn new(layout: TableLayout) -> Self {
        let columns = layout.schema().columns();
        let slots = layout.schema().slot_bits();
        Self {
            key_prefixes: columns.iter().map(|column| column.key_prefix().into()).collect(),
            builders: columns.iter().map(ColumnBuilder::for_column).collect(),
            offsets: Vec::new(),
            timestamps_us: Vec::new(),
            fixed_bits: OFFSET_BITS + slots + TIMESTAMP_BITS,
            bytes: 0,
            is_any_object: layout.schema().is_any_object(),
            layout,
        }
    }

    /// Parses and appends one row.
    ///
    /// # Errors
    /// [`ColumnarError::CorruptRow`] if `line` is not canonical JSON. The builder must then be discarded.
    #[inline]
    pub fn push(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> Result<(), ColumnarError> {
        let mut bits = self.fixed_bits;
        let corrupt =
            |at: usize, reason: &str| ColumnarError::CorruptRow { offset, reason: format!("{reason} at byte {at}") };
        if let Err(error) = simdutf8::compat::from_utf8(line) {
            return Err(corrupt(error.valid_up_to(), "invalid UTF-8"));
        }
        self.parse_row(line, &mut bits).map_err(|scan_error| corrupt(scan_error.position, scan_error.reason))?;
        self.offsets.push(offset);
        self.timestamps_us.push(ts_us);
        self.bytes += bits.div_ceil(8);
        Ok(())
    }

    #[inline]
    fn parse_row(&mut self, line: &[u8], bits: &mut u64) -> Result<(), JsonScanError> {
        if self.is_any_object {
            return self.builders[0].push_text(line, bits);
        }
        let mut cursor = JsonCursor::new(line);
        for (key_prefix, builder) in self.key_prefixes.iter().zip(&mut self.builders) {
            cursor.expect_bytes(key_prefix, "expected the next column")?;
            builder.parse_value(&mut cursor, bits)?;
        }
        cursor.expect_bytes(b"}", "expected the end of the row")?;
        cursor.expect_end()
    }

    /// Returns the number of buffered rows.
    pub fn len(&self) -> usize {
        self.offsets.len()
    }

    /// Returns whether no row is buffered.
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns the estimated Arrow size of the buffered rows in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the buffered rows as a batch and resets the builder.
    ///
    /// # Errors
    /// [`ColumnarError::CorruptRow`] if Arrow rejects the arrays.
    pub fn finish(&mut self) -> Result<RecordBatch, ColumnarError> {
        let first = self.offsets.first().copied().unwrap_or_default();
        let corrupt =
            |error: arrow::error::ArrowError| ColumnarError::CorruptRow { offset: first, reason: error.to_string() };
        let schema = self.layout.arrow();
        let mut columns: Vec<ArrayRef> = Vec::with_capacity(schema.fields().len());
        columns.push(Arc::new(Int64Array::from(take_keeping_capacity(&mut self.offsets))));
        for (builder, field) in self.builders.iter_mut().zip(&schema.fields()[1..]) {
            columns.push(builder.finish(field).map_err(corrupt)?);
        }
        columns.push(Arc::new(Int64Array::from(take_keeping_capacity(&mut self.timestamps_us))));
        self.bytes = 0;
        RecordBatch::try_new(schema.clone(), columns).map_err(corrupt)
    }
}
