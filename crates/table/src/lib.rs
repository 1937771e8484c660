//! Parquet files and Iceberg tables: the long-term storage of a stream.
//!
//! Each log (one schema generation of a stream) has one Iceberg table, whose Parquet files hold disjoint offset ranges.
//! This crate reads and writes those formats. `streamcast-lake` decides when to seal, compact and expire.
//!
//! | Task | Entry points |
//! |---|---|
//! | Store and parse the columns of a log | [`StoredLayout`] |
//! | Write, read and compact Parquet files | [`JsonToParquetWriter`], [`ParquetRowReader`], [`merge_files`] |
//! | Load CSV, NDJSON, Parquet and Arrow files | [`BulkLoadFileReader`], [`IngestWriter`], [`infer_schema`] |
//! | Parse and write the stream metadata | [`StreamMetadata`], [`OffsetHolesFile`] |
//! | Commit files and expire snapshots | [`IcebergTable`] |
//! | Present all logs of a stream as one table | [`StreamTable`] |
//!
//! The Parquet and bulk load APIs block. The table API is async and needs a Tokio runtime.
//!
//! # Invariants
//!
//! - A row read from a Parquet file has the same canonical JSON bytes as the row that was sealed.
//! - A Parquet file gets its final name only after it is complete and synced.
//! - A table commit is one put-if-absent of the next metadata version, so no catalog service is needed. A commit can be
//!   retried after a crash or a lost response, and is rejected if its [`OwnerFencingToken`] is of an earlier epoch.
//! - Corrupt files produce errors: declared lengths are checked before decoding, and decoder panics are caught.
//!
//! Within the workspace, this crate depends only on `streamcast-proto`, `-sys`, `-columnar` and `-store`.
//!
//! # Example
//!
//! Seal a row into a Parquet file and read it back:
//!
//! ```
//! use streamcast_proto::Schema;
//! use streamcast_columnar::TableLayout;
//! use streamcast_table::{FileNameFormat, ParquetRowReader, ParquetSource, ParquetWriteOptions, JsonToParquetWriter};
//!
//! let directory = tempfile::tempdir()?;
//! let schema = r#"{"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}"#;
//! let layout = TableLayout::new(&Schema::compile_text(schema, true)?)?;
//!
//! let mut writer = JsonToParquetWriter::create(&layout, directory.path(), &ParquetWriteOptions::new(&[]))?;
//! writer.push(1, 1_700_000_000_000_000, br#"{"id":7}"#)?;
//! let file = writer.finish_named(FileNameFormat::StartAndEnd)?;
//! assert_eq!((file.start, file.end), (1, 2));
//!
//! let source = ParquetSource::from_path(file.uri.trim_start_matches("file://").as_ref())?;
//! let mut reader = ParquetRowReader::open(source, &layout, file.start, file.end)?;
//! assert_eq!(reader.peek()?.map(|row| row.line), Some(&br#"{"id":7}"#[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod codec;
mod data_file;
mod iceberg_table;
mod ingest;
mod metadata;
mod owner;
mod stream_table;

pub use codec::{
    FileNameFormat, JsonToParquetWriter, LogColumnStats, LogStatistics, ParquetCodecError, ParquetRow,
    ParquetRowReader, ParquetRowRemovalResult, ParquetSource, ParquetWriteOptions, RangeReader, RowGroupLayout,
    RowGroupTimeBounds, SequentialReader, StagedParquetFile, StatisticValue, StoredLayout, TEMP_FILE_SUFFIX,
    TableFileNames, first_offset_after, first_offset_after_event_time, log_statistics, merge_files, read_arrow_bytes,
    read_data_file, read_manifest_parquet, read_offset_ranges, read_parquet_metadata, read_time_bounds,
    rewrite_without_rows, write_manifest_parquet,
};
pub use data_file::{ColumnStats, DataFile, UNKNOWN_TIMESTAMPS, first_missing_offsets, first_offset_outside};
pub use iceberg_table::{
    CommitOptions, IcebergTable, LogRetirementMarker, OrphanScanOptions, OrphanScanResult, SnapshotExpiryOptions,
    SnapshotExpiryResult, TableCommitResult, TableDeletionStats, TableError, TableSpec, delete_stray_data_files,
    delete_table, finish_table_deletion,
};
pub use ingest::check_row_sizes;
pub use ingest::{
    BulkLoadFileReader, BulkLoadPrefetcher, IngestError, IngestWriter, InputFile, column_type_schema, infer_schema,
    infer_text_schema,
};
pub use metadata::field_ids::{stored_field_ids, system_schema_of_table};
pub use metadata::holes::OffsetHolesFile;
pub use metadata::model::{
    ExpiredLogAwaitingDeletion, FinishedLogMetadata, LiveLogMetadata, PendingRetentionDeletion, RetiredStreamMetadata,
    StreamMetadata, log_number, system_schema,
};
pub use owner::{GroupLeadership, OwnerFencingToken};
pub use stream_table::{ConvertedLog, StreamTable, StreamTableMetadata, remove_outdated_copies};
