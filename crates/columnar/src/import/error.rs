//! Errors that reject a whole input file, rather than one row.

/// The reason that an input file of a bulk load is rejected as a whole.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum InputFileError {
    /// Error: the bulk load's input file is truncated, corrupt or not in the specified format.
    #[error("{0}")]
    #[diagnostic(code(ingest_file_corrupt), help("Check that the file is complete and that its format is correct."))]
    Unreadable(String),
    /// Error: the format of the bulk load's input file cannot be detected from its first bytes or its extension.
    #[error("unrecognized file format")]
    #[diagnostic(
        code(ingest_format_unknown),
        help(
            "Unpack archives other than gzip, zip and Zstandard, and save spreadsheets as CSV. Otherwise pass --format, or \
             --encoding for UTF-16 without a byte order mark."
        )
    )]
    UnknownFormat,
    /// Error: the columns of the bulk load's input file differ from those of the stream's schema.
    #[error("columns do not match the stream: {0}")]
    #[diagnostic(
        code(ingest_column_mismatch),
        help(
            "The file must have the stream's required columns, in any order. Pass --ignore-extra-columns to skip columns \
             that the stream lacks."
        )
    )]
    ColumnMismatch(String),
    /// Error: a CSV file starts with data, or none of its first lines names a column of the stream.
    #[error("the first line is not a header with the column names: {line}")]
    #[diagnostic(
        code(ingest_csv_header),
        help(
            "Pass --no-header if the columns are in schema order, or name the header with --header-line. Otherwise check \
             the names and --delimiter."
        )
    )]
    MissingHeader {
        /// Start of the line.
        line: String,
    },
    /// Error: two delimiters fit the first lines of a CSV file equally well.
    #[error("the delimiter may be {0:?} or {1:?}")]
    #[diagnostic(code(ingest_csv_delimiter), help("Name it with --delimiter."))]
    AmbiguousDelimiter(char, char),
    /// Error: the bulk load's input file has ordinary columns, but the stream has no schema to load them into.
    #[error("the schemaless stream has no column {column:?}")]
    #[diagnostic(
        code(ingest_schemaless_columns),
        help("A stream without a schema accepts NDJSON, or a single column `entry` with each row's JSON text.")
    )]
    SchemalessStream {
        /// Name of the input file's column that the schemaless stream cannot store.
        column: String,
    },
    /// Error: a CSV file cannot be loaded, because the stream has a list, map or struct column, which CSV cannot
    /// represent.
    #[error("column {column:?} is nested, which CSV does not support")]
    #[diagnostic(code(ingest_csv_nested), help("Use NDJSON, Parquet or Arrow."))]
    NestedCsvColumn {
        /// Name of the list, map or struct column that cannot be loaded from CSV.
        column: String,
    },
    /// Error: the values of a column leave its type open, so no schema is inferred.
    #[error("column {column:?} {reason}")]
    #[diagnostic(
        code(ingest_column_ambiguous),
        help("Correct the value, or pass the option that the message names. --column-type sets any column's type.")
    )]
    AmbiguousColumn {
        /// Name or path of the column.
        column: String,
        /// The cause, the option that settles it, and a value.
        reason: String,
    },
    /// Error: a Parquet input file has an INT96 timestamp that does not fit in 64-bit nanoseconds.
    #[error("column {column:?} has an INT96 timestamp before 1677-09-22 or after 2262-04-11")]
    #[diagnostic(
        code(ingest_int96_range),
        help("Write it in microseconds (Spark: spark.sql.parquet.outputTimestampType=TIMESTAMP_MICROS).")
    )]
    Int96OutOfRange {
        /// Name of the input file's column with the out-of-range INT96 timestamp.
        column: String,
    },
    /// Error: a Parquet input file has an INTERVAL value that cannot be converted without loss.
    #[error("column {column:?} has an interval with months, or with over 596 hours besides its days")]
    #[diagnostic(code(ingest_interval_unsupported), help("Write the interval as a string or a number."))]
    UnsupportedInterval {
        /// Name of the column in the input file.
        column: String,
    },
    /// Error: the input file has data after the end-of-stream marker of an Arrow IPC stream. Loading it would silently
    /// skip those rows.
    #[error("data follows the end of the Arrow stream")]
    #[diagnostic(code(ingest_concatenated_streams), help("Load each Arrow stream from its own file."))]
    ConcatenatedStreams,
    /// Error: a record batch of an Arrow input file does not fit in memory.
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

/// Shortens a value for an error message, and keeps it on one line.
pub fn abbreviate(value: &str) -> String {
    const MAX_CHARS: usize = 100;
    let mut short = String::new();
    for (count, letter) in value.chars().enumerate() {
        match letter {
            _ if count == MAX_CHARS => return short + "...",
            _ if letter.is_control() => short.extend(letter.escape_default()),
            _ => short.push(letter),
        }
    }
    short
}

impl InputFileError {
    /// The file is corrupt, as `error` describes.
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Unreadable(error.to_string())
    }
}
