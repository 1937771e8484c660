//! The settings of a typed subscription.

use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use streamcast_proto::{RangeStart, TimeBound};

use super::checkpoint::{Checkpoint, LockedCursor};
use super::resuming::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent};
use super::subscription::{SubscribeError, Subscription};
use crate::client::Client;

/// The first row of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// The next row to be published.
    Now,
    /// The oldest row that the stream still has.
    Earliest,
    /// The row at this offset.
    Offset(u64),
    /// The first row that the broker received at or after this time.
    Since(TimeBound),
    /// This many of the newest rows.
    Last(u64),
    /// The latest row of each key, followed by new rows. The stream must have a key.
    LatestValues,
}

/// Settings of a [`Subscription`], created by [`Client::subscription`].
#[must_use]
pub struct SubscriptionBuilder {
    options: ResumingSubscriberOptions,
    start: Option<Start>,
    default_start: Start,
    cursor: Option<PathBuf>,
    auto_commit: bool,
    #[cfg(feature = "history")]
    pub(crate) history: crate::history::SubscriptionHistoryOptions,
}

impl SubscriptionBuilder {
    pub(crate) fn new(client: &Client, stream: &str) -> Self {
        let options = ResumingSubscriberOptions {
            address: client.address.for_stream(stream),
            offset: None,
            filter: None,
            stream_id: None,
            connect_retry_timeout: client.connect_retry_timeout,
            reconnect_timeout: None,
            connection: client.connection.clone(),
        };
        Self {
            options,
            start: None,
            default_start: Start::Now,
            cursor: None,
            auto_commit: true,
            #[cfg(feature = "history")]
            history: Default::default(),
        }
    }

    /// Starts at `start`, even if the cursor file has a position. The file is still updated, but only forwards.
    pub fn start(self, start: Start) -> Self {
        Self { start: Some(start), ..self }
    }

    /// Starts at `start` if there is no saved position. The default is [`Start::Now`].
    pub fn default_start(self, start: Start) -> Self {
        Self { default_start: start, ..self }
    }

    /// Ends the subscription after the last row before `time`.
    pub fn until(mut self, time: TimeBound) -> Self {
        self.options.address.range.until = Some(time);
        self
    }

    /// Receives only the rows that match `filter`, such as `json!({"symbol": ["ABC", "XYZ"]})`
    /// (docs/reference/protocol.md#filters).
    pub fn filter(mut self, filter: &Value) -> Self {
        self.options.filter = Some(filter.to_string());
        self
    }

    /// Receives only these columns.
    pub fn columns(mut self, columns: &[&str]) -> Self {
        self.options.address.columns = Some(columns.join(","));
        self
    }

    /// Resumes after the offset saved in the file at `path`, and keeps the file locked and up to date. See
    /// [`Subscription`] for the rules.
    pub fn cursor_file(self, path: impl Into<PathBuf>) -> Self {
        Self { cursor: Some(path.into()), ..self }
    }

    /// With `false`, only [`Subscription::commit`] and [`Subscription::commit_offset`] advance the cursor. Use this if
    /// the program asks for more rows before it has finished with earlier ones.
    pub fn auto_commit(self, auto_commit: bool) -> Self {
        Self { auto_commit, ..self }
    }

    /// Sets how long a lost connection is retried. The default, `None`, retries forever, and zero never reconnects.
    pub fn retry_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.options.reconnect_timeout = timeout;
        self
    }

    /// Connects like [`SubscriptionBuilder::connect`], and receives Arrow record batches. The Python server does not
    /// support this. There is no catch-up, so the start must be within the stream's `max_replay`.
    ///
    /// # Errors
    /// As [`SubscriptionBuilder::connect`].
    #[cfg(feature = "arrow")]
    pub async fn connect_arrow(mut self) -> Result<super::arrow::ArrowSubscription, SubscribeError> {
        self.options.address.request_arrow();
        self.connect().await.map(super::arrow::ArrowSubscription)
    }

    /// Connects, and returns once the broker has accepted the subscription. Rows are deserialized as `T`; use
    /// `serde_json::Value` for any shape, or `Box<serde_json::value::RawValue>` for the JSON text. Cancel-safe.
    ///
    /// # Errors
    /// [`SubscribeError`] if the broker is unreachable or refuses the request, or the cursor file is unusable.
    pub async fn connect<T: DeserializeOwned>(self) -> Result<Subscription<T>, SubscribeError> {
        let Self { mut options, start, default_start, cursor, auto_commit, .. } = self;
        #[cfg(feature = "history")]
        let remote_cursor = self.history.remote_cursor(cursor.as_deref())?;
        let cursor = match cursor {
            Some(path) => Some(LockedCursor::open(path).await?),
            None => None,
        };
        #[cfg(feature = "history")]
        let cursor = match (cursor, &remote_cursor) {
            (Some(cursor), Some(remote)) if cursor.saved.is_none() => {
                Some(cursor.adopt(remote.download().await).await?)
            }
            (cursor, _) => cursor,
        };
        let saved = cursor.as_ref().and_then(|cursor| cursor.saved.clone());
        let resumed = saved.as_ref().map(|saved| Start::Offset(saved.offset.saturating_add(1)));
        options.stream_id = saved.and_then(|saved| saved.stream_id);
        (options.offset, options.address.range.start) = match start.or(resumed).unwrap_or(default_start) {
            Start::Now => (None, None),
            Start::Earliest => (Some(0), None),
            Start::Offset(offset) => (Some(offset), None),
            Start::Since(time) => (None, Some(RangeStart::Since(time))),
            Start::Last(rows) => (None, Some(RangeStart::Last(rows))),
            Start::LatestValues => (None, Some(RangeStart::Snapshot)),
        };
        let mut subscriber = Box::new(ResumingSubscriber::new(options));
        #[cfg(feature = "history")]
        subscriber.set_catch_up(self.history.catch_up());
        let greeting = loop {
            if let SubscriberEvent::Connected(greeting) | SubscriberEvent::CatchingUp { greeting, .. } =
                subscriber.next().await?
            {
                break greeting;
            }
        };
        let checkpoint = cursor.map(|cursor| Checkpoint::start(cursor, subscriber.stream_id().map(str::to_owned)));
        // Give a new file the start position. Otherwise a consumer that fails on its first row would restart at a later
        // "now" and skip that row.
        if let (Some(checkpoint), None, Some(position)) = (&checkpoint, resumed, subscriber.position()) {
            checkpoint.set(position.saturating_sub(1)).await?;
        }
        #[cfg(feature = "history")]
        let checkpoint = checkpoint.map(|checkpoint| checkpoint.with_remote(remote_cursor));
        Ok(Subscription::new(subscriber, greeting, checkpoint, auto_commit))
    }
}
