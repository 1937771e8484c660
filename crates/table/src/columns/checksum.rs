//! Checksums of row groups. Most bits of a page can change without any decoder noticing, and a merge would make that permanent.
//!
//! Parquet has room for one in the header of each page, which the library does not fill. So the footer has a key for them.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use parquet::file::metadata::{KeyValue, ParquetMetaData};
use parquet::file::reader::ChunkReader as _;

use super::encodings::is_ours;
use super::plan;
use super::source::Source;

/// The key. Its value is the CRC-32 of each row group, from its first page to its last, as eight hexadecimal digits.
const KEY: &str = "streamcast.crc32";
pub(super) const DIGITS: usize = 8;

/// Bytes that are checked in one go: some tens of microseconds.
const PIECE_BYTES: u64 = 128 << 10;

/// A row group of a local file that was found intact is believed for so long, unless so many were found after it: whoever reads
/// a row at a time would read megabytes for each.
const BELIEVED: Duration = Duration::from_secs(60);
const MAX_BELIEVED: usize = 256;

/// When it was, the file's path and the group, oldest first.
type Intact = VecDeque<(Instant, String, usize)>;

fn intact() -> MutexGuard<'static, Intact> {
    static INTACT: Mutex<Intact> = Mutex::new(VecDeque::new());
    let mut intact = INTACT.lock().unwrap_or_else(PoisonError::into_inner);
    let old = intact.partition_point(|(at, ..)| at.elapsed() >= BELIEVED);
    let gone = old.max(intact.len().saturating_sub(MAX_BELIEVED));
    intact.drain(..gone);
    intact
}

/// A file that sums up what is written to it.
pub(super) struct Summing<W> {
    file: W,
    sum: crc32fast::Hasher,
    sums: String,
}

impl<W> Summing<W> {
    pub(super) fn new(file: W) -> Self {
        Self { file, sum: crc32fast::Hasher::new(), sums: String::new() }
    }

    /// What follows is a row group.
    pub(super) fn begin_group(&mut self) {
        self.sum.reset();
    }

    /// All of it is written.
    pub(super) fn end_group(&mut self) {
        self.sums += &format!("{:0DIGITS$x}", std::mem::take(&mut self.sum).finalize());
    }

    /// What the footer is to say of them.
    pub(super) fn key(&self) -> KeyValue {
        KeyValue::new(KEY.to_owned(), self.sums.clone())
    }
}

impl<W: Write> Write for Summing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.sum.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The checksums of a file that this program has written with some. Another program may have taken the key over from one of ours.
pub(super) fn sums(metadata: &ParquetMetaData) -> Option<&str> {
    let key = metadata.file_metadata().key_value_metadata()?.iter().find(|pair| pair.key == KEY)?;
    key.value.as_deref().filter(|_| is_ours(metadata))
}

/// Reads a row group and compares. Files without [`sums`] pass.
pub(super) fn check(source: &Source, metadata: &ParquetMetaData, group: usize) -> Result<(), String> {
    let kept = sums(metadata).and_then(|sums| sums.get(group * DIGITS..(group + 1) * DIGITS));
    let Some((kept, (start, length))) = kept.zip(plan::byte_range(metadata, group)) else { return Ok(()) };
    if source.is_local() && intact().iter().any(|(_, path, known)| *known == group && path == source.name()) {
        return Ok(());
    }
    let (mut sum, end) = (crc32fast::Hasher::new(), start.saturating_add(length));
    for at in (start..end).step_by(PIECE_BYTES as usize) {
        let piece = source.get_bytes(at, PIECE_BYTES.min(end - at) as usize);
        sum.update(&piece.map_err(|error| error.to_string())?);
    }
    if u32::from_str_radix(kept, 16) != Ok(sum.finalize()) {
        return Err(format!(
            "it is damaged: bytes {start} to {end} do not have the checksum that they were written with"
        ));
    }
    if source.is_local() {
        intact().push_back((Instant::now(), source.name().to_owned(), group));
    }
    Ok(())
}
