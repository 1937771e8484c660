//! Reads with `since`, `until`, `last` or `snapshot` (docs/reference/http-api.md#reading).

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use streamcast_journal::{PageEncoder as _, RemainingResponseLimits, ReplayFilter, ReplayPage, RowMatcher};
use streamcast_proto::{EventTimeWindow, RangeParams, RangeStart, ReplayRefusal};
use streamcast_seek::{LatestSnapshot, RangeRequest, SeekError, SnapshotPage};
use streamcast_sys::now_us;

use super::page::ReadRequest;
use super::projection::ProjectingEncoder;
use crate::ErrorKind;
use crate::entries::error::RequestError;
use crate::entries::service::{DurableStream, StreamService};

/// Size at which a chunk of snapshot rows ends.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

/// The end of a read that stops at a time, or that returns a snapshot and stops after it.
pub struct ReadBound {
    snapshot: Option<Arc<LatestSnapshot>>,
    until_us: Option<i64>,
    /// Exclusive end offset. Unset while the `until` time lies ahead.
    end: OnceLock<i64>,
}

/// Selects the rows in an event-time window that pass a `where` filter, if there is one.
struct WindowedFilter {
    window: EventTimeWindow,
    filter: Option<ReplayFilter>,
}

impl RowMatcher for WindowedFilter {
    fn accepts(&self, row: &[u8]) -> bool {
        self.window.contains(row) && self.filter.as_ref().is_none_or(|filter| filter.accepts(row))
    }

    fn time_window(&self) -> Option<&EventTimeWindow> {
        Some(&self.window)
    }
}

impl ReadRequest {
    /// The snapshot whose rows the read returns instead of the log's.
    pub fn snapshot(&self) -> Option<&LatestSnapshot> {
        self.bound.as_ref()?.snapshot.as_deref()
    }

    /// Returns `deadline`, or the read's `until` time if that is earlier.
    pub(crate) fn wait_deadline(&self, deadline: Instant) -> Instant {
        let Some(until_us) = self.bound.as_ref().and_then(|bound| bound.until_us) else { return deadline };
        let remaining = Duration::from_micros(until_us.saturating_sub(now_us()).max(0).unsigned_abs());
        Instant::now().checked_add(remaining).map_or(deadline, |until| until.min(deadline))
    }
}

impl StreamService {
    /// Resolves `params` and sets the start, the bound and the event-time window of `request`. A snapshot or a window
    /// continues at the request's cursor. `is_one_page` says whether the response ends at the request's row limit.
    ///
    /// # Errors
    /// `Invalid` if the parameters are refused, `Gone` if their rows cannot be read, `Busy` or `Unavailable` if they
    /// cannot be resolved now.
    pub async fn resolve_range(
        &self,
        stream: &DurableStream,
        mut params: RangeParams,
        request: &mut ReadRequest,
        is_one_page: bool,
    ) -> Result<(), RequestError> {
        if params.is_empty() {
            return Ok(());
        }
        let frontier = stream.end();
        if request.after.is_some_and(|after| after > frontier) {
            return Err(RequestError::invalid_cursor());
        }
        let window = params.bind(stream.served.event_time.as_ref(), request.after.is_some(), now_us());
        if let Some(window) = window.map_err(|error| RequestError::invalid(error.to_string()))? {
            request.filter = Some(Arc::new(WindowedFilter { window, filter: request.filter.take() }));
            if request.after.is_some() {
                params.start = None;
            }
        }
        // One further row gives the start offset of the next page.
        let max_rows = if is_one_page { request.limit + 1 } else { usize::MAX };
        let range = RangeRequest {
            // The read itself resolves a cursor, so only the end is looked up for it.
            params: RangeParams { start: params.start.or(Some(RangeStart::Last(0))), ..params },
            snapshot_page: SnapshotPage { from: request.after.unwrap_or(0), max_rows },
            offset: None,
            filter: request.filter.clone(),
            filter_text: None,
            index: stream.served.key_index.clone(),
            frontier,
            max_replay: None,
        };
        let resolved = self.seek.log(stream.journal_id, &stream.served.shared).resolve(range).await;
        let resolved = resolved.map_err(|error| self.seek_failed(stream, error))?;
        let mut end = resolved.end;
        if resolved.snapshot.is_some() {
            end = Some(resolved.start);
            request.after.get_or_insert(stream.served.first_offset);
        } else if params.start.is_some() {
            request.after = Some(resolved.start);
        }
        let end = end.map(|end| request.after.map_or(end, |after| end.max(after)));
        if end.or(resolved.until_us).is_some() {
            let end = end.map_or_else(OnceLock::new, OnceLock::from);
            request.bound = Some(Arc::new(ReadBound { snapshot: resolved.snapshot, until_us: resolved.until_us, end }));
        }
        Ok(())
    }

    /// Returns the exclusive end offset of a read, or `None` if all rows committed before the call belong to it.
    ///
    /// # Errors
    /// `Unavailable` if the log cannot be read.
    pub(crate) async fn bound_end(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
    ) -> Result<Option<i64>, RequestError> {
        let Some(bound) = &request.bound else { return Ok(None) };
        let log = self.seek.log(stream.journal_id, &stream.served.shared);
        if let Some(until_us) = bound.until_us.filter(|at| bound.end.get().is_none() && log.may_have_reached(*at)) {
            let end = log.wait_for_end(until_us).await.map_err(|error| self.seek_failed(stream, error))?;
            bound.end.get_or_init(|| end);
        }
        Ok(bound.end.get().copied())
    }

    /// Whether a read that continues at `after` has returned all its rows.
    ///
    /// # Errors
    /// `Unavailable` if the log cannot be read.
    pub async fn is_finished(
        &self,
        stream: &DurableStream,
        request: &ReadRequest,
        after: Option<i64>,
    ) -> Result<bool, RequestError> {
        let end = self.bound_end(stream, request).await?;
        Ok(end.is_some_and(|end| after.unwrap_or(stream.served.first_offset) >= end))
    }

    /// Returns the rows of `snapshot` from the offset `from` on that fit in `left`.
    ///
    /// # Errors
    /// `Unavailable` if rows were erased since the snapshot was taken.
    pub(super) fn snapshot_chunk(
        &self,
        stream: &DurableStream,
        wanted: &ReadRequest,
        snapshot: &LatestSnapshot,
        from: i64,
        left: RemainingResponseLimits,
    ) -> Result<ReplayPage, RequestError> {
        self.check_served(stream)?;
        if stream.served.erased.has_erasure_from(snapshot.end()) {
            return Err(RequestError::unavailable("an erasure interrupted the snapshot; request it again"));
        }
        let (mut encoder, mut rows) = (ProjectingEncoder::new(wanted.projection.clone()), 0);
        let next = snapshot.rows_from(from).find(|row| {
            let max_bytes = match rows == 0 && left.always_allow_first {
                true => usize::MAX,
                false => left.bytes.saturating_sub((rows + 1) * left.row_overhead_bytes),
            };
            let fits = rows < left.rows && encoder.bytes() < SNAPSHOT_CHUNK_BYTES && encoder.push(*row, max_bytes);
            rows += usize::from(fits);
            !fits
        });
        let data = encoder.finish().map_err(|error| self.read_failed(stream, &error.to_string()))?;
        let (rows, done) = (rows as u32, next.is_none());
        Ok(ReplayPage::Rows { data, rows, next: next.map_or(snapshot.end(), |row| row.offset), done })
    }

    fn seek_failed(&self, stream: &DurableStream, error: SeekError) -> RequestError {
        match error {
            SeekError::Busy => RequestError::busy(error.to_string()),
            SeekError::Stopping => self.check_served(stream).err().unwrap_or_else(RequestError::not_served),
            SeekError::Refused(ReplayRefusal::Evicted { earliest, .. }) => stream.evicted(earliest),
            SeekError::Read(_) | SeekError::Refused(_) => self.read_failed(stream, &error.to_string()),
            SeekError::TooLarge { .. } => {
                RequestError::new(ErrorKind::Invalid, "snapshot_too_large", error.to_string())
            }
            SeekError::Invalid(_) | SeekError::Rejected(_) | SeekError::SearchLimit { .. } | SeekError::NoKey => {
                RequestError::invalid(error.to_string())
            }
        }
    }
}
