//! Error type of stream metadata operations.

use std::path::PathBuf;

use streamcast_table::{StoreError, StreamOwner};

/// Failure to read, validate or commit stream metadata.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::enospc_hint(.source))]
    Io {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// File or directory that was accessed.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The data root's path cannot be used in a table URI.
    #[error("the data root {} cannot be named in metadata documents, because its path {reason}; choose another", .root.display())]
    InvalidDataRoot {
        /// Path of the data root.
        root: PathBuf,
        /// Rule that the path violates.
        reason: &'static str,
    },
    /// A metadata file cannot be parsed or is inconsistent.
    #[error("the metadata document {} is damaged: {reason}; restore it from a backup", .path.display())]
    Corrupt {
        /// Path or URI of the corrupt file.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// A metadata file has a format version newer than this build supports. Such a file is never overwritten.
    #[error(
        "the metadata document {} was written by a later version: its format is {found}, and this one knows none above {known}; run that version",
        .path.display()
    )]
    UnsupportedFormat {
        /// Path or URI of the file.
        path: PathBuf,
        /// Format version found in the file.
        found: u64,
        /// Highest format version this build supports.
        known: u32,
    },
    /// The data root has metadata for a stream that the journal does not know.
    #[error(
        "{} describes a stream {stream:?} that the journal does not have. If a `restore` was cut off, run it again. If it is of the \
         Python package or of a journal that is lost, take it into another data root with `restore`. Or move its directory away",
        .path.display()
    )]
    NotInJournal {
        /// Name of the stream.
        stream: String,
        /// Path of the existing metadata.
        path: PathBuf,
    },
    /// A new stream's directory or table location already contains a file that would be mistaken for its data.
    #[error("stream {stream:?} is new, and {} is where it would keep its rows; move that away, or choose another name", .path.display())]
    PathOccupied {
        /// Name of the new stream.
        stream: String,
        /// Path of the conflicting file.
        path: PathBuf,
    },
    /// An existing stream's directory is missing or empty, as with an unmounted volume. Files written there now would
    /// be hidden by a later mount.
    #[error(
        "stream {stream:?} is not new, and its directory {} is missing or is empty; mount its disk, or put it back. Only if what it had is \
         lost, have it there with any file in it, and delete the stream after the next start, or `restore` the streams into a new data \
         root before they take rows",
        .path.display()
    )]
    StreamDirectoryMissing {
        /// Name of the stream.
        stream: String,
        /// Path of the stream's directory.
        path: PathBuf,
    },
    /// An existing stream has no metadata in the data root.
    #[error(
        "its documents in {} are missing; mount its disk, or put them back. Only if they are lost, have the directory there with any file \
         in it, and start the broker again, which writes new ones. Tables that these do not name are to be deleted by hand",
        .path.display()
    )]
    Missing {
        /// Path of the stream's directory.
        path: PathBuf,
    },
    /// A metadata file belongs to another stream, possibly an earlier one with the same name.
    #[error(
        "the metadata document {} describes the stream with {field} {found}, but the journal records {recorded}; restore the journal that belongs to it, or move the directory away",
        .path.display()
    )]
    StreamMismatch {
        /// Path or URI of the file.
        path: PathBuf,
        /// Name of the mismatched field.
        field: &'static str,
        /// Value found in the file.
        found: String,
        /// Value recorded in the journal.
        recorded: String,
    },
    /// The metadata predates the journal's live log, so it was restored from an older backup.
    #[error(
        "the document of stream {stream:?} does not know its log {log:?}: it is an older copy. Put the newer {stream}/{stream}.metadata \
         back, or the whole data root from one backup"
    )]
    OlderThanJournal {
        /// Name of the stream.
        stream: String,
        /// Live log according to the journal.
        log: String,
    },
    /// No next log can be named, because a log already has the highest possible number.
    #[error(
        "the document of stream {stream:?} names a log with the highest number that there is, so no log can follow it"
    )]
    LogNumberOverflow {
        /// Name of the stream.
        stream: String,
    },
    /// A concurrent commit changed the metadata. The operation can be retried.
    #[error("the metadata document of stream {stream:?} was changed by somebody else meanwhile; try again")]
    Conflict {
        /// Name of the stream.
        stream: String,
    },
    /// The stream's tables are in a bucket, but no object store is configured.
    #[error("the tables of stream {stream:?} are in a bucket, and no object store is set up")]
    NoObjectStore {
        /// Name of the stream.
        stream: String,
    },
    /// The configured table prefix is invalid.
    #[error("the published location {prefix:?} {reason}")]
    InvalidPrefix {
        /// Rejected prefix.
        prefix: String,
        /// Rule that the prefix violates.
        reason: &'static str,
    },
    /// The configured table prefix differs from the one the stream was created with.
    #[error(
        "stream {stream:?} is declared to publish to {declared}, but its tables are at {recorded}, where they stay for its life; declare \
         that place again, or see \"Beginning anew\" in docs/operations.md"
    )]
    PrefixChanged {
        /// Name of the stream.
        stream: String,
        /// Configured prefix, with the stream name appended.
        declared: String,
        /// Prefix recorded in the metadata.
        recorded: String,
    },
    /// A new stream's table location already has a table, possibly of an earlier stream with the same name.
    #[error(
        "stream {stream:?} is new in this data root, and there is a table of another one at {published}, which would not take its rows. If the data root that wrote it is lost, go on with that stream by `restore` (docs/operations.md). Otherwise bring back that data root, move the table away, or publish elsewhere"
    )]
    TableExists {
        /// Name of the new stream.
        stream: String,
        /// Prefix that is already in use.
        published: String,
    },
    /// A new stream's bucket prefix contains only another stream's plain metadata copy, possibly written after that
    /// stream was deleted.
    #[error(
        "stream {stream:?} is new in this data root, and the place of its tables has a document of another one. If that stream was \
         deleted, this is a copy that came late: delete {copy}. Otherwise go on with that stream by `restore`, or publish elsewhere"
    )]
    StrayCopy {
        /// Name of the new stream.
        stream: String,
        /// URI of the stray copy.
        copy: String,
    },
    /// A stream of another data root has claimed the table directory.
    #[error(
        "stream {stream:?} is new in this data root, and one of that name has the directory of its tables, from the data root that was {} on the machine {host:?}; publish elsewhere. Only if that stream is no more, delete {}",
        .data_root.display(),
        .path.display()
    )]
    DirectoryClaimed {
        /// Name of the stream.
        stream: String,
        /// Path of the claim file.
        path: PathBuf,
        /// Host recorded in the claim.
        host: String,
        /// Data root recorded in the claim.
        data_root: PathBuf,
    },
    /// The data root was moved together with its tables, which reference their files by absolute path.
    #[error(
        "the data root of stream {stream:?} was at {} and is now at {}, but its tables name their files by absolute paths; move it back, or make the old path lead here",
        .original.display(),
        .current.display()
    )]
    DataRootMoved {
        /// Name of the stream.
        stream: String,
        /// Previous path of the data root.
        original: PathBuf,
        /// Current path of the data root.
        current: PathBuf,
    },
    /// This data root is a copy of another one that still exists and writes the same tables.
    #[error(
        "the data root {} writes the tables that stream {stream:?} of {} has, so this one is not opened: a copy cannot go on beside the original; if {} is never to run again and has taken no row since it was copied, move it away and put a link to this one in its place; otherwise copy it again",
        .original.display(),
        .current.display(),
        .original.display()
    )]
    DataRootCopied {
        /// Name of the stream.
        stream: String,
        /// Data root that owns the tables.
        original: PathBuf,
        /// Data root that was being opened.
        current: PathBuf,
    },
    /// Another data root has restored the stream, so this one may no longer write it.
    #[error(
        "stream {stream:?} belongs to {owner}, so nothing of it is published from here. Stop this broker: rows that it has \
         not published are only in its data root. If it is to go on instead, stop the other one, and `restore` the stream \
         into a new data root"
    )]
    Fenced {
        /// Name of the stream.
        stream: String,
        /// Fencing token of the new owner.
        owner: Box<StreamOwner>,
    },
    /// The table location now belongs to a different stream with the same name.
    #[error(
        "the place of the table {location} is that of another stream of the same name: this data root was put back from an older copy, \
         from before its stream was deleted, or another one has restored and deleted it, or made its own at the same time. With the broker stopped, `restore` the other \
         streams of this one into a new data root, and the stream that is there now as well unless another data root serves it"
    )]
    StreamReplaced {
        /// URI of the table.
        location: String,
    },
    /// Another data root has restored the stream and then deleted it.
    #[error(
        "stream {stream:?} was deleted by {by}, as {path} tells, so nothing of it is published from here. Delete it here as well: rows \
         that it has not published are only in this data root"
    )]
    DeletedByNewOwner {
        /// Name of the stream.
        stream: String,
        /// Description of the data root that deleted the stream.
        by: String,
        /// Path or URI of the tombstone.
        path: String,
    },
    /// The metadata copy records a migration, a retirement or a newer stream that the data root does not know.
    #[error(
        "beside its tables the log {log:?} of stream {stream:?} is over, and here it is not: this data root was put back from an older \
         copy. With the broker stopped, leave the data root where it is, `restore` each of its streams into a new one, and publish again \
         what came since (docs/operations.md)"
    )]
    StaleDataRoot {
        /// Name of the stream.
        stream: String,
        /// Live log according to the data root.
        log: String,
    },
    /// The data root has lost its metadata, and the copy has another owner or is ahead of the journal.
    #[error(
        "stream {stream:?} has no documents in this data root, and their copy {copy} is not taken: {reason}. Put the data root's own \
         {stream}/{stream}.metadata back; or leave the data root as it is, with rows that it has not published, and `restore` the \
         stream into a new one (docs/operations.md)"
    )]
    CopyNotAdoptable {
        /// Name of the stream.
        stream: String,
        /// Path or URI of the metadata copy.
        copy: String,
        /// Reason the copy cannot be adopted.
        reason: String,
    },
    /// An object store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl MetadataError {
    /// Whether the error is a temporary object store failure that a retry may resolve.
    #[must_use]
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_transient())
    }

    /// Whether the disk is full or a disk quota is exceeded.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
