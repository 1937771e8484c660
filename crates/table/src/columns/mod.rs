//! Parquet codec: converts the journal's canonical JSON rows to Parquet files and back, byte for byte.
//!
//! The codec is synchronous and uses bounded memory. A [`TableLayout`] defines the columns of a log's files,
//! [`SealWriter`] writes rows in that layout, and [`ParquetRowReader`] reads them back, also from files of other
//! writers.

mod bands;
mod bounds;
mod build;
mod checksum;
mod conform;
mod describe;
mod encodings;
mod error;
mod facts;
mod footer;
pub mod ingest;
mod ipc;
mod layout;
mod manifest;
mod merge;
mod omit;
mod open;
mod ordered;
mod plan;
mod print;
mod read;
mod rows;
mod scan;
mod seal;
mod sort;
mod source;
mod statistics;
#[cfg(test)]
mod tests;
mod thrift;
mod unnamed;
mod write;

pub use error::ParquetCodecError;
pub use ipc::ArrowStreamEncoder;
pub use layout::{ENCODING_KEY, MAX_TABLE_NESTING, OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout};
pub use manifest::{read_manifest_parquet, write_manifest_parquet};
pub use merge::merge_files;
pub use omit::{RewrittenFile, rewrite_without_rows};
pub use read::{ParquetRow, ParquetRowReader, first_offset_after, read_data_file, read_offset_ranges};
pub use seal::SealWriter;
pub use source::{ParquetSource, RangeReader};
pub use statistics::{LogColumnStats, LogStatistics, StatisticValue, log_statistics};
pub use unnamed::StagedFile;
pub use write::{FileNameFormat, ParquetWriteOptions, TEMP_FILE_SUFFIX};
