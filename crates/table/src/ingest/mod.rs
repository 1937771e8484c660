//! Bulk loading: reads Parquet, Arrow IPC, CSV and NDJSON files as batches in a log's layout, validated like published
//! rows.

pub(crate) mod columnar;
pub(crate) mod convert;
pub(crate) mod csv;
pub(crate) mod error;
pub(crate) mod expanded_size;
pub(crate) mod infer;
pub(crate) mod input;
pub(crate) mod ipc_check;
pub(crate) mod ipc_file;
pub(crate) mod json_convert;
pub(crate) mod legacy_types;
pub(crate) mod message;
pub(crate) mod ndjson;
pub(crate) mod number_text;
pub(crate) mod options;
pub(crate) mod read_ahead;
pub(crate) mod row_size;
pub(crate) mod source;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod time;
pub(crate) mod validate;
pub(crate) mod writer;

pub use error::{IngestError, InputFileError};
pub use infer::{infer_schema, infer_text_schema};
pub use input::InputFile;
pub use message::PublishedArrowRows;
pub use options::{IngestFormat, IngestOptions, IngestTimeZone, IngestWarnings};
pub use read_ahead::BulkLoadPrefetcher;
pub use source::{BulkLoadFileReader, BulkLoadRowBatch};
pub use writer::IngestWriter;
