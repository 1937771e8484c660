//! Streaming reads, chunk by chunk: either up to the current head, or following the stream until the client
//! disconnects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_columnar::ArrowRowFormat;
use streamcast_journal::StoredRow;

use super::coalesce::{CachedReadPage, MAX_CACHED_READ_BYTES};
use super::page::{NEAR_HEAD_OFFSETS, ReadRequest};
use crate::ErrorKind;
use crate::entries::error::RequestError;
use crate::entries::limits::MAX_PAGE_ROWS;
use crate::entries::service::{DurableStream, StreamService};
use crate::entries::waiters::NewRowsSubscription;

/// Maximum bytes of rows in one chunk.
const CHUNK_BYTES: usize = 512 << 10;

/// Delay before a row that did not fit the memory budget is read again. The row is not held in memory meanwhile.
const BUDGET_RETRY_DELAY: Duration = Duration::from_secs(1);

impl StreamService {
    /// Reads one page of the stream `name` from the offset `from`, or from its earliest row, for an in-process
    /// subscriber. Waits until `deadline` for rows. Passes them to `visit`, and returns the `from` of the next call.
    ///
    /// # Errors
    /// Those of a long poll, and `Gone` if the stream's UUID is not `stream_id`.
    pub async fn read_rows(
        &self,
        (name, stream_id): (&str, &str),
        from: Option<i64>,
        deadline: Instant,
        visit: impl FnMut(StoredRow<'_>),
    ) -> Result<Option<i64>, RequestError> {
        let stream = self.find(name)?;
        if stream.served.stream_id.as_deref() != Some(stream_id) {
            return Err(RequestError::deleted(stream_id));
        }
        let request = ReadRequest {
            after: from,
            limit: MAX_PAGE_ROWS,
            filter: None,
            projection: None,
            is_following: true,
            with_erasures: false,
            skips_backfills: false,
            bound: None,
            account: None,
        };
        let page = self.read_or_wait(&stream, &request, deadline, || {}).await?;
        page.iter().for_each(visit);
        Ok(page.next.or(from))
    }
}

/// A read that yields a stream's rows chunk by chunk, for downloads and server-sent events.
pub struct StreamingRead {
    service: Arc<StreamService>,
    stream: Arc<DurableStream>,
    request: ReadRequest,
    /// The first page of rows. It is read before the HTTP response starts, so that a failure can still be sent as an
    /// error status.
    first: Option<Arc<CachedReadPage>>,
    /// Exclusive end offset, or `None` to follow the stream indefinitely.
    until: Option<i64>,
    watch: Option<NewRowsSubscription>,
    is_out_of_memory: bool,
    /// Set if further chunks are read as record batches in this format.
    batch_format: Option<ArrowRowFormat>,
}

impl StreamingRead {
    /// Starts a read that ends at the current head. Reads the first chunk, so that errors surface before the response
    /// starts.
    ///
    /// # Errors
    /// As [`StreamService::read_until`].
    pub async fn to_head(
        service: Arc<StreamService>,
        stream: Arc<DurableStream>,
        request: ReadRequest,
    ) -> Result<Self, RequestError> {
        let head = stream.end();
        let until = Some(service.bound_end(&stream, &request).await?.map_or(head, |end| end.min(head)));
        let mut follower = Self {
            service,
            stream,
            request,
            first: None,
            until,
            watch: None,
            is_out_of_memory: false,
            batch_format: None,
        };
        follower.first = Some(follower.read().await?);
        Ok(follower)
    }

    /// Starts a read that follows the stream indefinitely.
    ///
    /// # Errors
    /// As [`StreamService::read_until`].
    pub async fn follow(
        service: Arc<StreamService>,
        stream: Arc<DurableStream>,
        request: ReadRequest,
    ) -> Result<Self, RequestError> {
        let (watch, request) =
            (Some(service.waiters.watch(stream.journal_id)), ReadRequest { is_following: true, ..request });
        let mut follower = Self {
            service,
            stream,
            request,
            first: None,
            until: None,
            watch,
            is_out_of_memory: false,
            batch_format: None,
        };
        follower.first = Some(follower.read().await?);
        Ok(follower)
    }

    /// Lets the chunks after the first be record batches in `format`, if the read returns every row of its range.
    pub fn prefer_batches(&mut self, format: ArrowRowFormat) {
        let ReadRequest { filter, skips_backfills, .. } = &self.request;
        self.batch_format =
            (filter.is_none() && !skips_backfills && self.request.snapshot().is_none()).then_some(format);
    }

    /// The stream being read.
    #[must_use]
    pub fn stream(&self) -> &Arc<DurableStream> {
        &self.stream
    }

    /// The chunk that was read at the start. It is empty once [`StreamingRead::next`] has been called.
    #[must_use]
    pub fn first_page(&self) -> Arc<CachedReadPage> {
        self.first.clone().unwrap_or_default()
    }

    /// Exclusive end offset of the read; `None` if the read is unbounded or the stream is empty.
    #[must_use]
    pub fn until(&self) -> Option<i64> {
        self.until.filter(|until| *until > self.stream.served.first_offset)
    }

    /// Returns true if the last read returned no rows because the next row did not fit in the memory budget for
    /// responses.
    #[must_use]
    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory
    }

    /// Returns the next chunk, which is empty if no row arrived by `deadline`, or `None` at the end of the read.
    ///
    /// # Errors
    /// As [`StreamService::read_until`].
    pub async fn next(&mut self, deadline: Instant) -> Result<Option<Arc<CachedReadPage>>, RequestError> {
        if let Some(first) = self.first.take()
            && !first.is_empty()
        {
            return Ok(Some(first));
        }
        loop {
            let page = match &self.watch {
                None if self.request.after.is_none_or(|after| self.until.is_some_and(|until| after >= until)) => {
                    return Ok(None);
                }
                None => {
                    self.service.check_served(&self.stream)?;
                    self.read().await
                }
                Some(_) if self.service.is_finished(&self.stream, &self.request, self.request.after).await? => {
                    return Ok(None);
                }
                Some(watch) => {
                    let (request, max_bytes) = self.next_request();
                    let next = self.service.read_next(&self.stream, &request, watch, max_bytes, deadline).await;
                    next.inspect(|next| self.request.after = next.next)
                }
            };
            // On error `Busy` (a large row did not fit in the memory budget), sleep and retry: the HTTP response has
            // already started, so the error status can no longer be sent.
            self.is_out_of_memory = page.as_ref().is_err_and(|error| error.kind == ErrorKind::Busy);
            let page = if self.is_out_of_memory {
                tokio::time::sleep(BUDGET_RETRY_DELAY).await;
                Arc::default()
            } else {
                page?
            };
            if !page.is_empty() || Instant::now() >= deadline {
                return Ok(Some(page));
            }
        }
    }

    /// Returns the parameters and byte limit of the next read for a client that tails a stream. If the client lags far
    /// behind, reads are aligned to multiples of [`NEAR_HEAD_OFFSETS`] and kept small, so that lagging clients request
    /// the same ranges and hit the read cache.
    fn next_request(&self) -> (ReadRequest, usize) {
        let request = self.request.clone();
        match request.lag(self.stream.end()).filter(|(_, items)| *items > NEAR_HEAD_OFFSETS) {
            Some((after, _)) => (
                ReadRequest { limit: (NEAR_HEAD_OFFSETS - after % NEAR_HEAD_OFFSETS) as usize, ..request },
                MAX_CACHED_READ_BYTES,
            ),
            None => (request, CHUNK_BYTES),
        }
    }

    async fn read(&mut self) -> Result<Arc<CachedReadPage>, RequestError> {
        if let Some((format, range)) = self.batch_format.as_ref().zip(self.request.after.zip(self.until))
            && let Some(page) = self.service.read_batch(&self.stream, &self.request, range, format).await?
        {
            self.request.after = page.next;
            return Ok(CachedReadPage::new(page));
        }
        let page = match self.until {
            None => {
                let (request, max_bytes) = self.next_request();
                self.service.read_shared(&self.stream, &request, max_bytes, None).await?
            }
            until => {
                CachedReadPage::new(self.service.read_until(&self.stream, &self.request, until, CHUNK_BYTES).await?)
            }
        };
        self.request.after = page.next;
        Ok(page)
    }
}
