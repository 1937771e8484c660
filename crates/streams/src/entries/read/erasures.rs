//! Adds erasure markers to the pages of a read (`docs/reference/http-api.md`, "Following erasures").

use std::ops::Range;

use streamcast_journal::{ErasurePage, ErasureQuery, RowPage};
use tokio::sync::oneshot;

use super::page::PageOfRows;
use crate::entries::error::RequestError;
use crate::entries::service::{DurableStream, StreamService};

/// Upper bound of the bytes that a marker takes in any response format, without its ids.
const MARKER_BYTES: usize = 256;

/// Bytes of one entry id in a JSON array.
const ENTRY_ID_BYTES: usize = 29;

impl StreamService {
    /// Reads the markers among `offsets`, whose rows are in `chunk`, up to `max_bytes` of response. A marker that does
    /// not fit is still returned if it would be the first item of `page`, so that every read makes progress.
    pub(super) async fn read_erasures(
        &self,
        stream: &DurableStream,
        page: &PageOfRows,
        (offsets, chunk): (Range<i64>, &RowPage),
        max_bytes: usize,
    ) -> Result<ErasurePage, RequestError> {
        let first_row = chunk.get(0).map_or(offsets.end, |row| row.offset);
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
