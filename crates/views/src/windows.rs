//! Closes the windows of a view, and revises the closed ones.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _};
use streamcast_proto::{RowBatch, ViewKind};
use streamcast_query::{QueryError, ViewState, WindowBounds, WindowsSeen};
use streamcast_streams::rfc3339_millis;
use streamcast_sys::now_us;

use crate::difference::Comparison;
use crate::holes::{Holes, restrict};
use crate::interruption::{Interruption, Result};
use crate::progress::{SEGMENT_RANGES, VIEW_RANGES};
use crate::runner::Runner;
use crate::window_set::WindowSet;

/// An event time further ahead of the clock closes no windows, so that one wrong row cannot make all others late.
const MAX_CLOCK_LEAD_US: i64 = 60_000_000;

/// A view counts as quiet once its open windows have had no row for its lateness, but not before this time.
const MIN_QUIET: Duration = Duration::from_millis(100);

/// The longest window whose end is searched for at once.
const MAX_WINDOW_US: i64 = 32 * 86_400_000_000;

/// Least time between two revisions. Each may erase rows, which makes the table rewrite a file.
const REVISION_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a view that is behind its source defers revisions.
const MAX_REVISION_DELAY: Duration = Duration::from_secs(60);

/// Least time between two updates of the forming rows.
const FORMING_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after an update of the forming rows is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 4;

/// A revision commits its differences at the end of a window once they have this size.
const REVISION_BYTES: usize = 1 << 20;

/// Number of a view's first rows among which its oldest window is sought. Revised rows are out of order.
const OLDEST_ROWS: usize = 4096;

pub(crate) struct WindowTimers {
    /// The latest event time in this attempt.
    event_time_us: Option<i64>,
    last_rows: Instant,
    /// The earliest time at which silence can close the first open window, by the clock.
    next_closing: Instant,
    next_revision: Instant,
    next_forming: Instant,
    /// Whether the open windows have changed since the forming rows were computed.
    has_new_forming: bool,
}

impl WindowTimers {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            event_time_us: None,
            last_rows: now,
            next_closing: now,
            next_revision: now,
            next_forming: now,
            has_new_forming: true,
        }
    }

    pub(crate) fn note_rows(&mut self) {
        let now = Instant::now();
        (self.last_rows, self.next_closing, self.has_new_forming) = (now, now, true);
    }
}

impl Runner<'_> {
    pub(crate) fn window_bounds(&self) -> Result<WindowBounds> {
        let max_time_us = now_us() + MAX_CLOCK_LEAD_US;
        let open = self.progress.windows.closed_until..self.plan.window_at(max_time_us)?.saturating_add(1);
        Ok(WindowBounds { open, max_time_us })
    }

    /// Records the windows of a batch, and appends the rows of the windows that its event times close to `output`.
    pub(crate) fn note_windows(
        &mut self,
        state: &mut ViewState,
        seen: WindowsSeen,
        output: &mut RowBatch,
    ) -> Result<(), QueryError> {
        if self.definition.kind != ViewKind::Windows {
            return Ok(());
        }
        if seen.open.is_some() {
            self.timers.note_rows();
        }
        let others = || seen.others.keys().map(|window| (*window, *window));
        self.progress.last.windows.add(others().chain(seen.open), SEGMENT_RANGES);
        let windows = &mut self.progress.windows;
        for (window, rows) in seen.others.range(..windows.closed_until) {
            windows.late_rows += rows;
            windows.ignored_rows += if windows.expired.contains(*window) { *rows } else { 0 };
        }
        windows.dirty.add(others(), VIEW_RANGES);
        windows.ahead.add(others().filter(|(window, _)| *window >= windows.closed_until), VIEW_RANGES);
        self.timers.event_time_us = self.timers.event_time_us.max(seen.max_time_us);
        let passed = self.timers.event_time_us.map(|time_us| time_us.saturating_sub(self.definition.lateness_us));
        self.close(state, passed.map_or(Ok(i64::MIN), |time_us| self.plan.window_at(time_us))?, output)
    }

    /// Closes the windows before `until`, and appends their rows to `output`.
    fn close(&mut self, state: &mut ViewState, until: i64, output: &mut RowBatch) -> Result<(), QueryError> {
        let closed = state.close_windows(until)?;
        self.check_row_sizes(&closed.rows, 0)?;
        let windows = &mut self.progress.windows;
        let rows = closed.rows.iter().zip(closed.windows);
        rows.filter(|(_, window)| !windows.ahead.contains(*window)).for_each(|(row, _)| output.push(row));
        if until > windows.closed_until {
            let reached = windows.ahead.intersection(&WindowSet::of(i64::MIN, until - 1));
            windows.ahead = windows.ahead.without(&reached);
            windows.dirty.add(reached.ranges().iter().copied(), VIEW_RANGES);
            windows.closed_until = until;
        }
        self.note_open_windows(state);
        Ok(())
    }

    pub(crate) fn note_open_windows(&mut self, state: &ViewState) {
        self.progress.windows.open =
            state.open_windows().map(|(first, last)| WindowSet::of(first, last)).unwrap_or_default();
    }

    fn closing_deadline(&self) -> Option<Instant> {
        let quiet = Duration::from_micros(self.definition.lateness_us.unsigned_abs()).max(MIN_QUIET);
        (!self.progress.windows.open.is_empty()).then(|| self.timers.next_closing.max(self.timers.last_rows + quiet))
    }

    /// When [`Self::maintain_windows`] has work, even without new rows.
    pub(crate) fn window_deadline(&self) -> Option<Instant> {
        let is_watched =
            self.definition.kind == ViewKind::Windows && self.task.view.view_signals.forming.receiver_count() > 0;
        let revision = (!self.progress.windows.dirty.is_empty()).then_some(self.timers.next_revision);
        let forming = (is_watched && self.timers.has_new_forming).then_some(self.timers.next_forming);
        [self.closing_deadline(), revision, forming].into_iter().flatten().min()
    }

    /// Closes the windows of a quiet view, revises the dirty ones and updates the forming rows, if that is due.
    pub(crate) async fn maintain_windows(&mut self, state: &mut ViewState, is_caught_up: bool) -> Result<()> {
        if self.definition.kind != ViewKind::Windows {
            return Ok(());
        }
        if is_caught_up && self.closing_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            self.close_by_clock(state).await?;
        }
        let started = Instant::now();
        let delay = if is_caught_up { Duration::ZERO } else { MAX_REVISION_DELAY };
        if !self.progress.windows.dirty.is_empty() && self.timers.next_revision + delay <= started {
            self.report();
            self.revise().await?;
            self.timers.next_revision = Instant::now() + started.elapsed().clamp(REVISION_INTERVAL, MAX_REVISION_DELAY);
        }
        self.update_forming(state);
        Ok(())
    }

    /// Closes the open windows that have ended by the clock. Later windows stay open, for the rest of a history.
    async fn close_by_clock(&mut self, state: &mut ViewState) -> Result<()> {
        let Some((_, last)) = state.open_windows() else { return Ok(()) };
        let time_us = now_us() - self.definition.lateness_us;
        let (until, mut output) = (self.plan.window_at(time_us)?.min(last + 1), RowBatch::default());
        if until > self.progress.windows.closed_until {
            self.close(state, until, &mut output)?;
            self.append(output).await?;
            self.timers.has_new_forming = true;
        }
        if let Some((first, _)) = state.open_windows() {
            let (mut open_us, mut ended_us) = (0, MAX_WINDOW_US);
            while ended_us - open_us > 1_000 {
                let middle_us = open_us.midpoint(ended_us);
                *if self.plan.window_at(time_us + middle_us)? > first { &mut ended_us } else { &mut open_us } =
                    middle_us;
            }
            let remaining_us = (time_us + self.definition.lateness_us + ended_us - now_us()).max(0);
            self.timers.next_closing = Instant::now() + Duration::from_micros(remaining_us.unsigned_abs());
        }
        Ok(())
    }

    /// Runs the query for the dirty windows, and replaces the stored rows that differ.
    pub(crate) async fn revise(&mut self) -> Result<()> {
        if self.progress.windows.dirty.is_empty() {
            return Ok(());
        }
        let outcome = self.recompute_dirty().await;
        let Err(Interruption::Failed(reason)) = outcome else { return outcome };
        self.withdraw_dirty().await?;
        let dirty = self.progress.windows.dirty.ranges();
        let [first, last] = [dirty[0].0, dirty[dirty.len() - 1].1].map(rfc3339_millis);
        let windows =
            if first == last { format!("the window {first}") } else { format!("a window from {first} to {last}") };
        Err(Interruption::Failed(format!("the query fails on {windows}, after a late row or an erasure: {reason}")))
    }

    /// Erases the stored rows of the dirty windows that may derive from erased rows. The windows stay dirty, so their
    /// rows return once the query succeeds.
    async fn withdraw_dirty(&mut self) -> Result<()> {
        let mut affected = WindowSet::default();
        let segments = self.progress.segments().filter(|segment| segment.holes[0] > 0);
        affected.add(segments.flat_map(|segment| segment.windows.ranges()).copied(), usize::MAX);
        let affected = affected.intersection(&self.progress.windows.dirty).without(&self.progress.windows.expired);
        if affected.is_empty() {
            return Ok(());
        }
        let (name, snapshot) = (self.task.view.served.name.clone(), self.view_snapshot().await?);
        let mut comparison = Comparison::new(self.plan.stored_windows(&name, snapshot, affected.ranges()).await?);
        self.pass_windows(&mut comparison, None).await?;
        self.settle_differences(&mut comparison, None).await
    }

    async fn recompute_dirty(&mut self) -> Result<()> {
        let (snapshot, _) = self.snapshot(0).await?;
        let windows = &self.progress.windows;
        let open = WindowSet::of(windows.closed_until, i64::MAX).without(&windows.ahead);
        let revised = windows.dirty.without(&open).without(&windows.expired);
        let affected =
            self.progress.segments().zip(self.progress.offsets()).filter(|(it, _)| it.windows.overlaps(&revised));
        let (starts, offsets): (Vec<_>, Vec<_>) = affected.map(|(it, [offsets, _])| (it.output_start, offsets)).unzip();
        if let Some(&start) = starts.first() {
            let _permit = self.scan_permit(offsets.iter().map(|it| it.end.abs_diff(it.start)).sum()).await;
            let (plan, name) = (self.plan.clone(), self.task.view.served.name.clone());
            let first_kept = self.first_kept_window().await?;
            let stored = restrict(self.view_snapshot().await?, &[Range { start, end: i64::MAX }]);
            let mut comparison = Comparison::new(plan.stored_windows(&name, stored, revised.ranges()).await?);
            let mut results = plan.recompute(restrict(snapshot, &offsets), revised.ranges()).await?;
            let mut current = None;
            while let Some(batch) = results.try_next().await? {
                for (row, &window) in batch.rows.iter().zip(&batch.windows) {
                    if current.replace(window) != Some(window) {
                        self.pass_windows(&mut comparison, Some(window)).await?;
                        while comparison.read_stored_if(|stored| stored == window).await?.is_some() {}
                    }
                    if window >= first_kept {
                        comparison.add_fresh(row);
                    }
                }
            }
            self.pass_windows(&mut comparison, None).await?;
            self.settle_differences(&mut comparison, None).await?;
        }
        self.progress.windows.dirty = WindowSet::default();
        self.commit_progress().await
    }

    /// The window before which the view's own retention has removed the results. A revision does not bring them back.
    async fn first_kept_window(&mut self) -> Result<i64> {
        let view = self.task.view.clone();
        if self.progress.segments().all(|segment| view.served.retention_floor.get() <= segment.output_start) {
            return Ok(i64::MIN);
        }
        let snapshot = self.view_snapshot().await?;
        let oldest = Vec::from_iter(Holes::of(&snapshot).rows(snapshot.offsets.clone()).take(OLDEST_ROWS));
        let oldest = restrict(snapshot, &[Range { start: 0, end: oldest.last().map_or(0, |last| last + 1) }]);
        let stored = self.plan.stored_windows(&view.served.name, oldest, &[(i64::MIN, i64::MAX)]).await?;
        let first = stored.try_filter_map(async |batch| Ok(batch.windows.first().copied())).boxed().try_next().await?;
        Ok(first.unwrap_or(i64::MAX).min(self.progress.windows.closed_until))
    }

    /// Reads the stored rows before the window `until`, or all. The fresh rows before it must be complete.
    async fn pass_windows(&mut self, comparison: &mut Comparison, until: Option<i64>) -> Result<()> {
        loop {
            if comparison.size_bytes() > REVISION_BYTES {
                self.settle_differences(comparison, None).await?;
            }
            if comparison.read_stored_if(|stored| until.is_none_or(|until| stored < until)).await?.is_none() {
                return Ok(());
            }
        }
    }

    fn update_forming(&mut self, state: &mut ViewState) {
        let (forming, started) = (&self.task.view.view_signals.forming, Instant::now());
        if forming.receiver_count() == 0 {
            if forming.borrow().is_some() {
                forming.send_replace(None);
            }
            self.timers.has_new_forming = true;
        } else if self.timers.has_new_forming && self.timers.next_forming <= started {
            // An expression may fail on a part of a window, and not on the whole.
            let rows = state.peek_windows(i64::MAX).map(|result| result.rows).unwrap_or_default();
            if forming.borrow().as_deref() != Some(&rows) {
                forming.send_replace(Some(Arc::new(rows)));
            }
            self.timers.has_new_forming = false;
            self.timers.next_forming = Instant::now() + FORMING_INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
        }
    }
}
