//! Loads the page index (column and offset indexes) of a Parquet file and protects it with a CRC-32.
//!
//! A query that trusted a corrupt index would silently skip pages. Replays do not read the index.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use parquet::DecodeResult;
use parquet::file::metadata::{KeyValue, PageIndexPolicy, ParquetMetaData, ParquetMetaDataPushDecoder};
use parquet::file::reader::ChunkReader as _;

use super::checksum::CRC_HEX_DIGITS;
use super::{footer, thrift};
use crate::codec::reader::source::ParquetSource;
use crate::codec::writer::encodings::is_written_by_us;

/// Footer metadata key. The value is the CRC-32 of all index bytes, as eight hex digits.
const CHECKSUM_KEY: &str = "streamcast.index.crc32";

/// Returns a zeroed footer entry for [`write_checksum`] to fill in.
pub(crate) fn checksum_placeholder() -> KeyValue {
    KeyValue::new(CHECKSUM_KEY.to_owned(), "0".repeat(CRC_HEX_DIGITS))
}

/// Overwrites the [`checksum_placeholder`] of a finished file. Must precede [`footer::write_checksum`].
pub(crate) fn write_checksum(file: &File, metadata: &ParquetMetaData) -> io::Result<()> {
    let source = ParquetSource::from_file(file.try_clone()?)?;
    let range = byte_range(metadata).unwrap_or_default();
    let checksum = checksum_hex(&source.get_bytes(range.start, (range.end - range.start) as usize)?);
    let (start, footer) = footer::read_footer_bytes(&source)?;
    let digits = footer::find_digits(&footer, CHECKSUM_KEY)
        .ok_or_else(|| io::Error::other("the footer has no placeholder for the page index checksum"))?;
    file.write_all_at(checksum.as_bytes(), start + digits.start as u64)
}

/// Adds the page index to a decoded footer, verifying its checksum if it has one. May panic on a corrupt index.
pub(crate) fn load(source: &ParquetSource, metadata: ParquetMetaData) -> Result<ParquetMetaData, String> {
    let Some(range) = byte_range(&metadata) else { return Ok(metadata) };
    let bytes = source.get_bytes(range.start, (range.end - range.start) as usize).map_err(|error| error.to_string())?;
    let mut entries = metadata.file_metadata().key_value_metadata().into_iter().flatten();
    let stored = entries.find(|entry| entry.key == CHECKSUM_KEY).and_then(|entry| entry.value.as_deref());
    if is_written_by_us(&metadata) && stored.is_some_and(|stored| stored != checksum_hex(&bytes)) {
        return Err("checksum mismatch in the page index".to_owned());
    }
    for (index, fields) in indexes(&metadata) {
        let index = &bytes[(index.start - range.start) as usize..(index.end - range.start) as usize];
        thrift::check_struct(index, fields).ok_or("the page index is malformed")?;
    }
    let decoded = ParquetMetaDataPushDecoder::try_new_with_metadata(source.length(), metadata).and_then(|decoder| {
        let mut decoder = decoder.with_page_index_policy(PageIndexPolicy::Optional);
        decoder.push_range(range, bytes)?;
        decoder.try_decode()
    });
    match decoded.map_err(|error| error.to_string())? {
        DecodeResult::Data(metadata) => Ok(metadata),
        _ => Err("the page index is incomplete".to_owned()),
    }
}

/// Lists the byte range and Thrift type of every column index and offset index.
fn indexes(metadata: &ParquetMetaData) -> impl Iterator<Item = (Range<u64>, &'static [thrift::ThriftType])> {
    let range = |start: Option<i64>, length: Option<i32>| {
        let start = u64::try_from(start?).ok()?;
        Some(start..start + u64::try_from(length?).ok()?)
    };
    metadata.row_groups().iter().flat_map(|group| group.columns()).flat_map(move |chunk| {
        let column = range(chunk.column_index_offset(), chunk.column_index_length());
        let offset = range(chunk.offset_index_offset(), chunk.offset_index_length());
        column.zip(Some(thrift::COLUMN_INDEX)).into_iter().chain(offset.zip(Some(thrift::OFFSET_INDEX)))
    })
}

/// Returns the byte range that covers all indexes.
fn byte_range(metadata: &ParquetMetaData) -> Option<Range<u64>> {
    indexes(metadata).map(|(range, _)| range).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
}

fn checksum_hex(bytes: &[u8]) -> String {
    format!("{:0CRC_HEX_DIGITS$x}", crc32fast::hash(bytes))
}
