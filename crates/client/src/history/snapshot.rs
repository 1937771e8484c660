//! A stream's rows at a fixed point, as a table.

use std::fmt;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use streamcast_proto::{PublishFrameFormat, PublishFrameParser};
use streamcast_query::{
    OutputFormat, QueryEngine, QueryError, QueryRequest, RowPage, StreamSnapshot, StreamSource, UnsealedRows,
};

use super::batches::{RecordBatches, Scan};
use super::error::HistoryError;
use super::tables::{PublishedTables, signed};
use super::tail::Tail;
use super::view_filter::ViewFilter;
use crate::error::ClientError;
use crate::subscribe::connection::RowFrame;
use crate::subscribe::decode::decode_row;
use crate::subscribe::subscription::Row;

/// Name of the table in SQL.
const TABLE: &str = "log";

/// The rows of all logs of a stream up to a fixed point. Every read is complete or ends with an error.
///
/// The table `log` has `litelink_offset`, the columns of all logs, and `streamcast_ts`. A column is null in the rows
/// of a log that lacks it. Queries run in this process, on threads of their own. A snapshot holds no connection and no
/// lease, so reads fail once the broker has deleted its files. Clones are cheap.
///
/// # Examples
///
/// ```no_run
/// use futures_util::TryStreamExt as _;
/// use streamcast_client::{AsOf, Client, Snapshot};
///
/// # async fn example(client: Client) -> Result<(), streamcast_client::HistoryError> {
/// let now = client.snapshot("trades").as_of(AsOf::Latest).open().await?;
/// let totals = now.sql("SELECT side, sum(amount) FROM log GROUP BY side").await?.read_all().await?;
///
/// // Without a broker.
/// let published = Snapshot::builder("s3://bucket/prod/trades/trades.metadata/version-hint.text").open().await?;
/// let mut batches = published.range(1_000..).scan().columns(&["price"]).filter("price > 500").execute().await?;
/// while let Some(batch) = batches.try_next().await? {
///     println!("{} rows", batch.num_rows());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Snapshot {
    pub(super) tables: Arc<PublishedTables>,
    /// The selected rows from the end of `tables` on.
    pub(super) tail: Tail,
    /// Selected offsets. The start may be below the first unexpired offset, or above the end.
    pub(super) offsets: Range<u64>,
    pub(super) max_ts_us: Option<i64>,
    /// Time of the newest row that is published or was received.
    pub(super) newest_ts_us: Option<i64>,
    pub(super) filter: Option<Arc<ViewFilter>>,
    pub(super) engine: Arc<QueryEngine>,
}

impl Snapshot {
    /// Returns the lowest offset that the snapshot can contain. Retention raises it.
    #[must_use]
    pub fn start_offset(&self) -> u64 {
        self.offsets.start.max(self.tables.offsets.start).min(self.offsets.end)
    }

    /// Returns the offset above all rows of the snapshot. Unless it was taken as of a time, a subscription that starts
    /// there continues it without a gap.
    #[must_use]
    pub fn end_offset(&self) -> u64 {
        self.offsets.end
    }

    /// Returns the stream's UUID.
    #[must_use]
    pub fn stream_id(&self) -> &str {
        &self.tables.stream.stream_id
    }

    /// Returns the part of the snapshot that lies in `offsets`.
    #[must_use]
    pub fn range(&self, offsets: impl RangeBounds<u64>) -> Self {
        let start = match offsets.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match offsets.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        Self { offsets: start.max(self.offsets.start)..end.min(self.offsets.end), ..self.clone() }
    }

    /// Starts a query of the table `log` (docs/reference/sql.md). Dropping the future cancels it.
    ///
    /// # Errors
    /// [`HistoryError::Query`], here or from the result, if the SQL is invalid, a limit is exceeded or a file is
    /// unreadable.
    pub async fn sql(&self, query: &str) -> Result<RecordBatches, HistoryError> {
        self.sql_with(query, &[]).await
    }

    /// Like [`Self::sql`], with the values of `$1`, `$2` and so on (docs/reference/sql.md#parameters).
    ///
    /// # Errors
    /// As for [`Self::sql`].
    pub async fn sql_with(&self, query: &str, parameters: &[serde_json::Value]) -> Result<RecordBatches, HistoryError> {
        let mut request = QueryRequest::new(query, OutputFormat::Arrow);
        request.parameters = parameters.to_vec();
        request.as_of_ts_us = self.max_ts_us;
        request.row_condition = self.filter.as_ref().map(|filter| filter.condition.clone());
        RecordBatches::new(self.engine.execute(Arc::new(SnapshotSource(self.clone())), request).await?).await
    }

    /// Configures a read of the rows as record batches, in offset order.
    pub fn scan(&self) -> Scan {
        Scan::new(self.clone())
    }

    /// Returns the rows in offset order, as a subscription delivers them: each has the columns of its own log.
    ///
    /// A row that is not a `T` yields [`HistoryError::Decode`]. Any other error is the last item.
    pub fn rows<T: DeserializeOwned + Send + 'static>(&self) -> BoxStream<'static, Result<Row<T>, HistoryError>> {
        let filter = self.filter.clone();
        let decode = move |page: RowPage| {
            let rows = page.iter().filter(|row| filter.as_ref().is_none_or(|filter| filter.predicate.matches(row.2)));
            let rows = rows.map(|(offset, ts_us, row)| {
                let data = decode_row(row).map_err(|error| HistoryError::decode(offset, error))?;
                Ok(Row { offset: Some(offset.unsigned_abs()), ts: Some(ts_us), data })
            });
            stream::iter(rows.collect::<Vec<_>>())
        };
        self.contents().into_pages(self.max_ts_us).map_err(HistoryError::from).map_ok(decode).try_flatten().boxed()
    }

    fn contents(&self) -> StreamSnapshot {
        let mut contents = self.tables.select(&self.offsets);
        let offsets = signed(self.tables.offsets.end)..signed(self.offsets.end);
        if let Some(live) = contents.logs.last_mut().filter(|_| !offsets.is_empty()) {
            live.unsealed = Some(UnsealedRows { offsets, reader: Arc::new(self.tail.clone()) });
        }
        contents
    }

    /// Extends the snapshot by a row from the broker, unless it already covers that offset.
    pub(super) fn append(&mut self, frame: &RowFrame, parser: &mut PublishFrameParser) -> Result<(), HistoryError> {
        let (Some(offset), Some(ts_us)) = (frame.offset, frame.ts) else {
            return Err(ClientError::Protocol("a row has no offset or no timestamp".to_owned()).into());
        };
        if offset >= self.offsets.end.max(self.offsets.start) {
            // The Python server sends live rows as they were published, not in canonical form.
            let parsed =
                parser.parse(self.tables.row_schema.as_ref(), PublishFrameFormat::Plain, frame.json().as_bytes());
            let rows = parsed.map_err(|error| HistoryError::decode(signed(offset), error))?.rows;
            if self.filter.as_ref().is_none_or(|filter| filter.predicate.matches(rows.row(0))) {
                self.tail.push(signed(offset), ts_us, rows.row(0));
            }
        }
        self.offsets.end = self.offsets.end.max(offset + 1);
        self.newest_ts_us = self.newest_ts_us.max(Some(ts_us));
        Ok(())
    }

    pub(super) fn check_tail(&self, max_tail: usize) -> Result<(), HistoryError> {
        if self.tail.row_count() > max_tail {
            return Err(HistoryError::TailTooLong { max_tail, published_end: self.tables.offsets.end });
        }
        Ok(())
    }

    /// Replaces the tables by newer ones, extends the snapshot to their end and drops the tail's rows that they have.
    pub(super) fn rebase(&mut self, tables: PublishedTables) {
        // Rebases can finish out of order. Retention and migrations change the tables without adding rows.
        let version =
            |tables: &PublishedTables| (tables.offsets.end, tables.offsets.start, tables.stream.snapshot.logs.len());
        if version(&tables) >= version(&self.tables) {
            self.tail.truncate_before(signed(tables.offsets.end));
            self.offsets.end = self.offsets.end.max(tables.offsets.end);
            self.newest_ts_us = self.newest_ts_us.max(tables.newest_ts_us);
            self.tables = Arc::new(tables);
        }
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offsets = self.start_offset()..self.end_offset();
        f.debug_struct("Snapshot").field("stream", &self.tables.stream.name).field("offsets", &offsets).finish()
    }
}

/// Presents a snapshot to the engine as its only table.
struct SnapshotSource(Snapshot);

#[async_trait]
impl StreamSource for SnapshotSource {
    async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
        Ok(vec![TABLE.to_owned()])
    }

    async fn snapshot(&self, _stream: &str) -> Result<StreamSnapshot, QueryError> {
        Ok(self.0.contents())
    }
}
