//! Errors of bulk loading.

use std::path::PathBuf;

use streamcast_columnar::InputFileError;

use crate::codec::ParquetCodecError;

/// An error while reading, validating or writing the rows of a bulk load.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum IngestError {
    /// Error: a file system operation on the input file of a bulk load failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    #[diagnostic(
        code(ingest_io),
        help(
            "Check the path and permissions of the input file. Pipes and compressed Parquet or Arrow files need space in TMPDIR."
        )
    )]
    Io {
        /// Operation on the bulk load's input file that failed, as a verb for the error message.
        action: &'static str,
        /// Path of the bulk load's input file on which the I/O error occurred.
        path: PathBuf,
        /// I/O error that the operating system returned for the bulk load's input file.
        source: std::io::Error,
    },
    /// Error: the input file of a bulk load is rejected as a whole, not because of a single row.
    #[error("cannot read {}: {cause}", .path.display())]
    #[diagnostic(forward(cause))]
    InvalidFile {
        /// Path of the input file that the bulk load rejected.
        path: PathBuf,
        /// Reason why the input file was rejected.
        cause: InputFileError,
    },
    /// Error: a row of the bulk load's input file violates the stream's schema.
    #[error("row {row} of {} is invalid: {reason}", .path.display())]
    #[diagnostic(
        code(ingest_row_invalid),
        help("Correct the row or the schema. `ingest --help` lists the options for times and extra columns.")
    )]
    InvalidRow {
        /// Path of the input file that contains the invalid row.
        path: PathBuf,
        /// Position of the invalid row in the input file, starting at 1.
        row: u64,
        /// Description of how the input row violates the stream's schema.
        reason: String,
    },
    /// Error: writing the bulk-loaded rows to a Parquet file failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Write(#[from] ParquetCodecError),
}
