//! The journal: one SQLite database per data root, written by a single thread with group commit.
//!
//! Rows are stored here first. They stay until they are sealed into Parquet files and then evicted. The journal treats
//! a row as an opaque line of bytes, and depends on no workspace crates but `streamcast-proto` and `streamcast-sys`.
//!
//! # Main types
//!
//! - [`open_journal`] locks the data root, runs crash recovery and returns a [`Journal`] for declaring streams.
//! - [`Journal::start`] spawns the writer thread and returns a [`JournalWriter`]. Other threads submit [`WriterJob`]s
//!   through a [`JobSender`], and the writer reports the results to a [`CommitResultListener`].
//! - Every other change is a serializable [`Command`]. [`JournalAccess`] applies it to a [`Journal`] or, through a
//!   [`JournalHandle`], on the running writer between two transactions.
//! - A [`ReaderPool`] serves replays page by page, and reads evicted rows from a [`RowArchive`]. Each request has a
//!   [`PageEncoder`], which decides the format of its page. A [`ReplaySource`] serves such requests without a journal.
//! - A [`JournalRowReader`] reads rows in bulk for sealing.
//! - In a replication group, the leader passes each transaction to a [`CommitLog`]. Other journals repeat it with
//!   [`JournalAccess::apply_log`], starting empty or from the file of [`export_checkpoint`].
//!
//! The crate also exports its SQLite helpers, such as [`open_sqlite_database`], for the catalog of a data root.
//!
//! # Invariants
//!
//! - A row is acknowledged or delivered only after its transaction is synced.
//! - Within a stream, offsets increase and timestamps never decrease.
//! - Rows are committed in the same transaction as their publisher's mark or their receipt.
//! - After a failed commit, nothing else is committed until crash recovery can no longer apply the failed one.
//! - After a failed sync of the main database file, nothing is committed until a restart.
//! - [`open_journal`] fails if the high-watermark file shows that acknowledged rows are missing.
//! - With a synchronous [`CommitLog`], the journal is always a prefix of the log.
//!
//! # Example
//!
//! Commit two rows, stop the writer, and read the rows back:
//!
//! ```
//! use std::sync::{Arc, mpsc};
//! use std::time::Duration;
//!
//! use streamcast_journal::{
//!     AppendOutcome, AppendRequest, CommitResultListener, GroupCommitResult, JournalRowReader, JournalSettings, WriterJob,
//!     open_journal,
//! };
//! use streamcast_proto::{RowBatch, DurableStreamSpec};
//! use streamcast_sys::ProcessState;
//!
//! struct Outcomes(mpsc::Sender<AppendOutcome>);
//!
//! impl CommitResultListener for Outcomes {
//!     fn wants_frames(&self, _stream: u32) -> bool {
//!         false
//!     }
//!
//!     fn deliver(&mut self, commit: GroupCommitResult) {
//!         for (_token, _stream, outcome) in commit.outcomes {
//!             let _ = self.0.send(outcome);
//!         }
//!     }
//!
//!     // This example has no exactly-once publishers and no subscribers.
//!     fn claimed(&mut self, _: u32, _: u64, _: streamcast_proto::PublisherSequenceMark) {}
//!     fn claim_failed(&mut self, _: u32, _: u64, _: String) {}
//!     fn superseded(&mut self, _: u32, _: u64) {}
//!     fn set_interest(&mut self, _: u32, _: usize, _: bool) {}
//! }
//!
//! let root = tempfile::tempdir()?;
//! let mut journal = open_journal(root.path(), JournalSettings::default())?;
//! let stream = journal.declare(&DurableStreamSpec {
//!     name: "trades".to_owned(),
//!     schema_canonical: r#"{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}"#.to_owned(),
//!     sort_by: Vec::new(),
//!     exactly_once: false,
//!     group_commit: true,
//! })?;
//! let path = journal.path().to_owned();
//!
//! let (sender, outcomes) = mpsc::channel();
//! let writer = journal.start(Box::new(Outcomes(sender)), Arc::new(ProcessState::new(1)), None)?;
//! let append = AppendRequest {
//!     stream: stream.id,
//!     generation: 0,
//!     token: 1,
//!     claim: None,
//!     first_seq: None,
//!     rows: RowBatch { body: b"{\"id\":7}\n{\"id\":8}\n".to_vec(), ends: vec![9, 18] },
//!     frames: Default::default(),
//!     ts_us: 1_000,
//!     insert: None,
//! };
//! writer.sender().send(WriterJob::Append(append)).expect("the writer is running");
//! assert_eq!(outcomes.recv()?, AppendOutcome::Ok { prior: Vec::new(), first: 1, count: 2, dropped: Vec::new() });
//! writer.stop(Duration::from_secs(30))?;
//!
//! let mut rows = Vec::new();
//! JournalRowReader::open(&path)?.rows(stream.id, 1, 3, |offset, _ts_us, row| {
//!     rows.push((offset, String::from_utf8_lossy(row).into_owned()));
//!     true
//! })?;
//! assert_eq!(rows, [(1, r#"{"id":7}"#.to_owned()), (2, r#"{"id":8}"#.to_owned())]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod admin;
mod error;
mod journal;
mod read;
mod replication;
mod round_robin;
mod settings;
mod storage;
mod thread;
mod unique;
mod vfs;
mod wal;
mod writer;

#[cfg(test)]
mod tests;

pub use admin::access::{JournalAccess, JournalHandle};
pub use admin::adopt::{DataLossRepairPlan, RestoredStreamDescriptor};
pub use admin::amend::ReplacementRows;
pub use admin::command::{Command, CommandOutcome};
pub use admin::context::{AdminJob, WriterAdminHandle};
pub use admin::deletion::DeletedStream;
pub use admin::erase::{CommittedRowErasure, RowErasureOutcome};
pub use admin::load::LoadCommit;
pub use admin::purge::{ErasedRowPurgeCursor, WalResetOutcome};
pub use admin::registry::{DeclarationRow, OperationRow, RegistryContents};
pub use admin::view::{JournalView, StreamAdminMetadataSnapshot};
pub use error::JournalError;
pub use journal::{Journal, open_journal, open_journal_for_repair};
pub use read::archive::{ArchiveReadError, EmptyArchive, RowArchive, RowVisitor, UnreadableRows};
pub use read::encoder::{PageEncodeError, PageEncoder, RowPage, StoredRow};
pub use read::erasures::{ErasureMarker, ErasurePage, ErasureQuery};
pub use read::pool::{ReaderPool, ReaderPoolHandle};
pub use read::request::{RemainingResponseLimits, ReplayFilter, ReplayPage, ReplayPageRequest, RowMatcher};
pub use read::retention_floor::RetentionFloor;
pub use read::row_reader::{JournalRowReader, end_offset_if_closed};
pub use read::source::{PendingPage, ReplaySource};
pub use replication::apply::{AppliedChanges, LogApplyStep, LogRecord};
pub use replication::body::body_sequence;
pub use replication::checkpoint::{CheckpointSummary, export_checkpoint};
pub use replication::commit_log::{CommitLog, CommitLogError, JournalHalt, ReplicationMonitor};
pub use replication::state::{LogPosition, MetadataNotice, PublishedEnd, ReplicationState};
pub use settings::JournalSettings;
pub use storage::database::JOURNAL_FILE;
pub use storage::eviction::WRITE_BURST_GRACE;
pub use storage::high_watermark::{HIGH_WATERMARK_FILE, LostAcknowledgedOffsetRange, was_copied_before_upgrade};
pub use storage::loads::LoadRecord;
pub use storage::publisher_state::{IdempotencyReceiptRecord, PublisherMarkRecord, PublisherState, ValidatorRecord};
pub use storage::receipts::{IdempotencyKey, IdempotencyReceipt, IdempotentRequestKind};
pub use storage::rollback::JournalFormat;
pub use storage::root_lock::{DataRootLock, ROOT_LOCK_FILE, ReservedDataRoot, is_file_locked};
pub use storage::views::{
    ExportedView, RETENTION_STOPS_KEY, RetentionStops, VIEW_STATE_PREFIX, ViewCommit, ViewProgressChange,
};
pub use unique::{KeyHash, UniqueKeyFilter};
pub use vfs::fatal::StorageFaultWatch;
pub use vfs::wal_index::open_sqlite_database;
pub use wal::file::{
    WalSyncError, checkpoint_with_timeout, chown_database_to_parent, keep_wal_on_close, rewrite_wal, sync_wal, wal_path,
};
pub use wal::preallocation::reserve_wal_space;
pub use writer::JournalWriter;
pub use writer::job::{
    AppendOutcome, AppendRequest, CommitResultListener, GroupCommitResult, SharedPublisherId, WriterJob,
};
pub use writer::plan::insert::HttpInsertPreconditions;
pub use writer::sender::JobSender;
pub use writer::validation::{
    FrameRefusal, FrameValidationRequest, FrameValidationResult, PublishFrames, StoredValidator,
};
