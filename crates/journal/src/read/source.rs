//! The interface through which replays read from something other than a journal.

use std::ops::Range;
use std::sync::Weak;

use streamcast_proto::{EventTimeWindow, ReplayDecision, ReplayStartRequest};
use streamcast_sys::throttle;

use super::encoder::StoredRow;
use super::page::{MAX_SCANNED_BYTES, PageExtent, ReplayPageQuery, THROTTLE_INTERVAL_ROWS};
use super::page_job::QueuedPageRequest;

/// Serves the requests of a [`ReaderPoolHandle`](crate::ReaderPoolHandle) in place of a journal's reader threads. Its
/// methods are called on shards, so they must not block.
pub trait ReplaySource: Send + Sync {
    /// Decides where a replay of `stream` starts. `reply` need not be called once `requester` is gone.
    fn resolve(
        &self,
        stream: u32,
        request: ReplayStartRequest,
        requester: Weak<()>,
        reply: Box<dyn FnOnce(ReplayDecision) + Send>,
    );

    /// Completes or fails `page`.
    fn read(&self, page: PendingPage);
}

/// A request for a replay page. It applies the requester's filter, limits and encoding to the rows that it is given.
pub struct PendingPage(pub(super) QueuedPageRequest);

impl PendingPage {
    /// Id of the stream.
    #[must_use]
    pub fn stream(&self) -> u32 {
        self.0.stream
    }

    /// The offsets that remain to be replayed.
    #[must_use]
    pub fn offsets(&self) -> Range<i64> {
        self.0.from..self.0.until
    }

    /// The event times of the requested rows, if the request selects by them.
    #[must_use]
    pub fn time_window(&self) -> Option<&EventTimeWindow> {
        self.0.filter.as_ref()?.time_window()
    }

    /// The cancellation token, which has no strong reference once the requester has gone.
    #[must_use]
    pub fn requester(&self) -> Option<Weak<()>> {
        self.0.requester.clone()
    }

    /// Builds the page and passes it to the requester. `rows` must be all rows from the first requested offset up to
    /// `end`, in order, or those of them in the time window. Returns the number of rows in the page.
    pub fn complete<'a>(self, rows: impl Iterator<Item = StoredRow<'a>>, end: i64) -> u32 {
        let QueuedPageRequest { stream, from, until, max_bytes, budget, filter, mut job, .. } = self.0;
        let query = ReplayPageQuery { stream, generation: 0, from, until, max_bytes, budget, filter: filter.as_ref() };
        let (mut count, mut next, mut scanned_bytes) = (0, end.min(until), 0);
        for (scanned, row) in (1_u64..).zip(rows.take_while(|row| row.offset < until)) {
            let is_selected = filter.as_ref().is_none_or(|filter| filter.accepts(row.json));
            let is_full = scanned_bytes >= MAX_SCANNED_BYTES || budget.is_some_and(|it| count as usize >= it.rows);
            if is_full || (is_selected && !job.push(row, query.size_limit(count))) {
                next = row.offset;
                break;
            }
            count += u32::from(is_selected);
            scanned_bytes += row.json.len();
            if scanned.is_multiple_of(THROTTLE_INTERVAL_ROWS) {
                throttle();
            }
        }
        let outcome = job.finish().map(|()| PageExtent { rows: count, next, done: next >= until });
        job.reply(outcome.map_err(|error| error.to_string()));
        count
    }

    /// Reports that the rows cannot be read. `detail` is for the operator.
    pub fn fail(self, detail: String) {
        self.0.job.reply(Err(detail));
    }
}
