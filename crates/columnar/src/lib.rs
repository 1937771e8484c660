//! Conversion between a stream's rows and Arrow.
//!
//! | Task | Entry points |
//! |---|---|
//! | Map a stream schema to columns | [`TableLayout`] |
//! | Convert canonical JSON rows to arrays and back | [`RecordBatchBuilder`], [`ColumnJsonPrinter`] |
//! | Send Arrow IPC to clients | [`ArrowRowFormat`], [`ArrowRowEncoder`] |
//! | Convert and validate Arrow data from clients and files | [`PublishedArrowRows`], [`BatchValidator`] |
//!
//! A row that is converted to Arrow and back has the same canonical JSON bytes. The crate does no I/O, and depends on
//! neither Parquet nor Iceberg. Within the workspace, it depends only on `streamcast-proto`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

pub mod conform;
mod error;
mod field_ids;
mod import;
mod ipc_encoder;
mod json;
mod layout;
mod panic_guard;

pub use error::ColumnarError;
pub use field_ids::field_id;
pub use import::batches::{BulkLoadRowBatch, IngestChunkError, SourceBatches};
pub use import::convert::{cast_exact, find_nans, parse_integer};
pub use import::date::text_to_date;
pub use import::error::{InputFileError, abbreviate};
pub use import::expanded_size::expanded_bytes;
pub use import::message::PublishedArrowRows;
pub use import::number_cell::{MarkEvidence, NumberCell, PlainNumber};
pub use import::number_text::{NumberText, parse_float};
pub use import::options::{IngestEncoding, IngestFormat, IngestOptions, IngestTimeZone, IngestWarnings};
pub use import::spelling::{Spelling, SpellingSurvey, is_missing_word};
pub use import::time::{TimeConverter, is_plausible_epoch};
pub use import::time_text::{TimeFormat, TimeText};
pub use import::validate::{BatchValidator, index_column_names};
pub use ipc_encoder::{
    ArrowRowEncoder, ArrowRowFormat, ArrowStreamEncoder, MAX_ARROW_MESSAGE_BYTES, first_offset_in_message,
};
pub use json::batch_builder::RecordBatchBuilder;
pub use json::printer::ColumnJsonPrinter;
pub use layout::{
    ENCODING_KEY, EPOCH_UNIT_KEY, MAX_TABLE_NESTING, OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout, UTC_ZONE, find_field,
};
pub use panic_guard::{catch_decode_panic, is_catching_decode_panics};
