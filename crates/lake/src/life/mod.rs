//! Stream lifecycle operations: migrate, retire, revive, retain, restore, bulk load and delete
//! (docs/internals/storage-format.md#lifecycle-operations).
//!
//! Each operation has a single commit point: the metadata commit or, for a restore, the journal record. A crash before
//! that point has no visible effect. Steps after it are completed by [`reconcile_journal`] when the data root is
//! opened, or by repeating the operation.

mod again;
mod buffer;
mod delete;
mod error;
mod estate;
mod finish;
mod first_newer;
mod holes;
mod ingest;
mod ledger;
mod loss;
mod migrate;
mod moving;
mod origin;
mod plan;
mod read;
mod reconcile;
mod recount;
mod report;
mod restore;
mod retain;
mod retire;
mod returned;
mod root;
mod successors;
mod take_over;
mod time;

pub use delete::{DeletionTarget, check_stream_deletable, check_stream_directory_owner, delete_published_data};
pub use error::LifecycleError;
pub use estate::{LakeStorage, LifecycleContext, StreamFlusher};
pub(crate) use finish::mark_finished_table;
pub use ingest::{BulkLoadError, BulkLoadProgress, BulkLoadRequest, CommittedLoadRange};
pub use ledger::JournalAdmin;
pub use loss::DataLossReport;
pub use migrate::{MigrationOutcome, check_migration, migrate_stream};
pub use moving::{LakeFlusher, register_unserved_stream};
pub use reconcile::{
    evict_finished_logs, is_journal_behind, reconcile_journal, reconcile_journal_for_serving, reconcile_stream,
    reconcile_with_catalog,
};
pub use recount::{clear_row_count, refresh_log_statistics};
pub use report::{LogFilesReport, LogReport, StreamReport};
pub use restore::{DeclaredLayout, RESTORE_OFFSET_GAP, RestoreOptions, RestoreOutcome, restore_stream};
pub use retain::{
    RetentionOutcome, delete_expired_files, expire_rows, preview_retention, read_retention, run_retention,
    set_retention,
};
pub use retire::{retire_stream, revive_stream};
pub use root::{OfflineDataRoot, OfflineStreamSettings, PendingMigration, PublishedTableSummary};

#[cfg(test)]
mod tests;
