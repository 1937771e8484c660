//! One attempt to run a view, from its committed progress until an interruption.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use streamcast_journal::ViewProgressChange;
use streamcast_proto::{RowBatch, ViewDefinition, ViewKind, row_frame_bytes};
use streamcast_query::{QueryError, ViewPlan, ViewState};
use streamcast_streams::DurableStream;
use streamcast_sys::{BudgetReservation, MemoryConsumer, ViewActivity, ViewStatus};

use crate::commit::load_progress;
use crate::interruption::{Interruption, Result};
use crate::progress::{Progress, tracks_output};
use crate::task::ViewTask;
use crate::windows::WindowTimers;

/// Time for which a view lets rows accumulate if they cannot add to it at once: those of an open window, and those of
/// the right side of a join.
const WINDOW_BATCHING: Duration = Duration::from_millis(5);
const RIGHT_SIDE_BATCHING: Duration = Duration::from_millis(50);

pub(crate) struct Runner<'a> {
    pub(crate) task: &'a mut ViewTask,
    pub(crate) definition: ViewDefinition,
    pub(crate) sources: Vec<Arc<DurableStream>>,
    pub(crate) plan: Arc<ViewPlan>,
    pub(crate) progress: Progress,
    /// The progress in the journal; `None` until this build has stored one.
    pub(crate) committed: Option<Progress>,
    /// Entries that the next transaction writes first.
    pub(crate) unsent: Vec<ViewProgressChange>,
    pub(crate) timers: WindowTimers,
    /// When the last segment began, or this attempt did.
    pub(crate) segment_began: Instant,
    pub(crate) next_retention_check: Instant,
    /// Whether the view has reached the end of its sources in this attempt.
    has_caught_up: bool,
    memory: BudgetReservation,
}

impl<'a> Runner<'a> {
    pub(crate) async fn start(
        task: &'a mut ViewTask,
        definition: ViewDefinition,
        sources: Vec<Arc<DurableStream>>,
    ) -> Result<Self> {
        let (context, view) = (task.context.clone(), task.view.clone());
        let (progress, entries) = load_progress(&context, &view, &definition)?;
        let activity = if definition.is_paused { ViewActivity::Paused } else { ViewActivity::Starting };
        task.report(|status| {
            *status = ViewStatus { error: status.error.take(), ..progress.status(activity, &sources) }
        });
        let plan = ViewPlan::new(&context.engine, &*context.source, &definition.sql, definition.since.as_ref()).await?;
        let mut runner = Self {
            task,
            sources,
            committed: entries.is_stored.then(|| progress.clone()),
            progress,
            unsent: entries.garbage,
            timers: WindowTimers::new(),
            segment_began: Instant::now(),
            next_retention_check: Instant::now(),
            has_caught_up: false,
            memory: context.service.manager.process.memory.reservation(MemoryConsumer::Queries),
            definition,
            plan,
        };
        runner.check_sources()?;
        runner.check_plan()?;
        if entries.lacks_state || runner.progress.view_end != view.end() {
            runner.distrust_results(view.end());
        }
        runner.snapshots().await?;
        if runner.committed.as_ref().is_none_or(|committed| committed.view_end != view.end()) {
            runner.commit_progress().await?;
        }
        Ok(runner)
    }

    fn check_plan(&self) -> Result<()> {
        let (planned, stored) = (self.plan.schema(), self.task.view.served.schema.as_ref());
        let description = self.plan.description();
        let is_same = stored.map_or(planned.is_any_object(), |stored| stored.canonical() == planned.canonical())
            && description.kind == self.definition.kind
            && description.sources.iter().map(|it| &it.name).eq(self.definition.sources.iter().map(|it| &it.name));
        let changed =
            || Interruption::Failed("the query no longer gives the view's columns; create it again".to_owned());
        is_same.then_some(()).ok_or_else(changed)
    }

    /// Has all results compared with the query, because a restore may have lost some. The view now ends at `end`.
    fn distrust_results(&mut self, end: i64) {
        let progress = &mut self.progress;
        let unknown = std::mem::replace(&mut progress.view_end, end)..end;
        progress.last.add_output(tracks_output(self.definition.kind).then_some(unknown));
        progress.segments_mut().for_each(|segment| segment.is_stale = true);
    }

    /// Applies the sources' erasures to the stored rows, and reads no new row. That may fail, or the view may be paused.
    async fn apply_erasures(&mut self) -> Result<Option<ViewState>> {
        let mut state = None;
        loop {
            self.discard().await?;
            self.repair(&mut state).await?;
            self.revise().await?;
            if self.progress.needs_refresh && self.progress.complete.is_some() {
                match &mut state {
                    Some(state) => self.refresh(state).await?,
                    None => state = self.reload().await?,
                }
            } else if !self.is_stale() && self.progress.discard.is_empty() {
                return Ok(state);
            }
        }
    }

    /// Returns only with an interruption, unless the view is paused.
    pub(crate) async fn run(mut self) -> Result<()> {
        let outcome = self.maintain().await;
        if matches!(outcome, Err(Interruption::Failed(_))) {
            self.withdraw_outdated().await?;
        }
        outcome
    }

    async fn maintain(&mut self) -> Result<()> {
        let mut state = self.apply_erasures().await?;
        if self.definition.is_paused {
            self.task.report(|status| *status = self.progress.status(ViewActivity::Paused, &self.sources));
            return Ok(());
        }
        loop {
            self.check_sources()?;
            self.discard().await?;
            self.repair(&mut state).await?;
            let Some(current) = &mut state else {
                state = self.reload().await?;
                continue;
            };
            let is_caught_up = self.advance(current).await?;
            if self.is_stale() {
                continue;
            }
            if is_caught_up {
                self.has_caught_up = true;
                self.refresh(current).await?;
            }
            self.maintain_windows(current, is_caught_up).await?;
            if self.segment_deadline().is_some_and(|deadline| deadline <= Instant::now()) {
                self.flush(current, RowBatch::default()).await?;
            }
            self.account_for(current)?;
            self.report();
            if is_caught_up && !self.is_stale() && self.progress.discard.is_empty() {
                self.wait().await;
            }
            tokio::task::consume_budget().await;
        }
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.progress.segments().any(|segment| segment.is_stale)
    }

    /// Waits for new rows, a request for the forming ones, or the next deadline.
    async fn wait(&mut self) {
        let deadline = self.segment_deadline().into_iter().chain(self.window_deadline()).min();
        let (service, positions) = (&self.task.context.service, self.progress.positions);
        let delays =
            [(self.definition.kind == ViewKind::Windows).then_some(WINDOW_BATCHING), Some(RIGHT_SIDE_BATCHING)];
        let rows = self.sources.iter().zip(positions).zip(delays).map(|((source, position), delay)| {
            async move {
                if let Some(delay) = delay {
                    tokio::time::sleep(delay).await;
                }
                service.wait_beyond(source, position).await;
            }
            .boxed()
        });
        let signals = &self.task.view.view_signals;
        tokio::select! {
            _ = select_all(rows) => {}
            () = signals.forming_wanted.notified() => {}
            () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now).into()), if deadline.is_some() => {}
        }
    }

    /// Counts the state against the view's limit and the broker's budget.
    pub(crate) fn account_for(&mut self, state: &mut ViewState) -> Result<(), QueryError> {
        match self.memory.try_resize(state.checked_size()?) {
            true => Ok(()),
            false => Err(QueryError::Busy("the memory budget is exhausted".to_owned())),
        }
    }

    /// Fails if one of `rows`, after the first `skipped`, is too large for the view's stream.
    pub(crate) fn check_row_sizes(&self, rows: &RowBatch, skipped: usize) -> Result<(), QueryError> {
        let limit = self.task.view.served.settings.max_row_bytes as usize;
        match rows.iter().skip(skipped).any(|row| row_frame_bytes(Some(i64::MAX), i64::MAX, row.len()) > limit) {
            true => Err(QueryError::Invalid(format!("a result row exceeds max_row_bytes ({limit})"))),
            false => Ok(()),
        }
    }

    /// Publishes the progress. The results of all processed rows must be committed.
    pub(crate) fn report(&self) {
        let progress = &self.progress;
        let is_revising = self.is_stale()
            || progress.needs_refresh
            || !progress.discard.is_empty()
            || !progress.windows.dirty.is_empty();
        let activity = match () {
            () if self.definition.is_paused => ViewActivity::Paused,
            () if !self.has_caught_up => ViewActivity::Backfilling,
            () if is_revising => ViewActivity::Revising,
            () => ViewActivity::Running,
        };
        let state_bytes = self.memory.bytes() as u64;
        self.task.report(|status| *status = ViewStatus { state_bytes, ..progress.status(activity, &self.sources) });
    }
}
