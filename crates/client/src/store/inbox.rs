//! The transactional inbox: a background task stores received rows, and the caller's transaction removes them.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::database::{Database, TableKey};
use super::error::InboxError;
use super::receiver::{InboxReceiver, InboxTables, OF_SUBSCRIBER, ReceiveWindow, ReceiverSettings};
use super::schema::Dialect;
use super::task::{BackgroundTask, POLL_INTERVAL};
use super::transaction::{Store, Transaction};
use crate::client::Client;
use crate::subscribe::builder::Start;
use crate::subscribe::decode::decode_row;
use crate::subscribe::subscription::Row;

impl Client {
    /// Configures an [`Inbox`] for the durable `stream`. `subscriber` names the consumer's position in the store.
    pub fn inbox(&self, stream: &str, subscriber: &str) -> InboxBuilder {
        let settings = ReceiverSettings {
            client: self.clone(),
            stream: stream.to_owned(),
            start: None,
            default_start: Start::Now,
            window: ReceiveWindow { max_bytes: 64 << 20, max_rows: u64::MAX, resume_at: 0.5 },
            poll_interval: POLL_INTERVAL,
            on_pause_change: Box::new(|_| ()),
            #[cfg(feature = "history")]
            catch_up: None,
        };
        let key = TableKey { stream: self.address.name_in_store(stream), id: subscriber.to_owned() };
        InboxBuilder { key, settings }
    }
}

/// Settings of an [`Inbox`], created by [`Client::inbox`].
#[must_use]
pub struct InboxBuilder {
    key: TableKey,
    settings: ReceiverSettings,
}

impl InboxBuilder {
    /// Starts at `start` if the subscriber has no saved position: [`Start::Now`], which is the default,
    /// [`Start::Earliest`] or [`Start::Offset`].
    pub fn default_start(mut self, start: Start) -> Self {
        self.settings.default_start = start;
        self
    }

    /// Like [`InboxBuilder::default_start`], but a saved position is an error: [`InboxError::AlreadyStarted`].
    pub fn start(mut self, start: Start) -> Self {
        self.settings.start = Some(start);
        self
    }

    /// Reads rows that the broker no longer serves from the published tables, as
    /// [`SubscriptionBuilder::catch_up`](crate::SubscriptionBuilder::catch_up) does. Off by default.
    #[cfg(feature = "history")]
    pub fn catch_up(mut self, catch_up: bool) -> Self {
        self.settings.catch_up = catch_up.then(crate::CatchUpOptions::default);
        self
    }

    /// Turns on [`InboxBuilder::catch_up`], with settings such as S3 credentials.
    #[cfg(feature = "history")]
    pub fn catch_up_with(mut self, options: crate::CatchUpOptions) -> Self {
        self.settings.catch_up = Some(options);
        self
    }

    /// Pauses receiving when the unprocessed rows have this many bytes of JSON; 64 MiB by default. The row that crosses
    /// the limit is still stored.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.settings.window.max_bytes = bytes;
        self
    }

    /// Pauses receiving at this many unprocessed rows. By default, only their bytes are limited.
    pub fn max_rows(mut self, rows: u64) -> Self {
        self.settings.window.max_rows = rows;
        self
    }

    /// Ends a pause when the unprocessed rows are strictly below this fraction of both limits; 0.5 by default.
    pub fn resume_at(mut self, fraction: f64) -> Self {
        self.settings.window.resume_at = fraction;
        self
    }

    /// Calls `callback` with [`Inbox::is_paused`]: once during [`InboxBuilder::open`], then on every change, in order.
    /// It runs on the receiver's task and must not block.
    pub fn on_pause_change(mut self, callback: impl FnMut(bool) + Send + Sync + 'static) -> Self {
        self.settings.on_pause_change = Box::new(callback);
        self
    }

    /// Sets how often the store is checked for changes by other processes; once a second by default.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.settings.poll_interval = interval;
        self
    }

    /// Connects, checks the stream's identity and the saved position, and spawns the receiver. If cancelled, a new
    /// subscriber's start position may have been saved.
    ///
    /// # Errors
    /// See [`InboxError`]. The broker must be reachable within the client's `connect_retry_timeout`.
    pub async fn open<D: Database>(self, store: &Store<D>) -> Result<Inbox<D>, InboxError> {
        let Self { key, settings } = self;
        let ReceiveWindow { max_bytes, max_rows, resume_at } = settings.window;
        if key.id.is_empty() {
            return Err(InboxError::InvalidSetting("the subscriber id is empty"));
        }
        if max_bytes == 0 || max_rows == 0 {
            return Err(InboxError::InvalidSetting("`max_bytes` and `max_rows` must be at least 1"));
        }
        if !(resume_at > 0.0 && resume_at <= 1.0) {
            return Err(InboxError::InvalidSetting("`resume_at` must be above 0 and at most 1"));
        }
        let (state, poll_interval) = (watch::Sender::default(), settings.poll_interval);
        let (is_paused, is_caught_up) = (AtomicBool::new(false), AtomicBool::new(false));
        let tables = Arc::new(InboxTables { store: store.clone(), key, state: state.clone(), is_paused, is_caught_up });
        let (receiver, subscription) = InboxReceiver::start(Arc::clone(&tables), settings).await?;
        let report = move |error| state.send_modify(|state| state.failure = Some(error));
        Ok(Inbox { tables, poll_interval, task: BackgroundTask::spawn(receiver.run(subscription), report) })
    }
}

/// Delivers a stream's rows together with a transaction that removes them from the store. Work done in that transaction
/// takes effect exactly once. If the transaction is dropped, the rows are delivered again.
///
/// A background task stores arriving rows, and reconnects after a lost connection. When the unprocessed rows reach a
/// limit of the receive window, it closes its subscription until enough are processed. Dropping the inbox stops it.
///
/// Several inboxes with one subscriber id share the rows. On PostgreSQL they process them in parallel, and therefore
/// not in offset order.
///
/// # Examples
///
/// ```no_run
/// # use streamcast_client::{Client, Database, Start, Store};
/// # async fn example(client: Client, store: Store<impl Database>) -> Result<(), Box<dyn std::error::Error>> {
/// let orders = client.inbox("orders", "billing").default_start(Start::Earliest).open(&store).await?;
/// let invoices = client.outbox("invoices", "billing").open(&store)?;
/// loop {
///     let (order, mut tx) = orders.recv::<serde_json::Value>().await?;
///     invoices.send(&mut tx, &serde_json::json!({"order": order.data["id"]})).await?;
///     tx.commit().await?;
/// }
/// # }
/// ```
pub struct Inbox<D: Database> {
    tables: Arc<InboxTables<D>>,
    poll_interval: Duration,
    task: BackgroundTask,
}

impl<D: Database> Inbox<D> {
    /// Waits for the oldest unprocessed row, and returns it with the transaction that removes it. Cancel-safe.
    ///
    /// # Errors
    /// [`InboxError::Decode`], the database's error, or the one that stopped the receiver.
    pub async fn recv<T: DeserializeOwned>(&self) -> Result<(Row<T>, Transaction<D>), InboxError> {
        let (mut rows, tx) = self.recv_many(1).await?;
        Ok((rows.swap_remove(0), tx))
    }

    /// Like [`Inbox::recv`], for up to `limit` rows but at least one. They share a commit, which raises throughput.
    ///
    /// # Errors
    /// As [`Inbox::recv`]. The batch ends before a row that cannot be decoded, and the next call reports that row.
    pub async fn recv_many<T: DeserializeOwned>(
        &self,
        limit: usize,
    ) -> Result<(Vec<Row<T>>, Transaction<D>), InboxError> {
        let mut state = self.tables.state.subscribe();
        loop {
            // Read before the table, so that the rows stored before a failure are delivered first.
            let failure = state.borrow_and_update().failure.clone();
            let mut tx = self.tables.store.transaction().await?;
            let rows = match self.take(&mut tx, limit.max(1)).await {
                // Above read committed, a row that another consumer has just taken is a conflict.
                Err(InboxError::Store(error)) if error.is_serialization_failure() => continue,
                taken => taken?,
            };
            if !rows.is_empty() {
                return Ok((rows, tx));
            }
            tx.rollback().await?;
            failure.map_or(Ok(()), Err)?;
            let _ = tokio::time::timeout(self.poll_interval, state.changed()).await;
        }
    }

    /// Returns whether the receiver is connected, has stored all rows that the stream had when it connected, and has no
    /// further row waiting. The inbox may still hold unprocessed rows.
    #[must_use]
    pub fn caught_up(&self) -> bool {
        self.tables.is_caught_up.load(Ordering::Acquire)
    }

    /// Returns whether receiving is paused because the receive window is full. A lost connection is not a pause.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.tables.is_paused.load(Ordering::Acquire)
    }

    /// Stops the receiver and waits until it has ended. Unprocessed rows stay in the store, and an open transaction is
    /// not affected. If cancelled, it acts like a drop.
    pub async fn close(self) {
        self.task.stop().await;
    }

    /// Deletes and returns up to `limit` of the oldest rows that no other transaction has taken.
    async fn take<T: DeserializeOwned>(
        &self,
        tx: &mut Transaction<D>,
        limit: usize,
    ) -> Result<Vec<Row<T>>, InboxError> {
        let key = &self.tables.key;
        let lock = if D::DIALECT == Dialect::Postgres { "FOR UPDATE SKIP LOCKED" } else { "" };
        let sql = format!(
            "SELECT litelink_offset, streamcast_ts, streamcast_row FROM streamcast_inbox WHERE {OF_SUBSCRIBER} \
             ORDER BY litelink_offset LIMIT $3 {lock}"
        );
        let records = tx.run(&sql, key.with([(limit as u64).into()])).await?;
        let (mut rows, mut keys, mut bytes) = (Vec::new(), Vec::new(), 0);
        for record in records {
            let (offset, text) = (record.unsigned(0), record.text(2));
            match decode_row(text.as_bytes()) {
                Ok(data) => rows.push(Row { offset: Some(offset), ts: record.integer(1), data }),
                Err(_) if !rows.is_empty() => break,
                Err(error) => return Err(InboxError::Decode { offset, json: text.to_owned(), source: error.into() }),
            }
            keys.push(key.with([offset.into()]));
            bytes += text.len() as u64;
        }
        if !rows.is_empty() {
            let sql = format!("DELETE FROM streamcast_inbox WHERE {OF_SUBSCRIBER} AND litelink_offset = $3");
            tx.driver().run(&sql, keys).await?;
            let (state, count) = (self.tables.state.clone(), rows.len() as u64);
            tx.on_commit(move || state.send_modify(|state| state.backlog.remove(count, bytes)));
        }
        Ok(rows)
    }
}

impl<D: Database> fmt::Debug for Inbox<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TableKey { stream, id } = &self.tables.key;
        f.debug_struct("Inbox").field("stream", stream).field("subscriber", id).finish_non_exhaustive()
    }
}
