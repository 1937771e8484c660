//! Why a stream's metadata documents cannot be written.

use std::path::PathBuf;

use streamcast_table::owner::Owner;
use streamcast_table::store::StoreError;

/// Why a stream's metadata documents cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum LakeError {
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
    /// The path cannot be written in a document.
    #[error("the data root {} cannot be named in metadata documents, because its path {why}; choose another", .root.display())]
    Root {
        /// The data root.
        root: PathBuf,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A document is there and does not make sense.
    #[error("the metadata document {} is damaged: {what}; restore it from a backup", .path.display())]
    Damaged {
        /// The document.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// A document is of a format that came after this program. It is never taken for damaged, and never replaced.
    #[error(
        "the metadata document {} was written by a later version: its format is {found}, and this one knows none above {known}; run that version",
        .path.display()
    )]
    Later {
        /// The document.
        path: PathBuf,
        /// Its format.
        found: u64,
        /// The latest that is known.
        known: u32,
    },
    /// A stream that is to be made has documents already.
    #[error(
        "{} describes a stream {stream:?} that the journal does not have. If a `restore` was cut off, run it again. If it is of the \
         Python package or of a journal that is lost, take it into another data root with `restore`. Or move its directory away",
        .path.display()
    )]
    Unrecorded {
        /// The stream.
        stream: String,
        /// The document.
        path: PathBuf,
    },
    /// The place of a new stream, or of its table, has something that would be taken for a part of it.
    #[error("stream {stream:?} is new, and {} is where it would keep its rows; move that away, or choose another name", .path.display())]
    Occupied {
        /// The stream.
        stream: String,
        /// What is in its way.
        path: PathBuf,
    },
    /// The directory of a stream is away, or looks like a mount point without its disk. Its return would hide what is written there now.
    #[error(
        "stream {stream:?} is not new, and its directory {} is missing or is empty; mount its disk, or put it back. Only if what it had is \
         lost, have it there with any file in it, and delete the stream after the next start, or `restore` the streams into a new data \
         root before they take rows",
        .path.display()
    )]
    Empty {
        /// The stream.
        stream: String,
        /// Its directory.
        path: PathBuf,
    },
    /// A stream that is served has no document any more.
    #[error(
        "its documents in {} are missing; mount its disk, or put them back. Only if they are lost, have the directory there with any file \
         in it, and start the broker again, which writes new ones. Tables that these do not name are to be deleted by hand",
        .path.display()
    )]
    Missing {
        /// Its directory.
        path: PathBuf,
    },
    /// A document is there and belongs to another stream, or to an earlier one of the same name.
    #[error(
        "the metadata document {} describes the stream with {what} {found}, but the journal records {recorded}; restore the journal that belongs to it, or move the directory away",
        .path.display()
    )]
    Foreign {
        /// The document.
        path: PathBuf,
        /// What differs.
        what: &'static str,
        /// As the document has it.
        found: String,
        /// As the journal has it.
        recorded: String,
    },
    /// The document was set back.
    #[error(
        "the document of stream {stream:?} does not know its log {log:?}: it is an older copy. Put the newer {stream}/{stream}.metadata \
         back, or the whole data root from one backup"
    )]
    OldDocument {
        /// The stream.
        stream: String,
        /// The log that the journal has.
        log: String,
    },
    /// A document names a log with the highest number that there is.
    #[error(
        "the document of stream {stream:?} names a log with the highest number that there is, so no log can follow it"
    )]
    LastLog {
        /// The stream.
        stream: String,
    },
    /// Another version was committed in between.
    #[error("the metadata document of stream {stream:?} was changed by somebody else meanwhile; try again")]
    Changed {
        /// The stream.
        stream: String,
    },
    /// Tables are in a bucket and there is no way to it.
    #[error("the tables of stream {stream:?} are in a bucket, and no object store is set up")]
    NoStore {
        /// The stream.
        stream: String,
    },
    /// A prefix that readers cannot open.
    #[error("the published location {prefix:?} {why}")]
    Prefix {
        /// As it was declared.
        prefix: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The tables are elsewhere.
    #[error(
        "stream {stream:?} is declared to publish to {declared}, but its tables are at {recorded}, where they stay for its life; declare \
         that place again, or see \"Beginning anew\" in docs/operations.md"
    )]
    Elsewhere {
        /// The stream.
        stream: String,
        /// As it was declared, with the stream's name.
        declared: String,
        /// Where the tables are.
        recorded: String,
    },
    /// A new stream would publish into the table of another one, which might be an earlier one of its name.
    #[error(
        "stream {stream:?} is new in this data root, and there is a table of another one at {published}, which would not take its rows. If the data root that wrote it is lost, go on with that stream by `restore` (docs/operations.md). Otherwise bring back that data root, move the table away, or publish elsewhere"
    )]
    Taken {
        /// The stream.
        stream: String,
        /// Where its tables were to be.
        published: String,
    },
    /// The place of a new stream has nothing but the plain copy of another's document, which may have come after its deletion.
    #[error(
        "stream {stream:?} is new in this data root, and the place of its tables has a document of another one. If that stream was \
         deleted, this is a copy that came late: delete {copy}. Otherwise go on with that stream by `restore`, or publish elsewhere"
    )]
    Stray {
        /// The stream.
        stream: String,
        /// Where the copy is.
        copy: String,
    },
    /// A new stream would publish where one of another data root is going to.
    #[error(
        "stream {stream:?} is new in this data root, and one of that name has the directory of its tables, from the data root that was {} on the machine {host:?}; publish elsewhere. Only if that stream is no more, delete {}",
        .data_root.display(),
        .path.display()
    )]
    Claimed {
        /// The stream.
        stream: String,
        /// The file that says so.
        path: PathBuf,
        /// The machine that the other one was made on.
        host: String,
        /// Its data root there.
        data_root: PathBuf,
    },
    /// The data root was moved after tables had been written.
    #[error(
        "the data root of stream {stream:?} was at {} and is now at {}, but its tables name their files by absolute paths; move it back, or make the old path lead here",
        .was.display(),
        .is.display()
    )]
    Moved {
        /// The stream.
        stream: String,
        /// Where the root was.
        was: PathBuf,
        /// Where it is.
        is: PathBuf,
    },
    /// Another data root writes the same tables.
    #[error(
        "the data root {} writes the tables that stream {stream:?} of {} has, so this one is not opened: a copy cannot go on beside the original; if {} is never to run again and has taken no row since it was copied, move it away and put a link to this one in its place; otherwise copy it again",
        .was.display(),
        .is.display(),
        .was.display()
    )]
    Copied {
        /// The stream.
        stream: String,
        /// The data root that has the tables.
        was: PathBuf,
        /// The one that was opened.
        is: PathBuf,
    },
    /// The stream was restored by another data root.
    #[error(
        "stream {stream:?} belongs to {owner}, so nothing of it is published from here. Stop this broker: rows that it has \
         not published are only in its data root. If it is to go on instead, stop the other one, and `restore` the stream \
         into a new data root"
    )]
    Owned {
        /// The stream.
        stream: String,
        /// Who writes it.
        owner: Box<Owner>,
    },
    /// The stream was deleted, another was made under its name, and the data root knows of neither.
    #[error(
        "the place of the table {location} is that of another stream of the same name: this data root was put back from an older copy, \
         from before its stream was deleted, or another one has restored and deleted it, or made its own at the same time. With the broker stopped, `restore` the other \
         streams of this one into a new data root, and the stream that is there now as well unless another data root serves it"
    )]
    Replaced {
        /// The table.
        location: String,
    },
    /// Another data root has restored the stream and deleted it.
    #[error(
        "stream {stream:?} was deleted by {by}, as {path} tells, so nothing of it is published from here. Delete it here as well: rows \
         that it has not published are only in this data root"
    )]
    Deleted {
        /// The stream.
        stream: String,
        /// Who has deleted it, in words.
        by: String,
        /// The file that tells so.
        path: String,
    },
    /// The copy of the documents knows of a migration, a retirement or a later stream of the name, and the data root does not.
    #[error(
        "beside its tables the log {log:?} of stream {stream:?} is over, and here it is not: this data root was put back from an older \
         copy. With the broker stopped, leave the data root where it is, `restore` each of its streams into a new one, and publish again \
         what came since (docs/operations.md)"
    )]
    Outdated {
        /// The stream.
        stream: String,
        /// The log that the data root takes for the last.
        log: String,
    },
    /// The data root has lost its documents, and their copy is of a stream that has gone on without it.
    #[error(
        "stream {stream:?} has no documents in this data root, and their copy {copy} is not taken: {why}. Put the data root's own \
         {stream}/{stream}.metadata back; or leave the data root as it is, with rows that it has not published, and `restore` the \
         stream into a new one (docs/operations.md)"
    )]
    GoneOn {
        /// The stream.
        stream: String,
        /// Where the copy is.
        copy: String,
        /// What tells so.
        why: String,
    },
    /// A bucket cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl LakeError {
    /// Whether a bucket was only not to be reached: the next attempt may succeed without anybody doing anything.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_transient())
    }

    /// Whether a disk is full, or its owner may have no more of it.
    #[must_use]
    pub fn is_out_of_room(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
