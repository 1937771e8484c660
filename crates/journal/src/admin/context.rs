//! Admin commands, and the context through which they attach and detach streams while the writer runs.
//!
//! An admin command is a closure that the writer runs between two transactions. All earlier jobs are committed and
//! delivered, and no later job has started. The exception is deferred frames (of a backfill, or without group commit),
//! unless their stream is draining. A command delays every commit, so it must be short.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use rusqlite::Connection;
use streamcast_proto::{DurableStreamSpec, EncodedFrameBatch, JournalStreamMetadata, check_durable_name};
use streamcast_sys::StreamCounters;

use super::deletion::record_validator;
use crate::error::JournalError;
use crate::journal;
use crate::storage::high_watermark::HighWatermarkFile;
use crate::storage::{receipts, stream_records};
use crate::wal::checkpointer::WalCheckpointer;
use crate::wal::preallocation::WalPreallocator;
use crate::writer::plan::WriterStreamState;

/// Completion callback, run after the command's effects were sent to the shards.
type CompletionCallback = Option<Box<dyn FnOnce()>>;

/// A closure that runs on the writer thread between two transactions.
pub struct AdminCommand(Box<dyn FnOnce(&mut WriterAdminHandle<'_>) -> CompletionCallback + Send>);

impl AdminCommand {
    /// Creates a command from `work`, which must not block and returns results through what it captures.
    pub fn new(work: impl FnOnce(&mut WriterAdminHandle<'_>) + Send + 'static) -> Self {
        Self(Box::new(move |context: &mut WriterAdminHandle<'_>| -> CompletionCallback {
            work(context);
            None
        }))
    }

    /// Creates a command whose result is passed to `on_complete` only after the shards were notified of its erasures.
    pub fn with_completion<T: 'static>(
        work: impl FnOnce(&mut WriterAdminHandle<'_>) -> T + Send + 'static,
        on_complete: impl FnOnce(T) + Send + 'static,
    ) -> Self {
        Self(Box::new(move |context: &mut WriterAdminHandle<'_>| -> CompletionCallback {
            let result = work(context);
            Some(Box::new(move || on_complete(result)))
        }))
    }

    pub(crate) fn run(self, context: &mut WriterAdminHandle<'_>) -> CompletionCallback {
        (self.0)(context)
    }
}

impl std::fmt::Debug for AdminCommand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminCommand")
    }
}

/// The writer's state, lent to an [`AdminCommand`] while it runs.
pub struct WriterAdminHandle<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) path: &'a Path,
    pub(crate) streams: &'a mut Vec<WriterStreamState>,
    pub(crate) index: &'a mut HashMap<u32, usize>,
    pub(crate) checkpointer: &'a mut WalCheckpointer,
    pub(crate) preallocator: &'a mut WalPreallocator,
    pub(crate) high_watermarks: &'a mut HighWatermarkFile,
    /// Whether [`WriterAdminHandle::close_all`] was called.
    pub(crate) is_closed: &'a mut bool,
    /// Set when a `COMMIT` failed and its WAL frames could not be overwritten, so crash recovery might still apply it.
    pub(crate) commit_failed: &'a mut bool,
    pub(crate) receipts: &'a receipts::IdempotencyReceiptCounter,
    /// Notifications to send to the shards for streams whose end offset an admin command advanced without adding rows,
    /// as a row erasure does. Each holds the stream id, a message with the new end offset, and the timestamp.
    pub(crate) advanced_streams: &'a mut Vec<(u32, EncodedFrameBatch, i64)>,
}

impl std::fmt::Debug for WriterAdminHandle<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterAdminHandle").field("path", &self.path).field("streams", &self.streams.len()).finish()
    }
}

impl WriterAdminHandle<'_> {
    /// Creates the stream or loads its record, and starts accepting its rows. A re-attached stream reloads its marks
    /// from the database. A new stream and its `validator` are committed in one transaction.
    ///
    /// # Errors
    /// Fails if the name is invalid for a durable stream, the declaration differs from the record, or SQLite fails.
    pub fn attach(
        &mut self,
        spec: &DurableStreamSpec,
        validator: Option<&str>,
        counters: impl FnOnce(&JournalStreamMetadata) -> Arc<StreamCounters>,
    ) -> Result<JournalStreamMetadata, JournalError> {
        let (record, last_ts_us) = match stream_records::find(self.connection, self.path, &spec.name)? {
            Some((record, last_ts_us)) => {
                stream_records::check_declaration(spec, &record)?;
                (record, last_ts_us)
            }
            None => {
                check_durable_name(&spec.name)?;
                let record = self.transact("create a stream", |transaction| {
                    let record = stream_records::create(transaction, spec)?;
                    if validator.is_some() {
                        record_validator(transaction, record.id, validator)?;
                    }
                    Ok(record)
                })?;
                (record, None)
            }
        };
        let fail = |source| JournalError::sql("load a stream's state", self.path, source);
        let validator_version = receipts::validator_version(self.connection, record.id).map_err(fail)?;
        let counters = counters(&record);
        journal::init_row_counters(self.connection, &record, &counters).map_err(fail)?;
        let state = WriterStreamState {
            validator_version,
            is_closed: *self.is_closed,
            ..WriterStreamState::new(&record, last_ts_us, spec.group_commit, Some(counters))
        };
        match self.index.get(&record.id) {
            Some(position) => self.streams[*position] = state,
            None => {
                self.index.insert(record.id, self.streams.len());
                self.streams.push(state);
            }
        }
        Ok(record)
    }

    /// Stops accepting rows for a stream. Later frames are rejected.
    pub fn detach(&mut self, stream: u32) {
        if let Some(position) = self.index.remove(&stream) {
            // `swap_remove` moves the last stream of `streams` into the freed position, so the id-to-position map must
            // be updated for that stream.
            self.streams.swap_remove(position);
            if let Some(swapped) = self.streams.get(position) {
                self.index.insert(swapped.id, position);
            }
        }
    }

    /// Makes the writer reject further inserts and erasures on all current and future streams. A retry of a committed
    /// request is still answered from its idempotency receipt.
    pub fn close_all(&mut self) {
        *self.is_closed = true;
        self.streams.iter_mut().for_each(|state| state.is_closed = true);
    }

    /// Sets whether a detached stream accepts exactly-once publishers. Existing marks are kept.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn set_exactly_once(&mut self, stream: u32, exactly_once: bool) -> Result<(), JournalError> {
        self.transact("update exactly_once", |connection| {
            stream_records::set_exactly_once(connection, stream, exactly_once)
        })
    }

    /// Reads the current record of the stream `name`.
    ///
    /// # Errors
    /// Fails if SQLite fails or the record is corrupt.
    pub fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, JournalError> {
        Ok(stream_records::find(self.connection, self.path, name)?.map(|(record, _)| record))
    }
}
