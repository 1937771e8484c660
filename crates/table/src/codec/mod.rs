//! Parquet codec: converts the journal's canonical JSON rows to Parquet files and back, byte for byte.
//!
//! The codec is synchronous and uses bounded memory. A `TableLayout` defines the columns of a log's files,
//! [`JsonToParquetWriter`] writes rows in that layout, and [`ParquetRowReader`] reads them back, also from files of other
//! writers.

pub(crate) mod bands;
pub(crate) mod error;
pub(crate) mod file_names;
pub(crate) mod integrity;
pub(crate) mod layout_metadata;
pub(crate) mod merge;
pub(crate) mod reader;
pub(crate) mod rewrite;
pub(crate) mod sort;
pub(crate) mod stats;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod writer;

pub use error::ParquetCodecError;
pub use file_names::TableFileNames;
pub use layout_metadata::StoredLayout;
pub use merge::merge_files;
pub use reader::event_time::{RowGroupTimeBounds, first_offset_after_event_time, read_time_bounds};
pub use reader::metadata::{read_arrow_bytes, read_parquet_metadata};
pub use reader::row_group::RowGroupLayout;
pub use reader::row_reader::{ParquetRow, ParquetRowReader, first_offset_after, read_data_file, read_offset_ranges};
pub use reader::source::{ParquetSource, RangeReader, SequentialReader};
pub use rewrite::{ParquetRowRemovalResult, rewrite_without_rows};
pub use stats::log_stats::{LogColumnStats, LogStatistics, StatisticValue, log_statistics};
pub use stats::manifest::{read_manifest_parquet, write_manifest_parquet};
pub use writer::file_writer::{FileNameFormat, ParquetWriteOptions, TEMP_FILE_SUFFIX};
pub use writer::seal::JsonToParquetWriter;
pub use writer::staged_file::StagedParquetFile;
