//! A snapshot that is kept current.

use std::fmt;
use std::time::Duration;

use serde_json::Value;
use streamcast_query::{QueryError, QueryLimits};
use streamcast_store::S3Config;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::batches::RecordBatches;
use super::error::HistoryError;
use super::live_task::{LiveViewState, LiveViewTask};
use super::snapshot::Snapshot;
use super::snapshot_builder::{AsOf, SnapshotBuilder};
use crate::client::Client;
use crate::subscribe::resuming::ResumingSubscriberOptions;

/// Settings of a [`LiveView`], created by [`Client::live_view`].
#[must_use]
pub struct LiveViewBuilder {
    snapshot: SnapshotBuilder,
    subscriber: ResumingSubscriberOptions,
    rebase_interval: Duration,
}

impl Client {
    /// Configures a [`LiveView`] of `stream`.
    pub fn live_view(&self, stream: &str) -> LiveViewBuilder {
        LiveViewBuilder {
            snapshot: self.snapshot(stream).as_of(AsOf::Latest),
            subscriber: ResumingSubscriberOptions { reconnect_timeout: None, ..self.subscriber_options(stream) },
            rebase_interval: Duration::from_secs(10),
        }
    }
}

impl LiveViewBuilder {
    /// Includes only the rows that match `filter`, such as `json!({"symbol": ["ABC", "XYZ"]})`. It may test boolean,
    /// integer, double and string columns for equality or membership, with values of the column's type.
    pub fn filter(mut self, filter: &Value) -> Self {
        (self.snapshot.filter, self.subscriber.filter) = (Some(filter.clone()), Some(filter.to_string()));
        self
    }

    /// Includes only the rows from `offset` on.
    pub fn start_offset(mut self, offset: u64) -> Self {
        self.snapshot.start = Some(offset);
        self
    }

    /// Includes only the rows that the broker receives after the view is opened.
    pub fn start_now(mut self) -> Self {
        self.snapshot.start = None;
        self
    }

    /// Sets how often the tables are opened again, which frees the rows that were published. The default is 10 s.
    pub fn rebase_interval(self, interval: Duration) -> Self {
        Self { rebase_interval: interval, ..self }
    }

    /// Fails the view if more than this many of its rows are not published. The default is 1,000,000.
    pub fn max_tail(self, rows: usize) -> Self {
        Self { snapshot: self.snapshot.max_tail(rows), ..self }
    }

    /// Fails the view if a lost connection is not restored within this time. The default, `None`, retries forever.
    pub fn retry_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.subscriber.reconnect_timeout = timeout;
        self
    }

    /// As [`SnapshotBuilder::metadata_uri`].
    pub fn metadata_uri(self, uri: impl Into<String>) -> Self {
        Self { snapshot: self.snapshot.metadata_uri(uri), ..self }
    }

    /// As [`SnapshotBuilder::s3`].
    pub fn s3(self, config: S3Config) -> Self {
        Self { snapshot: self.snapshot.s3(config), ..self }
    }

    /// As [`SnapshotBuilder::query_limits`].
    pub fn query_limits(self, limits: QueryLimits) -> Self {
        Self { snapshot: self.snapshot.query_limits(limits), ..self }
    }

    /// Returns once the view has all rows that the broker had at the call, and is subscribed to the next. Cancel-safe.
    ///
    /// # Errors
    /// As [`SnapshotBuilder::open`], and [`HistoryError::InvalidRequest`] for an unsupported filter.
    pub async fn open(self) -> Result<LiveView, HistoryError> {
        let (snapshot, uri) = self.snapshot.open_with_uri().await?;
        let (task, state) = LiveViewTask::new(self.snapshot, self.subscriber, snapshot, uri);
        let view = LiveView { state, task: tokio::spawn(task.run(self.rebase_interval)) };
        view.wait_until(|state| state.is_connected).await?;
        Ok(view)
    }
}

/// A [`Snapshot`] that is kept current: the published tables, and the broker's newer rows in memory.
///
/// A Tokio task receives the rows until the view is dropped, and reconnects without gaps or duplicates. While it
/// reconnects, queries see the rows received so far. After an error that reconnecting cannot fix, every call returns
/// that error.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::HistoryError> {
/// let view = client.live_view("trades").filter(&serde_json::json!({"symbol": "ABC"})).open().await?;
/// view.wait_for_offset(1_000).await?;
/// let totals = view.sql("SELECT side, sum(amount) FROM log GROUP BY side").await?.read_all().await?;
/// let prices = view.snapshot()?.scan().columns(&["price"]).execute().await?;
/// # Ok(())
/// # }
/// ```
pub struct LiveView {
    state: watch::Receiver<LiveViewState>,
    task: JoinHandle<()>,
}

impl LiveView {
    /// Returns the view as of now, for scans, rows or several consistent queries. Later rows do not change it.
    ///
    /// # Errors
    /// The error that ended the view.
    pub fn snapshot(&self) -> Result<Snapshot, HistoryError> {
        let has_ended = self.state.has_changed().is_err();
        let state = self.state.borrow();
        match &state.failure {
            Some(error) => Err(error.clone()),
            None if has_ended => Err(QueryError::Internal("the live view's task has ended".to_owned()).into()),
            None => Ok(state.snapshot.clone()),
        }
    }

    /// Starts a query of the table `log` as of now.
    ///
    /// # Errors
    /// The error that ended the view, or as [`Snapshot::sql`].
    pub async fn sql(&self, query: &str) -> Result<RecordBatches, HistoryError> {
        self.sql_with(query, &[]).await
    }

    /// Like [`Self::sql`], with the values of `$1`, `$2` and so on (docs/reference/sql.md#parameters).
    ///
    /// # Errors
    /// As for [`Self::sql`].
    pub async fn sql_with(&self, query: &str, parameters: &[serde_json::Value]) -> Result<RecordBatches, HistoryError> {
        self.snapshot()?.sql_with(query, parameters).await
    }

    /// Returns the offset above all rows that a query sees now.
    #[must_use]
    pub fn end_offset(&self) -> u64 {
        self.state.borrow().snapshot.end_offset()
    }

    /// Returns the number of rows that the view holds in memory.
    #[must_use]
    pub fn tail_rows(&self) -> usize {
        self.state.borrow().snapshot.tail.row_count()
    }

    /// Returns whether the view is subscribed, as opposed to reconnecting or failed.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.state.borrow().is_connected
    }

    /// Waits until queries see all rows up to and including `offset`. With a filter, that takes a matching or published
    /// row at or above it. Cancel-safe.
    ///
    /// # Errors
    /// The error that ended the view.
    pub async fn wait_for_offset(&self, offset: u64) -> Result<(), HistoryError> {
        self.wait_until(|state| state.snapshot.end_offset() > offset).await
    }

    /// Waits until queries see all rows that the broker received up to `ts_us`, in microseconds since the Unix epoch.
    /// That takes a later row, so use a timeout if the stream can be idle. Cancel-safe.
    ///
    /// # Errors
    /// The error that ended the view.
    pub async fn wait_for_time(&self, ts_us: i64) -> Result<(), HistoryError> {
        self.wait_until(|state| state.snapshot.newest_ts_us > Some(ts_us)).await
    }

    async fn wait_until(&self, is_reached: impl Fn(&LiveViewState) -> bool) -> Result<(), HistoryError> {
        // The wait also ends with the task, and `snapshot` then returns the reason.
        drop(self.state.clone().wait_for(is_reached).await);
        self.snapshot().map(drop)
    }
}

impl Drop for LiveView {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for LiveView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LiveView").field(&self.snapshot()).finish()
    }
}
