//! Paginated HTTP reads of rows that are too old for a replay (docs/reference/http-api.md#reading).

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use streamcast_proto::{ConflationKey, GreetingFrame, RowFieldIndex, Schema, json};

use super::connection::RowFrame;
use crate::address::{PAGE_ROWS, StreamAddress};
use crate::control::{ControlApiClient, RawHttpResponse};
use crate::error::{ClientError, HttpStatusError};
use crate::tls::TlsTrustStore;

/// A paginated HTTP read of rows fails after too many consecutive pages that make no progress. This is the limit; it
/// allows a few, because a briefly stalled broker can return such a page.
const MAX_IDLE_PAGES: usize = 5;

type HttpPageRequestFuture = Pin<Box<dyn Future<Output = Result<RawHttpResponse, ClientError>> + Send>>;

/// Reads a stream's rows over HTTP, page by page, from an offset up to the frontier.
pub(crate) struct HttpRowPageReader {
    control: ControlApiClient,
    /// URL path and query shared by all page requests. Each request adds its own start position.
    target: String,
    /// The page request in flight. Stored here so that cancelling `next` does not restart the request.
    fetch: Option<HttpPageRequestFuture>,
    /// Rows fetched over HTTP that have not been returned to the caller yet.
    rows: VecDeque<RowFrame>,
    /// Query parameter with the next page's start position; `None` after the last page.
    next: Option<String>,
    /// Offset at which the HTTP read ends: the stream's frontier (end offset) when reading started.
    end: u64,
    /// Lowest offset accepted for the next row read over HTTP, since offsets must increase.
    min_offset: u64,
    /// Number of consecutive HTTP responses whose pagination cursor did not advance.
    idle_pages: usize,
    /// Earliest available offset, if the broker reported that the requested rows were evicted.
    earliest: Option<u64>,
    /// Conflation key columns, if the subscription is conflated.
    conflate: Option<ConflationKey>,
}

#[derive(Deserialize)]
struct HttpRowPageResponse<'p> {
    #[serde(borrow)]
    entries: Vec<HttpPageRow<'p>>,
    cursor: String,
    head: String,
}

#[derive(Deserialize)]
struct HttpPageRow<'p> {
    offset: u64,
    ts: i64,
    #[serde(borrow)]
    entry: &'p RawValue,
}

impl HttpRowPageReader {
    /// Creates a reader for the rows in `offset..end` that match `filter`, on the stream with UUID `id`.
    pub(crate) fn new(
        address: &StreamAddress,
        trust: &TlsTrustStore,
        id: &str,
        offsets: (u64, u64),
        filter: Option<&str>,
    ) -> Result<Self, ClientError> {
        Ok(Self::with_client(ControlApiClient::for_address(address.clone(), trust)?, address, id, offsets, filter))
    }

    fn with_client(
        control: ControlApiClient,
        address: &StreamAddress,
        id: &str,
        (offset, end): (u64, u64),
        filter: Option<&str>,
    ) -> Self {
        let selection = [address.columns_parameter(), address.backfills_parameter()].into_iter().flatten();
        let parameters: String =
            selection.chain(address.continued_range().query()).map(|it| format!("&{it}")).collect();
        Self {
            control,
            target: StreamAddress::page_target(id, filter) + &parameters,
            fetch: None,
            rows: VecDeque::new(),
            next: Some(format!("offset={offset}")),
            end,
            min_offset: offset,
            idle_pages: 0,
            earliest: None,
            conflate: None,
        }
    }

    /// Keeps only the last row per conflation key within each page, like a conflated replay
    /// (docs/reference/protocol.md#conflation). Keeps all rows if a projection omits a key column.
    pub(crate) fn conflated(self, greeting: &GreetingFrame) -> Self {
        let is_received = |name: &String| greeting.columns.as_ref().is_none_or(|columns| columns.contains(name));
        let names = greeting.conflate.as_ref().filter(|names| names.iter().all(is_received));
        let schema = greeting.schema.as_ref().and_then(|schema| Schema::compile_types(schema).ok());
        Self { conflate: names.and_then(|names| ConflationKey::new(names, schema.as_ref()).ok()), ..self }
    }

    /// Returns the exclusive end offset of the HTTP read, which is the stream's frontier when reading started.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the earliest available offset, if a page request failed because its rows were evicted.
    pub(crate) fn earliest(&self) -> Option<u64> {
        self.earliest
    }

    /// Returns the next row, or `None` after the last page. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError`] if the broker is unreachable or rejects the request.
    pub(crate) async fn next(&mut self) -> Result<Option<RowFrame>, ClientError> {
        while self.rows.is_empty() && self.next.is_some() {
            self.fetch_page().await?;
        }
        Ok(self.rows.pop_front())
    }

    /// Fetches the next page, if any. Cancel-safe.
    ///
    /// # Errors
    /// As [`HttpRowPageReader::next`].
    pub(crate) async fn fetch_page(&mut self) -> Result<(), ClientError> {
        let Some(from) = &self.next else { return Ok(()) };
        let fetch = self.fetch.get_or_insert_with(|| {
            let (control, target) = (self.control.clone(), format!("{}&{from}", self.target));
            Box::pin(async move { control.fetch(&target).await })
        });
        let fetched = fetch.await;
        self.fetch = None;
        match fetched? {
            RawHttpResponse { status: 200, body, .. } => self.accept_page(&body),
            RawHttpResponse { status, body, .. } => {
                let error_body: Value = json::deserialize(&body).unwrap_or_default();
                self.earliest = error_body["error"]["details"]["earliestOffset"].as_u64();
                Err(HttpStatusError::from_status(status).into())
            }
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the target type contains no `serde_json::Value`")]
    fn accept_page(&mut self, body: &[u8]) -> Result<(), ClientError> {
        let page: HttpRowPageResponse<'_> = serde_json::from_slice(body)
            .map_err(|error| ClientError::Protocol(format!("invalid page of rows: {error}")))?;
        for HttpPageRow { offset, ts, entry } in &page.entries {
            if *offset < self.min_offset {
                return Err(ClientError::CatchUpStalled(format!(
                    "got offset {offset}, expected at least {}",
                    self.min_offset
                )));
            }
            self.rows.push_back(RowFrame::parse(format!("[{offset},{ts},{}]", entry.get()).into())?);
            self.min_offset = offset + 1;
        }
        if let Some(key) = &self.conflate {
            keep_latest(&mut self.rows, key);
        }
        let is_last = page.cursor == page.head || page.entries.last().is_some_and(|last| last.offset + 1 >= self.end);
        let next = (!is_last).then(|| format!("after={}", page.cursor));
        self.idle_pages = if next == self.next { self.idle_pages + 1 } else { 0 };
        if self.idle_pages > MAX_IDLE_PAGES {
            return Err(ClientError::CatchUpStalled("the cursor does not advance".to_owned()));
        }
        self.next = next;
        Ok(())
    }
}

/// The first rows of a read over HTTP.
#[derive(Debug)]
pub struct FirstRows {
    /// The rows, in offset order. There is at least one unless `is_complete`.
    pub rows: VecDeque<RowFrame>,
    /// Whether the read has no further rows below the stream's current end.
    pub is_complete: bool,
}

/// Reads up to `limit` rows from `offset` on that are in the time range of `address`, from the stream with the UUID
/// `stream_id`, over the connections of `client`. Unlike a replay, this is not subject to `max_replay`.
///
/// # Errors
/// [`ClientError`] if the broker is unreachable or rejects the request.
pub async fn read_first_rows(
    client: &ControlApiClient,
    address: &StreamAddress,
    stream_id: &str,
    offset: u64,
    limit: usize,
) -> Result<FirstRows, ClientError> {
    let client = client.with_address(address.clone());
    let mut reader = HttpRowPageReader::with_client(client, address, stream_id, (offset, u64::MAX), None);
    reader.target = reader.target.replacen(&format!("limit={PAGE_ROWS}"), &format!("limit={limit}"), 1);
    while reader.rows.is_empty() && reader.next.is_some() {
        reader.fetch_page().await?;
    }
    Ok(FirstRows { rows: reader.rows, is_complete: reader.next.is_none() })
}

/// Keeps only the last row for each value of `key`.
fn keep_latest(rows: &mut VecDeque<RowFrame>, key: &ConflationKey) {
    let mut index = RowFieldIndex::new();
    let mut later = HashSet::new();
    for row in std::mem::take(rows).into_iter().rev() {
        let mut value = Vec::new();
        index.scan(None, row.json().as_bytes());
        key.push(row.json().as_bytes(), &index, &mut value);
        if later.insert(value) {
            rows.push_front(row);
        }
    }
}
