//! Transaction planning: evaluates frames in queue order and merges their rows into one batch per stream.
//!
//! Planning does no I/O except for loading uncached marks. A plan advances offsets and marks tentatively; it is then
//! settled with a [`CommitProof`] or abandoned.

pub(crate) mod insert;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use rusqlite::Connection;
use streamcast_proto::{
    AssignedOffset, CommitProof, DedupDecision, JournalStreamMetadata, MarkAdvance, OffsetAllocator,
    PublisherMarkCache, PublisherSequenceMark, RowBatch, SequenceNumber,
};
use streamcast_sys::SharedStreamState;

use super::job::{AppendOutcome, AppendRequest, SharedPublisherId};
use super::store::{CommitFailure, insert_batch_sql};
use super::validation::{FrameRefusal, StoredValidator};
use crate::error::JournalError;
use crate::storage::high_watermark::StreamUuidHash;
use crate::storage::holes::TrailingOffsetHoleCache;
use crate::storage::mark_history::UncommittedMarkHistory;
use crate::storage::receipts::PendingIdempotencyReceipts;
use crate::storage::timestamps::{TimestampRun, push_run};
use crate::storage::views::{ViewCommit, ViewProgressChange};
use crate::unique::UniqueKeyFilter;
use crate::unique::table::KeyRun;

/// A warning is logged if a stream's last timestamp is this far ahead of the wall clock.
const CLOCK_SKEW_WARN_US: i64 = 300_000_000;

/// The connection that currently holds a publisher id.
#[derive(Clone, Default)]
pub(crate) struct PublisherIdHolder {
    pub token: u64,
    /// Time at which the connection's request for the publisher id was read; `None` if the peer had already
    /// disconnected.
    pub claimed_at: Option<Instant>,
    pub run: u64,
    /// Name of the connection's principal; `None` without a policy.
    pub principal: Option<Arc<str>>,
}

/// The writer's in-memory state of one attached stream.
pub(crate) struct WriterStreamState {
    pub id: u32,
    pub tag: StreamUuidHash,
    pub name: String,
    pub group_commit: bool,
    /// Whether the stream is stopping. Its frames then use group commit and are never deferred.
    pub is_draining: bool,
    pub end: OffsetAllocator,
    /// Timestamp of the last durable row, and the lower bound for later timestamps.
    pub last_ts_us: i64,
    /// Exclusive lower bound for later timestamps. It is at least that of the last insert or erasure, which no other
    /// row may share because batch ids derive from timestamps.
    pub exclusive_ts_us: i64,
    /// Whether the warning about timestamps ahead of the clock was already logged.
    pub warned_clock_skew: bool,
    pub marks: PublisherMarkCache,
    pub trailing_holes: TrailingOffsetHoleCache,
    pub claims: HashMap<SharedPublisherId, PublisherIdHolder>,
    pub shared: Option<Arc<SharedStreamState>>,
    pub insert_sql: String,
    /// The validator that all rows must have passed.
    pub validator: StoredValidator,
    /// Version of the validator under which the stream's deferred frames were admitted.
    pub admitted_version: u64,
    /// Whether the broker is shutting down and has started its final publish to the Iceberg table.
    pub is_closed: bool,
    /// The stream's record if it has a unique key, until its first append reads the stored keys.
    pub unread_keys: Option<Box<JournalStreamMetadata>>,
    pub unique: Option<Box<UniqueKeyFilter>>,
    /// Whether the warning about keys that expire early was already logged.
    pub warned_overflow: bool,
    pub is_view: bool,
}

impl WriterStreamState {
    pub(crate) fn new(
        record: &JournalStreamMetadata,
        last_ts_us: Option<i64>,
        group_commit: bool,
        shared: Option<Arc<SharedStreamState>>,
    ) -> Self {
        if let Some(shared) = &shared {
            shared.end_offset.store(record.end_offset, Relaxed);
        }
        Self {
            id: record.id,
            tag: StreamUuidHash::of(record),
            name: record.name.clone(),
            group_commit,
            is_draining: false,
            end: OffsetAllocator::new(record.end_offset),
            last_ts_us: last_ts_us.unwrap_or(i64::MIN),
            exclusive_ts_us: last_ts_us.unwrap_or(i64::MIN),
            warned_clock_skew: false,
            marks: PublisherMarkCache::default(),
            trailing_holes: TrailingOffsetHoleCache::default(),
            claims: HashMap::new(),
            shared,
            insert_sql: insert_batch_sql(record.id),
            validator: StoredValidator::default(),
            admitted_version: 0,
            is_closed: false,
            unread_keys: record.unique.is_some().then(|| Box::new(record.clone())),
            unique: None,
            warned_overflow: false,
            is_view: record.view.is_some(),
        }
    }

    /// Reads the stream's unique keys, unless it has none or they were read before.
    pub(crate) fn read_unique_keys(
        &mut self,
        connection: &Connection,
        path: &Path,
        max_keys: usize,
    ) -> Result<(), JournalError> {
        if let Some(record) = &self.unread_keys {
            self.unique = UniqueKeyFilter::read(connection, path, record, i64::MAX, max_keys)?.map(Box::new);
            self.unread_keys = None;
        }
        Ok(())
    }

    /// Removes the duplicates from `rows`, which start at `first_offset`. Returns the keys of the remaining rows, and
    /// the indexes of the removed ones.
    fn drop_duplicates(&mut self, rows: &mut RowBatch, first_offset: i64, ts_us: i64) -> (KeyRun, Vec<u32>) {
        let mut run = KeyRun { first_offset, ts_us, ..KeyRun::default() };
        let mut dropped = Vec::new();
        let Some(unique) = &mut self.unique else { return (run, dropped) };
        unique.expire(ts_us);
        run.keys.reserve(rows.count());
        for (index, row) in (0..).zip(rows.iter()) {
            match unique.admit(row, first_offset.saturating_add(run.keys.len() as i64), ts_us) {
                Some(key) => run.keys.push(key),
                None => dropped.push(index),
            }
        }
        run.floor = unique.floor();
        if unique.has_overflowed() && !self.warned_overflow {
            self.warned_overflow = true;
            tracing::warn!(
                stream = self.name,
                "the unique window has more than `max_unique_keys`; the oldest expire early"
            );
        }
        if !dropped.is_empty() {
            let mut kept = RowBatch::default();
            let is_kept = |(index, _): &(u32, &[u8])| dropped.binary_search(index).is_err();
            (0..).zip(rows.iter()).filter(is_kept).for_each(|(_, row)| kept.push(row));
            *rows = kept;
            self.shared
                .iter()
                .for_each(|it| _ = it.metrics.dropped_rows_total.fetch_add(dropped.len() as u64, Relaxed));
        }
        (run, dropped)
    }

    /// Checks that only a view appends to its stream. `end` is the stream's end offset.
    pub(crate) fn view_refusal(&self, commit: Option<&ViewCommit>, end: i64) -> Option<&'static str> {
        match commit {
            None => self.is_view.then_some("the stream is a view"),
            Some(_) if !self.is_view => Some("the stream is not a view"),
            Some(commit) => (commit.expected_end != end).then_some("the view has other rows than it expected"),
        }
    }

    pub(crate) fn is_refused_for_space(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.status.get().is_refused_for_space)
    }

    /// Fencing check: returns `None` if the connection that sent `append` no longer holds its publisher id. Otherwise
    /// returns the holder, or the default if it is not an exactly-once publisher.
    pub(crate) fn check_claim(&self, append: &AppendRequest) -> Option<PublisherIdHolder> {
        let Some(publisher) = &append.claim else { return Some(PublisherIdHolder::default()) };
        self.claims.get(publisher).filter(|holder| holder.token == append.token).cloned()
    }

    /// Releases a publisher id if connection `token` holds it.
    pub(crate) fn release(&mut self, publisher: &SharedPublisherId, token: u64) {
        if self.claims.get(publisher).is_some_and(|holder| holder.token == token) {
            self.claims.remove(publisher);
        }
    }

    /// Whether a publish frame validated under `generation` is still valid, meaning that its stream has not been
    /// restarted since. Frames can stay queued across a restart, after which the stream may have another schema or be
    /// retired.
    pub(crate) fn is_generation(&self, generation: u64) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.generation == generation)
    }

    /// Whether the stream is stopping or fenced, so that an insert or erasure would not reach its Iceberg table.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_closed || self.is_fenced() || self.shared.as_ref().is_some_and(|shared| shared.status.get().is_stopping)
    }

    /// Whether another data root may own the stream, so that no offset may be assigned here.
    fn is_fenced(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| shared.status.get().is_fenced)
    }
}

/// Error text for a request that reaches the writer after its stream was stopped.
pub(crate) const STREAM_STOPPED_MESSAGE: &str = "the stream went out of service before the commit";

/// The rows that one transaction appends to one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UncommittedRowBatch {
    /// Index into the writer's list of streams.
    pub stream: usize,
    pub first: AssignedOffset,
    pub rows: RowBatch,
    pub runs: Vec<TimestampRun>,
    /// The unique keys of the rows; empty if the stream has none.
    pub keys: KeyRun,
}

/// The result of [`TransactionPlan::append_rows`].
pub(crate) struct AppendedRows {
    /// Offset of the first row; `None` if no row remained.
    pub first: Option<AssignedOffset>,
    pub count: u32,
    pub ts_us: i64,
    /// Ascending indexes of the rows that the stream's unique key dropped.
    pub dropped: Vec<u32>,
}

impl UncommittedRowBatch {
    pub(crate) fn count(&self) -> u32 {
        self.rows.ends.len() as u32
    }

    /// Timestamp of the batch's last row, in microseconds.
    pub(crate) fn last_ts_us(&self) -> i64 {
        self.runs.last().map_or(0, |run| run.ts_us)
    }
}

/// The outcome that an append will have if its transaction commits.
pub(crate) enum PendingAppendOutcome {
    Appended {
        prior: Vec<Option<i64>>,
        first: Option<AssignedOffset>,
        count: u32,
        dropped: Vec<u32>,
    },
    Gap {
        expected: u64,
        got: SequenceNumber,
    },
    Refused {
        refusals: Vec<(usize, FrameRefusal)>,
        first: Option<AssignedOffset>,
        dropped: Vec<u32>,
    },
    Fenced,
    Failed(String),
    Inserted {
        first: HttpInsertFirstOffset,
        count: u32,
        ts_us: i64,
        duplicate: bool,
        dropped: Vec<u32>,
    },
    /// The HTTP insert is rejected because an insert with a different body already used its idempotency key. `by` is
    /// the first offset of that earlier insert.
    KeyReused {
        by: HttpInsertFirstOffset,
    },
    ReceiptsFull,
    StaleValidator,
}

/// First offset of an insert, and whether that insert is already committed.
#[derive(Clone, Copy)]
pub(crate) enum HttpInsertFirstOffset {
    /// First offset of an HTTP insert that is part of the transaction being planned, and so is not durable yet.
    Uncommitted(AssignedOffset),
    /// First offset of an HTTP insert that an earlier transaction committed.
    Committed(i64),
    /// The stream's end offset at an uncommitted insert whose rows were all dropped.
    NoRows(i64),
}

impl HttpInsertFirstOffset {
    pub(crate) fn get(self) -> i64 {
        match self {
            Self::Uncommitted(first) => first.get(),
            Self::Committed(first) | Self::NoRows(first) => first,
        }
    }
}

/// Result of executing a planned transaction.
enum TransactionResult<'a> {
    Committed(&'a CommitProof),
    /// No SQLite transaction was run, because all append requests were duplicates or were rejected.
    Empty,
    Failed(&'a CommitFailure),
}

impl PendingAppendOutcome {
    fn resolve(self, end: &TransactionResult<'_>) -> AppendOutcome {
        let failed = |detail: &str| AppendOutcome::CommitFailed(detail.to_owned());
        // A transaction that has assigned offsets is never empty.
        let durable = |first: Option<AssignedOffset>| match (first, end) {
            (Some(first), TransactionResult::Committed(proof)) => first.into_durable(proof).get(),
            _ => 0,
        };
        match (self, end) {
            (_, TransactionResult::Failed(CommitFailure::Unavailable)) => AppendOutcome::Unavailable,
            (Self::Fenced, _) => AppendOutcome::Fenced,
            (Self::Failed(detail), _) => AppendOutcome::CommitFailed(detail),
            (Self::ReceiptsFull, _) => AppendOutcome::ReceiptsFull,
            (Self::StaleValidator, _) => AppendOutcome::StaleValidator,
            (
                Self::Inserted { first: HttpInsertFirstOffset::Committed(first), count, ts_us, duplicate, dropped },
                _,
            ) => AppendOutcome::Inserted { first, count, ts_us, duplicate, dropped },
            (Self::KeyReused { by: HttpInsertFirstOffset::Committed(_) }, _) => AppendOutcome::KeyReused,
            // If the transaction failed, report that failure for every remaining append. Even a rejection may have
            // depended on uncommitted data, such as an idempotency key used by an insert that was rolled back.
            (_, TransactionResult::Failed(CommitFailure::NotStored(detail))) => failed(detail),
            (Self::KeyReused { .. }, _) => AppendOutcome::KeyReused,
            (Self::Gap { expected, got }, _) => AppendOutcome::Gap { expected, got },
            (Self::Refused { refusals, first, dropped }, _) => {
                AppendOutcome::Refused { refusals, first: durable(first), dropped }
            }
            (Self::Appended { prior, first, count, dropped }, _) => {
                AppendOutcome::Ok { prior, first: durable(first), count, dropped }
            }
            (
                Self::Inserted { first: HttpInsertFirstOffset::Uncommitted(first), count, ts_us, duplicate, dropped },
                _,
            ) => AppendOutcome::Inserted { first: durable(Some(first)), count, ts_us, duplicate, dropped },
            (Self::Inserted { first: HttpInsertFirstOffset::NoRows(first), count, ts_us, duplicate, dropped }, _) => {
                AppendOutcome::Inserted { first, count, ts_us, duplicate, dropped }
            }
        }
    }
}

/// The batches, marks and receipts that one transaction will write, and the pending outcome of each append.
#[derive(Default)]
pub(crate) struct TransactionPlan {
    pub batches: Vec<UncommittedRowBatch>,
    pending_outcomes: Vec<(u64, u32, PendingAppendOutcome)>,
    /// Receipts to write in this transaction.
    pub receipts: PendingIdempotencyReceipts,
    /// Changes of the progress of views, each with the view's journal id.
    pub view_changes: Vec<(u32, ViewProgressChange)>,
    /// Maps an index in the writer's list of streams to that stream's position in `batches`.
    batch_by_stream: HashMap<usize, usize>,
    /// The exactly-once appends of this transaction, by index into the writer's list of streams.
    streams_with_marks: BTreeMap<usize, UncommittedMarkHistory>,
    /// The principals that append under each publisher id, by index into the writer's list of streams.
    principals: HashMap<usize, HashMap<SharedPublisherId, Arc<str>>>,
    /// Number of additional publish frames that were merged into this transaction's append requests. Added to the
    /// number of requests to count the frames committed.
    merged_frames: usize,
}

impl TransactionPlan {
    /// Whether the transaction would write nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.has_only_rows()
    }

    /// Whether the transaction would write nothing but batches.
    pub(crate) fn has_only_rows(&self) -> bool {
        self.streams_with_marks.is_empty() && self.receipts.is_empty() && self.view_changes.is_empty()
    }

    /// Whether any append awaits an outcome.
    pub(crate) fn has_outcomes(&self) -> bool {
        !self.pending_outcomes.is_empty()
    }

    /// Number of frames and inserts that contribute rows to the transaction.
    pub(crate) fn stored_frames(&self) -> usize {
        let is_stored = |pending: &PendingAppendOutcome| {
            matches!(
                pending,
                PendingAppendOutcome::Appended { first: Some(_), .. }
                    | PendingAppendOutcome::Refused { first: Some(_), .. }
                    | PendingAppendOutcome::Inserted {
                        first: HttpInsertFirstOffset::Uncommitted(_),
                        duplicate: false,
                        ..
                    }
            )
        };
        self.pending_outcomes.iter().filter(|(_, _, pending)| is_stored(pending)).count() + self.merged_frames
    }

    /// Returns the streams whose publisher marks (last committed sequence numbers) the transaction must write, as
    /// indexes into the writer's list of streams, each with the appends that advance them.
    pub(crate) fn streams_with_marks(&self) -> &BTreeMap<usize, UncommittedMarkHistory> {
        &self.streams_with_marks
    }

    /// Returns the principal whose rows this transaction appends under a publisher id.
    pub(crate) fn principal(&self, stream: usize, publisher: &str) -> Option<&str> {
        self.principals.get(&stream)?.get(publisher).map(|principal| &**principal)
    }

    /// Adds the rows of `append` to the transaction, except duplicates. The caller has already done the fencing check.
    /// `load` reads the publisher's mark (last committed sequence number) if it is not cached.
    pub(crate) fn add<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut WriterStreamState,
        append: AppendRequest,
        holder: PublisherIdHolder,
        load: impl FnOnce(&str) -> Result<PublisherSequenceMark, E>,
    ) {
        let (token, frames) = (append.token, append.frames.count());
        let writer = holder.principal.and_then(|principal| Some((append.claim.clone()?, principal)));
        let run = append.frames.digest.unwrap_or(holder.run);
        let pending = self.evaluate(stream, state, append, run, load);
        if let (Some((publisher, principal)), PendingAppendOutcome::Appended { count, dropped, .. }) =
            (writer, &pending)
            && (*count > 0 || !dropped.is_empty())
        {
            self.principals.entry(stream).or_default().entry(publisher).or_insert(principal);
        }
        self.merged_frames += match &pending {
            PendingAppendOutcome::Appended { first: Some(_), .. } => frames - 1,
            PendingAppendOutcome::Refused { first: Some(_), refusals, .. } => frames - refusals.len() - 1,
            _ => 0,
        };
        self.pending_outcomes.push((token, state.id, pending));
    }

    /// Records the outcome for a frame whose connection no longer holds its publisher id.
    pub(crate) fn reject_fenced(&mut self, token: u64, stream: u32) {
        self.pending_outcomes.push((token, stream, PendingAppendOutcome::Fenced));
    }

    /// Records the pending outcome of an append.
    pub(crate) fn push_outcome(&mut self, token: u64, stream: u32, pending: PendingAppendOutcome) {
        self.pending_outcomes.push((token, stream, pending));
    }

    /// Fails an append with the message `detail`, without adding its rows.
    pub(crate) fn reject(&mut self, token: u64, stream: u32, detail: String) {
        self.pending_outcomes.push((token, stream, PendingAppendOutcome::Failed(detail)));
    }

    fn evaluate<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut WriterStreamState,
        append: AppendRequest,
        run: u64,
        load: impl FnOnce(&str) -> Result<PublisherSequenceMark, E>,
    ) -> PendingAppendOutcome {
        if let Some(refusal) = state.view_refusal(None, 0) {
            return PendingAppendOutcome::Failed(refusal.to_owned());
        }
        let (rows, mut frames) = (append.rows.ends.len() as u32, append.frames);
        if state.validator.source.is_none() {
            frames.refusals.clear();
        } else if frames.validator_version != state.validator.version {
            return PendingAppendOutcome::Failed("the stream's validator could not be run".to_owned());
        }
        let (Some(publisher), Some(first_seq)) = (append.claim, append.first_seq) else {
            let accepted = if frames.refusals.is_empty() { append.rows } else { frames.accepted_rows(&append.rows) };
            return match self.append_rows(stream, state, accepted, 0, append.ts_us) {
                Ok(AppendedRows { first, count, dropped, .. }) if frames.refusals.is_empty() => {
                    PendingAppendOutcome::Appended { prior: Vec::new(), first, count, dropped }
                }
                Ok(AppendedRows { first, dropped, .. }) => {
                    PendingAppendOutcome::Refused { refusals: frames.refusals, first, dropped }
                }
                Err(detail) => PendingAppendOutcome::Failed(detail),
            };
        };
        if state.marks.committed(&publisher).is_none() {
            match load(&publisher) {
                Ok(mark) => state.marks.insert(Arc::clone(&publisher), mark),
                Err(error) => {
                    return PendingAppendOutcome::Failed(format!("cannot read the mark of {publisher:?}: {error}"));
                }
            }
        }
        let mut prior = match state.marks.deduplicate(&publisher, &first_seq, rows) {
            Some(DedupDecision::Accept { prior }) => prior,
            Some(DedupDecision::Gap { expected }) => return PendingAppendOutcome::Gap { expected, got: first_seq },
            None => return PendingAppendOutcome::Failed(format!("the mark of {publisher:?} is not in memory")),
        };
        if state.unique.is_some() {
            // A resent row may have been dropped, and then has no offset.
            prior.fill(None);
        }
        if prior.len() as u32 == rows {
            return PendingAppendOutcome::Appended { prior, first: None, count: 0, dropped: Vec::new() };
        }
        // Duplicates are exempt from the validator. If a stored row were reported as rejected, its publisher would give
        // the sequence number to the next row, which would then be dropped as a duplicate.
        frames.refusals.retain(|(_, it)| !matches!(it, FrameRefusal::InvalidRow { index, .. } if *index < prior.len()));
        if !frames.refusals.is_empty() {
            return PendingAppendOutcome::Refused { refusals: frames.refusals, first: None, dropped: Vec::new() };
        }
        let next_offset = self.end_offset(stream, state);
        match self.append_rows(stream, state, append.rows, prior.len(), append.ts_us) {
            Ok(AppendedRows { first, count, dropped, .. }) => {
                let before = state.marks.committed(&publisher).unwrap_or_default();
                let history = self.streams_with_marks.entry(stream).or_default();
                for span in MarkAdvance::spans(next_offset, count, &dropped) {
                    state.marks.advance(&publisher, run, span);
                    history.push(Arc::clone(&publisher), before, run, span);
                }
                PendingAppendOutcome::Appended { prior, first, count, dropped }
            }
            Err(detail) => PendingAppendOutcome::Failed(detail),
        }
    }

    /// The stream's end offset, including the rows of this transaction.
    fn end_offset(&self, stream: usize, state: &WriterStreamState) -> i64 {
        let batch = self.batch_by_stream.get(&stream).map(|slot| &self.batches[*slot]);
        batch.map_or(state.end.durable(), |batch| batch.first.get() + i64::from(batch.count()))
    }

    /// Timestamp of the stream's last row, including the rows of this transaction.
    fn last_ts_us(&self, stream: usize, state: &WriterStreamState) -> i64 {
        self.batch_by_stream.get(&stream).map_or(state.last_ts_us, |slot| self.batches[*slot].last_ts_us())
    }

    /// Appends `rows`, except the first `skip`, to the stream's batch. Duplicates of its unique key are dropped.
    pub(crate) fn append_rows(
        &mut self,
        stream: usize,
        state: &mut WriterStreamState,
        mut rows: RowBatch,
        skip: usize,
        ts_us: i64,
    ) -> Result<AppendedRows, String> {
        if rows.count() == skip {
            return Ok(AppendedRows { first: None, count: 0, ts_us, dropped: Vec::new() });
        }
        if state.is_fenced() {
            return Err(format!("this broker does not own stream {:?}", state.name));
        }
        if state.is_refused_for_space() {
            return Err(format!(
                "the broker's disk is low on space, so stream {:?} accepts no rows for now",
                state.name
            ));
        }
        let floor = self.last_ts_us(stream, state);
        if floor.saturating_sub(ts_us) > CLOCK_SKEW_WARN_US && !std::mem::replace(&mut state.warned_clock_skew, true) {
            let ahead_s = floor.saturating_sub(ts_us) / 1_000_000;
            tracing::warn!(
                stream = state.name,
                ahead_s,
                "the stream's last timestamp is ahead of the clock; new rows reuse it \
                 until the clock catches up"
            );
        }
        let ts_us = ts_us.max(floor).max(state.exclusive_ts_us.saturating_add(1));
        if skip > 0 {
            let mut rest = RowBatch::default();
            rest.append(&rows, skip);
            rows = rest;
        }
        let (mut keys, dropped) = state.drop_duplicates(&mut rows, self.end_offset(stream, state), ts_us);
        let count = rows.count() as u32;
        if count == 0 {
            return Ok(AppendedRows { first: None, count, ts_us, dropped });
        }
        let Some(first) = state.end.assign(count) else {
            state.unique.iter_mut().for_each(|unique| unique.roll_back(&keys));
            return Err(format!("stream {:?} has no offsets left", state.name));
        };
        match self.batch_by_stream.get(&stream) {
            Some(slot) => {
                let batch = &mut self.batches[*slot];
                batch.rows.append(&rows, 0);
                push_run(&mut batch.runs, count, ts_us);
                batch.keys.keys.append(&mut keys.keys);
                batch.keys.ts_us = ts_us;
            }
            None => {
                self.batch_by_stream.insert(stream, self.batches.len());
                let runs = vec![TimestampRun { rows: count, ts_us }];
                self.batches.push(UncommittedRowBatch { stream, first, rows, runs, keys });
            }
        }
        Ok(AppendedRows { first: Some(first), count, ts_us, dropped })
    }

    /// After a successful commit, marks the streams' new end offsets and publisher sequence numbers as durable. Returns
    /// the committed row batches and the outcome of each append.
    pub(crate) fn settle(
        self,
        streams: &mut [WriterStreamState],
        proof: &CommitProof,
    ) -> (Vec<UncommittedRowBatch>, Vec<(u64, u32, AppendOutcome)>) {
        for batch in &self.batches {
            let state = &mut streams[batch.stream];
            state.end.commit(proof);
            state.last_ts_us = batch.last_ts_us();
        }
        for stream in self.streams_with_marks.keys() {
            streams[*stream].marks.commit(proof);
        }
        let outcomes = outcomes(self.pending_outcomes, &TransactionResult::Committed(proof));
        (self.batches, outcomes)
    }

    /// Returns the append outcomes (duplicates, sequence gaps and rejections) of a planned transaction that has nothing
    /// to write.
    pub(crate) fn into_outcomes(self) -> Vec<(u64, u32, AppendOutcome)> {
        debug_assert!(self.is_empty(), "a plan with rows must be committed or abandoned");
        outcomes(self.pending_outcomes, &TransactionResult::Empty)
    }

    /// Rolls back the streams' uncommitted end offsets and publisher marks after a failed commit, and returns the
    /// outcome of each append.
    pub(crate) fn abandon(
        self,
        streams: &mut [WriterStreamState],
        failure: &CommitFailure,
    ) -> Vec<(u64, u32, AppendOutcome)> {
        for batch in &self.batches {
            let state = &mut streams[batch.stream];
            state.end.rollback();
            state.unique.iter_mut().for_each(|unique| unique.roll_back(&batch.keys));
        }
        for stream in self.streams_with_marks.keys() {
            streams[*stream].marks.rollback();
        }
        outcomes(self.pending_outcomes, &TransactionResult::Failed(failure))
    }
}

fn outcomes(
    pending_outcomes: Vec<(u64, u32, PendingAppendOutcome)>,
    end: &TransactionResult<'_>,
) -> Vec<(u64, u32, AppendOutcome)> {
    pending_outcomes.into_iter().map(|(token, stream, pending)| (token, stream, pending.resolve(end))).collect()
}
