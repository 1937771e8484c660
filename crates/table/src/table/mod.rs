//! The Iceberg table of one log: opening, commits, snapshot expiry and orphan cleanup
//! (docs/internals/storage-format.md, "Iceberg tables").

mod append;
mod avro;
mod codecs;
mod commit;
mod delete;
mod document;
mod error;
mod expire;
mod history;
mod index;
mod live;
mod manifests;
mod names;
mod open;
mod parse;
mod properties;
mod purge;
mod replace;
mod snapshots;
mod spec;
mod sweep;
mod version;

pub use commit::{CommitOptions, TableCommitResult};
pub use delete::{TableDeletionStats, delete_stray_data_files, delete_table, finish_table_deletion};
pub use error::TableError;
pub use expire::{ExpiryOptions, ExpiryResult};
pub use live::IcebergTable;
pub use properties::{PropertyChanges, RetirementMarker};
pub use spec::TableSpec;
pub use sweep::{OrphanScanOptions, OrphanScanResult};

#[cfg(test)]
mod tests;
