//! CRC-32 checksums of Parquet row groups.
//!
//! Decoders miss most bit flips in a page, and compaction would make such corruption permanent. The parquet crate does
//! not write Parquet's per-page CRC, so the checksums are stored in the footer's key-value metadata.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use parquet::file::metadata::{KeyValue, ParquetMetaData};
use parquet::file::reader::ChunkReader as _;

use crate::codec::reader::plan;
use crate::codec::reader::source::ParquetSource;
use crate::codec::writer::encodings::is_written_by_us;

/// Footer metadata key. The value concatenates the CRC-32 of each row group's pages, eight hex digits per group.
const CHECKSUMS_KEY: &str = "streamcast.crc32";
pub(crate) const CRC_HEX_DIGITS: usize = 8;

/// Bytes read and hashed per step when verifying a row group (tens of microseconds of CPU).
const READ_CHUNK_BYTES: u64 = 128 << 10;

/// Time for which a verified row group of a local file is not verified again. Without this cache, a reader of single
/// rows would hash megabytes per row.
const VERIFIED_TTL: Duration = Duration::from_secs(60);
const MAX_VERIFIED_GROUPS: usize = 256;

/// Cache of verified row groups as (verification time, file path, row group index), oldest first.
type VerifiedRowGroups = VecDeque<(Instant, String, usize)>;

fn verified_groups() -> MutexGuard<'static, VerifiedRowGroups> {
    static VERIFIED: Mutex<VerifiedRowGroups> = Mutex::new(VecDeque::new());
    let mut verified = VERIFIED.lock().unwrap_or_else(PoisonError::into_inner);
    let old = verified.partition_point(|(at, ..)| at.elapsed() >= VERIFIED_TTL);
    let evicted = old.max(verified.len().saturating_sub(MAX_VERIFIED_GROUPS));
    verified.drain(..evicted);
    verified
}

/// Writer adapter that computes a CRC-32 for each row group written through it.
pub(crate) struct ChecksumWriter<W> {
    file: W,
    hasher: crc32fast::Hasher,
    checksums: String,
}

impl<W> ChecksumWriter<W> {
    pub(crate) fn new(file: W) -> Self {
        Self { file, hasher: crc32fast::Hasher::new(), checksums: String::new() }
    }

    /// Starts the checksum of a new row group.
    pub(crate) fn begin_group(&mut self) {
        self.hasher.reset();
    }

    /// Finishes the CRC-32 of the Parquet row group just written and keeps it for the file's footer.
    pub(crate) fn end_group(&mut self) {
        self.checksums += &format!("{:0CRC_HEX_DIGITS$x}", std::mem::take(&mut self.hasher).finalize());
    }

    /// Returns the footer metadata entry that holds all row group checksums.
    pub(crate) fn footer_entry(&self) -> KeyValue {
        KeyValue::new(CHECKSUMS_KEY.to_owned(), self.checksums.clone())
    }
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Returns a file's row group checksums. Ignores files of other writers, which may have copied the key while rewriting
/// the data.
pub(crate) fn stored_checksums(metadata: &ParquetMetaData) -> Option<&str> {
    let key = metadata.file_metadata().key_value_metadata()?.iter().find(|pair| pair.key == CHECKSUMS_KEY)?;
    key.value.as_deref().filter(|_| is_written_by_us(metadata))
}

/// Returns the hex digits of one row group's checksum.
pub(crate) fn stored_checksum(metadata: &ParquetMetaData, group: usize) -> Option<&str> {
    stored_checksums(metadata)?.get(group * CRC_HEX_DIGITS..(group + 1) * CRC_HEX_DIGITS)
}

/// Reads a row group and verifies its CRC-32. Files without checksums always pass.
pub(crate) fn verify_row_group(source: &ParquetSource, metadata: &ParquetMetaData, group: usize) -> Result<(), String> {
    let expected = stored_checksum(metadata, group);
    let Some((expected, (start, length))) = expected.zip(plan::byte_range(metadata, group)) else { return Ok(()) };
    if source.is_local() && verified_groups().iter().any(|(_, path, known)| *known == group && path == source.name()) {
        return Ok(());
    }
    let (mut sum, end) = (crc32fast::Hasher::new(), start.saturating_add(length));
    for at in (start..end).step_by(READ_CHUNK_BYTES as usize) {
        let chunk = source.get_bytes(at, READ_CHUNK_BYTES.min(end - at) as usize);
        sum.update(&chunk.map_err(|error| error.to_string())?);
    }
    if u32::from_str_radix(expected, 16) != Ok(sum.finalize()) {
        return Err(format!("checksum mismatch in the row group at bytes {start} to {end}"));
    }
    if source.is_local() {
        verified_groups().push_back((Instant::now(), source.name().to_owned(), group));
    }
    Ok(())
}
