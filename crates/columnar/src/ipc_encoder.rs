//! Encodes rows as Arrow IPC for clients: as self-contained messages for WebSocket subscribers, or as one long stream.

use arrow::array::{Array, AsArray as _, RecordBatch, new_null_array};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::writer::{IpcWriteOptions, StreamWriter};
use arrow::ipc::{MetadataVersion, root_as_message};
use streamcast_proto::{RowFieldIndex, RowProjection, Schema};

use super::conform;
use super::error::ColumnarError;
use super::json::batch_builder::RecordBatchBuilder;
use super::layout::TableLayout;

/// Size limit of a message with more than one row. Common WebSocket clients refuse messages above 1 MiB by default.
pub const MAX_ARROW_MESSAGE_BYTES: usize = 1_000_000;

/// Alignment of IPC buffers. Arrow's default of 64 bytes would mostly add padding to messages with few rows.
const ALIGNMENT_BYTES: usize = 8;

/// The Arrow columns in which clients receive a stream's rows: the offset, the declared or projected columns, and the
/// timestamp, with the types of the stream's table. Cheap to clone.
///
/// ```
/// use streamcast_columnar::{ArrowRowEncoder, ArrowRowFormat, first_offset_in_message};
///
/// let mut encoder = ArrowRowEncoder::new(&ArrowRowFormat::new(None, None)?);
/// encoder.push(7, 1_000, br#"{"any":"object"}"#);
/// let mut offsets = Vec::new();
/// encoder.flush_messages(|message| offsets.push(first_offset_in_message(message)))?;
/// assert_eq!(offsets, [Some(7)]);
/// # Ok::<(), streamcast_columnar::ColumnarError>(())
/// ```
#[derive(Debug, Clone)]
pub struct ArrowRowFormat {
    layout: TableLayout,
    /// The layout's schema, with a nullable offset column if the rows have no offsets.
    schema: SchemaRef,
    /// Rows below this offset have the columns of an earlier log.
    floor: i64,
    accepts_batches: bool,
}

impl ArrowRowFormat {
    /// Creates the format for a stream's `schema`, which is `None` if the stream has none, and an optional projection.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if a table could not have these columns.
    pub fn new(schema: Option<&Schema>, projection: Option<&RowProjection>) -> Result<Self, ColumnarError> {
        let layout = match projection.map_or(schema, RowProjection::schema) {
            // A projection can repeat wide columns, so it is held to the size limits of a new table.
            Some(columns) if projection.is_some() => TableLayout::for_new_log(columns)?,
            Some(columns) => TableLayout::new(columns)?,
            None => TableLayout::new(&Schema::any_object())?,
        };
        let is_column = |name: &str| schema.is_some_and(|schema| schema.find(name).is_some());
        let accepts_batches = projection.is_none_or(|projection| projection.names().all(is_column));
        Ok(Self { schema: layout.arrow().clone(), layout, floor: i64::MIN, accepts_batches })
    }

    /// Sets the first offset of the current log of a migrated stream. Earlier rows may have other columns.
    #[must_use]
    pub fn with_floor(self, floor: Option<i64>) -> Self {
        Self { floor: floor.unwrap_or(i64::MIN), ..self }
    }

    /// Makes the offset column null, for a live-only stream.
    #[must_use]
    pub fn without_offsets(self) -> Self {
        let mut fields = self.schema.fields().to_vec();
        fields[0] = fields[0].as_ref().clone().with_nullable(true).into();
        Self { schema: arrow::datatypes::Schema::new(fields).into(), ..self }
    }

    /// Whether the columns can be taken from the table's record batches. A projection of nested fields needs JSON rows.
    #[must_use]
    pub fn accepts_batches(&self) -> bool {
        self.accepts_batches
    }

    /// Returns the Arrow schema of the output.
    #[must_use]
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// The columns of the encoded batches.
    #[must_use]
    pub fn layout(&self) -> &TableLayout {
        &self.layout
    }

    fn stream_writer(&self) -> Result<StreamWriter<Vec<u8>>, ArrowError> {
        let options = IpcWriteOptions::try_new(ALIGNMENT_BYTES, false, MetadataVersion::V5)?;
        StreamWriter::try_new_with_options(Vec::new(), &self.schema, options)
    }
}

/// Collects JSON rows and record batches, in offset order, as Arrow data in one [`ArrowRowFormat`].
///
/// Input that does not fit the format is reported by the next flush, after which the encoder must be discarded.
#[derive(Debug)]
pub struct ArrowRowEncoder {
    format: ArrowRowFormat,
    /// The rows that follow `batches`.
    rows: RecordBatchBuilder,
    batches: Vec<RecordBatch>,
    batch_bytes: usize,
    index: RowFieldIndex,
    conformed: Vec<u8>,
    failure: Option<ColumnarError>,
}

impl ArrowRowEncoder {
    /// Creates an empty encoder.
    #[must_use]
    pub fn new(format: &ArrowRowFormat) -> Self {
        Self {
            format: format.clone(),
            rows: RecordBatchBuilder::new(format.layout.clone()),
            batches: Vec::new(),
            batch_bytes: 0,
            index: RowFieldIndex::new(),
            conformed: Vec::new(),
            failure: None,
        }
    }

    /// Returns the format of the output.
    #[must_use]
    pub fn format(&self) -> &ArrowRowFormat {
        &self.format
    }

    /// Adds a row. `json` is canonical, and already projected if the format has a projection. `ts_us` is in
    /// microseconds.
    #[inline]
    pub fn push(&mut self, offset: i64, ts_us: i64, json: &[u8]) {
        if self.failure.is_some() {
            return;
        }
        let (schema, mut json) = (self.format.layout.schema(), json);
        if offset < self.format.floor && !schema.is_any_object() {
            self.conformed.clear();
            self.index.project(schema, json, &mut self.conformed);
            json = &self.conformed;
        }
        self.failure = self.rows.push(offset, ts_us, json).err();
    }

    /// Adds the leading rows of `batch` that keep [`ArrowRowEncoder::bytes`] within `max_bytes`, and returns their
    /// number. Columns are matched by name, and absent ones are null.
    pub fn push_batch(&mut self, batch: &RecordBatch, max_bytes: usize) -> usize {
        self.try_push_batch(batch, max_bytes).unwrap_or_else(|error| {
            self.failure.get_or_insert(error);
            0
        })
    }

    fn try_push_batch(&mut self, batch: &RecordBatch, max_bytes: usize) -> Result<usize, ColumnarError> {
        self.finish_rows()?;
        let batch = conform::batch(batch, &self.format.layout).map_err(ColumnarError::InvalidLayout)?;
        let (batch, bytes) = leading_rows_within(&batch, max_bytes.saturating_sub(self.batch_bytes));
        let rows = batch.num_rows();
        self.batches.extend((rows > 0).then_some(batch));
        self.batch_bytes += bytes;
        Ok(rows)
    }

    /// Estimated Arrow size of the rows added since the last flush, in bytes.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.batch_bytes + self.rows.bytes() as usize
    }

    /// Moves the pending JSON rows to `batches`.
    fn finish_rows(&mut self) -> Result<(), ColumnarError> {
        self.failure.take().map_or(Ok(()), Err)?;
        if !self.rows.is_empty() {
            self.batch_bytes = self.bytes();
            self.batches.push(self.rows.finish()?);
        }
        Ok(())
    }

    /// Removes all rows and returns them as one batch, or `None` if there are none.
    ///
    /// # Errors
    /// Fails if a row or batch did not fit the format.
    pub fn take_batch(&mut self) -> Result<Option<RecordBatch>, ColumnarError> {
        self.finish_rows()?;
        self.batch_bytes = 0;
        let batches = std::mem::take(&mut self.batches);
        if batches.is_empty() {
            return Ok(None);
        }
        let (_, mut columns, rows) =
            concat_batches(self.format.layout.arrow(), &batches).map_err(invalid)?.into_parts();
        if self.format.schema.field(0).is_nullable() {
            columns[0] = new_null_array(&DataType::Int64, rows);
        }
        RecordBatch::try_new(self.format.schema.clone(), columns).map(Some).map_err(invalid)
    }

    /// Removes all rows and passes them to `emit` as complete IPC streams of one record batch each. A message exceeds
    /// [`MAX_ARROW_MESSAGE_BYTES`] only if it has a single row.
    ///
    /// # Errors
    /// Fails if a row or batch did not fit the format.
    pub fn flush_messages(&mut self, mut emit: impl FnMut(&[u8])) -> Result<(), ColumnarError> {
        let mut unsent = Vec::from_iter(self.take_batch()?);
        while let Some(batch) = unsent.pop() {
            let mut writer = self.format.stream_writer().map_err(invalid)?;
            writer.write(&batch).map_err(invalid)?;
            let (message, half) = (writer.into_inner().map_err(invalid)?, batch.num_rows() / 2);
            if message.len() <= MAX_ARROW_MESSAGE_BYTES || half == 0 {
                emit(&message);
            } else {
                unsent.extend([batch.slice(half, batch.num_rows() - half), batch.slice(0, half)]);
            }
        }
        Ok(())
    }
}

/// Incrementally encodes rows as one Arrow IPC stream.
pub struct ArrowStreamEncoder {
    rows: ArrowRowEncoder,
    writer: StreamWriter<Vec<u8>>,
}

impl std::fmt::Debug for ArrowStreamEncoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArrowStreamEncoder").field("rows", &self.rows).finish_non_exhaustive()
    }
}

impl ArrowStreamEncoder {
    /// Starts an IPC stream.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if Arrow cannot serialize the schema.
    pub fn new(format: &ArrowRowFormat) -> Result<Self, ColumnarError> {
        Ok(Self { rows: ArrowRowEncoder::new(format), writer: format.stream_writer().map_err(invalid)? })
    }

    /// Returns the encoder that collects the rows of the next record batch.
    pub fn rows(&mut self) -> &mut ArrowRowEncoder {
        &mut self.rows
    }

    /// Encodes the collected rows and then `batch`, whose schema must be that of the format.
    ///
    /// # Errors
    /// Fails if a row or batch did not fit the format.
    pub fn write(&mut self, batch: &RecordBatch) -> Result<(), ColumnarError> {
        if batch.schema_ref() != self.rows.format.schema() {
            return Err(ColumnarError::InvalidLayout("a record batch has other columns than its stream".to_owned()));
        }
        self.rows.take_batch()?.iter().chain([batch]).try_for_each(|batch| self.writer.write(batch)).map_err(invalid)
    }

    /// Encodes the collected rows as one record batch and returns all stream bytes not yet returned.
    ///
    /// # Errors
    /// Fails if a row or batch did not fit the format.
    pub fn flush_batch(&mut self) -> Result<Vec<u8>, ColumnarError> {
        if let Some(batch) = self.rows.take_batch()? {
            self.writer.write(&batch).map_err(invalid)?;
        }
        Ok(std::mem::take(self.writer.get_mut()))
    }

    /// Flushes the collected rows, ends the stream and returns its remaining bytes.
    ///
    /// # Errors
    /// As for [`ArrowStreamEncoder::flush_batch`].
    pub fn finish(mut self) -> Result<Vec<u8>, ColumnarError> {
        let mut bytes = self.flush_batch()?;
        bytes.append(&mut self.writer.into_inner().map_err(invalid)?);
        Ok(bytes)
    }
}

/// Reads the offset of the first row from a message of [`ArrowRowEncoder::flush_messages`], without decoding its
/// arrays. Returns `None` if the rows have no offsets.
#[must_use]
pub fn first_offset_in_message(message: &[u8]) -> Option<i64> {
    /// Splits off the metadata of an IPC message, which follows a continuation marker and its length.
    fn split_metadata(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let ([_, _, _, _, length @ ..], rest) = bytes.split_first_chunk::<8>()?;
        rest.split_at_checked(u32::from_le_bytes(*length) as usize)
    }
    let (_schema, rest) = split_metadata(message)?;
    let (metadata, body) = split_metadata(rest)?;
    let batch = root_as_message(metadata).ok()?.header_as_record_batch()?;
    // The first column has a validity buffer and then its values.
    let values = batch.buffers()?.iter().nth(1)?.offset() as usize;
    let first = i64::from_le_bytes(*body.get(values..)?.first_chunk()?);
    (batch.nodes()?.iter().next()?.null_count() == 0).then_some(first)
}

/// Returns leading rows of `batch` that take at most `max_bytes`, about as many as possible, and their size in bytes.
fn leading_rows_within(batch: &RecordBatch, max_bytes: usize) -> (RecordBatch, usize) {
    let mut batch = batch.clone();
    while batch.num_rows() > 0 {
        let bytes: usize = batch.columns().iter().map(|column| slice_bytes(column)).sum();
        if bytes <= max_bytes {
            return (batch, bytes);
        }
        batch = batch.slice(0, batch.num_rows() * max_bytes / bytes);
    }
    (batch, 0)
}

/// Returns the size of an array's own rows. Arrow's estimates include the list items of the array it was sliced from.
fn slice_bytes(array: &dyn Array) -> usize {
    let list_bytes = |offsets: &[i32], items: &dyn Array| {
        let (first, last) = (offsets[0] as usize, offsets[offsets.len() - 1] as usize);
        size_of_val(offsets) + slice_bytes(&items.slice(first, last - first))
    };
    match array.data_type() {
        DataType::List(_) => list_bytes(array.as_list::<i32>().offsets(), array.as_list::<i32>().values()),
        DataType::Map(..) => list_bytes(array.as_map().offsets(), array.as_map().entries()),
        DataType::Struct(_) => array.as_struct().columns().iter().map(|column| slice_bytes(column)).sum(),
        _ => array.to_data().get_slice_memory_size().unwrap_or_else(|_| array.get_buffer_memory_size()),
    }
}

fn invalid(error: ArrowError) -> ColumnarError {
    ColumnarError::InvalidLayout(error.to_string())
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::Int64Type;
    use arrow::ipc::reader::StreamReader;

    use super::*;

    fn format(schema: &str) -> ArrowRowFormat {
        ArrowRowFormat::new(Some(&Schema::compile_text(schema, true).expect("valid")), None).expect("a format")
    }

    fn decode(stream: &[u8]) -> Vec<RecordBatch> {
        StreamReader::try_new(stream, None).expect("a stream").map(|batch| batch.expect("valid")).collect()
    }

    #[test]
    fn output_is_an_ipc_stream_with_the_layout_schema() {
        let schemaless = ArrowRowFormat::new(None, None).expect("a format");
        let declared = format(r#"{"properties":{"a":{"type":["string","null"]}}}"#).with_floor(Some(6));
        for (format, lines, texts) in [
            (declared, [r#"{"dropped":1}"#, r#"{"a":"x"}"#], [None, Some("x")]),
            (schemaless, [r#"{"b":[1,"é"]}"#, "{}"], [Some(r#"{"b":[1,"é"]}"#), Some("{}")]),
        ] {
            let mut ipc = ArrowStreamEncoder::new(&format).expect("a stream");
            let mut bytes = ipc.flush_batch().expect("the schema");
            ipc.rows().push(5, 70, lines[0].as_bytes());
            bytes.append(&mut ipc.flush_batch().expect("a batch"));
            ipc.rows().push(6, 71, lines[1].as_bytes());
            bytes.append(&mut ipc.finish().expect("the end"));
            let batches = decode(&bytes);
            assert_eq!(batches.len(), 2);
            for (index, batch) in batches.iter().enumerate() {
                assert_eq!(batch.column(0).as_primitive::<Int64Type>().value(0), 5 + index as i64);
                assert_eq!(batch.column(1).as_string::<i32>().iter().next().flatten(), texts[index]);
            }
        }
    }

    #[test]
    fn messages_are_split_at_the_size_limit_and_start_with_their_offset() {
        let format = format(r#"{"properties":{"a":{"type":"array","items":{"type":"string"}}},"required":["a"]}"#);
        let mut encoder = ArrowRowEncoder::new(&format);
        for offset in 1..=40 {
            let text = "x".repeat(if offset == 17 { 2 << 20 } else { 100_000 });
            encoder.push(offset, 0, format!(r#"{{"a":["{text}"]}}"#).as_bytes());
        }
        let mut offsets = Vec::new();
        let check = |message: &[u8]| {
            let [batch] = &decode(message)[..] else { panic!("one batch") };
            let found = batch.column(0).as_primitive::<Int64Type>().values();
            assert!(message.len() <= MAX_ARROW_MESSAGE_BYTES || found[..] == [17]);
            assert_eq!(first_offset_in_message(message), Some(found[0]));
            offsets.extend_from_slice(found);
        };
        encoder.flush_messages(check).expect("encoded");
        assert!(offsets.into_iter().eq(1..=40));
    }

    #[test]
    fn a_slice_is_charged_only_for_its_own_list_items() {
        let format = format(r#"{"properties":{"a":{"type":"array","items":{"type":"integer"}}},"required":["a"]}"#);
        let mut encoder = ArrowRowEncoder::new(&format);
        (0..1_000).for_each(|offset| encoder.push(offset, 0, br#"{"a":[1,2,3,4,5,6,7,8,9,10]}"#));
        let batch = encoder.take_batch().expect("valid").expect("rows");
        let taken = encoder.push_batch(&batch.slice(500, 500), 10_050);
        assert!((95..=100).contains(&taken) && encoder.bytes() <= 10_050, "{taken}");
        assert_eq!(encoder.take_batch().expect("valid"), Some(batch.slice(500, taken)));
    }

    #[test]
    fn a_row_that_does_not_fit_fails_the_flush() {
        let mut encoder = ArrowRowEncoder::new(&format(r#"{"properties":{"a":{"type":"integer"}},"required":["a"]}"#));
        [&br#"{"a":null}"#[..], br#"{"a":1}"#].into_iter().for_each(|row| encoder.push(1, 0, row));
        assert!(encoder.flush_messages(|_| panic!("a message with a missing row")).is_err());
    }
}
