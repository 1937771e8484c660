//! A subscription that outlives its connections: it comes back where it left off, without a gap or a duplicate.

use std::time::{Duration, Instant};

use super::address::Address;
use super::backoff::Backoff;
use super::close::{CloseKind, Closed, NotReplayable};
use super::connection::Options;
use super::error::ClientError;
use super::greeting::Greeting;
use super::pages::Pages;
use super::row::Row;
use super::subscription::Subscription;

/// What to follow.
#[derive(Debug, Clone)]
pub struct Follow {
    /// The stream.
    pub address: Address,
    /// First offset wanted; 0 is the earliest row, `None` is what comes from now on.
    pub offset: Option<u64>,
    /// JSON text of a `where`.
    pub filter: Option<String>,
    /// `stream_id` the offset belongs to, when it is known from before.
    pub stream_id: Option<String>,
    /// How long to try for the first connection; zero tries once.
    pub wait: Duration,
    /// How long to try after a connection was lost; `None` is for ever, zero never.
    pub retry: Option<Duration>,
    /// How connections behave.
    pub options: Options,
}

impl Follow {
    /// What the stream says of itself now, if it is the one that is known.
    async fn greeting(&self) -> Result<Greeting, ClientError> {
        let subscription = Subscription::open(&self.address, &self.options, None, self.filter.as_deref()).await?;
        let greeting = subscription.greeting().clone();
        subscription.close().await;
        check_id(self.stream_id.as_deref(), &greeting).map(|()| greeting)
    }
}

/// What happened on a followed stream.
#[derive(Debug)]
pub enum Event {
    /// A connection stands.
    Connected(Box<Greeting>),
    /// A row came.
    Row(Row),
    /// Replays do not reach that far back: rows are read over HTTP first.
    Behind {
        /// First offset wanted.
        from: u64,
        /// Where the stream ends now.
        end: u64,
    },
    /// The connection was lost, or could not be made; another attempt follows after the pause.
    Retrying {
        /// Why.
        error: ClientError,
        /// How long until the next attempt.
        pause: Duration,
    },
}

/// A followed stream.
pub struct Follower {
    follow: Follow,
    subscription: Option<Subscription>,
    /// Rows before those that a subscription could begin with.
    pages: Option<Pages>,
    /// Whether there ever was a connection.
    started: bool,
    /// Since when there is the present one, until it has given a row.
    connected_at: Option<Instant>,
    /// First offset that has not been handed out yet.
    next: Option<u64>,
    backoff: Backoff,
    pause_until: Option<tokio::time::Instant>,
}

impl Follower {
    /// Nothing is connected before the first [`Follower::next`].
    #[must_use]
    pub fn new(follow: Follow) -> Self {
        let backoff = Backoff::new(Some(follow.wait), seed());
        let next = follow.offset;
        Self {
            follow,
            subscription: None,
            pages: None,
            started: false,
            connected_at: None,
            next,
            backoff,
            pause_until: None,
        }
    }

    /// The next event. Cancel-safe.
    ///
    /// # Errors
    /// What no further attempt can mend, or the last error when the time for attempts is over.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some(pages) = &mut self.pages {
                match pages.next().await {
                    Ok(Some(row)) => {
                        self.works();
                        self.next = row.offset.map(|offset| offset + 1).or(self.next);
                        return Ok(Event::Row(row));
                    }
                    Ok(None) => {
                        self.next = self.next.max(Some(pages.end()));
                        self.pages = None;
                    }
                    Err(error) => {
                        self.pages = None;
                        return self.failed(match error {
                            // Stopped, migrated or cut meanwhile: a subscription is told which.
                            ClientError::Http { status: status @ (404 | 410), .. } => {
                                ClientError::Lost(format!("no further rows come over HTTP (status {status})"))
                            }
                            other => other,
                        });
                    }
                }
            }
            let Some(subscription) = &mut self.subscription else { return self.connect().await };
            match subscription.next().await {
                Ok(row) => {
                    self.works();
                    if let Some(offset) = row.offset {
                        if self.next.is_some_and(|next| offset < next) {
                            continue;
                        }
                        self.next = Some(offset + 1);
                    }
                    return Ok(Event::Row(row));
                }
                Err(error) => {
                    self.subscription = None;
                    return self.failed(error);
                }
            }
        }
    }

    /// The first offset that has not been handed out, once the broker has agreed to it.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.next.filter(|_| self.started)
    }

    /// `stream_id` of the stream, once it is known.
    #[must_use]
    pub fn stream_id(&self) -> Option<&str> {
        self.follow.stream_id.as_deref()
    }

    /// Ends the connection in order.
    pub async fn close(self) {
        if let Some(subscription) = self.subscription {
            subscription.close().await;
        }
    }

    async fn connect(&mut self) -> Result<Event, ClientError> {
        if let Some(until) = self.pause_until {
            tokio::time::sleep_until(until).await;
            self.pause_until = None;
        }
        let Follow { address, options, filter, .. } = &self.follow;
        let opened = Subscription::open(address, options, self.next, filter.as_deref()).await;
        match opened.and_then(|subscription| self.check(subscription)) {
            Ok(greeting) => Ok(Event::Connected(Box::new(greeting))),
            Err(ClientError::Closed(refusal @ Closed { kind: CloseKind::NotReplayable(_), .. })) => {
                self.not_replayable(refusal).await
            }
            Err(error) => self.failed(error),
        }
    }

    /// The offset is refused. That may be because it is another stream's; and rows that are only too far back are there
    /// still.
    async fn not_replayable(&mut self, mut refusal: Closed) -> Result<Event, ClientError> {
        let greeting = match self.follow.greeting().await {
            Ok(greeting) => greeting,
            Err(error) => return self.failed(error),
        };
        let Follow { address, options, filter, .. } = &self.follow;
        let is_too_old = matches!(refusal.kind, CloseKind::NotReplayable(NotReplayable::TooOld { .. }));
        // At the end pages bring nothing, and the same refusal would follow without a pause.
        let behind = self.next.filter(|next| Some(*next) < greeting.end_offset);
        let (true, Some(from), Some((end, id))) =
            (is_too_old, behind, greeting.end_offset.zip(greeting.stream_id.as_ref()))
        else {
            return Err(refusal.into());
        };
        let mut pages =
            Pages::new(address, &options.trust, id, (from, end), filter.as_deref()).conflated(greeting.conflate);
        match pages.turn().await {
            Ok(()) => {}
            Err(error) if error.is_retryable() => return self.failed(error),
            Err(_) => {
                // Rows that are gone are called too old as well, if many have come since. No larger bound brings them back.
                if let earliest @ Some(_) = pages.earliest() {
                    refusal.kind = CloseKind::NotReplayable(NotReplayable::Evicted { offset: Some(from), earliest });
                }
                return match self.follow.greeting().await.and_then(|now| check_id(Some(id), &now)) {
                    // Not a broker that serves them, or not to this client.
                    Ok(()) => Err(refusal.into()),
                    // The stream has gone meanwhile.
                    Err(error) => self.failed(error),
                };
            }
        }
        self.pages = Some(pages);
        self.follow.stream_id = greeting.stream_id;
        self.connected();
        Ok(Event::Behind { from, end })
    }

    /// Takes a new connection, unless it leads to other rows than the ones before.
    fn check(&mut self, subscription: Subscription) -> Result<Greeting, ClientError> {
        let greeting = subscription.greeting().clone();
        check_id(self.follow.stream_id.as_deref(), &greeting)?;
        if self.follow.stream_id.is_none() {
            self.follow.stream_id.clone_from(&greeting.stream_id);
        }
        let asked = self.next.filter(|next| *next != 0);
        if let (Some(asked), Some((start, _))) = (asked, greeting.replay)
            && start > asked
        {
            return Err(ClientError::Protocol(format!(
                "offset {asked} was asked for and the replay begins at {start}"
            )));
        }
        if self.next.is_none() {
            self.next = greeting.end_offset;
        } else if self.next == Some(0) {
            self.next = greeting.replay.map(|(start, _)| start);
        }
        self.connected();
        self.subscription = Some(subscription);
        Ok(greeting)
    }

    fn connected(&mut self) {
        if !self.started {
            self.started = true;
            self.backoff = Backoff::new(self.follow.retry, seed());
        }
        self.connected_at = Some(Instant::now());
    }

    /// A row has come.
    fn works(&mut self) {
        if self.connected_at.take().is_some() {
            self.backoff.succeeded();
        }
    }

    fn failed(&mut self, error: ClientError) -> Result<Event, ClientError> {
        if let Some(at) = self.connected_at.take() {
            self.backoff.held(at.elapsed());
        }
        if !(error.is_retryable() || self.started && error.is_retryable_later()) {
            return Err(error);
        }
        let now = Instant::now();
        let Some(pause) = self.backoff.failed(now) else { return Err(error) };
        self.pause_until = Some((now + pause).into());
        Ok(Event::Retrying { error, pause })
    }
}

/// Refuses a stream that is not the one whose offsets are known.
fn check_id(known: Option<&str>, greeting: &Greeting) -> Result<(), ClientError> {
    match (known, greeting.stream_id.as_deref()) {
        (Some(known), Some(found)) if known != found => {
            Err(ClientError::AnotherStream { known: known.to_owned(), found: found.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Something that differs between processes, to spread their attempts.
pub(super) fn seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    now.as_nanos() as u64 ^ (u64::from(std::process::id()) << 32)
}

#[cfg(test)]
mod tests;
