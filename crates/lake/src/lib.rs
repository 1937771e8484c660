//! Stream metadata, table maintenance and stream lifecycle for streamcast-uring.
//!
//! The *lake* is the storage behind the journal. Rows are *sealed* from the journal into Parquet files, and the files
//! are *published* to an Iceberg table on a local disk or in a bucket. A stream consists of one or more *logs*; each
//! has one schema and its own table.
//!
//! # Main types
//!
//! - [`TableMaintenanceService`] seals, publishes, compacts, purges and collects garbage for the registered streams, and serves
//!   replays of rows that have left the journal.
//! - [`ParquetFileCatalog`] (`lake.db`) records each log's Parquet files and its sealed and published offsets.
//! - `StreamMetadata` lists a stream's logs for readers. [`ensure_metadata`] creates it; [`MetadataStore`] reads it.
//! - [`write_backup`], [`verify_backup`] and [`BackupRestore`] handle self-contained backups.
//! - [`StreamReadSnapshot`] is a consistent view of all rows of a stream, for SQL queries.
//! - [`DataRoot`] offers the lifecycle operations, such as migrate, retire and restore. [`OfflineDataRoot`] opens a data
//!   root that no broker is serving.
//!
//! # Invariants
//!
//! - A stream has metadata before it accepts a row.
//! - A row leaves the journal only after the catalog has durably recorded the file that contains it.
//! - A write intent is recorded before a Parquet file gets its final name, so recovery can complete or delete the file.
//! - Each lifecycle operation has one commit point and can be repeated after a crash.
//! - Offsets are never reused. A new owner fences the previous one and skips offsets unless that one released the
//!   stream, and a data root that is found to be older than its tables is rejected.
//!
//! The crate depends on `streamcast-table`, `streamcast-journal`, `streamcast-proto` and `streamcast-sys`. It knows
//! nothing of connections, HTTP or the configuration file.
//!
//! # Example
//!
//! Bulk-load a file into a new stream, then migrate the stream to a wider schema:
//!
//! ```
//! use streamcast_journal::{JournalSettings, open_journal};
//! use streamcast_lake::{BulkLoadRequest, MaintenanceRuntimeSettings, OfflineDataRoot};
//! use streamcast_proto::{Schema, DurableStreamSpec};
//! use streamcast_columnar::IngestOptions;
//! use streamcast_table::InputFile;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir()?;
//! let path = dir.path().join("data");
//! let v1 = serde_json::json!({"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]});
//! open_journal(&path, JournalSettings::default())?.declare(&DurableStreamSpec {
//!     name: "trades".to_owned(),
//!     schema_canonical: Schema::compile(&v1, true)?.canonical().to_owned(),
//!     sort_by: Vec::new(),
//!     exactly_once: false,
//!     group_commit: true,
//! })?;
//!
//! let file = dir.path().join("rows.ndjson");
//! std::fs::write(&file, "{\"id\":1}\n{\"id\":2}\n")?;
//! let (sources, options) = ([InputFile::open(&file)?], IngestOptions::default());
//! let mut root = OfflineDataRoot::open(&path, &MaintenanceRuntimeSettings::default())?;
//! let request = BulkLoadRequest { stream: "trades", sources: &sources, options: &options, skip_rows: 0 };
//! let loaded = root.ingest(&request, &mut |_progress| {})?;
//! assert_eq!((loaded.start, loaded.end), (1, 3));
//!
//! let mut v2 = v1.clone();
//! v2["properties"]["price"] = serde_json::json!({"type": ["number", "null"]});
//! let migrated = root.migrate("trades", &Schema::compile(&v2, true)?, None)?;
//! assert_eq!((migrated.log.as_str(), migrated.start_offset), ("trades-v2", 3));
//! # Ok(())
//! # }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod backup;
mod boxed;
mod catalog;
mod lifecycle;
mod maintenance;
mod metadata;
mod object_reader;
mod ownership;
mod snapshot;

pub use backup::{
    BackupError, BackupProgress, BackupRestore, BackupStreamSummary, BackupSummary, IncompleteRestoreMarker,
    OmittedStream, RestoredBackupStream, verify_backup, write_backup,
};
pub use catalog::{
    CATALOG_FILE, CatalogError, LogFileListView, LogId, ParquetFileCatalog, ParquetFileEntry, ParquetFileOrigin,
};
pub use lifecycle::{
    BulkLoadError, BulkLoadProgress, BulkLoadRequest, CommittedBulkLoadRange, DataLossReport, DataRoot,
    DataRootStorageHandles, DeclaredTableLayout, JournalToTableFlusher, LifecycleError, LogFileTotals, LogStatusReport,
    MigrationOutcome, OfflineDataRoot, OfflineStreamSettings, PublishedTableSummary, RestoreOptions, RestoreOutcome,
    RetentionOutcome, SchemaMigrationStatus, StreamDeletionRequest, StreamFlusher, StreamLifecycleDependencies,
    StreamStatusReport, check_migration, check_stream_deletable, check_stream_directory_owner, delete_published_data,
    evict_finished_logs, is_journal_behind, migrate_stream, reconcile_for_serving, reconcile_stream,
    reconcile_with_catalog, register_unserved_stream, retire_stream, set_retention,
};
pub use maintenance::{
    FlushOutcome, MaintenanceError, MaintenanceRuntimeSettings, MaintenanceSettings, ReplicationBarrier, StreamLogs,
    StreamMaintenanceParams, TableMaintenanceService, UnflushedStream, external_table_prefix,
};
pub use metadata::{
    MetadataBackend, MetadataError, MetadataInitOptions, MetadataStore, MetadataVersion, TABLE_SUBDIRS, TableLocations,
    check_directory_unused, check_new_stream_location, check_published_prefix, default_table_prefix, ensure_metadata,
    file_uri_to_path, metadata_uris, prepare_new_stream_location, vacate_stream_directory,
};
pub use ownership::{GroupMembership, root_identity};
pub use snapshot::{LogReadSnapshot, ReadLease, StreamReadSnapshot, UnsealedRowReader};
