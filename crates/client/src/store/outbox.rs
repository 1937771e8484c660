//! The transactional outbox: rows are enqueued in the caller's transaction, and published by a background task.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use streamcast_proto::MAX_PUBLISHER_ID_BYTES;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::database::{Database, Record, SqlValue, TableKey};
use super::error::{OutboxError, StoreError};
use super::sender::{OF_PUBLISHER, OutboxSender, OutboxTables, SenderSettings};
use super::task::{BackgroundTask, POLL_INTERVAL};
use super::transaction::{Store, Transaction};
use crate::client::Client;

impl Client {
    /// Configures an [`Outbox`] that publishes to `stream` under the id `publisher`. The stream needs `exactly_once`.
    pub fn outbox(&self, stream: &str, publisher: &str) -> OutboxBuilder {
        let settings = SenderSettings {
            address: self.address.for_stream(stream),
            connection: self.connection.clone(),
            max_in_flight: 64,
            batch_rows: 100,
            poll_interval: POLL_INTERVAL,
        };
        let key = TableKey { stream: self.address.name_in_store(stream), id: publisher.to_owned() };
        OutboxBuilder { key, settings }
    }
}

/// Settings of an [`Outbox`], created by [`Client::outbox`].
#[must_use]
pub struct OutboxBuilder {
    key: TableKey,
    settings: SenderSettings,
}

impl OutboxBuilder {
    /// Sets the number of batches that may await the broker's reply; 64 by default.
    pub fn max_in_flight(mut self, batches: u16) -> Self {
        self.settings.max_in_flight = batches.max(1).into();
        self
    }

    /// Sets the maximum number of rows in a batch; 100 by default.
    pub fn batch_rows(mut self, rows: u16) -> Self {
        self.settings.batch_rows = rows.max(1).into();
        self
    }

    /// Sets how often the store is checked for rows that other processes have enqueued; once a second by default.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.settings.poll_interval = interval;
        self
    }

    /// Spawns the sender, which connects only while rows are pending. The broker need not be reachable now.
    ///
    /// # Errors
    /// [`OutboxError::InvalidPublisherId`].
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn open<D: Database>(self, store: &Store<D>) -> Result<Outbox<D>, OutboxError> {
        let Self { key, settings } = self;
        if !(1..=MAX_PUBLISHER_ID_BYTES).contains(&key.id.len()) {
            return Err(OutboxError::InvalidPublisherId(key.id.len()));
        }
        let (progress, poll_interval) = (watch::Sender::default(), settings.poll_interval);
        let (store, enqueued) = (store.clone(), Arc::new(Notify::new()));
        let tables = Arc::new(OutboxTables { store, key, enqueued, progress: progress.clone() });
        let sender = OutboxSender::new(Arc::clone(&tables), settings);
        let report = move |error| progress.send_modify(|progress| progress.failure = Some(error));
        Ok(Outbox { tables, poll_interval, task: BackgroundTask::spawn(sender.run(), report) })
    }
}

/// Identifies an enqueued row for [`Outbox::landed`], once its transaction has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnqueuedRow {
    /// The row's sequence number when it was enqueued. It decreases by one for each earlier pending row that the broker
    /// then refuses.
    pub seq: u64,
    /// Number of rows that the outbox had dropped by then.
    pub(super) dropped_before: u64,
}

/// A row that the broker refused, from [`Outbox::rejected`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedRow {
    /// Identifies the row for [`Outbox::discard_rejected`], and in the log.
    pub id: String,
    /// The row as JSON text.
    pub json: String,
    /// The broker's explanation, which may quote the row.
    pub reason: String,
    /// Time of the refusal, in microseconds since the Unix epoch.
    pub rejected_at_us: u64,
}

/// Publishes rows exactly once, if and only if the transaction that enqueued them commits.
///
/// A background task sends the rows in order and deletes them once they are acknowledged. It retries an unreachable
/// broker forever. A row that the broker refuses is kept for [`Outbox::rejected`], and the later rows are sent.
/// Dropping the outbox stops the task, and leaves the pending rows for the next outbox with this stream and publisher id.
///
/// Transactions that enqueue under one publisher id wait for each other, and only one process can send under it. Give
/// parallel producers different ids.
///
/// # Examples
///
/// ```no_run
/// # use streamcast_client::{Client, Database, OutboxError, Store};
/// # async fn example(client: Client, store: Store<impl Database>) -> Result<(), OutboxError> {
/// let outbox = client.outbox("orders", "checkout").open(&store)?;
/// let mut tx = store.transaction().await?;
/// let row = outbox.send(&mut tx, &serde_json::json!({"id": 7})).await?;
/// tx.commit().await?;
/// println!("stored at {:?}", outbox.landed(row).await?);
/// outbox.close().await
/// # }
/// ```
pub struct Outbox<D: Database> {
    tables: Arc<OutboxTables<D>>,
    poll_interval: Duration,
    task: BackgroundTask,
}

impl<D: Database> Outbox<D> {
    /// Enqueues a row in `tx`. If this is cancelled or the database fails, `tx` can only roll back.
    ///
    /// # Errors
    /// [`OutboxError::InvalidRow`], [`OutboxError::WrongStore`], the database's error, or the one that stopped the
    /// sender.
    pub async fn send<T: Serialize + ?Sized>(
        &self,
        tx: &mut Transaction<D>,
        row: &T,
    ) -> Result<EnqueuedRow, OutboxError> {
        self.enqueue(tx, vec![encode(row)?]).await
    }

    /// Like [`Outbox::send`], for any number of rows. The broker may store them in several transactions.
    ///
    /// # Errors
    /// As [`Outbox::send`].
    pub async fn send_many(
        &self,
        tx: &mut Transaction<D>,
        rows: impl IntoIterator<Item: Serialize>,
    ) -> Result<Vec<EnqueuedRow>, OutboxError> {
        let rows = rows.into_iter().map(|row| encode(&row)).collect::<Result<Vec<_>, _>>()?;
        let count = rows.len();
        if count == 0 {
            return self.check_sender().map(|()| Vec::new());
        }
        let first = self.enqueue(tx, rows).await?;
        Ok((first.seq..).take(count).map(|seq| EnqueuedRow { seq, ..first }).collect())
    }

    /// Returns the number of rows that the broker has not acknowledged. Uses its own transaction. Cancel-safe.
    ///
    /// # Errors
    /// [`OutboxError::Store`].
    pub async fn pending(&self) -> Result<u64, OutboxError> {
        let sql =
            "SELECT count(*) FROM streamcast_outbox WHERE streamcast_stream = $1 AND streamcast_publisher_id = $2";
        let tx = self.tables.store.internal_transaction().await?;
        let found = tx.run(sql, self.tables.key.with([])).await?;
        tx.commit().await?;
        Ok(found.first().map_or(0, |record| record.unsigned(0)))
    }

    /// Returns the oldest `limit` rows that the broker has refused. They stay in the store until
    /// [`Outbox::discard_rejected`]. Uses its own transaction. Cancel-safe.
    ///
    /// # Errors
    /// [`OutboxError::Store`].
    pub async fn rejected(&self, limit: u32) -> Result<Vec<RejectedRow>, OutboxError> {
        let sql = format!(
            "SELECT streamcast_id, streamcast_row, streamcast_reason, streamcast_rejected_at \
             FROM streamcast_outbox_rejected WHERE {OF_PUBLISHER} ORDER BY streamcast_rejected_at LIMIT $3"
        );
        let tx = self.tables.store.internal_transaction().await?;
        let found = tx.run(&sql, self.tables.key.with([u64::from(limit).into()])).await?;
        tx.commit().await?;
        let row = |record: &Record| RejectedRow {
            id: record.text(0).to_owned(),
            json: record.text(1).to_owned(),
            reason: record.text(2).to_owned(),
            rejected_at_us: record.unsigned(3),
        };
        Ok(found.iter().map(row).collect())
    }

    /// Deletes a refused row in `tx`, which can also enqueue a corrected one. Returns false if it was already deleted.
    ///
    /// # Errors
    /// [`OutboxError::WrongStore`], or the database's error.
    pub async fn discard_rejected(&self, tx: &mut Transaction<D>, id: &str) -> Result<bool, OutboxError> {
        if !tx.belongs_to(&self.tables.store) {
            return Err(OutboxError::WrongStore);
        }
        let sql = format!(
            "DELETE FROM streamcast_outbox_rejected WHERE {OF_PUBLISHER} AND streamcast_id = $3 RETURNING streamcast_id"
        );
        Ok(!tx.run(&sql, self.tables.key.with([id.into()])).await?.is_empty())
    }

    /// Waits until the broker has stored a row of this outbox, and returns its offset. That is `None` if the
    /// acknowledgement was lost with a connection, or 10,000 rows have been sent since. Uses its own transactions.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`OutboxError::Rejected`] if the broker refused the row, the database's error, or the one that stopped the sender.
    pub async fn landed(&self, row: EnqueuedRow) -> Result<Option<u64>, OutboxError> {
        let mut progress = self.tables.progress.subscribe();
        loop {
            // The sender updates `progress` only between transactions, so it is consistent with the table.
            let tx = self.tables.store.internal_transaction().await?;
            let (seq, offset) = progress.borrow_and_update().locate(row)?;
            let oldest = self.tables.oldest_pending(&tx).await?;
            tx.commit().await?;
            if oldest.is_none_or(|oldest| oldest > seq) {
                return Ok(offset);
            }
            self.check_sender()?;
            let _ = timeout(self.poll_interval, progress.changed()).await;
        }
    }

    /// Waits until no row is pending. Uses its own transactions. Cancel-safe, so it can be given a timeout.
    ///
    /// # Errors
    /// The database's error, or the one that stopped the sender.
    pub async fn flush(&self) -> Result<(), OutboxError> {
        let mut progress = self.tables.progress.subscribe();
        loop {
            self.check_sender()?;
            let tx = self.tables.store.internal_transaction().await?;
            let oldest = self.tables.oldest_pending(&tx).await?;
            tx.commit().await?;
            if oldest.is_none() {
                return Ok(());
            }
            self.tables.enqueued.notify_one();
            let _ = timeout(self.poll_interval, progress.changed()).await;
        }
    }

    /// Stops the sender without waiting for pending rows; [`Outbox::flush`] does that. If cancelled, it acts like a
    /// drop.
    ///
    /// # Errors
    /// The error that stopped the sender earlier.
    pub async fn close(self) -> Result<(), OutboxError> {
        self.task.stop().await;
        self.tables.progress.borrow().failure.clone().map_or(Ok(()), Err)
    }

    fn check_sender(&self) -> Result<(), OutboxError> {
        self.tables.progress.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Inserts at least one row under the next sequence numbers, and returns the first.
    async fn enqueue(&self, tx: &mut Transaction<D>, rows: Vec<String>) -> Result<EnqueuedRow, OutboxError> {
        let OutboxTables { store, key, enqueued, progress } = &*self.tables;
        self.check_sender()?;
        if !tx.belongs_to(store) {
            return Err(OutboxError::WrongStore);
        }
        if std::mem::replace(&mut tx.is_incomplete, true) {
            return Err(StoreError::TransactionAborted.into());
        }
        // This locks the publisher's state until the transaction ends, so sequence numbers commit in order.
        let reserve = "INSERT INTO streamcast_publisher_state \
             (streamcast_stream, streamcast_publisher_id, streamcast_next_seq, streamcast_stream_id) \
             VALUES ($1, $2, 1 + $3, '') ON CONFLICT (streamcast_stream, streamcast_publisher_id) \
             DO UPDATE SET streamcast_next_seq = streamcast_publisher_state.streamcast_next_seq + $3 \
             RETURNING streamcast_next_seq - $3";
        let reserved = tx.run(reserve, key.with([(rows.len() as u64).into()])).await?;
        let first = reserved.first().ok_or(StoreError::TransactionAborted)?.unsigned(0);
        let insert = "INSERT INTO streamcast_outbox \
             (streamcast_stream, streamcast_publisher_id, streamcast_seq, streamcast_row, streamcast_enqueued_at) \
             VALUES ($1, $2, $3, $4, $5)";
        let rows = (first..).zip(rows).map(|(seq, json)| key.with([seq.into(), SqlValue::Text(json), SqlValue::now()]));
        let rows = rows.collect();
        tx.driver().run(insert, rows).await?;
        tx.is_incomplete = false;
        let enqueued = Arc::clone(enqueued);
        tx.on_commit(move || enqueued.notify_one());
        Ok(EnqueuedRow { seq: first, dropped_before: progress.borrow().dropped_count })
    }
}

impl<D: Database> fmt::Debug for Outbox<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TableKey { stream, id } = &self.tables.key;
        f.debug_struct("Outbox").field("stream", stream).field("publisher", id).finish_non_exhaustive()
    }
}

fn encode<T: Serialize + ?Sized>(row: &T) -> Result<String, OutboxError> {
    match serde_json::to_string(row) {
        Ok(json) if json.starts_with('{') => Ok(json),
        Ok(_) => Err(OutboxError::InvalidRow("a row must be a JSON object".to_owned())),
        Err(error) => Err(OutboxError::InvalidRow(error.to_string())),
    }
}
