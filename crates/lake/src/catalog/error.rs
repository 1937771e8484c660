//! Error type of the file catalog.

use std::path::{Path, PathBuf};

use rusqlite::ErrorCode;
use streamcast_journal::WalSyncError;

/// Failure to read or write the file catalog (`lake.db`).
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum CatalogError {
    /// Error: a SQLite statement failed and changed nothing.
    #[error("cannot {action} in catalog {}: {source}", .path.display())]
    #[diagnostic(code(catalog_sql), help("Check the permissions, free space and health of the disk."))]
    Sql {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// Path of the catalog database.
        path: PathBuf,
        /// Underlying SQLite error.
        source: rusqlite::Error,
    },
    /// Error: SQLite reports that the catalog database is corrupt.
    #[error("cannot {action} in catalog {}: {source}", .path.display())]
    #[diagnostic(
        code(catalog_corrupt),
        help(
            "Restore the data root from a backup, or move lake.db and lake.db-wal away; the next startup then \
              reports what is missing."
        )
    )]
    Corrupt {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// Path of the catalog database.
        path: PathBuf,
        /// Underlying SQLite error.
        source: rusqlite::Error,
    },
    /// Error: a commit failed and could not be durably rolled back, so crash recovery may still apply the transaction.
    #[error("cannot {action} in catalog {}, and the commit is in doubt: {source}", .path.display())]
    #[diagnostic(
        code(catalog_commit_in_doubt),
        help("If the disk does not recover before this process exits, the next startup may find the change applied.")
    )]
    CommitInDoubt {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// Path of the catalog database.
        path: PathBuf,
        /// SQLite error returned by the COMMIT.
        source: rusqlite::Error,
    },
    /// Error: the catalog's WAL could not be synced to disk.
    #[error(transparent)]
    #[diagnostic(transparent)]
    WalSync(#[from] WalSyncError),
    /// Error: the catalog was written by a newer version of the broker.
    #[error("catalog {} has format {found}, newest supported is {known}", .path.display())]
    #[diagnostic(
        code(catalog_unsupported_format),
        help("The catalog was written by a newer release. Run that release.")
    )]
    UnsupportedFormat {
        /// Path of the catalog database.
        path: PathBuf,
        /// Format version found in the database.
        found: i32,
        /// Highest format version this build supports.
        known: usize,
    },
    /// Error: the SQLite database belongs to another application.
    #[error("{} is not a catalog (application id {application_id:#x}, format {format})", .path.display())]
    #[diagnostic(code(not_a_catalog), help("The database belongs to another application. Move the file away."))]
    NotACatalog {
        /// Path of the rejected database.
        path: PathBuf,
        /// Value of `PRAGMA application_id`.
        application_id: i32,
        /// Value of `PRAGMA user_version`.
        format: i32,
    },
    /// Error: the catalog has no entry for the requested log.
    #[error("catalog has no log {log:?} of stream {stream:?}")]
    #[diagnostic(code(catalog_log_not_found))]
    LogNotFound {
        /// Name of the stream.
        stream: String,
        /// Name of the requested log.
        log: String,
    },
    /// Error: a Parquet file's offset range is empty or conflicts with the files already recorded.
    #[error("invalid file range {start}..{end} for log {log:?}: {reason}")]
    #[diagnostic(code(catalog_invalid_file_range))]
    InvalidFileRange {
        /// Name of the log.
        log: String,
        /// First offset of the rejected range.
        start: i64,
        /// Exclusive end offset of the rejected range.
        end: i64,
        /// Reason why the offset range was rejected.
        reason: String,
    },
    /// Error: a file path is not UTF-8 and cannot be stored in the catalog.
    #[error("file path {} is not UTF-8", .0.display())]
    #[diagnostic(code(catalog_non_utf8_path), help("Use a directory whose path is valid UTF-8."))]
    NonUtf8Path(PathBuf),
}

impl CatalogError {
    /// Classifies a SQLite error as [`Self::Corrupt`] or [`Self::Sql`].
    pub(crate) fn from_sqlite(action: &'static str, path: &Path, source: rusqlite::Error) -> Self {
        let path = path.to_owned();
        match source.sqlite_error_code() {
            Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => Self::Corrupt { action, path, source },
            _ => Self::Sql { action, path, source },
        }
    }

    /// Whether the write failed, without effect, because the disk is full.
    #[must_use]
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if source.sqlite_error_code() == Some(ErrorCode::DiskFull))
    }
}
