//! Errors of the Parquet codec.

use std::path::{Path, PathBuf};

use parquet::errors::ParquetError;

/// An error while writing or reading a Parquet file, or while mapping a schema to its columns.
#[derive(Debug, thiserror::Error)]
pub enum ParquetCodecError {
    /// The stream's schema cannot be represented as an Iceberg table.
    #[error("the schema cannot be a table: {0}")]
    InvalidLayout(String),
    /// The schema stored in a table or in the stream metadata is corrupt or unsupported.
    #[error("the recorded columns cannot be used: {0}")]
    InvalidStoredSchema(String),
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::enospc_hint(.source))]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A journal row is not canonical JSON for the log's schema.
    #[error("the row at offset {offset} is damaged: {reason}; restore the journal from a backup")]
    CorruptRow {
        /// Offset of the corrupt row.
        offset: i64,
        /// The parse error and its byte position.
        reason: String,
    },
    /// A row's offset is not greater than the previous row's.
    #[error("the row at offset {offset} comes after that at offset {previous}; offsets of a file must rise")]
    OffsetOutOfOrder {
        /// Offset of the out-of-order row.
        offset: i64,
        /// Offset of the previous row.
        previous: i64,
    },
    /// The writer was finished without any rows; empty files are never written.
    #[error("a file needs at least one row")]
    NoRows,
    /// The Parquet encoder failed.
    #[error("cannot write {}: {source}", .path.display())]
    Write {
        /// Path of the file being written.
        path: PathBuf,
        /// The parquet crate's error.
        source: ParquetError,
    },
    /// A Parquet file is corrupt, does not match the log's layout, or could not be fetched.
    #[error("cannot read {file}: {reason}")]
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
