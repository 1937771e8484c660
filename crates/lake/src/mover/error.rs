//! Why rows cannot be moved.

use streamcast_journal::JournalError;
use streamcast_table::columns::ColumnsError;
use streamcast_table::store::StoreError;
use streamcast_table::table::TableError;

use crate::LakeError;
use crate::catalog::CatalogError;

/// Why rows cannot be moved. What was done until then is complete in itself, and the next attempt goes on from there.
#[derive(Debug, thiserror::Error)]
pub enum MoverError {
    /// The journal.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The catalog.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// A Parquet file.
    #[error(transparent)]
    Columns(#[from] ColumnsError),
    /// The Iceberg table.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The store of the table.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Rows that were acknowledged are not there.
    #[error(
        "stream {stream:?} has no rows from offset {from} to {to} in the journal, and lake.db knows no file with them; put \
         the whole data root back from one backup, or `restore` the stream into a new one (docs/operations.md)"
    )]
    RowsMissing {
        /// The stream.
        stream: String,
        /// The first of them.
        from: i64,
        /// The offset after the last of them.
        to: i64,
    },
    /// A merged file is not what its parts were.
    #[error("merging {parts} files of log {log:?} from offset {start} to {end} gave {what}; nothing was changed")]
    Merge {
        /// The log.
        log: String,
        /// The first offset.
        start: i64,
        /// The offset after the last.
        end: i64,
        /// How many files.
        parts: usize,
        /// What is wrong.
        what: String,
    },
    /// The table does not have what it had, and nobody else has it.
    #[error(
        "the table {location} does not have the rows from offset {from} to {to} any more, and their files are not here either; \
         bring the table back from a backup, or from earlier versions of the bucket's objects; but if another program has had \
         metadata/version-hint.text name an older version, delete that file, and if it has rolled the table back, have it \
         make the newest snapshot the current one again. Until then nothing is published, and rows stay here, where replays have them"
    )]
    Lost {
        /// The table.
        location: String,
        /// The first of them.
        from: i64,
        /// The offset after the last of them.
        to: i64,
    },
    /// A file that waits to be published is not as it was written.
    #[error(
        "the file {uri} is missing or cut, and no other has its rows; put it back from a backup, or from below the mount that hides \
         it. Until then nothing is published"
    )]
    FileGone {
        /// The file.
        uri: String,
    },
    /// A table has gone, and files of it have not.
    #[error(
        "there is no table at {location} that can be read, and {uri} may have rows that were erased; bring the table's metadata \
         back, or delete the files that it has left"
    )]
    Outlasted {
        /// The table.
        location: String,
        /// One of the files.
        uri: String,
    },
    /// The table has erased rows in a file that the catalog does not know.
    #[error(
        "{uri} has rows that were erased, and lake.db does not know it: this data root was put back from an older copy, or somebody \
         else has written the table or set it back. With the broker stopped, leave the data root where it is, and `restore` each of its streams into a new one (docs/operations.md)"
    )]
    Unpurgeable {
        /// The file.
        uri: String,
    },
    /// Attempts to purge have failed, and their files cannot be given up yet.
    #[error(
        "{attempts} files that were written anew have not got into the table {location}, and the log tells why; the next attempt \
         is made when the first is two minutes old"
    )]
    Unsettled {
        /// The table.
        location: String,
        /// How many have failed.
        attempts: usize,
    },
    /// The data root is older than the table.
    #[error(
        "the table {location} knows of offsets up to {issued}, and the next row here gets {end}: this data root was put back from \
         an older copy, so new rows get the offsets of others, and none is published. With the broker stopped, leave the data root \
         where it is, `restore` each of its streams into a new one, and publish again what came since. If a later backup was \
         copied over it, delete `<stream>/<log>.behind` (docs/operations.md)"
    )]
    Behind {
        /// The table.
        location: String,
        /// The last offset that it knows of.
        issued: i64,
        /// The offset of the next row.
        end: i64,
    },
    /// The data root is older than a file in it.
    #[error(
        "{} has offsets up to {issued}, and the next row here gets {end}: this data root was put back from an older copy, and the \
         rows of the later files may be nowhere else. Copy these, leave the data root where it is, `restore` each of its streams \
         into a new one, and publish again what the table lacks (docs/operations.md)",
        .file.display()
    )]
    Outlived {
        /// A file that the catalog does not know.
        file: std::path::PathBuf,
        /// Its last offset.
        issued: i64,
        /// The offset of the next row.
        end: i64,
    },
    /// A file may be of a later time than the data root.
    #[error(
        "{} cannot be read now, and lake.db does not know it: it may have offsets that would be given out again. Try again; if it \
         stays so and no backup was put back, move it away",
        .file.display()
    )]
    Unread {
        /// The file.
        file: std::path::PathBuf,
    },
    /// The table is finished, and the data root does not know.
    #[error(
        "the log of the table {location} is over, and here it still takes rows: this data root, or the stream's documents in it, \
         was put back from an older copy, from before a migration or a retirement. With the broker stopped, leave the data root \
         where it is, `restore` each of its streams into a new one, and publish again what came since (docs/operations.md)"
    )]
    Ended {
        /// The table.
        location: String,
    },
    /// The stream was restored into a data root in the place of this one.
    #[error(
        "the table {location} was restored at {at} into a data root that had the path of this one: this one was put back from an older \
         copy. With the broker stopped, put that one back, or `restore` each stream of this one into a new data root"
    )]
    Restored {
        /// The table.
        location: String,
        /// When, in ISO 8601.
        at: String,
    },
    /// The place of the tables is no longer the stream's: [`LakeError::Replaced`] or [`LakeError::Deleted`].
    #[error(transparent)]
    Displaced(Box<LakeError>),
    /// Nobody knows whether the data root is older than the table.
    #[error(
        "this data root may be a copy, and only the table {location} can tell whether it is an old one; mount its disk, then start \
         or serve the stream again. Only if {} is lost, make that directory anew, with any file in it",
        .directory.display()
    )]
    MayBeBehind {
        /// The directory that is missing.
        directory: std::path::PathBuf,
        /// The table.
        location: String,
    },
    /// The data root was found to be older than the table, and nothing has said otherwise since.
    #[error(
        "this data root was put back from an older copy, as the table {location} has told before, which cannot be asked now; start \
         or serve the stream again when it can. Only if a later backup was copied over it, delete {}",
        .note.display()
    )]
    WasBehind {
        /// The table.
        location: String,
        /// The file that keeps the finding.
        note: std::path::PathBuf,
    },
    /// The journal is older than the catalog.
    #[error(
        "lake.db has everything of stream {stream:?} before offset {sealed_end} in files, and the next row in journal.db gets \
         {end}: they are of different times. Stop the broker, and put both back from the same backup; without \
         one, `accept-loss` goes on with what the files have"
    )]
    Ahead {
        /// The stream.
        stream: String,
        /// Everything before this offset counts as sealed.
        sealed_end: i64,
        /// The offset of the next row.
        end: i64,
    },
    /// The catalog is older than the journal.
    #[error(
        "the rows of stream {stream:?} from offset {from} to {to} have left journal.db for files that lake.db does not know, such as \
         {}: it is of an earlier time, or was deleted. Put the whole data root back from one backup. Or copy it, for the rows that \
         are not published, leave it where it is, and `restore` its streams into a new one (docs/operations.md)",
        .file.display()
    )]
    Forgotten {
        /// The stream.
        stream: String,
        /// The first of them.
        from: i64,
        /// The offset after the last of them.
        to: i64,
        /// A file that the catalog does not know.
        file: std::path::PathBuf,
    },
    /// The published location cannot be used.
    #[error("the published location {location:?} of stream {stream:?} {why}")]
    Location {
        /// The stream.
        stream: String,
        /// The location.
        location: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The table took too long.
    #[error("the rows of stream {stream:?} are not in its published table yet")]
    Late {
        /// The stream.
        stream: String,
    },
    /// The table's bucket does not answer.
    #[error(
        "the bucket of {location} has not answered for {seconds} s; what is not published waits here until the stream is served again"
    )]
    Silent {
        /// The table.
        location: String,
        /// How long it was waited for.
        seconds: u64,
    },
    /// No such stream here.
    #[error("stream {0:?} has no log in this lake; declare it first")]
    Unknown(String),
    /// The file system refused.
    #[error("cannot {action} {}: {source}{}", .path.display(), streamcast_sys::disk::what_it_lacks(.source))]
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file or directory.
        path: std::path::PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The stream's documents.
    #[error("the documents of the stream: {0}")]
    Documents(String),
    /// Background work did not come to its end.
    #[error("background work broke off: {0}")]
    Broken(String),
}

impl MoverError {
    /// Whether it says that the data root is of an earlier time than the table, or than a file for it.
    pub(super) fn is_of_older_copy(&self) -> bool {
        match self {
            Self::Displaced(why) => matches!(**why, LakeError::Replaced { .. }),
            _ => {
                matches!(self, Self::Behind { .. } | Self::Outlived { .. } | Self::Ended { .. } | Self::Restored { .. })
            }
        }
    }

    /// Whether it is what the place of the table has told about the data root, as against a failure to ask.
    pub(super) fn is_answer(&self) -> bool {
        self.is_of_older_copy() || matches!(self, Self::Displaced(_))
    }

    /// Whether the catalog has no room for a change.
    #[must_use]
    pub fn is_out_of_room(&self) -> bool {
        matches!(self, Self::Catalog(error) if error.is_out_of_room())
    }

    /// What the place of the stream's tables has against it.
    pub(super) fn place(error: LakeError) -> Self {
        match error {
            LakeError::Replaced { .. } | LakeError::Deleted { .. } => Self::Displaced(Box::new(error)),
            _ => Self::documents(error),
        }
    }

    /// What went wrong with the stream's documents, or with what they say.
    pub(super) fn documents(error: impl std::fmt::Display) -> Self {
        Self::Documents(error.to_string())
    }
}

impl MoverError {
    /// Whether the next attempt may succeed without anybody doing anything.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Table(error) => error.is_transient(),
            Self::Store(error) => error.is_transient(),
            Self::Unsettled { .. } | Self::Silent { .. } => true,
            _ => false,
        }
    }
}
