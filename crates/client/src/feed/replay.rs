//! The client of a merged replay: it paces the rows, and resumes after the last one.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::{Value, json};
use streamcast_proto::{KeyChange, TimeBound};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::event::FeedEvent;
use super::replay_body::{BodyItem, Place, ReplayBody};
use crate::backoff::RetryBackoff;
use crate::client::Client;
use crate::control::query::QueryEvent;
use crate::control::typed::ApiError;
use crate::error::ClientError;

/// The longest pause of a paced replay.
const MAX_PAUSE: Duration = Duration::from_secs(365 * 86_400);

/// The stored rows of several streams in the order of their event times, created by [`Client::replay`]. Rows with equal
/// times are ordered by stream name, then by offset. The replay ends with the rows that were stored when it began, or
/// at its last resumption after an erasure. It fails if a stream is recreated or rebuilt.
///
/// Its events are those of a [`Feed`](crate::Feed), so the same code can process both.
///
/// # Examples
///
/// ```no_run
/// # use streamcast_client::FeedEvent;
/// # async fn example(client: streamcast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut replay = client.replay().stream("trades", None, None).stream("quotes", None, None).since("1h".parse()?);
/// while let Some(FeedEvent::Row(source, row)) = replay.recv().await? {
///     println!("{} {}", source.stream, row.json());
/// }
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct MergedReplay {
    client: Client,
    /// The member `replay` of the request, without the cursor.
    request: Value,
    format: &'static str,
    /// Whether `request` is the one that the broker has applied.
    is_applied: bool,
    /// The changes that are not applied, each with the stream or pattern that it concerns.
    changes: VecDeque<(String, KeyChange)>,
    /// Whether the response is to the first of `changes`.
    is_changing: bool,
    /// The cursor that the caller has given, and the place of the last returned row.
    after: Option<String>,
    last: Option<Place>,
    speed: Option<f64>,
    /// The instant at which the first row was returned, and its time.
    origin: Option<(Instant, i64)>,
    response: Option<BoxStream<'static, Result<Vec<u8>, ApiError>>>,
    body: ReplayBody,
    /// Whether the response has returned a row.
    has_progressed: bool,
    timer: Option<Pin<Box<Sleep>>>,
    backoff: RetryBackoff,
    retry_timeout: Option<Duration>,
    is_finished: bool,
}

impl Client {
    /// Creates a [`MergedReplay`] without streams. It starts when it is first polled.
    pub fn replay(&self) -> MergedReplay {
        MergedReplay {
            client: self.clone(),
            request: json!({"streams": []}),
            format: "ndjson",
            is_applied: false,
            changes: VecDeque::new(),
            is_changing: false,
            after: None,
            last: None,
            speed: None,
            origin: None,
            response: None,
            body: ReplayBody::default(),
            has_progressed: false,
            timer: None,
            backoff: RetryBackoff::new(Some(self.connect_retry_timeout)),
            retry_timeout: None,
            is_finished: false,
        }
    }
}

impl MergedReplay {
    /// Adds a stream, or those that match a pattern, with a filter as JSON text and the columns to receive.
    pub fn stream(mut self, stream: &str, filter: Option<&str>, columns: Option<&[&str]>) -> Self {
        let added = json!({"stream": stream, "where": filter, "columns": columns});
        self.request["streams"].as_array_mut().into_iter().for_each(|streams| streams.push(added.clone()));
        self
    }

    /// Starts with the first row at or after `time`.
    pub fn since(mut self, time: TimeBound) -> Self {
        self.request["since"] = time.to_string().into();
        self
    }

    /// Ends with the last row before `time`.
    pub fn until(mut self, time: TimeBound) -> Self {
        self.request["until"] = time.to_string().into();
        self
    }

    /// Starts after the row with this [cursor](MergedReplay::cursor).
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self { after: Some(cursor.into()), ..self }
    }

    /// Returns the rows at this positive multiple of their recorded pace, instead of at full speed.
    pub fn speed(self, speed: f64) -> Self {
        Self { speed: Some(speed), ..self }
    }

    /// Returns record batches, which have a struct column for each stream. Their source is that of their last row.
    #[cfg(feature = "arrow")]
    pub fn arrow(self) -> Self {
        Self { format: "arrow", ..self }
    }

    /// Sets how long an interruption is retried. The default, `None`, retries forever, and zero never does.
    pub fn retry_timeout(self, timeout: Option<Duration>) -> Self {
        Self { retry_timeout: timeout, ..self }
    }

    /// Returns the cursor of the last returned row, which is `TIME/STREAM/OFFSET`.
    #[must_use]
    pub fn cursor(&self) -> Option<String> {
        let Some(Place { time_ns, source, offset }) = &self.last else { return self.after.clone() };
        Some(format!("{}/{}/{offset}", json!(time_ns), source.stream))
    }

    /// Changes the keys of the streams that match `stream`, a name or a pattern, from the next row on.
    pub fn change(&mut self, stream: &str, change: &KeyChange) {
        self.changes.push_back((stream.to_owned(), change.clone()));
        (self.response, self.timer) = (None, None);
    }

    /// Ends the replay.
    pub fn close(&mut self) {
        (self.response, self.is_finished) = (None, true);
    }

    /// Returns the next row or batch; `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError`] if the broker refuses the request or the retry timeout elapses. That ends the replay, unless the
    /// cause is a change of keys.
    pub async fn recv(&mut self) -> Result<Option<FeedEvent>, ClientError> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    /// Polls for the result of [`MergedReplay::recv`].
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<FeedEvent>, ClientError>> {
        while !self.is_finished {
            if let Some(event) = ready!(self.poll_step(cx))? {
                return Poll::Ready(Ok(Some(event)));
            }
        }
        Poll::Ready(Ok(None))
    }

    /// Polls until the broker has accepted the request and all changes.
    ///
    /// # Errors
    /// As [`MergedReplay::recv`].
    pub fn poll_settle(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        while !self.is_finished && (!self.is_applied || !self.changes.is_empty()) {
            // A response has no row before its description.
            ready!(self.poll_step(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<FeedEvent>, ClientError>> {
        if let Some(timer) = &mut self.timer {
            ready!(timer.poll_unpin(cx));
            self.timer = None;
        }
        let Some(response) = &mut self.response else {
            self.send_request();
            return Poll::Ready(Ok(None));
        };
        let (pace, now) = (self.speed.map(|speed| (speed, self.origin)), self.speed.map(|_| Instant::now()));
        let due_at = |time_ns: i64| {
            let (speed, (instant, first_ns)) = pace.and_then(|(speed, origin)| Some((speed, origin?)))?;
            let pause = Duration::try_from_secs_f64(time_ns.saturating_sub(first_ns).max(0) as f64 / 1e9 / speed);
            Some(instant + pause.unwrap_or(MAX_PAUSE).min(MAX_PAUSE))
        };
        let mut is_due = |time_ns| pace.is_none() || due_at(time_ns).is_some_and(|at| Some(at) <= now);
        let outcome = match self.body.next(&mut is_due) {
            Ok(Some(BodyItem::Rows(event, place))) => {
                (self.last, self.has_progressed) = (Some(place), true);
                return Poll::Ready(Ok(Some(event)));
            }
            Ok(Some(BodyItem::NotDue(time_ns))) => {
                self.origin = self.origin.or(now.map(|now| (now, time_ns)));
                self.timer = due_at(time_ns).map(|at| Box::pin(sleep_until(at)));
                Ok(())
            }
            Ok(Some(BodyItem::Applied(request))) => {
                self.on_applied(request);
                Ok(())
            }
            Ok(Some(BodyItem::End)) => {
                self.close();
                Ok(())
            }
            Ok(None) => match ready!(response.poll_next_unpin(cx)) {
                Some(Ok(bytes)) => {
                    self.body.push(bytes);
                    Ok(())
                }
                Some(Err(error)) => self.on_error(error.into()),
                // The broker ends a response early if the client is slow.
                None if self.has_progressed => {
                    self.response = None;
                    Ok(())
                }
                None => self.on_error(ClientError::ConnectionLost("the response has no end marker".to_owned())),
            },
            Err(error) => self.on_error(error),
        };
        Poll::Ready(outcome.map(|()| None))
    }

    fn send_request(&mut self) {
        let mut replay = self.request.clone();
        (replay["after"], replay["mayStopEarly"]) = (json!(self.cursor()), json!(true));
        // A change needs the streams that each pattern has matched.
        let change = self.changes.front().filter(|_| self.is_applied);
        self.is_changing = change.is_some();
        for (stream, (pattern, change)) in
            replay["streams"].as_array_mut().into_iter().flatten().zip(change.into_iter().cycle())
        {
            let name = stream["stream"].as_str().unwrap_or_default();
            if pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix)) {
                stream["change"] = serde_json::to_string(change).ok().into();
            }
        }
        let (http, request) = (self.client.http().clone(), json!({"replay": replay, "format": self.format}));
        let chunks = stream::try_unfold((http, request, None), |(http, request, response)| async move {
            let mut response = match response {
                Some(response) => response,
                None => http.query(&request).await?,
            };
            match response.next_event().await? {
                QueryEvent::Output(bytes) => Ok(Some((bytes, (http, request, Some(response))))),
                QueryEvent::Finished => Ok(None),
                QueryEvent::Failed(error) => Err(ApiError::from_query(&error)),
            }
        });
        if std::mem::take(&mut self.has_progressed) {
            self.backoff.reset();
        }
        (self.response, self.body) = (Some(chunks.boxed()), ReplayBody::default());
        #[cfg(feature = "arrow")]
        if self.format == "arrow" {
            self.body = ReplayBody::for_arrow();
        }
    }

    fn on_applied(&mut self, request: Value) {
        if !std::mem::replace(&mut self.is_applied, true) {
            self.backoff = RetryBackoff::new(self.retry_timeout);
        }
        self.request = request;
        if std::mem::take(&mut self.is_changing) {
            self.changes.pop_front();
        }
        if !self.changes.is_empty() {
            self.response = None;
        }
    }

    fn on_error(&mut self, error: ClientError) -> Result<(), ClientError> {
        self.response = None;
        if self.has_progressed {
            self.backoff.reset();
        }
        let code = if let ClientError::Api(error) = &error { error.code() } else { None };
        // All query slots may be taken for a moment, and a long replay outlasts the time limit of one query.
        if code == Some("query_busy") && !self.is_applied {
            self.backoff = RetryBackoff::new(self.retry_timeout);
        }
        let is_retryable = error.is_retryable() || code == Some("query_timeout") && self.has_progressed;
        if let Some(delay) = self.backoff.next_delay(std::time::Instant::now()).filter(|_| is_retryable) {
            self.timer = Some(Box::pin(sleep(delay)));
            return Ok(());
        }
        self.is_finished = is_retryable || !std::mem::take(&mut self.is_changing);
        self.changes.pop_front();
        Err(error)
    }
}

impl fmt::Debug for MergedReplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MergedReplay").field("request", &self.request).finish_non_exhaustive()
    }
}
