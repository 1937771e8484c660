//! The publish loop, with pipelining and reconnects. It serves both JSON Lines input and [`crate::Publisher`].

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_proto::{
    DIGEST_RUN_ID, DecodedCloseReason, DiagnosticDisplayExt as _, GreetingFrame, PublisherProcessIdentity,
    ReceivedCloseFrame,
};
use tokio::time::{Instant, sleep_until};

use super::batch::{PublishInputBatcher, PublishInputEvent};
use super::connection::PublisherConnection;
use super::digest::InputDigest;
use super::window::{InputLine, PublishReplyOutcome, PublishSlidingWindow, RejectedLine};
use crate::address::StreamAddress;
use crate::backoff::RetryBackoff;
use crate::connection::ConnectionOptions;
use crate::error::{ClientError, PublisherMarkMismatch};

/// Destination and retry settings for publishing an input.
#[derive(Debug, Clone)]
pub struct PublishOptions {
    /// URL of the stream to publish to.
    pub address: StreamAddress,
    /// Publisher id, which enables exactly-once publishing (docs/reference/protocol.md#exactly-once).
    pub publisher: Option<String>,
    /// UUID of the stream that earlier runs published this input to, if known.
    pub stream_id: Option<String>,
    /// If true, the whole input is new and is numbered after the publisher's last stored sequence number. If false, the
    /// input starts at sequence number 1, and the rows that the broker already has are skipped.
    pub continued: bool,
    /// Whether rows are skipped even if the broker's digest does not show that they are the first rows of this input.
    pub skip_unverified: bool,
    /// Maximum number of unacknowledged frames. [`publish_input`] without a publisher id uses 1, to keep the order.
    pub window_frames: usize,
    /// Time limit for retrying the first connection; zero makes a single attempt.
    pub connect_retry_timeout: Duration,
    /// Time limit for retrying after a lost connection or failed commit; `None` retries forever, and zero
    /// never retries.
    pub reconnect_timeout: Option<Duration>,
    /// Timeouts and TLS settings for each connection.
    pub connection: ConnectionOptions,
}

/// Progress event reported while publishing an input.
#[derive(Debug)]
pub enum PublishEvent<'e> {
    /// The publisher has connected. Holds the broker's greeting, its first frame.
    Connected(&'e GreetingFrame),
    /// The publisher has skipped this many rows at the start of the input, because the broker has already stored them.
    AlreadyStored(u64),
    /// The broker has acknowledged published rows.
    Stored {
        /// Number of rows acknowledged.
        rows: u64,
        /// Number of acknowledged rows that were duplicates.
        dup: u64,
    },
    /// An input row was rejected and not stored. The progress callback can return `Break` to stop publishing.
    Rejected(&'e RejectedLine),
    /// A commit failed or the connection was lost, and the publisher will retry.
    Retrying {
        /// Message and code of the error that caused the retry.
        error: &'e str,
        /// Time that the publisher waits before retrying.
        delay: Duration,
        /// Number of unacknowledged rows that will be resent and may thus be stored twice. Always 0 for an exactly-once
        /// publisher.
        possible_duplicates: u64,
    },
}

/// Error that ends publishing before the end of the input.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum PublishInputError {
    /// Error: connecting to or communicating with the broker failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Client(#[from] ClientError),
    /// Error: the input to publish could not be read.
    #[error("cannot read the input: {0}")]
    #[diagnostic(code(publish_input_io))]
    Input(String),
    /// Error: the caller's progress callback stopped publishing at a rejected row. All earlier rows were acknowledged
    /// or rejected.
    #[error("stopped at the rejected row in line {line}")]
    #[diagnostic(code(publish_row_rejected))]
    Stopped {
        /// Line number of the rejected row in the input.
        line: u64,
    },
    /// Error: the input seems to have changed since an earlier attempt to publish it. Its already published part has an
    /// invalid line that the dead-letter file does not list.
    #[error("line {line} is not a valid row and is missing from the dead-letter file")]
    #[diagnostic(
        code(publish_input_changed),
        help(
            "Rows after this line are already stored, so the input or the dead-letter file differs from the \
             earlier run. Use the original files, or another publisher id."
        )
    )]
    Unlisted {
        /// Number of the invalid line in the input.
        line: u64,
    },
    /// Error: the rows stored under the publisher id are not the first rows of this input, or the broker has no digest
    /// of them. Nothing was published.
    #[error(
        "this input is not known to begin with the {rows} rows that this publisher id has stored; nothing was sent"
    )]
    #[diagnostic(
        code(publish_other_input),
        help(
            "For a new input, use a new publisher id or --continue. For the same input, pass the same --refused file \
             as before. If you are sure that it begins with those rows, pass --skip-unverified."
        )
    )]
    OtherInput {
        /// Number of rows that the broker has.
        rows: u64,
    },
}

/// Returns a random run id that is above 0, which means "no run", and below [`DIGEST_RUN_ID`].
fn random_run_id() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    (high ^ low).clamp(1, DIGEST_RUN_ID - 1)
}

/// The next item of a [`PublishSource`].
pub(super) enum SourceItem {
    /// Lines that may be split among frames, or the end of the input.
    Input(PublishInputEvent),
    /// Rows to store in one transaction, as one line of JSON.
    Atomic { line: InputLine, rows: usize },
}

/// Supplies the rows of a [`ReconnectingPublisher`] and receives their outcomes.
pub(super) trait PublishSource {
    /// Whether rows whose acknowledgement was lost are resent although they are stored, to obtain their offsets.
    const NEEDS_OFFSETS: bool;

    /// Returns the next item. Cancel-safe.
    async fn next(&mut self) -> SourceItem;

    /// Completes when the source has ended with nothing left to publish. Cancel-safe.
    async fn exhausted(&mut self);

    /// Sets the first sequence number of `window`, given the last one that the broker had on the first connection, and
    /// its digest.
    fn begin(&mut self, window: &mut PublishSlidingWindow, last_seq: u64, digest: Option<InputDigest>);

    /// Learns that the batch that starts at `line` failed to commit, and is not resent because a later one was stored.
    fn overtaken(&mut self, _line: u64, _detail: String) {}

    /// Receives the offsets of the batch that starts at `line`.
    fn acknowledged(&mut self, _line: u64, _offsets: Vec<Option<u64>>) {}

    /// Receives a progress event. `Break` after a rejection stops publishing.
    fn report(&mut self, event: PublishEvent<'_>) -> ControlFlow<()>;
}

/// JSON Lines input with its progress callback.
struct LineSource<'b, F> {
    batches: &'b mut PublishInputBatcher,
    options: &'b PublishOptions,
    report: F,
}

impl<F: FnMut(PublishEvent<'_>) -> ControlFlow<()>> PublishSource for LineSource<'_, F> {
    const NEEDS_OFFSETS: bool = false;

    async fn next(&mut self) -> SourceItem {
        SourceItem::Input(self.batches.next().await)
    }

    async fn exhausted(&mut self) {
        self.batches.exhausted().await;
    }

    fn begin(&mut self, window: &mut PublishSlidingWindow, last_seq: u64, digest: Option<InputDigest>) {
        window.begin(last_seq);
        if !self.options.continued {
            window.begin_digest(InputDigest::default());
            // A broker without digests reports none. That counts as the digest of no rows, which matches no input.
            self.batches.skip(last_seq, (!self.options.skip_unverified).then(|| digest.unwrap_or_default()));
        }
    }

    fn report(&mut self, event: PublishEvent<'_>) -> ControlFlow<()> {
        (self.report)(event)
    }
}

/// State of one publishing run across reconnects.
pub(super) struct ReconnectingPublisher<'f, S> {
    options: &'f PublishOptions,
    source: &'f mut S,
    /// Last stored sequence number in the most recent accepted greeting.
    known_mark: u64,
    window: PublishSlidingWindow,
    backoff: RetryBackoff,
    has_connected: bool,
    /// Id sent in the `streamcast-run` header, so that the broker can distinguish this process from others that send
    /// different rows under the same publisher id.
    run_id: u64,
    /// UUID of the stream that the sequence numbers refer to.
    stream_id: Option<String>,
    /// Connect time of a connection that had no rows to send, used to update the retry backoff. Cleared by the broker's
    /// first reply.
    idle_since: Option<Instant>,
    /// Whether the publisher has stopped reading its input.
    ended: bool,
    /// Error that made the publisher stop reading its input. It is returned once the rows in flight are acknowledged.
    stopped: Option<PublishInputError>,
}

/// Publishes all of `batches` in order, reconnecting as needed, and passes progress events to `report`.
///
/// Returns `None` if `interrupted` completes first. After the last acknowledgement, `interrupted` only cuts the close
/// handshake short.
///
/// # Errors
/// [`PublishInputError`] on a permanent failure, or when the retry timeout elapses. Rows already reported as stored remain
/// stored.
pub async fn publish_input<F>(
    options: &PublishOptions,
    batches: &mut PublishInputBatcher,
    interrupted: impl Future<Output = ()>,
    report: F,
) -> Option<Result<(), PublishInputError>>
where
    F: FnMut(PublishEvent<'_>) -> ControlFlow<()>,
{
    // Without sequence numbers, the broker would store the frames that follow a rejected one before its valid rows.
    let window_frames = if options.publisher.is_some() { options.window_frames } else { 1 };
    let options = &PublishOptions { window_frames, ..options.clone() };
    let mut source = LineSource { batches, options, report };
    let mut run = ReconnectingPublisher::new(options, &mut source);
    let mut interrupted = pin!(interrupted);
    let ended = tokio::select! {
        ended = run.run_to_completion() => ended,
        () = &mut interrupted => return None,
    };
    match ended {
        Ok(Some(publisher)) => tokio::select! {
            () = publisher.close() => {}
            () = interrupted => {}
        },
        Ok(None) => {}
        Err(error) => return Some(Err(error.into())),
    }
    Some(run.stopped.map_or(Ok(()), Err))
}

impl<'f, S: PublishSource> ReconnectingPublisher<'f, S> {
    pub(super) fn new(options: &'f PublishOptions, source: &'f mut S) -> Self {
        Self {
            options,
            source,
            known_mark: 0,
            window: PublishSlidingWindow::new(options.publisher.is_some(), options.window_frames),
            backoff: RetryBackoff::new(Some(options.connect_retry_timeout)),
            has_connected: false,
            run_id: if options.continued { random_run_id() } else { DIGEST_RUN_ID },
            stream_id: options.stream_id.clone(),
            idle_since: None,
            ended: false,
            stopped: None,
        }
    }

    /// Publishes the input, reconnecting as needed, until all rows are acknowledged. Returns the last connection if it
    /// is still open.
    pub(super) async fn run_to_completion(&mut self) -> Result<Option<PublisherConnection>, ClientError> {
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

    async fn connect(&mut self) -> Result<PublisherConnection, ClientError> {
        let PublishOptions { address, connection, publisher, .. } = self.options;
        let after = self.has_connected.then_some(self.window.last_acked_seq().max(self.known_mark));
        let run = publisher.is_some().then_some(PublisherProcessIdentity { id: self.run_id, after });
        let options = ConnectionOptions { run, ..connection.clone() };
        let publisher = PublisherConnection::open(address, &options, publisher.as_deref()).await?;
        if let Some(found) = publisher.mark().and(publisher.greeting().stream_id.as_ref())
            && let expected = self.stream_id.get_or_insert_with(|| found.clone())
            && expected != found
        {
            return Err(
                PublisherMarkMismatch::DifferentStream { expected: expected.clone(), found: found.clone() }.into()
            );
        }
        let _ = self.source.report(PublishEvent::Connected(publisher.greeting()));
        let digest = publisher.digest();
        self.window.send_digests(digest.is_some());
        match (publisher.mark(), self.has_connected) {
            (Some(mark), false) => self.source.begin(&mut self.window, mark.last_seq, digest),
            // A stored sequence number in the middle of one of our batches means that another process uses this
            // publisher id. Check on the client, because not every broker detects such a conflict.
            (Some(mark), true)
                if self.options.continued
                    && mark.last_seq != self.known_mark
                    && self.window.is_inside_batch(mark.last_seq) =>
            {
                return Err(PublisherMarkMismatch::InsideBatch { last_seq: mark.last_seq }.into());
            }
            (Some(mark), true) if S::NEEDS_OFFSETS => {
                self.window.check_mark(mark.last_seq)?;
            }
            (Some(mark), true) => match self.window.resume(mark.last_seq)? {
                0 => {}
                _ if digest.is_some() && digest != self.window.acked_digest() => {
                    return Err(PublisherMarkMismatch::OtherRows { last_seq: mark.last_seq }.into());
                }
                // The broker stored some rows whose acknowledgements were lost with the previous connection. Report
                // them as stored now.
                rows => {
                    self.backoff.reset();
                    let _ = self.source.report(PublishEvent::Stored { rows, dup: 0 });
                }
            },
            (None, _) => {}
        }
        self.known_mark = publisher.mark().map_or(0, |mark| mark.last_seq);
        if !self.has_connected {
            self.has_connected = true;
            self.backoff = RetryBackoff::new(self.options.reconnect_timeout);
        }
        self.idle_since = self.window.is_drained().then(Instant::now);
        Ok(publisher)
    }

    /// Sends frames and handles replies until all rows are acknowledged or the connection fails.
    async fn run(&mut self, publisher: &mut PublisherConnection) -> Result<(), ClientError> {
        let mut paused_until: Option<Instant> = None;
        loop {
            while paused_until.is_none()
                && let Some(frame) = self.window.next_frame()
            {
                publisher.send(frame);
            }
            if self.ended && self.window.is_drained() {
                return Ok(());
            }
            let wants_input = !self.ended && self.window.has_capacity();
            tokio::select! {
                reply = publisher.reply() => {
                    let outcome = self.window.handle_reply(reply?)?;
                    paused_until = self.handle_outcome(outcome)?.or(paused_until);
                }
                next = self.source.next(), if wants_input => self.accept(next),
                () = sleep_until(paused_until.unwrap_or_else(Instant::now)), if paused_until.is_some() => paused_until = None,
            }
        }
    }

    /// Queues the next input batch for sending, or handles a rejected line, a read error or the end of the input.
    fn accept(&mut self, next: SourceItem) {
        let next = match next {
            SourceItem::Input(next) => next,
            SourceItem::Atomic { line, rows } => {
                let rejected = self.window.push_atomic(line, rows);
                return self.report_rejected(&rejected);
            }
        };
        match next {
            PublishInputEvent::Batch(lines) => {
                let rejected = self.window.push(lines);
                self.report_rejected(&rejected);
            }
            PublishInputEvent::Rejected(rejected) => self.report_rejected(&[rejected]),
            PublishInputEvent::Unlisted(line) => self.stop(PublishInputError::Unlisted { line }),
            PublishInputEvent::Skipped { rows, digest } => {
                self.window.begin_digest(digest);
                let _ = self.source.report(PublishEvent::AlreadyStored(rows));
            }
            PublishInputEvent::OtherInput(rows) => self.stop(PublishInputError::OtherInput { rows }),
            PublishInputEvent::End => self.ended = true,
            PublishInputEvent::Failed(error) => self.stop(PublishInputError::Input(error)),
        }
    }

    fn stop(&mut self, cause: PublishInputError) {
        (self.ended, self.stopped) = (true, Some(cause));
    }

    /// Reports progress and updates the retry backoff after a reply from the broker. If the broker failed to commit,
    /// returns the time until which sending is paused.
    fn handle_outcome(&mut self, outcome: PublishReplyOutcome) -> Result<Option<Instant>, ClientError> {
        // If the connection was opened with no rows to send, its first reply shows that it works, so reset the retry
        // backoff.
        if self.idle_since.take().is_some() {
            self.backoff.reset();
        }
        match outcome {
            PublishReplyOutcome::Stored { line, offsets, dup } => {
                let rows = offsets.len() as u64;
                for (line, detail) in self.window.take_overtaken() {
                    self.source.overtaken(line, detail);
                }
                self.source.acknowledged(line, offsets);
                self.backoff.reset();
                let _ = self.source.report(PublishEvent::Stored { rows, dup });
                Ok(None)
            }
            PublishReplyOutcome::Rejected(rejected) => {
                self.backoff.reset();
                self.report_rejected(&[rejected]);
                Ok(None)
            }
            PublishReplyOutcome::Requeued => Ok(None),
            PublishReplyOutcome::RetryLater(detail) => {
                let error = ClientError::CommitFailed(detail);
                let now = Instant::now();
                let Some(delay) = self.backoff.next_delay(now.into_std()) else {
                    return Err(error);
                };
                let error = error.coded().to_string();
                let _ = self.source.report(PublishEvent::Retrying { error: &error, delay, possible_duplicates: 0 });
                Ok(Some(now + delay))
            }
            PublishReplyOutcome::Reconnect(cause) => Err(ClientError::ConnectionLost(cause)),
        }
    }

    /// Passes rejected rows to the progress callback in line order, and stops publishing at the first for which it
    /// returns `Break`.
    fn report_rejected(&mut self, rejected: &[RejectedLine]) {
        if let Some(rejected) =
            rejected.iter().find(|rejected| self.source.report(PublishEvent::Rejected(rejected)).is_break())
        {
            let line = rejected.line.number;
            self.window.discard_unsent_after(line);
            self.stop(PublishInputError::Stopped { line });
        }
    }

    /// Handles a lost connection by waiting for the next attempt or returning the error. Returns `Break` if nothing is
    /// left to publish.
    async fn recover(&mut self, error: ClientError) -> Result<ControlFlow<()>, ClientError> {
        if let Some(since) = self.idle_since.take() {
            self.backoff.record_uptime(since.elapsed());
        }
        let in_doubt = self.window.disconnected();
        let is_drained = self.has_connected && self.window.is_drained();
        if is_drained && (self.ended || self.source.exhausted().now_or_never().is_some()) {
            return Ok(ControlFlow::Break(()));
        }
        if let ClientError::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::TooBig { limit, .. }, .. }) = &error {
            if self.window.is_drained() {
                return Err(error);
            }
            let rejected = self.window.shrink(*limit);
            self.report_rejected(&rejected);
            return Ok(ControlFlow::Continue(()));
        }
        self.window.reset_frame_limit();
        if !(error.is_retryable() || self.has_connected && error.is_retryable_after_connect()) {
            return Err(error);
        }
        let now = Instant::now();
        let Some(delay) = self.backoff.next_delay(now.into_std()) else { return Err(error) };
        let possible_duplicates = if self.options.publisher.is_none() { in_doubt } else { 0 };
        let _ = self.source.report(PublishEvent::Retrying {
            error: &error.coded().to_string(),
            delay,
            possible_duplicates,
        });
        tokio::select! {
            () = sleep_until(now + delay) => Ok(ControlFlow::Continue(())),
            () = self.source.exhausted(), if is_drained => Ok(ControlFlow::Break(())),
        }
    }
}
