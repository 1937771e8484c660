//! Requests for replay pages, their filters and limits, and the pages returned.

use std::sync::{Arc, Weak};

use streamcast_proto::{CompiledFilter, ConflationKey, EventTimeWindow};

use super::encoder::{PageEncoder, RowPage};

/// Shared filter that selects the rows of a replay.
pub type ReplayFilter = Arc<dyn RowMatcher>;

/// Row selection for a replay, implemented by a compiled [`CompiledFilter`] or any closure over the row's bytes.
pub trait RowMatcher: Send + Sync {
    /// Whether the canonically encoded `row` passes the filter.
    fn accepts(&self, row: &[u8]) -> bool;

    /// The compiled predicate, if there is one. Only replays with a predicate can share cached pages.
    fn predicate(&self) -> Option<&CompiledFilter> {
        None
    }

    /// The event times outside which no row passes. Files and row groups without such times are not read.
    fn time_window(&self) -> Option<&EventTimeWindow> {
        self.predicate()?.time_window()
    }

    /// Key columns for conflation. If present, a page may omit rows that a later row with the same key supersedes.
    fn latest_by(&self) -> Option<&ConflationKey> {
        None
    }
}

impl<F: Fn(&[u8]) -> bool + Send + Sync> RowMatcher for F {
    fn accepts(&self, row: &[u8]) -> bool {
        self(row)
    }
}

impl RowMatcher for EventTimeWindow {
    fn accepts(&self, row: &[u8]) -> bool {
        self.contains(row)
    }

    fn time_window(&self) -> Option<&EventTimeWindow> {
        Some(self)
    }
}

impl RowMatcher for CompiledFilter {
    fn accepts(&self, row: &[u8]) -> bool {
        self.matches(row)
    }

    fn predicate(&self) -> Option<&CompiledFilter> {
        Some(self)
    }
}

/// Remaining row and byte budget of a response that is assembled from several pages.
///
/// Applying the limit while reading matters: truncating a page afterwards would leave the Parquet reader past the
/// resume offset, and the next request would have to fetch and decode the file again.
#[derive(Debug, Clone, Copy)]
pub struct RemainingResponseLimits {
    /// Number of rows that may still be added to the response.
    pub rows: usize,
    /// Number of bytes that may still be added to the response, including the per-row overhead.
    pub bytes: usize,
    /// Bytes that each row counts against the response's size limit in addition to its size in the page. Not
    /// applied to rows that are read as record batches.
    pub row_overhead_bytes: usize,
    /// Whether the first row is returned even if it exceeds the response's byte limit.
    pub always_allow_first: bool,
}

impl RemainingResponseLimits {
    /// Whether `rows` rows that take `page_bytes` in a page fit within the response's row and byte limits.
    #[must_use]
    pub fn covers(&self, rows: usize, page_bytes: usize) -> bool {
        rows <= self.rows
            && (page_bytes + rows * self.row_overhead_bytes <= self.bytes || (self.always_allow_first && rows == 1))
    }
}

/// Request for one page of a replay.
pub struct ReplayPageRequest<E: PageEncoder = RowPage> {
    /// Journal id of the stream.
    pub stream: u32,
    /// First offset to read.
    pub from: i64,
    /// Exclusive end offset of the replay.
    pub until: i64,
    /// Size limit of the page, as the encoder measures it. A single larger row is returned as a page of its own.
    pub max_bytes: usize,
    /// Remaining row and byte limit of a response that spans several pages. Unlike `max_bytes`, it can result in an
    /// empty page.
    pub budget: Option<RemainingResponseLimits>,
    /// Filter for the rows; `None` returns all rows.
    pub filter: Option<ReplayFilter>,
    /// Cancellation token: the read is skipped if no strong reference remains. Peers can reconnect faster than pages
    /// are read.
    pub requester: Option<Weak<()>>,
    /// Builds the page from the rows.
    pub encoder: E,
    /// Callback that receives the requested replay page. Called exactly once, normally on a reader thread.
    pub reply: Box<dyn FnOnce(ReplayPage<E::Page>) + Send>,
}

impl<E: PageEncoder> ReplayPageRequest<E> {
    /// Wraps the encoder in another one that produces the same type of page.
    pub fn map_encoder<W: PageEncoder<Page = E::Page>>(self, wrap: impl FnOnce(E) -> W) -> ReplayPageRequest<W> {
        let Self { stream, from, until, max_bytes, budget, filter, requester, encoder, reply } = self;
        ReplayPageRequest { stream, from, until, max_bytes, budget, filter, requester, encoder: wrap(encoder), reply }
    }
}

impl<E: PageEncoder> std::fmt::Debug for ReplayPageRequest<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { stream, from, until, .. } = self;
        f.debug_struct("ReplayPageRequest")
            .field("stream", stream)
            .field("from", from)
            .field("until", until)
            .finish_non_exhaustive()
    }
}

/// Result of a [`ReplayPageRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayPage<P = RowPage> {
    /// A page of rows, which is empty if the filter matched none of the scanned rows.
    Rows {
        /// The output of the request's encoder.
        data: P,
        /// Number of rows that were passed to the encoder.
        rows: u32,
        /// Offset at which the next page starts.
        next: i64,
        /// Whether this is the last page: the replay has reached its requested end offset.
        done: bool,
    },
    /// Error: the rows of the replay page could not be read. Holds a message for the operator.
    Failed(String),
}
