//! Reads CSV files with a header row for bulk loading.

use std::io::BufReader;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, BinaryArray, RecordBatch, StringArray};
use arrow::csv::ReaderBuilder;
use arrow::csv::reader::Decoder;
use arrow::datatypes::{DataType, Field, Schema as ArrowSchema};
use streamcast_proto::BinaryTextEncoding;

use super::error::InputFileError;
use super::ndjson::append_until_newline;
use super::source::{
    ByteCountingFileReader, CHUNK_BYTES, IngestChunkError, IngestFormatReader, ReadIngestChunkResult, UTF8_BOM,
};
use super::validate::BatchValidator;
use crate::codec::conform;
use crate::codec::layout::{ENCODING_KEY, TableLayout};

/// Maximum number of bytes, and below of records, that are parsed from a CSV file into one record batch.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_RECORDS: usize = 16 << 10;

const _: () = assert!((BATCH_BYTES as u64) < CHUNK_BYTES, "a CSV batch must fit in one chunk");

pub(super) fn open(
    file: ByteCountingFileReader,
    layout: &TableLayout,
) -> Result<Box<dyn IngestFormatReader>, InputFileError> {
    let mut input = BufReader::with_capacity(1 << 20, file);
    let mut header = Vec::new();
    read_record(&mut input, &mut header).map_err(InputFileError::Unreadable)?;
    let names = header_names(&header)?;
    let validator = BatchValidator::new(layout, &names)?;
    let nested = |name: &&String| {
        layout.column_index(name).is_some_and(|index| layout.arrow().field(index).data_type().is_nested())
    };
    if let Some(name) = names.iter().find(nested) {
        return Err(InputFileError::NestedCsvColumn { column: name.clone() });
    }
    let fields: Vec<Field> =
        names.iter().filter_map(|name| Some(layout.arrow().field(layout.column_index(name)?).clone())).collect();
    let text =
        ArrowSchema::new(fields.iter().map(|field| Field::new(field.name(), DataType::Utf8, true)).collect::<Vec<_>>());
    // Allow one more record than a batch ever has, so that Arrow's CSV decoder always consumes its whole input.
    let decoder = ReaderBuilder::new(Arc::new(text)).with_batch_size(BATCH_RECORDS + 1).build_decoder();
    let blank_line_is_row = matches!(&fields[..], [only] if only.is_nullable() || *only.data_type() == DataType::Utf8);
    Ok(Box::new(CsvReader { input, decoder, fields, validator, records: Vec::new(), blank_line_is_row }))
}

struct CsvReader {
    input: BufReader<ByteCountingFileReader>,
    decoder: Decoder,
    /// The table's Arrow fields, in the order of the CSV file's columns.
    fields: Vec<Field>,
    validator: BatchValidator,
    records: Vec<u8>,
    /// Whether a blank CSV line is a row. True if the only column is nullable or a string, since most CSV writers emit
    /// its empty cell as a blank line.
    blank_line_is_row: bool,
}

impl IngestFormatReader for CsvReader {
    fn next_chunk(&mut self) -> ReadIngestChunkResult {
        // Start each batch of CSV records with a blank line; otherwise Arrow's decoder would strip a byte order mark
        // from the first cell.
        self.records.clear();
        self.records.push(b'\n');
        let mut count = 0;
        while self.records.len() < BATCH_BYTES && count < BATCH_RECORDS {
            let before = self.records.len();
            let more = read_record(&mut self.input, &mut self.records)
                .map_err(|reason| IngestChunkError::InvalidRow(count as u64, reason))?;
            if !more {
                break;
            }
            let is_empty = matches!(&self.records[before..], b"\n" | b"\r\n");
            if self.blank_line_is_row && is_empty {
                self.records.truncate(before);
                self.records.extend_from_slice(b"\"\"\n");
            } else if !self.blank_line_is_row && self.records[before..].trim_ascii().is_empty() {
                self.records.truncate(before);
                continue;
            }
            count += 1;
        }
        if count == 0 {
            return Ok(None);
        }
        if self.records.last() != Some(&b'\n') {
            self.records.push(b'\n');
        }
        let batch = self.decode().map_err(IngestChunkError::Unreadable)?;
        if batch.num_rows() < count {
            return Err(IngestChunkError::Unreadable("cannot find the CSV record boundaries".to_owned()));
        }
        let converted = self.convert_cells(&batch)?;
        Ok(Some((self.validator.columns(&converted)?, converted.num_rows())))
    }
}

impl CsvReader {
    fn decode(&mut self) -> Result<RecordBatch, String> {
        let mut rest = &self.records[..];
        while !rest.is_empty() {
            match self.decoder.decode(rest).map_err(|error| error.to_string())? {
                0 => return Err("cannot find the CSV record boundaries".to_owned()),
                length => rest = &rest[length..],
            }
        }
        match self.decoder.flush() {
            Ok(Some(batch)) => Ok(batch),
            Ok(None) => Err("the file has records without cells".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Applies the CSV-specific cell conversions; the batch validator casts the remaining text to the column types.
    fn convert_cells(&self, batch: &RecordBatch) -> Result<RecordBatch, IngestChunkError> {
        let mut fields = Vec::with_capacity(self.fields.len());
        let mut columns: Vec<ArrayRef> = Vec::with_capacity(self.fields.len());
        for (field, column) in self.fields.iter().zip(batch.columns()) {
            let texts = column.as_string::<i32>();
            let column = match field.data_type() {
                DataType::Utf8 if !field.is_nullable() => nulls_to_empty(texts),
                DataType::Int32 | DataType::Int64 if memchr::memchr(b'.', texts.value_data()).is_some() => {
                    strip_zero_fractions(texts)
                }
                DataType::Binary | DataType::FixedSizeBinary(_) => decode_binary(texts, field)?,
                _ => column.clone(),
            };
            fields.push(Field::new(field.name(), column.data_type().clone(), true));
            columns.push(column);
        }
        RecordBatch::try_new(Arc::new(ArrowSchema::new(fields)), columns)
            .map_err(|error| IngestChunkError::Unreadable(error.to_string()))
    }
}

/// Turns the nulls of a required string column, which come from empty cells, into empty strings.
fn nulls_to_empty(texts: &StringArray) -> ArrayRef {
    Arc::new(StringArray::new(texts.offsets().clone(), texts.values().clone(), None))
}

/// Strips zero fractions from integers: pandas writes `1.0` in an integer column that has missing values.
fn strip_zero_fractions(texts: &StringArray) -> ArrayRef {
    let cut = texts.iter().map(|text| match text?.split_once('.') {
        Some((integer, fraction)) if !integer.is_empty() && fraction.bytes().all(|digit| digit == b'0') => {
            Some(integer)
        }
        _ => text,
    });
    Arc::new(cut.collect::<StringArray>())
}

/// Decodes base16 or base64 cells according to the column's `contentEncoding`.
fn decode_binary(texts: &StringArray, field: &Field) -> Result<ArrayRef, IngestChunkError> {
    let encoding = match field.metadata().get(ENCODING_KEY).map(String::as_str) {
        Some("base16") => BinaryTextEncoding::Base16,
        _ => BinaryTextEncoding::Base64,
    };
    let row_error = |row: usize, reason: String| {
        IngestChunkError::InvalidRow(row as u64, format!("column {:?} {reason}", field.name()))
    };
    let mut values = Vec::with_capacity(texts.len());
    for (row, text) in texts.iter().enumerate() {
        let Some(text) = text.or_else(|| (!field.is_nullable()).then_some("")) else {
            values.push(None);
            continue;
        };
        let mut bytes = Vec::new();
        if encoding.decode(text, &mut bytes).is_none() {
            return Err(row_error(row, format!("is not {}", encoding.name())));
        }
        if let DataType::FixedSizeBinary(width) = field.data_type()
            && bytes.len() != *width as usize
        {
            return Err(row_error(row, format!("has {} instead of {width} bytes", bytes.len())));
        }
        values.push(Some(bytes));
    }
    let values: ArrayRef = Arc::new(BinaryArray::from_iter(values));
    conform::array(&values, field).map_err(IngestChunkError::Unreadable)
}

/// Appends one CSV record, including its line feed and any quoted line feeds. Returns false at the end of the file. As
/// in Arrow's decoder, only a quote at the start of a cell opens quoting, so `5" nail` is plain text.
fn read_record(input: &mut BufReader<ByteCountingFileReader>, record: &mut Vec<u8>) -> Result<bool, String> {
    let start = record.len();
    let (mut in_quotes, mut closed_at) = (false, None);
    loop {
        let before = record.len();
        let more = append_until_newline(input, record)?;
        for at in memchr::memchr_iter(b'"', &record[before..]).map(|at| before + at) {
            if in_quotes {
                (in_quotes, closed_at) = (false, Some(at));
            } else {
                // A quote opens a quoted CSV cell only at the cell's start. Directly after a closing quote, it is an
                // escaped quote (`""`) and quoting continues.
                in_quotes =
                    matches!(&record[start..at], [] | [.., b',' | b'\r'] | UTF8_BOM) || closed_at == Some(at - 1);
            }
        }
        if !in_quotes {
            return Ok(record.len() > start);
        }
        if !more {
            return Err("unterminated quote".to_owned());
        }
        if record.len() - start > super::ndjson::MAX_LINE_BYTES {
            return Err("unterminated quote or oversized record".to_owned());
        }
    }
}

/// Parses the column names from the header record.
fn header_names(header: &[u8]) -> Result<Vec<String>, InputFileError> {
    let header = header.strip_prefix(UTF8_BOM).unwrap_or(header);
    if header.trim_ascii().is_empty() {
        return Err(InputFileError::Unreadable("missing CSV header".to_owned()));
    }
    // With CR-only line endings the whole file would be consumed as the header and its rows lost.
    if has_bare_carriage_return(header) {
        return Err(InputFileError::CsvLineEndings);
    }
    let (schema, _) = arrow::csv::reader::Format::default()
        .with_header(true)
        .infer_schema(header, Some(0))
        .map_err(InputFileError::unreadable)?;
    Ok(schema.fields().iter().map(|field| field.name().clone()).collect())
}

/// Whether the header has an unquoted carriage return before its line ending.
fn has_bare_carriage_return(header: &[u8]) -> bool {
    let mut quoted = false;
    header.trim_ascii_end().iter().any(|byte| {
        quoted ^= *byte == b'"';
        *byte == b'\r' && !quoted
    })
}
