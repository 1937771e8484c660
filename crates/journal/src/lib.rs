//! The journal: one SQLite database per data root, written by a single thread with group commit.

mod admin;
mod error;
mod journal;
mod read;
mod settings;
mod storage;
mod thread;
mod vfs;
mod wal;
mod writer;

#[cfg(test)]
mod tests;

pub use admin::context::{AdminCommand, WriterContext};
pub use admin::deletion::DeletedStream;
pub use admin::erase::{ErasureMarker, ErasureOutcome};
pub use admin::purge::{PurgeCursor, WalResetOutcome};
pub use error::JournalError;
pub use journal::adopt::AdoptedStream;
pub use journal::repair::LossRepair;
pub use journal::{Journal, RecordedStreamState, open_journal, open_journal_for_repair};
pub use read::archive::{ArchiveReadError, EmptyArchive, RowArchive};
pub use read::pool::{
    ReaderPool, ReaderPoolHandle, ReplayFilter, ReplayPage, ReplayPageRequest, ResponseBudget, RowMatcher,
};
pub use read::row_reader::JournalRowReader;
pub use settings::JournalSettings;
pub use storage::database::JOURNAL_FILE;
pub use storage::eviction::WRITE_BURST_GRACE;
pub use storage::high_watermark::{
    HIGH_WATERMARK_FILE, LostOffsets, mark_not_stale, mark_not_stale_while_serving, may_be_stale_copy,
};
pub use storage::receipts::{IdempotencyKey, IdempotencyReceipt, IdempotentOperation};
pub use storage::root_lock::{DataRootLock, ROOT_LOCK_FILE, is_file_locked};
pub use vfs::{open_existing_sqlite_database, open_sqlite_database};
pub use wal::file::{
    WalSyncError, checkpoint_with_timeout, chown_database_to_parent, keep_wal_on_close, rewrite_wal, sync_wal, wal_path,
};
pub use wal::preallocation::reserve_wal_space;
pub use writer::JournalWriter;
pub use writer::job::{AppendOutcome, AppendRequest, CommitSink, GroupCommitResult, SharedPublisherId, WriterJob};
pub use writer::plan::insert::InsertConditions;
pub use writer::sender::JobSender;
