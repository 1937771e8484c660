//! Why a step in the life of a stream cannot be made.

use streamcast_journal::JournalError;
use streamcast_table::columns::ColumnsError;
use streamcast_table::columns::ingest::IngestError;
use streamcast_table::store::StoreError;
use streamcast_table::table::TableError;

use crate::LakeError;
use crate::catalog::CatalogError;
use crate::mover::MoverError;

/// Why a step in the life of a stream cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum LifeError {
    /// The journal.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The documents.
    #[error(transparent)]
    Lake(#[from] LakeError),
    /// There is no such stream in the data root.
    #[error("there is no stream {stream:?} in the data root; `streams` lists what there is")]
    NoStream {
        /// The stream.
        stream: String,
    },
    /// It gets no more rows.
    #[error("stream {stream:?} is retired; take it up again with `revive` first")]
    Retired {
        /// The stream.
        stream: String,
    },
    /// Its rows were moved when it ended.
    #[error("stream {stream:?} is retired, and its table has all its rows; there is nothing to flush")]
    NothingToFlush {
        /// The stream.
        stream: String,
    },
    /// The document of the data root has a change, and something behind it failed.
    #[error(
        "{cause}; the change of stream {stream:?} holds all the same, and a broker that serves it does what is left"
    )]
    Incomplete {
        /// The stream.
        stream: String,
        /// What failed.
        cause: Box<LifeError>,
    },
    /// There is nothing to revive.
    #[error("stream {stream:?} is not retired, so there is nothing to revive")]
    NotRetired {
        /// The stream.
        stream: String,
    },
    /// The columns are refused.
    #[error("the schema for stream {stream:?} is refused: {why}")]
    Schema {
        /// The stream.
        stream: String,
        /// Why.
        why: String,
    },
    /// It cannot be sorted so.
    #[error("stream {stream:?} cannot be sorted by {column:?}, which {why}; choose the columns with --sort-by")]
    SortBy {
        /// The stream.
        stream: String,
        /// The column.
        column: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A column would get another type.
    #[error(
        "column {column:?} of stream {stream:?} has the type {before} in log {log:?} and cannot become {after}: readers \
         put all logs together, so a type is for life; use another name"
    )]
    TypeChange {
        /// The stream.
        stream: String,
        /// The column.
        column: String,
        /// A log that has it.
        log: String,
        /// Its type there.
        before: String,
        /// The type asked for.
        after: String,
    },
    /// Tables.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The store of the tables.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The files of logs.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    /// Rows as columns.
    #[error(transparent)]
    Columns(#[from] ColumnsError),
    /// Rows cannot be moved.
    #[error(transparent)]
    Mover(#[from] MoverError),
    /// A source of a bulk load.
    #[error(transparent)]
    Ingest(#[from] IngestError),
    /// Work was broken off.
    #[error("the rows of stream {stream:?} cannot be moved into its table: {why}")]
    Moving {
        /// The stream.
        stream: String,
        /// Why.
        why: String,
    },
    /// The table does not have what it should.
    #[error("the table {location} has {published} rows, and {sealed} are sealed; nothing was changed, try again")]
    Short {
        /// The table.
        location: String,
        /// Its rows.
        published: u64,
        /// The rows of all files.
        sealed: u64,
    },
    /// A finished log has no table.
    #[error("there is no table at {location}, although the log is finished; bring it back, or move the document away")]
    NoTable {
        /// Where it should be.
        location: String,
    },
    /// The data root lacks more than commits of its journal.
    #[error(
        "the documents beside the tables of stream {stream:?} are later than those here: this data root was put back from an older copy. \
         Move it away, and `restore` the stream"
    )]
    Backup {
        /// The stream.
        stream: String,
    },
    /// It could never be served here.
    #[error(
        "stream {stream:?} is declared, in the configuration or over the control API, with other columns or another order than its \
         tables have; nothing was restored. Restore it where it is not declared, and declare it afterwards"
    )]
    NotAsDeclared {
        /// The stream.
        stream: String,
    },
    /// The documents are those of a stream that was deleted since.
    #[error(
        "the place of the tables of stream {stream:?} is that of another stream of the same name by now; nothing was restored. That one is \
         restored with --published {published}"
    )]
    Succeeded {
        /// The stream.
        stream: String,
        /// The prefix of its tables.
        published: String,
    },
    /// Nothing can be restored from there.
    #[error(
        "there is no metadata document of stream {stream:?} at {published} or below it; nothing was restored. Name what the \
         stream had as `published`, or the data root that wrote it. For a table on disk that has no documents `--table-alone` does, \
         if its stream was never migrated or retired"
    )]
    NothingThere {
        /// The stream.
        stream: String,
        /// Where it was looked for.
        published: String,
    },
    /// Its table was moved or copied.
    #[error(
        "the table at {found} was made at {recorded}, and names its files by that path; put it there, or a link to it in that place"
    )]
    TableMoved {
        /// Where it is.
        found: String,
        /// Where it says that it is.
        recorded: String,
    },
    /// Its document was moved away from where it says that the table is.
    #[error(
        "the document at {published} says that the table is at {table}, and there is none; tables name their files by absolute \
         paths: put it back, or a link in its old place, and restore from there. If it never had a table, name its own data root"
    )]
    TableElsewhere {
        /// Where the document was found.
        published: String,
        /// Where the table should be.
        table: String,
    },
    /// The stream is here.
    #[error(
        "stream {stream:?} is in the data root already; a stream is restored where nothing of it is left, so name a new one with --root"
    )]
    Exists {
        /// The stream.
        stream: String,
    },
    /// A broker would go on with the deletion, and take the restored stream for what is left.
    #[error(
        "stream {stream:?} was deleted in this data root, and a broker goes on deleting its tables when it starts; restore it \
         into another data root before that"
    )]
    Deleting {
        /// The stream.
        stream: String,
    },
    /// It ended before it was lost.
    #[error("stream {stream:?} is retired; say `--revive` to take it up again")]
    RetiredThere {
        /// The stream.
        stream: String,
    },
    /// A table is not what the document says.
    #[error("the table {location} cannot be taken up: {why}")]
    TableMisfit {
        /// The table.
        location: String,
        /// What is wrong.
        why: String,
    },
    /// A replica of the buffer is there.
    #[error(
        "there is a replica of the buffer of stream {stream:?} at {uri}, which cannot be read here: rows that were never \
         published are only in there. Restore it with the program that wrote it, or give them up with `--ignore-replica`"
    )]
    Replica {
        /// The stream.
        stream: String,
        /// Where it is.
        uri: String,
    },
    /// A data root of the Python package has rows that its table has not.
    #[error(
        "the buffer {} of stream {stream:?} {why}. Publish them with the program that wrote them, or give them up with \
         `--ignore-replica`", .path.display()
    )]
    Buffered {
        /// The stream.
        stream: String,
        /// Its buffer.
        path: std::path::PathBuf,
        /// What is the matter with it.
        why: String,
    },
    /// Not only the journal has lost commits.
    #[error(
        "the table of stream {stream:?} has rows up to offset {}, and lake.db knows of none from {sealed_end} on: it has lost commits, \
         too. Leave the data root where it is, and `restore` its streams into a new one (docs/operations.md)", .end - 1
    )]
    CatalogBehind {
        /// The stream.
        stream: String,
        /// Where its files end for the catalog.
        sealed_end: i64,
        /// The offset after the last row of the table.
        end: i64,
    },
    /// The same, where only a file tells.
    #[error(
        "{} has rows of stream {stream:?} up to offset {last}, and lake.db does not know it: it has lost commits, too. Move the file \
         to a safe place, for it would be deleted, run this again, and load those of its rows anew that are given up (docs/operations.md)",
        .file.display()
    )]
    SealedUnknown {
        /// The stream.
        stream: String,
        /// The file.
        file: std::path::PathBuf,
        /// Its last offset.
        last: i64,
    },
    /// The tables are those of a data root that somebody uses.
    #[error(
        "the tables of stream {stream:?} are those of the data root {}, which is in use: a broker that runs would go on taking rows \
         that nobody publishes any more. Stop it first", .root.display()
    )]
    Alive {
        /// The stream.
        stream: String,
        /// The data root.
        root: std::path::PathBuf,
    },
    /// More rows were to be passed over than there are.
    #[error("--skip-rows is {skipped}, and the files have {rows} rows; it counts from the first file that is named")]
    SkipsAll {
        /// How many were to be passed over.
        skipped: u64,
        /// How many there are.
        rows: u64,
    },
    /// No offsets are left.
    #[error("the offsets of stream {stream:?} are used up")]
    Exhausted {
        /// The stream.
        stream: String,
    },
}
