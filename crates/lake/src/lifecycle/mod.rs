//! Stream lifecycle operations: migrate, retire, revive, retain, restore, bulk load and delete
//! (docs/internals/storage-format.md#lifecycle-operations).
//!
//! Each operation has a single commit point: the metadata commit or, for a restore, the journal record. A crash before
//! that point has no visible effect. Steps after it are completed by [`reconciliation`] when the data root is
//! opened, or by repeating the operation.

pub(crate) mod bulk_load;
pub(crate) mod conflict_retry;
pub(crate) mod context;
pub(crate) mod delete;
pub(crate) mod error;
pub(crate) mod file_reader;
pub(crate) mod finish_log;
pub(crate) mod flusher;
pub(crate) mod migration;
pub(crate) mod migration_plan;
pub(crate) mod offline;
pub(crate) mod reconciliation;
pub(crate) mod recovery;
pub(crate) mod retention;
pub(crate) mod retention_floor;
pub(crate) mod retirement;
pub(crate) mod statistics;
mod stored_values;
pub(crate) mod timestamp;

pub use bulk_load::StagedLoad;
pub use context::{DataRootStorageHandles, StreamFlusher, StreamLifecycleDependencies};
pub use delete::{StreamDeletionRequest, check_stream_deletable, check_stream_directory_owner, delete_published_data};
pub use error::LifecycleError;
pub(crate) use finish_log::mark_finished_table;
pub use flusher::{JournalToTableFlusher, register_unserved_stream};
pub use migration::{MigrationOutcome, check_migration, migrate_stream};
pub use offline::data_root::{
    DataRoot, OfflineDataRoot, OfflineStreamSettings, PublishedTableSummary, SchemaMigrationStatus,
};
pub use offline::report::{LogFileTotals, LogStatusReport, StreamStatusReport};
pub use reconciliation::{
    copy_unique_key, evict_finished_logs, is_journal_behind, reconcile_for_serving, reconcile_stream,
    reconcile_with_catalog,
};
pub use recovery::data_loss::DataLossReport;
pub use recovery::restore::{DeclaredTableLayout, RestoreOptions, RestoreOutcome};
pub use retention::{RetentionOutcome, set_retention};
pub(crate) use retention::{delete_expired_files, expire_rows, read_retention};
pub use retirement::retire_stream;
pub(crate) use statistics::{clear_row_count, refresh_log_statistics};

#[cfg(test)]
mod tests;
