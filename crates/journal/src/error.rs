//! Why the journal cannot be opened, changed or stopped.

use std::path::PathBuf;

use streamcast_proto::stream::name::NameError;

use super::ends::Lost;

/// SQLite calls it an I/O error when the index of its log cannot be made, or grow.
fn is_out_of_room(error: &rusqlite::Error) -> bool {
    use rusqlite::ffi::{SQLITE_FULL, SQLITE_IOERR_SHMOPEN, SQLITE_IOERR_SHMSIZE};
    let code = error.sqlite_extended_error_code();
    matches!(code, Some(SQLITE_IOERR_SHMOPEN | SQLITE_IOERR_SHMSIZE | SQLITE_FULL))
}

fn way_out(error: &rusqlite::Error) -> &'static str {
    use rusqlite::ffi::{SQLITE_CANTOPEN, SQLITE_READONLY_DIRECTORY};
    match error.sqlite_extended_error_code() {
        _ if is_out_of_room(error) => "; make room on its disk",
        // Not the refusal of a missing database, which has its own way out.
        Some(SQLITE_CANTOPEN) if error.to_string().starts_with("unable to open") => {
            "; see that it and its directory can be written, that its disk has inodes (`df -i`), and the limit of open files"
        }
        Some(SQLITE_READONLY_DIRECTORY) => "; let the broker's user write to its directory",
        _ => "",
    }
}

/// The first of them, and how many more there are.
fn some_of(lost: &[Lost]) -> String {
    match lost {
        [] => String::new(),
        [only] => only.to_string(),
        [first, ..] => format!("{first}, among {} streams", lost.len()),
    }
}

/// Why the journal cannot be opened, changed or stopped. Failures of single transactions are no errors of
/// this kind: they are answered to the publishers as [`crate::Outcome::CommitFailed`].
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The journal cannot be asked at the moment.
    #[error("the journal cannot be changed now: {why}")]
    Unavailable {
        /// Why.
        why: String,
    },
    /// A stream of that name is there and has rows.
    #[error("the journal has a stream {name:?} with rows already; move its data root away first")]
    Taken {
        /// The name.
        name: String,
    },
    /// Another process serves this data root.
    #[error(
        "the data root {} is in use by process {holder}: one process serves a data root at a time; stop that \
         process or choose another root with --root",
        .root.display()
    )]
    InUse {
        /// The data root.
        root: PathBuf,
        /// The process that holds it, `unknown` if it did not say.
        holder: String,
    },
    /// The file system refused.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::disk::what_it_lacks(.source))]
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file or directory.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// SQLite refused.
    #[error("cannot {action} in the journal {}: {source}{}", .path.display(), way_out(.source))]
    Sql {
        /// What was being done.
        action: &'static str,
        /// The journal's file.
        path: PathBuf,
        /// What SQLite said.
        source: rusqlite::Error,
    },
    /// The file is a database of something else.
    #[error(
        "{} is not a journal of streamcast-uring (application id {found:#x}); move it away or choose another root",
        .path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The application id it carries.
        found: i32,
    },
    /// The journal was written by a newer version.
    #[error(
        "the journal {} has format {found} and this version knows formats up to {known}; run the version that wrote it",
        .path.display()
    )]
    Newer {
        /// The journal's file.
        path: PathBuf,
        /// Its format.
        found: i32,
        /// The newest format known here.
        known: i32,
    },
    /// What the journal holds contradicts itself.
    #[error("the journal {} is damaged: {what}; restore it from a backup", .path.display())]
    Damaged {
        /// The journal's file.
        path: PathBuf,
        /// What does not fit, with the stream's name.
        what: String,
    },
    /// The journal ends before rows that were acknowledged.
    #[error(
        "the journal {} lacks rows that were acknowledged: {}. Its -wal file was deleted or is damaged, or it is an older copy. \
         Put back what is missing, or go on without these rows: `streamcast-uring accept-loss`",
        .path.display(),
        some_of(.lost)
    )]
    Lost {
        /// The journal's file.
        path: PathBuf,
        /// What it lacks, for each stream that lacks any.
        lost: Vec<Lost>,
    },
    /// The name cannot be a directory.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The declaration differs from what is recorded.
    #[error(
        "stream {name:?} is declared with {what} {declared}, but the journal records {recorded}; declare it as \
         recorded, migrate it (schema and sort_by: `migrate`), or give the new declaration another name"
    )]
    Differs {
        /// The stream.
        name: String,
        /// What differs: `schema`, `sort_by` or `exactly_once`.
        what: &'static str,
        /// As declared.
        declared: String,
        /// As recorded.
        recorded: String,
    },
    /// A log cannot be closed while rows of it are in the journal.
    #[error("stream {name:?} has rows from offset {first} on in the journal; seal them first")]
    RowsLeft {
        /// The stream.
        name: String,
        /// The first of them.
        first: i64,
    },
    /// No such stream in this journal.
    #[error("the journal records no stream with the number {stream}")]
    Unknown {
        /// The number asked for.
        stream: u32,
    },
    /// One of the files of a data root is a symbolic link.
    #[error(
        "{} is a symbolic link, which no file of a data root may be; put the file that it leads to in its place, with its -wal file if \
         it has one. For a disk of the journal's own, have the data root there and publish elsewhere (`published`)",
        .path.display()
    )]
    Link {
        /// The link.
        path: PathBuf,
    },
    /// A thread did not start.
    #[error("cannot start the thread {name}: {source}")]
    Thread {
        /// The thread's name.
        name: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The writer did not finish in time.
    #[error("the writer did not commit what was queued within {seconds:.1} s")]
    StopTimeout {
        /// The time it was given.
        seconds: f64,
    },
    /// The writer thread panicked; what was queued was not committed.
    #[error("the writer thread panicked; restart the process")]
    WriterPanicked,
}

impl JournalError {
    /// Whether SQLite had no room for a commit, or for the index of its log.
    #[must_use]
    pub fn is_out_of_room(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if is_out_of_room(source))
    }
}
