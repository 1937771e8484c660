//! The footer of a Parquet file, and its checksum.
//!
//! It says which row groups hold which offsets. A replay that believed a damaged one would pass rows over and tell nobody.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::errors::{ParquetError, Result};
use parquet::file::FOOTER_SIZE;
use parquet::file::metadata::{FooterTail, KeyValue, ParquetMetaDataReader};
use parquet::file::reader::ChunkReader as _;

use super::checksum::DIGITS;
use super::encodings::WRITER;
use super::source::Source;
use super::thrift;

/// The key. Its value is the CRC-32 of the footer without these eight hexadecimal digits.
pub(super) const KEY: &str = "streamcast.footer.crc32";

/// Bytes of Thrift's compact protocol. A string has its length before it.
const NEXT_IS_STRING: u8 = 0x18;
const END_OF_STRUCT: u8 = 0;

/// Keeps the place for the checksum until [`sum_up`] knows it. It is to be the last key.
pub(super) fn blank_key() -> KeyValue {
    KeyValue::new(KEY.to_owned(), "0".repeat(DIGITS))
}

/// Writes the checksum into a complete file that has the [`blank_key`].
pub(super) fn sum_up(file: &File) -> io::Result<()> {
    let (start, footer) = bytes_of(&Source::open_file(file.try_clone()?)?)?;
    let digits = digits_in(&footer).ok_or_else(|| io::Error::other("its footer has no place for a checksum"))?;
    file.write_all_at(sum(&footer, &digits).as_bytes(), start + digits.start as u64)
}

/// Reads a footer. That of another writer passes as it is, and so does one without a checksum. May panic if it is damaged.
///
/// Columns have the types that Parquet gives them: dictionaries and views of the writer would only have to be undone.
pub(super) fn read(source: &Source) -> Result<ArrowReaderMetadata, String> {
    let (_, footer) = bytes_of(source).map_err(|error| error.to_string())?;
    if digits_in(&footer).is_some_and(|digits| sum(&footer, &digits).as_bytes() != &footer[digits]) {
        return Err("it is damaged: its footer does not have the checksum that it was written with".to_owned());
    }
    thrift::check(&footer)?;
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    ParquetMetaDataReader::decode_metadata(&footer)
        .and_then(|metadata| ArrowReaderMetadata::try_new(Arc::new(metadata), options))
        .map_err(|error| error.to_string())
}

/// Where the footer begins, and its bytes without the length and the mark that end the file.
fn bytes_of(source: &Source) -> Result<(u64, Bytes)> {
    let too_short = || ParquetError::EOF(format!("its {} bytes are too few for its footer", source.length()));
    let end = source.length().checked_sub(FOOTER_SIZE as u64).ok_or_else(too_short)?;
    let tail = FooterTail::try_from(&source.get_bytes(end, FOOTER_SIZE)?[..])?;
    if tail.is_encrypted_footer() {
        return Err(ParquetError::General("it is encrypted".to_owned()));
    }
    let length = tail.metadata_length();
    let start = end.checked_sub(length as u64).ok_or_else(too_short)?;
    Ok((start, source.get_bytes(start, length)?))
}

/// The place of the checksum, unless another program has taken the key over from a file of ours. It is found without decoding,
/// which believes any length: names and bounds of columns come before it, and the writer's name right after.
fn digits_in(footer: &[u8]) -> Option<Range<usize>> {
    let lead = [KEY.as_bytes(), &[NEXT_IS_STRING, DIGITS as u8]].concat();
    let start = memchr::memmem::rfind(footer, &lead)? + lead.len();
    match footer.get(start + DIGITS..)? {
        [END_OF_STRUCT, NEXT_IS_STRING, _length, writer @ ..] if writer.starts_with(WRITER.as_bytes()) => {
            Some(start..start + DIGITS)
        }
        _ => None,
    }
}

fn sum(footer: &[u8], digits: &Range<usize>) -> String {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&footer[..digits.start]);
    sum.update(&footer[digits.end..]);
    format!("{:0DIGITS$x}", sum.finalize())
}
