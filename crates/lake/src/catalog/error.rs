//! Why the catalog cannot be read or changed.

use std::path::PathBuf;

use rusqlite::ErrorCode;

/// Why the catalog cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// SQLite refused.
    #[error("cannot {action} in the catalog {}: {source}{}", .path.display(), way_out(.source))]
    Sql {
        /// What was being done.
        action: &'static str,
        /// The catalog's file.
        path: PathBuf,
        /// What SQLite said.
        source: rusqlite::Error,
    },
    /// A change has failed, and the disk refuses to see to it that it stays undone.
    #[error(
        "cannot {action} in the catalog {}: {source}; if the disk does not recover before this process ends, the next one may \
         find it done",
        .path.display()
    )]
    Unsure {
        /// What was being done.
        action: &'static str,
        /// The catalog's file.
        path: PathBuf,
        /// What SQLite said.
        source: rusqlite::Error,
    },
    /// What the last process has left cannot be made sure of.
    #[error(transparent)]
    Unsynced(#[from] streamcast_journal::vfs::Unsynced),
    /// The file is of a later version.
    #[error(
        "the catalog {} was written by a later version: its format is {found}, and this one knows none above {known}; run that version",
        .path.display()
    )]
    Later {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: i32,
        /// The latest that is known.
        known: usize,
    },
    /// The file is a database of something else.
    #[error("{} is no catalog (application id {application_id:#x}, format {format}); move the file away", .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The application id it carries.
        application_id: i32,
        /// Its format.
        format: i32,
    },
    /// The log is not in the catalog.
    #[error("the catalog has no log {log:?} of stream {stream:?}")]
    NoLog {
        /// The stream.
        stream: String,
        /// The log.
        log: String,
    },
    /// A file does not fit to those that are there.
    #[error("a file with offsets {start} to {end} does not fit log {log:?}: {why}")]
    Misfit {
        /// The log.
        log: String,
        /// The first offset of the file.
        start: i64,
        /// The offset after its last one.
        end: i64,
        /// What is in the way.
        why: String,
    },
    /// A path that cannot be written down.
    #[error("the path of the file {} is not UTF-8", .0.display())]
    NotUtf8(PathBuf),
}

impl CatalogError {
    /// Whether a change was refused, and is not made, because the disk is full.
    #[must_use]
    pub fn is_out_of_room(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if source.sqlite_error_code() == Some(ErrorCode::DiskFull))
    }
}

/// What to do where the file itself is damaged.
fn way_out(refusal: &rusqlite::Error) -> &'static str {
    match refusal.sqlite_error_code() {
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => {
            "; put the data root back from a backup, or move the file and its -wal away: a start tells what is missing then"
        }
        _ => "",
    }
}
