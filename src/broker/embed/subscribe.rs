//! In-process subscriptions. A durable stream is read page by page, so a slow subscriber holds one page and delays no
//! publisher. The rows of a live-only stream are pushed by its home shard into a bounded queue.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, SeqCst};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use serde::de::DeserializeOwned;
use streamcast_proto::{RowBatch, json};
use streamcast_session::{LiveRowTap, SessionInboxMessage};
use streamcast_shards::ShardCommand;
use streamcast_streams::{ErrorKind, RequestError};
use tokio::sync::mpsc;

use super::blocking::block_on;
use super::error::StreamError;
use super::handle::BrokerServices;
use super::stream::StreamHandle;

/// Duration of one wait for new rows.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before a read that found no memory is repeated.
const BUSY_DELAY: Duration = Duration::from_millis(10);

/// The first row of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartAt {
    /// The next row that is sent.
    Live,
    /// The earliest retained row.
    Earliest,
    /// The row at this offset. As on a WebSocket, 0 means the earliest retained row.
    Offset(u64),
}

/// A row of a [`Subscription`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received<T> {
    /// Offset of the row; `None` on a live-only stream.
    pub offset: Option<u64>,
    /// Time at which the broker accepted the row, in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// The row.
    pub row: T,
}

/// Rows as canonical JSON.
type Page = Vec<Received<Box<[u8]>>>;

/// The rows of a stream, in order and without gaps, as a [`Stream`]. Erased rows are left out.
///
/// It ends without an error after the last row of a retired stream. A row that does not fit `T` yields
/// [`StreamError::Serde`], and the subscription continues. Any other error is the last item: for example
/// [`StreamError::OffsetOutOfRange`], [`StreamError::Lagged`] or [`StreamError::Stopped`].
///
/// # Cancel safety
/// `next` is cancel safe: dropping its future loses no row.
#[must_use = "a subscription does nothing unless it is polled"]
pub struct Subscription<T> {
    pages: stream::Fuse<BoxStream<'static, Result<Page, StreamError>>>,
    page: <Page as IntoIterator>::IntoIter,
    row_type: PhantomData<fn() -> T>,
}

impl<T> std::fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("buffered_rows", &self.page.len()).finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned> Subscription<T> {
    /// Blocks until the next item.
    pub fn next_blocking(&mut self) -> Option<Result<Received<T>, StreamError>> {
        block_on(self.next())
    }
}

impl<T: DeserializeOwned> Stream for Subscription<T> {
    type Item = Result<Received<T>, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(Received { offset, ts_us, row }) = self.page.next() {
                return Poll::Ready(Some(Ok(Received { offset, ts_us, row: json::deserialize(&row)? })));
            }
            let Some(page) = ready!(self.pages.poll_next_unpin(context)) else { return Poll::Ready(None) };
            self.page = page?.into_iter();
        }
    }
}

impl StreamHandle {
    /// Subscribes to the stream. With [`StartAt::Live`], every row that is sent after this call returns is received.
    ///
    /// A subscriber of a durable stream may lag without limit and buffers at most 8 MiB. One of a live-only stream fails
    /// once it lags by more than the stream's backlog limit, or when the stream is restarted.
    ///
    /// # Errors
    /// [`StreamError::NotDurable`] unless a live-only stream is read from [`StartAt::Live`].
    pub fn subscribe<T: DeserializeOwned>(&self, start: StartAt) -> Result<Subscription<T>, StreamError> {
        self.link.check_running()?;
        let pages = match (self.end_offset(), start) {
            (None, StartAt::Live) => self.live_pages(),
            (None, _) => return Err(StreamError::NotDurable(self.name().to_owned())),
            (Some(_), StartAt::Earliest | StartAt::Offset(0)) => self.stored_pages(None),
            (Some(offset), StartAt::Live) | (Some(_), StartAt::Offset(offset)) => {
                self.stored_pages(Some(i64::try_from(offset).unwrap_or(i64::MAX)))
            }
        };
        Ok(Subscription { pages: pages.fuse(), page: Vec::new().into_iter(), row_type: PhantomData })
    }

    fn stored_pages(&self, from: Option<i64>) -> BoxStream<'static, Result<Page, StreamError>> {
        stream::try_unfold((self.clone(), from), |(stream, from)| async move {
            Ok(stream.read_page(from).await?.map(|(page, next)| (page, (stream, next))))
        })
        .boxed()
    }

    /// Returns the next page, which may be empty, and the position after it; `None` at the end of a retired stream.
    async fn read_page(&self, from: Option<i64>) -> Result<Option<(Page, Option<i64>)>, StreamError> {
        let served = self.served().await?;
        let is_retired = served.retired.is_some();
        if is_retired && from.unwrap_or(served.first_offset) == served.shared.end_offset.load(Acquire) {
            return Ok(None);
        }
        let deadline = Instant::now() + if is_retired { Duration::ZERO } else { READ_TIMEOUT };
        let (name, id) = (served.name.clone(), served.stream_id.clone().unwrap_or_default());
        let read = move |services: Arc<BrokerServices>| async move {
            let mut page = Page::new();
            let next = services.streams.read_rows((&name, &id), from, deadline, |row| {
                page.push(Received { offset: Some(row.offset as u64), ts_us: row.ts_us, row: row.json.into() });
            });
            Ok(next.await.map(|next| (page, next)))
        };
        match self.link.run(read).await? {
            Ok(page) => Ok(Some(page)),
            // The next read waits for a paused stream, or reports that it has gone.
            Err(_) if served.shared.status.get().is_stopping => Ok(Some((Page::new(), from))),
            Err(error) if error.kind == ErrorKind::Busy => {
                self.link.sleep(BUSY_DELAY).await.map(|()| Some((Page::new(), from)))
            }
            Err(error) => self.link.check_running().and(Err(read_error(error, from))),
        }
    }

    fn live_pages(&self) -> BoxStream<'static, Result<Page, StreamError>> {
        let (served, (sender, receiver)) = (self.latest(), mpsc::unbounded_channel());
        let backlog = Arc::new(TapBacklog::default());
        let (max_rows, max_bytes) =
            (served.settings.max_backlog_frames as usize, served.settings.max_backlog_bytes as usize);
        let tap = Box::new(QueueTap { sender, backlog: Arc::clone(&backlog), max_rows, max_bytes });
        let message = SessionInboxMessage::Tap { stream: served.index, tap };
        self.link.inboxes[served.home_shard].send(ShardCommand::App(message), 0);
        stream::try_unfold((self.clone(), receiver, backlog), |(stream, mut receiver, backlog)| async move {
            let Some(message) = receiver.recv().await else {
                stream.link.check_running()?;
                return Err(StreamError::Unavailable(format!("stream {:?} was stopped", stream.name())));
            };
            let (rows, ts_us) = message.ok_or(StreamError::Lagged)?;
            backlog.rows.fetch_sub(rows.count(), SeqCst);
            backlog.bytes.fetch_sub(rows.body.len(), SeqCst);
            let page = rows.iter().map(|row| Received { offset: None, ts_us, row: row.into() }).collect();
            Ok(Some((page, (stream, receiver, backlog))))
        })
        .boxed()
    }
}

fn read_error(error: RequestError, from: Option<i64>) -> StreamError {
    match error.code {
        "cursor_expired" | "invalid_cursor" => StreamError::OffsetOutOfRange {
            offset: from.unwrap_or(0) as u64,
            earliest: error.details.and_then(|details| details["earliestOffset"].as_u64()),
        },
        _ => StreamError::Unavailable(error.message),
    }
}

/// Size of the rows that a [`QueueTap`] has queued and its subscriber has not taken.
#[derive(Debug, Default)]
struct TapBacklog {
    rows: AtomicUsize,
    bytes: AtomicUsize,
}

/// The shard's end of a live-only subscription. It queues `None` and unsubscribes if the backlog exceeds a limit.
#[derive(Debug)]
struct QueueTap {
    sender: mpsc::UnboundedSender<Option<(Arc<RowBatch>, i64)>>,
    backlog: Arc<TapBacklog>,
    max_rows: usize,
    max_bytes: usize,
}

impl LiveRowTap for QueueTap {
    fn deliver(&mut self, rows: &Arc<RowBatch>, ts_us: i64) -> bool {
        let has_room = self.backlog.rows.fetch_add(rows.count(), SeqCst) < self.max_rows
            && self.backlog.bytes.fetch_add(rows.body.len(), SeqCst) < self.max_bytes;
        self.sender.send(has_room.then(|| (Arc::clone(rows), ts_us))).is_ok() && has_room
    }

    fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}
