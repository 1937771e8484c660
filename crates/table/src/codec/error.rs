//! Errors of the Parquet codec.

use std::path::{Path, PathBuf};

use parquet::errors::ParquetError;
use streamcast_columnar::ColumnarError;
use streamcast_sys::enospc_hint;

/// An error while writing or reading a Parquet file, or while mapping a schema to its columns.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ParquetCodecError {
    /// Error: a schema or a row cannot be converted to Arrow.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Columnar(#[from] ColumnarError),
    /// Error: the schema stored in an Iceberg table or in the stream metadata is corrupt or unsupported.
    #[error("invalid stored schema: {0}")]
    #[diagnostic(
        code(stored_schema_invalid),
        help("The table or stream metadata is corrupt or comes from another program; restore it from a backup.")
    )]
    InvalidStoredSchema(String),
    /// Error: a file system operation on a Parquet file or its directory failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), enospc_hint(.source))]
    #[diagnostic(code(parquet_io), help("Check the free space and permissions of the directory."))]
    Io {
        /// File operation that failed, such as "open", for the error message.
        action: &'static str,
        /// Path of the Parquet file or directory on which the I/O error occurred.
        path: PathBuf,
        /// I/O error that the operating system returned for the Parquet file or its directory.
        source: std::io::Error,
    },
    /// Error: a row was passed to the Parquet writer out of order; offsets must strictly increase.
    #[error("offset {offset} is not greater than the previous offset {previous}")]
    #[diagnostic(code(parquet_offset_order))]
    OffsetOutOfOrder {
        /// Stream offset of the row that was passed to the Parquet writer out of order.
        offset: i64,
        /// Stream offset of the last row written before the out-of-order row.
        previous: i64,
    },
    /// Error: the Parquet writer was finished without any rows; empty files are never written.
    #[error("cannot write a Parquet file without rows")]
    #[diagnostic(code(parquet_no_rows))]
    NoRows,
    /// Error: encoding or writing a Parquet file failed.
    #[error("cannot write {}: {source}", .path.display())]
    #[diagnostic(code(parquet_write), help("Check the free space on the file's volume."))]
    Write {
        /// Path of the file being written.
        path: PathBuf,
        /// Error that the `parquet` crate returned while writing the file.
        source: ParquetError,
    },
    /// Error: a Parquet file is corrupt, does not have the table's columns, or could not be fetched.
    #[error("cannot read {file}: {reason}")]
    #[diagnostic(
        code(parquet_unreadable),
        help("Check that the disk or bucket is available; if the file is corrupt, restore it from a backup.")
    )]
    Unreadable {
        /// Path or URI of the unreadable Parquet file.
        file: String,
        /// Reason why the Parquet file could not be read.
        reason: String,
    },
}

impl ParquetCodecError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }

    pub(crate) fn write(path: &Path) -> impl FnOnce(ParquetError) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Write { path, source }
    }

    pub(crate) fn file(file: &str, reason: impl std::fmt::Display) -> Self {
        Self::Unreadable { file: file.to_owned(), reason: reason.to_string() }
    }
}
