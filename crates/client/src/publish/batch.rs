//! Groups input lines into batches, limited by row count, size and linger time.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::digest::InputDigest;
use super::input::JsonLinesItem;
use super::window::{InputLine, RejectedLine};

/// Limits on the size of a publish batch and on the time spent filling it.
#[derive(Debug, Clone, Copy)]
pub struct PublishBatchLimits {
    /// Maximum number of rows per batch.
    pub rows: usize,
    /// Maximum total row size per batch, in bytes. A larger row is sent as a batch of its own.
    pub bytes: usize,
    /// Maximum time that a batch's first row waits for more rows.
    pub linger: Duration,
}

/// Input lines that earlier runs wrote to the dead-letter file: their texts by line number. Such lines never get a
/// sequence number.
pub type DeadLetterLines = HashMap<u64, Vec<String>>;

/// Error text for an input line that an earlier publish attempt wrote to the dead-letter file, and whose text has
/// changed since.
const DEAD_LETTER_CHANGED: &str = "this line has changed since an earlier run rejected it, and later rows may already hold its \
    sequence number; publish it separately, without this publisher id";

/// The next item produced by an [`PublishInputBatcher`].
#[derive(Debug, PartialEq, Eq)]
pub enum PublishInputEvent {
    /// The next batch of input rows to publish; never empty.
    Batch(Vec<InputLine>),
    /// An input line that is not a valid row.
    Rejected(RejectedLine),
    /// Error: while skipping already published rows, an invalid line was found that the dead-letter file does not list.
    /// The input has probably changed since it was first published. Holds the line number.
    Unlisted(u64),
    /// The rows that the broker already has were skipped.
    Skipped {
        /// Number of skipped rows.
        rows: u64,
        /// Digest of the skipped rows.
        digest: InputDigest,
    },
    /// Error: the input does not begin with the rows that the broker has. Holds their number.
    OtherInput(u64),
    /// The input has ended, and no more batches follow.
    End,
    /// Error: the input to publish could not be read. Holds the error message.
    Failed(String),
}

/// Groups input lines into publish batches, skipping rows that earlier runs have published or dead-lettered.
pub struct PublishInputBatcher {
    input: mpsc::Receiver<Vec<JsonLinesItem>>,
    limits: PublishBatchLimits,
    /// Lines received from the reader thread that have not been batched yet.
    pending: VecDeque<JsonLinesItem>,
    batch: Vec<InputLine>,
    bytes: usize,
    deadline: Option<Instant>,
    ended: bool,
    /// Lines to omit because an earlier run dead-lettered them.
    dead_letters: DeadLetterLines,
    /// Number of input rows still to be skipped because the broker has already stored them.
    skip: u64,
    /// Number of rows that have been skipped.
    skipped: u64,
    skipped_digest: InputDigest,
    /// The digest that the skipped rows must have, if they are checked.
    expected_digest: Option<InputDigest>,
}

impl PublishInputBatcher {
    /// Creates a batcher that groups the lines of `input` for publishing. It skips the lines in `dead_letters`, which
    /// an earlier attempt rejected, and rejects such a line again if its text has changed.
    #[must_use]
    pub fn new(
        input: mpsc::Receiver<Vec<JsonLinesItem>>,
        limits: PublishBatchLimits,
        dead_letters: DeadLetterLines,
    ) -> Self {
        let limits = PublishBatchLimits { rows: limits.rows.max(1), ..limits };
        Self {
            input,
            limits,
            pending: VecDeque::new(),
            batch: Vec::new(),
            bytes: 0,
            deadline: None,
            ended: false,
            dead_letters,
            skip: 0,
            skipped: 0,
            skipped_digest: InputDigest::default(),
            expected_digest: None,
        }
    }

    /// Skips the next `rows` valid rows of the input. With `expected`, they must have that digest.
    pub fn skip(&mut self, rows: u64, expected: Option<InputDigest>) {
        self.skip = rows;
        self.expected_digest = expected;
    }

    /// Returns the number of rows still to be skipped. A non-zero count at the end means the input is shorter than what
    /// was already published.
    #[must_use]
    pub fn remaining_skip(&self) -> u64 {
        self.skip
    }

    /// Returns the next batch, rejected line or end of input. Cancel-safe.
    pub async fn next(&mut self) -> PublishInputEvent {
        loop {
            if let Some(next) = self.drain_pending() {
                return next;
            }
            let chunk = match self.deadline {
                None => self.input.recv().await,
                Some(deadline) => match timeout_at(deadline, self.input.recv()).await {
                    Ok(chunk) => chunk,
                    Err(_) => return self.flush(),
                },
            };
            match chunk {
                Some(chunk) => self.pending.extend(chunk),
                None => self.ended = true,
            }
        }
    }

    /// Completes when the input has ended with nothing left to process. Stays pending if more input arrives.
    /// Cancel-safe.
    pub async fn exhausted(&mut self) {
        while self.pending.is_empty() && self.batch.is_empty() {
            let Some(chunk) = self.input.recv().await else { return };
            self.pending.extend(chunk);
        }
        std::future::pending().await
    }

    /// Processes received lines until an event is ready. Returns `None` if more input is needed.
    fn drain_pending(&mut self) -> Option<PublishInputEvent> {
        while let Some(input) = self.pending.pop_front() {
            let Some(input) = self.filter_dead_letter(input) else { continue };
            match input {
                JsonLinesItem::Row(line) if self.skip > 0 => {
                    if let Some(event) = self.skip_row(line) {
                        return Some(event);
                    }
                }
                JsonLinesItem::Row(line) => {
                    let fits = self.bytes + line.text.len() <= self.limits.bytes;
                    if !self.batch.is_empty() && !fits {
                        self.pending.push_front(JsonLinesItem::Row(line));
                        return Some(self.flush());
                    }
                    self.bytes += line.text.len();
                    self.batch.push(line);
                    if self.batch.len() >= self.limits.rows {
                        return Some(self.flush());
                    }
                    self.deadline = self.deadline.or_else(|| Some(Instant::now() + self.limits.linger));
                }
                // Emit the partial batch before the rejected line or read error that follows it, so that events stay in
                // input order.
                other if !self.batch.is_empty() => {
                    self.pending.push_front(other);
                    return Some(self.flush());
                }
                // An invalid line among the already published rows should be in the dead-letter file. If it is not, the
                // input has changed, so stop: continuing would shift the sequence numbers and skip the wrong rows.
                JsonLinesItem::Rejected(RejectedLine { line, .. })
                    if self.skip > 0 && !self.dead_letters.contains_key(&line.number) =>
                {
                    return Some(PublishInputEvent::Unlisted(line.number));
                }
                JsonLinesItem::Rejected(rejected) => return Some(PublishInputEvent::Rejected(rejected)),
                JsonLinesItem::Failed(error) => return Some(PublishInputEvent::Failed(error)),
            }
        }
        match (self.ended, self.batch.is_empty()) {
            (true, true) => Some(PublishInputEvent::End),
            (true, false) => Some(self.flush()),
            (false, _) => None,
        }
    }

    /// Skips one row. Returns an event after the last one, or as soon as the input is known to be another.
    fn skip_row(&mut self, line: InputLine) -> Option<PublishInputEvent> {
        self.skip -= 1;
        self.skipped += 1;
        let digest = self.skipped_digest.followed_by(&[line]);
        self.skipped_digest = digest;
        let is_last = self.skip == 0;
        if let Some(expected) = self.expected_digest
            && (!digest.may_share_first_row(expected) || is_last && digest != expected)
        {
            return Some(PublishInputEvent::OtherInput(self.skipped + self.skip));
        }
        is_last.then_some(PublishInputEvent::Skipped { rows: self.skipped, digest })
    }

    /// Checks an input line against the dead-letter file. A line listed there is skipped if its text is unchanged, and
    /// rejected otherwise.
    fn filter_dead_letter(&self, input: JsonLinesItem) -> Option<JsonLinesItem> {
        let (JsonLinesItem::Row(line) | JsonLinesItem::Rejected(RejectedLine { line, .. })) = &input else {
            return Some(input);
        };
        match self.dead_letters.get(&line.number) {
            None => Some(input),
            Some(texts) if texts.contains(&line.text) => None,
            Some(_) => Some(match input {
                JsonLinesItem::Row(line) => {
                    JsonLinesItem::Rejected(RejectedLine { line, detail: DEAD_LETTER_CHANGED.to_owned() })
                }
                other => other,
            }),
        }
    }

    fn flush(&mut self) -> PublishInputEvent {
        self.bytes = 0;
        self.deadline = None;
        PublishInputEvent::Batch(std::mem::take(&mut self.batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(number: u64) -> JsonLinesItem {
        JsonLinesItem::Row(InputLine { number, text: "{}".to_owned() })
    }

    fn rejected(number: u64) -> JsonLinesItem {
        JsonLinesItem::Rejected(RejectedLine {
            line: InputLine { number, text: String::new() },
            detail: "bad".to_owned(),
        })
    }

    async fn all(mut batches: PublishInputBatcher) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            seen.push(match batches.next().await {
                PublishInputEvent::Batch(lines) => {
                    lines.iter().map(|line| line.number.to_string()).collect::<Vec<_>>().join(" ")
                }
                PublishInputEvent::Rejected(rejected) => format!("!{}", rejected.line.number),
                PublishInputEvent::Unlisted(line) => format!("?{line}"),
                PublishInputEvent::Skipped { .. } => continue,
                PublishInputEvent::OtherInput(rows) => format!("other than {rows}"),
                PublishInputEvent::Failed(error) => error,
                PublishInputEvent::End => return seen,
            });
        }
    }

    fn limits(rows: usize, bytes: usize) -> PublishBatchLimits {
        PublishBatchLimits { rows, bytes, linger: Duration::from_millis(5) }
    }

    #[tokio::test]
    async fn batches_are_bounded_in_rows_and_bytes() {
        for (rows, bytes, expected) in [
            (2, 1_000, vec!["1 2", "3 4", "5"]),
            (100, 5, vec!["1 2", "3 4", "5"]),
            (100, 1, vec!["1", "2", "3", "4", "5"]),
        ] {
            let (sender, receiver) = mpsc::channel(4);
            sender.send((1..=3).map(row).collect()).await.expect("capacity");
            sender.send((4..=5).map(row).collect()).await.expect("capacity");
            drop(sender);
            assert_eq!(
                all(PublishInputBatcher::new(receiver, limits(rows, bytes), DeadLetterLines::new())).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn skips_and_rejections_preserve_order() {
        let (sender, receiver) = mpsc::channel(4);
        let chunk = vec![
            row(1),
            row(2),
            rejected(3),
            row(4),
            rejected(5),
            row(6),
            row(7),
            JsonLinesItem::Failed("gone".to_owned()),
        ];
        sender.send(chunk).await.expect("capacity");
        drop(sender);
        let dead_letters = DeadLetterLines::from([(2, vec!["{}".to_owned()]), (3, vec![String::new()])]);
        let mut batches = PublishInputBatcher::new(receiver, limits(10, 1_000), dead_letters);
        batches.skip(2, None);
        assert_eq!(all(batches).await, ["!5", "6 7", "gone"]);
    }

    /// A dead-lettered line has no sequence number, so it must be neither published nor counted as skipped.
    #[tokio::test]
    async fn changed_dead_letter_line_is_rejected() {
        let (sender, receiver) = mpsc::channel(4);
        sender.send((1..=4).map(row).collect()).await.expect("capacity");
        drop(sender);
        let dead_letters = DeadLetterLines::from([(2, vec!["{\"a\":1}".to_owned()])]);
        let mut batches = PublishInputBatcher::new(receiver, limits(10, 1_000), dead_letters);
        batches.skip(2, None);
        assert_eq!(all(batches).await, ["!2", "4"]);
    }

    #[tokio::test]
    async fn invalid_line_in_skipped_range_must_be_a_known_dead_letter() {
        let (sender, receiver) = mpsc::channel(4);
        sender.send(vec![rejected(1), rejected(2), row(3), rejected(4)]).await.expect("capacity");
        drop(sender);
        let mut batches = PublishInputBatcher::new(
            receiver,
            limits(10, 1_000),
            DeadLetterLines::from([(1, vec!["junk".to_owned()])]),
        );
        batches.skip(1, None);
        assert_eq!(all(batches).await, ["!1", "?2", "!4"]);
    }

    #[tokio::test]
    async fn partial_batch_is_flushed_after_linger() {
        let (sender, receiver) = mpsc::channel(4);
        let mut batches = PublishInputBatcher::new(receiver, limits(10, 1_000), DeadLetterLines::new());
        sender.send(vec![row(1)]).await.expect("capacity");
        assert!(matches!(batches.next().await, PublishInputEvent::Batch(lines) if lines.len() == 1));
        drop(sender);
        assert_eq!(batches.next().await, PublishInputEvent::End);
    }
}
