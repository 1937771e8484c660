//! Adds erasure markers to the pages of a read (`docs/reference/http-api.md`, "Following erasures").

use std::ops::Range;

use streamcast_journal::{ErasurePage, ErasureQuery};
use tokio::sync::oneshot;

use super::page::PageOfRows;
use super::render;
use crate::batches::error::BatchApiError;
use crate::batches::service::{BatchApiStreamHandle, HttpBatchApiBackend};

/// Upper bound of the bytes that a marker takes in any response format, without its ids.
const MARKER_BYTES: usize = 256;

/// Bytes of one entry id in a JSON array.
const ENTRY_ID_BYTES: usize = 29;

impl HttpBatchApiBackend {
    /// Reads the markers among `offsets`, whose rows are in `frames`, up to `max_bytes` of response. A marker that does
    /// not fit is still returned if it would be the first item of `page`, so that every read makes progress.
    pub(super) async fn read_erasures(
        &self,
        stream: &BatchApiStreamHandle,
        page: &PageOfRows,
        (offsets, frames): (Range<i64>, &[u8]),
        max_bytes: usize,
    ) -> Result<ErasurePage, BatchApiError> {
        let mut first_row = offsets.end;
        render::for_each_row(frames, |offset, _, _| {
            first_row = offset;
            false
        });
        let query = ErasureQuery {
            stream: stream.journal_id,
            always_allow_below: if page.is_empty() { first_row } else { offsets.start },
            offsets,
            max_bytes,
            marker_bytes: MARKER_BYTES,
            row_bytes: ENTRY_ID_BYTES,
        };
        let (reply, response) = oneshot::channel();
        // The HTTP request may have been cancelled, so ignore a closed reply channel.
        self.readers.erasures(query, Box::new(move |found| drop(reply.send(found))));
        match response.await {
            // The markers of a stream that was deleted meanwhile may be incomplete.
            Ok(Some(found)) => self.check_served(stream).map(|()| found),
            Ok(None) | Err(_) => Err(self.read_failed(stream, "cannot read the erasure markers")),
        }
    }
}

/// Removes the rows from `offset` on, and returns the number of rows that remain.
pub(super) fn truncate_at(frames: &mut Vec<u8>, offset: i64) -> usize {
    let (mut rows, mut bytes) = (0, 0);
    render::for_each_frame(frames, |row, _, _, length| {
        if row < offset {
            (rows, bytes) = (rows + 1, bytes + length);
        }
        row < offset
    });
    frames.truncate(bytes);
    rows
}
