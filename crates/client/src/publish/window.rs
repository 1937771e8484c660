//! The publisher's sliding window: queued batches in order, with a bounded number of unacknowledged frames.
//!
//! A state machine without I/O: [`PublishSlidingWindow::next_frame`] yields frames and [`PublishSlidingWindow::handle_reply`]
//! consumes replies. With exactly-once, all frames in flight after a rejected one get `gap` replies and are resent with
//! new sequence numbers (docs/reference/protocol.md#marks).
//!
//! Without exactly-once, the broker stores the frames that follow a failed one. A failed batch is therefore resent only
//! if no later one was stored, and batches that may be split need a window of one frame.

use std::collections::VecDeque;
use std::fmt::Write as _;

use streamcast_proto::PublishReply;

use super::digest::InputDigest;
use crate::error::{ClientError, PublisherMarkMismatch};

/// One line of JSON Lines input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputLine {
    /// One-based line number in the input.
    pub number: u64,
    /// Text of the line, without the line ending.
    pub text: String,
}

/// An input line that the client or the broker rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedLine {
    /// Text and line number of the rejected input line.
    pub line: InputLine,
    /// Explanation of why the input line was rejected.
    pub detail: String,
}

/// The rows of one publish frame. The window splits a batch only between lines, so a single line that holds a JSON
/// array of rows is stored or rejected as a whole.
#[derive(Debug, Default)]
struct QueuedBatch {
    lines: Vec<InputLine>,
    rows: usize,
}

impl From<Vec<InputLine>> for QueuedBatch {
    fn from(lines: Vec<InputLine>) -> Self {
        Self { rows: lines.len(), lines }
    }
}

impl QueuedBatch {
    fn first_line(&self) -> u64 {
        self.lines.first().map_or(0, |line| line.number)
    }

    /// Splits a rejected batch of several lines, to find the invalid rows in few round trips. The row that `detail`
    /// names is isolated, and the unchecked rows are halved, which bounds how often each is resent.
    fn split_rejected(mut lines: Vec<InputLine>, detail: &str) -> Vec<Self> {
        let named = detail.strip_prefix("row ").and_then(|rest| rest.split_once(':')?.0.parse::<usize>().ok());
        let mut pieces = Vec::new();
        if let Some(index) = named.filter(|index| *index < lines.len()) {
            pieces.push(lines.drain(..index).collect());
            pieces.push(vec![lines.remove(0)]);
        }
        let second_half = lines.split_off(lines.len() / 2);
        pieces.extend([lines, second_half]);
        pieces.into_iter().filter(|piece| !piece.is_empty()).map(Self::from).collect()
    }
}

/// Effect of one broker reply on the publish window.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PublishReplyOutcome {
    /// The broker acknowledged the oldest batch in flight.
    Stored {
        /// Number of the batch's first line.
        line: u64,
        /// Offset of each acknowledged row, if the broker reported one.
        offsets: Vec<Option<u64>>,
        /// Number of acknowledged rows that were duplicates.
        dup: u64,
    },
    /// The broker rejected a row as invalid, so it will not be resent.
    Rejected(RejectedLine),
    /// A batch was not stored and has been queued for resending; the caller need not act.
    Requeued,
    /// The broker failed to commit a batch, which has been queued for resending. The caller should back off before
    /// sending again.
    RetryLater(String),
    /// The publisher's sequence numbers disagree with the broker's. Reconnect to learn the last one that the broker has
    /// stored.
    Reconnect(String),
}

/// Sliding window over a publisher's batches, which tracks unacknowledged frames and resends them after failures.
#[derive(Debug)]
pub(crate) struct PublishSlidingWindow {
    /// Whether publishing is exactly-once, in which case publish frames carry sequence numbers.
    exactly_once: bool,
    /// Maximum number of unacknowledged frames.
    max_frames: usize,
    /// Current limit on unacknowledged frames. It drops to 1 when a batch is split, and grows by one with each stored
    /// batch, because every further rejection wastes the frames in flight.
    allowed_frames: usize,
    /// Batches of rows that the broker has not acknowledged, oldest first. The first `sent` are in flight, and the rest
    /// wait to be sent.
    queue: VecDeque<QueuedBatch>,
    sent: usize,
    /// Total number of rows that have been sent to the broker and await acknowledgement.
    sent_rows: u64,
    /// Number of replies that the broker still owes. Equals the number of batches in flight, except while replies are
    /// being discarded before a resend.
    awaited_replies: usize,
    /// Whether the broker's outstanding replies are being discarded. After an exactly-once batch fails, all later
    /// batches in flight fail too and are resent.
    draining: bool,
    /// Without exactly-once, the batches whose commit failed, oldest first, with the broker's reason. They are resent
    /// once all later batches in flight have failed too.
    failed: Vec<(QueuedBatch, String)>,
    /// First line and reason of the failed batches that are given up, because a later one was stored.
    overtaken: Vec<(u64, String)>,
    /// Digest of the rows up to `acked_seq`; `None` unless the input is numbered from its first row.
    acked_digest: Option<InputDigest>,
    /// Digest of the input up to the end of each batch in flight, if there is an `acked_digest`.
    sent_digests: VecDeque<InputDigest>,
    /// Whether the broker stores the digests of frames.
    sends_digests: bool,
    /// Sequence number of the last acknowledged row.
    acked_seq: u64,
    /// Number of rows that were unacknowledged when a connection was lost, and that the broker may or may not have
    /// stored.
    in_doubt_rows: u64,
    /// Frame size limit learned from the broker, in bytes.
    max_frame_bytes: usize,
}

impl PublishSlidingWindow {
    /// Creates a window of at most `max_frames` unacknowledged frames.
    #[must_use]
    pub(crate) fn new(exactly_once: bool, max_frames: usize) -> Self {
        Self {
            exactly_once,
            max_frames: max_frames.max(1),
            allowed_frames: max_frames.max(1),
            queue: VecDeque::new(),
            sent: 0,
            sent_rows: 0,
            awaited_replies: 0,
            draining: false,
            failed: Vec::new(),
            overtaken: Vec::new(),
            acked_digest: None,
            sent_digests: VecDeque::new(),
            sends_digests: false,
            acked_seq: 0,
            in_doubt_rows: 0,
            max_frame_bytes: usize::MAX,
        }
    }

    /// Starts numbering rows after `last_seq`, the last sequence number that the broker has stored for this publisher.
    ///
    /// # Panics
    /// If a batch is already queued.
    pub(crate) fn begin(&mut self, last_seq: u64) {
        assert!(self.queue.is_empty(), "batches were queued before the first mark");
        self.acked_seq = last_seq;
    }

    /// Starts numbering rows at `first_seq`, which is from 1 to `last_seq + 1`. The broker treats the rows up to
    /// `last_seq` as duplicates.
    pub(crate) fn begin_at(&mut self, first_seq: u64, last_seq: u64) {
        self.begin(first_seq - 1);
        self.in_doubt_rows = last_seq - self.acked_seq;
    }

    /// Sets the digest of the rows that precede the first batch, and keeps it up to date from now on.
    pub(crate) fn begin_digest(&mut self, digest: InputDigest) {
        self.acked_digest = Some(digest);
    }

    /// Returns the digest of the rows known to be stored, if one is kept.
    #[must_use]
    pub(crate) fn acked_digest(&self) -> Option<InputDigest> {
        self.acked_digest
    }

    /// Sets whether frames carry their digest, which depends on the connection.
    pub(crate) fn send_digests(&mut self, sends_digests: bool) {
        self.sends_digests = sends_digests;
    }

    /// Returns the first line and the reason of each batch whose commit failed while a later batch was stored. Such
    /// batches are not resent, because they would be stored out of order.
    pub(crate) fn take_overtaken(&mut self) -> Vec<(u64, String)> {
        std::mem::take(&mut self.overtaken)
    }

    /// Returns the sequence number of the last row known to be stored.
    #[must_use]
    pub(crate) fn last_acked_seq(&self) -> u64 {
        self.acked_seq
    }

    /// Returns whether the window can take another batch.
    #[must_use]
    pub(crate) fn has_capacity(&self) -> bool {
        self.queue.len() + self.failed.len() < self.max_frames
    }

    /// Returns whether no batch is queued and no reply is outstanding.
    #[must_use]
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty() && self.failed.is_empty() && self.awaited_replies == 0
    }

    /// Queues a batch of rows for sending, split if needed to fit the broker's frame size limit. Returns as rejected
    /// any row that alone exceeds the limit.
    pub(crate) fn push(&mut self, batch: Vec<InputLine>) -> Vec<RejectedLine> {
        self.enqueue(batch.into())
    }

    /// Queues `rows` rows that must be stored together, given as one line of JSON. Returns the line as rejected if it
    /// exceeds the broker's frame size limit.
    pub(crate) fn push_atomic(&mut self, line: InputLine, rows: usize) -> Vec<RejectedLine> {
        self.enqueue(QueuedBatch { lines: vec![line], rows })
    }

    fn enqueue(&mut self, batch: QueuedBatch) -> Vec<RejectedLine> {
        let mut rejected = Vec::new();
        let mut pieces = Vec::new();
        let mut number = self.sequence_after(self.queue.iter().map(|batch| batch.rows as u64).sum());
        split_to_fit(batch, &mut number, self.max_frame_bytes, &mut pieces, &mut rejected);
        self.queue.extend(pieces);
        rejected
    }

    /// Discards the unsent batches that contain input line `line` or later lines.
    pub(crate) fn discard_unsent_after(&mut self, line: u64) {
        let unsent = self.queue.split_off(self.sent);
        self.queue.extend(unsent.into_iter().filter(|batch| batch.lines.iter().all(|row| row.number < line)));
    }

    /// Returns the next frame to send, or `None` if the window is full or has nothing to send.
    pub(crate) fn next_frame(&mut self) -> Option<String> {
        if self.draining || self.awaited_replies >= self.allowed_frames {
            return None;
        }
        if !self.failed.is_empty() {
            if self.awaited_replies > 0 {
                return None;
            }
            self.requeue_failed();
        }
        let batch = self.queue.get(self.sent)?;
        let mut frame = encode_frame(&batch.lines, self.sequence_after(self.sent_rows));
        if let Some(before) = self.sent_digests.back().copied().or(self.acked_digest) {
            let digest = before.followed_by(&batch.lines);
            self.sent_digests.push_back(digest);
            if self.sends_digests {
                frame = digest.wrap(&frame);
            }
        }
        self.sent += 1;
        self.sent_rows += batch.rows as u64;
        self.awaited_replies += 1;
        Some(frame)
    }

    /// Handles the reply to the oldest unacknowledged frame.
    ///
    /// # Errors
    /// [`ClientError::Protocol`] if no reply is outstanding, or the reply has the wrong number of offsets.
    pub(crate) fn handle_reply(&mut self, reply: PublishReply) -> Result<PublishReplyOutcome, ClientError> {
        if self.awaited_replies == 0 {
            return Err(ClientError::Protocol("unexpected reply with no frame outstanding".to_owned()));
        }
        self.awaited_replies -= 1;
        if self.draining {
            return Ok(self.drain(&reply));
        }
        let rows = self.queue.front().map_or(0, |batch| batch.rows);
        match reply {
            PublishReply::Ok { offsets, dup } => {
                if offsets.len() != rows {
                    let found = offsets.len();
                    return Err(ClientError::Protocol(format!("{found} offsets in the reply to {rows} rows")));
                }
                let line = self.drop_front().first_line();
                self.acked_seq += rows as u64;
                self.acked_digest = self.sent_digests.pop_front();
                self.allowed_frames = self.max_frames.min(self.allowed_frames + 1);
                self.overtaken.extend(self.failed.drain(..).map(|(batch, detail)| (batch.first_line(), detail)));
                self.in_doubt_rows = self.in_doubt_rows.saturating_sub(rows as u64);
                Ok(PublishReplyOutcome::Stored { line, offsets, dup })
            }
            PublishReply::Rejected(detail) => {
                let batch = self.drop_front();
                let outcome = match <[InputLine; 1]>::try_from(batch.lines) {
                    Ok([line]) => PublishReplyOutcome::Rejected(RejectedLine { line, detail }),
                    Err(batch) => {
                        self.requeue(QueuedBatch::split_rejected(batch, &detail));
                        self.allowed_frames = 1;
                        PublishReplyOutcome::Requeued
                    }
                };
                self.start_draining();
                Ok(outcome)
            }
            PublishReply::CommitFailed(detail) => {
                let batch = self.drop_front();
                if self.exactly_once {
                    self.requeue(vec![batch]);
                    self.start_draining();
                    return Ok(PublishReplyOutcome::RetryLater(detail));
                }
                // Batches that were in flight together count as one failure, so that the backoff grows only once.
                let is_repeat = !self.failed.is_empty();
                self.failed.push((batch, detail.clone()));
                Ok(if is_repeat { PublishReplyOutcome::Requeued } else { PublishReplyOutcome::RetryLater(detail) })
            }
            PublishReply::Gap { expected, got } => {
                Ok(PublishReplyOutcome::Reconnect(format!("the broker expected sequence number {expected}, got {got}")))
            }
        }
    }

    /// Queues all unacknowledged batches for resending after a disconnect. Returns the number of rows that the broker
    /// may already have stored.
    pub(crate) fn disconnected(&mut self) -> u64 {
        // Count the rows in flight as possibly stored, unless they follow a failed exactly-once batch, in which case
        // the broker refused them. Keep the highest count, so that a failed reconnect does not reset it to zero.
        let in_doubt = if self.draining { 0 } else { self.sent_rows };
        self.in_doubt_rows = self.in_doubt_rows.max(in_doubt);
        self.sent = 0;
        self.sent_rows = 0;
        self.awaited_replies = 0;
        self.sent_digests.clear();
        self.draining = false;
        self.requeue_failed();
        in_doubt
    }

    /// Returns whether the broker's last stored sequence number, `last_seq`, is in the middle of a queued batch.
    /// Batches are stored atomically, so this means that another client uses the same publisher id.
    #[must_use]
    pub(crate) fn is_inside_batch(&self, last_seq: u64) -> bool {
        let mut end = self.acked_seq;
        self.queue.iter().any(|batch| {
            let start = end;
            end += batch.rows as u64;
            start < last_seq && last_seq < end
        })
    }

    /// After a reconnect, checks `last_seq`, the last sequence number that the broker has stored. Returns the number of
    /// unacknowledged rows up to it. They stay queued, and the broker acknowledges them as duplicates.
    ///
    /// # Errors
    /// [`PublisherMarkMismatch`] if `last_seq` is below the last acknowledged row or above the last row sent.
    pub(crate) fn check_mark(&mut self, last_seq: u64) -> Result<u64, PublisherMarkMismatch> {
        let Some(stored) = last_seq.checked_sub(self.acked_seq) else {
            return Err(PublisherMarkMismatch::RowsLost { last_seq, acknowledged: self.acked_seq });
        };
        if stored > self.in_doubt_rows {
            return Err(PublisherMarkMismatch::AheadOfSent { last_seq, sent: self.acked_seq + self.in_doubt_rows });
        }
        self.in_doubt_rows = stored;
        Ok(stored)
    }

    /// Like [`PublishSlidingWindow::check_mark`], but removes the stored rows from the send queue. Not for atomic
    /// batches.
    pub(crate) fn resume(&mut self, last_seq: u64) -> Result<u64, PublisherMarkMismatch> {
        let stored = self.check_mark(last_seq)?;
        let mut remaining = stored;
        while remaining > 0
            && let Some(front) = self.queue.front_mut()
        {
            let taken = front.lines.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            self.acked_digest = self.acked_digest.map(|digest| digest.followed_by(&front.lines[..taken]));
            front.lines.drain(..taken);
            front.rows -= taken;
            remaining -= taken as u64;
            if front.lines.is_empty() {
                self.queue.pop_front();
            }
        }
        self.acked_seq = last_seq;
        self.in_doubt_rows = 0;
        Ok(stored)
    }

    /// Handles close code 1009 by splitting the queued batches to fit `limit`, the broker's frame size limit if known.
    /// Returns the rows that exceed the limit on their own. Call after [`PublishSlidingWindow::disconnected`].
    pub(crate) fn shrink(&mut self, limit: Option<u64>) -> Vec<RejectedLine> {
        let (mut rows, mut largest) = (0, 0);
        for batch in &self.queue {
            largest = frame_size(&batch.lines, self.sequence_after(rows)).max(largest);
            rows += batch.rows as u64;
        }
        let unknown = largest.saturating_sub(1);
        // The broker closed the connection because a frame was too big. If the limit that it reported would admit every
        // queued frame, use one byte less than the largest frame instead, so that the resend is smaller.
        let digest_bytes = if self.sends_digests { InputDigest::FRAME_BYTES } else { 0 };
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).map(|limit| limit.saturating_sub(digest_bytes));
        let limit = limit.filter(|limit| *limit < largest);
        self.max_frame_bytes = self.max_frame_bytes.min(limit.unwrap_or(unknown));
        let mut rejected = Vec::new();
        let mut pieces = Vec::new();
        let mut number = self.sequence_after(0);
        for batch in std::mem::take(&mut self.queue) {
            split_to_fit(batch, &mut number, self.max_frame_bytes, &mut pieces, &mut rejected);
        }
        self.queue = pieces.into();
        rejected
    }

    /// Clears the learned frame size limit, since a restarted broker may have a different one.
    pub(crate) fn reset_frame_limit(&mut self) {
        self.max_frame_bytes = usize::MAX;
    }

    /// Returns the sequence number of the row at zero-based position `rows` in the send queue; `None` unless publishing
    /// is exactly-once.
    fn sequence_after(&self, rows: u64) -> Option<u64> {
        self.exactly_once.then(|| self.acked_seq + 1 + rows)
    }

    fn drop_front(&mut self) -> QueuedBatch {
        let batch = self.queue.pop_front().unwrap_or_default();
        self.sent -= 1;
        self.sent_rows -= batch.rows as u64;
        batch
    }

    /// Puts batches back at the front of the send queue. No later frame may be in flight, unless the broker refuses it.
    fn requeue(&mut self, batches: Vec<QueuedBatch>) {
        for batch in batches.into_iter().rev() {
            self.queue.push_front(batch);
        }
    }

    fn requeue_failed(&mut self) {
        let failed = self.failed.drain(..).map(|(batch, _)| batch).collect();
        self.requeue(failed);
    }

    /// Prepares to resend all queued batches after an exactly-once batch has failed. The broker refuses the later
    /// batches in flight because of the gap in sequence numbers, so their replies are discarded first.
    fn start_draining(&mut self) {
        if self.exactly_once {
            self.sent = 0;
            self.sent_rows = 0;
            self.sent_digests.clear();
            self.draining = self.awaited_replies > 0;
        }
    }

    fn drain(&mut self, reply: &PublishReply) -> PublishReplyOutcome {
        self.draining = self.awaited_replies > 0;
        match reply {
            PublishReply::Ok { .. } => {
                PublishReplyOutcome::Reconnect("the broker accepted a frame that follows a rejected one".to_owned())
            }
            PublishReply::Rejected(_) | PublishReply::CommitFailed(_) | PublishReply::Gap { .. } => {
                PublishReplyOutcome::Requeued
            }
        }
    }
}

/// Returns the encoded size of a batch's publish frame, including the sequence number if given.
fn frame_size(batch: &[InputLine], number: Option<u64>) -> usize {
    let commas = batch.len().saturating_sub(1);
    let brackets = if batch.len() == 1 { 0 } else { 2 };
    let number = number.map_or(0, |number| number.ilog10() as usize + 1 + "[,]".len());
    number + brackets + commas + batch.iter().map(|line| line.text.len()).sum::<usize>()
}

/// Recursively halves a batch until each piece fits `max_frame_bytes`. `number` is the first row's sequence number, and
/// is advanced past the accepted rows.
fn split_to_fit(
    mut batch: QueuedBatch,
    number: &mut Option<u64>,
    max_frame_bytes: usize,
    pieces: &mut Vec<QueuedBatch>,
    rejected: &mut Vec<RejectedLine>,
) {
    if frame_size(&batch.lines, *number) <= max_frame_bytes {
        *number = number.map(|first| first + batch.rows as u64);
        pieces.push(batch);
    } else if batch.lines.len() > 1 {
        let rest = batch.lines.split_off(batch.lines.len() / 2);
        split_to_fit(batch.lines.into(), number, max_frame_bytes, pieces, rejected);
        split_to_fit(rest.into(), number, max_frame_bytes, pieces, rejected);
    } else if let Some(line) = batch.lines.pop() {
        let what = if batch.rows == 1 { "row" } else { "batch" };
        let detail = format!(
            "a {what} of {} bytes exceeds the broker's max_message_bytes or transport_max_bytes",
            line.text.len()
        );
        rejected.push(RejectedLine { line, detail });
    }
}

/// Encodes a publish frame: one row or an array of rows, paired with the first sequence number if given
/// (docs/reference/protocol.md#publishing).
fn encode_frame(batch: &[InputLine], number: Option<u64>) -> String {
    let mut frame = String::with_capacity(frame_size(batch, number));
    if let Some(number) = number {
        // Writing to a `String` cannot fail.
        let _ = write!(frame, "[{number},");
    }
    if let [line] = batch {
        frame.push_str(&line.text);
    } else {
        for (index, line) in batch.iter().enumerate() {
            frame.push(if index == 0 { '[' } else { ',' });
            frame.push_str(&line.text);
        }
        frame.push(']');
    }
    if number.is_some() {
        frame.push(']');
    }
    frame
}

#[cfg(test)]
mod tests;
