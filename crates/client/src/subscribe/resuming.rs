//! A subscriber that reconnects and resumes at its last offset, without gaps or duplicates.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use streamcast_proto::{DecodedCloseReason, GreetingFrame, NotReplayableReason, RangeStart, ReceivedCloseFrame};

use super::connection::{RowFrame, SubscriberConnection};
use super::pages::HttpRowPageReader;
use crate::address::StreamAddress;
use crate::backoff::RetryBackoff;
use crate::connection::ConnectionOptions;
use crate::error::ClientError;

/// WebSocket close code with which the broker ends a subscription that has reached its `until` time.
const NORMAL_CLOSURE: u16 = 1000;

/// Stream, start position and retry settings of a [`ResumingSubscriber`].
#[derive(Debug, Clone)]
pub struct ResumingSubscriberOptions {
    /// URL of the stream to subscribe to, with any `since`, `until`, `last` and `snapshot` parameters. Durations are
    /// evaluated once, by the broker.
    pub address: StreamAddress,
    /// First offset to receive; 0 means the earliest row, and `None` the start in `address` or else only new rows.
    pub offset: Option<u64>,
    /// The `where=` filter, as JSON text.
    pub filter: Option<String>,
    /// UUID of the stream that `offset` belongs to, if known. A stream with another id is refused.
    pub stream_id: Option<String>,
    /// Time limit for retrying the first connection; zero makes a single attempt.
    pub connect_retry_timeout: Duration,
    /// Time limit for retrying after a lost connection; `None` retries forever, and zero never retries.
    pub reconnect_timeout: Option<Duration>,
    /// Timeouts and TLS settings for each connection.
    pub connection: ConnectionOptions,
}

impl ResumingSubscriberOptions {
    /// Opens a short-lived subscription to read the stream's current greeting, and checks the stream id.
    async fn fetch_greeting(&self) -> Result<GreetingFrame, ClientError> {
        // With an end time, ask for no rows: the replay range in the greeting then shows where that time is.
        let mut address = self.address.clone();
        address.range.start = address.range.until.map(|_| RangeStart::Last(0));
        let subscription = SubscriberConnection::open(&address, &self.connection, None, self.filter.as_deref()).await?;
        let greeting = subscription.greeting().clone();
        subscription.close().await;
        check_stream_id(self.stream_id.as_deref(), &greeting).map(|()| greeting)
    }
}

fn now_us() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as i64)
}

/// Event yielded by a [`ResumingSubscriber`].
#[derive(Debug)]
#[non_exhaustive]
pub enum SubscriberEvent {
    /// The subscriber has connected. Holds the broker's greeting, its first frame.
    Connected(Box<GreetingFrame>),
    /// The subscriber received the stream's next row.
    Row(RowFrame),
    /// The subscriber of an [`ArrowSubscription`](crate::ArrowSubscription) received the stream's next rows.
    #[cfg(feature = "arrow")]
    Batch(arrow::array::RecordBatch),
    /// The subscriber is too far behind for a WebSocket replay, so it first reads the older rows over HTTP or from
    /// the published tables.
    CatchingUp {
        /// Offset of the first row that the subscriber reads to catch up.
        from: u64,
        /// Offset at which the catch-up ends: the stream's frontier when it started, or the end of the tables.
        end: u64,
        /// The broker's greeting when the catch-up started, which describes the rows.
        greeting: Box<GreetingFrame>,
    },
    /// All rows before the `until` time have been yielded. Further calls yield this event again.
    Finished,
    /// Connecting failed or the connection was lost, and the subscriber will retry.
    Retrying {
        /// Error that made the connection fail.
        error: ClientError,
        /// Time that the subscriber waits before reconnecting.
        delay: Duration,
    },
}

/// State of a snapshot that is being received. After a lost connection, the whole snapshot is requested again.
#[derive(Default)]
struct SnapshotProgress {
    /// Number of rows that the current connection's snapshot has yet to deliver.
    remaining_rows: u64,
    /// Offset at which the rows after that snapshot start.
    end_offset: u64,
    /// Offsets of the snapshot rows yielded so far, on any connection.
    yielded: HashSet<u64>,
}

/// A subscriber that reconnects after failures and resumes at the next offset.
pub struct ResumingSubscriber {
    options: ResumingSubscriberOptions,
    subscription: Option<SubscriberConnection>,
    /// HTTP reader for rows that are too old for a replay, while catching up.
    pages: Option<HttpRowPageReader>,
    /// Set if rows that the broker no longer serves are read from the published tables.
    #[cfg(feature = "history")]
    catch_up: Option<Box<catch_up::CatchUp>>,
    /// Whether the subscriber has connected to the broker at least once.
    has_connected: bool,
    /// Time at which the current connection was established; cleared when it delivers its first row.
    connected_at: Option<Instant>,
    /// Offset of the next row to yield.
    next: Option<u64>,
    /// Set while a snapshot is incomplete, during which `next` is `None`.
    snapshot: Option<SnapshotProgress>,
    is_finished: bool,
    backoff: RetryBackoff,
    retry_at: Option<tokio::time::Instant>,
}

impl ResumingSubscriber {
    /// Creates a subscriber. It connects on the first call to [`ResumingSubscriber::next`].
    #[must_use]
    pub fn new(options: ResumingSubscriberOptions) -> Self {
        let backoff = RetryBackoff::new(Some(options.connect_retry_timeout));
        let next = options.offset;
        Self {
            options,
            subscription: None,
            pages: None,
            #[cfg(feature = "history")]
            catch_up: None,
            has_connected: false,
            connected_at: None,
            next,
            snapshot: None,
            is_finished: false,
            backoff,
            retry_at: None,
        }
    }

    /// Returns the next row or connection event. Cancel-safe.
    ///
    /// # Errors
    /// A permanent [`ClientError`], or the last transient one when the retry timeout elapses.
    pub async fn next(&mut self) -> Result<SubscriberEvent, ClientError> {
        loop {
            if self.is_finished {
                return Ok(SubscriberEvent::Finished);
            }
            if let Some(pages) = &mut self.pages {
                match pages.next().await {
                    Ok(Some(row)) => {
                        self.on_row();
                        self.next = row.offset.map(|offset| offset + 1).or(self.next);
                        return Ok(SubscriberEvent::Row(row));
                    }
                    Ok(None) => {
                        self.next = self.next.max(Some(pages.end()));
                        self.pages = None;
                    }
                    Err(error) => {
                        self.pages = None;
                        return self.on_error(match error {
                            // HTTP 404 or 410 during catch-up means that the stream was stopped or migrated, or that
                            // its old rows were deleted. Treat it as a lost connection, so that resubscribing yields
                            // the exact cause.
                            ClientError::Http(error) if matches!(error.status(), 404 | 410) => {
                                ClientError::ConnectionLost(format!("catch-up ended with HTTP {}", error.status()))
                            }
                            other => other,
                        });
                    }
                }
            }
            match self.receive().await {
                Ok(Some(event)) => return Ok(event),
                #[cfg(feature = "history")]
                Ok(None) if self.subscription.is_none() && self.catch_up.is_some() => {
                    return Box::pin(self.catch_up_or_connect()).await;
                }
                Ok(None) if self.subscription.is_none() => return self.connect().await,
                Ok(None) => {}
                Err(ClientError::Closed(ReceivedCloseFrame { code: NORMAL_CLOSURE, .. }))
                    if self.options.address.range.until.is_some() =>
                {
                    self.is_finished = true;
                }
                Err(error) => {
                    self.subscription = None;
                    return self.on_error(error);
                }
            }
        }
    }

    /// Receives a message on the open connection. Returns `None` if there is no connection, or if the message has only
    /// rows that were yielded before.
    async fn receive(&mut self) -> Result<Option<SubscriberEvent>, ClientError> {
        let Some(subscription) = &mut self.subscription else { return Ok(None) };
        #[cfg(feature = "arrow")]
        if self.options.address.is_arrow_requested() {
            let frame = subscription.next_batch().await?;
            return Ok(frame.retain(|offset| self.advance(offset))?.map(SubscriberEvent::Batch));
        }
        let row = subscription.next().await?;
        Ok(self.advance(row.offset).then_some(SubscriberEvent::Row(row)))
    }

    /// Moves the position past a received row. Returns false if the row was yielded before.
    fn advance(&mut self, offset: Option<u64>) -> bool {
        self.on_row();
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.remaining_rows -= 1;
            let is_new = offset.is_none_or(|offset| snapshot.yielded.insert(offset));
            self.end_snapshot_if_complete();
            return is_new;
        }
        let Some(offset) = offset else { return true };
        let is_new = self.next.is_none_or(|next| offset >= next);
        self.next = self.next.max(Some(offset + 1));
        is_new
    }

    /// Returns the offset of the next row to yield, once the broker has accepted a connection and any snapshot is
    /// complete.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.next.filter(|_| self.has_connected)
    }

    /// Returns whether rows come from an open WebSocket. The future of [`ResumingSubscriber::next`] then has no state
    /// of its own, so it can be created anew for every poll.
    pub(super) fn is_streaming(&self) -> bool {
        self.subscription.is_some() && self.pages.is_none()
    }

    /// Returns the stream's UUID, once it is known.
    #[must_use]
    pub fn stream_id(&self) -> Option<&str> {
        self.options.stream_id.as_deref()
    }

    /// Closes the current connection with a close handshake.
    pub async fn close(self) {
        if let Some(subscription) = self.subscription {
            subscription.close().await;
        }
    }

    async fn wait_for_retry(&mut self) {
        if let Some(until) = self.retry_at {
            tokio::time::sleep_until(until).await;
            self.retry_at = None;
        }
    }

    async fn connect(&mut self) -> Result<SubscriberEvent, ClientError> {
        self.wait_for_retry().await;
        // Whether `since` applies beside a saved offset depends on the stream.
        if !self.has_connected && self.next.is_some() && self.options.address.range.since().is_some() {
            match self.options.fetch_greeting().await {
                Ok(greeting) => self.pin_range(&greeting),
                Err(error) => return self.on_error(error),
            }
        }
        let ResumingSubscriberOptions { address, connection, filter, .. } = &self.options;
        let opened = SubscriberConnection::open(address, connection, self.next, filter.as_deref()).await;
        match opened.and_then(|subscription| self.accept_subscription(subscription)) {
            Ok(greeting) => Ok(SubscriberEvent::Connected(Box::new(greeting))),
            Err(ClientError::Closed(
                refusal @ ReceivedCloseFrame { kind: DecodedCloseReason::NotReplayable(_), .. },
            )) => self.handle_replay_refusal(refusal).await,
            Err(error) => self.on_error(error),
        }
    }

    /// Handles close code 4416. Reports a stream id mismatch if that is the cause, and falls back to HTTP if the offset
    /// is only too old.
    async fn handle_replay_refusal(&mut self, mut refusal: ReceivedCloseFrame) -> Result<SubscriberEvent, ClientError> {
        let greeting = match self.options.fetch_greeting().await {
            Ok(greeting) => greeting,
            Err(error) => return self.on_error(error),
        };
        self.pin_range(&greeting);
        let ResumingSubscriberOptions { address, connection, filter, .. } = &self.options;
        // HTTP reads return JSON, so they cannot continue an Arrow subscription.
        let is_too_old = matches!(refusal.kind, DecodedCloseReason::NotReplayable(NotReplayableReason::TooOld { .. }))
            && !address.is_arrow_requested();
        // Catch up over HTTP only if the subscriber's next offset is below the stream's end offset. Otherwise there is
        // nothing to read, and the client would spin between empty reads and refused subscriptions.
        let end = greeting.replay.map(|(_, end)| end).or(greeting.end_offset);
        let resolved = match refusal.kind {
            DecodedCloseReason::NotReplayable(NotReplayableReason::TooOld { offset, .. }) => offset,
            _ => None,
        };
        let behind = self.next.or(resolved).filter(|next| Some(*next) < end);
        let (true, Some(from), Some((end, id))) = (is_too_old, behind, end.zip(greeting.stream_id.as_ref())) else {
            return Err(refusal.into());
        };
        let mut pages = HttpRowPageReader::new(address, &connection.trust, id, (from, end), filter.as_deref())?
            .conflated(&greeting);
        match pages.fetch_page().await {
            Ok(()) => {}
            Err(error) if error.is_retryable() => return self.on_error(error),
            Err(_) => {
                // The broker may refuse a replay as "too old" although its rows are no longer available at all. If the
                // HTTP read shows that, report the rows as evicted, since the advice to raise `max_replay` would not
                // help.
                if let earliest @ Some(_) = pages.earliest() {
                    refusal.kind = DecodedCloseReason::NotReplayable(NotReplayableReason::Evicted {
                        offset: Some(from),
                        earliest,
                    });
                }
                return match self.options.fetch_greeting().await.and_then(|now| check_stream_id(Some(id), &now)) {
                    // The stream is unchanged, so this client cannot use HTTP reads to catch up. Report the broker's
                    // original refusal of the replay.
                    Ok(()) => Err(refusal.into()),
                    // The stream may have been deleted or replaced since the broker refused the replay, so handle this
                    // newer error instead of the refusal.
                    Err(error) => self.on_error(error),
                };
            }
        }
        (self.pages, self.next) = (Some(pages), Some(from));
        self.options.stream_id.clone_from(&greeting.stream_id);
        self.on_connected();
        Ok(SubscriberEvent::CatchingUp { from, end, greeting: Box::new(greeting) })
    }

    /// Makes a newly opened subscription the current one, after checking the stream id and replay start offset in its
    /// greeting.
    fn accept_subscription(&mut self, subscription: SubscriberConnection) -> Result<GreetingFrame, ClientError> {
        let greeting = subscription.greeting().clone();
        check_stream_id(self.options.stream_id.as_deref(), &greeting)?;
        if self.options.stream_id.is_none() {
            self.options.stream_id.clone_from(&greeting.stream_id);
        }
        let requested = self.next.filter(|next| *next != 0);
        if let (Some(requested), Some((start, _))) = (requested, greeting.replay)
            && start > requested
        {
            return Err(ClientError::Protocol(format!("the replay starts at offset {start}, requested {requested}")));
        }
        self.pin_range(&greeting);
        if let Some(summary) = greeting.snapshot {
            let snapshot = self.snapshot.get_or_insert_default();
            (snapshot.remaining_rows, snapshot.end_offset) = (summary.rows, summary.end_offset);
            self.end_snapshot_if_complete();
        } else if self.next.is_none() {
            self.next = greeting.replay.map(|(start, _)| start).or(greeting.end_offset);
        } else if self.next == Some(0) {
            self.next = greeting.replay.map(|(start, _)| start);
        }
        self.on_connected();
        self.subscription = Some(subscription);
        Ok(greeting)
    }

    /// Replaces relative times by those that the broker made of them, so that a reconnect keeps the same range.
    fn pin_range(&mut self, greeting: &GreetingFrame) {
        let address = &mut self.options.address;
        if !self.has_connected {
            address.has_event_time = greeting.time.is_some();
        }
        // A subscriber who asked only for new rows keeps that choice. Servers without event time refuse the parameter.
        let has_start =
            self.options.offset.is_some() || !matches!(address.range.start, None | Some(RangeStart::Snapshot));
        address.skips_backfills |= !has_start && greeting.time.is_some();
        let range = &mut address.range;
        range.until = range.until.map(|until| greeting.until.map_or(until, |until_us| until.pinned(until_us)));
        if let Some(since) = range.since().filter(|_| address.has_event_time) {
            let since_us = greeting.since.unwrap_or_else(|| since.resolve(now_us()));
            range.start = Some(RangeStart::Since(since.pinned(since_us)));
        }
    }

    fn end_snapshot_if_complete(&mut self) {
        if let Some(snapshot) = self.snapshot.take_if(|snapshot| snapshot.remaining_rows == 0) {
            self.next = Some(snapshot.end_offset);
        }
    }

    fn on_connected(&mut self) {
        if !self.has_connected {
            self.has_connected = true;
            self.backoff = RetryBackoff::new(self.options.reconnect_timeout);
        }
        self.connected_at = Some(Instant::now());
    }

    /// Resets the reconnect backoff when a connection delivers its first row.
    fn on_row(&mut self) {
        if self.connected_at.take().is_some() {
            self.backoff.reset();
        }
    }

    fn on_error(&mut self, error: ClientError) -> Result<SubscriberEvent, ClientError> {
        if let Some(at) = self.connected_at.take() {
            self.backoff.record_uptime(at.elapsed());
        }
        if !(error.is_retryable() || self.has_connected && error.is_retryable_after_connect()) {
            return Err(error);
        }
        let now = Instant::now();
        let Some(delay) = self.backoff.next_delay(now) else { return Err(error) };
        self.retry_at = Some((now + delay).into());
        Ok(SubscriberEvent::Retrying { error, delay })
    }
}

/// Fails if the greeting's stream id differs from the `expected` one.
fn check_stream_id(expected: Option<&str>, greeting: &GreetingFrame) -> Result<(), ClientError> {
    match (expected, greeting.stream_id.as_deref()) {
        (Some(expected), Some(found)) if expected != found => {
            Err(ClientError::StreamIdMismatch { expected: expected.to_owned(), found: found.to_owned() })
        }
        _ => Ok(()),
    }
}

#[cfg(feature = "history")]
mod catch_up;
#[cfg(test)]
mod tests;
