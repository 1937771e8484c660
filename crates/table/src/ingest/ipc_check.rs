//! Checks the lengths that an Arrow IPC file or stream declares, before arrow-ipc decodes it.
//!
//! The decoder allocates whatever a footer, message or compressed buffer declares, and a failed allocation aborts the
//! process. It also stops without an error at an early end-of-stream marker or an empty message, which would drop rows.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;

use arrow::ipc::reader::read_footer_length;
use arrow::ipc::{CompressionType, Message, RecordBatch, root_as_footer_with_opts, root_as_message_with_opts};
use streamcast_columnar::InputFileError;

use crate::codec::layout_metadata::verifier_options;

/// Length of the prefix of a message (continuation marker and metadata length) and of a compressed buffer.
const PREFIX_BYTES: u64 = 8;

/// Length of the end of an IPC file: the footer length and `ARROW1`.
const TRAILER_BYTES: u64 = 10;

/// Maximum size of a footer or of a message's metadata.
const MAX_METADATA_BYTES: u64 = 64 << 20;

/// Largest possible compression ratio of LZ4.
const MAX_LZ4_RATIO: u64 = 255;

/// Verifies that every message of an Arrow IPC input lies within the file and fits in memory when decoded.
pub(super) struct ArrowIpcSizeValidator<'a> {
    file: &'a File,
    file_bytes: u64,
    memory_limit: u64,
    /// Decoded size of each Arrow IPC dictionary, by id. Dictionaries count towards the memory limit, because the
    /// decoder keeps them while it reads record batches.
    dictionary_bytes: HashMap<i64, u64>,
}

impl<'a> ArrowIpcSizeValidator<'a> {
    /// Creates a validator for an Arrow IPC file that allows `memory_limit` bytes for one record batch plus all
    /// dictionaries.
    pub(super) fn new(file: &'a File, memory_limit: u64) -> Result<Self, InputFileError> {
        let file_bytes = file.metadata().map_err(InputFileError::unreadable)?.len();
        Ok(Self { file, file_bytes, memory_limit, dictionary_bytes: HashMap::new() })
    }

    /// Checks the IPC file format: the footer and every block that it lists. Returns the footer's bytes.
    pub(super) fn check_file(mut self) -> Result<Vec<u8>, InputFileError> {
        let corrupt = || InputFileError::unreadable("corrupt Arrow footer");
        let footer_end = self.file_bytes.checked_sub(TRAILER_BYTES).ok_or_else(corrupt)?;
        let footer_bytes = read_footer_length(self.read_array(footer_end)?).map_err(InputFileError::unreadable)? as u64;
        let encoded = self.read_metadata(footer_end.checked_sub(footer_bytes).ok_or_else(corrupt)?, footer_bytes)?;
        let footer =
            root_as_footer_with_opts(&verifier_options(&encoded), &encoded).map_err(InputFileError::unreadable)?;
        for block in footer.dictionaries().into_iter().chain(footer.recordBatches()).flatten() {
            // Validate the lengths in the Arrow IPC footer's block entry, because the decoder uses those and ignores
            // the lengths in the message itself.
            let (start, body_bytes) = (block.offset().cast_unsigned(), block.bodyLength().cast_unsigned());
            let header_bytes = u64::try_from(block.metaDataLength()).map_err(|_| corrupt())?;
            if start.saturating_add(header_bytes).saturating_add(body_bytes) > footer_end {
                return Err(corrupt());
            }
            let metadata = self.read_message(start)?.ok_or_else(corrupt)?;
            self.check_body(&parse_message(&metadata)?, start + header_bytes, body_bytes)?;
        }
        Ok(encoded)
    }

    /// Checks the IPC streaming format: every message, and that nothing follows the end-of-stream marker.
    pub(super) fn check_stream(mut self) -> Result<(), InputFileError> {
        let mut position = 0;
        while position < self.file_bytes {
            let Some(metadata) = self.read_message(position)? else {
                if position + PREFIX_BYTES < self.file_bytes {
                    return Err(InputFileError::ConcatenatedStreams);
                }
                break;
            };
            let message = parse_message(&metadata)?;
            let body_start = position + PREFIX_BYTES + metadata.len() as u64;
            let body_bytes = message.bodyLength().cast_unsigned();
            self.check_range(body_start, body_bytes)?;
            self.check_body(&message, body_start, body_bytes)?;
            position = body_start + body_bytes;
        }
        Ok(())
    }

    /// Checks that `message`, whose body has `body_bytes` bytes from byte `start`, fits in memory when decoded.
    fn check_body(&mut self, message: &Message<'_>, start: u64, body_bytes: u64) -> Result<(), InputFileError> {
        let mut needed = body_bytes;
        if let Some(batch) = message.header_as_record_batch() {
            needed = needed.max(self.decoded_bytes(&batch, start, body_bytes)?);
        } else if let Some(dictionary) = message.header_as_dictionary_batch()
            && let Some(batch) = dictionary.data()
        {
            let decoded = self.decoded_bytes(&batch, start, body_bytes)?;
            let total = self.dictionary_bytes.entry(dictionary.id()).or_default();
            *total = if dictionary.isDelta() { total.saturating_add(decoded) } else { decoded };
        } else if message.header_as_schema().is_none() {
            return Err(InputFileError::unreadable(format!("unexpected Arrow message before byte {start}")));
        }
        let bytes = self.dictionary_bytes.values().fold(needed, |sum, bytes| sum.saturating_add(*bytes));
        if !fits_in_memory(bytes, self.memory_limit) {
            return Err(InputFileError::BatchTooLarge { bytes });
        }
        Ok(())
    }

    /// Returns the memory that a batch needs after decompression, in bytes.
    fn decoded_bytes(&self, batch: &RecordBatch<'_>, body_start: u64, body_bytes: u64) -> Result<u64, InputFileError> {
        let codec = batch.compression().map(|compression| compression.codec());
        let mut total = 0_u64;
        for buffer in batch.buffers().into_iter().flatten() {
            let (offset, length) = (buffer.offset().cast_unsigned(), buffer.length().cast_unsigned());
            if offset.saturating_add(length) > body_bytes {
                return Err(InputFileError::unreadable("an Arrow buffer lies outside its batch"));
            }
            let decoded = match codec {
                Some(codec) if length >= PREFIX_BYTES => self.decompressed_bytes(codec, body_start + offset, length)?,
                _ => length,
            };
            total = total.saturating_add(decoded);
        }
        // Count null-typed Arrow list items towards the memory estimate: they take no bytes in the file, but need
        // memory once they are cast to the table's column type.
        let items = batch.nodes().into_iter().flatten().map(|node| node.length().cast_unsigned()).max().unwrap_or(0);
        if items > batch.length().cast_unsigned().max(total.saturating_mul(8)) {
            total = total.saturating_add(items.saturating_mul(8));
        }
        Ok(total)
    }

    /// Returns the decompressed size declared by the compressed Arrow IPC buffer that has `length` bytes at file
    /// position `start`.
    fn decompressed_bytes(&self, codec: CompressionType, start: u64, length: u64) -> Result<u64, InputFileError> {
        // In Arrow IPC, a negative declared size means that the buffer is stored uncompressed, so use its stored
        // length.
        let Ok(declared) = u64::try_from(i64::from_le_bytes(self.read_array(start)?)) else { return Ok(length) };
        // Verify the real size of an LZ4 buffer that could exhaust memory. Arrow stops decompressing zstd at the
        // declared size, but decompresses LZ4 completely before comparing sizes.
        if codec == CompressionType::LZ4_FRAME
            && !fits_in_memory(length.saturating_mul(MAX_LZ4_RATIO), self.memory_limit)
        {
            let input = PreadFileReader { file: self.file, position: start + PREFIX_BYTES };
            let mut output = lz4_flex::frame::FrameDecoder::new(input.take(length - PREFIX_BYTES)).take(declared + 1);
            if io::copy(&mut output, &mut io::sink()).map_err(InputFileError::unreadable)? != declared {
                return Err(InputFileError::unreadable("an LZ4 buffer does not have its declared size"));
            }
        }
        Ok(declared)
    }

    /// Reads the metadata of the message at byte `start`; `None` for the end-of-stream marker.
    fn read_message(&self, start: u64) -> Result<Option<Vec<u8>>, InputFileError> {
        let [0xff, 0xff, 0xff, 0xff, length @ ..] = self.read_array::<8>(start)? else {
            return Err(InputFileError::unreadable(format!("no Arrow message at byte {start}")));
        };
        match u32::from_le_bytes(length) {
            0 => Ok(None),
            length => self.read_metadata(start + PREFIX_BYTES, length.into()).map(Some),
        }
    }

    fn read_metadata(&self, start: u64, length: u64) -> Result<Vec<u8>, InputFileError> {
        if length > MAX_METADATA_BYTES {
            return Err(InputFileError::unreadable(format!("the Arrow metadata at byte {start} is too large")));
        }
        self.check_range(start, length)?;
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, start).map_err(InputFileError::unreadable)?;
        Ok(bytes)
    }

    fn read_array<const N: usize>(&self, start: u64) -> Result<[u8; N], InputFileError> {
        self.check_range(start, N as u64)?;
        let mut bytes = [0; N];
        self.file.read_exact_at(&mut bytes, start).map_err(InputFileError::unreadable)?;
        Ok(bytes)
    }

    fn check_range(&self, start: u64, length: u64) -> Result<(), InputFileError> {
        if start.saturating_add(length) > self.file_bytes {
            let reason =
                format!("truncated Arrow message: {length} bytes at byte {start} are past the end of the file");
            return Err(InputFileError::Unreadable(reason));
        }
        Ok(())
    }
}

/// Whether an allocation of `bytes` is within `memory_limit` and would succeed. The trial allocation is never written,
/// so it uses no physical memory.
pub(super) fn fits_in_memory(bytes: u64, memory_limit: u64) -> bool {
    let mut probe = Vec::<u8>::new();
    let fits = bytes <= memory_limit && probe.try_reserve_exact(bytes as usize).is_ok();
    // Pass the trial allocation to `black_box`; otherwise the optimizer would remove it and assume that it succeeds.
    std::hint::black_box(probe);
    fits
}

fn parse_message(metadata: &[u8]) -> Result<Message<'_>, InputFileError> {
    root_as_message_with_opts(&verifier_options(metadata), metadata).map_err(InputFileError::unreadable)
}

/// Sequential reader from a byte position of a file that leaves the file's own cursor unchanged.
struct PreadFileReader<'a> {
    file: &'a File,
    position: u64,
}

impl io::Read for PreadFileReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(out, self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::sync::Arc;

    use arrow::array::{ArrayRef, DictionaryArray, Int32Array, ListArray, NullArray, RecordBatch, StringArray};
    use arrow::buffer::OffsetBuffer;
    use arrow::datatypes::{DataType, Field};
    use arrow::ipc::writer::{FileWriter, IpcWriteOptions, StreamWriter};

    use super::*;

    /// Length of the test data's only string; distinctive enough to be found in the encoded bytes.
    const TEXT_BYTES: u64 = 1_234_567;

    fn text() -> ArrayRef {
        Arc::new(StringArray::from(vec!["a".repeat(TEXT_BYTES as usize)]))
    }

    fn stream(column: ArrayRef, codec: Option<CompressionType>) -> Vec<u8> {
        let batch = RecordBatch::try_from_iter([("s", column)]).unwrap();
        let options = IpcWriteOptions::default().try_with_compression(codec).unwrap();
        let mut writer = StreamWriter::try_new_with_options(Vec::new(), &batch.schema(), options).unwrap();
        writer.write(&batch).unwrap();
        writer.into_inner().unwrap()
    }

    fn file_with(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn check_stream(bytes: &[u8], memory_limit: u64) -> Result<(), InputFileError> {
        ArrowIpcSizeValidator::new(&file_with(bytes), memory_limit)?.check_stream()
    }

    fn with_declared_size(mut bytes: Vec<u8>, size: u64) -> Vec<u8> {
        let at = memchr::memmem::rfind(&bytes, &TEXT_BYTES.to_le_bytes()).unwrap();
        bytes[at..at + 8].copy_from_slice(&size.to_le_bytes());
        bytes
    }

    #[test]
    fn batches_and_dictionaries_must_fit_the_memory_limit() {
        let dictionary: ArrayRef = Arc::new(DictionaryArray::new(Int32Array::from(vec![0]), text()));
        for column in [text(), dictionary] {
            for codec in [None, Some(CompressionType::LZ4_FRAME), Some(CompressionType::ZSTD)] {
                let bytes = stream(column.clone(), codec);
                check_stream(&bytes, 3 * TEXT_BYTES).unwrap();
                let result = check_stream(&bytes, TEXT_BYTES - 1);
                assert!(matches!(result, Err(InputFileError::BatchTooLarge { .. })), "{codec:?}: {result:?}");
            }
        }
    }

    #[test]
    fn declared_size_that_cannot_be_allocated_is_rejected_without_a_limit() {
        for codec in [CompressionType::LZ4_FRAME, CompressionType::ZSTD] {
            let result = check_stream(&with_declared_size(stream(text(), Some(codec)), 1 << 60), u64::MAX);
            assert!(matches!(result, Err(InputFileError::BatchTooLarge { .. })), "{codec:?}: {result:?}");
        }
    }

    #[test]
    fn lz4_buffer_cannot_exceed_the_limit_by_understating_its_size() {
        let bytes = with_declared_size(stream(text(), Some(CompressionType::LZ4_FRAME)), 10);
        let error = check_stream(&bytes, TEXT_BYTES / 2).unwrap_err().to_string();
        assert!(error.contains("declared size"), "{error}");
    }

    #[test]
    fn null_typed_list_items_count_against_the_limit() {
        let item = Arc::new(Field::new("item", DataType::Null, true));
        let list = ListArray::new(item, OffsetBuffer::from_lengths([1 << 20]), Arc::new(NullArray::new(1 << 20)), None);
        let bytes = stream(Arc::new(list), None);
        check_stream(&bytes, 9 << 20).unwrap();
        assert!(matches!(check_stream(&bytes, 1 << 20), Err(InputFileError::BatchTooLarge { .. })));
    }

    #[test]
    fn truncated_and_concatenated_streams_are_rejected() {
        let bytes = stream(text(), None);
        for length in [3, 20, bytes.len() / 2, bytes.len() - 6] {
            let error = check_stream(&bytes[..length], u64::MAX).unwrap_err().to_string();
            assert!(error.contains("truncated"), "{length}: {error}");
        }
        check_stream(&bytes[..bytes.len() - 8], u64::MAX).expect("the end-of-stream marker is optional");
        assert!(matches!(check_stream(&bytes.repeat(2), u64::MAX), Err(InputFileError::ConcatenatedStreams)));
    }

    #[test]
    fn footer_block_must_lie_within_the_file() {
        let batch = RecordBatch::try_from_iter([("s", text())]).unwrap();
        let mut writer = FileWriter::try_new(Vec::new(), &batch.schema()).unwrap();
        writer.write(&batch).unwrap();
        let mut bytes = writer.into_inner().unwrap();
        let check = |bytes: &[u8]| ArrowIpcSizeValidator::new(&file_with(bytes), u64::MAX)?.check_file();
        check(&bytes).unwrap();

        let footer_end = bytes.len() - TRAILER_BYTES as usize;
        let footer_start = footer_end - read_footer_length(bytes[footer_end..].try_into().unwrap()).unwrap();
        let footer = arrow::ipc::root_as_footer(&bytes[footer_start..footer_end]).unwrap();
        let body_length = footer.recordBatches().unwrap().get(0).bodyLength();
        let at = memchr::memmem::rfind(&bytes, &body_length.to_le_bytes()).unwrap();
        bytes[at + 6] = 1;
        assert_eq!(check(&bytes).unwrap_err().to_string(), "corrupt Arrow footer");
    }
}
