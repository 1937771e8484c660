//! Reads the bytes of Parquet files, and caches their decoded footers.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arrow::datatypes::{DataType, Fields, Schema};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::arrow::async_reader::AsyncFileReader;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ParquetMetaData;
use streamcast_columnar::TableLayout;
use streamcast_proto::is_s3_uri;
use streamcast_store::{ObjectStoreClient, StoreError};
use streamcast_sys::spawn_blocking;
use streamcast_table::{DataFile, ParquetSource, RangeReader, read_parquet_metadata};
use tokio::runtime::Handle;

/// Time after which a footer is read again, and the file's row groups are verified again.
const FOOTER_TTL: Duration = Duration::from_secs(600);

/// Bytes that are read from the end of a file at once. They usually include the footer and the page index.
const TAIL_BYTES: u64 = 64 << 10;

/// Ranges that are at most this far apart are read together.
const MAX_GAP_BYTES: u64 = 16 << 10;
const MAX_CONCURRENT_READS: usize = 8;

/// The verified footer of a file.
pub(super) struct FileFooter {
    /// Decodes top-level strings as views.
    pub(super) metadata: ArrowReaderMetadata,
    /// For each row group, whether its checksum has been verified.
    pub(super) verified: Box<[AtomicBool]>,
}

/// The URI, size and modification time of a file.
type FileVersion = (String, u64, i64);

struct CachedFooter {
    footer: Arc<FileFooter>,
    size_bytes: usize,
    loaded_at: Instant,
    used_at: Instant,
}

#[derive(Default)]
struct CachedFooters {
    entries: HashMap<FileVersion, CachedFooter>,
    size_bytes: usize,
}

/// Footer cache and read counter of an engine.
pub(crate) struct FileCache {
    capacity_bytes: usize,
    footers: Mutex<CachedFooters>,
    pub(crate) bytes_read: AtomicU64,
}

impl FileCache {
    pub(crate) fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, footers: Mutex::default(), bytes_read: AtomicU64::new(0) }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.lock().size_bytes
    }

    fn lock(&self) -> MutexGuard<'_, CachedFooters> {
        self.footers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, version: &FileVersion) -> Option<Arc<FileFooter>> {
        let mut footers = self.lock();
        let cached = footers.entries.get_mut(version).filter(|cached| cached.loaded_at.elapsed() < FOOTER_TTL)?;
        cached.used_at = Instant::now();
        Some(cached.footer.clone())
    }

    fn insert(&self, version: FileVersion, footer: Arc<FileFooter>) {
        let (size_bytes, now) = (footer.metadata.metadata().memory_size(), Instant::now());
        let mut footers = self.lock();
        let replaced =
            footers.entries.insert(version, CachedFooter { footer, size_bytes, loaded_at: now, used_at: now });
        footers.size_bytes = footers.size_bytes + size_bytes - replaced.map_or(0, |cached| cached.size_bytes);
        if footers.size_bytes > self.capacity_bytes {
            // Evict a quarter at once, so that the sort is rare.
            let mut entries: Vec<_> = footers.entries.drain().collect();
            entries.sort_unstable_by_key(|(_, cached)| std::cmp::Reverse(cached.used_at));
            while footers.size_bytes > self.capacity_bytes / 4 * 3
                && let Some((_, oldest)) = entries.pop()
            {
                footers.size_bytes -= oldest.size_bytes;
            }
            footers.entries.extend(entries);
        }
    }
}

/// Reads ranges of one file. Its errors do not contain the file's location, which goes to the log instead.
#[derive(Clone)]
pub(super) struct FileReader {
    store: ObjectStoreClient,
    cache: Arc<FileCache>,
    uri: Arc<str>,
    /// The start and the bytes of a range that has been read already.
    buffer: Option<(u64, Bytes)>,
}

impl FileReader {
    pub(super) fn new(store: &ObjectStoreClient, cache: &Arc<FileCache>, uri: &str) -> Self {
        Self { store: store.clone(), cache: cache.clone(), uri: uri.into(), buffer: None }
    }

    /// Returns a reader that serves the parts of `range` from memory, and the bytes of that range.
    pub(super) async fn with_buffer(&self, range: Range<u64>) -> Result<(Self, Bytes)> {
        let bytes = self.read(range.clone()).await?;
        Ok((Self { buffer: Some((range.start, bytes.clone())), ..self.clone() }, bytes))
    }

    fn buffered(&self, range: &Range<u64>) -> Option<Bytes> {
        let (start, bytes) = self.buffer.as_ref()?;
        let (from, to) = (range.start.checked_sub(*start)? as usize, range.end.checked_sub(*start)? as usize);
        (to <= bytes.len()).then(|| bytes.slice(from..to))
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        if let Some(bytes) = self.buffered(&range) {
            return Ok(bytes);
        }
        let bytes = self.store.get_range(&self.uri, range).await.map_err(|error| self.store_error(&error))?;
        self.cache.bytes_read.fetch_add(bytes.len() as u64, Relaxed);
        Ok(bytes)
    }

    fn store_error(&self, error: &StoreError) -> ParquetError {
        tracing::warn!(file = &*self.uri, %error, "a query cannot read a file");
        let reason = if matches!(error, StoreError::NotFound { .. }) { "is missing" } else { "cannot be read" };
        ParquetError::General(format!("the file {reason}"))
    }

    /// Returns the file's footer, from the cache if the file has not changed.
    pub(super) async fn footer(&self, file: &DataFile, layout: &TableLayout) -> Result<Arc<FileFooter>> {
        let (size_bytes, mut modified_ms) = (file.size_bytes, 0);
        if !is_s3_uri(&self.uri) {
            let found = self.store.head(&self.uri).await.map_err(|error| self.store_error(&error))?;
            let found = found.ok_or_else(|| ParquetError::General("the file is missing".to_owned()))?;
            if found.size_bytes != size_bytes {
                return Err(ParquetError::General(format!("{} bytes, expected {size_bytes}", found.size_bytes)));
            }
            modified_ms = found.modified_ms;
        }
        let version = (file.uri.clone(), size_bytes, modified_ms);
        if let Some(footer) = self.cache.get(&version) {
            return Ok(footer);
        }
        let (reader, _) = self.with_buffer(size_bytes.saturating_sub(TAIL_BYTES)..size_bytes).await?;
        let ranges = Box::new(BlockingReader { reader, handle: Handle::current() });
        let (source, layout) = (ParquetSource::from_range_reader("its footer", size_bytes, ranges), layout.clone());
        let decoded =
            spawn_blocking(move || read_parquet_metadata(&source, &layout).map_err(|error| error.to_string()));
        let metadata = decoded.await.unwrap_or_else(|error| Err(error.to_string())).map_err(ParquetError::General)?;
        let footer = Arc::new(FileFooter {
            verified: metadata.row_groups().iter().map(|_| AtomicBool::new(false)).collect(),
            metadata: with_string_views(Arc::new(metadata))?,
        });
        self.cache.insert(version, footer.clone());
        Ok(footer)
    }
}

fn with_string_views(metadata: Arc<ParquetMetaData>) -> Result<ArrowReaderMetadata> {
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let stored = ArrowReaderMetadata::try_new(metadata.clone(), options.clone())?;
    let fields = stored.schema().fields().iter().map(|field| match field.data_type() {
        DataType::Utf8 => Arc::new(field.as_ref().clone().with_data_type(DataType::Utf8View)),
        _ => field.clone(),
    });
    ArrowReaderMetadata::try_new(metadata, options.with_schema(Arc::new(Schema::new(fields.collect::<Fields>()))))
}

impl AsyncFileReader for FileReader {
    fn get_bytes(&mut self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes>> {
        self.read(range).boxed()
    }

    fn get_byte_ranges(&mut self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        let mut merged = ranges.clone();
        merged.sort_unstable_by_key(|range| range.start);
        merged.dedup_by(|next, kept| {
            let is_near = next.start <= kept.end.saturating_add(MAX_GAP_BYTES);
            if is_near {
                kept.end = kept.end.max(next.end);
            }
            is_near
        });
        let reader = &*self;
        Box::pin(async move {
            let reads = stream::iter(merged).map(|range| reader.with_buffer(range));
            let parts: Vec<(Self, Bytes)> = reads.buffered(MAX_CONCURRENT_READS).try_collect().await?;
            let slices = ranges.iter().map(|range| parts.iter().find_map(|(part, _)| part.buffered(range)));
            slices.collect::<Option<_>>().ok_or_else(|| ParquetError::EOF("the file is too short".to_owned()))
        })
    }

    fn get_metadata<'a>(
        &'a mut self,
        _: Option<&'a ArrowReaderOptions>,
    ) -> BoxFuture<'a, Result<Arc<ParquetMetaData>>> {
        Box::pin(async { Err(ParquetError::General("the footer must come from the cache".to_owned())) })
    }
}

/// Serves the table crate's blocking footer reader.
struct BlockingReader {
    reader: FileReader,
    handle: Handle,
}

impl RangeReader for BlockingReader {
    fn read_range(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let range = start..start.saturating_add(length as u64);
        if let Some(bytes) = self.reader.buffered(&range) {
            return Ok(bytes);
        }
        // A spawned request is cancelled at shutdown. One polled on this thread would panic in its timers.
        let reader = self.reader.clone();
        self.handle.block_on(self.handle.spawn(async move { reader.read(range).await }))?.map_err(io::Error::other)
    }
}
