mod codec;
mod data_file;
mod iceberg_table;
mod ingest;
mod owner;
mod panic_guard;
mod store;

pub use codec::reader::row_reader::ParquetRow;
pub use codec::reader::source::SequentialReader;
pub use codec::rewrite::RewrittenFile;
pub use codec::stats::log_stats::{LogColumnStats, StatisticValue};
pub use codec::{
    ArrowStreamEncoder, FileNameFormat, LogStatistics, ParquetCodecError, ParquetRowReader, ParquetSource,
    ParquetWriteOptions, RangeReader, SealWriter, StagedFile, TEMP_FILE_SUFFIX, TableLayout, first_offset_after,
    log_statistics, merge_files, read_data_file, read_manifest_parquet, read_offset_ranges, rewrite_without_rows,
    write_manifest_parquet,
};
pub use data_file::{ColumnStats, DataFile, UNKNOWN_TIMESTAMPS};
pub use iceberg_table::gc::delete::TableDeletionStats;
pub use iceberg_table::gc::expire::ExpiryResult;
pub use iceberg_table::{
    CommitOptions, ExpiryOptions, IcebergTable, OrphanScanOptions, OrphanScanResult, RetirementMarker,
    TableCommitResult, TableError, TableSpec, delete_stray_data_files, delete_table, finish_table_deletion,
};
pub use ingest::{IngestChunk, IngestError, IngestFormat, IngestReadAhead, IngestSource, IngestWriter, InputFileError};
pub use owner::{StreamOwner, host_name};
pub use store::listing::ObjectListing;
pub use store::{
    ObjectInfo, ObjectStoreClient, PreconditionSupport, PutOutcome, S3Config, S3Secret, StoreConfig, StoreError,
    StoreLock, check_mounted, is_missing_path, is_same_directory, local_uri, put_file_if_absent,
};
