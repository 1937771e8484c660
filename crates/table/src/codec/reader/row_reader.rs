//! Reads a Parquet file as canonical JSON rows in offset order.

use arrow::array::{AsArray as _, RecordBatch, StringArray, UInt32Array};
use arrow::buffer::ScalarBuffer;
use arrow::compute::take_record_batch;
use arrow::datatypes::Int64Type;
use streamcast_columnar::{ColumnJsonPrinter, TableLayout, catch_decode_panic};
use streamcast_proto::CompiledFilter;
use streamcast_sys::throttle;

use super::ordered::{OffsetOrderedBatch, OrderedBatchReader};
use super::parquet_file::ParquetFile;
use super::plan::DECODER_BYTES;
use super::source::ParquetSource;
use crate::DataFile;
use crate::codec::error::ParquetCodecError;

/// Reads the rows of one Parquet file as canonical JSON, in offset order.
///
/// Accepts files of other writers: without field ids, with other list and map field names, with narrower integers, or
/// without nullable columns. Holds a few pages in memory, about 16 MiB of rows if the file is sorted by other columns,
/// or a whole row group if it is very wide.
#[derive(Debug)]
pub struct ParquetRowReader {
    name: String,
    /// Reader of the file's record batches; `None` after [`ParquetRowReader::release_file`] has closed the file.
    batches: Option<OrderedBatchReader>,
    from: i64,
    until: i64,
    batch: Option<DecodedBatch>,
    lines: JsonRowBuffer,
    last_offset: Option<i64>,
    failed: bool,
}

/// One row read from a Parquet file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParquetRow<'a> {
    /// Offset of the row in its stream.
    pub offset: i64,
    /// Time at which the broker accepted the row, in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// The row's canonical JSON, without a line feed.
    pub line: &'a [u8],
}

/// A decoded record batch with its column printers and read position.
#[derive(Debug)]
struct DecodedBatch {
    rows: RecordBatch,
    offsets: ScalarBuffer<i64>,
    /// For a stream without a schema, the single string column that holds each row's JSON text.
    raw_json: Option<StringArray>,
    key_prefixes: Vec<Box<[u8]>>,
    printers: Vec<ColumnJsonPrinter>,
    /// Row indices in offset order; `None` if the rows are already sorted.
    order: Option<Vec<u32>>,
    next: usize,
    /// Number of rows that the next step prints, at most.
    print_rows: usize,
}

/// Queue of rows already printed as JSON. Each entry is (offset, timestamp, end position in `text`).
#[derive(Debug, Default)]
struct JsonRowBuffer {
    rows: Vec<(i64, i64, usize)>,
    text: Vec<u8>,
    next: usize,
}

/// Maximum rows and bytes converted to JSON at a time, so that the CPU throttle for background work is checked every
/// few tens of microseconds.
const PRINT_STEP_ROWS: usize = 64;
const PRINT_STEP_BYTES: usize = 16 << 10;

/// Maximum number of rows that [`ParquetRowReader::peek_batch`] returns.
const PEEKED_BATCH_ROWS: usize = 4096;

/// Builds a file's [`DataFile`] entry from its footer. Scans the offset and timestamp columns if they have no
/// statistics.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the file is corrupt, is empty, or lacks either column.
pub fn read_data_file(source: ParquetSource, layout: &TableLayout, uri: &str) -> Result<DataFile, ParquetCodecError> {
    let name = source.name().to_owned();
    catch_decode_panic(|| ParquetFile::open(source, layout)?.describe(uri))
        .map_err(|reason| ParquetCodecError::file(&name, reason))
}

/// Returns the lowest offset of a row newer than `ts_us` (microseconds), if any. Reads only the row groups that
/// straddle that time; all rows of a group that fails its checksum count as newer.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the file cannot be read.
pub fn first_offset_after(
    source: ParquetSource,
    layout: &TableLayout,
    ts_us: i64,
) -> Result<Option<i64>, ParquetCodecError> {
    let name = source.name().to_owned();
    let found = catch_decode_panic(|| ParquetFile::open(source, layout)?.first_offset_after(ts_us));
    found.map_err(|reason| ParquetCodecError::file(&name, reason))
}

/// Returns a file's offsets as sorted, contiguous `[start, end)` ranges, reading only the offset column. With
/// `verify_checksums`, a row group that fails its checksum counts as one range, taken from the footer.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the file cannot be read.
pub fn read_offset_ranges(
    source: ParquetSource,
    layout: &TableLayout,
    verify_checksums: bool,
) -> Result<Vec<(i64, i64)>, ParquetCodecError> {
    let name = source.name().to_owned();
    catch_decode_panic(|| ParquetFile::open(source, layout)?.offset_runs(verify_checksums))
        .map_err(|reason| ParquetCodecError::file(&name, reason))
}

impl ParquetRowReader {
    /// Returns the file's path or URI, as shown in errors.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Opens a file to read the rows with offsets in `from..until`.
    ///
    /// # Errors
    /// [`ParquetCodecError::Unreadable`] if the file is corrupt or does not match `layout`.
    pub fn open(source: ParquetSource, layout: &TableLayout, from: i64, until: i64) -> Result<Self, ParquetCodecError> {
        let name = source.name().to_owned();
        let batches = catch_decode_panic(|| OrderedBatchReader::open(source, layout, from, until));
        let batches = Some(batches.map_err(|reason| ParquetCodecError::file(&name, reason))?);
        Ok(Self {
            name,
            batches,
            from,
            until,
            batch: None,
            lines: JsonRowBuffer::default(),
            last_offset: None,
            failed: false,
        })
    }

    /// Checks that the footer's row count equals `expected`, the count recorded when the file was written.
    ///
    /// # Errors
    /// [`ParquetCodecError::Unreadable`] on a mismatch, which means that the file was replaced.
    pub fn expect_row_count(self, expected: u64) -> Result<Self, ParquetCodecError> {
        let Some(footer) = self.batches.as_ref().map(|batches| batches.file().metadata()) else { return Ok(self) };
        let footer_rows = footer.file_metadata().num_rows();
        // Accept the footer's total row count or the sum over its row groups: if only one of the two is corrupt, the
        // rows are intact.
        let in_groups = footer.row_groups().iter().map(|group| group.num_rows()).fold(0, i64::saturating_add);
        if [footer_rows, in_groups].map(u64::try_from).contains(&Ok(expected)) {
            return Ok(self);
        }
        Err(ParquetCodecError::file(&self.name, format!("the file has {footer_rows} rows, expected {expected}")))
    }

    /// Returns the current row without consuming it, or `None` at the end. See [`ParquetRowReader::advance`].
    ///
    /// # Errors
    /// [`ParquetCodecError::Unreadable`] if the file is corrupt. Every later call fails too.
    #[inline]
    pub fn peek(&mut self) -> Result<Option<ParquetRow<'_>>, ParquetCodecError> {
        if self.lines.is_empty() {
            self.decode(Self::fill_lines)?;
        }
        Ok(self.lines.first())
    }

    /// Consumes the row returned by [`ParquetRowReader::peek`].
    #[inline]
    pub fn advance(&mut self) {
        self.lines.next += 1;
    }

    /// Returns the next rows as a non-empty record batch with the layout's columns, in offset order, without consuming
    /// them. Returns `None` at the end, and if the next row is already printed as JSON; call
    /// [`ParquetRowReader::peek`] in both cases.
    ///
    /// # Errors
    /// [`ParquetCodecError::Unreadable`] if the file is corrupt. Every later call fails too.
    pub fn peek_batch(&mut self) -> Result<Option<RecordBatch>, ParquetCodecError> {
        if self.lines.is_empty() { self.decode(Self::next_rows) } else { Ok(None) }
    }

    /// Consumes the first `rows` rows of the batch returned by [`ParquetRowReader::peek_batch`].
    pub fn advance_batch(&mut self, rows: usize) {
        if let Some(batch) = self.batch.as_mut().filter(|_| rows > 0) {
            batch.next += rows;
            self.last_offset = Some(batch.offset_at(batch.next - 1));
        }
    }

    /// Skips the next rows below `until` that fail `filter`'s test of one column, without printing the others. Returns
    /// their offsets, which are consecutive.
    pub fn skip_rejected(&mut self, filter: &CompiledFilter, until: i64) -> Option<std::ops::Range<i64>> {
        let (batch, batches) = self.batch.as_mut().zip(self.batches.as_ref()).filter(|_| self.lines.is_empty())?;
        let (column, passes) = filter.column_test(batches.file().layout().schema())?;
        let (first, mut json) = (self.last_offset?.checked_add(1)?, Vec::new());
        let mut passes = |position: usize| {
            json.clear();
            batch.printers[column].push(batch.row_at(position), &mut json);
            passes(&json)
        };
        let end = batch.rows.num_rows().min(batch.next + PEEKED_BATCH_ROWS);
        let candidates = (batch.next..end).zip(first..until.min(self.until));
        let skipped = candidates.take_while(|(at, offset)| batch.offset_at(*at) == *offset && !passes(*at)).count();
        let next = batch.next + skipped;
        let wanted = (next..end).take(PRINT_STEP_ROWS).take_while(|position| passes(*position)).count();
        (batch.next, batch.print_rows, self.last_offset) = (next, wanted.max(1), Some(first + skipped as i64 - 1));
        (skipped > 0).then_some(first..first + skipped as i64)
    }

    fn next_rows(&mut self) -> Result<Option<RecordBatch>, String> {
        let Some(batches) = &mut self.batches else { return Ok(None) };
        loop {
            if let Some(batch) = &mut self.batch
                && let Some(rows) = batch.peek_rows(self.from..self.until, self.last_offset)?
            {
                return Ok(Some(rows));
            }
            self.batch = None;
            let Some(next) = batches.next()? else { return Ok(None) };
            self.batch = Some(DecodedBatch::new(next, batches.file().layout())?);
        }
    }

    /// Returns the bytes of memory that the reader's Arrow batches and Parquet decoders use; `None` once the reader has
    /// closed its file.
    #[must_use]
    pub fn decoded_bytes(&self) -> Option<usize> {
        let decoders = self.batches.as_ref()?.decoder_count();
        Some(decoders * DECODER_BYTES + self.batch.as_ref().map_or(0, |batch| batch.rows.get_array_memory_size()))
    }

    /// Returns the bytes held in buffered JSON rows.
    #[must_use]
    pub fn printed_bytes(&self) -> usize {
        self.lines.bytes()
    }

    /// Reduces the reader's memory use: buffers about `bytes` of upcoming rows as JSON, then closes the Parquet file
    /// and frees its decoders. Returns the offset of the first row that was not buffered, if any.
    ///
    /// # Errors
    /// [`ParquetCodecError::Unreadable`] if the file is corrupt. Every later call fails too.
    pub fn release_file(&mut self, bytes: usize) -> Result<Option<i64>, ParquetCodecError> {
        let mut kept = JsonRowBuffer::default();
        let rest = loop {
            let Some(row) = self.peek()? else { break None };
            if kept.bytes() >= bytes {
                break Some(row.offset);
            }
            kept.text.extend_from_slice(row.line);
            kept.rows.push((row.offset, row.ts_us, kept.text.len()));
            self.advance();
            if self.lines.is_empty() {
                throttle();
            }
        };
        kept.text.shrink_to_fit();
        (self.batches, self.batch, self.lines) = (None, None, kept);
        Ok(rest)
    }

    /// Runs a step that decodes the file, and turns a panic into an error.
    fn decode<T>(&mut self, step: fn(&mut Self) -> Result<T, String>) -> Result<T, ParquetCodecError> {
        if self.failed {
            return Err(ParquetCodecError::file(&self.name, "an earlier read failed"));
        }
        // Mark the Parquet reader as failed until decoding succeeds, so that it is not reused after an error or a
        // panic.
        self.failed = true;
        let value = catch_decode_panic(|| step(self)).map_err(|reason| ParquetCodecError::file(&self.name, reason))?;
        self.failed = false;
        Ok(value)
    }

    /// Refills the JSON row buffer, which stays empty at the end of the file.
    fn fill_lines(&mut self) -> Result<(), String> {
        self.lines.clear();
        let Some(batches) = &mut self.batches else { return Ok(()) };
        while self.lines.is_empty() {
            match &mut self.batch {
                Some(batch) => {
                    if !batch.print(&mut self.lines, self.from..self.until, &mut self.last_offset)? {
                        self.batch = None;
                    }
                }
                None => match batches.next()? {
                    Some(next) => self.batch = Some(DecodedBatch::new(next, batches.file().layout())?),
                    None => return Ok(()),
                },
            }
        }
        Ok(())
    }
}

impl DecodedBatch {
    fn new(batch: OffsetOrderedBatch, layout: &TableLayout) -> Result<Self, String> {
        let columns = layout.schema().columns();
        let arrays = &batch.rows.columns()[1..];
        let printers = columns.iter().zip(arrays).map(|(column, array)| ColumnJsonPrinter::for_column(column, array));
        let raw_json = layout.schema().is_any_object().then(|| arrays[0].as_string_opt::<i32>().cloned()).flatten();
        Ok(Self {
            raw_json,
            printers: printers.collect::<Result<_, _>>()?,
            key_prefixes: columns.iter().map(|column| column.key_prefix().into()).collect(),
            order: batch.order,
            offsets: batch.rows.column(0).as_primitive::<Int64Type>().values().clone(),
            rows: batch.rows,
            next: 0,
            print_rows: PRINT_STEP_ROWS,
        })
    }

    /// Index of the row at `position` in offset order.
    fn row_at(&self, position: usize) -> usize {
        self.order.as_ref().map_or(position, |order| order[position] as usize)
    }

    /// Offset of the row at `position` in offset order.
    fn offset_at(&self, position: usize) -> i64 {
        self.offsets[self.row_at(position)]
    }

    /// Skips the rows outside `range`, and returns the rows that follow; `None` once the batch is exhausted.
    fn peek_rows(&mut self, range: std::ops::Range<i64>, last: Option<i64>) -> Result<Option<RecordBatch>, String> {
        let count = self.rows.num_rows();
        self.next = (self.next..count).find(|position| range.contains(&self.offset_at(*position))).unwrap_or(count);
        let length = (count - self.next).min(PEEKED_BATCH_ROWS);
        let rows = match &self.order {
            _ if length == 0 => return Ok(None),
            None => self.rows.slice(self.next, length),
            Some(order) => take_record_batch(&self.rows, &UInt32Array::from(order[self.next..][..length].to_vec()))
                .map_err(|error| error.to_string())?,
        };
        let offsets = rows.column(0).as_primitive::<Int64Type>().values();
        if last >= Some(offsets[0]) || !offsets.is_sorted_by(|a, b| a < b) {
            return Err(format!("the offsets from {} on are out of order", offsets[0]));
        }
        Ok(Some(rows.slice(0, offsets.partition_point(|offset| *offset < range.end))))
    }

    /// Serializes the record batch's next rows with offsets in `range` as JSON into `lines`. Returns false once the
    /// batch is exhausted.
    fn print(
        &mut self,
        lines: &mut JsonRowBuffer,
        range: std::ops::Range<i64>,
        last_offset: &mut Option<i64>,
    ) -> Result<bool, String> {
        let count = self.rows.num_rows();
        let timestamps_us = self.rows.column(self.rows.num_columns() - 1).as_primitive::<Int64Type>().values();
        let end = count.min(self.next + std::mem::replace(&mut self.print_rows, PRINT_STEP_ROWS));
        while self.next < end && lines.text.len() < PRINT_STEP_BYTES {
            let row = self.row_at(self.next);
            self.next += 1;
            let offset = self.offsets[row];
            if !range.contains(&offset) {
                continue;
            }
            if let Some(last) = last_offset.filter(|last| offset <= *last) {
                return Err(format!("offset {offset} is out of order after {last}"));
            }
            *last_offset = Some(offset);
            if let Some(texts) = &self.raw_json {
                lines.text.extend_from_slice(texts.value(row).as_bytes());
            } else {
                for (key_prefix, printer) in self.key_prefixes.iter().zip(&self.printers) {
                    lines.text.extend_from_slice(key_prefix);
                    printer.push(row, &mut lines.text);
                }
                lines.text.push(b'}');
            }
            lines.rows.push((offset, timestamps_us[row], lines.text.len()));
        }
        Ok(self.next < count || !lines.rows.is_empty())
    }
}

impl JsonRowBuffer {
    fn bytes(&self) -> usize {
        self.text.len() + size_of_val(self.rows.as_slice())
    }

    fn clear(&mut self) {
        self.rows.clear();
        self.text.clear();
        self.next = 0;
    }

    #[inline]
    fn is_empty(&self) -> bool {
        self.next >= self.rows.len()
    }

    #[inline]
    fn first(&self) -> Option<ParquetRow<'_>> {
        let (offset, ts_us, end) = *self.rows.get(self.next)?;
        let start = self.next.checked_sub(1).map_or(0, |before| self.rows[before].2);
        Some(ParquetRow { offset, ts_us, line: &self.text[start..end] })
    }
}
