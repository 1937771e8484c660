//! The journal's error type.

use std::path::PathBuf;

use streamcast_proto::StreamNameError;

use crate::storage::high_watermark::LostOffsets;

/// Whether a SQLite error means a full disk. SQLite reports a failure to create or grow the WAL index as an I/O error.
fn is_disk_full(error: &rusqlite::Error) -> bool {
    use rusqlite::ffi::{SQLITE_FULL, SQLITE_IOERR_SHMOPEN, SQLITE_IOERR_SHMSIZE};
    let code = error.sqlite_extended_error_code();
    matches!(code, Some(SQLITE_IOERR_SHMOPEN | SQLITE_IOERR_SHMSIZE | SQLITE_FULL))
}

fn advice(error: &rusqlite::Error) -> &'static str {
    use rusqlite::ffi::{SQLITE_CANTOPEN, SQLITE_READONLY_DIRECTORY};
    match error.sqlite_extended_error_code() {
        _ if is_disk_full(error) => "; make room on its disk",
        // Excludes the missing-database error, which carries its own advice.
        Some(SQLITE_CANTOPEN) if error.to_string().starts_with("unable to open") => {
            "; see that it and its directory can be written, that its disk has inodes (`df -i`), and the limit of open files"
        }
        Some(SQLITE_READONLY_DIRECTORY) => "; let the broker's user write to its directory",
        _ => "",
    }
}

/// Describes the first lost range and the number of affected streams.
fn describe_losses(lost: &[LostOffsets]) -> String {
    match lost {
        [] => String::new(),
        [only] => only.to_string(),
        [first, ..] => format!("{first}, among {} streams", lost.len()),
    }
}

/// Error from opening, changing or stopping the journal. A failed commit of rows is not a `JournalError`; publishers
/// receive it as [`crate::AppendOutcome::CommitFailed`].
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The writer is not accepting admin commands.
    #[error("the journal cannot be changed now: {reason}")]
    Unavailable {
        /// Reason why the command could not be run.
        reason: String,
    },
    /// A stream to be adopted already exists and has rows.
    #[error("the journal has a stream {name:?} with rows already; move its data root away first")]
    StreamExists {
        /// Name of the stream.
        name: String,
    },
    /// Another process holds the lock on the data root.
    #[error(
        "the data root {} is in use by process {holder}: one process serves a data root at a time; stop that \
         process or choose another root with --root",
        .root.display()
    )]
    InUse {
        /// Path of the data root.
        root: PathBuf,
        /// Process id from the lock file, or `unknown`.
        holder: String,
    },
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::enospc_hint(.source))]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// Error from the operating system.
        source: std::io::Error,
    },
    /// A SQLite operation failed.
    #[error("cannot {action} in the journal {}: {source}{}", .path.display(), advice(.source))]
    Sql {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the journal.
        path: PathBuf,
        /// Error from SQLite.
        source: rusqlite::Error,
    },
    /// The file is a SQLite database of another application.
    #[error(
        "{} is not a journal of streamcast-uring (application id {found:#x}); move it away or choose another root",
        .path.display()
    )]
    NotAJournal {
        /// Path of the database.
        path: PathBuf,
        /// SQLite application id found in the file.
        found: i32,
    },
    /// The journal was written by a newer version of the broker.
    #[error(
        "the journal {} has format {found} and this version knows formats up to {known}; run the version that wrote it",
        .path.display()
    )]
    UnsupportedFormat {
        /// Path of the journal.
        path: PathBuf,
        /// Format version of the file.
        found: i32,
        /// Newest format version that this build supports.
        known: i32,
    },
    /// The journal failed a consistency check.
    #[error("the journal {} is damaged: {detail}; restore it from a backup", .path.display())]
    Corrupt {
        /// Path of the journal.
        path: PathBuf,
        /// Description of the inconsistency.
        detail: String,
    },
    /// The high-watermark file shows that acknowledged rows are missing from the journal.
    #[error(
        "the journal {} lacks rows that were acknowledged: {}. Its -wal file was deleted or is damaged, or it is an older copy. \
         Put back what is missing, or go on without these rows: `streamcast-uring accept-loss`",
        .path.display(),
        describe_losses(.lost)
    )]
    RowsLost {
        /// Path of the journal.
        path: PathBuf,
        /// The missing offset range of each affected stream.
        lost: Vec<LostOffsets>,
    },
    /// The name is not valid for a durable stream.
    #[error(transparent)]
    InvalidName(#[from] StreamNameError),
    /// A stream's declaration differs from its record in the journal.
    #[error(
        "stream {name:?} is declared with {field} {declared}, but the journal records {recorded}; declare it as \
         recorded, migrate it (schema and sort_by: `migrate`), or give the new declaration another name"
    )]
    DeclarationMismatch {
        /// Name of the stream.
        name: String,
        /// The differing setting: `schema`, `sort_by` or `exactly_once`.
        field: &'static str,
        /// Value in the declaration.
        declared: String,
        /// Value recorded in the journal.
        recorded: String,
    },
    /// A new log cannot start while rows of the current log are still in the journal.
    #[error("stream {name:?} has rows from offset {first} on in the journal; seal them first")]
    UnsealedRows {
        /// Name of the stream.
        name: String,
        /// Offset of the first row still in the journal.
        first: i64,
    },
    /// The journal has no stream with this id.
    #[error("the journal records no stream with the number {stream}")]
    UnknownStream {
        /// The requested stream id.
        stream: u32,
    },
    /// One of the data root's own files is a symbolic link.
    #[error(
        "{} is a symbolic link, which no file of a data root may be; put the file that it leads to in its place, with its -wal file if \
         it has one. For a disk of the journal's own, have the data root there and publish elsewhere (`published`)",
        .path.display()
    )]
    Symlink {
        /// Path of the symbolic link.
        path: PathBuf,
    },
    /// A journal thread could not be spawned.
    #[error("cannot start the thread {name}: {source}")]
    ThreadSpawn {
        /// Name of the thread.
        name: String,
        /// Error from the operating system.
        source: std::io::Error,
    },
    /// The writer did not drain its queue within the shutdown timeout.
    #[error("the writer did not commit what was queued within {seconds:.1} s")]
    StopTimeout {
        /// The timeout, in seconds.
        seconds: f64,
    },
    /// The writer thread panicked, and queued jobs were not committed.
    #[error("the writer thread panicked; restart the process")]
    WriterPanicked,
}

impl JournalError {
    /// Whether SQLite ran out of disk space for a commit or for the WAL index.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if is_disk_full(source))
    }
}
