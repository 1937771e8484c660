//! Routes commit results from the writer thread to waiting HTTP requests: insert outcomes by token, and wake-ups for
//! long polls.
//!
//! Each transaction sends at most one message, however many requests it completes, so the writer pays for one wake-up.

use std::collections::HashMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};

use streamcast_journal::{AppendOutcome, FrameValidationRequest, GroupCommitResult};
use tokio::sync::{Notify, mpsc, oneshot};

/// Reserved shard number in the top byte of an append token that marks the append as an HTTP insert. No real shard uses
/// it.
pub const HTTP_SHARD_ID: u64 = 255;

const SHARD_SHIFT: u32 = 56;

/// Notification from the journal writer to the HTTP thread after a commit: the outcomes of HTTP inserts, and the
/// streams whose waiting readers must be woken.
#[derive(Debug, Default)]
pub struct CommitEvent {
    outcomes: Vec<(u64, AppendOutcome)>,
    /// Journal ids of the streams that gained rows while a reader was waiting on them.
    pub advanced_streams: Vec<u32>,
    /// True if the journal writer has stopped and will send no further commit notifications.
    is_last: bool,
}

/// Registry of HTTP requests that wait for an insert to commit or for new rows. Clones share the same state.
#[derive(Clone)]
pub struct CommitWaiters(Arc<CommitWaiterRegistry>);

struct CommitWaiterRegistry {
    sender: mpsc::UnboundedSender<CommitEvent>,
    receiver: Mutex<Option<mpsc::UnboundedReceiver<CommitEvent>>>,
    /// Channel of the writer's validation requests, which holds at most one per stream.
    validation_sender: mpsc::UnboundedSender<FrameValidationRequest>,
    validation_receiver: Mutex<Option<mpsc::UnboundedReceiver<FrameValidationRequest>>>,
    next_token: AtomicU64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<AppendOutcome>>>,
    watched: Mutex<HashMap<u32, NewRowsNotifier>>,
    /// Set at shutdown, after which no request may wait for new rows.
    is_stopping: AtomicBool,
    /// Set once no task dispatches outcomes any more.
    is_abandoned: AtomicBool,
}

struct NewRowsNotifier {
    advanced: Arc<Notify>,
    watchers: usize,
}

impl std::fmt::Debug for CommitWaiters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Answers").finish_non_exhaustive()
    }
}

impl Default for CommitWaiters {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let (validation_sender, validation_receiver) = mpsc::unbounded_channel();
        Self(Arc::new(CommitWaiterRegistry {
            sender,
            receiver: Mutex::new(Some(receiver)),
            validation_sender,
            validation_receiver: Mutex::new(Some(validation_receiver)),
            next_token: AtomicU64::new(0),
            waiting: Mutex::default(),
            watched: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
        }))
    }
}

impl CommitWaiters {
    /// Removes the outcomes of HTTP inserts from `commit`, leaving those that belong to shards.
    #[must_use]
    pub fn extract(&self, commit: &mut GroupCommitResult) -> CommitEvent {
        let is_http = |token: u64| token >> SHARD_SHIFT == HTTP_SHARD_ID;
        let mut event = CommitEvent::default();
        if commit.outcomes.iter().any(|(token, ..)| is_http(*token)) {
            let (http_outcomes, rest) =
                std::mem::take(&mut commit.outcomes).into_iter().partition(|(token, ..)| is_http(*token));
            commit.outcomes = rest;
            let http_outcomes: Vec<(u64, u32, AppendOutcome)> = http_outcomes;
            event.outcomes = http_outcomes.into_iter().map(|(token, _, outcome)| (token, outcome)).collect();
        }
        event
    }

    /// Sends a commit event to the HTTP thread. Called on the writer thread; never blocks.
    pub fn deliver(&self, event: CommitEvent) {
        if !(event.outcomes.is_empty() && event.advanced_streams.is_empty()) {
            // Sending the commit event fails only after the HTTP runtime has shut down, when no request is waiting for
            // it.
            let _ = self.0.sender.send(event);
        }
    }

    /// Sends publish frames to the HTTP thread for validation. Called on the writer thread; never blocks. Returns
    /// `false` if the HTTP runtime has shut down.
    #[must_use]
    pub fn request_validation(&self, request: FrameValidationRequest) -> bool {
        self.0.validation_sender.send(request).is_ok()
    }

    /// Returns the receiver of validation requests to the first caller.
    pub(crate) fn take_validation_requests(&self) -> Option<mpsc::UnboundedReceiver<FrameValidationRequest>> {
        self.0.validation_receiver.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Signals that the writer has stopped. Outcomes sent earlier are delivered first, then all remaining waiters fail.
    pub fn close(&self) {
        let _ = self.0.sender.send(CommitEvent { is_last: true, ..CommitEvent::default() });
    }

    /// Fails all present and future waiters. Call it once the HTTP thread has ended, because waiters on other threads
    /// outlive it.
    pub fn abandon(&self) {
        self.0.is_abandoned.store(true, SeqCst);
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Dispatches commit events to the waiting requests, forever. Spawn this once on the HTTP runtime.
    pub async fn run(self) {
        let receiver = self.0.receiver.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(mut receiver) = receiver else { return };
        while let Some(event) = receiver.recv().await {
            if !event.outcomes.is_empty() {
                let mut waiting = self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner);
                for (token, outcome) in event.outcomes {
                    if let Some(waiter) = waiting.remove(&token) {
                        // The HTTP request may have been cancelled, so ignore a closed reply channel.
                        let _ = waiter.send(outcome);
                    }
                }
            }
            event.advanced_streams.into_iter().for_each(|stream| self.wake(stream));
            if event.is_last {
                self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner).clear();
            }
        }
    }

    /// Wakes every request that waits for new rows of the stream with this journal id.
    pub fn wake(&self, stream: u32) {
        let watched = self.0.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(watched) = watched.get(&stream) {
            watched.advanced.notify_waiters();
        }
    }

    /// Starts shutdown: wakes all long polls and event streams so that they end.
    pub fn stop_watches(&self) {
        self.0.is_stopping.store(true, SeqCst);
        let watched = self.0.watched.lock().unwrap_or_else(PoisonError::into_inner);
        watched.values().for_each(|watched| watched.advanced.notify_waiters());
    }

    /// Returns true once [`CommitWaiters::stop_watches`] has been called.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.is_stopping.load(SeqCst)
    }

    /// Allocates a token for one append and returns it with the channel that receives the append's outcome. The
    /// channel is closed if the outcome will never be known.
    #[must_use]
    pub fn register(&self) -> (u64, oneshot::Receiver<AppendOutcome>) {
        let number = self.0.next_token.fetch_add(1, Relaxed) & ((1 << SHARD_SHIFT) - 1);
        let token = HTTP_SHARD_ID << SHARD_SHIFT | number;
        let (waiter, outcome) = oneshot::channel();
        let mut waiting = self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.0.is_abandoned.load(SeqCst) {
            waiting.insert(token, waiter);
        }
        (token, outcome)
    }

    /// Stops waiting for the outcome of the append identified by `token`, because it never reached the writer's queue.
    pub fn unregister(&self, token: u64) {
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&token);
    }

    /// Subscribes to new rows of a stream: [`NewRowsSubscription::advanced`] is notified whenever rows are committed to
    /// it.
    pub(crate) fn watch(&self, stream: u32) -> NewRowsSubscription {
        let mut watched = self.0.watched.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = watched.entry(stream).or_insert_with(|| NewRowsNotifier { advanced: Arc::default(), watchers: 0 });
        entry.watchers += 1;
        NewRowsSubscription { waiters: self.clone(), stream, advanced: Arc::clone(&entry.advanced) }
    }
}

/// One request's subscription to new-row notifications of a stream. Unregisters on drop.
pub(crate) struct NewRowsSubscription {
    pub(crate) waiters: CommitWaiters,
    stream: u32,
    pub(crate) advanced: Arc<Notify>,
}

impl Drop for NewRowsSubscription {
    fn drop(&mut self) {
        let inner = &self.waiters.0;
        let mut watched = inner.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = watched.get_mut(&self.stream) {
            entry.watchers -= 1;
            if entry.watchers == 0 {
                watched.remove(&self.stream);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn close_fails_waiters_only_after_pending_outcomes_are_delivered() {
        let waiters = CommitWaiters::default();
        let ((first, committed), (_, left)) = (waiters.register(), waiters.register());
        waiters
            .deliver(CommitEvent { outcomes: vec![(first, AppendOutcome::StaleValidator)], ..CommitEvent::default() });
        waiters.close();
        tokio::spawn(waiters.clone().run());
        assert_eq!(committed.await, Ok(AppendOutcome::StaleValidator));
        assert!(left.await.is_err());
    }
}
