//! Admin jobs, and the writer's in-memory state that they can change.
//!
//! The writer runs an admin job between two transactions. All earlier jobs are committed and delivered, and no later
//! job has started. The exception is deferred frames (of a backfill, or without group commit), unless their stream is
//! draining. An admin job delays every commit, so it must be short.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use streamcast_proto::JournalStreamMetadata;
use streamcast_sys::SharedStreamState;

use super::command::{Command, CommandOutcome};
use super::view::JournalView;
use crate::error::JournalError;
use crate::journal;
use crate::replication::commit_log::{CommitLog, ReplicationLink};
use crate::storage::high_watermark::HighWatermarkFile;
use crate::storage::receipts;
use crate::wal::checkpointer::WalCheckpointer;
use crate::wal::preallocation::WalPreallocator;
use crate::writer::job::{CommitResultListener, StreamAdvance};
use crate::writer::plan::WriterStreamState;

/// Work for the writer thread between two transactions: a [`Command`], or a task that cannot write to the database.
pub struct AdminJob(pub(crate) AdminJobKind);

pub(crate) enum AdminJobKind {
    Command(Box<Command>, Box<dyn FnOnce(Result<CommandOutcome, JournalError>) + Send>),
    Task(Box<dyn FnOnce(&mut WriterAdminHandle<'_>) + Send>),
}

impl AdminJob {
    /// Runs one transaction of `command`. `reply` must not block, and is called after the command's effects were sent to
    /// the shards.
    pub fn command(
        command: Command,
        reply: impl FnOnce(Result<CommandOutcome, JournalError>) + Send + 'static,
    ) -> Self {
        Self(AdminJobKind::Command(Box::new(command), Box::new(reply)))
    }

    /// Runs a query, a barrier or a change of in-memory state. `work` must not block, and returns results through what
    /// it captures.
    pub fn task(work: impl FnOnce(&mut WriterAdminHandle<'_>) + Send + 'static) -> Self {
        Self(AdminJobKind::Task(Box::new(work)))
    }
}

impl std::fmt::Debug for AdminJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminJob")
    }
}

/// The writer's in-memory state, lent to an [`AdminJob`] while it runs.
pub(crate) struct WriterState<'a> {
    pub streams: &'a mut Vec<WriterStreamState>,
    pub index: &'a mut HashMap<u32, usize>,
    pub checkpointer: &'a mut WalCheckpointer,
    pub preallocator: &'a mut WalPreallocator,
    pub high_watermarks: &'a mut HighWatermarkFile,
    /// Whether [`WriterAdminHandle::close_all`] was called.
    pub is_closed: &'a mut bool,
    /// Set when a `COMMIT` failed and its WAL frames could not be overwritten, so crash recovery might still apply it.
    pub commit_failed: &'a mut bool,
    pub sink: &'a dyn CommitResultListener,
    /// Notifications to send to the shards for streams that an erasure or an applied log record has advanced.
    pub advanced_streams: &'a mut Vec<StreamAdvance>,
}

impl WriterState<'_> {
    /// Returns the state of an attached stream.
    pub(crate) fn stream(&mut self, stream: u32) -> Option<&mut WriterStreamState> {
        Some(&mut self.streams[*self.index.get(&stream)?])
    }

    pub(crate) fn detach(&mut self, stream: u32) {
        if let Some(position) = self.index.remove(&stream) {
            // `swap_remove` moves the last stream of `streams` into the freed position, so the id-to-position map must
            // be updated for that stream.
            self.streams.swap_remove(position);
            if let Some(swapped) = self.streams.get(position) {
                self.index.insert(swapped.id, position);
            }
        }
    }
}

/// Argument of an [`AdminJob::task`]: attaches and detaches streams, and dereferences to a [`JournalView`].
pub struct WriterAdminHandle<'a> {
    pub(crate) view: JournalView<'a>,
    pub(crate) writer: WriterState<'a>,
    pub(crate) link: &'a mut ReplicationLink,
}

impl std::fmt::Debug for WriterAdminHandle<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterAdminHandle").field("path", &self.path).finish_non_exhaustive()
    }
}

impl<'a> Deref for WriterAdminHandle<'a> {
    type Target = JournalView<'a>;

    fn deref(&self) -> &JournalView<'a> {
        &self.view
    }
}

impl WriterAdminHandle<'_> {
    /// Starts accepting rows for an existing stream, and returns its current record. A re-attached stream reloads its
    /// marks from the database.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails.
    pub fn attach(
        &mut self,
        stream: u32,
        group_commit: bool,
        shared: impl FnOnce(&JournalStreamMetadata) -> Arc<SharedStreamState>,
    ) -> Result<JournalStreamMetadata, JournalError> {
        let (record, last_ts_us) = self.require(stream)?;
        let fail = |source| JournalError::sql("load a stream's state", self.path, source);
        let validator = receipts::validator(self.connection, stream).map_err(fail)?;
        let shared = shared(&record);
        journal::init_row_state(self.connection, &record, &shared).map_err(fail)?;
        let state = WriterStreamState {
            validator,
            is_closed: *self.writer.is_closed,
            ..WriterStreamState::new(&record, last_ts_us, group_commit, Some(shared))
        };
        match self.writer.stream(stream) {
            Some(attached) => *attached = state,
            None => {
                self.writer.index.insert(stream, self.writer.streams.len());
                self.writer.streams.push(state);
            }
        }
        Ok(record)
    }

    /// Gives the stream's further rows a timestamp of at least `ts_us`, even those that are already queued, and returns
    /// its end offset. Returns `None` if the stream is not attached.
    pub fn raise_timestamp_floor(&mut self, stream: u32, ts_us: i64) -> Option<i64> {
        let state = self.writer.stream(stream)?;
        state.exclusive_ts_us = state.exclusive_ts_us.max(ts_us.saturating_sub(1));
        Some(state.end.durable())
    }

    /// Gives the further rows of all `streams` later timestamps than any of them has now, and returns their end offsets.
    /// Returns `None` if one is not attached.
    pub fn align_timestamps(&mut self, streams: &[u32]) -> Option<Vec<i64>> {
        let latest_us = streams.iter().filter_map(|stream| Some(self.writer.stream(*stream)?.last_ts_us)).max()?;
        streams.iter().map(|stream| self.raise_timestamp_floor(*stream, latest_us.saturating_add(1))).collect()
    }

    /// Makes this node the leader of its replication group, or with `None` a follower. See
    /// [`Journal::set_commit_log`](crate::Journal::set_commit_log).
    pub fn set_commit_log(&mut self, log: Option<Box<dyn CommitLog>>) {
        self.link.log = log;
    }

    /// Waits for a [`CommitLog::barrier`], which must precede a final refusal. Returns at once without replication.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or the log does not answer.
    pub fn confirm_leadership(&mut self) -> Result<(), JournalError> {
        self.link.confirm()
    }

    /// Stops accepting rows for a stream. Later frames are rejected.
    pub fn detach(&mut self, stream: u32) {
        self.writer.detach(stream);
    }

    /// Makes the writer reject further inserts and erasures on all current and future streams. A retry of a committed
    /// request is still answered from its idempotency receipt.
    pub fn close_all(&mut self) {
        *self.writer.is_closed = true;
        self.writer.streams.iter_mut().for_each(|state| state.is_closed = true);
    }
}
