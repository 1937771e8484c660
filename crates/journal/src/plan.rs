//! What one transaction is to write: frames judged in queue order, joined to one batch per stream.
//!
//! Pure but for reading marks that are not in memory. A plan moves offsets and marks tentatively; it is then
//! settled with the proof of its commit or abandoned.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Instant;

use streamcast_proto::stream::marks::{Mark, Marks, Verdict};
use streamcast_proto::stream::offsets::{AssignedOffset, CommitProof, EndOffset};
use streamcast_proto::stream::record::StreamRecord;
use streamcast_proto::wire::batch::RowBatch;
use streamcast_proto::wire::publish::Seq;
use streamcast_sys::telemetry::StreamCounters;

use super::ends::Tag;
use super::holes::Tails;
use super::job::{Append, ClaimRef, Outcome};
use super::receipts::PendingReceipts;
use super::stamps::{Run, push_run};

/// Stamps that are so far ahead of the clock are worth a warning: it was wrong, or is.
const FAR_AHEAD_US: i64 = 300_000_000;

/// The connection that holds a publisher id.
pub(super) struct Holder {
    pub token: u64,
    /// When its claim was read, unless its peer had left by then.
    pub since: Option<Instant>,
    pub run: u64,
}

/// What the writer knows of one stream.
pub(super) struct StreamState {
    pub id: u32,
    pub tag: Tag,
    pub name: String,
    pub group_commit: bool,
    /// Whether it stops: its frames share their syncs, and none of its jobs waits aside, so none is overtaken.
    pub is_hurried: bool,
    pub end: EndOffset,
    /// The stamp of the last durable row; no later row gets a lower one.
    pub last_ts_us: i64,
    /// Whether the log was told that this is far ahead of the clock.
    pub told_ahead: bool,
    pub marks: Marks,
    pub tails: Tails,
    pub claims: HashMap<ClaimRef, Holder>,
    pub counters: Option<Arc<StreamCounters>>,
    pub insert_sql: String,
    /// Which validator inserts have to have passed (docs/batches.md); 0 before there was one.
    pub validator_version: u64,
    /// Whether the broker stops, and has begun to publish for the last time.
    pub is_closed: bool,
}

impl StreamState {
    pub(super) fn new(
        record: &StreamRecord,
        last_ts_us: Option<i64>,
        group_commit: bool,
        counters: Option<Arc<StreamCounters>>,
    ) -> Self {
        if let Some(counters) = &counters {
            counters.end_offset.store(record.end_offset, Relaxed);
        }
        Self {
            id: record.id,
            tag: Tag::of(record),
            name: record.name.clone(),
            group_commit,
            is_hurried: false,
            end: EndOffset::new(record.end_offset),
            last_ts_us: last_ts_us.unwrap_or(i64::MIN),
            told_ahead: false,
            marks: Marks::default(),
            tails: Tails::default(),
            claims: HashMap::new(),
            counters,
            insert_sql: format!(
                "INSERT INTO batches_{} ({}) VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
                record.id,
                super::checksum::COLUMNS
            ),
            validator_version: 0,
            is_closed: false,
        }
    }

    /// The run that `append` is of, if it comes from the connection that holds its publisher id now, or from a plain one.
    pub(super) fn admit(&self, append: &Append) -> Option<u64> {
        let Some(publisher) = &append.claim else { return Some(0) };
        self.claims.get(publisher).filter(|holder| holder.token == append.token).map(|holder| holder.run)
    }

    /// Takes a publisher id from a connection, if that holds it.
    pub(super) fn release(&mut self, publisher: &ClaimRef, token: u64) {
        if self.claims.get(publisher).is_some_and(|holder| holder.token == token) {
            self.claims.remove(publisher);
        }
    }

    /// Whether it has not been stopped since somebody found it in `service`. A stop waits for nobody for ever, and afterwards the
    /// stream may have other columns, or be retired.
    pub(super) fn is_in(&self, service: u64) -> bool {
        self.counters.as_ref().is_none_or(|counters| counters.service == service)
    }

    /// Whether an insert or an erasure would come too late for its table.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_closed || self.counters.as_ref().is_some_and(|counters| counters.is_leaving.load(SeqCst))
    }
}

/// What is said to whoever comes too late for that.
pub(super) const OUT_OF_SERVICE: &str = "the stream went out of service meanwhile";

/// The rows of one stream in one transaction.
pub(super) struct Batch {
    /// Index of the stream.
    pub stream: usize,
    pub first: AssignedOffset,
    pub rows: RowBatch,
    pub runs: Vec<Run>,
}

impl Batch {
    pub(super) fn count(&self) -> u32 {
        self.rows.ends.len() as u32
    }

    /// The stamp of the last row.
    pub(super) fn last_ts_us(&self) -> i64 {
        self.runs.last().map_or(0, |run| run.ts_us)
    }
}

/// What becomes of a frame if its transaction commits.
pub(super) enum Fate {
    Taken {
        prior: Vec<Option<i64>>,
        first: Option<AssignedOffset>,
        count: u32,
    },
    Gap {
        expected: u64,
        got: Seq,
    },
    Lost,
    Failed(String),
    Inserted {
        first: Place,
        count: u32,
        ts_us: i64,
        duplicate: bool,
    },
    /// Its idempotency key belongs to another insert, whose rows are there.
    KeyReused {
        by: Place,
    },
    ReceiptsFull,
    Stale,
}

/// Where the rows of an insert are.
#[derive(Clone, Copy)]
pub(super) enum Place {
    /// In the open transaction.
    Now(AssignedOffset),
    /// In the log, by an earlier one.
    Before(i64),
}

/// How the transaction that a frame was in ended.
enum End<'a> {
    Committed(&'a CommitProof),
    /// There was nothing to write.
    NotNeeded,
    Failed(&'a str),
}

impl Fate {
    fn outcome(self, end: &End<'_>) -> Outcome {
        let failed = |detail: &str| Outcome::CommitFailed(detail.to_owned());
        match (self, end) {
            (Self::Lost, _) => Outcome::Lost,
            (Self::Failed(detail), _) => Outcome::CommitFailed(detail),
            (Self::ReceiptsFull, _) => Outcome::ReceiptsFull,
            (Self::Stale, _) => Outcome::Stale,
            (Self::Inserted { first: Place::Before(first), count, ts_us, duplicate }, _) => {
                Outcome::Inserted { first, count, ts_us, duplicate }
            }
            (Self::KeyReused { by: Place::Before(_) }, _) => Outcome::KeyReused,
            // Whoever has the key now has it no longer when the transaction is void.
            (_, End::Failed(detail)) => failed(detail),
            (Self::KeyReused { .. }, _) => Outcome::KeyReused,
            (Self::Gap { expected, got }, _) => Outcome::Gap { expected, got },
            (Self::Taken { prior, first: Some(first), count }, End::Committed(proof)) => {
                Outcome::Ok { prior, first: first.settle(proof).get(), count }
            }
            (Self::Taken { prior, count, .. }, End::Committed(_)) => Outcome::Ok { prior, first: 0, count },
            (Self::Taken { prior, .. }, End::NotNeeded) => Outcome::Ok { prior, first: 0, count: 0 },
            (Self::Inserted { first: Place::Now(first), count, ts_us, duplicate }, End::Committed(proof)) => {
                Outcome::Inserted { first: first.settle(proof).get(), count, ts_us, duplicate }
            }
            (Self::Inserted { .. }, End::NotNeeded) => failed("rows were not written"),
        }
    }
}

/// One transaction in the making.
#[derive(Default)]
pub(super) struct Plan {
    pub batches: Vec<Batch>,
    fates: Vec<(u64, u32, Fate)>,
    /// Receipts that the transaction has to write.
    pub receipts: PendingReceipts,
    /// Which batch a stream has, by index of the stream.
    slots: HashMap<usize, usize>,
    /// Streams whose marks move.
    marking: Vec<usize>,
    /// Frames that are stored and have no fate of their own, because they came as one job with the frame before them.
    merged_frames: usize,
}

impl Plan {
    /// Whether the transaction would write nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// The frames and inserts of which it writes rows.
    pub(super) fn stored_frames(&self) -> usize {
        let is_stored = |fate: &Fate| {
            matches!(
                fate,
                Fate::Taken { first: Some(_), .. } | Fate::Inserted { first: Place::Now(_), duplicate: false, .. }
            )
        };
        self.fates.iter().filter(|(_, _, fate)| is_stored(fate)).count() + self.merged_frames
    }

    /// Streams whose marks the transaction has to write.
    pub(super) fn marking(&self) -> &[usize] {
        &self.marking
    }

    /// Judges `append`, whose claim holds, and takes its new rows in. `load` reads a mark that is not in memory.
    pub(super) fn add<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut StreamState,
        append: Append,
        run: u64,
        load: impl FnOnce(&str) -> Result<Mark, E>,
    ) {
        let (token, frames) = (append.token, append.frames as usize);
        let fate = self.judge(stream, state, append, run, load);
        if matches!(fate, Fate::Taken { first: Some(_), .. }) {
            self.merged_frames += frames.saturating_sub(1);
        }
        self.fates.push((token, state.id, fate));
    }

    /// Notes a frame whose connection had lost its claim when the frame came to its turn.
    pub(super) fn lose(&mut self, token: u64, stream: u32) {
        self.fates.push((token, stream, Fate::Lost));
    }

    /// Notes what becomes of a frame.
    pub(super) fn foresee(&mut self, token: u64, stream: u32, fate: Fate) {
        self.fates.push((token, stream, fate));
    }

    /// Answers a frame without taking it in.
    pub(super) fn refuse(&mut self, token: u64, stream: u32, detail: String) {
        self.fates.push((token, stream, Fate::Failed(detail)));
    }

    fn judge<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut StreamState,
        append: Append,
        run: u64,
        load: impl FnOnce(&str) -> Result<Mark, E>,
    ) -> Fate {
        let rows = append.rows.ends.len() as u32;
        let (Some(publisher), Some(first_seq)) = (append.claim, append.first_seq) else {
            let first = match self.take(stream, state, append.rows, 0, append.ts_us) {
                Ok(taken) => taken.map(|(first, _)| first),
                Err(detail) => return Fate::Failed(detail),
            };
            return Fate::Taken { prior: Vec::new(), first, count: rows };
        };
        if state.marks.settled(&publisher).is_none() {
            match load(&publisher) {
                Ok(mark) => state.marks.admit(Arc::clone(&publisher), mark),
                Err(error) => return Fate::Failed(format!("cannot read the mark of {publisher:?}: {error}")),
            }
        }
        let prior = match state.marks.judge(&publisher, &first_seq, rows) {
            Some(Verdict::Take { prior }) => prior,
            Some(Verdict::Gap { expected }) => return Fate::Gap { expected, got: first_seq },
            None => return Fate::Failed(format!("the mark of {publisher:?} is not in memory")),
        };
        let count = rows - prior.len() as u32;
        if count == 0 {
            return Fate::Taken { prior, first: None, count };
        }
        match self.take(stream, state, append.rows, prior.len(), append.ts_us) {
            Ok(taken) => {
                let first = taken.map(|(first, _)| first);
                if let Some(first) = first {
                    state.marks.advance(&publisher, run, count, first);
                    if !self.marking.contains(&stream) {
                        self.marking.push(stream);
                    }
                }
                Fate::Taken { prior, first, count }
            }
            Err(detail) => Fate::Failed(detail),
        }
    }

    /// Takes the rows after the first `skip` into the stream's batch and gives them offsets and a stamp.
    pub(super) fn take(
        &mut self,
        stream: usize,
        state: &mut StreamState,
        mut rows: RowBatch,
        skip: usize,
        ts_us: i64,
    ) -> Result<Option<(AssignedOffset, i64)>, String> {
        let count = (rows.ends.len() - skip) as u32;
        if count == 0 {
            return Ok(None);
        }
        let first = state.end.assign(count).ok_or_else(|| format!("stream {:?} has no offsets left", state.name))?;
        let slot = self.slots.get(&stream).copied();
        let floor = slot.map_or(state.last_ts_us, |slot| self.batches[slot].last_ts_us());
        if floor.saturating_sub(ts_us) > FAR_AHEAD_US && !std::mem::replace(&mut state.told_ahead, true) {
            let ahead_s = floor.saturating_sub(ts_us) / 1_000_000;
            tracing::warn!(
                stream = state.name,
                ahead_s,
                "the last stamp is ahead of the clock; rows get that one until then"
            );
        }
        let ts_us = ts_us.max(floor);
        match slot {
            Some(slot) => {
                let batch = &mut self.batches[slot];
                batch.rows.append(&rows, skip);
                push_run(&mut batch.runs, count, ts_us);
            }
            None => {
                if skip > 0 {
                    let mut rest = RowBatch::default();
                    rest.append(&rows, skip);
                    rows = rest;
                }
                self.slots.insert(stream, self.batches.len());
                self.batches.push(Batch { stream, first, rows, runs: vec![Run { rows: count, ts_us }] });
            }
        }
        Ok(Some((first, ts_us)))
    }

    /// The transaction is on disk: moves every stream it wrote to, and gives the batches and the answers.
    pub(super) fn settle(
        self,
        streams: &mut [StreamState],
        proof: &CommitProof,
    ) -> (Vec<Batch>, Vec<(u64, u32, Outcome)>) {
        for batch in &self.batches {
            let state = &mut streams[batch.stream];
            state.end.settle(proof);
            state.last_ts_us = batch.last_ts_us();
        }
        for stream in &self.marking {
            streams[*stream].marks.settle(proof);
        }
        let outcomes = outcomes(self.fates, &End::Committed(proof));
        (self.batches, outcomes)
    }

    /// Answers frames of which nothing has to be written: duplicates, gaps and refusals.
    pub(super) fn without_writing(self) -> Vec<(u64, u32, Outcome)> {
        debug_assert!(self.is_empty(), "rows are answered by their commit");
        outcomes(self.fates, &End::NotNeeded)
    }

    /// The transaction failed: nothing moved, and every frame in it is told so.
    pub(super) fn abandon(self, streams: &mut [StreamState], detail: &str) -> Vec<(u64, u32, Outcome)> {
        for batch in &self.batches {
            streams[batch.stream].end.abandon();
        }
        for stream in &self.marking {
            streams[*stream].marks.abandon();
        }
        outcomes(self.fates, &End::Failed(detail))
    }
}

fn outcomes(fates: Vec<(u64, u32, Fate)>, end: &End<'_>) -> Vec<(u64, u32, Outcome)> {
    fates.into_iter().map(|(token, stream, fate)| (token, stream, fate.outcome(end))).collect()
}
