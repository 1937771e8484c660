//! The file catalog (`<data root>/lake.db`): each log's Parquet files and its sealed and published offsets.
//!
//! The journal holds unsealed rows and the Iceberg table holds what readers see; the catalog is authoritative for the
//! files in between (docs/internals/storage-format.md#catalog). Every change is one synced transaction. Readers use
//! immutable [`LogView`] snapshots, so a replay never waits for a compaction.

mod database;
mod error;
mod logs;
mod purges;
mod rows;
mod sql;
mod store;
mod trash;
mod view;

pub use error::CatalogError;
pub use logs::LogRegistration;
pub use sql::CATALOG_FILE;
pub use store::{FileCatalog, NewCatalogFile, WriteIntent};
pub use trash::TrashEntry;
pub use view::{CatalogFile, FileOrigin, LogId, LogView};

#[cfg(test)]
mod tests;
