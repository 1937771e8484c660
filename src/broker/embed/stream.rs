//! The cloneable handle of one stream.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, SystemTime};

use streamcast_session::ServedStream;

use super::error::StreamError;
use super::handle::BrokerLink;

/// Sends to, subscribes to and manages one stream, without a socket. Cheap to clone.
///
/// The handle stays valid when the stream is migrated or restarted; calls wait for up to 30 seconds while it is paused.
/// It never refers to another durable stream that is later created under the same name.
///
/// # Examples
///
/// ```
/// use streamcast_uring::{Broker, StartAt, StreamConfig, block_on};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Reading {
///     celsius: f64,
/// }
///
/// # let directory = tempfile::tempdir()?;
/// let broker = Broker::builder(directory.path()).listen("127.0.0.1:0".parse()?).start_blocking()?;
/// let readings = block_on(broker.open_stream(StreamConfig::durable("readings")))?;
/// let offsets = readings.send_many_blocking([Reading { celsius: 20.5 }, Reading { celsius: 21.0 }])?;
/// assert_eq!(offsets, Some(1..3));
///
/// let second = readings.subscribe::<Reading>(StartAt::Offset(2))?.next_blocking().transpose()?;
/// assert_eq!(second.map(|received| received.row.celsius), Some(21.0));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct StreamHandle {
    pub(super) link: Arc<BrokerLink>,
    /// The stream as it was served when the handle was created.
    pub(super) opened: Arc<ServedStream>,
}

/// Counters of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStats {
    /// Offset that the next row will get; `None` for a live-only stream.
    pub end_offset: Option<u64>,
    /// Rows accepted since the stream was last started.
    pub rows: u64,
    /// Connected WebSocket subscribers.
    pub subscribers: u64,
    /// Connected WebSocket publishers.
    pub publishers: u64,
    /// Timestamp of the stream's last row.
    pub last_send: Option<SystemTime>,
}

impl std::fmt::Debug for StreamHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamHandle").field("name", &self.name()).finish_non_exhaustive()
    }
}

impl StreamHandle {
    pub(super) fn new(link: Arc<BrokerLink>, opened: Arc<ServedStream>) -> Self {
        Self { link, opened }
    }

    /// The stream's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.opened.name
    }

    /// The offset that the next row will get, or `None` for a live-only stream. All rows below it are durable.
    #[must_use]
    pub fn end_offset(&self) -> Option<u64> {
        self.stats().end_offset
    }

    /// The stream's counters. They keep their last values while it is not served.
    #[must_use]
    pub fn stats(&self) -> StreamStats {
        let served = self.latest();
        let (shared, count) = (&served.shared, |value: i64| u64::try_from(value).unwrap_or(0));
        StreamStats {
            end_offset: served.durable().then(|| count(shared.end_offset.load(Acquire))),
            rows: shared.metrics.rows_total.load(Relaxed),
            subscribers: count(shared.subscribers.load(Relaxed)),
            publishers: count(shared.publishers.load(Relaxed)),
            last_send: shared.last_row_us().map(|us| SystemTime::UNIX_EPOCH + Duration::from_micros(count(us))),
        }
    }

    /// URI of the stream's metadata file, which lists its tables; `None` for a live-only stream.
    #[must_use]
    pub fn metadata_uri(&self) -> Option<String> {
        self.latest().metadata.as_ref().or(self.opened.metadata.as_ref()).map(|(uri, _)| uri.clone())
    }

    /// The stream as it is served, or was served last.
    pub(super) fn latest(&self) -> Arc<ServedStream> {
        let table = self.link.table.current();
        let is_same = |it: &&Arc<ServedStream>| it.name == self.opened.name && it.stream_id == self.opened.stream_id;
        let served = table.find(self.name()).filter(is_same);
        Arc::clone(served.or_else(|| table.entries().iter().rfind(is_same)).unwrap_or(&self.opened))
    }

    /// The stream as it is served. Waits while it is paused.
    pub(super) async fn served(&self) -> Result<Arc<ServedStream>, StreamError> {
        let served = Some(self.link.find(self.name()).await?).filter(|it| it.stream_id == self.opened.stream_id);
        served.ok_or_else(|| StreamError::NotFound(self.name().to_owned()))
    }
}
