//! The state with which a feed resumes one stream or pattern. It does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use streamcast_proto::{
    CompiledFilter, ControlMessage, GreetingFrame, KeyChange, MultiplexOperation, ReceivedCloseFrame,
    SubscriptionRequest, TimeBound, WebSocketCloseReason,
};
use tokio::time::Instant;

use super::cursor::CursorWriter;
use super::event::{FeedEvent, Source, SubscriptionId};
use super::options::{START_PARAMETERS, SubscribeOptions};
use crate::backoff::RetryBackoff;
use crate::error::ClientError;

/// An event, and the cursor position that is reached once it has been handled. Either may be absent.
pub(super) struct Delivery {
    pub(super) event: Option<FeedEvent>,
    pub(super) reached: Option<(Arc<CursorWriter>, u64)>,
}

impl From<FeedEvent> for Delivery {
    fn from(event: FeedEvent) -> Self {
        Self { event: Some(event), reached: None }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The named cursor is being read.
    Loading,
    /// The request is sent once there is a connection, and not before this time.
    Waiting(Option<Instant>),
    Requested,
    Active,
}

/// A snapshot that is incomplete. It cannot be resumed, so its rows are withheld.
struct Snapshot {
    remaining_rows: u64,
    /// The offset at which the rows after it start.
    end_offset: Option<u64>,
    /// The new filter, if the snapshot belongs to a change.
    filter: Option<String>,
    events: Vec<FeedEvent>,
}

pub(super) struct Member {
    pub(super) source: Arc<Source>,
    pub(super) options: SubscribeOptions,
    pub(super) phase: Phase,
    /// The offset at which to resume; `None` before the start is known, and on a live-only stream.
    pub(super) next: Option<u64>,
    pub(super) stream_id: Option<String>,
    /// Whether `since` selects rows by event time, so that it applies beside an offset.
    keeps_since: bool,
    skips_backfills: bool,
    /// Whether the broker has accepted the request before, or has named the stream for a pattern.
    pub(super) is_known: bool,
    /// Whether the last attempt found no such stream. Nothing waits for that to change.
    pub(super) is_missing: bool,
    /// The changes that are not acknowledged. Only the first may have been sent.
    pub(super) changes: VecDeque<KeyChange>,
    is_change_sent: bool,
    has_new_filter: bool,
    /// The offset of the last acknowledged change.
    pub(super) changed_at: Option<u64>,
    snapshot: Option<Snapshot>,
    has_replayed: bool,
    last_erasure: u64,
    pub(super) cursor: Option<Arc<CursorWriter>>,
    pub(super) backoff: RetryBackoff,
    /// The time of the last greeting.
    pub(super) greeted: Option<Instant>,
}

impl Member {
    pub(super) fn new(
        subscription: SubscriptionId,
        stream: &str,
        options: SubscribeOptions,
        backoff: RetryBackoff,
    ) -> Self {
        Self {
            source: Arc::new(Source { subscription, stream: stream.to_owned(), schema: None }),
            phase: Phase::Waiting(None),
            next: None,
            stream_id: None,
            keeps_since: false,
            skips_backfills: !["offset", "since", "last"].iter().any(|name| options.parameters.contains_key(*name)),
            is_known: false,
            is_missing: false,
            changes: VecDeque::new(),
            is_change_sent: false,
            has_new_filter: false,
            changed_at: None,
            snapshot: None,
            has_replayed: false,
            last_erasure: 0,
            cursor: None,
            backoff,
            greeted: None,
            options,
        }
    }

    pub(super) fn is_pattern(&self) -> bool {
        self.source.stream.ends_with('*')
    }

    /// Whether an answer of the broker, or the rest of a snapshot, is outstanding.
    pub(super) fn is_unsettled(&self) -> bool {
        let is_retrying = matches!(self.phase, Phase::Waiting(Some(_))) && self.is_missing;
        !is_retrying
            && (self.phase != Phase::Active
                || self.snapshot.is_some()
                || !(self.changes.is_empty() || self.is_pattern()))
    }

    /// Returns the request that starts or resumes the subscription.
    pub(super) fn request(&mut self) -> MultiplexOperation {
        (self.phase, self.is_change_sent, self.snapshot) = (Phase::Requested, false, None);
        let mut parameters = self.options.parameters.clone();
        if let Some(next) = self.next {
            parameters
                .retain(|name, _| !START_PARAMETERS.contains(&name.as_str()) || self.keeps_since && name == "since");
            parameters.insert("offset".to_owned(), next.to_string());
            parameters.extend(self.skips_backfills.then(|| ("backfills".to_owned(), "false".to_owned())));
        }
        let notices = if self.options.has_erasures { "replay_end,position,erasure" } else { "replay_end,position" };
        parameters.insert("control".to_owned(), notices.to_owned());
        MultiplexOperation::Subscribe(SubscriptionRequest { stream: self.source.stream.clone(), parameters })
    }

    pub(super) fn has_unsent_change(&self) -> bool {
        self.phase == Phase::Active && !self.is_change_sent && !self.is_pattern() && !self.changes.is_empty()
    }

    /// Returns the filter and the unacknowledged changes, once after each acknowledgement.
    pub(super) fn take_changed_keys(&mut self) -> Option<(String, VecDeque<KeyChange>)> {
        let has_new_filter = std::mem::take(&mut self.has_new_filter);
        Some((self.options.parameters.get("where").filter(|_| has_new_filter)?.clone(), self.changes.clone()))
    }

    /// Puts the unsent changes into the filter, so that they also apply to the stored rows. An invalid one is left for
    /// the broker to refuse.
    pub(super) fn apply_changes_from_start(&mut self) {
        while let Some(change) = self.changes.front()
            && let filter = self.options.parameters.get("where").map(String::as_str)
            && let Ok(changed) = change.apply(filter, |filter| CompiledFilter::compile(filter, None))
        {
            self.options.parameters.insert("where".to_owned(), changed.filter);
            self.changes.pop_front();
        }
    }

    /// Returns the change to send now, if any.
    pub(super) fn next_change(&mut self) -> Option<MultiplexOperation> {
        let change = self.changes.front().filter(|_| self.has_unsent_change())?.clone();
        self.is_change_sent = true;
        Some(MultiplexOperation::Change(change))
    }

    /// Handles the first message of the subscription, which an upgrade of the broker repeats.
    pub(super) fn on_greeting(
        &mut self,
        greeting: GreetingFrame,
        out: &mut VecDeque<Delivery>,
    ) -> Result<(), ClientError> {
        if let (Some(expected), Some(found)) = (&self.stream_id, &greeting.stream_id)
            && expected != found
        {
            return Err(ClientError::StreamIdMismatch { expected: expected.clone(), found: found.clone() });
        }
        (self.phase, self.is_known, self.keeps_since) = (Phase::Active, true, greeting.since.is_some());
        self.greeted = Some(Instant::now());
        self.stream_id.clone_from(&greeting.stream_id);
        // A relative time must not move with a reconnect.
        for (name, resolved_us) in [("since", greeting.since), ("until", greeting.until)] {
            if let Some((text, resolved_us)) = self.options.parameters.get_mut(name).zip(resolved_us)
                && let Ok(time) = text.parse::<TimeBound>()
            {
                *text = time.pinned(resolved_us).to_string();
            }
        }
        self.source = Arc::new(Source { schema: greeting.schema.clone(), ..Source::clone(&self.source) });
        let (summary, start) = (greeting.snapshot, greeting.replay.map(|(start, _)| start).or(greeting.end_offset));
        out.push_back(FeedEvent::Subscribed(Arc::clone(&self.source), Box::new(greeting)).into());
        let (remaining_rows, end_offset) = summary.map_or((0, start), |it| (it.rows, Some(it.end_offset)));
        self.snapshot = Some(Snapshot { remaining_rows, end_offset, filter: None, events: Vec::new() });
        self.release_complete_snapshot(out);
        Ok(())
    }

    /// Records that the broker has ended the subscription.
    pub(super) fn end_attempt(&mut self) {
        self.backoff.record_uptime(self.greeted.take().map_or(Duration::ZERO, |at| at.elapsed()));
        self.phase = Phase::Waiting(None);
    }

    /// Handles an event with `count` rows, whose offsets are `first` to `last`.
    pub(super) fn on_rows(
        &mut self,
        event: FeedEvent,
        (count, first, last): (u64, Option<u64>, Option<u64>),
        out: &mut VecDeque<Delivery>,
    ) -> Result<(), ClientError> {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.remaining_rows = snapshot.remaining_rows.saturating_sub(count);
            snapshot.events.push(event);
            self.release_complete_snapshot(out);
            return Ok(());
        }
        if let Some((first, next)) = first.zip(self.next).filter(|(first, next)| first < next) {
            return Err(ClientError::Protocol(format!("offset {first} is below the position {next}")));
        }
        self.advance(Some(event), last.map(|last| last + 1), out);
        Ok(())
    }

    fn advance(&mut self, event: Option<FeedEvent>, position: Option<u64>, out: &mut VecDeque<Delivery>) {
        self.next = self.next.max(position);
        let reached = self.cursor.clone().zip(self.next);
        if event.is_some() || reached.is_some() {
            out.push_back(Delivery { event, reached });
        }
    }

    fn release_complete_snapshot(&mut self, out: &mut VecDeque<Delivery>) {
        let Some(snapshot) = self.snapshot.take_if(|snapshot| snapshot.remaining_rows == 0) else { return };
        if let Some(filter) = snapshot.filter {
            self.options.parameters.insert("where".to_owned(), filter);
            self.changes.pop_front();
            (self.is_change_sent, self.has_new_filter, self.changed_at) = (false, true, snapshot.end_offset);
        }
        out.extend(snapshot.events.into_iter().map(Delivery::from));
        self.advance(None, snapshot.end_offset, out);
    }

    /// Handles a control message that does not end the subscription.
    pub(super) fn on_notice(&mut self, notice: ControlMessage, out: &mut VecDeque<Delivery>) {
        let source = Arc::clone(&self.source);
        match notice {
            ControlMessage::Position { offset } => self.advance(None, Some(offset), out),
            ControlMessage::ReplayEnd { end_offset } => {
                let end_offset = end_offset.map(i64::unsigned_abs);
                let is_first = !std::mem::replace(&mut self.has_replayed, true);
                self.advance(is_first.then_some(FeedEvent::ReplayEnd(source, end_offset)), end_offset, out);
            }
            ControlMessage::Erasure(notice) if notice.offset > self.last_erasure => {
                self.last_erasure = notice.offset;
                out.push_back(FeedEvent::Erased(source, notice).into());
            }
            ControlMessage::Changed { offset, filter, snapshot_rows } => {
                let events = vec![FeedEvent::Changed(source, offset)];
                self.snapshot =
                    Some(Snapshot { remaining_rows: snapshot_rows, end_offset: offset, filter: Some(filter), events });
                self.release_complete_snapshot(out);
            }
            ControlMessage::ChangeRefused { detail } => {
                self.changes.pop_front();
                self.is_change_sent = false;
                out.push_back(FeedEvent::ChangeRefused(source, refusal(detail)).into());
            }
            _ => {}
        }
    }
}

/// Returns the error for a request that the broker has refused because of `detail`.
pub(super) fn refusal(detail: String) -> ClientError {
    let code = WebSocketCloseReason::BadRequest { detail: String::new() }.code();
    ReceivedCloseFrame::new(code, &serde_json::json!({"error": "bad_request", "detail": detail}).to_string()).into()
}
