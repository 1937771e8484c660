//! The writer's work between two group commits: admin jobs and scheduled eviction.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use rusqlite::Connection;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::WriterThread;
use super::job::GroupCommitResult;
use crate::admin::command::CommandContext;
use crate::admin::context::{AdminJob, AdminJobKind, WriterAdminHandle, WriterState};
use crate::admin::transaction::TransactionRole;
use crate::admin::view::JournalView;
use crate::replication::commit_log::ReplicationLink;
use crate::storage::eviction::EvictionProgress;
use crate::storage::receipts::IdempotencyReceiptCounter;

impl WriterThread {
    pub(super) fn run_admin_job(&mut self, job: AdminJob) {
        match job.0 {
            AdminJobKind::Command(command, reply) => {
                let outcome = self.with_command_context(|context| context.apply(*command));
                self.process.metrics.writer.receipts.store(self.store.receipt_count(), Relaxed);
                reply(outcome);
            }
            AdminJobKind::Task(work) => self.with_state(|connection, path, _, link, writer| {
                work(&mut WriterAdminHandle { view: JournalView { connection, path }, writer, link });
            }),
        }
        self.maybe_checkpoint();
    }

    /// Runs one step of the next pending eviction.
    pub(super) fn evict(&mut self) {
        let Some((stream, below)) = self.evictions.next() else { return };
        // Drop the eviction request if the stream was detached or an fsync has failed. The rows stay in the journal
        // until eviction is requested again.
        let index = self.index.get(&stream).copied().filter(|_| !self.checkpointer.has_sync_failed());
        let Some(index) = index else { return self.evictions.record_step(EvictionProgress::default()) };
        let limits = self.evictions.budget();
        let step = match self.with_command_context(|context| context.evict(stream, below, limits)) {
            Ok(step) => {
                let counters = &self.process.metrics.writer;
                counters.evicted_batches_total.fetch_add(step.batches, Relaxed);
                counters.evicted_bytes_total.fetch_add(step.bytes, Relaxed);
                if step.has_more {
                    self.evictions.request(stream, below);
                }
                if step.batches > 0 {
                    self.maybe_checkpoint();
                }
                step
            }
            Err(error) => {
                tracing::warn!(error = %error.coded(), stream = self.streams[index].name, "cannot evict sealed rows");
                self.maybe_checkpoint();
                EvictionProgress::default()
            }
        };
        self.evictions.record_step(step);
    }

    fn with_command_context<T>(&mut self, work: impl FnOnce(&mut CommandContext<'_>) -> T) -> T {
        let (role, max_batch_bytes) = (TransactionRole::Local, self.store.settings.max_batch_bytes);
        let max_unique_keys = self.store.settings.max_unique_keys;
        self.with_state(|connection, path, receipts, link, writer| {
            work(&mut CommandContext {
                connection,
                path,
                receipts,
                link,
                role,
                max_batch_bytes,
                max_unique_keys,
                writer: Some(writer),
            })
        })
    }

    /// Lends the connection and the in-memory state to `work`, then notifies the shards of the streams it advanced.
    fn with_state<T>(
        &mut self,
        work: impl for<'a> FnOnce(
            &'a mut Connection,
            &'a Path,
            &'a IdempotencyReceiptCounter,
            &'a mut ReplicationLink,
            WriterState<'a>,
        ) -> T,
    ) -> T {
        let mut advanced_streams = Vec::new();
        let result = self.store.with_connection(|connection, path, commit_failed, receipts, link| {
            let writer = WriterState {
                streams: &mut self.streams,
                index: &mut self.index,
                checkpointer: &mut self.checkpointer,
                preallocator: &mut self.preallocator,
                high_watermarks: &mut self.high_watermarks,
                is_closed: &mut self.is_closed,
                commit_failed,
                sink: self.sink.as_ref(),
                advanced_streams: &mut advanced_streams,
            };
            work(connection, path, receipts, link, writer)
        });
        if !advanced_streams.is_empty() {
            self.sink.deliver(GroupCommitResult { blocks: advanced_streams, outcomes: Vec::new() });
        }
        result
    }
}
