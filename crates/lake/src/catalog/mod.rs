//! The file catalog (`<data root>/lake.db`): each log's Parquet files and its sealed and published offsets.
//!
//! The journal holds unsealed rows and the Iceberg table holds what readers see; the catalog is authoritative for the
//! files in between (docs/internals/storage-format.md#catalog). Every change is one synced transaction. Readers use
//! immutable [`LogFileListView`] snapshots, so a replay never waits for a compaction.

pub(crate) mod claims;
pub(crate) mod connection;
pub(crate) mod error;
pub(crate) mod file_catalog;
pub(crate) mod log_view;
pub(crate) mod logs;
pub(crate) mod purges;
pub(crate) mod row_mapping;
pub(crate) mod schema;
pub(crate) mod trash;

pub(crate) use claims::ClaimNote;
pub use error::CatalogError;
pub use file_catalog::ParquetFileCatalog;
pub(crate) use file_catalog::{FileWriteIntent, NewParquetFileEntry};
pub use log_view::{LogFileListView, LogId, ParquetFileEntry, ParquetFileOrigin};
pub(crate) use logs::NewCatalogLogEntry;
pub use schema::CATALOG_FILE;
pub(crate) use trash::TrashEntry;

#[cfg(test)]
mod tests;
