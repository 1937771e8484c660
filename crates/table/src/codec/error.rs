//! Errors of the Parquet codec.

use std::path::{Path, PathBuf};

use parquet::errors::ParquetError;
use streamcast_sys::enospc_hint;

/// An error while writing or reading a Parquet file, or while mapping a schema to its columns.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ParquetCodecError {
    /// The stream's schema cannot be represented as an Iceberg table.
    #[error("schema cannot be stored as a table: {0}")]
    #[diagnostic(code(table_layout_invalid), help("Change the schema so that it stays within the stated limit."))]
    InvalidLayout(String),
    /// The schema stored in a table or in the stream metadata is corrupt or unsupported.
    #[error("invalid stored schema: {0}")]
    #[diagnostic(
        code(stored_schema_invalid),
        help("The table or stream metadata is corrupt or comes from another program; restore it from a backup.")
    )]
    InvalidStoredSchema(String),
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), enospc_hint(.source))]
    #[diagnostic(code(parquet_io), help("Check the free space and permissions of the directory."))]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A journal row is not canonical JSON for the log's schema.
    #[error("corrupt row at offset {offset}: {reason}")]
    #[diagnostic(code(journal_row_corrupt), help("Restore the journal from a backup."))]
    CorruptRow {
        /// Offset of the corrupt row.
        offset: i64,
        /// The parse error and its byte position.
        reason: String,
    },
    /// A row's offset is not greater than the previous row's.
    #[error("offset {offset} is not greater than the previous offset {previous}")]
    #[diagnostic(code(parquet_offset_order))]
    OffsetOutOfOrder {
        /// Offset of the out-of-order row.
        offset: i64,
        /// Offset of the previous row.
        previous: i64,
    },
    /// The writer was finished without any rows; empty files are never written.
    #[error("cannot write a Parquet file without rows")]
    #[diagnostic(code(parquet_no_rows))]
    NoRows,
    /// The Parquet encoder failed.
    #[error("cannot write {}: {source}", .path.display())]
    #[diagnostic(code(parquet_write), help("Check the free space on the file's volume."))]
    Write {
        /// Path of the file being written.
        path: PathBuf,
        /// The parquet crate's error.
        source: ParquetError,
    },
    /// A Parquet file is corrupt, does not match the log's layout, or could not be fetched.
    #[error("cannot read {file}: {reason}")]
    #[diagnostic(
        code(parquet_unreadable),
        help("Check that the disk or bucket is available; if the file is corrupt, restore it from a backup.")
    )]
    Unreadable {
        /// Path or URI of the file.
        file: String,
        /// Description of the failure.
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
