//! The Iceberg table of one log: opening, commits, snapshot expiry and orphan cleanup
//! (docs/internals/storage-format.md, "Iceberg tables").

pub(crate) mod error;
pub(crate) mod file_index;
pub(crate) mod format;
pub(crate) mod gc;
pub(crate) mod handle;
pub(crate) mod history;
pub(crate) mod open;
pub(crate) mod properties;
pub(crate) mod snapshots;
pub(crate) mod spec;
pub(crate) mod write;

pub use error::TableError;
pub use gc::delete::{TableDeletionStats, delete_stray_data_files, delete_table, finish_table_deletion};
pub use gc::expire::{SnapshotExpiryOptions, SnapshotExpiryResult};
pub use gc::orphans::{OrphanScanOptions, OrphanScanResult};
pub use handle::IcebergTable;
pub use properties::LogRetirementMarker;
pub use spec::TableSpec;
pub use write::commit::{CommitOptions, TableCommitResult};

#[cfg(test)]
mod tests;
