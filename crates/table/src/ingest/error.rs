//! Errors of bulk loading.

use std::path::PathBuf;

use crate::codec::ParquetCodecError;

/// An error while reading, validating or writing the rows of a bulk load.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum IngestError {
    /// A file system operation on the input file failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    #[diagnostic(code(ingest_io), help("Check the path and permissions of the input file."))]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// Path of the input file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The input file as a whole cannot be loaded.
    #[error("cannot read {}: {cause}", .path.display())]
    #[diagnostic(forward(cause))]
    InvalidFile {
        /// Path of the input file.
        path: PathBuf,
        /// Reason why the input file was rejected.
        cause: InputFileError,
    },
    /// A row of the input file violates the stream's schema.
    #[error("row {row} of {} is invalid: {reason}", .path.display())]
    #[diagnostic(code(ingest_row_invalid), help("Correct the row in the input file."))]
    InvalidRow {
        /// Path of the input file.
        path: PathBuf,
        /// Row number, starting at 1.
        row: u64,
        /// Description of how the row violates the schema.
        reason: String,
    },
    /// Writing the rows to a Parquet file failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Write(#[from] ParquetCodecError),
}

/// The reason that an input file of a bulk load is rejected as a whole.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum InputFileError {
    /// The file is truncated, corrupt or not in the given format.
    #[error("{0}")]
    #[diagnostic(code(ingest_file_corrupt), help("Check that the file is complete and that its format is correct."))]
    Unreadable(String),
    /// The path is a named pipe, which cannot be read twice.
    #[error("the input is a pipe")]
    #[diagnostic(code(ingest_pipe), help("Write the rows to a file first, or use `publish`."))]
    Pipe,
    /// Neither the first bytes nor the extension identify a supported format.
    #[error("unrecognized file format")]
    #[diagnostic(
        code(ingest_format_unknown),
        help("Decompress the file if it is compressed, or pass --format with parquet, arrow, csv or ndjson.")
    )]
    UnknownFormat,
    /// The file's columns differ from the stream's declared columns.
    #[error("columns do not match the stream: {0}")]
    #[diagnostic(
        code(ingest_column_mismatch),
        help(
            "The file must have exactly the stream's declared columns, in any order, without litelink_offset and \
             streamcast_ts."
        )
    )]
    ColumnMismatch(String),
    /// The file has an extra column that looks like a pandas index.
    #[error("the stream has no column {column:?}")]
    #[diagnostic(
        code(ingest_pandas_index),
        help("If this column is the pandas index, write the file with index=False.")
    )]
    PandasIndex {
        /// Name of the column in the input file.
        column: String,
    },
    /// The file has ordinary columns, but the stream has no schema.
    #[error("the schemaless stream has no column {column:?}")]
    #[diagnostic(
        code(ingest_schemaless_columns),
        help("A stream without a schema accepts NDJSON, or a single column `entry` with each row's JSON text.")
    )]
    SchemalessStream {
        /// Name of the column in the input file.
        column: String,
    },
    /// The stream has a list, map or struct column, which CSV cannot represent.
    #[error("column {column:?} is nested, which CSV does not support")]
    #[diagnostic(code(ingest_csv_nested), help("Use NDJSON, Parquet or Arrow."))]
    NestedCsvColumn {
        /// Name of the column in the input file.
        column: String,
    },
    /// The CSV file uses a carriage return alone as its line ending.
    #[error("lines end in a bare carriage return")]
    #[diagnostic(code(ingest_csv_line_endings), help("Convert the line endings to LF or CRLF."))]
    CsvLineEndings,
    /// A Parquet INT96 timestamp overflows 64-bit nanoseconds.
    #[error("column {column:?} has an INT96 timestamp before 1677-09-22 or after 2262-04-11")]
    #[diagnostic(
        code(ingest_int96_range),
        help("Write it in microseconds (Spark: spark.sql.parquet.outputTimestampType=TIMESTAMP_MICROS).")
    )]
    Int96OutOfRange {
        /// Name of the column in the input file.
        column: String,
    },
    /// A Parquet INTERVAL value cannot be converted without loss.
    #[error("column {column:?} has an interval with months, or with over 596 hours besides its days")]
    #[diagnostic(code(ingest_interval_unsupported), help("Write the interval as a string or a number."))]
    UnsupportedInterval {
        /// Name of the column in the input file.
        column: String,
    },
    /// Data follows the end-of-stream marker of an Arrow IPC stream; its rows would be skipped.
    #[error("data follows the end of the Arrow stream")]
    #[diagnostic(code(ingest_concatenated_streams), help("Load each Arrow stream from its own file."))]
    ConcatenatedStreams,
    /// An Arrow record batch does not fit in memory.
    #[error("an Arrow batch needs {bytes} bytes of memory, more than is available")]
    #[diagnostic(
        code(ingest_batch_too_large),
        help(
            "Write the file with smaller record batches (pyarrow: max_chunksize), or as Parquet; an implausible size means that the file is corrupt."
        )
    )]
    BatchTooLarge {
        /// Decoded size of the batch and its dictionaries, as declared in the file.
        bytes: u64,
    },
}

impl InputFileError {
    pub(super) fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Unreadable(error.to_string())
    }
}
