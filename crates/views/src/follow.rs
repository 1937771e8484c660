//! Processes the new rows of a view's sources.

use std::time::{Duration, Instant};

use streamcast_proto::{RowBatch, ViewKind};
use streamcast_query::{QueryError, ViewState, WindowBounds, WindowsSeen};
use streamcast_sys::throttle;

use crate::interruption::{Interruption, Narrowing, Result};
use crate::progress::{PerSource, saves_state};
use crate::reader::{Chunk, Reader};
use crate::runner::Runner;

/// Rows of each source in one batch.
const MAX_BATCH_ROWS: usize = 8192;

/// Results are committed once they have this size, and otherwise when the view has caught up.
const COMMIT_BYTES: usize = 1 << 20;

/// Time after which a backfill lets other views scan, and looks for erasures.
const PASS_DURATION: Duration = Duration::from_secs(2);

/// A segment ends after this time or this many rows. A large state extends both, which bounds the cost of saving it.
const SEGMENT_DURATION: Duration = Duration::from_secs(1);
const SEGMENT_ROWS: u64 = 1 << 20;
const SAVED_BYTES_PER_SECOND: usize = 16 << 10;

/// Bounds of the number of earlier segments, and the total size of their states within those bounds.
const MIN_SEGMENTS: usize = 3;
const MAX_SEGMENTS: usize = 48;
const SAVED_BYTES: usize = 16 << 20;

/// A batch of source rows, and the sum of the positions before it.
pub(crate) struct Batch {
    pub(crate) rows: Chunk,
    start: i64,
}

impl Batch {
    /// Moves `stamps` to the last rows of the batch.
    pub(crate) fn advance_stamps(&self, stamps: &mut PerSource<i64>) {
        for (stamp, rows) in stamps.iter_mut().zip(&self.rows) {
            *stamp = rows.as_ref().and_then(|rows| rows.stamps().last().copied()).unwrap_or(*stamp);
        }
    }
}

impl Runner<'_> {
    pub(crate) async fn next_batch(&mut self, reader: &mut Reader) -> Result<Option<Batch>> {
        throttle();
        tokio::task::consume_budget().await;
        let start = reader.positions.iter().sum();
        let narrowing = self.task.narrowing.filter(|it| (it.from..it.until).contains(&start));
        let rows = reader.next(narrowing.map_or(MAX_BATCH_ROWS, |it| it.max_rows)).await?;
        Ok(rows.map(|rows| Batch { rows, start }))
    }

    /// Passes a batch to the operators. The results that it adds go to `output`.
    pub(crate) fn push(
        &mut self,
        state: &mut ViewState,
        batch: &Batch,
        bounds: &WindowBounds,
        mut output: Option<&mut RowBatch>,
    ) -> Result<WindowsSeen> {
        let before = output.as_ref().map_or(0, |output| output.count());
        let pushed = state.push(&batch.rows, bounds, output.as_deref_mut()).and_then(|seen| {
            output.map_or(Ok(()), |output| self.check_row_sizes(output, before))?;
            self.account_for(state).map(|()| seen)
        });
        pushed.map_err(|error| self.blame(batch, error))
    }

    /// Names the row that caused `error`, or asks for another attempt with smaller batches.
    fn blame(&self, batch: &Batch, error: QueryError) -> Interruption {
        if !matches!(error, QueryError::Invalid(_) | QueryError::ResourceLimit(_)) {
            return error.into();
        }
        let sides = batch.rows.iter().zip(&self.definition.sources);
        let sides: Vec<_> = sides.filter_map(|(rows, source)| Some((rows.as_ref()?.offsets(), &source.name))).collect();
        if let [([offset], source)] = sides[..] {
            return Interruption::Failed(format!("the query fails at offset {offset} of {source:?}: {error}"));
        }
        let rows = sides.iter().map(|(offsets, _)| offsets.len()).max().unwrap_or(0);
        let last: i64 = sides.iter().filter_map(|(offsets, _)| offsets.last()).sum();
        // A side without rows in the batch adds less to the sum of the positions than `start` does.
        let until = if self.sources.len() == sides.len() { last } else { last.saturating_add(batch.start) } + 2;
        let next = Narrowing { from: batch.start, until, max_rows: (rows / 2).max(1) };
        Interruption::Narrow(match self.task.narrowing.filter(|before| before.until > batch.start) {
            Some(before) => Narrowing {
                from: before.from.min(next.from),
                until: before.until.max(until),
                max_rows: before.max_rows.min(next.max_rows),
            },
            None => next,
        })
    }

    /// Processes the rows that the sources have now, or some of them. Returns whether it reached their ends.
    pub(crate) async fn advance(&mut self, state: &mut ViewState) -> Result<bool> {
        let mut ends = self.progress.positions;
        self.sources.iter().zip(&mut ends).for_each(|(source, end)| *end = source.end().max(*end));
        if ends == self.progress.positions {
            return Ok(true);
        }
        for (side, source) in self.sources.iter().enumerate() {
            self.progress.expire(side, source.served.retention_floor.get());
        }
        if let [left, right] = &self.sources[..] {
            let aligned = self.task.context.service.align_timestamps(vec![left.journal_id, right.journal_id]).await?;
            ends.iter_mut().zip(aligned).for_each(|(end, aligned)| *end = aligned);
        }
        let mut reader = match self.read_tail(ends)? {
            Some(reader) => reader,
            None => {
                let snapshots = self.snapshots().await?;
                if self.is_stale() {
                    return Ok(false);
                }
                let positions = self.progress.positions;
                self.read_stored(snapshots, &[[0, 1].map(|side| positions[side]..ends[side].max(positions[side]))])
                    .await?
            }
        };
        let (started, mut output) = (Instant::now(), RowBatch::default());
        let is_caught_up = loop {
            let Some(batch) = self.next_batch(&mut reader).await? else {
                self.move_to(&reader);
                break true;
            };
            if let Some(index) = self.first_overtaken_segment(&batch) {
                self.flush(state, output).await?;
                self.progress.merge_from(index.min(self.progress.earlier.len()));
                self.progress.last.is_stale = true;
                reader.finish();
                self.move_to(&reader);
                return Ok(false);
            }
            let seen = self.push(state, &batch, &self.window_bounds()?, Some(&mut output))?;
            batch.advance_stamps(&mut self.progress.stamps);
            self.move_to(&reader);
            self.note_windows(state, seen, &mut output).map_err(|error| self.blame(&batch, error))?;
            // A failing row must find the results of all rows before it committed.
            let is_near_failure = self.task.narrowing.is_some_and(|it| batch.start < it.until);
            if is_near_failure {
                self.collect_changes(state, &mut output).map_err(|error| self.blame(&batch, error))?;
            }
            if is_near_failure || output.body.len() >= COMMIT_BYTES || self.is_segment_full() {
                self.flush(state, std::mem::take(&mut output)).await?;
                self.report();
            }
            if started.elapsed() > PASS_DURATION {
                break false;
            }
        };
        drop(reader);
        self.flush(state, output).await?;
        Ok(is_caught_up)
    }

    fn move_to(&mut self, reader: &Reader) {
        let progress = &mut self.progress;
        let holes = reader.holes_since(std::mem::replace(&mut progress.positions, reader.positions));
        progress.last.holes = [0, 1].map(|side| progress.last.holes[side] + holes[side]);
    }

    /// If a row of a join is stamped before one that the view has processed, returns the segment in which it belongs. That
    /// needs a clock that went back, or a load that took its stamps early.
    fn first_overtaken_segment(&self, batch: &Batch) -> Option<usize> {
        let [left, right] = &batch.rows[..] else { return None };
        let [left, right] = [left, right].map(|rows| rows.as_ref().map(|rows| rows.stamps()[0]));
        let shift = i64::from(self.plan.is_strict_join());
        let is_after = |stamps: PerSource<i64>| {
            left.is_none_or(|left| left - shift >= stamps[1]) && right.is_none_or(|right| right + shift > stamps[0])
        };
        let in_order = || self.progress.segments().take_while(|segment| is_after(segment.stamps)).count();
        (!is_after(self.progress.stamps)).then(|| in_order().saturating_sub(1))
    }

    /// Adds the changed rows of an aggregation without windows to `output`.
    fn collect_changes(&self, state: &mut ViewState, output: &mut RowBatch) -> Result<(), QueryError> {
        if self.definition.kind != ViewKind::Aggregates {
            return Ok(());
        }
        let changes = state.take_changes(false)?;
        if !self.progress.needs_refresh {
            self.check_row_sizes(&changes, 0)?;
            output.append(&changes, 0);
        }
        Ok(())
    }

    /// Commits `output`, which has the results up to the positions, and begins a segment if that is due. Positions that
    /// gave no results are stored with the next segment.
    pub(crate) async fn flush(&mut self, state: &mut ViewState, mut output: RowBatch) -> Result<()> {
        self.collect_changes(state, &mut output).map_err(|error| self.blame_uncommitted(error))?;
        let view_end = self.assign_output(&output);
        let ends_segment = self.is_segment_full() || self.segment_deadline().is_some_and(|it| it <= Instant::now());
        if ends_segment {
            let saved = match saves_state(self.definition.kind) {
                true => Some(self.put_state(&state.save()?).await?),
                false => None,
            };
            self.progress.begin_segment(saved, view_end);
            self.segment_began = Instant::now();
            self.progress.thin((SAVED_BYTES / self.saved_bytes().max(1)).clamp(MIN_SEGMENTS, MAX_SEGMENTS));
        }
        if ends_segment || output.count() > 0 {
            self.append(output).await?;
        }
        Ok(())
    }

    /// Like [`Self::blame`], for an error that any row since the last commit may have caused.
    pub(crate) fn blame_uncommitted(&self, error: QueryError) -> Interruption {
        let from = self.committed.as_ref().map_or(0, |committed| committed.positions.iter().sum());
        let until: i64 = self.progress.positions.iter().sum();
        match error {
            QueryError::Invalid(_) if from < until && self.task.narrowing.is_none_or(|it| it.until < until) => {
                Interruption::Narrow(Narrowing { from, until, max_rows: MAX_BATCH_ROWS })
            }
            error => error.into(),
        }
    }

    fn saved_bytes(&self) -> usize {
        self.progress.last.state.map_or(0, |state| state.bytes)
    }

    fn is_segment_full(&self) -> bool {
        self.progress.last_rows() >= SEGMENT_ROWS.max(self.saved_bytes() as u64)
    }

    /// When the last segment ends, if it has rows.
    pub(crate) fn segment_deadline(&self) -> Option<Instant> {
        let duration = SEGMENT_DURATION.max(Duration::from_secs((self.saved_bytes() / SAVED_BYTES_PER_SECOND) as u64));
        (self.progress.last_rows() > 0).then(|| self.segment_began + duration)
    }
}
