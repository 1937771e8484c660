//! Error type of the file catalog.

use std::path::PathBuf;

use rusqlite::ErrorCode;

/// Failure to read or write the file catalog (`lake.db`).
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// A SQLite statement failed and changed nothing.
    #[error("cannot {action} in the catalog {}: {source}{}", .path.display(), corruption_advice(.source))]
    Sql {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// Path of the catalog database.
        path: PathBuf,
        /// Underlying SQLite error.
        source: rusqlite::Error,
    },
    /// A commit failed and could not be durably rolled back, so crash recovery may still apply the transaction.
    #[error(
        "cannot {action} in the catalog {}: {source}; if the disk does not recover before this process ends, the next one may \
         find it done",
        .path.display()
    )]
    CommitInDoubt {
        /// Operation that failed, as a verb phrase.
        action: &'static str,
        /// Path of the catalog database.
        path: PathBuf,
        /// SQLite error returned by the COMMIT.
        source: rusqlite::Error,
    },
    /// The catalog's WAL could not be synced to disk.
    #[error(transparent)]
    WalSync(#[from] streamcast_journal::WalSyncError),
    /// The catalog was written by a newer version of the broker.
    #[error(
        "the catalog {} was written by a later version: its format is {found}, and this one knows none above {known}; run that version",
        .path.display()
    )]
    UnsupportedFormat {
        /// Path of the catalog database.
        path: PathBuf,
        /// Format version found in the database.
        found: i32,
        /// Highest format version this build supports.
        known: usize,
    },
    /// The SQLite database belongs to another application.
    #[error("{} is no catalog (application id {application_id:#x}, format {format}); move the file away", .path.display())]
    NotACatalog {
        /// Path of the rejected database.
        path: PathBuf,
        /// Value of `PRAGMA application_id`.
        application_id: i32,
        /// Value of `PRAGMA user_version`.
        format: i32,
    },
    /// The catalog has no entry for the requested log.
    #[error("the catalog has no log {log:?} of stream {stream:?}")]
    LogNotFound {
        /// Name of the stream.
        stream: String,
        /// Name of the requested log.
        log: String,
    },
    /// A Parquet file's offset range is empty or conflicts with the files already recorded.
    #[error("a file with offsets {start} to {end} does not fit log {log:?}: {reason}")]
    InvalidFileRange {
        /// Name of the log.
        log: String,
        /// First offset of the rejected range.
        start: i64,
        /// Exclusive end offset of the rejected range.
        end: i64,
        /// Description of the conflict.
        reason: String,
    },
    /// A file path is not UTF-8 and cannot be stored in the catalog.
    #[error("the path of the file {} is not UTF-8", .0.display())]
    NonUtf8Path(PathBuf),
}

impl CatalogError {
    /// Whether the write failed, without effect, because the disk is full.
    #[must_use]
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if source.sqlite_error_code() == Some(ErrorCode::DiskFull))
    }
}

/// Recovery advice appended to the message when SQLite reports a corrupt database.
fn corruption_advice(error: &rusqlite::Error) -> &'static str {
    match error.sqlite_error_code() {
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => {
            "; put the data root back from a backup, or move the file and its -wal away: a start tells what is missing then"
        }
        _ => "",
    }
}
