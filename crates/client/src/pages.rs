//! Rows that lie further back than a replay reaches, page by page over HTTP (batches.md, "Reading").

use std::collections::{HashMap, HashSet, VecDeque};
use std::pin::Pin;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use streamcast_proto::schema::json;

use super::address::Address;
use super::control::Control;
use super::error::ClientError;
use super::row::Row;
use super::transport::Trust;

/// So many pages in a row may end where they began. A broker gives one when it has stood still for seconds.
const MAX_IDLE_PAGES: usize = 5;

type Fetch = Pin<Box<dyn Future<Output = Result<(u16, Bytes), ClientError>> + Send>>;

/// The rows of a stream from an offset on, up to its end.
pub(super) struct Pages {
    control: Control,
    /// The target of every page, but for where it begins.
    target: String,
    /// The page that is on its way. Kept here, so that nobody who stops waiting has it sent again.
    fetch: Option<Fetch>,
    /// Rows that have come.
    rows: VecDeque<Row>,
    /// Where the next page begins, as its query says it; `None` behind the last one.
    next: Option<String>,
    /// Offset behind the last row when reading began.
    end: u64,
    /// The least offset that the next row may have.
    least: u64,
    /// How many of the last pages have ended where they began.
    idle_pages: usize,
    /// Where rows begin, if the broker has said that those asked for are not kept any more.
    earliest: Option<u64>,
    /// The columns of a key, if only the latest row of each is wanted.
    conflate: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Page<'p> {
    #[serde(borrow)]
    entries: Vec<Entry<'p>>,
    cursor: String,
    head: String,
}

#[derive(Deserialize)]
struct Entry<'p> {
    offset: u64,
    ts: i64,
    #[serde(borrow)]
    entry: &'p RawValue,
}

impl Pages {
    /// The rows that match `filter` from `offset` on, of the stream with this `id`; `end` is where it ends now.
    pub fn new(address: &Address, trust: &Trust, id: &str, (offset, end): (u64, u64), filter: Option<&str>) -> Self {
        Self {
            control: Control::at(address.clone(), trust.clone()),
            target: Address::page_target(id, filter),
            fetch: None,
            rows: VecDeque::new(),
            next: Some(format!("offset={offset}")),
            end,
            least: offset,
            idle_pages: 0,
            earliest: None,
            conflate: None,
        }
    }

    /// Of the rows of a page that have the same in these `columns` only the last, as in a conflated replay (wire.md section 6.4).
    pub fn conflated(self, columns: Option<Vec<String>>) -> Self {
        Self { conflate: columns, ..self }
    }

    /// Offset behind the last row when reading began: every row before it has been handed out when there are no more.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The first offset that can be read, once a page was refused for lying before it.
    pub fn earliest(&self) -> Option<u64> {
        self.earliest
    }

    /// The next row, or `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// When the broker cannot be reached or refuses.
    pub async fn next(&mut self) -> Result<Option<Row>, ClientError> {
        while self.rows.is_empty() && self.next.is_some() {
            self.turn().await?;
        }
        Ok(self.rows.pop_front())
    }

    /// Fetches the next page, if there is one. Cancel-safe.
    ///
    /// # Errors
    /// As [`Pages::next`].
    pub async fn turn(&mut self) -> Result<(), ClientError> {
        let Some(from) = &self.next else { return Ok(()) };
        let fetch = self.fetch.get_or_insert_with(|| {
            let (control, target) = (self.control.clone(), format!("{}&{from}", self.target));
            Box::pin(async move { control.fetch(&target).await })
        });
        let fetched = fetch.await;
        self.fetch = None;
        match fetched? {
            (200, body) => self.take(&body),
            (status, body) => {
                let refusal: Value = json::deserialize(&body).unwrap_or_default();
                self.earliest = refusal["error"]["details"]["earliestOffset"].as_u64();
                Err(ClientError::Http { status, wanted: "a page of rows" })
            }
        }
    }

    fn take(&mut self, body: &[u8]) -> Result<(), ClientError> {
        let page: Page<'_> = serde_json::from_slice(body)
            .map_err(|error| ClientError::Protocol(format!("no page of rows ({error})")))?;
        for Entry { offset, ts, entry } in &page.entries {
            if *offset < self.least {
                return Err(goes_round(&format!("offset {offset} came where {} was due", self.least)));
            }
            self.rows.push_back(Row::parse(format!("[{offset},{ts},{}]", entry.get()).into())?);
            self.least = offset + 1;
        }
        if let Some(columns) = &self.conflate {
            keep_latest(&mut self.rows, columns);
        }
        let is_last = page.cursor == page.head || page.entries.last().is_some_and(|last| last.offset + 1 >= self.end);
        let next = (!is_last).then(|| format!("after={}", page.cursor));
        self.idle_pages = if next == self.next { self.idle_pages + 1 } else { 0 };
        if self.idle_pages > MAX_IDLE_PAGES {
            return Err(goes_round("the cursor stays the same"));
        }
        self.next = next;
        Ok(())
    }
}

/// Leaves out every row behind which there is one with the same text in `columns`. What is absent is null.
fn keep_latest(rows: &mut VecDeque<Row>, columns: &[String]) {
    let key = |row: &Row| -> Option<Vec<String>> {
        let values: HashMap<String, &RawValue> = serde_json::from_str(row.json()).ok()?;
        Some(columns.iter().map(|column| values.get(column).map_or("null", |value| value.get()).to_owned()).collect())
    };
    let mut later = HashSet::new();
    for row in std::mem::take(rows).into_iter().rev() {
        if key(&row).is_none_or(|key| later.insert(key)) {
            rows.push_front(row);
        }
    }
}

fn goes_round(how: &str) -> ClientError {
    ClientError::Protocol(format!("pages of rows do not get on: {how} (is there a cache that leaves out the query?)"))
}
