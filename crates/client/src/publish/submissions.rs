//! The task behind a [`crate::Publisher`]: feeds its calls to the publish loop and returns each call's outcome.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use streamcast_proto::GreetingFrame;
use tokio::sync::{mpsc, oneshot};

use super::batch::PublishInputEvent;
use super::digest::InputDigest;
use super::publisher::PublishError;
use super::reconnecting::{PublishEvent, PublishOptions, PublishSource, ReconnectingPublisher, SourceItem};
use super::window::{InputLine, PublishSlidingWindow, RejectedLine};

pub(super) type Outcome = Result<Vec<Option<u64>>, PublishError>;

/// The rows of one call.
#[derive(Debug)]
pub(super) struct Submission {
    /// One object, or a non-empty array of objects.
    pub(super) json: String,
    pub(super) rows: usize,
    pub(super) reply: oneshot::Sender<Outcome>,
}

pub(super) struct SubmissionSource {
    queue: mpsc::Receiver<Submission>,
    /// A submission that was received while checking for the end of the queue.
    peeked: Option<Submission>,
    /// Row count and reply channel of each submission in the window, by line number.
    pending: HashMap<u64, (usize, oneshot::Sender<Outcome>)>,
    /// Line number of the next submission. It grows by one per row, so it equals the caller's own sequence number.
    next_line: u64,
    /// The first sequence number, if the caller chose it.
    first_sequence: Option<u64>,
    connected: Option<oneshot::Sender<GreetingFrame>>,
    failure: Arc<OnceLock<PublishError>>,
}

impl SubmissionSource {
    pub(super) fn new(
        queue: mpsc::Receiver<Submission>,
        first_sequence: Option<u64>,
        connected: oneshot::Sender<GreetingFrame>,
        failure: Arc<OnceLock<PublishError>>,
    ) -> Self {
        let (next_line, connected) = (first_sequence.unwrap_or(1), Some(connected));
        Self { queue, peeked: None, pending: HashMap::new(), next_line, first_sequence, connected, failure }
    }

    /// Publishes until the queue ends or the publisher fails. Dropping `self` then wakes all waiting callers.
    pub(super) async fn publish(mut self, options: PublishOptions) {
        let ended = ReconnectingPublisher::new(&options, &mut self).run_to_completion().await;
        match ended {
            Ok(Some(connection)) => connection.close().await,
            Ok(None) => {}
            Err(error) => self.fail(error.into()),
        }
    }

    /// Records the first error, and accepts no more submissions.
    fn fail(&mut self, error: PublishError) {
        let _ = self.failure.set(error);
        self.queue.close();
    }

    /// Completes the caller's `connect`, unless its first sequence number is invalid.
    fn accept_greeting(&mut self, greeting: &GreetingFrame) {
        let Some(connected) = self.connected.take() else { return };
        let expected = greeting.publisher.as_ref().map_or(0, |mark| mark.last_seq).saturating_add(1);
        match self.first_sequence.take_if(|first| !(1..=expected).contains(first)) {
            Some(got) => self.fail(PublishError::SequenceGap { expected, got }),
            None => drop(connected.send(greeting.clone())),
        }
    }

    fn reject(&mut self, RejectedLine { line, detail }: &RejectedLine) -> ControlFlow<()> {
        let Some((rows, reply)) = self.pending.remove(&line.number) else { return ControlFlow::Continue(()) };
        // Renumbering the later rows would break the caller's own numbering, so stop instead.
        let stops = self.first_sequence.is_some();
        if stops {
            self.fail(PublishError::SequenceGap { expected: line.number, got: line.number + rows as u64 });
        }
        let _ = reply.send(Err(PublishError::Rejected(detail.clone())));
        if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl PublishSource for SubmissionSource {
    const NEEDS_OFFSETS: bool = true;

    async fn next(&mut self) -> SourceItem {
        let submission = match self.peeked.take() {
            None => self.queue.recv().await,
            peeked => peeked,
        };
        let Some(Submission { json, rows, reply }) = submission else {
            return SourceItem::Input(PublishInputEvent::End);
        };
        let number = self.next_line;
        self.next_line += rows as u64;
        self.pending.insert(number, (rows, reply));
        SourceItem::Atomic { line: InputLine { number, text: json }, rows }
    }

    async fn exhausted(&mut self) {
        if self.peeked.is_none() {
            self.peeked = self.queue.recv().await;
        }
        if self.peeked.is_some() {
            std::future::pending::<()>().await;
        }
    }

    fn begin(&mut self, window: &mut PublishSlidingWindow, last_seq: u64, _: Option<InputDigest>) {
        match self.first_sequence {
            Some(first) => window.begin_at(first, last_seq),
            None => window.begin(last_seq),
        }
    }

    fn overtaken(&mut self, line: u64, detail: String) {
        if let Some((_, reply)) = self.pending.remove(&line) {
            let _ = reply.send(Err(PublishError::Overtaken(detail)));
        }
    }

    fn acknowledged(&mut self, line: u64, offsets: Vec<Option<u64>>) {
        if let Some((_, reply)) = self.pending.remove(&line) {
            let _ = reply.send(Ok(offsets));
        }
    }

    fn report(&mut self, event: PublishEvent<'_>) -> ControlFlow<()> {
        match event {
            PublishEvent::Connected(greeting) => self.accept_greeting(greeting),
            PublishEvent::Rejected(rejected) => return self.reject(rejected),
            PublishEvent::AlreadyStored(_) | PublishEvent::Stored { .. } | PublishEvent::Retrying { .. } => {}
        }
        ControlFlow::Continue(())
    }
}
