//! Turns record batches into the bytes of an [`OutputFormat`].

use std::sync::Arc;

use arrow::array::{Array, AsArray as _, RecordBatch, RecordBatchOptions, make_array};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Decimal128Type, Decimal256Type, Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;
use parquet::arrow::ArrowWriter;
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::properties::WriterProperties;

use super::format::OutputFormat;
use super::text::{self, CsvWriter, TablePrinter};
use super::types::result_schema;
use crate::error::QueryError;
use crate::sandbox::expanded_bytes;

/// Maximum size of the rows that are encoded at once, unless it is a single row.
const MAX_SLICE_BYTES: usize = 1 << 20;

/// A Parquet row group ends when its encoders hold this much memory.
const ROW_GROUP_BYTES: usize = 16 << 20;

/// Splits a batch into slices of bounded size. Rows can share their strings, so a batch may be far larger once encoded.
pub(crate) fn split_batch(batch: RecordBatch) -> impl Iterator<Item = RecordBatch> {
    let mut pending = vec![batch];
    std::iter::from_fn(move || {
        let mut batch = pending.pop()?;
        while batch.num_rows() > 1
            && batch.columns().iter().map(|column| expanded_bytes(column)).sum::<usize>() > MAX_SLICE_BYTES
        {
            let half = batch.num_rows() / 2;
            pending.push(batch.slice(half, batch.num_rows() - half));
            batch = batch.slice(0, half);
        }
        Some(batch)
    })
}

enum FormatWriter {
    Json,
    Ndjson,
    Csv(CsvWriter),
    Table(TablePrinter),
    Arrow(Box<StreamWriter<Vec<u8>>>),
    Parquet(Box<ArrowWriter<Vec<u8>>>),
}

/// Encodes one result incrementally.
pub(crate) struct ResultEncoder {
    schema: SchemaRef,
    writer: FormatWriter,
    /// Bytes that precede the first row.
    header: Vec<u8>,
    rows: usize,
}

impl ResultEncoder {
    pub(crate) fn new(format: OutputFormat, schema: &Schema) -> Result<Self, QueryError> {
        let schema = Arc::new(result_schema(schema, format == OutputFormat::Parquet));
        let mut header = Vec::new();
        let writer = match format {
            OutputFormat::Json => {
                text::write_json_header(&schema, &mut header);
                FormatWriter::Json
            }
            OutputFormat::Csv | OutputFormat::RawCsv => {
                let writer = CsvWriter { escapes_formulas: format == OutputFormat::Csv };
                writer.write_header(&schema, &mut header);
                FormatWriter::Csv(writer)
            }
            OutputFormat::Ndjson => FormatWriter::Ndjson,
            OutputFormat::Table => FormatWriter::Table(TablePrinter::new(&schema)),
            OutputFormat::Arrow => FormatWriter::Arrow(Box::new(
                StreamWriter::try_new(Vec::new(), &schema).map_err(QueryError::from_arrow)?,
            )),
            OutputFormat::Parquet => {
                let properties = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::default()));
                let writer = ArrowWriter::try_new(Vec::new(), schema.clone(), Some(properties.build()));
                FormatWriter::Parquet(Box::new(writer.map_err(|error| QueryError::from_arrow(error.into()))?))
            }
        };
        Ok(Self { schema, writer, header, rows: 0 })
    }

    /// Appends the bytes that are ready to `out`.
    pub(crate) fn write(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> Result<(), QueryError> {
        out.append(&mut self.header);
        if batch.num_rows() > 0 {
            self.write_rows(batch, out).map_err(QueryError::from_arrow)?;
            self.rows += batch.num_rows();
        }
        Ok(())
    }

    fn write_rows(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> Result<(), ArrowError> {
        let strict = CastOptions { safe: false, ..CastOptions::default() };
        let columns = batch.columns().iter().zip(self.schema.fields());
        let columns = columns.map(|(array, field)| cast_with_options(array, field.data_type(), &strict));
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch =
            RecordBatch::try_new_with_options(self.schema.clone(), columns.collect::<Result<_, _>>()?, &options)?;
        batch.columns().iter().try_for_each(|array| check_decimals(array))?;
        match &mut self.writer {
            FormatWriter::Json => text::write_json_rows(&batch, self.rows == 0, out)?,
            FormatWriter::Ndjson => text::write_ndjson_rows(&batch, out)?,
            FormatWriter::Csv(writer) => writer.write_rows(&batch, out)?,
            FormatWriter::Table(printer) => printer.write(&batch, out)?,
            FormatWriter::Arrow(writer) => {
                writer.write(&batch)?;
                out.append(writer.get_mut());
            }
            FormatWriter::Parquet(writer) => {
                writer.write(&batch)?;
                if writer.memory_size() > ROW_GROUP_BYTES {
                    writer.flush()?;
                }
                // The writer counts the bytes that it has written, so its buffer can be emptied.
                out.append(writer.inner_mut());
            }
        }
        Ok(())
    }

    /// Appends the remaining bytes to `out`.
    pub(crate) fn finish(mut self, out: &mut Vec<u8>) -> Result<(), QueryError> {
        out.append(&mut self.header);
        match self.writer {
            FormatWriter::Json => out.extend_from_slice(b"]}\n"),
            FormatWriter::Ndjson | FormatWriter::Csv(_) => {}
            FormatWriter::Table(printer) => printer.finish(self.rows, out),
            FormatWriter::Arrow(writer) => out.append(&mut writer.into_inner().map_err(QueryError::from_arrow)?),
            FormatWriter::Parquet(writer) => {
                out.append(&mut writer.into_inner().map_err(|error| QueryError::from_arrow(error.into()))?);
            }
        }
        Ok(())
    }
}

/// Rejects a decimal with more digits than its type. Arrow's arithmetic checks only that a result fits in its bits.
fn check_decimals(array: &dyn Array) -> Result<(), ArrowError> {
    match array.data_type() {
        DataType::Decimal128(digits, _) => array.as_primitive::<Decimal128Type>().validate_decimal_precision(*digits),
        DataType::Decimal256(digits, _) => array.as_primitive::<Decimal256Type>().validate_decimal_precision(*digits),
        data_type if data_type.is_nested() => {
            array.to_data().child_data().iter().try_for_each(|child| check_decimals(&make_array(child.clone())))
        }
        _ => Ok(()),
    }
}
