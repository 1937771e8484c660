//! Error type of table maintenance.

use streamcast_journal::JournalError;
use streamcast_table::{ParquetCodecError, StoreError, TableError};

use crate::MetadataError;
use crate::catalog::CatalogError;

/// Failure of a maintenance step. Completed steps remain valid, and a retry continues from there.
#[derive(Debug, thiserror::Error)]
pub enum MaintenanceError {
    /// A journal operation failed.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A catalog operation failed.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// A Parquet file could not be read or written.
    #[error(transparent)]
    Parquet(#[from] ParquetCodecError),
    /// An Iceberg table operation failed.
    #[error(transparent)]
    Table(#[from] TableError),
    /// An object store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Acknowledged rows are in neither the journal nor any cataloged file.
    #[error(
        "stream {stream:?} has no rows from offset {from} to {to} in the journal, and lake.db knows no file with them; put \
         the whole data root back from one backup, or `restore` the stream into a new one (docs/operations.md)"
    )]
    RowsMissing {
        /// Name of the stream.
        stream: String,
        /// First missing offset.
        from: i64,
        /// Offset after the last missing row.
        to: i64,
    },
    /// The output of a compaction does not match its inputs.
    #[error("merging {parts} files of log {log:?} from offset {start} to {end} gave {problem}; nothing was changed")]
    MergeMismatch {
        /// Name of the log.
        log: String,
        /// First offset of the inputs.
        start: i64,
        /// Offset after the last row of the inputs.
        end: i64,
        /// Number of input files.
        parts: usize,
        /// Description of the unexpected output.
        problem: String,
    },
    /// The Iceberg table no longer has published rows, and no local file has them either.
    #[error(
        "the table {location} does not have the rows from offset {from} to {to} any more, and their files are not here either; \
         bring the table back from a backup, or from earlier versions of the bucket's objects; but if another program has had \
         metadata/version-hint.text name an older version, delete that file, and if it has rolled the table back, have it \
         make the newest snapshot the current one again. Until then nothing is published, and rows stay here, where replays have them"
    )]
    TableLostRows {
        /// URI of the table.
        location: String,
        /// First lost offset.
        from: i64,
        /// Offset after the last lost row.
        to: i64,
    },
    /// A sealed file is missing or truncated before it was published.
    #[error(
        "the file {uri} is missing or cut, and no other has its rows; put it back from a backup, or from below the mount that hides \
         it. Until then nothing is published"
    )]
    UnpublishedFileMissing {
        /// URI of the file.
        uri: String,
    },
    /// A table's metadata is gone, but data files that may contain erased rows remain.
    #[error(
        "there is no table at {location} that can be read, and {uri} may have rows that were erased; bring the table's metadata \
         back, or delete the files that it has left"
    )]
    FilesWithoutTable {
        /// URI of the missing table.
        location: String,
        /// URI of one remaining data file.
        uri: String,
    },
    /// The table has erased rows in a file that the catalog does not know, so they cannot be purged.
    #[error(
        "{uri} has rows that were erased, and lake.db does not know it: this data root was put back from an older copy, or somebody \
         else has written the table or set it back. With the broker stopped, leave the data root where it is, and `restore` each of its streams into a new one (docs/operations.md)"
    )]
    UnpurgeableFile {
        /// URI of the unknown file.
        uri: String,
    },
    /// Too many purge attempts have table commits in doubt; further attempts wait until those are resolved.
    #[error(
        "{attempts} files that were written anew have not got into the table {location}, and the log tells why; the next attempt \
         is made when the first is two minutes old"
    )]
    PurgeInDoubt {
        /// URI of the table.
        location: String,
        /// Number of unresolved attempts.
        attempts: usize,
    },
    /// The data root is stale: the table records offsets that the journal has not assigned yet.
    #[error(
        "the table {location} knows of offsets up to {issued}, and the next row here gets {end}: this data root was put back from \
         an older copy, so new rows get the offsets of others, and none is published. With the broker stopped, leave the data root \
         where it is, `restore` each of its streams into a new one, and publish again what came since. If a later backup was \
         copied over it, delete `<stream>/<log>.behind` (docs/operations.md)"
    )]
    TableAhead {
        /// URI of the table.
        location: String,
        /// Highest offset recorded by the table.
        issued: i64,
        /// Next offset the journal would assign.
        end: i64,
    },
    /// The data root is stale: an uncataloged Parquet file has offsets that the journal has not assigned yet.
    #[error(
        "{} has offsets up to {issued}, and the next row here gets {end}: this data root was put back from an older copy, and the \
         rows of the later files may be nowhere else. Copy these, leave the data root where it is, `restore` each of its streams \
         into a new one, and publish again what the table lacks (docs/operations.md)",
        .file.display()
    )]
    FileAhead {
        /// Path of the uncataloged file.
        file: std::path::PathBuf,
        /// Last offset in the file.
        issued: i64,
        /// Next offset the journal would assign.
        end: i64,
    },
    /// An uncataloged file cannot be read, so the staleness check cannot rule out that it has newer offsets.
    #[error(
        "{} cannot be read now, and lake.db does not know it: it may have offsets that would be given out again. Try again; if it \
         stays so and no backup was put back, move it away",
        .file.display()
    )]
    UnreadableFile {
        /// Path of the unreadable file.
        file: std::path::PathBuf,
    },
    /// The data root is stale: its live log has already been migrated or retired.
    #[error(
        "the log of the table {location} is over, and here it still takes rows: this data root, or the stream's documents in it, \
         was put back from an older copy, from before a migration or a retirement. With the broker stopped, leave the data root \
         where it is, `restore` each of its streams into a new one, and publish again what came since (docs/operations.md)"
    )]
    LogEnded {
        /// URI of the log's table.
        location: String,
    },
    /// The data root is stale: the stream was restored into a data root at this path, which a backup then overwrote.
    #[error(
        "the table {location} was restored at {at} into a data root that had the path of this one: this one was put back from an older \
         copy. With the broker stopped, put that one back, or `restore` each stream of this one into a new data root"
    )]
    RestoredOverDataRoot {
        /// URI of the table.
        location: String,
        /// Time of the restore, in ISO 8601.
        at: String,
    },
    /// The table location no longer belongs to the stream: [`MetadataError::StreamReplaced`] or
    /// [`MetadataError::DeletedByNewOwner`].
    #[error(transparent)]
    LocationLost(Box<MetadataError>),
    /// The data root may be a copy, and the table that would show whether it is stale is on an unmounted volume.
    #[error(
        "this data root may be a copy, and only the table {location} can tell whether it is an old one; mount its disk, then start \
         or serve the stream again. Only if {} is lost, make that directory anew, with any file in it",
        .directory.display()
    )]
    StalenessUnverifiable {
        /// Directory that is missing or empty.
        directory: std::path::PathBuf,
        /// URI of the table.
        location: String,
    },
    /// An earlier check marked the data root as stale, and the table cannot be read to check again.
    #[error(
        "this data root was put back from an older copy, as the table {location} has told before, which cannot be asked now; start \
         or serve the stream again when it can. Only if a later backup was copied over it, delete {}",
        .marker.display()
    )]
    MarkedStale {
        /// URI of the table.
        location: String,
        /// Path of the stale marker file.
        marker: std::path::PathBuf,
    },
    /// The catalog's sealed offset is beyond the journal's end, so the journal is older than the catalog.
    #[error(
        "lake.db has everything of stream {stream:?} before offset {sealed_end} in files, and the next row in journal.db gets \
         {end}: they are of different times. Stop the broker, and put both back from the same backup; without \
         one, `accept-loss` goes on with what the files have"
    )]
    CatalogAhead {
        /// Name of the stream.
        stream: String,
        /// Sealed offset according to the catalog.
        sealed_end: i64,
        /// Next offset the journal would assign.
        end: i64,
    },
    /// Rows have left the journal for files that the catalog does not know, so the catalog is older than the journal.
    #[error(
        "the rows of stream {stream:?} from offset {from} to {to} have left journal.db for files that lake.db does not know, such as \
         {}: it is of an earlier time, or was deleted. Put the whole data root back from one backup. Or copy it, for the rows that \
         are not published, leave it where it is, and `restore` its streams into a new one (docs/operations.md)",
        .file.display()
    )]
    CatalogBehind {
        /// Name of the stream.
        stream: String,
        /// First affected offset.
        from: i64,
        /// Offset after the last affected row.
        to: i64,
        /// Path of one uncataloged file.
        file: std::path::PathBuf,
    },
    /// The table location is neither a `file://` nor an `s3://` URI.
    #[error("the published location {location:?} of stream {stream:?} {reason}")]
    InvalidLocation {
        /// Name of the stream.
        stream: String,
        /// Rejected table location.
        location: String,
        /// Rule that the location violates.
        reason: &'static str,
    },
    /// The rows were not published before the caller's deadline.
    #[error("the rows of stream {stream:?} are not in its published table yet")]
    PublishTimeout {
        /// Name of the stream.
        stream: String,
    },
    /// The table's bucket stopped responding during a final flush.
    #[error(
        "the bucket of {location} has not answered for {seconds} s; what is not published waits here until the stream is served again"
    )]
    BucketUnresponsive {
        /// URI of the table.
        location: String,
        /// Timeout that elapsed, in seconds.
        seconds: u64,
    },
    /// The stream is not registered with the lake service.
    #[error("stream {0:?} has no log in this lake; declare it first")]
    StreamNotRegistered(String),
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::enospc_hint(.source))]
    Io {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// File or directory that was accessed.
        path: std::path::PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The stream metadata could not be read or written, or is inconsistent.
    #[error("the documents of the stream: {0}")]
    Metadata(String),
    /// A maintenance task panicked, was cancelled or timed out, or found a violated invariant.
    #[error("background work broke off: {0}")]
    Aborted(String),
}

impl MaintenanceError {
    /// Whether the error shows that the data root is older than the table or one of its files.
    pub(crate) fn is_stale_data_root(&self) -> bool {
        match self {
            Self::LocationLost(reason) => matches!(**reason, MetadataError::StreamReplaced { .. }),
            _ => {
                matches!(
                    self,
                    Self::TableAhead { .. }
                        | Self::FileAhead { .. }
                        | Self::LogEnded { .. }
                        | Self::RestoredOverDataRoot { .. }
                )
            }
        }
    }

    /// Whether the error is a result of the consistency check, as opposed to a failure to run the check.
    pub(crate) fn is_consistency_verdict(&self) -> bool {
        self.is_stale_data_root() || matches!(self, Self::LocationLost(_))
    }

    /// Whether a catalog write failed because the disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Catalog(error) if error.is_disk_full())
    }

    /// Converts the error of an ownership check on the table location.
    pub(crate) fn from_location_check(error: MetadataError) -> Self {
        match error {
            MetadataError::StreamReplaced { .. } | MetadataError::DeletedByNewOwner { .. } => {
                Self::LocationLost(Box::new(error))
            }
            _ => Self::metadata(error),
        }
    }

    /// Wraps an error from reading, writing or interpreting the stream metadata.
    pub(crate) fn metadata(error: impl std::fmt::Display) -> Self {
        Self::Metadata(error.to_string())
    }
}

impl MaintenanceError {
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
