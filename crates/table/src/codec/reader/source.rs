//! Byte sources for Parquet files: a local file, a memory buffer, or ranged reads of a remote object.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Buf as _, Bytes};
use parquet::errors::{ParquetError, Result};
use parquet::file::reader::{ChunkReader, Length};
use streamcast_sys::throttle;

use crate::codec::error::ParquetCodecError;

/// Blocking ranged reads of an object, such as one in S3. Called on the thread that decodes the rows.
pub trait RangeReader: Send + Sync {
    /// Reads exactly the bytes `start..start + length`.
    ///
    /// # Errors
    /// If the request fails or the object is too short.
    fn read_range(&self, start: u64, length: usize) -> io::Result<Bytes>;
}

/// Random-access source of one Parquet file's bytes. Clones share the file handle and the prefetch buffer.
#[derive(Clone)]
pub struct ParquetSource(Arc<ParquetSourceInner>);

struct ParquetSourceInner {
    /// Path or URI of the Parquet file, for error messages.
    name: String,
    length: u64,
    backend: ParquetSourceBackend,
    /// Read cache for a remote Parquet file: the start position and bytes of the last prefetched byte range.
    prefetched: Mutex<Option<(u64, Bytes)>>,
    had_io_error: AtomicBool,
}

enum ParquetSourceBackend {
    File(File),
    Memory(Bytes),
    Remote(Box<dyn RangeReader>),
}

/// Minimum read size for sequential reads of unknown length, such as page headers.
const READ_AHEAD_BYTES: usize = 8 << 10;

impl ParquetSource {
    /// Opens a local Parquet file.
    ///
    /// # Errors
    /// [`ParquetCodecError::Io`] if the file cannot be opened.
    pub fn from_path(path: &Path) -> std::result::Result<Self, ParquetCodecError> {
        let file = File::open(path).map_err(ParquetCodecError::io("open", path))?;
        let length = file.metadata().map_err(ParquetCodecError::io("stat", path))?.len();
        Ok(Self::new(path.display().to_string(), length, ParquetSourceBackend::File(file)))
    }

    /// Wraps an already open local file.
    pub(crate) fn from_file(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        Ok(Self::new("the file".to_owned(), length, ParquetSourceBackend::File(file)))
    }

    /// Wraps a file held in memory. `name` identifies the file in errors.
    #[must_use]
    pub(crate) fn from_bytes(name: &str, bytes: Bytes) -> Self {
        Self::new(name.to_owned(), bytes.len() as u64, ParquetSourceBackend::Memory(bytes))
    }

    /// Wraps a remote object of `length` bytes. `name` identifies the object in errors.
    #[must_use]
    pub fn from_range_reader(name: &str, length: u64, ranges: Box<dyn RangeReader>) -> Self {
        Self::new(name.to_owned(), length, ParquetSourceBackend::Remote(ranges))
    }

    fn new(name: String, length: u64, bytes: ParquetSourceBackend) -> Self {
        Self(Arc::new(ParquetSourceInner {
            name,
            length,
            backend: bytes,
            prefetched: Mutex::new(None),
            had_io_error: AtomicBool::new(false),
        }))
    }

    /// Returns the path or URI shown in errors.
    #[must_use]
    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the file size in bytes.
    #[must_use]
    pub(crate) fn length(&self) -> u64 {
        self.0.length
    }

    /// Whether a read of the local file failed with an I/O error. A decode error then does not imply that the file is
    /// corrupt.
    #[must_use]
    pub fn had_io_error(&self) -> bool {
        self.0.had_io_error.load(Relaxed)
    }

    /// Whether the Parquet data is read from a local file, as opposed to memory or an object store.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.0.backend, ParquetSourceBackend::File(_))
    }

    /// Fetches a range of a remote object in one request and caches it until the next prefetch. Does nothing for local
    /// sources.
    pub(crate) fn prefetch(&self, start: u64, length: u64) -> Result<()> {
        self.prefetch_at_least(start, length, 0)
    }

    /// Like [`Self::prefetch`], but a request that is needed reads ahead to a total of `min_bytes`.
    pub(crate) fn prefetch_at_least(&self, start: u64, length: u64, min_bytes: u64) -> Result<()> {
        if !matches!(self.0.backend, ParquetSourceBackend::Remote(_)) || start.saturating_add(length) > self.0.length {
            return Ok(());
        }
        if self.prefetched_len_from(start) >= length {
            return Ok(());
        }
        // Free the previously prefetched bytes before fetching more, so that only one byte range is in memory.
        *self.lock() = None;
        let length = length.max(min_bytes).min(self.0.length - start);
        let bytes = self.read(start, usize::try_from(length)?)?;
        *self.lock() = Some((start, bytes));
        Ok(())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<(u64, Bytes)>> {
        self.0.prefetched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn slice_prefetched(&self, start: u64, length: usize) -> Option<Bytes> {
        let fetched = self.lock();
        let (first, bytes) = fetched.as_ref()?;
        let from = usize::try_from(start.checked_sub(*first)?).ok()?;
        let to = from.checked_add(length).filter(|to| *to <= bytes.len())?;
        Some(bytes.slice(from..to))
    }

    /// Returns how many bytes of the Parquet file, from position `start`, are already in the prefetch buffer.
    fn prefetched_len_from(&self, start: u64) -> u64 {
        let fetched = self.lock();
        let end = fetched
            .as_ref()
            .filter(|(first, _)| *first <= start)
            .map_or(0, |(first, bytes)| first + bytes.len() as u64);
        end.saturating_sub(start)
    }

    fn read(&self, start: u64, length: usize) -> Result<Bytes> {
        if start.checked_add(length as u64).is_none_or(|end| end > self.0.length) {
            return Err(ParquetError::EOF(format!(
                "a read of {length} bytes at byte {start} is past the end of the file"
            )));
        }
        match &self.0.backend {
            ParquetSourceBackend::Memory(bytes) => Ok(bytes.slice(start as usize..start as usize + length)),
            ParquetSourceBackend::File(file) => {
                let mut buffer = vec![0; length];
                file.read_exact_at(&mut buffer, start).inspect_err(|_| self.0.had_io_error.store(true, Relaxed))?;
                Ok(buffer.into())
            }
            ParquetSourceBackend::Remote(ranges) => match self.slice_prefetched(start, length) {
                Some(bytes) => Ok(bytes),
                None => {
                    let bytes = ranges.read_range(start, length)?;
                    if bytes.len() != length {
                        let reason = format!("short read: {} of {length} bytes at byte {start}", bytes.len());
                        return Err(ParquetError::EOF(reason));
                    }
                    Ok(bytes)
                }
            },
        }
    }
}

impl std::fmt::Debug for ParquetSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Source").field(&self.0.name).finish()
    }
}

impl Length for ParquetSource {
    fn len(&self) -> u64 {
        self.0.length
    }
}

impl ChunkReader for ParquetSource {
    type T = SequentialReader;

    fn get_read(&self, start: u64) -> Result<SequentialReader> {
        Ok(SequentialReader { source: self.clone(), next: start, buffer: Bytes::new() })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        // Let a background thread pause before each Parquet page read, to limit its CPU use. Otherwise the pages of all
        // columns, which end at the same row, would be decompressed in one long burst.
        throttle();
        self.read(start, length)
    }
}

/// Buffered sequential reader over a [`ParquetSource`].
#[derive(Debug)]
pub struct SequentialReader {
    source: ParquetSource,
    next: u64,
    buffer: Bytes,
}

impl Read for SequentialReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if !self.buffer.has_remaining() {
            let left = match self.source.prefetched_len_from(self.next) {
                0 => self.source.length().saturating_sub(self.next),
                left => left,
            };
            let length = left.min(READ_AHEAD_BYTES.max(out.len()) as u64) as usize;
            self.buffer = self.source.read(self.next, length).map_err(io::Error::other)?;
            self.next += length as u64;
        }
        let count = self.buffer.remaining().min(out.len());
        self.buffer.copy_to_slice(&mut out[..count]);
        Ok(count)
    }
}
