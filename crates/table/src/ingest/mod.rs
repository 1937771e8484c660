//! Bulk loading: reads Parquet, Arrow IPC, CSV and NDJSON files as batches in a log's layout, validated like published
//! rows.

pub(crate) mod column_names;
pub(crate) mod columnar;
pub(crate) mod csv;
pub(crate) mod csv_header;
pub(crate) mod csv_record;
pub(crate) mod error;
pub(crate) mod infer;
pub(crate) mod input;
pub(crate) mod ipc_check;
pub(crate) mod ipc_file;
pub(crate) mod json_convert;
pub(crate) mod legacy_types;
pub(crate) mod lines;
pub(crate) mod ndjson;
pub(crate) mod read_ahead;
pub(crate) mod row_size;
pub(crate) mod source;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod text_profile;
pub(crate) mod writer;
pub(crate) mod zip_notes;

pub use error::IngestError;
pub use infer::{column_type_schema, infer_schema, infer_text_schema};
pub use input::InputFile;
pub use read_ahead::BulkLoadPrefetcher;
pub use row_size::check_row_sizes;
pub use source::BulkLoadFileReader;
pub use writer::IngestWriter;
