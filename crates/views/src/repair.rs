//! Computes segments again: those that an erasure has changed, and those that rebuild the operators' state.

use futures_util::{StreamExt as _, TryStreamExt as _};
use streamcast_proto::{FIRST_OFFSET, RowBatch, ViewDefinition, ViewKind};
use streamcast_query::{ResultRows, ViewState, WindowBounds};

use crate::difference::Comparison;
use crate::holes::{Holes, restrict};
use crate::interruption::Result;
use crate::progress::{Segment, VIEW_RANGES, saves_state, tracks_output};
use crate::runner::Runner;
use crate::ties::Ties;

/// A repair commits its differences once they have this size.
const MAX_DIFFERENCE_BYTES: usize = 32 << 20;

impl Runner<'_> {
    /// Returns the operators as they are at the positions, or `None` if a segment has become stale.
    pub(crate) async fn reload(&mut self) -> Result<Option<ViewState>> {
        let mut state = self.load_state(self.progress.last.state)?;
        let (kind, open) = (self.definition.kind, self.progress.windows.open.clone());
        if (saves_state(kind) && self.progress.last_rows() > 0) || !open.is_empty() {
            let snapshots = self.snapshots().await?;
            if self.is_stale() {
                return Ok(None);
            }
            let last_id = self.progress.last.id;
            let segments = self.progress.segments().zip(self.progress.offsets());
            let needed = segments
                .filter(|(it, _)| if saves_state(kind) { it.id == last_id } else { it.windows.overlaps(&open) });
            let parts: Vec<_> = needed.map(|(_, offsets)| offsets).collect();
            let open = open.ranges().first().map_or(0..0, |(first, last)| *first..last + 1);
            let bounds = WindowBounds { open, ..WindowBounds::default() };
            let mut reader = self.read_stored(snapshots, &parts).await?;
            while let Some(batch) = self.next_batch(&mut reader).await? {
                self.push(&mut state, &batch, &bounds, None)?;
            }
        }
        self.note_open_windows(&state);
        self.timers.note_rows();
        if !self.progress.needs_refresh {
            // The view has these rows already.
            state.take_changes(true)?;
        }
        Ok(Some(state))
    }

    /// Brings the results of the stale segments up to date, and replaces or drops `state` if it depends on them.
    pub(crate) async fn repair(&mut self, state: &mut Option<ViewState>) -> Result<()> {
        let mut open_ties = None;
        while self.is_stale() {
            self.report();
            if self.definition.kind == ViewKind::Windows {
                let progress = &mut self.progress;
                for segment in progress.earlier.iter_mut().chain([&mut progress.last]).filter(|it| it.is_stale) {
                    state.take_if(|_| segment.windows.overlaps(&progress.windows.open));
                    progress.windows.dirty.add(segment.windows.ranges().iter().copied(), VIEW_RANGES);
                    segment.is_stale = false;
                }
            } else {
                open_ties = self.repair_first_stale(state, open_ties).await?;
            }
            self.commit_progress().await?;
        }
        Ok(())
    }

    /// Erases the stored rows that may derive from erased rows, after the query has failed. Their segments stay stale,
    /// so the rows return once it succeeds. A view with windows does this in [`Self::revise`].
    pub(crate) async fn withdraw_outdated(&mut self) -> Result<()> {
        let kind = self.definition.kind;
        let Some(committed) = self.committed.clone().filter(|_| kind != ViewKind::Windows) else { return Ok(()) };
        self.progress = committed;
        self.snapshots().await?;
        let progress = &mut self.progress;
        let first = progress.segments().position(|it: &Segment| it.is_stale && it.holes != [0; 2]);
        if kind == ViewKind::Aggregates && (first.is_some() || progress.needs_refresh) {
            (progress.needs_refresh, progress.discard) = (true, FIRST_OFFSET..progress.view_end);
            return self.discard().await;
        }
        let Some(first) = first else { return Ok(()) };
        let snapshot = self.view_snapshot().await?;
        let (holes, floor) = (Holes::of(&snapshot), snapshot.offsets.start);
        drop(snapshot);
        for index in first..=self.progress.earlier.len() {
            let segment = self.progress.segment(index);
            segment.is_stale = true;
            let stored = segment.output.iter().flat_map(|it| holes.rows(it.start.max(floor)..it.end)).collect();
            self.amend(stored, RowBatch::default(), None).await?;
        }
        Ok(())
    }

    /// Returns the ties that continue in the next segment, which is then stale. `ties` are those of the one before.
    async fn repair_first_stale(&mut self, live: &mut Option<ViewState>, ties: Option<Ties>) -> Result<Option<Ties>> {
        let snapshots = self.snapshots().await?;
        let stale = self.progress.segments().zip(self.progress.offsets()).enumerate().find(|(_, (it, _))| it.is_stale);
        let Some((index, (segment, offsets))) = stale.map(|(index, (it, offsets))| (index, (it.clone(), offsets)))
        else {
            return Ok(None);
        };
        let (kind, is_last) = (self.definition.kind, index == self.progress.earlier.len());
        live.take_if(|_| is_last);
        let mut state = self.load_state(segment.state)?;
        let mut comparison = if tracks_output(kind) { self.stored_results(index).await? } else { None };
        let ViewDefinition { key, time, .. } = &self.definition;
        if let Some((comparison, time)) =
            comparison.as_mut().zip(time.as_ref()).filter(|_| saves_state(kind) && !key.is_empty())
        {
            comparison.ties = ties.or_else(|| Some(Ties::new(key.clone(), time.clone())));
        }
        let mut reader = self.read_stored(snapshots, &[offsets]).await?;
        let mut stamps = segment.stamps;
        while let Some(batch) = self.next_batch(&mut reader).await? {
            let mut rows = RowBatch::default();
            self.push(&mut state, &batch, &WindowBounds::default(), comparison.is_some().then_some(&mut rows))?;
            batch.advance_stamps(&mut stamps);
            if let Some(comparison) = &mut comparison {
                self.compare(comparison, &rows, index).await?;
            }
        }
        drop(reader);
        if let Some(comparison) = &mut comparison {
            while comparison.read_stored_if(|_| true).await?.is_some() {
                self.limit_differences(comparison, index).await?;
            }
            self.settle_differences(comparison, Some(index)).await?;
        }
        self.progress.needs_refresh |= kind == ViewKind::Aggregates;
        if is_last {
            self.progress.stamps = stamps;
            *live = Some(state);
        } else if saves_state(kind) {
            let bytes = state.save()?;
            let before = self.progress.segment(index + 1).state;
            if before.map(|before| self.get_state(before)).transpose()?.flatten().as_ref() != Some(&bytes) {
                let saved = self.put_state(&bytes).await?;
                let next = self.progress.segment(index + 1);
                (next.state, next.is_stale) = (Some(saved), true);
            }
        }
        let ties = comparison.and_then(|comparison| comparison.ties).filter(|ties| ties.is_open() && !is_last);
        self.progress.segment(index + 1).is_stale |= ties.is_some();
        self.progress.segment(index).is_stale = false;
        Ok(ties)
    }

    /// Starts a comparison with the stored results of a segment. Returns `None` if some of them have expired.
    async fn stored_results(&mut self, index: usize) -> Result<Option<Comparison>> {
        let snapshot = self.view_snapshot().await?;
        let (holes, segment) = (Holes::of(&snapshot), self.progress.segment(index));
        if segment.output.first().is_some_and(|output| output.start < snapshot.offsets.start) {
            return Ok(None);
        }
        segment.output.retain(|offsets| holes.count(offsets) < offsets.end.abs_diff(offsets.start));
        let stored = restrict(snapshot, &segment.output).into_pages(None).map_ok(|page| {
            let mut stored = ResultRows::default();
            for (offset, _, row) in page.iter() {
                stored.offsets.push(offset);
                stored.rows.push(row);
            }
            stored
        });
        Ok(Some(Comparison::new(stored.boxed())))
    }

    /// Adds fresh `rows` of the segment `index`, and reads the stored rows that are likely to equal them.
    async fn compare(&mut self, comparison: &mut Comparison, rows: &RowBatch, index: usize) -> Result<()> {
        // Without state, an erasure only removes results, so each fresh row has an equal further on.
        let only_removes = self.definition.kind == ViewKind::Rows;
        for row in rows.iter() {
            comparison.add_fresh(row);
            self.limit_differences(comparison, index).await?;
            while if only_removes { comparison.has_unmatched_fresh() } else { comparison.is_stored_behind() }
                && comparison.read_stored_if(|_| true).await?.is_some()
            {
                self.limit_differences(comparison, index).await?;
            }
        }
        Ok(())
    }

    async fn limit_differences(&mut self, comparison: &mut Comparison, index: usize) -> Result<()> {
        if comparison.size_bytes() > MAX_DIFFERENCE_BYTES && self.definition.kind == ViewKind::Rows {
            let (erased, rows) = comparison.take(true);
            self.amend(erased, rows, Some(index)).await?;
        }
        if comparison.size_bytes() > MAX_DIFFERENCE_BYTES {
            self.settle_differences(comparison, Some(index)).await?;
        }
        Ok(())
    }

    /// Commits the differences. New rows belong to the segment `owner`.
    pub(crate) async fn settle_differences(&mut self, comparison: &mut Comparison, owner: Option<usize>) -> Result<()> {
        let (erased, rows) = comparison.take(false);
        self.amend(erased, rows, owner).await
    }
}
