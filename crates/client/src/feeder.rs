//! Publishing an input to its end: batches into the window, replies out of it, and a new connection when one is lost.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_proto::wire::Run;
use tokio::time::{Instant, sleep_until};

use super::address::Address;
use super::backoff::Backoff;
use super::batch::{Batches, Next};
use super::close::{CloseKind, Closed};
use super::connection::Options;
use super::error::ClientError;
use super::follow::seed;
use super::greeting::Greeting;
use super::publisher::Publisher;
use super::window::{Outcome, Refused, Window};

/// The number of all runs that begin with the first row. They have the same rows under the same numbers, so each may go on where
/// another has ended; one that continues has other rows.
const FROM_FIRST_ROW: u64 = u64::MAX;

/// What to publish to, and how.
#[derive(Debug, Clone)]
pub struct Feed {
    /// The stream.
    pub address: Address,
    /// Publisher id: rows are numbered and stored once (wire.md section 5).
    pub publisher: Option<String>,
    /// `stream_id` of the stream that earlier runs have numbered this input for, if that is known.
    pub stream_id: Option<String>,
    /// The input continues what was published before, instead of beginning with the publisher's first row.
    pub continued: bool,
    /// Most frames unanswered.
    pub window_frames: usize,
    /// How long to try for the first connection; zero tries once.
    pub wait: Duration,
    /// How long to try after a connection was lost, or while storing fails; `None` is for ever, zero never.
    pub retry: Option<Duration>,
    /// How connections behave.
    pub options: Options,
}

/// What happened on the way.
#[derive(Debug)]
pub enum FeedEvent<'e> {
    /// A connection stands.
    Connected(&'e Greeting),
    /// The broker has the first rows of the input already: they are skipped.
    Known(u64),
    /// Rows were stored; `dup` of them were before.
    Stored {
        /// How many.
        rows: u64,
        /// How many of those the broker had already.
        dup: u64,
    },
    /// A row is refused; nothing of it is stored. Break ends the run.
    Refused(&'e Refused),
    /// Storing failed at the broker, or the connection was lost; `unsure` rows may be stored twice now.
    Retrying {
        /// Why.
        error: &'e str,
        /// How long until the next attempt.
        pause: Duration,
        /// Rows that are sent again although they may have been stored.
        unsure: u64,
    },
}

/// Why a run ended before the end of its input.
#[derive(Debug, thiserror::Error)]
pub enum FeedError {
    /// The broker or the way to it.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The input broke.
    #[error("the input cannot be read: {0}")]
    Input(String),
    /// The caller ended it at a refused row. Those before it are settled.
    #[error("stopped at the refused row in line {line}")]
    Stopped {
        /// Where it stands in the input.
        line: u64,
    },
    /// Among the rows that the broker has is a line that is none, and that was not set aside.
    #[error("line {line} is no row, and the run that stored the rows behind it has not set it aside")]
    Unlisted {
        /// Where it stands in the input.
        line: u64,
    },
}

/// A run.
struct Feeder<'f, F> {
    feed: &'f Feed,
    batches: &'f mut Batches,
    window: Window,
    backoff: Backoff,
    begun: bool,
    /// Tells this run from those with other rows under the same publisher id.
    run_id: u64,
    /// Of the stream that rows are numbered for.
    stream_id: Option<String>,
    /// When the connection was made, if no row waited for it.
    idle_since: Option<Instant>,
    /// No more input is taken.
    ended: bool,
    /// Why, if the input has more: what comes before that is settled still.
    stopped: Option<FeedError>,
    report: F,
}

/// Publishes `batches` to their end and tells `report` what happens. `None` if `interrupted` comes first; once everything is settled
/// that only shortens the close.
///
/// # Errors
/// When no further attempt can help. What was reported as stored is stored.
pub async fn feed<F>(
    feed: &Feed,
    batches: &mut Batches,
    interrupted: impl Future<Output = ()>,
    report: F,
) -> Option<Result<(), FeedError>>
where
    F: FnMut(FeedEvent<'_>) -> ControlFlow<()>,
{
    let window = Window::new(feed.publisher.is_some(), feed.window_frames);
    let backoff = Backoff::new(Some(feed.wait), seed());
    let mut feeder = Feeder {
        feed,
        batches,
        window,
        backoff,
        begun: false,
        run_id: if feed.continued { seed().max(1) } else { FROM_FIRST_ROW },
        stream_id: feed.stream_id.clone(),
        idle_since: None,
        ended: false,
        stopped: None,
        report,
    };
    let mut interrupted = pin!(interrupted);
    let ended = tokio::select! {
        ended = feeder.until_settled() => ended,
        () = &mut interrupted => return None,
    };
    match ended {
        Ok(Some(publisher)) => tokio::select! {
            () = publisher.close() => {}
            () = interrupted => {}
        },
        Ok(None) => {}
        Err(error) => return Some(Err(error)),
    }
    Some(feeder.stopped.map_or(Ok(()), Err))
}

impl<F> Feeder<'_, F>
where
    F: FnMut(FeedEvent<'_>) -> ControlFlow<()>,
{
    /// Connects as often as it takes. Gives the last connection, if that still stands.
    async fn until_settled(&mut self) -> Result<Option<Publisher>, FeedError> {
        loop {
            let error = match self.connect().await {
                Ok(mut publisher) => match self.run(&mut publisher).await {
                    Ok(()) => return Ok(Some(publisher)),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            if self.recover(error).await?.is_break() {
                return Ok(None);
            }
        }
    }

    async fn connect(&mut self) -> Result<Publisher, ClientError> {
        let Feed { address, options, publisher, .. } = self.feed;
        let after = self.begun.then_some(self.window.last_settled());
        let run = publisher.is_some().then_some(Run { id: self.run_id, after });
        let options = Options { run, ..options.clone() };
        let publisher = Publisher::open(address, &options, publisher.as_deref()).await?;
        if let Some(found) = publisher.mark().and(publisher.greeting().stream_id.as_ref())
            && let known = self.stream_id.get_or_insert_with(|| found.clone())
            && known != found
        {
            return Err(ClientError::Mark(format!(
                "another stream: it is {found}, and the rows were numbered for {known}. If it was made anew, publish the input from \
                 its beginning, and set refused rows aside in another file"
            )));
        }
        let _ = (self.report)(FeedEvent::Connected(publisher.greeting()));
        match (publisher.mark(), self.begun) {
            (Some(mark), false) => {
                self.window.begin(mark.last_seq);
                if mark.last_seq > 0 && !self.feed.continued {
                    self.batches.skip(mark.last_seq);
                    let _ = (self.report)(FeedEvent::Known(mark.last_seq));
                }
            }
            // Not every broker knows runs.
            (Some(mark), true) if self.feed.continued && self.window.is_inside_batch(mark.last_seq) => {
                return Err(ClientError::Mark(format!(
                    "the broker knows {} rows of this publisher, and no batch of this run ends there: somebody else publishes \
                     under the same id",
                    mark.last_seq
                )));
            }
            (Some(mark), true) => match self.window.resume(mark.last_seq)? {
                0 => {}
                // They were stored and only the replies were lost.
                rows => {
                    self.backoff.succeeded();
                    let _ = (self.report)(FeedEvent::Stored { rows, dup: 0 });
                }
            },
            (None, _) => {}
        }
        if !self.begun {
            self.begun = true;
            self.backoff = Backoff::new(self.feed.retry, seed());
        }
        self.idle_since = self.window.is_settled().then(Instant::now);
        Ok(publisher)
    }

    /// Until everything is settled or the connection ends.
    async fn run(&mut self, publisher: &mut Publisher) -> Result<(), ClientError> {
        let mut held_until: Option<Instant> = None;
        loop {
            while held_until.is_none()
                && let Some(frame) = self.window.take()
            {
                publisher.send(frame);
            }
            if self.ended && self.window.is_settled() {
                return Ok(());
            }
            let wants_input = !self.ended && self.window.has_room();
            tokio::select! {
                reply = publisher.reply() => {
                    let outcome = self.window.reply(reply?)?;
                    held_until = self.settle(outcome)?.or(held_until);
                }
                next = self.batches.next(), if wants_input => self.accept(next),
                () = sleep_until(held_until.unwrap_or_else(Instant::now)), if held_until.is_some() => held_until = None,
            }
        }
    }

    /// Takes what the input has next.
    fn accept(&mut self, next: Next) {
        match next {
            Next::Batch(lines) => {
                let refused = self.window.push(lines);
                self.refuse(&refused);
            }
            Next::Refused(refused) => self.refuse(&[refused]),
            Next::Unlisted(line) => self.stop(FeedError::Unlisted { line }),
            Next::End => self.ended = true,
            Next::Failed(error) => self.stop(FeedError::Input(error)),
        }
    }

    fn stop(&mut self, why: FeedError) {
        (self.ended, self.stopped) = (true, Some(why));
    }

    /// Takes what a reply came to; the time until which nothing may be sent, if there is one.
    fn settle(&mut self, outcome: Outcome) -> Result<Option<Instant>, ClientError> {
        // From here on replies tell whether it works.
        if self.idle_since.take().is_some() {
            self.backoff.succeeded();
        }
        match outcome {
            Outcome::Stored { rows, dup } => {
                self.backoff.succeeded();
                let _ = (self.report)(FeedEvent::Stored { rows, dup });
                Ok(None)
            }
            Outcome::Refused(refused) => {
                self.backoff.succeeded();
                self.refuse(&[refused]);
                Ok(None)
            }
            Outcome::Again => Ok(None),
            Outcome::Wait(detail) => {
                let error = format!("the broker could not store rows: {detail}");
                let now = Instant::now();
                let Some(pause) = self.backoff.failed(now.into_std()) else {
                    return Err(ClientError::Storing(detail));
                };
                let _ = (self.report)(FeedEvent::Retrying { error: &error, pause, unsure: 0 });
                Ok(Some(now + pause))
            }
            Outcome::Reconnect(why) => Err(ClientError::Lost(why)),
        }
    }

    /// Reports rows, in the order of their lines, up to one at which the caller stops.
    fn refuse(&mut self, refused: &[Refused]) {
        if let Some(refused) = refused.iter().find(|refused| (self.report)(FeedEvent::Refused(refused)).is_break()) {
            let line = refused.line.number;
            self.window.give_up_behind(line);
            self.stop(FeedError::Stopped { line });
        }
    }

    /// After a lost connection: waits until it is time to try again, or gives up. Break if there is nothing more to store.
    async fn recover(&mut self, error: ClientError) -> Result<ControlFlow<()>, FeedError> {
        if let Some(since) = self.idle_since.take() {
            self.backoff.held(since.elapsed());
        }
        let unsure = self.window.disconnected();
        let is_settled = self.begun && self.window.is_settled();
        if is_settled && (self.ended || self.batches.exhausted().now_or_never().is_some()) {
            return Ok(ControlFlow::Break(()));
        }
        if let ClientError::Closed(Closed { kind: CloseKind::TooBig { limit, .. }, .. }) = &error {
            if self.window.is_settled() {
                return Err(error.into());
            }
            let refused = self.window.shrink(*limit);
            self.refuse(&refused);
            return Ok(ControlFlow::Continue(()));
        }
        self.window.forget_limit();
        if !(error.is_retryable() || self.begun && error.is_retryable_later()) {
            return Err(error.into());
        }
        let now = Instant::now();
        let Some(pause) = self.backoff.failed(now.into_std()) else { return Err(error.into()) };
        let unsure = if self.feed.publisher.is_none() { unsure } else { 0 };
        let _ = (self.report)(FeedEvent::Retrying { error: &error.to_string(), pause, unsure });
        tokio::select! {
            () = sleep_until(now + pause) => Ok(ControlFlow::Continue(())),
            () = self.batches.exhausted(), if is_settled => Ok(ControlFlow::Break(())),
        }
    }
}
