//! Error type of table maintenance.

use std::path::PathBuf;

use streamcast_columnar::ColumnarError;
use streamcast_journal::JournalError;
use streamcast_store::StoreError;
use streamcast_sys::enospc_hint;
use streamcast_table::{ParquetCodecError, TableError};

use crate::MetadataError;
use crate::catalog::CatalogError;
use crate::lifecycle::LifecycleError;

/// Failure of a maintenance step. Completed steps remain valid, and a retry continues from there.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum MaintenanceError {
    /// Error: a journal operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Journal(#[from] JournalError),
    /// Error: a catalog operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Catalog(#[from] CatalogError),
    /// Error: a Parquet file could not be read or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Parquet(#[from] ParquetCodecError),
    /// Error: an Iceberg table operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Table(#[from] TableError),
    /// Error: an object store operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
    /// Error: a concurrent change prevents a consistent read of a stream.
    #[error("no consistent snapshot of stream {stream:?}: {reason}")]
    #[diagnostic(code(snapshot_conflict), help("Run the query again."))]
    SnapshotConflict {
        /// Name of the stream.
        stream: String,
        /// The change that conflicts with the read.
        reason: &'static str,
    },
    /// Error: the table of a migrated stream is requested before its earlier files have the current column types.
    #[error("the earlier files of stream {stream:?} are being converted to its current column types")]
    #[diagnostic(
        code(conversion_pending),
        help("Load the table again later, or read the tables in the namespace `logs`.")
    )]
    ConversionPending {
        /// Name of the stream.
        stream: String,
    },
    /// Error: acknowledged rows are in neither the journal nor any cataloged file.
    #[error("stream {stream:?} has no rows from offset {from} to {to} in the journal or in lake.db")]
    #[diagnostic(
        code(journal_rows_missing),
        help("Restore the whole data root from one backup, or `restore` the stream into a new data root.")
    )]
    RowsMissing {
        /// Name of the stream.
        stream: String,
        /// First missing offset.
        from: i64,
        /// Offset after the last missing row.
        to: i64,
    },
    /// Error: the output of a compaction does not match its inputs.
    #[error("compacting {parts} files of log {log:?} at offsets {start}..{end} produced {problem}")]
    #[diagnostic(code(compaction_mismatch), help("Nothing was changed. One of the input files may be corrupt."))]
    MergeMismatch {
        /// Name of the log.
        log: String,
        /// First offset of the compaction's input files.
        start: i64,
        /// Offset after the last row of the compaction's input files.
        end: i64,
        /// Number of input files.
        parts: usize,
        /// Description of how the compacted file differs from its inputs.
        problem: String,
    },
    /// Error: published rows have disappeared from the Iceberg table, and no local file has them either.
    #[error("table {location} has lost the rows from offset {from} to {to}, and no local file has them")]
    #[diagnostic(
        code(table_lost_rows),
        help(
            "Publishing is suspended and new rows stay local. Restore the table from a backup or from object \
              versions; if another program rewound metadata/version-hint.text, delete that file, and if it rolled \
              the table back, make the newest snapshot current again."
        )
    )]
    TableLostRows {
        /// URI of the table.
        location: String,
        /// First lost offset.
        from: i64,
        /// Offset after the last lost row.
        to: i64,
    },
    /// Error: a sealed Parquet file cannot be published, because it is missing or truncated.
    #[error("unpublished file {uri} is missing or truncated")]
    #[diagnostic(
        code(unpublished_file_missing),
        help(
            "No other file has its rows, so publishing is suspended. Restore it from a backup, or from under a \
              mount that hides it."
        )
    )]
    UnpublishedFileMissing {
        /// URI of the file.
        uri: String,
    },
    /// Error: a table's metadata is gone, but data files that may contain erased rows remain.
    #[error("no readable table at {location}, but {uri} may contain erased rows")]
    #[diagnostic(code(files_without_table), help("Restore the table's metadata, or delete its remaining data files."))]
    FilesWithoutTable {
        /// URI of the missing table.
        location: String,
        /// URI of one remaining data file.
        uri: String,
    },
    /// Error: the table has erased rows in a file that the catalog does not know, so they cannot be purged.
    #[error("{uri} contains erased rows, but is not in lake.db (possibly a stale data root)")]
    #[diagnostic(
        code(unpurgeable_file),
        help(
            "This data root is an outdated backup, or another program wrote or rolled back the table. Stop the \
              broker, leave the data root in place, and `restore` each of its streams into a new one."
        )
    )]
    UnpurgeableFile {
        /// URI of the unknown file.
        uri: String,
    },
    /// Error: purging is paused, because too many of its Iceberg commits have an unknown outcome.
    #[error("{attempts} purge commits to table {location} are in doubt")]
    #[diagnostic(
        code(purge_in_doubt),
        help("Earlier log lines show why they failed. Purging resumes when the first attempt is two minutes old.")
    )]
    PurgeInDoubt {
        /// URI of the table.
        location: String,
        /// Number of purge commits whose outcome is unknown.
        attempts: usize,
    },
    /// Error: an uncataloged file cannot be read, so the staleness check cannot rule out that it has newer offsets.
    #[error("cannot read {}, which is not in lake.db and may have newer offsets", .file.display())]
    #[diagnostic(
        code(uncataloged_file_unreadable),
        help("Retry. If the error persists and no backup was restored, move the file away.")
    )]
    UnreadableFile {
        /// Path of the unreadable file.
        file: PathBuf,
    },
    /// Error: the catalog's sealed offset is beyond the journal's end, so the journal is older than the catalog.
    #[error(
        "lake.db has stream {stream:?} sealed below offset {sealed_end}, but the next offset in journal.db is {end}"
    )]
    #[diagnostic(
        code(catalog_ahead_of_journal),
        help(
            "Stop the broker and restore both files from the same backup. Without a backup, `accept-loss` \
              continues with the rows in the Parquet files."
        )
    )]
    CatalogAhead {
        /// Name of the stream.
        stream: String,
        /// Sealed offset according to the catalog.
        sealed_end: i64,
        /// Next offset the journal would assign.
        end: i64,
    },
    /// Error: the catalog is older than the journal, which has already deleted rows that were sealed into files the
    /// catalog does not list.
    #[error(
        "rows of stream {stream:?} from offset {from} to {to} are in files unknown to lake.db, such as {}",
        .file.display()
    )]
    #[diagnostic(
        code(catalog_behind_journal),
        help(
            "lake.db is outdated or was deleted. Restore the whole data root from one backup, or copy it to keep \
              its unpublished rows, leave it in place, and `restore` its streams into a new one."
        )
    )]
    CatalogBehind {
        /// Name of the stream.
        stream: String,
        /// First affected offset.
        from: i64,
        /// Offset after the last affected row.
        to: i64,
        /// Path of one uncataloged file.
        file: PathBuf,
    },
    /// Error: the table location is neither a `file://` nor an `s3://` URI.
    #[error("table location {location:?} of stream {stream:?} {reason}")]
    #[diagnostic(code(invalid_table_location))]
    InvalidLocation {
        /// Name of the stream.
        stream: String,
        /// Rejected table location.
        location: String,
        /// Reason why the table location is invalid.
        reason: &'static str,
    },
    /// Error: the rows were not published before the caller's deadline.
    #[error("timed out waiting for the rows of stream {stream:?} to be published")]
    #[diagnostic(code(publish_wait_timeout))]
    PublishTimeout {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the table's bucket stopped responding while a stream's remaining rows were being published.
    #[error("bucket of {location} did not respond for {seconds} s")]
    #[diagnostic(
        code(bucket_unresponsive),
        help("Unpublished rows stay in the data root until the stream is served again.")
    )]
    BucketUnresponsive {
        /// URI of the table.
        location: String,
        /// Timeout that elapsed, in seconds.
        seconds: u64,
    },
    /// Error: a stream cannot be registered again, because one of its earlier maintenance tasks has not ended.
    #[error("maintenance of stream {stream:?} is still blocked in a system call")]
    #[diagnostic(
        code(maintenance_blocked),
        help("Check the mount of the stream's directories. The stream is served again once the call returns.")
    )]
    StillBlocked {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the stream is not registered for table maintenance.
    #[error("stream {0:?} is not registered for maintenance")]
    #[diagnostic(code(stream_not_registered), help("Declare the stream first."))]
    StreamNotRegistered(String),
    /// Error: a file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), enospc_hint(.source))]
    #[diagnostic(code(maintenance_io), help("Check the permissions, free space and health of the disk."))]
    Io {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// File or directory that was accessed.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// Error: the maintenance runtime could not start its thread.
    #[error("cannot spawn a thread: {0}")]
    #[diagnostic(code(thread_limit), help("Raise the process limit (`ulimit -u`, TasksMax=, docker --pids-limit)."))]
    ThreadLimit(std::io::Error),
    /// Error: the stream metadata could not be read or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Metadata(Box<MetadataError>),
    /// Error: updating the statistics or the retired mark of a finished log failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    FinishedLog(Box<LifecycleError>),
    /// Error: the stream has finished logs, but its metadata, which lists them, is missing.
    #[error("metadata of stream {stream:?} is missing, so its earlier logs are unknown")]
    #[diagnostic(code(earlier_logs_unknown), help("Restore the stream's metadata from a backup."))]
    EarlierLogsUnknown {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the catalog has files of a log that the stream metadata does not list.
    #[error("stream metadata does not list log {log:?} with table {table}")]
    #[diagnostic(
        code(log_not_in_metadata),
        help("Restore the earlier metadata from a backup. Only if it is lost, delete the table.")
    )]
    UnlistedLog {
        /// Name of the log.
        log: String,
        /// URI of the log's table.
        table: String,
    },
    /// Error: the shutdown deadline passed before all rows were published and all erased rows purged.
    #[error("shutdown timeout expired")]
    #[diagnostic(
        code(shutdown_flush_timeout),
        help("The remaining work is done after the next startup. Raise `stop_timeout_s` to allow more time.")
    )]
    ShutdownTimeout,
    /// Error: a maintenance task panicked, was cancelled, or found a violated invariant.
    #[error("maintenance aborted: {0}")]
    #[diagnostic(code(maintenance_aborted))]
    Aborted(String),
}

impl From<ColumnarError> for MaintenanceError {
    fn from(error: ColumnarError) -> Self {
        ParquetCodecError::from(error).into()
    }
}

impl MaintenanceError {
    /// Builds the error for a data root that is older than the `evidence`.
    pub(crate) fn stale(stream: &str, evidence: String) -> Self {
        Self::metadata(MetadataError::Stale { stream: stream.to_owned(), evidence })
    }

    /// Whether the error shows that the data root is older than the stream's record, tables or files.
    pub(crate) fn is_stale_data_root(&self) -> bool {
        matches!(self, Self::Metadata(error) if matches!(**error, MetadataError::Stale { .. }))
    }

    /// Whether the error shows that another data root or stream owns the table location.
    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self, Self::Table(TableError::OwnerMismatch { .. }))
            || matches!(self, Self::Metadata(error) if matches!(**error, MetadataError::Fenced { .. }))
    }

    /// Whether a catalog write failed because the disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Catalog(error) if error.is_disk_full())
    }

    /// Wraps a metadata error. The result is never transient, even if the cause is.
    pub(crate) fn metadata(error: MetadataError) -> Self {
        Self::Metadata(Box::new(error))
    }

    /// Wraps the error of a lifecycle step on a finished log. The result is never transient, even if the cause is.
    pub(crate) fn finished_log(error: LifecycleError) -> Self {
        Self::FinishedLog(Box::new(error))
    }

    /// Whether a retry may succeed without operator action.
    #[must_use]
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Table(error) => error.is_transient(),
            Self::Store(error) => error.is_transient(),
            Self::PurgeInDoubt { .. } | Self::BucketUnresponsive { .. } => true,
            _ => false,
        }
    }
}
