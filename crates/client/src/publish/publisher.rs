//! The typed publisher. It encodes rows on the caller's task and hands them to a task that owns the connection.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use serde::Serialize;
use streamcast_proto::{DecodedCloseReason, GreetingFrame, ReceivedCloseFrame};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::reconnecting::PublishOptions;
use super::submissions::{Outcome, Submission, SubmissionSource};
use crate::client::Client;
use crate::error::ClientError;

/// Error from a [`Publisher`].
///
/// `InvalidRow`, `Rejected` and `Overtaken` concern one call, none of whose rows is stored. The others stop the
/// publisher, and all unacknowledged and later calls return the same error. Unacknowledged rows may have been stored;
/// with a publisher id, the next publisher's [`Publisher::initial_sequence`] shows how many.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// A row does not serialize to a JSON object.
    #[error("cannot encode the row: {0}")]
    InvalidRow(String),
    /// The broker refused a row, or the batch exceeds its size limit. Sending the same rows again fails again.
    #[error("the broker rejected the rows: {0}")]
    Rejected(String),
    /// The broker's storage failed until the retry timeout elapsed. The rows are valid and can be sent again.
    #[error("the broker failed to commit rows: {0}")]
    CommitFailed(String),
    /// The broker failed to commit the rows, and then stored those of a later call. They were not sent again, because
    /// that would change the order. This does not happen with a publisher id, or with one call in flight.
    #[error("the broker failed to commit the rows, and has stored later ones: {0}")]
    Overtaken(String),
    /// The numbering set by [`PublisherBuilder::first_sequence`] would leave a gap.
    #[error("the broker expects sequence number {expected}, not {got}")]
    SequenceGap {
        /// The next sequence number that the broker accepts.
        expected: u64,
        /// The first sequence number after the gap.
        got: u64,
    },
    /// A newer connection has taken over the publisher id.
    #[error("another connection has taken over the publisher id")]
    Superseded,
    /// The broker refused the publisher, or stayed unreachable until the retry timeout elapsed.
    #[error(transparent)]
    Client(Arc<ClientError>),
    /// The publisher's task ended early, because its Tokio runtime shut down.
    #[error("the publisher's task has ended")]
    Aborted,
}

impl From<ClientError> for PublishError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::CommitFailed(detail) => Self::CommitFailed(detail),
            ClientError::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::Superseded, .. }) => Self::Superseded,
            other => Self::Client(Arc::new(other)),
        }
    }
}

/// Settings of a [`Publisher`], created by [`Client::publisher`].
#[must_use]
pub struct PublisherBuilder {
    options: PublishOptions,
    first_sequence: Option<u64>,
}

impl PublisherBuilder {
    pub(crate) fn new(client: &Client, stream: &str) -> Self {
        let options = PublishOptions {
            address: client.address.for_stream(stream),
            publisher: None,
            stream_id: None,
            continued: true,
            skip_unverified: false,
            window_frames: 64,
            connect_retry_timeout: client.connect_retry_timeout,
            reconnect_timeout: Some(Duration::from_secs(60)),
            connection: client.connection.clone(),
        };
        Self { options, first_sequence: None }
    }

    /// Publishes exactly once under `id`, which needs a stream with `exactly_once`. Rows are numbered after the last
    /// one that the broker has for this id, and rejected rows take no number.
    pub fn exactly_once(mut self, id: impl Into<String>) -> Self {
        self.options.publisher = Some(id.into());
        self
    }

    /// Like [`PublisherBuilder::exactly_once`], but numbers the rows consecutively from `first`, which is at least 1.
    /// The broker acknowledges rows that it already has without storing them again, so a restarted program can repeat
    /// its input. After a rejection, the later rows fail with [`PublishError::SequenceGap`].
    pub fn first_sequence(self, id: impl Into<String>, first: u64) -> Self {
        Self { first_sequence: Some(first), ..self.exactly_once(id) }
    }

    /// Sets the number of calls that may await the broker's reply; 64 by default. As many again can wait in a queue.
    pub fn max_in_flight(mut self, calls: u16) -> Self {
        self.options.window_frames = calls.max(1).into();
        self
    }

    /// Sets how long lost connections and failed commits are retried; 60 s by default. `None` retries forever.
    pub fn retry_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.options.reconnect_timeout = timeout;
        self
    }

    /// Connects, and spawns the task that owns the connection. Cancel-safe.
    ///
    /// # Errors
    /// [`PublishError::Client`] if the broker is unreachable or refuses the publisher, or
    /// [`PublishError::SequenceGap`].
    pub async fn connect(self) -> Result<Publisher, PublishError> {
        let Self { options, first_sequence } = self;
        let (queue, submissions) = mpsc::channel(options.window_frames);
        let (connected, greeting) = oneshot::channel();
        let failure = Arc::new(OnceLock::new());
        let source = SubmissionSource::new(submissions, first_sequence, connected, Arc::clone(&failure));
        let task = tokio::spawn(source.publish(options));
        let greeting = greeting.await.map_err(|_| stop_cause(&failure))?;
        Ok(Publisher { queue, failure, task, greeting })
    }
}

/// Publishes rows to one stream, in call order. Tasks can share it by reference or in an [`Arc`].
///
/// After a lost connection it reconnects and resends the unacknowledged rows. Without
/// [`PublisherBuilder::exactly_once`], they may then be stored twice.
/// If the publisher is dropped, submitted rows are still sent while the runtime runs.
///
/// An offset is `None` on a live-only stream, and for a duplicate whose offset the broker no longer knows.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::PublishError> {
/// let publisher = client.publisher("orders").exactly_once("checkout").connect().await?;
/// let mut acks = Vec::new();
/// for id in 0..1_000 {
///     acks.push(publisher.submit(&serde_json::json!({"id": id})).await?);
/// }
/// for ack in acks {
///     println!("stored at {:?}", ack.await?);
/// }
/// publisher.close().await
/// # }
/// ```
#[derive(Debug)]
pub struct Publisher {
    queue: mpsc::Sender<Submission>,
    /// The error that stopped the task. Set before the task drops the queue and the pending acknowledgements.
    failure: Arc<OnceLock<PublishError>>,
    task: JoinHandle<()>,
    greeting: GreetingFrame,
}

impl Publisher {
    /// Returns the greeting of the first connection, which includes the stream's schema.
    #[must_use]
    pub fn greeting(&self) -> &GreetingFrame {
        &self.greeting
    }

    /// Returns the number of rows that the broker had from this publisher id on the first connection; `None` without an
    /// id.
    #[must_use]
    pub fn initial_sequence(&self) -> Option<u64> {
        self.greeting.publisher.as_ref().map(|mark| mark.last_seq)
    }

    /// Publishes a row and returns its offset once it is durable.
    ///
    /// Not cancel-safe: the row may be stored although the future is dropped. [`Publisher::submit`] is cancel-safe.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn send<T: Serialize + ?Sized>(&self, row: &T) -> Result<Option<u64>, PublishError> {
        self.submit(row).await?.await
    }

    /// Publishes rows in one transaction and returns their offsets once they are durable. Not cancel-safe.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn send_many(&self, rows: impl IntoIterator<Item: Serialize>) -> Result<Vec<Option<u64>>, PublishError> {
        self.submit_many(rows).await?.await
    }

    /// Queues a row, waiting only while the queue is full, and returns a future for its offset.
    ///
    /// Cancel-safe: the row is queued only if this call completes.
    ///
    /// # Errors
    /// [`PublishError::InvalidRow`], or the error that stopped the publisher.
    pub async fn submit<T: Serialize + ?Sized>(&self, row: &T) -> Result<Ack, PublishError> {
        let mut json = Vec::with_capacity(128);
        encode_row(&mut json, row)?;
        self.enqueue(json, 1).await.map(Ack)
    }

    /// Like [`Publisher::submit`], for rows that are stored in one transaction. This gives the highest throughput.
    ///
    /// # Errors
    /// As [`Publisher::submit`].
    pub async fn submit_many(&self, rows: impl IntoIterator<Item: Serialize>) -> Result<BatchAck, PublishError> {
        let (json, count) = encode_rows(rows)?;
        self.enqueue(json, count).await
    }

    /// Waits for the replies to all submitted rows, then closes the connection. If cancelled, it acts like a drop.
    ///
    /// # Errors
    /// The error that stopped the publisher. Rejections are reported only by their own acknowledgements.
    pub async fn close(self) -> Result<(), PublishError> {
        drop(self.queue);
        self.task.await.map_err(|_| PublishError::Aborted)?;
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    async fn enqueue(&self, json: Vec<u8>, rows: usize) -> Result<BatchAck, PublishError> {
        let json = String::from_utf8(json).map_err(|error| PublishError::InvalidRow(error.to_string()))?;
        let (reply, outcome) = oneshot::channel();
        if rows == 0 {
            let _ = reply.send(Ok(Vec::new()));
        } else {
            self.queue.send(Submission { json, rows, reply }).await.map_err(|_| stop_cause(&self.failure))?;
        }
        Ok(BatchAck { outcome, failure: Arc::clone(&self.failure) })
    }
}

/// Resolves to the offsets of submitted rows once they are durable. Dropping it does not withdraw the rows.
#[derive(Debug)]
#[must_use = "a rejection is reported only by this future"]
pub struct BatchAck {
    outcome: oneshot::Receiver<Outcome>,
    failure: Arc<OnceLock<PublishError>>,
}

impl Future for BatchAck {
    type Output = Result<Vec<Option<u64>>, PublishError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.outcome).poll(cx).map(|outcome| outcome.unwrap_or_else(|_| Err(stop_cause(&self.failure))))
    }
}

/// Resolves to the offset of a submitted row once it is durable. Dropping it does not withdraw the row.
#[derive(Debug)]
#[must_use = "a rejection is reported only by this future"]
pub struct Ack(BatchAck);

impl Future for Ack {
    type Output = Result<Option<u64>, PublishError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(|offsets| offsets.first().copied().flatten())
    }
}

fn stop_cause(failure: &OnceLock<PublishError>) -> PublishError {
    failure.get().cloned().unwrap_or(PublishError::Aborted)
}

/// Appends a row to `json`. Anything but an object is refused, because the broker would read an array as a batch.
fn encode_row<T: Serialize + ?Sized>(json: &mut Vec<u8>, row: &T) -> Result<(), PublishError> {
    let start = json.len();
    serde_json::to_writer(&mut *json, row).map_err(|error| PublishError::InvalidRow(error.to_string()))?;
    match json.get(start) {
        Some(b'{') => Ok(()),
        _ => Err(PublishError::InvalidRow("a row must be a JSON object".to_owned())),
    }
}

/// Encodes rows as a JSON array, and counts them.
fn encode_rows(rows: impl IntoIterator<Item: Serialize>) -> Result<(Vec<u8>, usize), PublishError> {
    let (mut json, mut count) = (Vec::with_capacity(4_096), 0);
    json.push(b'[');
    for row in rows {
        if count > 0 {
            json.push(b',');
        }
        encode_row(&mut json, &row)?;
        count += 1;
    }
    json.push(b']');
    Ok((json, count))
}
