//! Reads Parquet footers and protects them with a CRC-32.
//!
//! The footer maps offsets to row groups, so a replay that trusted a corrupt footer would silently skip rows.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::errors::{ParquetError, Result};
use parquet::file::FOOTER_SIZE;
use parquet::file::metadata::{FooterTail, KeyValue, ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::ChunkReader as _;

use super::checksum::CRC_HEX_DIGITS;
use super::thrift;
use crate::codec::reader::source::ParquetSource;
use crate::codec::writer::encodings::CREATED_BY;

/// Footer metadata key. The value is the footer's CRC-32 as eight hex digits, computed without those digits.
pub(crate) const FOOTER_CHECKSUM_KEY: &str = "streamcast.footer.crc32";

/// Thrift compact protocol header of a string field that directly follows the previous field; the length comes next.
const NEXT_IS_STRING: u8 = 0x18;
const END_OF_STRUCT: u8 = 0;

/// Returns a zeroed checksum entry for [`write_checksum`] to fill in. It must be the footer's last metadata entry.
pub(crate) fn checksum_placeholder() -> KeyValue {
    KeyValue::new(FOOTER_CHECKSUM_KEY.to_owned(), "0".repeat(CRC_HEX_DIGITS))
}

/// Overwrites the [`checksum_placeholder`] of a finished file with the footer's CRC-32.
pub(crate) fn write_checksum(file: &File) -> io::Result<()> {
    let (start, footer) = read_footer_bytes(&ParquetSource::from_file(file.try_clone()?)?)?;
    let digits = find_checksum(&footer).ok_or_else(|| io::Error::other("the footer has no checksum placeholder"))?;
    file.write_all_at(checksum_hex(&footer, &digits).as_bytes(), start + digits.start as u64)
}

/// Reads a footer with [`decode`] and derives its Arrow schema.
pub(crate) fn read(source: &ParquetSource) -> Result<ArrowReaderMetadata, String> {
    with_arrow_schema(decode(source)?)
}

/// Reads and decodes a footer, verifying its checksum if it has one. May panic on a corrupt footer.
pub(crate) fn decode(source: &ParquetSource) -> Result<ParquetMetaData, String> {
    let (_, footer) = read_footer_bytes(source).map_err(|error| error.to_string())?;
    if find_checksum(&footer).is_some_and(|digits| checksum_hex(&footer, &digits).as_bytes() != &footer[digits]) {
        return Err("checksum mismatch in the footer".to_owned());
    }
    thrift::check(&footer)?;
    ParquetMetaDataReader::decode_metadata(&footer).map_err(|error| error.to_string())
}

/// Derives the Arrow schema of a footer. The embedded Arrow schema is ignored, since its dictionary and view types would
/// only have to be cast back.
pub(crate) fn with_arrow_schema(metadata: ParquetMetaData) -> Result<ArrowReaderMetadata, String> {
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    ArrowReaderMetadata::try_new(Arc::new(metadata), options).map_err(|error| error.to_string())
}

/// Returns the footer's byte position and its Thrift bytes, without the trailing length and magic.
pub(crate) fn read_footer_bytes(source: &ParquetSource) -> Result<(u64, Bytes)> {
    let too_short = || ParquetError::EOF(format!("{} bytes are too few for the footer", source.length()));
    let end = source.length().checked_sub(FOOTER_SIZE as u64).ok_or_else(too_short)?;
    let tail = FooterTail::try_from(&source.get_bytes(end, FOOTER_SIZE)?[..])?;
    if tail.is_encrypted_footer() {
        return Err(ParquetError::General("encrypted files are not supported".to_owned()));
    }
    let length = tail.metadata_length();
    let start = end.checked_sub(length as u64).ok_or_else(too_short)?;
    Ok((start, source.get_bytes(start, length)?))
}

/// Locates the CRC-32 digits in the raw bytes of a Parquet footer, so that the footer can be verified before it is
/// decoded. Returns `None` unless `created_by` names this program, since another writer may have copied the metadata
/// entry.
fn find_checksum(footer: &[u8]) -> Option<Range<usize>> {
    let digits = find_digits(footer, FOOTER_CHECKSUM_KEY)?;
    match footer.get(digits.end..)? {
        [END_OF_STRUCT, NEXT_IS_STRING, _length, writer @ ..] if writer.starts_with(CREATED_BY.as_bytes()) => {
            Some(digits)
        }
        _ => None,
    }
}

/// Locates the eight-digit value of the metadata entry `key` in the raw bytes of a Parquet footer.
pub(crate) fn find_digits(footer: &[u8], key: &str) -> Option<Range<usize>> {
    let prefix = [key.as_bytes(), &[NEXT_IS_STRING, CRC_HEX_DIGITS as u8]].concat();
    let start = memchr::memmem::rfind(footer, &prefix)? + prefix.len();
    Some(start..start + CRC_HEX_DIGITS)
}

fn checksum_hex(footer: &[u8], digits: &Range<usize>) -> String {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&footer[..digits.start]);
    hasher.update(&footer[digits.end..]);
    format!("{:0CRC_HEX_DIGITS$x}", hasher.finalize())
}
