//! Error type of stream lifecycle operations.

use std::path::PathBuf;

use streamcast_columnar::ColumnarError;
use streamcast_journal::JournalError;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_store::StoreError;
use streamcast_table::{IngestError, ParquetCodecError, TableError};

use crate::MetadataError;
use crate::catalog::CatalogError;
use crate::maintenance::MaintenanceError;

/// Failure of a lifecycle operation such as migrate, retire, restore or bulk load.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum LifecycleError {
    /// Error: a journal operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Journal(#[from] JournalError),
    /// Error: the stream metadata could not be read, validated or committed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Metadata(#[from] MetadataError),
    /// Error: the data root has no stream with this name.
    #[error("stream {stream:?} does not exist in the data root")]
    #[diagnostic(code(stream_not_in_data_root), help("List the existing streams with the `streams` command."))]
    StreamNotFound {
        /// Name of the requested stream.
        stream: String,
    },
    /// Error: the operation requires an active stream, but the stream is retired.
    #[error("stream {stream:?} is retired")]
    #[diagnostic(code(stream_is_retired), help("Run `revive` first."))]
    Retired {
        /// Name of the stream.
        stream: String,
    },
    /// Error: a flush was requested for a retired stream, whose rows are all published already.
    #[error("stream {stream:?} is retired and has nothing to flush")]
    #[diagnostic(code(nothing_to_flush))]
    NothingToFlush {
        /// Name of the stream.
        stream: String,
    },
    /// Error: a lifecycle operation committed its metadata change, so the change is in effect, but a later step failed.
    #[error("change of stream {stream:?} is committed, but a later step failed: {}", .cause.coded())]
    #[diagnostic(
        code(change_partially_applied),
        help("The change is in effect. A broker that serves the stream completes the remaining steps.")
    )]
    PartiallyApplied {
        /// Name of the stream.
        stream: String,
        /// Error of the step that failed after the metadata commit.
        cause: Box<LifecycleError>,
    },
    /// Error: a revival was requested for a stream that is not retired.
    #[error("cannot revive stream {stream:?}: it is not retired")]
    #[diagnostic(code(stream_not_retired))]
    NotRetired {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the schema is invalid or cannot be stored in an Iceberg table.
    #[error("invalid schema for stream {stream:?}: {reason}")]
    #[diagnostic(code(invalid_log_schema))]
    InvalidSchema {
        /// Name of the stream.
        stream: String,
        /// Reason why the schema is invalid.
        reason: String,
    },
    /// Error: a sort column is invalid for the schema.
    #[error("stream {stream:?} cannot be sorted by {column:?}, which {reason}")]
    #[diagnostic(code(invalid_migration_sort_column), help("Choose the sort columns with `--sort-by`."))]
    InvalidSortColumn {
        /// Name of the stream.
        stream: String,
        /// Name of the rejected sort column.
        column: String,
        /// Reason why the column cannot be a sort column.
        reason: &'static str,
    },
    /// Error: the stream's key, time column or unique columns do not fit the schema.
    #[error("stream {stream:?}: {source}")]
    #[diagnostic(forward(source))]
    InvalidColumnRole {
        /// Name of the stream.
        stream: String,
        /// The setting that does not fit.
        source: streamcast_proto::InvalidColumnRole,
    },
    /// Error: a migration would give a column a type that does not hold every value of its type in an earlier log.
    #[error("column {column:?} of stream {stream:?} has type {before} in log {log:?} and cannot become {after}")]
    #[diagnostic(
        code(column_type_change),
        help(
            "A type can only widen: int32 to int64, float to double, or a decimal to more digits or a greater scale \
              that its stored values fit. Otherwise use another column name."
        )
    )]
    TypeChange {
        /// Name of the stream.
        stream: String,
        /// Name of the column.
        column: String,
        /// Name of the earlier log in which the column has a different type.
        log: String,
        /// Existing type, as JSON schema text.
        before: String,
        /// Requested type, as JSON schema text.
        after: String,
    },
    /// Error: an Iceberg table operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Table(#[from] TableError),
    /// Error: an object store operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
    /// Error: a catalog operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Catalog(#[from] CatalogError),
    /// Error: a Parquet file could not be read or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Parquet(#[from] ParquetCodecError),
    /// Error: sealing or publishing failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// Error: an input file of a bulk load is unreadable or invalid.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Ingest(#[from] IngestError),
    /// Error: a background task or thread could not start, panicked or was cancelled.
    #[error("background task for {stream:?} failed: {reason}")]
    #[diagnostic(code(lifecycle_task_failed))]
    TaskFailed {
        /// Name of the stream, or URI of the file that was being read.
        stream: String,
        /// Error message of the task.
        reason: String,
    },
    /// Error: after a flush, the Iceberg table has fewer rows than the catalog.
    #[error("table {location} has {published} rows, expected {sealed}")]
    #[diagnostic(code(table_row_count_mismatch), help("Nothing was changed. Retry the operation."))]
    RowCountMismatch {
        /// URI of the table.
        location: String,
        /// Number of rows in the table.
        published: u64,
        /// Number of rows in the catalog's files.
        sealed: u64,
    },
    /// Error: the Iceberg table of a finished log does not exist.
    #[error("table {location} of a finished log is missing")]
    #[diagnostic(
        code(finished_table_missing),
        help("Restore the table from a backup, or move the stream metadata away.")
    )]
    TableMissing {
        /// Expected URI of the table.
        location: String,
    },
    /// Error: the declared schema or sort order differs from that of the tables being restored.
    #[error("stream {stream:?} is declared with other columns or another sort order than its tables have")]
    #[diagnostic(
        code(restore_declaration_mismatch),
        help(
            "Nothing was restored. Restore the stream where neither the configuration nor the control API \
              declares it, and declare it afterwards."
        )
    )]
    DeclarationMismatch {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the stream to restore was deleted, and its table location now belongs to a newer stream with the same
    /// name.
    #[error("table location {published} now belongs to another stream named {stream:?}")]
    #[diagnostic(
        code(restore_stream_replaced),
        help("Nothing was restored. To restore the newer stream, pass this location to `--published`.")
    )]
    StreamReplaced {
        /// Name of the stream.
        stream: String,
        /// Table prefix of the newer stream.
        published: String,
    },
    /// Error: no stream metadata was found at the location to restore from.
    #[error("no metadata of stream {stream:?} found at or under {published}")]
    #[diagnostic(
        code(restore_metadata_not_found),
        help(
            "Pass the stream's `published` location or the data root that wrote it. A local table without \
              metadata can be restored with `--table-only` if its stream was never migrated or retired."
        )
    )]
    MetadataNotFound {
        /// Name of the stream.
        stream: String,
        /// URI prefix that was searched for stream metadata.
        published: String,
    },
    /// Error: the stream to restore has a table outside the given location, which is therefore a copy, or a data root
    /// whose tables are elsewhere. A restore would write to that table.
    #[error("the stream at {published} has its table at {table}, outside that location")]
    #[diagnostic(
        code(restore_table_elsewhere),
        help(
            "Nothing was changed. To continue the stream in that table, pass its location to `--published`. \
              Tables reference their files by absolute path: put a moved one back, or symlink its old path. For an \
              independent copy use `backup`."
        )
    )]
    TableElsewhere {
        /// URI prefix that was given.
        published: String,
        /// URI that the metadata or the table records.
        table: String,
    },
    /// Error: the data root already has rows of a stream with the name being restored.
    #[error("stream {stream:?} already exists in the data root")]
    #[diagnostic(code(restore_stream_exists), help("Restore into a new data root with `--root`."))]
    StreamExists {
        /// Name of the stream.
        stream: String,
    },
    /// Error: a stream cannot be restored while its deletion is pending, because the deletion would remove the restored
    /// tables.
    #[error("stream {stream:?} has a pending deletion in this data root")]
    #[diagnostic(
        code(restore_deletion_pending),
        help(
            "To restore from a backup, retry when the broker has finished the deletion. To save the tables instead, \
              restore the stream into another data root before the broker starts."
        )
    )]
    DeletionPending {
        /// Name of the stream.
        stream: String,
    },
    /// Error: the stream to restore is retired, and `--revive` was not given.
    #[error("stream {stream:?} is retired")]
    #[diagnostic(code(restore_source_retired), help("Pass `--revive` to restore and revive it."))]
    SourceRetired {
        /// Name of the stream.
        stream: String,
    },
    /// Error: a migration or revival cannot start a new log, because an Iceberg table with rows already exists at that
    /// log's location.
    #[error("table {location} has rows of a log that the stream does not list")]
    #[diagnostic(
        code(next_log_table_exists),
        help(
            "If this data root was restored from a backup, `restore` the stream into a new one (`restore \
              --revive` if it is retired). Otherwise move the table away and repeat the command."
        )
    )]
    NextTableExists {
        /// URI of the table.
        location: String,
    },
    /// Error: the Iceberg table to restore from is marked as retired, but the stream metadata says that its log still
    /// accepts rows.
    #[error("table {location} is marked as finished, but the metadata lists its log as live")]
    #[diagnostic(
        code(restore_log_half_finished),
        help(
            "The server that wrote it stopped during a migration or retirement. Complete that operation there \
              first."
        )
    )]
    LogHalfFinished {
        /// URI of the table.
        location: String,
    },
    /// Error: an Iceberg table contradicts the stream metadata.
    #[error("table {location} does not match the stream metadata: {reason}")]
    #[diagnostic(code(restore_table_mismatch))]
    TableMismatch {
        /// URI of the table.
        location: String,
        /// Description of how the Iceberg table differs from the stream metadata.
        reason: String,
    },
    /// Error: the restore found a replica of the Python server's row buffer, whose unpublished rows would be lost.
    #[error("stream {stream:?} has a buffer replica at {uri}, which may hold unpublished rows")]
    #[diagnostic(
        code(restore_buffer_replica),
        help(
            "This broker cannot read the replica. Restore it with the program that wrote it, or discard its rows \
              with `--ignore-replica`."
        )
    )]
    BufferReplicaFound {
        /// Name of the stream.
        stream: String,
        /// URI of the replica of the Python server's row buffer.
        uri: String,
    },
    /// Error: the restore found that the Python server's row buffer has, or may have, rows that are not in the Iceberg
    /// table.
    #[error("buffer {} of stream {stream:?} {reason}", .path.display())]
    #[diagnostic(
        code(restore_unpublished_buffer),
        help("Publish the rows with the program that wrote them, or discard them with `--ignore-replica`.")
    )]
    UnpublishedBuffer {
        /// Name of the stream.
        stream: String,
        /// Path of `buffer.db`.
        path: PathBuf,
        /// Reason why the Python server's row buffer may hold unpublished rows.
        reason: String,
    },
    /// Error: the `accept-loss` command cannot repair the journal, because the catalog has lost commits too: the
    /// Iceberg table has rows that the catalog does not list.
    #[error(
        "table of stream {stream:?} has rows up to offset {}, but lake.db has none from {sealed_end} on",
        .end - 1
    )]
    #[diagnostic(
        code(accept_loss_catalog_behind),
        help(
            "The catalog has lost commits too. Leave the data root in place and `restore` its streams into a new \
              one."
        )
    )]
    CatalogBehind {
        /// Name of the stream.
        stream: String,
        /// Sealed offset according to the catalog.
        sealed_end: i64,
        /// Offset after the table's last row.
        end: i64,
    },
    /// Error: the `accept-loss` command cannot repair the journal, because the catalog has lost commits too: a Parquet
    /// file with newer rows is missing from it.
    #[error("{} has rows of stream {stream:?} up to offset {last}, but is not in lake.db", .file.display())]
    #[diagnostic(
        code(accept_loss_uncataloged_file),
        help(
            "The catalog has lost commits too. Move the file out of the data root so it is not deleted, run \
              `accept-loss` again, then load its lost rows."
        )
    )]
    UncatalogedFile {
        /// Name of the stream.
        stream: String,
        /// Path of the Parquet file that the catalog does not list.
        file: PathBuf,
        /// Last offset in the file.
        last: i64,
    },
    /// Error: the data root being restored from is in use by a running process.
    #[error("data root {} of stream {stream:?} is in use", .root.display())]
    #[diagnostic(
        code(restore_source_in_use),
        help("Stop its broker first. Its rows are then published, and no offsets are skipped.")
    )]
    SourceInUse {
        /// Name of the stream.
        stream: String,
        /// Path of the data root in use.
        root: PathBuf,
    },
    /// A bulk load cannot be committed, because its stream has changed in a way that concerns its rows.
    #[error("stream {stream:?} changed during the load; nothing was loaded")]
    #[diagnostic(code(load_outdated), help("Run the command again."))]
    LoadOutdated {
        /// Name of the stream.
        stream: String,
    },
    /// A bulk load would use the space that the broker keeps free.
    #[error("the broker's disk has no room for the load into stream {stream:?}; nothing was loaded")]
    #[diagnostic(code(load_no_space), help("Free some disk space, and run the command again."))]
    NoSpaceForLoad {
        /// Name of the stream.
        stream: String,
    },
}

impl From<ColumnarError> for LifecycleError {
    fn from(error: ColumnarError) -> Self {
        ParquetCodecError::from(error).into()
    }
}
