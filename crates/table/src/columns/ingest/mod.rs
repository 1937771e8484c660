//! Bulk loading: reads Parquet, Arrow IPC, CSV and NDJSON files as batches in a log's layout, validated like published
//! rows.

mod ahead;
mod check;
mod csv;
mod error;
mod ipc;
mod legacy;
mod lines;
mod packed;
mod source;
mod tables;
mod writer;

pub use ahead::IngestReadAhead;
pub use error::IngestError;
pub use source::{IngestChunk, IngestFormat, IngestSource};
pub use writer::IngestWriter;
