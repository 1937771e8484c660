//! Error type of stream lifecycle operations.

use streamcast_journal::JournalError;
use streamcast_table::{IngestError, ParquetCodecError, StoreError, TableError};

use crate::MetadataError;
use crate::catalog::CatalogError;
use crate::maintenance::MaintenanceError;

/// Failure of a lifecycle operation such as migrate, retire, restore or bulk load.
#[derive(Debug, thiserror::Error)]
pub enum LifecycleError {
    /// A journal operation failed.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The stream metadata could not be read, validated or committed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The data root has no stream with this name.
    #[error("there is no stream {stream:?} in the data root; `streams` lists what there is")]
    StreamNotFound {
        /// Name of the requested stream.
        stream: String,
    },
    /// The operation requires an active stream, but the stream is retired.
    #[error("stream {stream:?} is retired; take it up again with `revive` first")]
    Retired {
        /// Name of the stream.
        stream: String,
    },
    /// A flush was requested for a retired stream, whose rows are all published already.
    #[error("stream {stream:?} is retired, and its table has all its rows; there is nothing to flush")]
    NothingToFlush {
        /// Name of the stream.
        stream: String,
    },
    /// The change was committed to the data root, but a later step failed.
    #[error(
        "{cause}; the change of stream {stream:?} holds all the same, and a broker that serves it does what is left"
    )]
    PartiallyApplied {
        /// Name of the stream.
        stream: String,
        /// Error of the step that failed.
        cause: Box<LifecycleError>,
    },
    /// A revival was requested for a stream that is not retired.
    #[error("stream {stream:?} is not retired, so there is nothing to revive")]
    NotRetired {
        /// Name of the stream.
        stream: String,
    },
    /// The schema is invalid or cannot be stored in an Iceberg table.
    #[error("the schema for stream {stream:?} is refused: {reason}")]
    InvalidSchema {
        /// Name of the stream.
        stream: String,
        /// Validation message.
        reason: String,
    },
    /// A sort column is invalid for the schema.
    #[error("stream {stream:?} cannot be sorted by {column:?}, which {reason}; choose the columns with --sort-by")]
    InvalidSortColumn {
        /// Name of the stream.
        stream: String,
        /// Name of the rejected sort column.
        column: String,
        /// Rule that the column violates.
        reason: &'static str,
    },
    /// A migration would change the type of a column that an earlier log has.
    #[error(
        "column {column:?} of stream {stream:?} has the type {before} in log {log:?} and cannot become {after}: readers \
         put all logs together, so a type is for life; use another name"
    )]
    TypeChange {
        /// Name of the stream.
        stream: String,
        /// Name of the column.
        column: String,
        /// Log that already has the column.
        log: String,
        /// Existing type, as JSON schema text.
        before: String,
        /// Requested type, as JSON schema text.
        after: String,
    },
    /// An Iceberg table operation failed.
    #[error(transparent)]
    Table(#[from] TableError),
    /// An object store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A catalog operation failed.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// A Parquet file could not be read or written.
    #[error(transparent)]
    Parquet(#[from] ParquetCodecError),
    /// Sealing or publishing failed.
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// An input file of a bulk load is unreadable or invalid.
    #[error(transparent)]
    Ingest(#[from] IngestError),
    /// A background task or thread could not start, panicked or was cancelled.
    #[error("the rows of stream {stream:?} cannot be moved into its table: {reason}")]
    TaskFailed {
        /// Name of the stream, or URI of the file that was being read.
        stream: String,
        /// Error message of the task.
        reason: String,
    },
    /// After a flush, the Iceberg table has fewer rows than the catalog.
    #[error("the table {location} has {published} rows, and {sealed} are sealed; nothing was changed, try again")]
    RowCountMismatch {
        /// URI of the table.
        location: String,
        /// Number of rows in the table.
        published: u64,
        /// Number of rows in the catalog's files.
        sealed: u64,
    },
    /// The Iceberg table of a finished log does not exist.
    #[error("there is no table at {location}, although the log is finished; bring it back, or move the document away")]
    TableMissing {
        /// Expected URI of the table.
        location: String,
    },
    /// `accept-loss` found that the whole data root is an outdated backup, not just a journal with lost commits.
    #[error(
        "the documents beside the tables of stream {stream:?} are later than those here: this data root was put back from an older copy. \
         Move it away, and `restore` the stream"
    )]
    StaleDataRoot {
        /// Name of the stream.
        stream: String,
    },
    /// The declared schema or sort order differs from that of the tables being restored.
    #[error(
        "stream {stream:?} is declared, in the configuration or over the control API, with other columns or another order than its \
         tables have; nothing was restored. Restore it where it is not declared, and declare it afterwards"
    )]
    DeclarationMismatch {
        /// Name of the stream.
        stream: String,
    },
    /// The restore source describes a deleted stream whose table location now belongs to a newer stream.
    #[error(
        "the place of the tables of stream {stream:?} is that of another stream of the same name by now; nothing was restored. That one is \
         restored with --published {published}"
    )]
    StreamReplaced {
        /// Name of the stream.
        stream: String,
        /// Table prefix of the newer stream.
        published: String,
    },
    /// The restore source has no metadata for the stream.
    #[error(
        "there is no metadata document of stream {stream:?} at {published} or below it; nothing was restored. Name what the \
         stream had as `published`, or the data root that wrote it. For a table on disk that has no documents `--table-only` does, \
         if its stream was never migrated or retired"
    )]
    MetadataNotFound {
        /// Name of the stream.
        stream: String,
        /// Prefix that was searched.
        published: String,
    },
    /// The table to restore was moved or copied away from the location it records.
    #[error(
        "the table at {found} was made at {recorded}, and names its files by that path; put it there, or a link to it in that place"
    )]
    TableMoved {
        /// URI at which the table was found.
        found: String,
        /// URI recorded in the table's metadata.
        recorded: String,
    },
    /// The metadata to restore was moved, and no table exists at the location it records.
    #[error(
        "the document at {published} says that the table is at {table}, and there is none; tables name their files by absolute \
         paths: put it back, or a link in its old place, and restore from there. If it never had a table, name its own data root"
    )]
    TableNotAtRecordedPath {
        /// Prefix at which the metadata was found.
        published: String,
        /// Table URI recorded in the metadata.
        table: String,
    },
    /// The data root already has rows of a stream with the name being restored.
    #[error(
        "stream {stream:?} is in the data root already; a stream is restored where nothing of it is left, so name a new one with --root"
    )]
    StreamExists {
        /// Name of the stream.
        stream: String,
    },
    /// A deletion of the stream is still pending, and would remove the restored tables.
    #[error(
        "stream {stream:?} was deleted in this data root, and a broker goes on deleting its tables when it starts; restore it \
         into another data root before that"
    )]
    DeletionPending {
        /// Name of the stream.
        stream: String,
    },
    /// The stream to restore is retired and no revival was requested.
    #[error("stream {stream:?} is retired; say `--revive` to take it up again")]
    SourceRetired {
        /// Name of the stream.
        stream: String,
    },
    /// An Iceberg table contradicts the stream metadata.
    #[error("the table {location} cannot be taken up: {reason}")]
    TableMismatch {
        /// URI of the table.
        location: String,
        /// Description of the mismatch.
        reason: String,
    },
    /// The restore source has a replica of the Python server's buffer, which may hold unpublished rows.
    #[error(
        "there is a replica of the buffer of stream {stream:?} at {uri}, which cannot be read here: rows that were never \
         published are only in there. Restore it with the program that wrote it, or give them up with `--ignore-replica`"
    )]
    BufferReplicaFound {
        /// Name of the stream.
        stream: String,
        /// URI of the replica.
        uri: String,
    },
    /// The Python server's buffer has, or may have, rows that are not in the table.
    #[error(
        "the buffer {} of stream {stream:?} {reason}. Publish them with the program that wrote them, or give them up with \
         `--ignore-replica`", .path.display()
    )]
    UnpublishedBuffer {
        /// Name of the stream.
        stream: String,
        /// Path of `buffer.db`.
        path: std::path::PathBuf,
        /// Finding about the buffer.
        reason: String,
    },
    /// `accept-loss` found that the catalog has lost commits too: the table has rows beyond the sealed offset.
    #[error(
        "the table of stream {stream:?} has rows up to offset {}, and lake.db knows of none from {sealed_end} on: it has lost commits, \
         too. Leave the data root where it is, and `restore` its streams into a new one (docs/operations.md)", .end - 1
    )]
    CatalogBehind {
        /// Name of the stream.
        stream: String,
        /// Sealed offset according to the catalog.
        sealed_end: i64,
        /// Offset after the table's last row.
        end: i64,
    },
    /// `accept-loss` found that the catalog has lost commits too: an unrecorded Parquet file has newer rows.
    #[error(
        "{} has rows of stream {stream:?} up to offset {last}, and lake.db does not know it: it has lost commits, too. Move the file \
         to a safe place, for it would be deleted, run this again, and load those of its rows anew that are given up (docs/operations.md)",
        .file.display()
    )]
    UncatalogedFile {
        /// Name of the stream.
        stream: String,
        /// Path of the unrecorded file.
        file: std::path::PathBuf,
        /// Last offset in the file.
        last: i64,
    },
    /// The data root being restored from is in use by a running process.
    #[error(
        "the tables of stream {stream:?} are those of the data root {}, which is in use: a broker that runs would go on taking rows \
         that nobody publishes any more. Stop it first", .root.display()
    )]
    SourceInUse {
        /// Name of the stream.
        stream: String,
        /// Path of the data root in use.
        root: std::path::PathBuf,
    },
    /// A bulk load was asked to skip more rows than its input files contain.
    #[error("--skip-rows is {skipped}, and the files have {rows} rows; it counts from the first file that is named")]
    SkipExceedsInput {
        /// Number of rows to skip.
        skipped: u64,
        /// Number of rows in the input files.
        rows: u64,
    },
    /// The stream's next offset would overflow `i64`.
    #[error("the offsets of stream {stream:?} are used up")]
    OffsetsExhausted {
        /// Name of the stream.
        stream: String,
    },
}
