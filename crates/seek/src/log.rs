//! Async access to one stream's log through the reader pool and the writer.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;

use streamcast_journal::{
    AdminJob, ErasureQuery, RemainingResponseLimits, ReplayFilter, ReplayPage, ReplayPageRequest, RowPage, WriterJob,
};
use streamcast_proto::{ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest};
use streamcast_sys::{SharedStreamState, throttle};
use tokio::sync::oneshot;

use crate::error::SeekError;
use crate::service::SeekHandle;

/// Size limit of the pages that a scan reads.
const PAGE_BYTES: usize = 256 << 10;

/// Maximum number of erased rows per request for erasure markers.
const ERASED_ROWS_PER_PAGE: usize = 100_000;

/// Number of rows in the first window of a backward scan. Each later window has four times as many, up to
/// [`MAX_WINDOW_ROWS`], because every window may have to open a Parquet file and decode a row group.
const FIRST_WINDOW_ROWS: u64 = 1_000;
const MAX_WINDOW_ROWS: u64 = 1_024_000;

/// The log of one durable stream: its rows in the journal, in Parquet files and in finished logs.
#[derive(Clone)]
pub struct StreamLog {
    pub(crate) seek: SeekHandle,
    pub(crate) stream: u32,
    pub(crate) shared: Arc<SharedStreamState>,
}

/// Creates a callback for another thread, and the receiver of its argument.
fn callback<T: Send + 'static>() -> (Box<dyn FnOnce(T) + Send>, oneshot::Receiver<T>) {
    let (sender, receiver) = oneshot::channel();
    // Sending fails only if the request was cancelled.
    (Box::new(move |value| drop(sender.send(value))), receiver)
}

impl StreamLog {
    /// Offset after the last committed row.
    pub(crate) fn end(&self) -> i64 {
        self.shared.end_offset.load(Acquire)
    }

    /// Waits for a reply. It is discarded if the stream is stopping, because its Parquet files then appear to be gone.
    async fn reply<T>(&self, receiver: oneshot::Receiver<T>) -> Result<T, SeekError> {
        receiver.await.ok().filter(|_| !self.shared.status.get().is_stopping).ok_or(SeekError::Stopping)
    }

    /// Returns the offset at which a replay from `offset` up to `frontier` starts.
    pub(crate) async fn start(
        &self,
        offset: ReplayStartPosition,
        frontier: i64,
        max_replay: Option<u64>,
    ) -> Result<i64, SeekError> {
        let (reply, receiver) = callback();
        let request = ReplayStartRequest { offset, frontier, max_replay };
        let _requester = self.seek.readers.resolve(self.stream, request, reply);
        match self.reply(receiver).await? {
            ReplayDecision::Serve { start } => Ok(start),
            ReplayDecision::Refuse(refusal) => Err(SeekError::Refused(refusal)),
            ReplayDecision::Failed(detail) => Err(SeekError::Read(detail)),
        }
    }

    /// Returns the offset of the first row, or `frontier` if there is none below it. Fails if replays cannot read it.
    pub(crate) async fn earliest(&self, frontier: i64) -> Result<i64, SeekError> {
        self.start(ReplayStartPosition::Earliest, frontier, None).await
    }

    /// Returns the first offset from `position` on that replays can read, or `frontier` if there is none below it.
    pub(crate) async fn first_readable(&self, position: ReplayStartPosition, frontier: i64) -> Result<i64, SeekError> {
        match self.start(position, frontier, None).await {
            Err(SeekError::Refused(ReplayRefusal::Evicted { earliest, .. })) => Ok(earliest),
            start => start,
        }
    }

    /// Reads the next page of `offsets`, and removes the offsets that it covers from them.
    async fn page(
        &self,
        offsets: &mut Range<i64>,
        filter: Option<&ReplayFilter>,
        max_rows: Option<usize>,
    ) -> Result<RowPage, SeekError> {
        let ((reply, receiver), requester) = (callback(), Arc::new(()));
        let limits =
            |rows| RemainingResponseLimits { rows, bytes: PAGE_BYTES, row_overhead_bytes: 0, always_allow_first: true };
        self.seek.readers.page(ReplayPageRequest {
            stream: self.stream,
            from: offsets.start,
            until: offsets.end,
            max_bytes: PAGE_BYTES,
            budget: max_rows.map(limits),
            filter: filter.cloned(),
            requester: Some(Arc::downgrade(&requester)),
            encoder: RowPage::default(),
            reply,
        });
        match self.reply(receiver).await? {
            ReplayPage::Rows { data, next, done, .. } => {
                offsets.start = if done { offsets.end } else { next };
                Ok(data)
            }
            ReplayPage::Failed(detail) => Err(SeekError::Read(detail)),
        }
    }

    /// Returns the offset and timestamp of the first row in `offsets` that matches `filter`.
    pub(crate) async fn first_row(
        &self,
        mut offsets: Range<i64>,
        filter: Option<&ReplayFilter>,
    ) -> Result<Option<(i64, i64)>, SeekError> {
        while !offsets.is_empty() {
            if let Some(row) = self.page(&mut offsets, filter, Some(1)).await?.iter().next() {
                return Ok(Some((row.offset, row.ts_us)));
            }
        }
        Ok(None)
    }

    /// Passes the rows in `offsets` that match `filter` to `visit`, page by page, until it breaks with a value.
    pub(crate) async fn scan<T>(
        &self,
        mut offsets: Range<i64>,
        filter: Option<&ReplayFilter>,
        mut visit: impl FnMut(&RowPage) -> ControlFlow<T>,
    ) -> Result<Option<T>, SeekError> {
        while !offsets.is_empty() {
            if let ControlFlow::Break(value) = visit(&self.page(&mut offsets, filter, None).await?) {
                return Ok(Some(value));
            }
            throttle();
        }
        Ok(None)
    }

    /// Returns the offsets of the rows that were removed by the erasures recorded in `markers`, sorted.
    pub(crate) async fn erased(&self, mut markers: Range<i64>) -> Result<Vec<Range<i64>>, SeekError> {
        let mut erased = Vec::new();
        while !markers.is_empty() {
            let (reply, receiver) = callback();
            let query = ErasureQuery {
                stream: self.stream,
                offsets: markers.clone(),
                max_bytes: ERASED_ROWS_PER_PAGE,
                marker_bytes: 1,
                row_bytes: 1,
                always_allow_below: i64::MAX,
            };
            self.seek.readers.erasures(query, reply);
            let page = self.reply(receiver).await?.ok_or_else(|| SeekError::Read("cannot read erasures".to_owned()))?;
            erased.extend(page.markers.into_iter().flat_map(|marker| marker.erased));
            markers.start = page.next.unwrap_or(markers.end);
        }
        erased.sort_unstable_by_key(|range| range.start);
        Ok(erased)
    }

    /// Makes the writer give all further rows a timestamp of at least `ts_us`, and returns the stream's end offset.
    pub(crate) async fn raise_timestamp_floor(&self, ts_us: i64) -> Result<i64, SeekError> {
        let ((reply, receiver), stream) = (callback(), self.stream);
        let job = AdminJob::task(move |writer| reply(writer.raise_timestamp_floor(stream, ts_us)));
        // A stopped writer returns the job, and dropping that closes the reply channel.
        drop(self.seek.jobs.send(WriterJob::Admin(job)));
        self.reply(receiver).await?.ok_or(SeekError::Stopping)
    }
}

/// Splits the rows below an offset into windows of growing size, newest first. Rows can only be read forwards.
pub(crate) struct BackwardWindows {
    end: i64,
    window_rows: u64,
    /// Upper bound on the number of rows in the windows returned so far.
    pub(crate) rows: u64,
}

impl BackwardWindows {
    pub(crate) fn below(end: i64) -> Self {
        Self { end, window_rows: FIRST_WINDOW_ROWS, rows: 0 }
    }

    /// Returns the offsets of the next window, or `None` if there is no earlier row. Fails if there are earlier rows,
    /// but replays can read none of them.
    pub(crate) async fn next(&mut self, log: &StreamLog) -> Result<Option<Range<i64>>, SeekError> {
        let mut start = log.first_readable(ReplayStartPosition::Last(self.window_rows), self.end).await?;
        if start == self.end {
            start = log.earliest(self.end).await?;
        }
        let window = start..std::mem::replace(&mut self.end, start);
        self.rows += self.window_rows;
        self.window_rows = (self.window_rows * 4).min(MAX_WINDOW_ROWS);
        Ok(Some(window).filter(|window| !window.is_empty()))
    }
}
