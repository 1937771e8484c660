//! Appends the row of every key of an aggregation without windows.

use std::time::{Duration, Instant};

use streamcast_proto::FIRST_OFFSET;
use streamcast_query::ViewState;

use crate::interruption::Result;
use crate::runner::Runner;

/// Least time between two reads of the view's retention settings.
const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Runner<'_> {
    /// Replaces all rows if that is due, because the old ones may derive from erased rows. Otherwise repeats them if that
    /// lets the view's retention pass, which never removes the latest row of a key.
    pub(crate) async fn refresh(&mut self, state: &mut ViewState) -> Result<()> {
        let replaces = self.progress.needs_refresh;
        if !replaces && !self.holds_back_retention().await? {
            return Ok(());
        }
        let (rows, start) = (state.take_changes(true)?, self.progress.view_end);
        self.check_row_sizes(&rows, 0)?;
        self.progress.needs_refresh = false;
        self.progress.complete = Some(start..start + rows.count() as i64);
        if replaces {
            self.progress.discard = FIRST_OFFSET..start;
        }
        self.append(rows).await
    }

    async fn holds_back_retention(&mut self) -> Result<bool> {
        let (view, now) = (self.task.view.clone(), Instant::now());
        let floor = view.served.retention_floor.get().max(view.served.first_offset);
        let has_later_rows =
            |complete: &std::ops::Range<i64>| complete.start <= floor && complete.end < self.progress.view_end;
        if !self.progress.complete.as_ref().is_some_and(has_later_rows) || now < self.next_retention_check {
            return Ok(false);
        }
        self.next_retention_check = now + RETENTION_CHECK_INTERVAL;
        let retention = self.task.context.service.retention(&view).await?;
        Ok(retention.max_age_us.is_some() || retention.max_bytes.is_some())
    }
}
