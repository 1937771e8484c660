//! The inbox's background task. It stores received rows together with the position, within the receive window.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use serde_json::value::RawValue;
use tokio::sync::watch;

use super::database::{Database, SqlValue, TableKey};
use super::error::{InboxError, StoreError, StreamMismatch};
use super::schema::Dialect;
use super::transaction::{Store, Transaction};
use crate::backoff::RetryBackoff;
use crate::client::Client;
use crate::subscribe::builder::Start;
use crate::subscribe::subscription::{Row, SubscribeError, Subscription};

/// Maximum number of rows stored in one transaction.
const BATCH_ROWS: usize = 500;
/// Selects the rows of one subscriber.
pub(super) const OF_SUBSCRIBER: &str = "streamcast_stream = $1 AND streamcast_subscriber_id = $2";

type RawSubscription = Subscription<Box<RawValue>>;

pub(super) struct ReceiverSettings {
    pub(super) client: Client,
    pub(super) stream: String,
    pub(super) start: Option<Start>,
    pub(super) default_start: Start,
    pub(super) window: ReceiveWindow,
    pub(super) poll_interval: Duration,
    pub(super) on_pause_change: Box<dyn FnMut(bool) + Send + Sync>,
    #[cfg(feature = "history")]
    pub(super) catch_up: Option<crate::CatchUpOptions>,
}

impl ReceiverSettings {
    /// Subscribes without automatic reconnects, because the window and the position are read again before each one.
    async fn subscribe(&self, start: Start, stream_id: Option<&str>) -> Result<RawSubscription, InboxError> {
        let builder = |start| self.client.subscription(&self.stream).start(start).retry_timeout(Some(Duration::ZERO));
        let subscription = builder(start);
        #[cfg(feature = "history")]
        let subscription = subscription.with_catch_up(self.catch_up.clone());
        let subscribed = subscription.connect().await;
        let Some(expected) = stream_id else { return Ok(subscribed?) };
        match &subscribed {
            Ok(subscription) => StreamMismatch::check(expected, subscription.greeting().stream_id.as_deref())?,
            // A recreated stream may refuse the offset. Report the cause instead.
            Err(SubscribeError::Client(error)) if !error.is_retryable_after_connect() => {
                let probe: RawSubscription = builder(Start::Now).connect().await?;
                StreamMismatch::check(expected, probe.greeting().stream_id.as_deref())?;
            }
            Err(_) => {}
        }
        Ok(subscribed?)
    }
}

/// Limits of the unprocessed rows.
#[derive(Clone, Copy)]
pub(super) struct ReceiveWindow {
    pub(super) max_bytes: u64,
    pub(super) max_rows: u64,
    /// Low-water mark, as a fraction of each limit.
    pub(super) resume_at: f64,
}

impl ReceiveWindow {
    fn is_full(self, backlog: InboxBacklog) -> bool {
        backlog.bytes >= self.max_bytes || backlog.rows >= self.max_rows
    }

    fn is_below_low_water(self, backlog: InboxBacklog) -> bool {
        let is_below = |used: u64, limit: u64| (used as f64) < limit as f64 * self.resume_at;
        is_below(backlog.bytes, self.max_bytes) && is_below(backlog.rows, self.max_rows)
    }
}

/// Number and size of the unprocessed rows.
#[derive(Clone, Copy, Default)]
pub(super) struct InboxBacklog {
    rows: u64,
    bytes: u64,
}

impl InboxBacklog {
    pub(super) fn remove(&mut self, rows: u64, bytes: u64) {
        *self = Self { rows: self.rows.saturating_sub(rows), bytes: self.bytes.saturating_sub(bytes) };
    }
}

#[derive(Default)]
pub(super) struct InboxState {
    /// The last count from the table, adjusted by this inbox's own commits. Changed only under the store's lock.
    pub(super) backlog: InboxBacklog,
    /// The error that stopped the receiver.
    pub(super) failure: Option<InboxError>,
}

/// A subscriber's row in `streamcast_subscriber_state`.
struct SavedPosition {
    /// Last offset received; -1 before the first row of a subscriber that starts at the earliest one.
    offset: i64,
    stream_id: String,
}

impl SavedPosition {
    fn next_offset(&self) -> u64 {
        self.offset.saturating_add(1).try_into().unwrap_or(0)
    }
}

/// One subscriber's rows in the store, shared by an inbox and its receiver.
pub(super) struct InboxTables<D: Database> {
    pub(super) store: Store<D>,
    pub(super) key: TableKey,
    pub(super) state: watch::Sender<InboxState>,
    pub(super) is_paused: AtomicBool,
    pub(super) is_caught_up: AtomicBool,
}

impl<D: Database> InboxTables<D> {
    /// Reads the saved position, and locks it until `tx` ends.
    async fn position(&self, tx: &Transaction<D>) -> Result<Option<SavedPosition>, StoreError> {
        let lock = if D::DIALECT == Dialect::Postgres { "FOR UPDATE" } else { "" };
        let sql = format!(
            "SELECT streamcast_last_received_offset, streamcast_stream_id FROM streamcast_subscriber_state \
             WHERE {OF_SUBSCRIBER} {lock}"
        );
        let state = tx.run(&sql, self.key.with([])).await?.pop();
        Ok(state.and_then(|state| Some(SavedPosition { offset: state.integer(0)?, stream_id: state.text(1).into() })))
    }

    /// Like [`InboxTables::position`], once the inbox has saved one.
    async fn existing_position(&self, tx: &Transaction<D>) -> Result<SavedPosition, InboxError> {
        self.position(tx).await?.ok_or(InboxError::PositionDeleted)
    }

    /// Counts the unprocessed rows in the table, which includes the changes of other processes.
    async fn recount(&self, tx: &Transaction<D>) -> Result<InboxBacklog, StoreError> {
        let length = match D::DIALECT {
            Dialect::Sqlite => "length(CAST(streamcast_row AS BLOB))",
            Dialect::Postgres => "octet_length(streamcast_row)",
        };
        let sql = format!("SELECT count(*), sum({length}) FROM streamcast_inbox WHERE {OF_SUBSCRIBER}");
        let found = tx.run(&sql, self.key.with([])).await?.pop();
        let backlog = found.map(|sums| InboxBacklog { rows: sums.unsigned(0), bytes: sums.unsigned(1) });
        let backlog = backlog.unwrap_or_default();
        self.state.send_modify(|state| state.backlog = backlog);
        Ok(backlog)
    }

    /// Stores rows until the window is full. Returns the next offset to receive, and whether the window is full.
    async fn insert(&self, rows: Vec<Row<Box<RawValue>>>, window: ReceiveWindow) -> Result<(u64, bool), InboxError> {
        let mut tx = self.store.background_transaction().await?;
        // Compare with the saved position: another receiver may have stored these rows, which may be processed by now.
        let mut next = self.existing_position(&tx).await?.next_offset();
        let (mut backlog, mut inserts) = (self.state.borrow().backlog, Vec::new());
        for Row { offset, ts, data } in rows {
            let offset = offset.ok_or(InboxError::NotDurable)?;
            if offset >= next && !window.is_full(backlog) {
                backlog = InboxBacklog { rows: backlog.rows + 1, bytes: backlog.bytes + data.get().len() as u64 };
                inserts.push(self.key.with([offset.into(), SqlValue::Integer(ts), data.get().into(), SqlValue::now()]));
                next = offset + 1;
            }
        }
        if !inserts.is_empty() {
            let sql = "INSERT INTO streamcast_inbox (streamcast_stream, streamcast_subscriber_id, litelink_offset, \
                 streamcast_ts, streamcast_row, streamcast_received_at) VALUES ($1, $2, $3, $4, $5, $6) \
                 ON CONFLICT DO NOTHING";
            tx.driver().run(sql, inserts).await?;
            let sql = format!(
                "UPDATE streamcast_subscriber_state SET streamcast_last_received_offset = $3 WHERE {OF_SUBSCRIBER}"
            );
            tx.run(&sql, self.key.with([(next - 1).into()])).await?;
        }
        let state = self.state.clone();
        tx.on_commit(move || state.send_modify(|state| state.backlog = backlog));
        tx.commit().await?;
        Ok((next, window.is_full(backlog)))
    }
}

pub(super) struct InboxReceiver<D: Database> {
    tables: Arc<InboxTables<D>>,
    settings: ReceiverSettings,
    /// Next offset to receive, as last read from the store.
    next_offset: u64,
    backoff: RetryBackoff,
}

impl<D: Database> InboxReceiver<D> {
    /// Makes the first connection, saves a new subscriber's position and reports the initial pause state. Returns the
    /// subscription if receiving can continue on it.
    pub(super) async fn start(
        tables: Arc<InboxTables<D>>,
        mut settings: ReceiverSettings,
    ) -> Result<(Self, Option<RawSubscription>), InboxError> {
        let tx = tables.store.internal_transaction().await?;
        let saved = tables.position(&tx).await?;
        tx.commit().await?;
        let requested = match (&saved, settings.start.unwrap_or(settings.default_start)) {
            (Some(_), _) if settings.start.is_some() => return Err(InboxError::AlreadyStarted),
            (Some(saved), _) => Some(saved.next_offset()),
            (None, Start::Now) => None,
            (None, Start::Earliest) => Some(0),
            (None, Start::Offset(offset)) => Some(offset),
            (None, _) => return Err(InboxError::InvalidSetting("the start must be `Now`, `Earliest` or `Offset`")),
        };
        let expected = saved.as_ref().map(|saved| saved.stream_id.as_str());
        let start = requested.map_or(Start::Now, Start::Offset);
        let subscription = settings.subscribe(start, expected).await?;
        let greeting = subscription.greeting();
        let (stream_id, end) = greeting.stream_id.clone().zip(greeting.end_offset).ok_or(InboxError::NotDurable)?;
        let first = requested.unwrap_or(end);

        let tx = tables.store.internal_transaction().await?;
        let sql = "INSERT INTO streamcast_subscriber_state (streamcast_stream, streamcast_subscriber_id, \
             streamcast_last_received_offset, streamcast_stream_id) VALUES ($1, $2, $3 - 1, $4) ON CONFLICT DO NOTHING";
        tx.run(sql, tables.key.with([first.into(), stream_id.as_str().into()])).await?;
        let saved = tables.existing_position(&tx).await?;
        StreamMismatch::check(&saved.stream_id, Some(&stream_id))?;
        let is_paused = settings.window.is_full(tables.recount(&tx).await?);
        tx.commit().await?;
        tables.is_paused.store(is_paused, Ordering::Release);
        (settings.on_pause_change)(is_paused);

        let receiver = Self { tables, settings, next_offset: saved.next_offset(), backoff: RetryBackoff::new(None) };
        // Another process may have saved an earlier start for this subscriber in the meantime.
        if is_paused || receiver.next_offset < first {
            subscription.close().await?;
            return Ok((receiver, None));
        }
        Ok((receiver, Some(subscription)))
    }

    /// Receives until a permanent error occurs.
    pub(super) async fn run(mut self, mut first: Option<RawSubscription>) -> InboxError {
        loop {
            let Err(error) = self.fill_window(first.take()).await else { continue };
            let stream = &self.tables.key.stream;
            let is_transient = matches!(&error, InboxError::Subscribe(error)
                if matches!(&**error, SubscribeError::Client(error) if error.is_retryable_after_connect()));
            if !is_transient {
                tracing::error!(stream, %error, "the inbox has stopped receiving");
                return error;
            }
            tracing::debug!(stream, %error, "the inbox is reconnecting");
            tokio::time::sleep(self.backoff.next_delay(Instant::now()).unwrap_or_default()).await;
        }
    }

    /// Receives over one connection until the window is full, then pauses.
    async fn fill_window(&mut self, subscription: Option<RawSubscription>) -> Result<(), InboxError> {
        let mut subscription = match subscription {
            Some(subscription) => subscription,
            None => self.resubscribe().await?,
        };
        let connected_at = Instant::now();
        let greeting = subscription.greeting();
        let (first, end) = (greeting.replay.map_or(0, |(first, _)| first), greeting.end_offset.unwrap_or_default());
        loop {
            let received = if let Some(received) = subscription.recv_many(BATCH_ROWS).now_or_never() {
                received
            } else {
                self.tables.is_caught_up.store(self.next_offset.max(first) >= end, Ordering::Release);
                subscription.recv_many(BATCH_ROWS).await
            };
            self.tables.is_caught_up.store(false, Ordering::Release);
            let rows = received.inspect_err(|_| self.backoff.record_uptime(connected_at.elapsed()))?;
            let is_full;
            (self.next_offset, is_full) = self.tables.insert(rows, self.settings.window).await?;
            self.backoff.reset();
            if is_full {
                self.set_paused(true);
                return Ok(subscription.close().await?);
            }
        }
    }

    /// Waits until the window has room, and subscribes at the saved position.
    async fn resubscribe(&mut self) -> Result<RawSubscription, InboxError> {
        let (window, mut state) = (self.settings.window, self.tables.state.subscribe());
        loop {
            let tx = self.tables.store.background_transaction().await?;
            let backlog = self.tables.recount(&tx).await?;
            let saved = self.tables.existing_position(&tx).await?;
            tx.commit().await?;
            let was_paused = self.tables.is_paused.load(Ordering::Acquire);
            let is_paused = if was_paused { !window.is_below_low_water(backlog) } else { window.is_full(backlog) };
            self.set_paused(is_paused);
            if !is_paused {
                self.next_offset = saved.next_offset();
                let start = Start::Offset(self.next_offset);
                return self.settings.subscribe(start, Some(&saved.stream_id)).await;
            }
            // Counting scans the subscriber's rows, so do not count again after every processed row.
            let has_room = state.wait_for(|state| window.is_below_low_water(state.backlog)).map(drop);
            let _ = tokio::time::timeout(self.settings.poll_interval, has_room).await;
        }
    }

    fn set_paused(&mut self, is_paused: bool) {
        if self.tables.is_paused.swap(is_paused, Ordering::AcqRel) != is_paused {
            (self.settings.on_pause_change)(is_paused);
        }
    }
}
