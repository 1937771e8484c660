//! A queued page request. The request's encoder type is erased here, so that one queue holds all requests.

use std::sync::Weak;

use rusqlite::Connection;

use super::archive::RowArchive;
use super::encoder::{PageEncodeError, PageEncoder, RowPage, StoredRow};
use super::page::{self, PageExtent, PageReadError, ReplayPageQuery};
use super::page_cache::ReplayPageCache;
use super::request::{RemainingResponseLimits, ReplayFilter, ReplayPage, ReplayPageRequest};

/// A [`ReplayPageRequest`] with any encoder.
pub(crate) struct QueuedPageRequest {
    pub stream: u32,
    pub from: i64,
    pub until: i64,
    pub max_bytes: usize,
    pub budget: Option<RemainingResponseLimits>,
    pub filter: Option<ReplayFilter>,
    pub requester: Option<Weak<()>>,
    pub job: Box<dyn PageJob>,
}

impl<E: PageEncoder> From<ReplayPageRequest<E>> for QueuedPageRequest {
    fn from(request: ReplayPageRequest<E>) -> Self {
        let ReplayPageRequest { stream, from, until, max_bytes, budget, filter, requester, encoder, reply } = request;
        let job = Box::new(EncodingJob { encoder, page: None, reply });
        Self { stream, from, until, max_bytes, budget, filter, requester, job }
    }
}

/// The storage that a reader thread reads a page from, and the state of its queue.
#[derive(Clone, Copy)]
pub(crate) struct PageSource<'a> {
    pub connection: &'a Connection,
    pub archive: &'a dyn RowArchive,
    pub cache: &'a ReplayPageCache,
    /// Whether rows in an object store are left to another thread.
    pub local_only: bool,
    /// Whether other requests are queued. Caching a page copies it, so it is skipped otherwise.
    pub is_contended: bool,
    /// Whether several queued requests start near this one.
    pub has_peers: bool,
}

/// The encoder and the reply callback of a request.
pub(crate) trait PageJob: Send {
    /// Reads and encodes the page. Returns `None`, and may be called again, if the rows are remote and
    /// `source.local_only` is set.
    fn read(
        &mut self,
        source: PageSource<'_>,
        query: &ReplayPageQuery<'_>,
    ) -> Result<Option<PageExtent>, PageReadError>;

    /// Adds a row that the caller has read; see [`PageEncoder::push`].
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool;

    /// Completes the page of the rows that were pushed.
    fn finish(&mut self) -> Result<(), PageEncodeError>;

    /// Passes the page that was read, or the reason for a failure, to the callback.
    fn reply(self: Box<Self>, outcome: Result<PageExtent, String>);
}

struct EncodingJob<E: PageEncoder> {
    encoder: E,
    page: Option<E::Page>,
    reply: Box<dyn FnOnce(ReplayPage<E::Page>) + Send>,
}

impl<E: PageEncoder> PageJob for EncodingJob<E> {
    fn read(
        &mut self,
        source: PageSource<'_>,
        query: &ReplayPageQuery<'_>,
    ) -> Result<Option<PageExtent>, PageReadError> {
        let Some((page, extent)) = read_page(source, query, &mut self.encoder)? else { return Ok(None) };
        self.page = Some(page);
        Ok(Some(extent))
    }

    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        self.encoder.push(row, max_bytes)
    }

    fn finish(&mut self) -> Result<(), PageEncodeError> {
        self.page = Some(self.encoder.finish()?);
        Ok(())
    }

    fn reply(self: Box<Self>, outcome: Result<PageExtent, String>) {
        (self.reply)(match (outcome, self.page) {
            (Ok(PageExtent { rows, next, done }), Some(data)) => ReplayPage::Rows { data, rows, next, done },
            (outcome, _) => ReplayPage::Failed(outcome.err().unwrap_or_default()),
        });
    }
}

/// Serves `query` from the cheapest source that has its rows: a cached page with the same encoding, cached rows, or
/// storage.
pub(crate) fn read_page<E: PageEncoder>(
    source: PageSource<'_>,
    query: &ReplayPageQuery<'_>,
    encoder: &mut E,
) -> Result<Option<(E::Page, PageExtent)>, PageReadError> {
    let PageSource { connection, archive, cache, local_only, .. } = source;
    page::check_not_expired(connection, archive, query)?;
    if let Some(key) = encoder.cache_key()
        && let Some(hit) = cache.encoded_page(connection, query, key)?
    {
        return Ok(Some(hit));
    }
    let read_shared =
        |all: &ReplayPageQuery<'_>, rows: &mut RowPage| page::read(connection, archive, all, local_only, rows, None);
    let cached = match query.filter {
        None => cache.rows(connection, query, encoder)?,
        Some(_) => {
            let extent = cache.filtered_rows(connection, query, encoder, source.has_peers.then_some(read_shared))?;
            extent.map(|extent| (extent, false))
        }
    };
    let is_shareable = source.is_contended && query.is_unfiltered();
    // An encoded page is cached only if other replays are likely to start at the same offset, or if there are no rows
    // to cache because they arrived as record batches.
    let (extent, caches_encoded) = if let Some(cached) = cached {
        cached
    } else {
        let mut copy = is_shareable.then(RowPage::default);
        let Some(extent) = page::read(connection, archive, query, local_only, encoder, copy.as_mut())? else {
            return Ok(None);
        };
        (extent, copy.and_then(|rows| cache.insert_rows(query, extent, rows, false)).is_none())
    };
    let bytes = encoder.bytes();
    let page = encoder.finish().map_err(|error| PageReadError::Unreadable(error.to_string()))?;
    if let Some(key) = encoder.cache_key().filter(|_| is_shareable && caches_encoded) {
        cache.insert_encoded(query, extent, key, &page, bytes);
    }
    Ok(Some((page, extent)))
}
