//! Opens a snapshot: the published tables first, and then any newer rows from the broker.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use streamcast_proto::{GreetingFrame, PublishFrameParser};
use streamcast_query::{QueryEngine, QueryLimits};
use streamcast_store::{ObjectStoreClient, S3Config};

use super::error::HistoryError;
use super::snapshot::Snapshot;
use super::tables::{PublishedTables, ReplayGap, metadata_uri, object_store};
use super::tail::Tail;
use super::view_filter::ViewFilter;
use crate::client::Client;
use crate::error::ClientError;
use crate::subscribe::resuming::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent};

/// Number of attempts to join the tables and the broker's rows. An eviction or a migration can come in between.
const MAX_ATTEMPTS: usize = 3;

/// Time limit for receiving the next row that the broker already has, and for reconnecting meanwhile.
const TAIL_TIMEOUT: Duration = Duration::from_secs(60);

/// The point at which a [`Snapshot`] ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum AsOf {
    /// The end of the published tables.
    #[default]
    Published,
    /// The row at this offset, inclusive. Rows that are not published yet need a broker.
    Offset(u64),
    /// The broker's newest row.
    Latest,
    /// The last row that the broker received at or before this time, in microseconds since the Unix epoch. A row of
    /// that time or later must be published.
    Time(i64),
}

/// Settings of a [`Snapshot`], created by [`Client::snapshot`] or [`Snapshot::builder`].
#[must_use]
#[derive(Clone)]
pub struct SnapshotBuilder {
    broker: Option<ResumingSubscriberOptions>,
    pub(super) metadata_uri: Option<String>,
    pub(super) store: ObjectStoreClient,
    as_of: AsOf,
    pub(super) max_tail: usize,
    limits: QueryLimits,
    /// Lowest offset to include; `None` for the broker's frontier.
    pub(super) start: Option<u64>,
    pub(super) filter: Option<Value>,
}

impl Client {
    /// Configures a [`Snapshot`] of `stream`. The broker provides the location of the tables and any newer rows.
    pub fn snapshot(&self, stream: &str) -> SnapshotBuilder {
        SnapshotBuilder::new(Some(self.subscriber_options(stream)), None)
    }

    pub(super) fn subscriber_options(&self, stream: &str) -> ResumingSubscriberOptions {
        ResumingSubscriberOptions {
            address: self.address.for_stream(stream),
            offset: None,
            filter: None,
            stream_id: None,
            connect_retry_timeout: self.connect_retry_timeout,
            reconnect_timeout: Some(TAIL_TIMEOUT),
            connection: self.connection.clone(),
        }
    }
}

impl Snapshot {
    /// Configures a snapshot that needs no broker. `metadata_uri` is the `metadata_hint` or `metadata` of a greeting.
    pub fn builder(metadata_uri: impl Into<String>) -> SnapshotBuilder {
        SnapshotBuilder::new(None, Some(metadata_uri.into()))
    }
}

impl SnapshotBuilder {
    fn new(broker: Option<ResumingSubscriberOptions>, metadata_uri: Option<String>) -> Self {
        let limits = QueryLimits {
            spill_directory: Some(std::env::temp_dir()),
            max_spill_bytes: u64::MAX,
            timeout: Duration::MAX,
            max_concurrent: 8,
            ..QueryLimits::default()
        };
        let (store, as_of) = (object_store(&S3Config::default()), AsOf::Published);
        Self { broker, metadata_uri, store, as_of, max_tail: 1_000_000, limits, start: Some(0), filter: None }
    }

    /// Sets the point at which the snapshot ends. The default is [`AsOf::Published`].
    pub fn as_of(self, as_of: AsOf) -> Self {
        Self { as_of, ..self }
    }

    /// Reads the metadata at `uri` instead of the location in the greeting. Its stream id must match.
    pub fn metadata_uri(self, uri: impl Into<String>) -> Self {
        Self { metadata_uri: Some(uri.into()), ..self }
    }

    /// Sets the endpoint and credentials for `s3://` locations. By default they come from the environment.
    pub fn s3(self, config: S3Config) -> Self {
        Self { store: object_store(&config), ..self }
    }

    /// Limits the rows that are read from the broker and kept in memory. The default is 1,000,000.
    pub fn max_tail(self, rows: usize) -> Self {
        Self { max_tail: rows, ..self }
    }

    /// Sets the limits of queries. By default eight run at once, each on one thread and without a timeout, and they
    /// spill to the temporary directory beyond 512 MiB.
    pub fn query_limits(self, limits: QueryLimits) -> Self {
        Self { limits, ..self }
    }

    /// Reads the metadata of the tables, and the rows that they lack from the broker. Cancel-safe.
    ///
    /// # Errors
    /// [`HistoryError`] unless all rows up to the requested point are available.
    pub async fn open(self) -> Result<Snapshot, HistoryError> {
        Ok(self.open_with_uri().await?.0)
    }

    /// Returns the snapshot and the metadata URI that it was read from.
    pub(super) async fn open_with_uri(&self) -> Result<(Snapshot, String), HistoryError> {
        for _ in 1..MAX_ATTEMPTS {
            match Box::pin(self.attempt()).await {
                Err(HistoryError::Gap { .. } | HistoryError::SchemaMismatch) => {}
                outcome => return outcome,
            }
        }
        Box::pin(self.attempt()).await
    }

    async fn attempt(&self) -> Result<(Snapshot, String), HistoryError> {
        let (mut uri, mut stream_id, mut frontier) = (self.metadata_uri.clone().unwrap_or_default(), None, None);
        if let Some(broker) = &self.broker {
            let greeting = fetch_greeting(broker.clone()).await?;
            uri = metadata_uri(self.metadata_uri.as_deref(), &greeting)?;
            (stream_id, frontier) = (greeting.stream_id, greeting.end_offset);
        }
        let tables = PublishedTables::open(&self.store, &uri, stream_id.as_deref()).await?;
        let end = self.resolve_end(&tables, frontier)?;
        let filter = self.filter.as_ref().map(|filter| ViewFilter::new(filter, tables.row_schema.as_ref()));
        let start = self.start.unwrap_or(end);
        let mut snapshot = Snapshot {
            tail: Tail::default(),
            offsets: start..tables.offsets.end.max(start.min(end)),
            max_ts_us: if let AsOf::Time(ts_us) = self.as_of { Some(ts_us) } else { None },
            newest_ts_us: tables.newest_ts_us,
            filter: filter.transpose()?.map(Arc::new),
            engine: Arc::new(QueryEngine::new(self.limits.clone())),
            tables: Arc::new(tables),
        };
        if let Some(broker) = &self.broker {
            let (offset, stream_id) = (Some(snapshot.offsets.end), stream_id);
            let mut subscriber =
                ResumingSubscriber::new(ResumingSubscriberOptions { offset, stream_id, ..broker.clone() });
            self.read_tail(&mut subscriber, &mut snapshot, end).await?;
            subscriber.close().await;
        }
        snapshot.offsets.end = end;
        Ok((snapshot, uri))
    }

    /// Returns the snapshot's exclusive end offset.
    fn resolve_end(&self, tables: &PublishedTables, frontier: Option<u64>) -> Result<u64, HistoryError> {
        let end_offset = tables.offsets.end.max(frontier.unwrap_or(0));
        match self.as_of {
            AsOf::Latest if frontier.is_none() => Err(HistoryError::invalid("AsOf::Latest needs a broker")),
            AsOf::Latest => Ok(end_offset),
            AsOf::Offset(offset) if offset >= end_offset => Err(HistoryError::OffsetUnavailable { offset, end_offset }),
            AsOf::Offset(offset) => Ok(offset + 1),
            AsOf::Time(ts_us) if tables.newest_ts_us < Some(ts_us) && !tables.stream.is_retired => {
                Err(HistoryError::TimeUnavailable { ts_us, published_ts_us: tables.newest_ts_us })
            }
            AsOf::Time(_) | AsOf::Published => Ok(tables.offsets.end),
        }
    }

    /// Appends the broker's rows below `end`. Connects only if there are any.
    async fn read_tail(
        &self,
        subscriber: &mut ResumingSubscriber,
        snapshot: &mut Snapshot,
        end: u64,
    ) -> Result<(), HistoryError> {
        let mut parser = PublishFrameParser::new();
        while snapshot.tables.skip_holes(snapshot.offsets.end) < end {
            let event = tokio::time::timeout(TAIL_TIMEOUT, subscriber.next()).await;
            let event = event.map_err(|_| ClientError::TimedOut { operation: "the replay", after: TAIL_TIMEOUT })?;
            match event.map_err(|error| ReplayGap::explain(error, snapshot.offsets.end))? {
                SubscriberEvent::Row(frame) if frame.offset >= Some(end) => break,
                SubscriberEvent::Row(frame) => {
                    snapshot.append(&frame, &mut parser)?;
                    snapshot.check_tail(self.max_tail)?;
                }
                SubscriberEvent::Connected(greeting) | SubscriberEvent::CatchingUp { greeting, .. }
                    if !snapshot.tables.has_schema_of(&greeting) =>
                {
                    return Err(HistoryError::SchemaMismatch);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Reads the greeting over a short-lived connection.
async fn fetch_greeting(options: ResumingSubscriberOptions) -> Result<GreetingFrame, ClientError> {
    let mut subscriber = ResumingSubscriber::new(options);
    loop {
        if let SubscriberEvent::Connected(greeting) = subscriber.next().await? {
            subscriber.close().await;
            return Ok(*greeting);
        }
    }
}
