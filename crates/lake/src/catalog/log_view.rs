//! Immutable snapshot of a log's Parquet files.

use std::path::PathBuf;
use std::sync::Arc;

/// Primary key of a log in the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId(pub i64);

/// Operation that produced a Parquet file. Determines the file's subdirectory of `data/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParquetFileOrigin {
    /// The Parquet file was written from journal rows by a seal.
    Sealed,
    /// The Parquet file was written from other Parquet files by a compaction or a purge.
    Compacted,
    /// The Parquet file was written by a bulk load.
    Ingested,
}

impl ParquetFileOrigin {
    /// Returns the subdirectory name, which is also the value stored in the catalog.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Sealed => "sealed",
            Self::Compacted => "compacted",
            Self::Ingested => "ingested",
        }
    }

    /// Inverse of [`ParquetFileOrigin::as_str`]. Unknown text maps to [`ParquetFileOrigin::Ingested`].
    #[must_use]
    pub(crate) fn parse(text: &str) -> Self {
        match text {
            "sealed" => Self::Sealed,
            "compacted" => Self::Compacted,
            _ => Self::Ingested,
        }
    }
}

/// Catalog entry of one Parquet file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParquetFileEntry {
    /// Offset of the file's first row.
    pub start: i64,
    /// Offset after the file's last row.
    pub end: i64,
    /// Number of rows. Less than `end - start` if the range has holes.
    pub rows: u64,
    /// File size in bytes.
    pub size_bytes: u64,
    /// Minimum and maximum row timestamp, in Unix microseconds.
    pub ts_us: (i64, i64),
    /// URI under which the Iceberg table references the file, or will once it is published.
    pub uri: String,
    /// Absolute local path, or `None` if the file exists only in the table's store.
    pub path: Option<PathBuf>,
    /// Whether the file is in the local tier, which replays read even without `replay_published`.
    pub local: bool,
    /// Whether the file is committed to the Iceberg table.
    pub published: bool,
    /// Operation that produced the file.
    pub tier: ParquetFileOrigin,
    /// Time at which the file was added to the catalog, in Unix microseconds.
    pub created_us: i64,
}

impl ParquetFileEntry {
    /// Whether the local file is the Iceberg table's own data file rather than a copy of an object in a bucket.
    ///
    /// Decided by URI scheme, not by comparing paths: a symlink to a moved data root gives one file two paths.
    #[must_use]
    pub(crate) fn is_in_local_table(&self) -> bool {
        self.path.is_some() && self.uri.starts_with("file://")
    }
}

/// Immutable snapshot of a log's offsets and Parquet files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFileListView {
    /// Primary key of the log in the catalog.
    pub id: LogId,
    /// Name of the stream.
    pub stream: String,
    /// UUID of the stream, or `None` if the log was recorded before the catalog stored UUIDs.
    pub stream_id: Option<String>,
    /// Name of the log.
    pub name: String,
    /// URI of the log's Iceberg table: `<published prefix>/<log name>`.
    pub location: String,
    /// Lowest offset the log may contain.
    pub start_offset: i64,
    /// All rows below this offset have been sealed into Parquet files. Retention may have deleted some since.
    pub sealed_end: i64,
    /// All rows below this offset have been committed to the Iceberg table. Retention may have deleted some since.
    pub published_end: i64,
    /// Parquet files in offset order, without overlaps.
    pub files: Vec<Arc<ParquetFileEntry>>,
}

impl LogFileListView {
    /// Whether the log belongs to the stream with this UUID. A log without a recorded UUID matches any stream.
    #[must_use]
    pub(crate) fn belongs_to(&self, stream_id: &str) -> bool {
        self.stream_id.as_deref().is_none_or(|own| own == stream_id)
    }

    /// Returns the first `readable` file that contains `offset` or starts above it, with its index in `files`.
    pub(crate) fn file_at_or_above(
        &self,
        offset: i64,
        readable: impl Fn(&ParquetFileEntry) -> bool,
    ) -> Option<(usize, &Arc<ParquetFileEntry>)> {
        let first = self.files.partition_point(|file| file.end <= offset);
        self.files.iter().enumerate().skip(first).find(|(_, file)| readable(file))
    }

    /// Total number of rows in the log's files.
    #[must_use]
    pub(crate) fn rows(&self) -> u64 {
        self.files.iter().map(|file| file.rows).sum()
    }

    /// Total size of the log's files, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size_bytes).sum()
    }
}
