//! Bulk loading: reads Parquet, Arrow IPC, CSV and NDJSON files as batches in a log's layout, validated like published
//! rows.

pub(crate) mod columnar;
pub(crate) mod csv;
pub(crate) mod error;
pub(crate) mod expanded_size;
pub(crate) mod ipc_check;
pub(crate) mod ipc_file;
pub(crate) mod legacy_types;
pub(crate) mod ndjson;
pub(crate) mod read_ahead;
pub(crate) mod source;
#[cfg(test)]
mod tests;
pub(crate) mod validate;
pub(crate) mod writer;

pub use error::{IngestError, InputFileError};
pub use read_ahead::BulkLoadPrefetcher;
pub use source::{BulkLoadFileReader, BulkLoadRowBatch, IngestFormat};
pub use writer::IngestWriter;
