//! Reads the record batches of an Arrow IPC file.
//!
//! Arrow's `FileReader` rejects a file whose footer and messages declare different metadata versions. pyarrow writes
//! such files when asked for version 4, so this module drives the decoder directly.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::{Buffer, MutableBuffer};
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use arrow::ipc::convert::try_fb_to_schema;
use arrow::ipc::reader::FileDecoder;
use arrow::ipc::{Block, MetadataVersion, root_as_footer_with_opts};

use super::input::ByteCountingFileReader;
use crate::codec::layout_metadata::verifier_options;

/// Returns the schema and the record batches of an Arrow IPC file. `footer` must come from
/// `ArrowIpcSizeValidator::check_file`, which has validated the lengths that the footer declares.
pub(super) fn read_batches(
    mut file: ByteCountingFileReader,
    footer: &[u8],
) -> Result<(SchemaRef, impl Iterator<Item = Result<RecordBatch, ArrowError>> + use<>), ArrowError> {
    let invalid = |reason: &str| ArrowError::IpcError(reason.to_owned());
    let footer =
        root_as_footer_with_opts(&verifier_options(footer), footer).map_err(|error| invalid(&error.to_string()))?;
    let (Some(schema), Some(blocks)) = (footer.schema(), footer.recordBatches()) else {
        return Err(invalid("the footer lacks the schema or the list of record batches"));
    };
    if !schema.endianness().equals_to_target_endianness() {
        return Err(invalid("the file's byte order differs from this machine's"));
    }
    let schema = Arc::new(try_fb_to_schema(schema)?);
    // Passing `V1` stops Arrow from rejecting IPC messages whose metadata version differs from the footer's. Each
    // message is still decoded according to its own version.
    let mut decoder = FileDecoder::new(Arc::clone(&schema), MetadataVersion::V1);
    for block in footer.dictionaries().into_iter().flatten() {
        decoder.read_dictionary(block, &read_block(&mut file, block)?)?;
    }
    let blocks: Vec<Block> = blocks.iter().copied().collect();
    let batches = blocks.into_iter().map(move |block| {
        let batch = decoder.read_record_batch(&block, &read_block(&mut file, &block)?)?;
        batch.ok_or_else(|| invalid("a block has no record batch"))
    });
    Ok((schema, batches))
}

fn read_block(file: &mut ByteCountingFileReader, block: &Block) -> Result<Buffer, ArrowError> {
    let mut bytes = MutableBuffer::from_len_zeroed(block.metaDataLength() as usize + block.bodyLength() as usize);
    file.seek(SeekFrom::Start(block.offset().cast_unsigned()))?;
    file.read_exact(&mut bytes)?;
    Ok(bytes.into())
}
