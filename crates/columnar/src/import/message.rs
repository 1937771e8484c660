//! Converts a published Arrow IPC stream to JSON rows (docs/reference/protocol.md#arrow).
//!
//! The input is untrusted and is decoded on a shard. Time and memory are therefore bounded by the size of the message:
//! its framing is checked before Arrow decodes it, and its expanded size before any column is converted.

use arrow::array::{ArrayData, AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Field, SchemaRef};
use arrow::ipc::reader::StreamReader;
use arrow::ipc::{self, Type};
use flatbuffers::VerifierOptions;
use streamcast_proto::{PublishFrameError, canonical_size_limit};

use super::batches::{IngestChunkError, SourceBatches};
use super::expanded_size::expanded_bytes;
use super::options::IngestOptions;
use super::validate::BatchValidator;
use crate::ipc_encoder::ArrowRowFormat;
use crate::json::printer::ColumnJsonPrinter;
use crate::layout::TableLayout;
use crate::panic_guard::catch_decode_panic;

/// Key in the schema's metadata of the sequence number of the first row.
const SEQUENCE_KEY: &str = "streamcast.seq";

/// [`worst_case_bytes`] overestimates, so it may exceed the size limit by this factor.
const WORST_CASE_FACTOR: usize = 4;

/// Maximum number of record batches in a message, times the number of the stream's columns. Each column of each batch
/// is converted separately, even if it is absent from the message.
const MAX_COLUMN_CHUNKS: usize = 16_384;

/// The rows of a published Arrow IPC stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedArrowRows {
    /// The positive sequence number under the key `streamcast.seq` in the schema's metadata, if any.
    pub first_seq: Option<u64>,
    /// The idempotency key in the schema's metadata, for an insert over HTTP.
    pub idempotency_key: Option<String>,
    /// At least one row, as JSON objects that each end with a line feed. They have the stream's column types, but
    /// must still pass [`PublishFrameParser`](streamcast_proto::PublishFrameParser).
    pub ndjson: Vec<u8>,
}

impl PublishedArrowRows {
    /// Decodes `message` and converts its columns, matched by name, to those of `format`, like a bulk load.
    ///
    /// # Errors
    /// [`PublishFrameError::BadFrame`] unless `message` is one uncompressed IPC stream with rows.
    /// [`PublishFrameError::Rejected`] if a column or value does not fit, or the rows are too large.
    pub fn decode(message: &[u8], format: &ArrowRowFormat) -> Result<Self, PublishFrameError> {
        let decode = || Ok::<_, String>(decode_rows(message, format.layout()));
        catch_decode_panic(decode).map_err(bad_frame).flatten()
    }

    /// Returns the equivalent JSON publish frame: `[row, …]`, or `[seq, [row, …]]` with a sequence number.
    #[must_use]
    pub fn to_publish_frame(&self) -> Vec<u8> {
        let (start, end) = self.first_seq.map_or((String::new(), ""), |seq| (format!("[{seq},"), "]"));
        self.to_array_between(&start, end)
    }

    /// Returns the rows as a JSON array, between two texts.
    #[must_use]
    pub fn to_array_between(&self, start: &str, end: &str) -> Vec<u8> {
        let rows = self.ndjson.trim_ascii_end();
        let mut text = [start.as_bytes(), b"[", rows, b"]", end.as_bytes()].concat();
        text[start.len() + 1..][..rows.len()]
            .iter_mut()
            .for_each(|byte| *byte = if *byte == b'\n' { b',' } else { *byte });
        text
    }
}

fn bad_frame(reason: impl std::fmt::Display) -> PublishFrameError {
    PublishFrameError::BadFrame(format!("invalid Arrow IPC stream: {reason}"))
}

fn decode_rows(message: &[u8], layout: &TableLayout) -> Result<PublishedArrowRows, PublishFrameError> {
    let limit = canonical_size_limit(message.len());
    let too_large =
        || PublishFrameError::Rejected(format!("the rows exceed {limit} bytes when decoded; publish fewer rows"));
    let max_batches = (MAX_COLUMN_CHUNKS / layout.schema().columns().len().max(1)).max(1);
    check_framing(message, limit, max_batches).map_err(bad_frame)?;
    let reader = StreamReader::try_new(message, None).map_err(bad_frame)?;
    let schema = reader.schema();
    let (first_seq, idempotency_key) = (sequence_number(&schema)?, schema.metadata().get("streamcast.key").cloned());
    let source = SourceBatches { schema, batches: Box::new(std::iter::empty()), is_csv: false, delimiter: None };
    // As in JSON frames, an integer in an epoch column is in the column's unit.
    let options = IngestOptions { any_epoch: true, ..IngestOptions::default() };
    let validator = BatchValidator::new(layout, &source, &options)
        .map_err(|error| PublishFrameError::Rejected(error.to_string()))?;
    let (mut ndjson, mut rows, mut expanded, mut worst_case) = (Vec::new(), 0, 0, 0_usize);
    for batch in reader {
        let batch = batch.map_err(bad_frame)?;
        if batch.num_rows() == 0 {
            continue;
        }
        expanded += expanded_bytes(&batch, batch.num_rows(), limit as u64 - expanded).ok_or_else(too_large)?;
        worst_case = worst_case.saturating_add(worst_case_bytes(&batch, layout));
        if worst_case / WORST_CASE_FACTOR > limit {
            return Err(too_large());
        }
        let converted = validator.validate(&batch).map_err(|error| match error {
            IngestChunkError::InvalidRow(row, reason) => {
                PublishFrameError::Rejected(format!("row {}: {reason}", rows + row))
            }
            IngestChunkError::Unreadable(reason) => PublishFrameError::Rejected(reason),
        })?;
        let columns = layout.schema().columns();
        let printers =
            columns.iter().zip(&converted.columns).map(|(it, array)| ColumnJsonPrinter::for_column(it, array));
        let printers = printers.collect::<Result<Vec<_>, _>>().map_err(PublishFrameError::Rejected)?;
        let before = ndjson.len();
        for row in 0..converted.rows {
            // Growing by doubling would copy the text several times.
            if row == 1 {
                ndjson.reserve(((ndjson.len() - before + 16) * converted.rows).min(4 * message.len()));
            }
            if layout.schema().is_any_object() {
                ndjson.extend_from_slice(converted.columns[0].as_string::<i32>().value(row).as_bytes());
            } else {
                for (column, printer) in columns.iter().zip(&printers) {
                    ndjson.extend_from_slice(column.key_prefix());
                    printer.push(row, &mut ndjson);
                }
                ndjson.push(b'}');
            }
            ndjson.push(b'\n');
            if ndjson.len() > limit {
                return Err(too_large());
            }
        }
        rows += converted.rows as u64;
    }
    if rows == 0 {
        return Err(bad_frame("it has no rows"));
    }
    Ok(PublishedArrowRows { first_seq, idempotency_key, ndjson })
}

fn sequence_number(schema: &SchemaRef) -> Result<Option<u64>, PublishFrameError> {
    let invalid = || PublishFrameError::BadFrame(format!("{SEQUENCE_KEY} must be a positive integer"));
    let parse = |text: &String| text.parse().ok().filter(|seq| *seq > 0).ok_or_else(invalid);
    schema.metadata().get(SEQUENCE_KEY).map(parse).transpose()
}

/// Checks that `input` is exactly one stream, and that Arrow can decode it in time and memory proportional to `limit`.
pub(super) fn check_framing(mut input: &[u8], limit: usize, max_batches: usize) -> Result<(), String> {
    let truncated = || "it is truncated".to_owned();
    let (mut fields, mut batches, mut view_bytes) = (Vec::new(), 0, 0_usize);
    while !input.is_empty() {
        let Some(([0xff, 0xff, 0xff, 0xff, length @ ..], rest)) = input.split_first_chunk::<8>() else {
            return Err("expected the continuation marker of the streaming format".to_owned());
        };
        let (metadata, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(truncated)?;
        if metadata.is_empty() {
            return if rest.is_empty() { Ok(()) } else { Err("data follows its end".to_owned()) };
        }
        // Flatbuffers can refer to one table or string many times, and Arrow copies it for each reference.
        let options =
            VerifierOptions { max_tables: metadata.len(), max_apparent_size: 8 * metadata.len(), ..Default::default() };
        let message = ipc::root_as_message_with_opts(&options, metadata).map_err(|_| "corrupt metadata".to_owned())?;
        let body;
        (body, input) = rest.split_at_checked(message.bodyLength() as usize).ok_or_else(truncated)?;
        let dictionary = message.header_as_dictionary_batch();
        let Some(batch) = message.header_as_record_batch().or_else(|| dictionary?.data()) else {
            let schema = message.header_as_schema().filter(|_| fields.is_empty()).ok_or("unexpected message type")?;
            fields.extend(schema.fields().into_iter().flatten());
            fields.iter().try_for_each(|field| check_type(*field))?;
            continue;
        };
        batches += usize::from(dictionary.is_none());
        if batches > max_batches {
            return Err(format!("it has more than {max_batches} record batches"));
        }
        if batch.compression().is_some() || dictionary.is_some_and(|dictionary| dictionary.isDelta()) {
            return Err("compression and dictionary deltas are not supported".to_owned());
        }
        let range = |buffer: &ipc::Buffer| body.get(buffer.offset() as usize..)?.get(..buffer.length() as usize);
        let buffers: Option<Vec<_>> = batch.buffers().into_iter().flatten().map(range).collect();
        let buffers = buffers.filter(|all| all.iter().map(|buffer| buffer.len()).sum::<usize>() <= body.len());
        let mut buffers = buffers.ok_or("its buffers exceed their batch")?.into_iter();
        let mut counts = batch.variadicBufferCounts().into_iter().flatten();
        view_bytes = view_bytes.saturating_add(match dictionary {
            // The values of a dictionary are one array of scalars, which are views if they have variadic buffers.
            Some(_) => counts.next().and_then(|_| buffers.nth(1)).map_or(0, total_view_bytes),
            None => fields.iter().map(|field| field_view_bytes(*field, &mut buffers, &mut counts)).sum(),
        });
        if view_bytes > limit {
            return Err(format!("its string views exceed {limit} bytes"));
        }
    }
    Ok(())
}

/// Refuses the types in which many rows can share one nested value, for which [`worst_case_bytes`] would be too low.
fn check_type(field: ipc::Field<'_>) -> Result<(), String> {
    let children = || field.children().into_iter().flatten();
    let is_nested = |field: ipc::Field<'_>| field.children().is_some_and(|children| !children.is_empty());
    let is_supported = match field.type_type() {
        _ if field.dictionary().is_some() => !is_nested(field),
        Type::RunEndEncoded => !children().any(is_nested),
        other => !matches!(other, Type::Union | Type::ListView | Type::LargeListView),
    };
    if !is_supported {
        return Err(format!("the type of {:?} is not supported", field.name().unwrap_or_default()));
    }
    children().try_for_each(check_type)
}

/// Consumes the buffers of `field` and returns the total length of its string and binary views. Views can overlap, and
/// Arrow validates each one separately.
fn field_view_bytes<'a>(
    field: ipc::Field<'_>,
    buffers: &mut impl Iterator<Item = &'a [u8]>,
    variadic_counts: &mut impl Iterator<Item = i64>,
) -> usize {
    let (bytes, skipped) = match field.type_type() {
        _ if field.dictionary().is_some() => (0, 2),
        Type::Utf8View | Type::BinaryView => {
            (buffers.nth(1).map_or(0, total_view_bytes), variadic_counts.next().unwrap_or(0) as usize)
        }
        Type::Null | Type::RunEndEncoded => (0, 0),
        Type::Struct_ | Type::FixedSizeList => (0, 1),
        Type::Utf8 | Type::LargeUtf8 | Type::Binary | Type::LargeBinary => (0, 3),
        _ => (0, 2),
    };
    buffers.take(skipped).for_each(drop);
    let children = field.children().into_iter().flatten();
    bytes + children.map(|child| field_view_bytes(child, buffers, variadic_counts)).sum::<usize>()
}

/// Sums the lengths in a buffer of views, each of which has 16 bytes and starts with its length.
fn total_view_bytes(views: &[u8]) -> usize {
    views.as_chunks::<16>().0.iter().map(|view| u128::from_le_bytes(*view) as u32 as usize).sum()
}

/// Upper bound on the fixed-size slots and member names that `batch` needs in the stream's columns. Null and absent
/// values take no space in the message, but their full width afterwards.
fn worst_case_bytes(batch: &RecordBatch, layout: &TableLayout) -> usize {
    fn max_items(array: &ArrayData) -> usize {
        array.child_data().iter().map(max_items).fold(array.len(), usize::max)
    }
    fn item_bytes(field: &Field) -> usize {
        match field.data_type() {
            DataType::Struct(fields) => fields.iter().map(|field| field.name().len() + item_bytes(field)).sum(),
            DataType::List(item) | DataType::Map(item, _) => item_bytes(item),
            DataType::FixedSizeBinary(width) => *width as usize,
            other => other.primitive_width().unwrap_or(4),
        }
    }
    let declared = &layout.arrow().fields()[1..layout.timestamp_index()];
    let column_bytes = |field: &Field| {
        let nested = field.data_type().is_nested().then(|| batch.column_by_name(field.name())).flatten();
        nested.map_or(batch.num_rows(), |array| max_items(&array.to_data())).saturating_mul(item_bytes(field))
    };
    declared.iter().map(|field| column_bytes(field)).fold(0, usize::saturating_add)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{
        ArrayRef, DictionaryArray, Int32Array, ListArray, NullArray, RunArray, StringArray, StringViewArray,
        StringViewBuilder,
    };
    use arrow::buffer::OffsetBuffer;
    use arrow::ipc::CompressionType;
    use arrow::ipc::writer::{IpcWriteOptions, StreamWriter};
    use proptest::prelude::*;
    use streamcast_proto::{PublishFrameFormat, PublishFrameParser, Schema};

    use super::*;

    const SCHEMA: &str = r#"{"properties":{"s":{"type":["string","null"]},"n":{"type":["integer","null"]},
        "wide":{"type":["array","null"],"items":{"type":["string","null"],"contentEncoding":"base16","format":"bytes4096"}}}}"#;

    fn decode(message: &[u8]) -> Result<PublishedArrowRows, PublishFrameError> {
        let schema = Schema::compile_text(SCHEMA, true).expect("valid");
        PublishedArrowRows::decode(message, &ArrowRowFormat::new(Some(&schema), None).expect("a format"))
    }

    fn stream(columns: &[(&str, ArrayRef)], codec: Option<CompressionType>) -> Vec<u8> {
        let batch = RecordBatch::try_from_iter(columns.iter().cloned()).unwrap();
        let options = IpcWriteOptions::default().try_with_compression(codec).unwrap();
        let mut writer = StreamWriter::try_new_with_options(Vec::new(), &batch.schema(), options).unwrap();
        writer.write(&batch).unwrap();
        writer.into_inner().unwrap()
    }

    fn null_lists(items: usize) -> ArrayRef {
        let (item, offsets) = (Field::new("item", DataType::Null, true), OffsetBuffer::from_lengths([items]));
        Arc::new(ListArray::new(item.into(), offsets, Arc::new(NullArray::new(items)), None))
    }

    fn samples() -> [Vec<u8>; 4] {
        let text = "longer than an inline view";
        let strings: ArrayRef = Arc::new(StringArray::from(vec![text]));
        let dictionary: ArrayRef = Arc::new(DictionaryArray::new(Int32Array::from(vec![0]), strings.clone()));
        let number: ArrayRef = Arc::new(Int32Array::from(vec![7]));
        let runs = Arc::new(RunArray::try_new(&Int32Array::from(vec![1]), &strings).unwrap());
        [strings, dictionary, runs, Arc::new(StringViewArray::from(vec![text]))]
            .map(|text| stream(&[("wide", null_lists(1)), ("n", number.clone()), ("s", text)], None))
    }

    #[test]
    fn string_encodings_give_the_same_rows() {
        for message in samples() {
            let frame = decode(&message).expect("valid").to_publish_frame();
            assert_eq!(frame, br#"[{"s":"longer than an inline view","n":7,"wide":[null]}]"#);
        }
    }

    #[test]
    fn small_messages_cannot_expand_without_limit() {
        let text = "x".repeat(100_000);
        let mut views = StringViewBuilder::new();
        let block = views.append_block(text.as_bytes().into());
        (0..1_000).for_each(|_| views.try_append_view(block, 0, 100_000).unwrap());
        let (views, keys): (ArrayRef, _) = (Arc::new(views.finish()), Int32Array::from(vec![0; 1_000]));
        let strings: ArrayRef = Arc::new(StringArray::from(vec![text]));
        let repeated = Arc::new(DictionaryArray::new(keys, strings.clone()));
        let of_views = Arc::new(DictionaryArray::new(Int32Array::from(vec![0]), views.clone()));
        let numbers: ArrayRef = Arc::new(Int32Array::from(vec![0; 1_000]));
        for (message, reason) in [
            (stream(&[("n", numbers), ("s", views)], None), "views exceed"),
            (stream(&[("s", of_views)], None), "views exceed"),
            (stream(&[("s", repeated)], None), "when decoded"),
            (stream(&[("s", Arc::new(NullArray::new(1 << 40)))], None), "when decoded"),
            (stream(&[("wide", null_lists(1 << 20))], None), "when decoded"),
            (stream(&[("s", strings)], Some(CompressionType::ZSTD)), "compression"),
            (samples()[0].repeat(2), "follows its end"),
        ] {
            let error = decode(&message).expect_err(reason).to_string();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_096))]

        #[test]
        fn corrupt_messages_give_an_error_or_json_rows(
            sample in 0_usize..4,
            edits in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![Just(0xff), Just(0x7f), any::<u8>()]), 0..4),
            // Lengths and offsets are aligned 64-bit integers. Trusting a large one would exhaust memory.
            lengths in prop::collection::vec((any::<prop::sample::Index>(), 0_u32..64, -1_i64..2), 0..3),
            cut in prop::option::weighted(0.1, any::<prop::sample::Index>()),
        ) {
            let mut message = samples()[sample].clone();
            edits.into_iter().for_each(|(at, byte)| *at.get_mut(&mut message) = byte);
            for (at, bits, delta) in lengths {
                *at.get_mut(message.as_chunks_mut().0) = (1_i64 << bits).wrapping_add(delta).to_le_bytes();
            }
            message.truncate(cut.map_or(message.len(), |cut| cut.index(message.len())));
            if let Ok(rows) = decode(&message) {
                prop_assert!(rows.ndjson.len() <= canonical_size_limit(message.len()));
                let schema = Schema::compile_text(SCHEMA, true).expect("valid");
                let frame = PublishFrameParser::new().parse(Some(&schema), PublishFrameFormat::Plain, &rows.to_publish_frame());
                prop_assert_eq!(frame.expect("valid rows").rows.body, rows.ndjson);
            }
        }
    }
}
