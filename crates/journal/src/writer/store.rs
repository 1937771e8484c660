//! Executes planned transactions in SQLite, and recovers from failed commits.
//!
//! A `COMMIT` that returns an error may have left a complete transaction in the WAL, because the frames are written
//! before the sync that failed. No reader sees those frames, but crash recovery would. So the store first *voids* the
//! failed commit: it commits a small transaction that overwrites the first frame and breaks the WAL's checksum chain.
//! Until that transaction is durable the failed commit is in doubt, and no other transaction is attempted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use rusqlite::types::{Assign, ValueRef};
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, ToSql, params};
use streamcast_proto::{CommitProof, PublisherSequenceMark};

use super::plan::{TransactionPlan, UncommittedRowBatch, WriterStreamState};
use crate::admin::transaction::TransactionFailure;
use crate::error::JournalError;
use crate::replication::body::BodyEncoder;
use crate::replication::commit_log::{AppendedBody, ReplicationLink};
use crate::settings::JournalSettings;
use crate::storage::publisher_owners;
use crate::storage::receipts::{IdempotencyKey, IdempotencyReceipt, IdempotencyReceiptCounter};
use crate::storage::{checksum, database, publisher_state, receipts, timestamps, views};
use crate::wal::checkpointer;
use crate::wal::file::keep_wal_on_close;

/// A minimal write whose commit overwrites the frames that a failed `COMMIT` left in the WAL.
pub(crate) const VOID_COMMIT_SQL: &str = "UPDATE voided SET commits = commits + 1";

/// Interval at which an idle writer retries overwriting the WAL frames of a failed commit.
const VOID_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Reason why a planned transaction was not committed.
pub(crate) enum CommitFailure {
    /// Nothing was stored. Holds the error text for the publishers.
    NotStored(String),
    /// See [`AppendOutcome::Unavailable`](crate::AppendOutcome::Unavailable).
    Unavailable,
}

impl From<TransactionFailure> for CommitFailure {
    fn from(failure: TransactionFailure) -> Self {
        match failure {
            TransactionFailure::Sql { source, .. } => Self::NotStored(source.to_string()),
            TransactionFailure::Replication(_) => Self::Unavailable,
        }
    }
}

/// The writer's SQLite connection, with its failed-commit recovery state.
pub(crate) struct JournalWriteConnection {
    connection: Connection,
    pub path: PathBuf,
    pub settings: JournalSettings,
    /// Pages in the WAL after the last commit, set by SQLite's WAL hook.
    wal_pages: Arc<AtomicU64>,
    /// Size of one WAL frame, header included.
    wal_page_bytes: u64,
    /// Whether the WAL may still hold the frames of a failed `COMMIT`, which crash recovery would apply.
    in_doubt: bool,
    /// Set once the WAL frames of a failed commit were overwritten. The writer clears it after telling the checkpointer
    /// to reopen its connection.
    pub recovered: bool,
    receipt_count: IdempotencyReceiptCounter,
    pub link: ReplicationLink,
}

/// Capacity of the prepared statement cache, at a few KiB each. An active stream uses three statements; if they do not
/// all fit, every batch causes a recompilation.
const MAX_STATEMENTS: usize = 8_192;

/// Bytes bound as SQL text without UTF-8 validation. Canonical rows are valid UTF-8 by construction.
pub(crate) struct UncheckedUtf8SqlText<'a>(pub &'a [u8]);

impl ToSql for UncheckedUtf8SqlText<'_> {
    fn to_sql(&self, to: Assign<'_>) -> rusqlite::Result<()> {
        ValueRef::Text(self.0).to_sql(to)
    }
}

impl JournalWriteConnection {
    pub(crate) fn new(
        connection: Connection,
        path: PathBuf,
        settings: JournalSettings,
        receipts: IdempotencyReceiptCounter,
        link: ReplicationLink,
    ) -> Result<Self, JournalError> {
        let fail = |source| JournalError::sql("read the page size", &path, source);
        let page_bytes = connection.pragma_query_value(None, "page_size", |row| row.get::<_, u32>(0)).map_err(fail)?;
        let mut store = Self {
            connection,
            path: path.clone(),
            settings,
            wal_pages: Arc::default(),
            wal_page_bytes: u64::from(page_bytes) + 24,
            in_doubt: false,
            recovered: false,
            receipt_count: receipts,
            link,
        };
        store.configure_connection().map_err(fail)?;
        Ok(store)
    }

    /// Returns the number of pages in the WAL and the size of one frame.
    pub(crate) fn wal_pages(&self) -> (u64, u64) {
        (self.wal_pages.load(Relaxed), self.wal_page_bytes)
    }

    /// Whether a failed commit is not voided yet, which blocks all others.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Reads the principal that owns a publisher id.
    pub(crate) fn read_owner(&self, stream: u32, publisher: &str) -> rusqlite::Result<Option<String>> {
        publisher_owners::read(&self.connection, stream, publisher)
    }

    /// Counts the publisher ids that a principal owns.
    pub(crate) fn count_owned_ids(&self, principal: &str) -> rusqlite::Result<u64> {
        publisher_owners::count(&self.connection, principal)
    }

    /// Reads a publisher's mark (its last committed sequence number and offset) from the journal. Returns the default
    /// mark for an unknown publisher.
    pub(crate) fn read_mark(&self, stream: u32, publisher: &str) -> rusqlite::Result<PublisherSequenceMark> {
        let mut statement = self
            .connection
            .prepare_cached("SELECT last_seq, last_offset, run FROM marks WHERE stream = ?1 AND publisher = ?2")?;
        let mark = statement
            .query_row(params![stream, publisher], |row| {
                let (last_seq, run) = (row.get::<_, i64>(0)? as u64, row.get::<_, i64>(2)? as u64);
                Ok(PublisherSequenceMark { last_seq, last_offset: Some(row.get(1)?), run })
            })
            .optional()?;
        Ok(mark.unwrap_or_default())
    }

    /// Reads a stream's unique keys before its first append.
    pub(crate) fn read_unique_keys(&self, state: &mut WriterStreamState) -> Result<(), JournalError> {
        state.read_unique_keys(&self.connection, &self.path, self.settings.max_unique_keys)
    }

    /// Looks up the unexpired receipt for an idempotency key.
    pub(crate) fn find_receipt(
        &self,
        stream: u32,
        idempotency_key: &IdempotencyKey,
        now_us: i64,
    ) -> rusqlite::Result<Option<IdempotencyReceipt>> {
        receipts::find(&self.connection, stream, idempotency_key.operation, &idempotency_key.key, now_us)
    }

    /// Cached number of receipts over all streams.
    pub(crate) fn receipt_count(&self) -> u64 {
        self.receipt_count.get()
    }

    /// Whether a transaction that already has `pending` receipts may write one more for `stream`.
    pub(crate) fn has_receipt_capacity(&self, stream: u32, pending: usize, now_us: i64) -> bool {
        self.receipt_count.has_capacity(&self.connection, stream, pending, now_us)
    }

    /// Writes and commits the planned rows, publisher marks and receipts in one transaction.
    pub(crate) fn commit(
        &mut self,
        plan: &TransactionPlan,
        streams: &[WriterStreamState],
        now_us: i64,
    ) -> Result<CommitProof, CommitFailure> {
        let receipts = self.receipt_count.get();
        self.try_commit(plan, streams, now_us).inspect_err(|_| self.receipt_count.restore(receipts))
    }

    #[expect(clippy::disallowed_methods, reason = "the proof is created after COMMIT has returned")]
    fn try_commit(
        &mut self,
        plan: &TransactionPlan,
        streams: &[WriterStreamState],
        now_us: i64,
    ) -> Result<CommitProof, CommitFailure> {
        self.link.require_leader().map_err(|_| CommitFailure::Unavailable)?;
        if self.in_doubt {
            self.void_failed_commit().map_err(|error| {
                CommitFailure::NotStored(format!("an earlier failed commit is not rolled back yet: {error}"))
            })?;
        }
        let mut appended = None;
        let committed = match self.single_statement_batch(plan) {
            // A single `INSERT` autocommits, and can fail like a `COMMIT`, leaving its frames in the WAL. A busy or
            // constraint error occurs before anything is written, so it needs no recovery.
            Some(batch) => match self.insert(&streams[batch.stream], batch) {
                Err(error)
                    if matches!(
                        error.sqlite_error_code(),
                        Some(ErrorCode::DatabaseBusy | ErrorCode::ConstraintViolation)
                    ) =>
                {
                    return Err(CommitFailure::NotStored(error.to_string()));
                }
                committed => committed,
            },
            None => {
                appended = self.write_and_log(plan, streams, now_us).inspect_err(|_| self.roll_back())?;
                self.run("COMMIT")
            }
        };
        let proof = committed.map(|()| CommitProof::after_commit()).or_else(|error| {
            self.roll_back();
            self.in_doubt = true;
            tracing::error!(%error, journal = %self.path.display(), "a commit failed");
            let proof = self.after_failed_commit(plan, streams).unwrap_or_else(|void_error| {
                tracing::error!(
                    error = %void_error,
                    "cannot void the failed commit; commits are blocked until a retry succeeds"
                );
                None
            });
            proof.ok_or(error)
        });
        if let Some(appended) = appended {
            self.link.settle(appended, proof.as_ref().map(drop)).map_err(|_| CommitFailure::Unavailable)?;
        }
        proof.map_err(|error| CommitFailure::NotStored(error.to_string()))
    }

    /// Returns the planned transaction's only row batch if a single autocommitted `INSERT` can write the whole
    /// transaction, so that `BEGIN` and `COMMIT` are unnecessary.
    fn single_statement_batch<'a>(&self, plan: &'a TransactionPlan) -> Option<&'a UncommittedRowBatch> {
        let [batch] = plan.batches.as_slice() else { return None };
        let whole = batch.rows.body.len() <= self.settings.max_batch_bytes && batch.keys.keys.is_empty();
        (whole && plan.has_only_rows() && !self.link.is_active()).then_some(batch)
    }

    /// Runs `operation` on the writer's connection between two transactions. If it reports a failed commit that may
    /// remain in the WAL, those frames are overwritten before the next commit.
    pub(crate) fn with_connection<T>(
        &mut self,
        operation: impl FnOnce(&mut Connection, &Path, &mut bool, &IdempotencyReceiptCounter, &mut ReplicationLink) -> T,
    ) -> T {
        if self.in_doubt
            && let Err(error) = self.void_failed_commit()
        {
            tracing::error!(%error, "cannot void the failed commit");
        }
        let result =
            operation(&mut self.connection, &self.path, &mut self.in_doubt, &self.receipt_count, &mut self.link);
        self.roll_back();
        result
    }

    /// Begins the transaction and runs its statements. If the journal is replicated, then passes its body to the log.
    fn write_and_log(
        &mut self,
        plan: &TransactionPlan,
        streams: &[WriterStreamState],
        now_us: i64,
    ) -> Result<Option<AppendedBody>, TransactionFailure> {
        let mut body = self.link.is_active().then(|| BodyEncoder::new(now_us));
        self.write(plan, streams, now_us, &mut body)?;
        body.map(|body| self.link.append(&self.connection, body)).transpose()
    }

    fn write(
        &self,
        plan: &TransactionPlan,
        streams: &[WriterStreamState],
        now_us: i64,
        body: &mut Option<BodyEncoder>,
    ) -> rusqlite::Result<()> {
        self.run("BEGIN IMMEDIATE")?;
        for batch in &plan.batches {
            let state = &streams[batch.stream];
            self.insert(state, batch)?;
            body.iter_mut().for_each(|body| body.rows(state.id, batch));
            if !batch.keys.keys.is_empty() {
                batch.keys.write(&self.connection, state.id)?;
            }
        }
        for (stream, history) in plan.streams_with_marks() {
            let state = &streams[*stream];
            let published_end = state.shared.as_ref().and_then(|shared| shared.lake.published_end());
            if let Some(entry) = history.to_entry(state.id, published_end.unwrap_or(0))? {
                entry.write(&self.connection)?;
                body.iter_mut().for_each(|body| body.mark_history(&entry));
            }
            for (publisher, mark) in state.marks.dirty() {
                publisher_state::write_mark(&self.connection, state.id, publisher, mark)?;
                body.iter_mut().for_each(|body| body.mark(state.id, publisher, mark));
                if let Some(owner) = plan.principal(*stream, publisher)
                    && publisher_owners::assign(&self.connection, state.id, publisher, owner)?
                {
                    body.iter_mut().for_each(|body| body.publisher_owner(state.id, publisher, owner));
                }
            }
        }
        for (stream, change) in &plan.view_changes {
            views::write_change(&self.connection, *stream, change)?;
            body.iter_mut().for_each(|body| body.view_progress(*stream, change));
        }
        if !plan.receipts.is_empty() {
            for ((stream, operation, key), pending) in &plan.receipts {
                let first_offset = pending.first.get();
                let receipt = IdempotencyReceipt {
                    body_hash: pending.body_hash,
                    first_offset,
                    count: pending.count,
                    ts_us: pending.ts_us,
                };
                receipts::write(&self.connection, (*stream, *operation, key), &receipt, now_us)?;
                body.iter_mut().for_each(|body| body.receipt((*stream, *operation, key), &receipt));
            }
            self.receipt_count.add(&self.connection, plan.receipts.len() as u64, now_us)?;
        }
        Ok(())
    }

    fn insert(&self, state: &WriterStreamState, batch: &UncommittedRowBatch) -> rusqlite::Result<()> {
        insert_batch(&self.connection, &state.insert_sql, batch, self.settings.max_batch_bytes)
    }

    fn run(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(|_| ())
    }

    fn roll_back(&self) {
        if !self.connection.is_autocommit()
            && let Err(error) = self.run("ROLLBACK")
        {
            tracing::error!(%error, "cannot roll back a transaction");
        }
    }

    /// Recovers from a failed `COMMIT` with a dummy commit that overwrites its WAL frames, then checks whether its rows
    /// are in the database. Returns a [`CommitProof`] if they are durable despite the error, and `None` otherwise.
    #[expect(clippy::disallowed_methods, reason = "the proof is created after COMMIT has returned")]
    fn after_failed_commit(
        &mut self,
        plan: &TransactionPlan,
        streams: &[WriterStreamState],
    ) -> rusqlite::Result<Option<CommitProof>> {
        self.void_failed_commit()?;
        let Some(batch) = plan.batches.first() else { return Ok(None) };
        let sql = format!("SELECT 1 FROM batches_{} WHERE first_offset = ?1", streams[batch.stream].id);
        let is_visible = self.connection.query_row(&sql, [batch.first.get()], |_| Ok(())).optional()?.is_some();
        if !is_visible {
            return Ok(None);
        }
        // The `COMMIT` reported an error, but its rows are visible in the database. Run a checkpoint before
        // acknowledging them, because a later successful fsync does not guarantee that pages from a failed fsync
        // reached the disk.
        let (busy, pages, checkpointed) = self.connection.query_row("PRAGMA wal_checkpoint(FULL)", [], |row| {
            Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?, row.get::<_, i64>(2)?))
        })?;
        tracing::warn!(busy, pages, checkpointed, "a commit that reported an error is durable after all");
        Ok(Some(CommitProof::after_commit()))
    }

    /// Blocks for the next message on `queue`. Meanwhile retries overwriting the WAL frames of a failed commit, which
    /// crash recovery could otherwise apply.
    pub(crate) fn wait_idle<T>(
        &mut self,
        queue: &Receiver<T>,
        receive: impl FnOnce(&Receiver<T>) -> Option<T>,
    ) -> Option<T> {
        while self.in_doubt && self.void_failed_commit().is_err() {
            match queue.recv_timeout(VOID_RETRY_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                next => return next.ok(),
            }
        }
        receive(queue)
    }

    /// Overwrites the WAL frames of a failed `COMMIT` with a new commit, reopening the connection if necessary.
    fn void_failed_commit(&mut self) -> rusqlite::Result<()> {
        if self.connection.execute(VOID_COMMIT_SQL, []).is_err() {
            self.roll_back();
            self.connection = database::reopen_writer(&self.path, &self.settings)?;
            self.configure_connection()?;
            self.connection.execute(VOID_COMMIT_SQL, [])?;
        }
        self.in_doubt = false;
        self.recovered = true;
        Ok(())
    }

    /// Runs a passive checkpoint. Returns the number of pages in the WAL and how many of them are checkpointed.
    pub(crate) fn checkpoint(&self) -> rusqlite::Result<(u64, u64)> {
        checkpointer::checkpoint_passive(&self.connection)
    }

    /// Checkpoints and truncates the whole WAL, retrying for as long as a reader blocks it.
    pub(crate) fn checkpoint_fully(&self) {
        loop {
            match self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0)) {
                Ok(false) => return,
                Ok(true) => {
                    tracing::warn!("waiting for a reader in another process before checkpointing the deleted WAL")
                }
                Err(error) => return tracing::error!(%error, "cannot checkpoint the deleted WAL; its commits are lost"),
            }
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
    }

    /// Disables the checkpoint on close, so that the next start recovers from the WAL.
    pub(crate) fn keep_wal(&self) {
        if let Err(error) = keep_wal_on_close(&self.connection, true) {
            tracing::error!(%error, "cannot disable the checkpoint on close");
        }
    }

    fn configure_connection(&mut self) -> rusqlite::Result<()> {
        self.connection.set_prepared_statement_cache_capacity(MAX_STATEMENTS);
        let wal_pages = Arc::clone(&self.wal_pages);
        self.connection.wal_hook(Some(move |_: &mut rusqlite::hooks::Wal, pages: std::ffi::c_int| {
            wal_pages.store(pages.max(0) as u64, Relaxed);
            Ok(())
        }))
    }
}

/// Returns the statement for [`insert_batch`].
pub(crate) fn insert_batch_sql(stream: u32) -> String {
    format!("INSERT INTO batches_{stream} ({}) VALUES (?1, ?2, ?3, ?4, ?5, ?6)", checksum::COLUMNS)
}

/// Inserts one stream's batch, split into several SQL rows if it exceeds `max_bytes`.
pub(crate) fn insert_batch(
    connection: &Connection,
    sql: &str,
    batch: &UncommittedRowBatch,
    max_bytes: usize,
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(sql)?;
    for chunk in BatchChunks::new(batch, max_bytes) {
        let stamps = (chunk.runs.len() > 1).then(|| timestamps::format(&chunk.runs));
        let last_ts_us = chunk.runs.last().map_or(0, |run| run.ts_us);
        let sum = checksum::compute([chunk.first_offset, chunk.rows as i64, last_ts_us], stamps.as_deref(), chunk.body);
        let body = UncheckedUtf8SqlText(chunk.body);
        statement.execute(params![chunk.first_offset, chunk.rows, last_ts_us, stamps, body, sum])?;
    }
    Ok(())
}

/// The part of a batch that is stored in one SQL row.
struct BatchChunk<'a> {
    first_offset: i64,
    rows: u32,
    body: &'a [u8],
    runs: Vec<timestamps::TimestampRun>,
}

/// Iterator that splits a batch at row boundaries into chunks of at most `max_bytes`. A larger row forms its own chunk.
struct BatchChunks<'a> {
    batch: &'a UncommittedRowBatch,
    max_bytes: usize,
    next_row: usize,
    run: usize,
    /// When a row batch is split into chunks: how many rows of the current run of equal timestamps are already in
    /// earlier chunks.
    run_rows_used: u32,
}

impl<'a> BatchChunks<'a> {
    fn new(batch: &'a UncommittedRowBatch, max_bytes: usize) -> Self {
        Self { batch, max_bytes, next_row: 0, run: 0, run_rows_used: 0 }
    }

    fn runs(&mut self, mut rows: u32) -> Vec<timestamps::TimestampRun> {
        let mut runs = Vec::new();
        while rows > 0 {
            let Some(run) = self.batch.runs.get(self.run) else { break };
            let take = rows.min(run.rows - self.run_rows_used);
            runs.push(timestamps::TimestampRun { rows: take, ts_us: run.ts_us });
            rows -= take;
            self.run_rows_used += take;
            if self.run_rows_used == run.rows {
                self.run += 1;
                self.run_rows_used = 0;
            }
        }
        runs
    }
}

impl<'a> Iterator for BatchChunks<'a> {
    type Item = BatchChunk<'a>;

    fn next(&mut self) -> Option<BatchChunk<'a>> {
        let ends = &self.batch.rows.ends;
        let first = self.next_row;
        if first >= ends.len() {
            return None;
        }
        let start = if first == 0 { 0 } else { ends[first - 1] as usize };
        let fitting = ends[first..].partition_point(|end| *end as usize - start <= self.max_bytes);
        let rows = fitting.max(1);
        self.next_row = first + rows;
        let end = ends[self.next_row - 1] as usize;
        Some(BatchChunk {
            first_offset: self.batch.first.get() + first as i64,
            rows: rows as u32,
            body: &self.batch.rows.body[start..end],
            runs: self.runs(rows as u32),
        })
    }
}
