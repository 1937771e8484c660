//! Aggregates the rows of the open windows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use datafusion::error::Result;
use datafusion::physical_plan::PhysicalExpr;

use super::bins::micros;
use super::groups::Groups;
use super::steps::{Steps, evaluate};

/// The limits within which a view aggregates rows as they arrive. A window is identified by its start in microseconds,
/// or by `i64::MIN` if that is null.
#[derive(Debug, Clone, Default)]
pub struct WindowBounds {
    /// The windows that accept rows.
    pub open: Range<i64>,
    /// Later event times are not reported.
    pub max_time_us: i64,
}

/// The windows of the rows of one batch.
#[derive(Debug, Default)]
pub struct WindowsSeen {
    /// The first and the last of the open windows that got rows.
    pub open: Option<(i64, i64)>,
    /// The other windows, each with the number of its rows, which were left out.
    pub others: BTreeMap<i64, u64>,
    /// The latest event time.
    pub max_time_us: Option<i64>,
}

pub(super) struct Windows {
    /// The event time, which is evaluated before `rows`.
    pub(super) time: Arc<dyn PhysicalExpr>,
    pub(super) rows: Steps,
    pub(super) groups: Groups,
    /// Position of the window among the keys.
    pub(super) key: usize,
    /// The window of each group.
    pub(super) windows: Vec<i64>,
    /// The first and the last of `windows`.
    pub(super) span: Option<(i64, i64)>,
}

fn span_of(windows: impl IntoIterator<Item = i64>) -> Option<(i64, i64)> {
    windows.into_iter().map(|it| (it, it)).reduce(|(first, last), (it, _)| (first.min(it), last.max(it)))
}

impl Windows {
    pub(super) fn push(&mut self, batch: RecordBatch, bounds: &WindowBounds) -> Result<WindowsSeen> {
        let mut seen = WindowsSeen::default();
        // A row that fails here is an error only if the filters keep it, and then fails again below.
        if let Ok(times) = evaluate(&self.time, &batch).and_then(|times| micros(&times)) {
            seen.max_time_us =
                times.iter().copied().filter(|it| (i64::MIN + 1..=bounds.max_time_us).contains(it)).max();
        }
        let mut batch = self.rows.apply(batch)?;
        let mut keys = self.groups.keys_of(&batch)?;
        let mut windows = micros(&keys[self.key])?;
        let is_open = |window: &i64| bounds.open.contains(window);
        if !windows.iter().all(is_open) {
            for run in windows.chunk_by(|left, right| left == right).filter(|run| !is_open(&run[0])) {
                *seen.others.entry(run[0]).or_default() += run.len() as u64;
            }
            batch = filter_record_batch(&batch, &BooleanArray::new(windows.iter().map(is_open).collect(), None))?;
            keys = self.groups.keys_of(&batch)?;
            windows = micros(&keys[self.key])?;
        }
        seen.open = span_of(windows.iter().copied());
        self.span = span_of(self.span.into_iter().chain(seen.open).flat_map(<[i64; 2]>::from));
        let mut touched = self.groups.update(&batch, &keys)?;
        touched.retain(|id| *id >= self.windows.len());
        if !touched.is_empty() {
            let windows = micros(&self.groups.table.get_column(self.key, &touched)?)?;
            self.windows.resize(self.groups.table.capacity(), 0);
            touched.iter().zip(&windows).for_each(|(id, window)| self.windows[*id] = *window);
        }
        Ok(seen)
    }

    /// Returns the groups of the windows before `until`, in the order of their windows.
    pub(super) fn peek(&self, until: i64) -> Result<RecordBatch> {
        let mut ids: Vec<usize> = (0..self.windows.len()).filter(|id| self.windows[*id] < until).collect();
        ids.sort_by_key(|id| self.windows[*id]);
        self.groups.evaluate(&ids)
    }

    /// Removes the windows before `until`.
    pub(super) fn forget(&mut self, until: i64) -> Result<()> {
        let kept: Vec<usize> = (0..self.windows.len()).filter(|id| self.windows[*id] >= until).collect();
        let mut windows = vec![0; kept.len()];
        for (old, new) in kept.iter().zip(self.groups.retain(&kept)?) {
            windows[new] = self.windows[*old];
        }
        self.span = span_of(windows.iter().copied());
        self.windows = windows;
        Ok(())
    }
}
