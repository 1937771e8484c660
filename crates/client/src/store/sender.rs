//! The outbox's background task. It publishes the pending rows in order, and deletes them once they are acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use streamcast_proto::{DecodedCloseReason, GreetingFrame, PublishReply};
use tokio::sync::{Notify, watch};

use super::database::{Database, Record, SqlValue, TableKey};
use super::error::{OutboxError, StoreError, StreamMismatch};
use super::outbox::EnqueuedRow;
use super::transaction::{Store, Transaction};
use crate::address::StreamAddress;
use crate::backoff::RetryBackoff;
use crate::connection::ConnectionOptions;
use crate::error::ClientError;
use crate::publish::connection::PublisherConnection;

/// Number of offsets, and of dropped rows, that are remembered for `Outbox::landed`.
const MAX_OUTCOMES: usize = 10_000;
/// Size limit of a batch of several rows: half of a broker's default message size limit.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// Selects the rows of one publisher.
pub(super) const OF_PUBLISHER: &str = "streamcast_stream = $1 AND streamcast_publisher_id = $2";

pub(super) struct SenderSettings {
    pub(super) address: StreamAddress,
    pub(super) connection: ConnectionOptions,
    pub(super) max_in_flight: usize,
    pub(super) batch_rows: usize,
    pub(super) poll_interval: Duration,
}

/// The outcomes of recent rows, and the error that stopped the sender.
#[derive(Default)]
pub(super) struct SenderProgress {
    /// Offsets by sequence number.
    offsets: BTreeMap<u64, u64>,
    /// Sequence number and reason of the most recently dropped rows, oldest first.
    dropped: VecDeque<(u64, String)>,
    pub(super) dropped_count: u64,
    pub(super) failure: Option<OutboxError>,
}

impl SenderProgress {
    /// Returns a row's sequence number after all renumbering, and its offset if known. If some of the renumbering is no
    /// longer remembered, the number is an upper bound.
    pub(super) fn locate(&self, row: EnqueuedRow) -> Result<(u64, Option<u64>), OutboxError> {
        let forgotten = self.dropped_count - self.dropped.len() as u64;
        let Some(earlier) = row.dropped_before.checked_sub(forgotten) else { return Ok((row.seq, None)) };
        let mut seq = row.seq;
        for (dropped, reason) in self.dropped.iter().skip(earlier as usize) {
            if *dropped == seq {
                return Err(OutboxError::Rejected(reason.clone()));
            }
            seq -= u64::from(*dropped < seq);
        }
        Ok((seq, self.offsets.get(&seq).copied()))
    }

    fn record_offsets(&mut self, offsets: Vec<(u64, Option<u64>)>) {
        self.offsets.extend(offsets.into_iter().filter_map(|(seq, offset)| Some((seq, offset?))));
        while self.offsets.len() > MAX_OUTCOMES {
            self.offsets.pop_first();
        }
    }

    fn record_dropped(&mut self, seq: u64, reason: String) {
        if self.dropped.len() == MAX_OUTCOMES {
            self.dropped.pop_front();
        }
        self.dropped.push_back((seq, reason));
        self.dropped_count += 1;
    }
}

/// One publisher's rows in the store, shared by an outbox and its sender.
pub(super) struct OutboxTables<D: Database> {
    pub(super) store: Store<D>,
    pub(super) key: TableKey,
    /// Wakes the idle sender.
    pub(super) enqueued: Arc<Notify>,
    pub(super) progress: watch::Sender<SenderProgress>,
}

impl<D: Database> OutboxTables<D> {
    pub(super) async fn oldest_pending(&self, tx: &Transaction<D>) -> Result<Option<u64>, StoreError> {
        let sql = format!("SELECT streamcast_seq FROM streamcast_outbox WHERE {OF_PUBLISHER} ORDER BY 1 LIMIT 1");
        Ok(tx.run(&sql, self.key.with([])).await?.first().map(|record| record.unsigned(0)))
    }

    /// Returns the sequence number and JSON text of up to `limit` rows after `seq`.
    async fn read_after(&self, tx: &Transaction<D>, seq: u64, limit: usize) -> Result<Vec<Record>, StoreError> {
        let sql = format!(
            "SELECT streamcast_seq, streamcast_row FROM streamcast_outbox \
             WHERE {OF_PUBLISHER} AND streamcast_seq > $3 ORDER BY streamcast_seq LIMIT $4"
        );
        tx.run(&sql, self.key.with([seq.into(), (limit as u64).into()])).await
    }

    /// Deletes the rows up to `seq`, which the broker has stored, and records `offsets` on commit.
    async fn acknowledge(
        &self,
        tx: &mut Transaction<D>,
        seq: u64,
        offsets: Vec<(u64, Option<u64>)>,
    ) -> Result<(), StoreError> {
        let sql = format!("DELETE FROM streamcast_outbox WHERE {OF_PUBLISHER} AND streamcast_seq <= $3");
        tx.run(&sql, self.key.with([seq.into()])).await?;
        let progress = self.progress.clone();
        tx.on_commit(move || progress.send_modify(|progress| progress.record_offsets(offsets)));
        Ok(())
    }

    /// Checks the stream id and the publisher's mark against the store, and deletes the rows that the broker has.
    /// Returns the last sequence number that the broker has.
    async fn reconcile(&self, greeting: &GreetingFrame) -> Result<u64, OutboxError> {
        let last_seq = greeting.publisher.as_ref().map_or(0, |mark| mark.last_seq);
        let stream_id = greeting.stream_id.as_deref().unwrap_or_default();
        let mut tx = self.store.background_transaction().await?;
        let sql = format!(
            "SELECT streamcast_stream_id, streamcast_next_seq, coalesce((SELECT min(streamcast_seq) \
             FROM streamcast_outbox WHERE {OF_PUBLISHER}), streamcast_next_seq) - 1 \
             FROM streamcast_publisher_state WHERE {OF_PUBLISHER}"
        );
        let Some(state) = tx.run(&sql, self.key.with([])).await?.pop() else { return Ok(last_seq) };
        let (next_seq, acknowledged) = (state.unsigned(1), state.unsigned(2));
        if state.text(0).is_empty() {
            let sql = format!("UPDATE streamcast_publisher_state SET streamcast_stream_id = $3 WHERE {OF_PUBLISHER}");
            tx.run(&sql, self.key.with([stream_id.into()])).await?;
        } else {
            StreamMismatch::check(state.text(0), Some(stream_id))?;
        }
        if last_seq < acknowledged {
            return Err(OutboxError::AcknowledgedRowsLost { last_seq, acknowledged });
        }
        if last_seq >= next_seq {
            return Err(OutboxError::StoreBehindBroker { next_seq, last_seq });
        }
        self.acknowledge(&mut tx, last_seq, Vec::new()).await?;
        tx.commit().await?;
        Ok(last_seq)
    }

    /// Moves a refused row to `streamcast_outbox_rejected` and renumbers the later ones, so that the sequence has no
    /// gap.
    async fn set_aside(&self, row: &Record, reason: String) -> Result<(), StoreError> {
        let (key, seq, json) = (&self.key, row.unsigned(0), row.text(1));
        let mut tx = self.store.background_transaction().await?;
        // The counter comes first: its lock waits for a concurrent enqueue, whose rows are then renumbered too.
        let sql = format!(
            "UPDATE streamcast_publisher_state SET streamcast_next_seq = streamcast_next_seq - 1 WHERE {OF_PUBLISHER}"
        );
        tx.run(&sql, key.with([])).await?;
        // Compare the text, because another sender may have dropped the row and given its number to the next one.
        let sql = format!(
            "DELETE FROM streamcast_outbox WHERE {OF_PUBLISHER} AND streamcast_seq = $3 AND streamcast_row = $4 \
             RETURNING streamcast_seq"
        );
        if tx.run(&sql, key.with([seq.into(), json.into()])).await?.is_empty() {
            return tx.rollback().await;
        }
        let sql = "INSERT INTO streamcast_outbox_rejected (streamcast_stream, streamcast_publisher_id, streamcast_id, \
             streamcast_row, streamcast_reason, streamcast_rejected_at) VALUES ($1, $2, $3, $4, $5, $6)";
        let id = uuid::Uuid::new_v4().to_string();
        // PostgreSQL cannot store NUL in text, and the reason may quote a member name.
        let stored_reason = SqlValue::Text(reason.replace('\0', "\\0"));
        tx.run(sql, key.with([id.as_str().into(), json.into(), stored_reason, SqlValue::now()])).await?;
        // Go through negative numbers, because the primary key is checked after each row, in no defined order.
        let update = "UPDATE streamcast_outbox SET streamcast_seq";
        let sql = format!("{update} = 1 - streamcast_seq WHERE {OF_PUBLISHER} AND streamcast_seq > $3");
        tx.run(&sql, key.with([seq.into()])).await?;
        let sql = format!("{update} = -streamcast_seq WHERE {OF_PUBLISHER} AND streamcast_seq < 0");
        tx.run(&sql, key.with([])).await?;
        // The reason may quote the row, so neither is logged.
        tracing::error!(stream = key.stream, id, "the broker refused a row; it is kept in streamcast_outbox_rejected");
        let progress = self.progress.clone();
        tx.on_commit(move || progress.send_modify(|progress| progress.record_dropped(seq, reason)));
        tx.commit().await
    }
}

pub(super) struct OutboxSender<D: Database> {
    tables: Arc<OutboxTables<D>>,
    settings: SenderSettings,
    backoff: RetryBackoff,
    has_connected: bool,
    /// Whether the current outage has been logged. It is logged once, because the log may itself go to this outbox.
    is_in_outage: bool,
    /// Rows of refused batches that remain to be sent one at a time, to find those that the broker refuses.
    suspects: usize,
}

impl<D: Database> OutboxSender<D> {
    pub(super) fn new(tables: Arc<OutboxTables<D>>, settings: SenderSettings) -> Self {
        Self {
            tables,
            settings,
            backoff: RetryBackoff::new(None),
            has_connected: false,
            is_in_outage: false,
            suspects: 0,
        }
    }

    /// Sends until a permanent error occurs.
    pub(super) async fn run(mut self) -> OutboxError {
        loop {
            let Err(error) = self.connect_and_drain().await else { continue };
            let stream = &self.tables.key.stream;
            let is_transient = matches!(&error, OutboxError::Client(error)
                if error.is_retryable() || self.has_connected && error.is_retryable_after_connect());
            if !is_transient {
                tracing::error!(stream, %error, "the outbox has stopped");
                return error;
            }
            if !std::mem::replace(&mut self.is_in_outage, true) {
                tracing::warn!(stream, %error, "the outbox cannot publish; retrying");
            }
            tokio::time::sleep(self.backoff.next_delay(Instant::now()).unwrap_or_default()).await;
        }
    }

    /// Waits for pending rows, and sends them over one connection.
    async fn connect_and_drain(&mut self) -> Result<(), OutboxError> {
        loop {
            let tx = self.tables.store.background_transaction().await?;
            let oldest = self.tables.oldest_pending(&tx).await?;
            tx.commit().await?;
            if oldest.is_some() {
                break;
            }
            let _ = tokio::time::timeout(self.settings.poll_interval, self.tables.enqueued.notified()).await;
        }
        let SenderSettings { address, connection, .. } = &self.settings;
        let mut connection = PublisherConnection::open(address, connection, Some(&self.tables.key.id)).await?;
        self.has_connected = true;
        let last_seq = self.tables.reconcile(connection.greeting()).await?;
        self.drain(&mut connection, last_seq).await?;
        self.on_progress();
        connection.close().await;
        Ok(())
    }

    /// Sends the rows after `stored` in pipelined batches, until none is pending or a message is too large.
    async fn drain(&mut self, connection: &mut PublisherConnection, mut stored: u64) -> Result<(), OutboxError> {
        let mut in_flight = VecDeque::<Vec<Record>>::new();
        let mut offsets = Vec::new();
        loop {
            let (max_in_flight, batch_rows) =
                if self.suspects > 0 { (1, 1) } else { (self.settings.max_in_flight, self.settings.batch_rows) };
            let sent = in_flight.back().and_then(|batch| batch.last()).map_or(stored, |row| row.unsigned(0));
            let free = max_in_flight - in_flight.len();
            let mut tx = self.tables.store.background_transaction().await?;
            if !offsets.is_empty() {
                self.tables.acknowledge(&mut tx, stored, std::mem::take(&mut offsets)).await?;
                self.on_progress();
            }
            let rows = self.tables.read_after(&tx, sent, free * batch_rows).await?;
            tx.commit().await?;
            for batch in split_into_batches(rows, batch_rows).into_iter().take(free) {
                connection.send(encode_frame(&batch));
                in_flight.push_back(batch);
            }
            if in_flight.is_empty() {
                return Ok(());
            }
            // Handle all replies that have arrived, so that one transaction deletes their rows.
            let mut next = Some(connection.reply().await);
            while let Some((reply, batch)) = next.take().and_then(|reply| Some((reply, in_flight.pop_front()?))) {
                // A message above the broker's size limit ends the connection. The next one finds out what was stored.
                if let Err(ClientError::Closed(closed)) = &reply
                    && matches!(closed.kind, DecodedCloseReason::TooBig { .. })
                {
                    self.suspects = batch.len() + in_flight.iter().map(Vec::len).sum::<usize>();
                    if let (1, [row]) = (self.suspects, &batch[..]) {
                        self.tables.set_aside(row, closed.to_string()).await?;
                        self.suspects = 0;
                    }
                    return Ok(());
                }
                match reply? {
                    PublishReply::Ok { offsets: assigned, .. } if assigned.len() == batch.len() => {
                        offsets.extend(batch.iter().map(|row| row.unsigned(0)).zip(assigned));
                        stored = batch.last().map_or(stored, |row| row.unsigned(0));
                        self.suspects = self.suspects.saturating_sub(1);
                    }
                    PublishReply::Ok { .. } => {
                        return Err(ClientError::Protocol("a reply has the wrong number of offsets".to_owned()).into());
                    }
                    PublishReply::Rejected(reason) => {
                        // The batches behind this one follow a gap, so the broker stores none of them.
                        while in_flight.pop_front().is_some() {
                            connection.reply().await?;
                        }
                        if let [row] = &batch[..] {
                            self.tables.set_aside(row, reason).await?;
                            self.suspects = self.suspects.saturating_sub(1);
                        } else {
                            self.suspects = batch.len();
                        }
                    }
                    PublishReply::CommitFailed(detail) => return Err(ClientError::CommitFailed(detail).into()),
                    PublishReply::Gap { expected, got } => return Err(OutboxError::SequenceGap { expected, got }),
                }
                if !in_flight.is_empty() {
                    next = connection.reply().now_or_never();
                }
            }
        }
    }

    fn on_progress(&mut self) {
        self.backoff.reset();
        if std::mem::take(&mut self.is_in_outage) {
            tracing::info!(stream = self.tables.key.stream, "the outbox is publishing again");
        }
    }
}

/// Groups rows into batches with consecutive sequence numbers.
fn split_into_batches(rows: Vec<Record>, max_rows: usize) -> Vec<Vec<Record>> {
    let (mut batches, mut bytes, mut next_seq) = (Vec::<Vec<Record>>::new(), 0, 0);
    for row in rows {
        let (seq, size) = (row.unsigned(0), row.text(1).len() + 1);
        bytes += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < max_rows && bytes <= MAX_BATCH_BYTES && seq == next_seq => batch.push(row),
            _ => {
                bytes = size;
                batches.push(vec![row]);
            }
        }
        next_seq = seq + 1;
    }
    batches
}

/// Encodes a batch as `[first_seq,[rows]]`.
fn encode_frame(batch: &[Record]) -> String {
    let rows: Vec<_> = batch.iter().map(|row| row.text(1)).collect();
    format!("[{},[{}]]", batch.first().map_or(0, |row| row.unsigned(0)), rows.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_outcomes_are_bounded() {
        let (mut progress, count) = (SenderProgress::default(), MAX_OUTCOMES as u64 + 1);
        let row = |seq, dropped_before| EnqueuedRow { seq, dropped_before };
        progress.record_offsets((1..=count).map(|seq| (seq, Some(seq + 10))).collect());
        assert!(matches!(progress.locate(row(1, 0)), Ok((1, None))));
        assert!(matches!(progress.locate(row(2, 0)), Ok((2, Some(12)))));
        (0..count).for_each(|_| progress.record_dropped(count + 1, String::new()));
        assert_eq!((progress.offsets.len(), progress.dropped.len()), (MAX_OUTCOMES, MAX_OUTCOMES));
        assert!(matches!(progress.locate(row(count + 5, 0)), Ok((_, None))));
        assert!(matches!(progress.locate(row(count + 5, 1)), Err(OutboxError::Rejected(_))));
    }
}
