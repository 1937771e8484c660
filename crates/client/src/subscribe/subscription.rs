//! The typed subscription. It reads and decodes rows on the caller's task, without a queue.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use serde::de::DeserializeOwned;
use streamcast_proto::GreetingFrame;

use super::checkpoint::Checkpoint;
use super::cursor::SavedOffsetFileError;
use super::decode::decode_row;
use super::resuming::{ResumingSubscriber, SubscriberEvent};
use crate::error::ClientError;

/// A row received by a [`Subscription`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row<T> {
    /// Position in the stream; `None` on a live-only stream.
    pub offset: Option<u64>,
    /// Time at which the broker received the row, in microseconds since the Unix epoch, if recorded.
    pub ts: Option<i64>,
    /// The published row.
    pub data: T,
}

/// Error from a [`Subscription`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The broker refused the subscription, or stayed unreachable until the retry timeout elapsed. This ends the
    /// subscription.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cursor file is unusable. Receiving can continue.
    #[error(transparent)]
    Cursor(#[from] SavedOffsetFileError),
    /// The `cursor_uri` setting is invalid. Holds the reason.
    #[cfg(feature = "history")]
    #[error("invalid cursor_uri: {0}")]
    InvalidCursorUri(&'static str),
    /// A row does not match the subscription's row type. Receiving again skips the row.
    #[error("cannot decode the row {json}: {source}")]
    Decode {
        /// The row's offset.
        offset: Option<u64>,
        /// The row's JSON text.
        json: String,
        /// The deserializer's error.
        source: serde_json::Error,
    },
}

type Event = Result<SubscriberEvent, ClientError>;

enum State {
    Ready(Box<ResumingSubscriber>),
    /// Reconnecting or catching up over HTTP. The future is kept between polls, and returns the subscriber.
    Waiting(BoxFuture<'static, (Box<ResumingSubscriber>, Event)>),
    Failed,
}

/// A stream's rows in offset order, as a [`Stream`] or through [`Subscription::recv`]. After a lost connection it
/// reconnects and, on a durable stream, resumes without gaps or duplicates.
///
/// # Cursor file
///
/// A row or batch counts as handled when the next one is requested, or on [`Subscription::close`]. The handled offset
/// is saved once a second, and only forwards. Dropping the subscription saves nothing, so a row whose handler failed is
/// delivered again. Adapters that read ahead, such as `buffered` or `chunks`, need
/// [`auto_commit(false)`](crate::SubscriptionBuilder::auto_commit).
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::SubscribeError> {
/// let mut trades = client.subscription("trades").cursor_file("trades.offset").connect::<serde_json::Value>().await?;
/// while let Some(trade) = trades.recv().await? {
///     println!("{}", trade.data);
/// }
/// trades.close().await
/// # }
/// ```
pub struct Subscription<T> {
    state: State,
    greeting: Box<GreetingFrame>,
    checkpoint: Option<Checkpoint>,
    auto_commit: bool,
    /// Cursor value that covers the rows returned so far; `None` once it has been marked as handled or overridden.
    delivered: Option<u64>,
    /// An error that followed the rows of the last batch, to be returned by the next call.
    deferred: Option<SubscribeError>,
    row_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Subscription<T> {
    pub(super) fn new(
        subscriber: Box<ResumingSubscriber>,
        greeting: Box<GreetingFrame>,
        checkpoint: Option<Checkpoint>,
        auto_commit: bool,
    ) -> Self {
        let state = State::Ready(subscriber);
        Self { state, greeting, checkpoint, auto_commit, delivered: None, deferred: None, row_type: PhantomData }
    }

    /// Returns the greeting of the most recent connection, which includes the stream's schema.
    #[must_use]
    pub fn greeting(&self) -> &GreetingFrame {
        &self.greeting
    }

    /// Returns the next row; `None` after the `until` time or after a [`SubscribeError::Client`]. Cancel-safe.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn recv(&mut self) -> Result<Option<Row<T>>, SubscribeError> {
        self.next().await.transpose()
    }

    /// Waits for one row, and returns it with those that have already arrived, up to `limit` but at least one. The
    /// result is empty where [`Subscription::recv`] returns `None`. Cancel-safe.
    ///
    /// # Errors
    /// See [`SubscribeError`]. An error after the first row is returned by the next call.
    pub async fn recv_many(&mut self, limit: usize) -> Result<Vec<Row<T>>, SubscribeError> {
        let Some(first) = self.recv().await? else { return Ok(Vec::new()) };
        let mut rows = vec![first];
        poll_fn(|cx| {
            while rows.len() < limit {
                match self.poll_row(cx) {
                    Poll::Ready(Some(Ok(row))) => rows.push(row),
                    Poll::Ready(Some(Err(error))) => {
                        self.deferred = Some(error);
                        break;
                    }
                    Poll::Ready(None) | Poll::Pending => break,
                }
            }
            Poll::Ready(())
        })
        .await;
        Ok(rows)
    }

    /// Marks all rows returned so far as handled, and saves the cursor file if there is one. If cancelled, the save may
    /// still happen.
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the file cannot be written.
    pub async fn commit(&mut self) -> Result<(), SubscribeError> {
        self.mark_handled();
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        Ok(checkpoint.flush().await?)
    }

    /// Saves `offset` as the last handled one, even if that moves the cursor backwards. The rows returned so far do not
    /// advance it again. If cancelled, the save may still happen.
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the file cannot be written.
    pub async fn commit_offset(&mut self, offset: u64) -> Result<(), SubscribeError> {
        // A manual `commit` may still cover the returned rows.
        self.delivered = self.delivered.filter(|_| !self.auto_commit);
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        Ok(checkpoint.set(offset).await?)
    }

    /// Commits the rows returned so far, unless `auto_commit` is off, and closes the connection.
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the cursor file cannot be written.
    pub async fn close(mut self) -> Result<(), SubscribeError> {
        let saved = if self.auto_commit { self.commit().await } else { Ok(()) };
        if let State::Ready(subscriber) = self.state {
            subscriber.close().await;
        }
        #[cfg(feature = "history")]
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.finish_upload().await;
        }
        saved
    }

    fn mark_handled(&mut self) {
        if let (Some(checkpoint), Some(offset)) = (&self.checkpoint, self.delivered.take()) {
            checkpoint.mark_handled(offset);
        }
    }

    /// Polls for the subscriber's next event, and returns it with the position after it.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<(Event, Option<u64>)>> {
        loop {
            match &mut self.state {
                State::Ready(subscriber) if subscriber.is_streaming() => {
                    let event = ready!(pin!(subscriber.next()).poll(cx));
                    return Poll::Ready(Some((event, subscriber.position())));
                }
                State::Ready(_) => {
                    if let State::Ready(mut subscriber) = std::mem::replace(&mut self.state, State::Failed) {
                        self.state = State::Waiting(Box::pin(async move {
                            let event = subscriber.next().await;
                            (subscriber, event)
                        }));
                    }
                }
                State::Waiting(future) => {
                    let (subscriber, event) = ready!(future.as_mut().poll(cx));
                    let position = subscriber.position();
                    self.state = State::Ready(subscriber);
                    return Poll::Ready(Some((event, position)));
                }
                State::Failed => return Poll::Ready(None),
            }
        }
    }

    /// Starts a receive call: marks the earlier rows as handled, and reports an error that is pending.
    pub(super) fn begin_receive(&mut self, cx: &mut Context<'_>) -> Result<(), SubscribeError> {
        if self.auto_commit {
            self.mark_handled();
        }
        self.deferred.take().or_else(|| self.checkpoint.as_mut()?.take_error(cx).map(Into::into)).map_or(Ok(()), Err)
    }

    /// Polls for the next row, without marking earlier ones as handled.
    fn poll_row(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Row<T>, SubscribeError>>> {
        self.poll_data(cx, |event| {
            let SubscriberEvent::Row(frame) = event else { return None };
            let (offset, ts) = (frame.offset, frame.ts);
            let failed = |source| SubscribeError::Decode { offset, json: frame.json().to_owned(), source };
            Some(decode_row(frame.json().as_bytes()).map(|data| Row { offset, ts, data }).map_err(failed))
        })
    }

    /// Polls until `decode` accepts an event, and handles connection events meanwhile.
    pub(super) fn poll_data<D>(
        &mut self,
        cx: &mut Context<'_>,
        decode: impl Fn(SubscriberEvent) -> Option<Result<D, SubscribeError>>,
    ) -> Poll<Option<Result<D, SubscribeError>>> {
        while let Some((event, position)) = ready!(self.poll_event(cx)) {
            match event {
                Ok(SubscriberEvent::Connected(greeting) | SubscriberEvent::CatchingUp { greeting, .. }) => {
                    self.greeting = greeting;
                }
                Ok(SubscriberEvent::Finished) => break,
                Ok(event) => {
                    let Some(data) = decode(event) else { continue };
                    // There is no position until a snapshot of latest values is complete.
                    if data.is_ok() {
                        self.delivered = position.map(|next| next.saturating_sub(1));
                    }
                    return Poll::Ready(Some(data));
                }
                Err(error) => {
                    self.state = State::Failed;
                    return Poll::Ready(Some(Err(error.into())));
                }
            }
        }
        Poll::Ready(None)
    }
}

impl<T: DeserializeOwned> Stream for Subscription<T> {
    type Item = Result<Row<T>, SubscribeError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.begin_receive(cx)?;
        this.poll_row(cx)
    }
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("stream", &self.greeting.stream).finish_non_exhaustive()
    }
}
