//! Stream metadata, table maintenance and stream lifecycle operations.

mod boxed;
mod catalog;
mod lifecycle;
mod maintenance;
mod metadata;
mod object_reader;

pub use catalog::log_view::{CatalogFile, FileOrigin, LogId, LogView};
pub use catalog::{CATALOG_FILE, CatalogError, FileCatalog};
pub use lifecycle::bulk_load::BulkLoadError;
pub use lifecycle::context::{LakeStorage, StreamFlusher};
pub use lifecycle::offline::data_root::PublishedTableSummary;
pub use lifecycle::offline::report::LogFilesReport;
pub use lifecycle::recovery::restore::RestoreOutcome;
pub use lifecycle::{
    BulkLoadProgress, BulkLoadRequest, CommittedLoadRange, DataLossReport, DeclaredLayout, DeletionTarget,
    JournalAdmin, LakeFlusher, LifecycleContext, LifecycleError, LogReport, MigrationOutcome, OfflineDataRoot,
    OfflineStreamSettings, PendingMigration, RestoreOptions, RetentionOutcome, StreamReport, check_migration,
    check_stream_deletable, check_stream_directory_owner, delete_published_data, evict_finished_logs,
    is_journal_behind, migrate_stream, reconcile_journal_for_serving, reconcile_stream, reconcile_with_catalog,
    register_unserved_stream, retire_stream, set_retention,
};
pub use maintenance::service::FlushOutcome;
pub use maintenance::{
    LakeService, LakeSettings, MaintenanceError, MaintenanceSettings, StreamRegistration, UnflushedStream,
};
pub use metadata::error::MetadataError;
pub use metadata::model::{DroppedLog, PendingDeletion, SealedLog, StreamRetirement};
pub use metadata::{
    LiveLog, MetadataBackend, MetadataInitOptions, MetadataStore, MetadataVersion, StreamMetadata, TABLE_SUBDIRS,
    check_directory_unused, check_new_stream_location, check_published_prefix, default_table_prefix, ensure_metadata,
    file_uri_to_path, join_uri, may_own_directory_claim, metadata_uris, prepare_new_stream_location,
    vacate_stream_directory,
};
