//! The journal's error type.

use std::path::{Path, PathBuf};

use rusqlite::ffi;
use streamcast_proto::StreamNameError;
use streamcast_sys::enospc_hint;

use crate::replication::commit_log::JournalHalt;
use crate::storage::high_watermark::LostAcknowledgedOffsetRange;

/// Formats the acknowledged offsets that are missing from the journal for an error message: the first stream's missing
/// offsets, and the number of affected streams if there are several.
fn describe_losses(lost: &[LostAcknowledgedOffsetRange]) -> String {
    match lost {
        [] => String::new(),
        [only] => only.to_string(),
        [first, ..] => format!("{first} ({} streams affected)", lost.len()),
    }
}

/// Error from opening, changing or stopping the journal. A failed commit of rows is not a `JournalError`; publishers
/// receive it as [`crate::AppendOutcome::CommitFailed`].
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum JournalError {
    /// Error: a command or query cannot run because the journal writer has stopped.
    #[error("journal writer has stopped")]
    #[diagnostic(
        code(journal_unavailable),
        help("The broker is shutting down or has failed. Retry after its restart.")
    )]
    Unavailable,
    /// Error: a journal in a replication group cannot be changed without the group's log.
    #[error("journal belongs to a replication group, and this process is not its leader")]
    #[diagnostic(code(journal_not_leader), help("Send the request to the group's running leader."))]
    NotLeader,
    /// Error: a replicated journal has stopped accepting changes. The log may still contain the failed change.
    #[error("journal accepts no changes: {0}")]
    #[diagnostic(code(journal_halted), help("The request may have taken effect. Retry it after the broker's restart."))]
    Halted(JournalHalt),
    /// Error: an operation needs a journal that belongs to a replication group.
    #[error("journal does not belong to a replication group")]
    #[diagnostic(code(journal_not_in_group))]
    NotInGroup,
    /// Error: the journal cannot join a replication group because it belongs to another one.
    #[error("journal belongs to replication group {found}, expected {expected}")]
    #[diagnostic(code(journal_group_mismatch), help("Configure the journal's own group, or use an empty data root."))]
    GroupMismatch {
        /// Id of the journal's group.
        found: String,
        /// Id of the requested group.
        expected: String,
    },
    /// Error: a transaction in the replication log is malformed, or does not continue this journal.
    #[error("cannot apply a transaction from the replication log: {detail}")]
    #[diagnostic(
        code(journal_invalid_log_body),
        help("Run the leader's version of streamcast-uring. If the error persists, start from an empty data root.")
    )]
    InvalidLogBody {
        /// Description of the defect.
        detail: String,
    },
    /// Error: a command would change the log or the end offset of a stream that still accepts rows.
    #[error("stream {name:?} is still being served")]
    #[diagnostic(code(journal_stream_served), help("Retry the operation. If it fails again, report it as a bug."))]
    StreamServed {
        /// Name of the stream.
        name: String,
    },
    /// Error: a stream cannot be restored because the journal already has a non-empty stream of the same name.
    #[error("stream {name:?} already exists in the journal and has rows")]
    #[diagnostic(
        code(journal_stream_exists),
        help("Restore into an empty data root, or move the existing data root away first.")
    )]
    StreamExists {
        /// Name of the stream.
        name: String,
    },
    /// Error: the journal cannot be opened because another process holds the lock on the data root.
    #[error("data root {} is in use by process {holder}", .root.display())]
    #[diagnostic(
        code(journal_in_use),
        help("Only one process can use a data root. Stop that process, or choose another data root with --root.")
    )]
    InUse {
        /// Path of the data root.
        root: PathBuf,
        /// Process id from the lock file, or `unknown`.
        holder: String,
    },
    /// Error: a file system operation on one of the journal's files or directories failed.
    #[error("cannot {action} {}: {source}{}", .path.display(), enospc_hint(.source))]
    #[diagnostic(code(journal_io), help("Check the permissions of the path and the state of its disk."))]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// Error from the operating system.
        source: std::io::Error,
    },
    /// Error: SQLite ran out of disk space for a commit or for the WAL index.
    #[error("journal {}: cannot {action}: {source}", .path.display())]
    #[diagnostic(code(journal_disk_full), help("Free up space on the data root's disk."))]
    DiskFull {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the journal.
        path: PathBuf,
        /// Error from SQLite.
        source: rusqlite::Error,
    },
    /// Error: SQLite could not open or create one of the journal's files.
    #[error("journal {}: cannot {action}: {source}", .path.display())]
    #[diagnostic(
        code(journal_cannot_open),
        help(
            "Check that the broker's user can write the journal and its directory, that the disk has free inodes \
             (`df -i`), and the limit on open files."
        )
    )]
    CannotOpen {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the journal.
        path: PathBuf,
        /// Error from SQLite.
        source: rusqlite::Error,
    },
    /// Error: a SQLite operation on the journal failed, for a reason that has no more specific variant.
    #[error("journal {}: cannot {action}: {source}", .path.display())]
    #[diagnostic(
        code(journal_sqlite),
        help("Check the disk for errors, and that no other program has locked or changed the journal.")
    )]
    Sql {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// Path of the journal.
        path: PathBuf,
        /// Error from SQLite.
        source: rusqlite::Error,
    },
    /// Error: the file at the journal's path is a SQLite database of another application.
    #[error("{} is not a streamcast-uring journal (application id {found:#x})", .path.display())]
    #[diagnostic(
        code(journal_foreign),
        help("The file is a database of another application. Move it away, or choose another data root.")
    )]
    NotAJournal {
        /// Path of the database.
        path: PathBuf,
        /// SQLite application id found in the file.
        found: i32,
    },
    /// Error: the journal was written by a newer broker, in a format that this version cannot read.
    #[error("journal {} has format {found}, but this version supports up to {known}", .path.display())]
    #[diagnostic(
        code(journal_format_too_new),
        help("Run the version of streamcast-uring that wrote the journal, or a later one.")
    )]
    UnsupportedFormat {
        /// Path of the journal.
        path: PathBuf,
        /// Format version found in the journal file.
        found: i32,
        /// Newest format version that this build supports.
        known: i32,
    },
    /// Error: the journal is corrupt, because it failed a consistency check.
    #[error("journal {} is corrupt: {detail}", .path.display())]
    #[diagnostic(code(journal_corrupt), help("Restore the data root from a backup."))]
    Corrupt {
        /// Path of the journal.
        path: PathBuf,
        /// Description of the inconsistency.
        detail: String,
    },
    /// Error: rows that were acknowledged to publishers are missing from the journal. The loss is detected with the
    /// high-watermark file, which stores each stream's end offset outside SQLite.
    #[error("journal {} is missing acknowledged rows: {}", .path.display(), describe_losses(.lost))]
    #[diagnostic(
        code(journal_rows_lost),
        help(
            "The journal's -wal file was deleted or is corrupt, or the journal is an older copy. Restore the \
             missing files, or run `streamcast-uring accept-loss` to continue without these rows."
        )
    )]
    RowsLost {
        /// Path of the journal.
        path: PathBuf,
        /// The missing offset range of each affected stream.
        lost: Vec<LostAcknowledgedOffsetRange>,
    },
    /// Error: the `registry.db` of an earlier version cannot be moved into the journal.
    #[error("cannot import registry {}: {detail}", .path.display())]
    #[diagnostic(
        code(registry_import_failed),
        help("Restore registry.db from a backup, or move it and its -wal file aside to give up its declarations.")
    )]
    RegistryImport {
        /// Path of the registry database.
        path: PathBuf,
        /// Reason for the failure.
        detail: String,
    },
    /// Error: the requested name is not valid for a durable stream.
    #[error(transparent)]
    #[diagnostic(transparent)]
    InvalidName(#[from] StreamNameError),
    /// Error: a stream is declared with a schema, sort order or exactly-once setting that differs from the one stored
    /// in the journal.
    #[error("stream {name:?} is declared with {field} {declared}, but the journal records {recorded}")]
    #[diagnostic(
        code(journal_declaration_mismatch),
        help(
            "Declare the stream as recorded, change its schema or sort_by with `streamcast-uring migrate`, or use \
             another stream name."
        )
    )]
    DeclarationMismatch {
        /// Name of the stream.
        name: String,
        /// The differing setting: `schema`, `sort_by` or `exactly_once`.
        field: &'static str,
        /// Declared value of the stream setting that conflicts with the value stored in the journal.
        declared: String,
        /// Value that the journal has stored for the stream setting, which conflicts with the declared value.
        recorded: String,
    },
    /// Error: a stream cannot start a new log (schema generation) while rows of its current log are still in the
    /// journal.
    #[error("stream {name:?} has unsealed rows from offset {first}")]
    #[diagnostic(code(journal_unsealed_rows), help("Seal the stream, then retry."))]
    UnsealedRows {
        /// Name of the stream.
        name: String,
        /// Offset of the first row still in the journal.
        first: i64,
    },
    /// Error: the journal has no stream with the requested id.
    #[error("journal has no stream with id {stream}")]
    #[diagnostic(code(journal_unknown_stream))]
    UnknownStream {
        /// The stream id that was not found.
        stream: u32,
    },
    /// Error: the data root is refused because one of its files, such as the journal database, is a symbolic link.
    #[error("{} is a symbolic link", .path.display())]
    #[diagnostic(
        code(data_root_symlink),
        help(
            "Replace the link with its target, and move the target's -wal file too. To give the journal its own \
             disk, put the data root there and set `published` to another location."
        )
    )]
    Symlink {
        /// Path of the symbolic link.
        path: PathBuf,
    },
    /// Error: one of the journal's threads could not be spawned.
    #[error("cannot spawn thread {name}: {source}")]
    #[diagnostic(code(journal_thread_spawn), help("Check the limits on threads and memory (`ulimit -u`, TasksMax)."))]
    ThreadSpawn {
        /// Name of the thread.
        name: String,
        /// Error from the operating system.
        source: std::io::Error,
    },
    /// Error: the journal writer did not finish its queued jobs within the shutdown timeout.
    #[error("journal writer did not drain its queue within {seconds:.1} s")]
    #[diagnostic(
        code(journal_stop_timeout),
        help("Check whether the disk is slow or hung. Acknowledged rows are already durable.")
    )]
    StopTimeout {
        /// The shutdown timeout that expired, in seconds.
        seconds: f64,
    },
    /// Error: the journal writer thread panicked, so its queued jobs were not committed.
    #[error("journal writer thread panicked")]
    #[diagnostic(code(journal_writer_panicked), help("Restart the broker, and report the panic message as a bug."))]
    WriterPanicked,
}

impl JournalError {
    /// Wraps a SQLite error in the variant that matches its cause.
    pub(crate) fn sql(action: &'static str, path: &Path, source: rusqlite::Error) -> Self {
        let path = path.to_owned();
        match source.sqlite_extended_error_code() {
            // Treat the `SHMOPEN` and `SHMSIZE` I/O errors as a full disk too, because SQLite returns them when it
            // cannot create or grow the WAL index.
            Some(ffi::SQLITE_FULL | ffi::SQLITE_IOERR_SHMOPEN | ffi::SQLITE_IOERR_SHMSIZE) => {
                Self::DiskFull { action, path, source }
            }
            // Check the error message as well as the code, because `check_not_missing` also returns `SQLITE_CANTOPEN`
            // for a missing database file, and that case needs different advice.
            Some(ffi::SQLITE_CANTOPEN) if source.to_string().starts_with("unable to open") => {
                Self::CannotOpen { action, path, source }
            }
            Some(ffi::SQLITE_READONLY_DIRECTORY) => Self::CannotOpen { action, path, source },
            _ => Self::Sql { action, path, source },
        }
    }

    /// Whether SQLite ran out of disk space for a commit or for the WAL index.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::DiskFull { .. })
    }
}
