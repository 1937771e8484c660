//! Errors of bulk loading.

use std::path::PathBuf;

use crate::codec::ParquetCodecError;

/// An error while reading, validating or writing the rows of a bulk load.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// A file system operation on the input file failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// Path of the input file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The input file is corrupt or uses an unsupported feature.
    #[error("cannot read {}: {reason}", .path.display())]
    Unreadable {
        /// Path of the input file.
        path: PathBuf,
        /// Description of the failure.
        reason: String,
    },
    /// The input file's columns do not match the stream's schema.
    #[error("the columns of {} do not fit the stream: {reason}", .path.display())]
    ColumnMismatch {
        /// Path of the input file.
        path: PathBuf,
        /// Description of the mismatch.
        reason: String,
    },
    /// A row of the input file violates the stream's schema.
    #[error("row {row} of {} does not fit the stream: {reason}", .path.display())]
    InvalidRow {
        /// Path of the input file.
        path: PathBuf,
        /// Row number, starting at 1.
        row: u64,
        /// The violated constraint.
        reason: String,
    },
    /// Writing the rows to a Parquet file failed.
    #[error(transparent)]
    Write(#[from] ParquetCodecError),
}
