//! Error type of stream metadata operations.

use std::path::PathBuf;

use streamcast_store::StoreError;
use streamcast_sys::enospc_hint;
use streamcast_table::StreamMetadata;

/// Failure to read, validate or commit stream metadata.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum MetadataError {
    /// Error: a file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), enospc_hint(.source))]
    #[diagnostic(code(metadata_io), help("Check the permissions, free space and health of the disk."))]
    Io {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// File or directory that was accessed.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// Error: the data root's path cannot be used in a table URI.
    #[error("data root path {} {reason}", .root.display())]
    #[diagnostic(
        code(invalid_data_root_path),
        help("Table URIs contain this path verbatim. Choose another data root.")
    )]
    InvalidDataRoot {
        /// Path of the data root.
        root: PathBuf,
        /// Reason why the data root path cannot be used in a URI.
        reason: &'static str,
    },
    /// Error: a metadata file cannot be parsed or is inconsistent.
    #[error("metadata file {} is corrupt: {reason}", .path.display())]
    #[diagnostic(
        code(metadata_corrupt),
        help(
            "Restore the file from a backup. A corrupt `.ownership` file can instead be deleted if only one data \
              root has the stream."
        )
    )]
    Corrupt {
        /// Path or URI of the corrupt file.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// Error: a metadata file has a format version newer than this build supports. Such a file is never overwritten.
    #[error("metadata file {} has format {found}, newest supported is {known}", .path.display())]
    #[diagnostic(code(metadata_unsupported_format), help("The file was written by a newer release. Run that release."))]
    UnsupportedFormat {
        /// Path or URI of the file.
        path: PathBuf,
        /// Format version found in the file.
        found: u64,
        /// Highest format version this build supports.
        known: u32,
    },
    /// Error: the data root has metadata for a stream that the journal does not know.
    #[error("{} describes stream {stream:?}, which is not in the journal", .path.display())]
    #[diagnostic(
        code(metadata_not_in_journal),
        help(
            "If a `restore` was interrupted, run it again. If the stream comes from the Python server or a lost \
              journal, `restore` it into another data root; otherwise move its directory away."
        )
    )]
    NotInJournal {
        /// Name of the stream.
        stream: String,
        /// Path of the existing metadata.
        path: PathBuf,
    },
    /// Error: a new stream's directory or table location already contains a file that would be mistaken for its data.
    #[error("cannot create stream {stream:?}: {} already exists in its data directory", .path.display())]
    #[diagnostic(code(stream_path_occupied), help("Move the file away, or choose another stream name."))]
    PathOccupied {
        /// Name of the new stream.
        stream: String,
        /// Path of the conflicting file.
        path: PathBuf,
    },
    /// Error: an existing stream's directory is missing or empty, as with an unmounted volume. It is not recreated,
    /// because a later mount would hide the new files.
    #[error("directory {} of existing stream {stream:?} is missing or empty", .path.display())]
    #[diagnostic(
        code(stream_directory_missing),
        help(
            "Mount its disk, or restore the directory from a backup. Only if its contents are lost, create it \
              with any file in it, then delete the stream after the next startup or `restore` the streams into a \
              new data root before they accept rows."
        )
    )]
    StreamDirectoryMissing {
        /// Name of the stream.
        stream: String,
        /// Path of the stream's directory.
        path: PathBuf,
    },
    /// Error: an existing stream has no metadata in the data root.
    #[error("stream metadata in {} is missing", .path.display())]
    #[diagnostic(
        code(metadata_missing),
        help(
            "Mount its disk, or restore the metadata from a backup. Only if it is lost, create the directory \
              with any file in it and restart the broker, which writes new metadata; delete the tables it no \
              longer lists by hand."
        )
    )]
    Missing {
        /// Path of the stream's directory.
        path: PathBuf,
    },
    /// Error: a metadata file belongs to another stream, possibly an earlier one with the same name.
    #[error("metadata file {} has {field} {found}, but the journal records {recorded}", .path.display())]
    #[diagnostic(
        code(metadata_stream_mismatch),
        help("Restore the journal that belongs to this metadata, or move the stream directory away.")
    )]
    StreamMismatch {
        /// Path or URI of the file.
        path: PathBuf,
        /// Name of the mismatched field.
        field: &'static str,
        /// Value of the mismatched field in the metadata file.
        found: String,
        /// Value of the mismatched field in the journal.
        recorded: String,
    },
    /// Error: the stream metadata does not list the log that the journal is writing, so it was restored from an older
    /// backup.
    #[error("metadata of stream {stream:?} predates its log {log:?}")]
    #[diagnostic(
        code(metadata_older_than_journal),
        help(
            "Put the newer `<stream>/<stream>.metadata` directory back, or restore the whole data root from one \
              backup."
        )
    )]
    OlderThanJournal {
        /// Name of the stream.
        stream: String,
        /// Live log according to the journal.
        log: String,
    },
    /// Error: a new log cannot be created, because the number in its name (`<stream>-vN`) would overflow.
    #[error("stream {stream:?} has no log number left")]
    #[diagnostic(code(log_number_overflow))]
    LogNumberOverflow {
        /// Name of the stream.
        stream: String,
    },
    /// Error: a concurrent commit changed the metadata. The operation can be retried.
    #[error("metadata of stream {stream:?} was changed concurrently")]
    #[diagnostic(code(metadata_conflict), help("Retry the operation."))]
    Conflict {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the stream's tables are in a bucket, but no object store is configured.
    #[error("stream {stream:?} has its tables in a bucket, but no object store is configured")]
    #[diagnostic(code(no_object_store))]
    NoObjectStore {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the configured table prefix is invalid.
    #[error("published location {prefix:?} {reason}")]
    #[diagnostic(
        code(invalid_published_location),
        help(
            "Use file:///absolute/path or s3://bucket/prefix, not percent-encoded and outside the logs of other \
              streams. The stream name is part of the location, so rename the stream or the directory if it has \
              an unsupported character."
        )
    )]
    InvalidPrefix {
        /// The invalid table prefix.
        prefix: String,
        /// Reason why the table prefix is invalid.
        reason: &'static str,
    },
    /// Error: the configured table prefix differs from the one the stream was created with.
    #[error("stream {stream:?} is declared to publish to {declared}, but its tables are at {recorded}")]
    #[diagnostic(
        code(published_location_changed),
        help(
            "The location is fixed when a stream is created. Declare the original location again, or create a \
              new stream."
        )
    )]
    PrefixChanged {
        /// Name of the stream.
        stream: String,
        /// Configured prefix, with the stream name appended.
        declared: String,
        /// Prefix recorded in the metadata.
        recorded: String,
    },
    /// Error: a new stream's table location already has a table, possibly of an earlier stream with the same name.
    #[error("cannot create stream {stream:?}: another stream has a table at {published}")]
    #[diagnostic(
        code(published_location_in_use),
        help(
            "If the data root that wrote the table is lost, continue its stream with `restore`. Otherwise use \
              that data root, move the table away, or publish elsewhere."
        )
    )]
    TableExists {
        /// Name of the new stream.
        stream: String,
        /// Table prefix that another stream already uses.
        published: String,
    },
    /// Error: the data root was moved or copied, but its tables reference their files by absolute path or the original
    /// still has the stream.
    #[error("data root of stream {stream:?} was moved or copied from {} to {}", .original.display(), .current.display())]
    #[diagnostic(
        code(data_root_moved),
        help(
            "Tables reference their files by absolute path, and a copy cannot run beside its original. Move the \
              data root back, or replace the old path with a symlink to the new one. For an independent copy use \
              `backup`."
        )
    )]
    DataRootMoved {
        /// Name of the stream.
        stream: String,
        /// Previous path of the data root.
        original: PathBuf,
        /// Current path of the data root.
        current: PathBuf,
    },
    /// Error: another data root has taken the stream over or deleted it, or another stream has its table location.
    #[error("stream {stream:?} belongs to {owner}")]
    #[diagnostic(
        code(stream_fenced),
        help(
            "Send publishers to the new owner. Keep this data root, which has the only copy of its unpublished \
              rows, until you have read them; then delete the stream here."
        )
    )]
    Fenced {
        /// Name of the stream.
        stream: String,
        /// Description of the owner.
        owner: String,
    },
    /// Error: a restore or a copied data root needs a stream whose owner is running or has crashed.
    #[error("stream {stream:?} was not released by {owner}")]
    #[diagnostic(
        code(stream_not_released),
        help(
            "Stop that broker gracefully, and repeat the restore or the copy. If it is lost, fence it with \
              `restore --take-over`, or with `accept-loss` in a copy of its data root."
        )
    )]
    NotReleased {
        /// Name of the stream.
        stream: String,
        /// Description of the owner.
        owner: String,
    },
    /// Error: the data root is older than the stream's ownership record, metadata copy, tables or files.
    #[error("stale data root: {evidence} (stream {stream:?})")]
    #[diagnostic(
        code(stale_data_root),
        help(
            "This data root was restored from an outdated backup. Stop the broker, keep the data root and any \
              file named above, `restore` each of its streams into a new data root, and publish the missing rows \
              again."
        )
    )]
    Stale {
        /// Name of the stream.
        stream: String,
        /// The finding that the data root does not account for.
        evidence: String,
    },
    /// Error: a stream of a replicated data root has a table outside a bucket.
    #[error("stream {stream:?} cannot be replicated: its table location {location} is not in a bucket")]
    #[diagnostic(
        code(replication_local_table),
        help(
            "Use an s3:// location. To move existing rows, start without [replication], export them with \
              `subscribe`, delete the stream, and `ingest` them into a replicated one."
        )
    )]
    LocalTableInGroup {
        /// Name of the stream.
        stream: String,
        /// URI of the table prefix.
        location: String,
    },
    /// Error: the stream's next offset would overflow `i64`.
    #[error("stream {stream:?} has no offsets left")]
    #[diagnostic(code(stream_offsets_exhausted))]
    OffsetsExhausted {
        /// Name of the stream.
        stream: String,
    },
    /// Error: an object store operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
}

impl MetadataError {
    /// The error for a data root in which the live log of `metadata` has ended without its knowledge.
    pub(crate) fn log_ended(metadata: &StreamMetadata) -> Self {
        let evidence = format!("log {:?} was already migrated, retired or deleted", metadata.live_log.name);
        Self::Stale { stream: metadata.stream.clone(), evidence }
    }

    pub(crate) fn no_log_number(stream: &str) -> Self {
        Self::LogNumberOverflow { stream: stream.to_owned() }
    }

    /// Whether the disk is full or a disk quota is exceeded.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
