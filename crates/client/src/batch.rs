//! Gathering input into batches: full, or as large as what came within a short wait.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::input::Input;
use super::window::{Line, Refused};

/// Sizes of a batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    /// Most rows.
    pub rows: usize,
    /// Most bytes of rows; a larger row goes alone.
    pub bytes: usize,
    /// How long the first row of a batch waits for others.
    pub linger: Duration,
}

/// Lines of an input that were set aside when it was published before, by their numbers, with the texts they had. They
/// have no number among the publisher's rows, and never get one.
pub type SetAside = HashMap<u64, Vec<String>>;

/// Why a line is refused that was set aside as another row.
const ANOTHER_ROW: &str = "it was another row when it was set aside, and rows behind it may be stored: the numbers leave no \
                           place for it; publish it apart, without this publisher id. But if lines were added or taken out, \
                           the input is another one: rows are skipped or stored twice";

/// What the input has next.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Rows, at least one.
    Batch(Vec<Line>),
    /// A line that cannot be a row.
    Refused(Refused),
    /// The number of such a line among the rows that are skipped, which the run that stored those has not set aside.
    Unlisted(u64),
    /// The end.
    End,
    /// The input broke.
    Failed(String),
}

/// The input as batches.
pub struct Batches {
    input: mpsc::Receiver<Vec<Input>>,
    limits: BatchLimits,
    /// Received and not looked at yet.
    waiting: VecDeque<Input>,
    batch: Vec<Line>,
    bytes: usize,
    deadline: Option<Instant>,
    ended: bool,
    /// Lines to leave out.
    set_aside: SetAside,
    /// Rows still to be skipped.
    skip: u64,
}

impl Batches {
    /// Batches of `input` without the lines `set_aside`. One that is another row by now is refused.
    #[must_use]
    pub fn new(input: mpsc::Receiver<Vec<Input>>, limits: BatchLimits, set_aside: SetAside) -> Self {
        let limits = BatchLimits { rows: limits.rows.max(1), ..limits };
        Self {
            input,
            limits,
            waiting: VecDeque::new(),
            batch: Vec::new(),
            bytes: 0,
            deadline: None,
            ended: false,
            set_aside,
            skip: 0,
        }
    }

    /// Leaves out the first `rows` rows that come from now on.
    pub fn skip(&mut self, rows: u64) {
        self.skip = rows;
    }

    /// Rows that were to be skipped and have not come.
    #[must_use]
    pub fn not_skipped(&self) -> u64 {
        self.skip
    }

    /// What comes next. Cancel-safe.
    pub async fn next(&mut self) -> Next {
        loop {
            if let Some(next) = self.look() {
                return next;
            }
            let chunk = match self.deadline {
                None => self.input.recv().await,
                Some(deadline) => match timeout_at(deadline, self.input.recv()).await {
                    Ok(chunk) => chunk,
                    Err(_) => return self.full(),
                },
            };
            match chunk {
                Some(chunk) => self.waiting.extend(chunk),
                None => self.ended = true,
            }
        }
    }

    /// Returns when the input has ended and nothing of it is left; never if more comes. Cancel-safe.
    pub async fn exhausted(&mut self) {
        while self.waiting.is_empty() && self.batch.is_empty() {
            let Some(chunk) = self.input.recv().await else { return };
            self.waiting.extend(chunk);
        }
        std::future::pending().await
    }

    /// Goes through what was received, up to the end of a batch.
    fn look(&mut self) -> Option<Next> {
        while let Some(input) = self.waiting.pop_front() {
            let Some(input) = self.without_set_aside(input) else { continue };
            match input {
                Input::Row(_) if self.skip > 0 => self.skip -= 1,
                Input::Row(line) => {
                    let fits = self.bytes + line.text.len() <= self.limits.bytes;
                    if !self.batch.is_empty() && !fits {
                        self.waiting.push_front(Input::Row(line));
                        return Some(self.full());
                    }
                    self.bytes += line.text.len();
                    self.batch.push(line);
                    if self.batch.len() >= self.limits.rows {
                        return Some(self.full());
                    }
                    self.deadline = self.deadline.or_else(|| Some(Instant::now() + self.limits.linger));
                }
                // Rows before a refused line are settled before it, so that reports come in order.
                other if !self.batch.is_empty() => {
                    self.waiting.push_front(other);
                    return Some(self.full());
                }
                // It is another input's. Set aside, it would leave a row of the right one out of the count, and another be skipped for it.
                Input::Refused(Refused { line, .. }) if self.skip > 0 && !self.set_aside.contains_key(&line.number) => {
                    return Some(Next::Unlisted(line.number));
                }
                Input::Refused(refused) => return Some(Next::Refused(refused)),
                Input::Failed(error) => return Some(Next::Failed(error)),
            }
        }
        match (self.ended, self.batch.is_empty()) {
            (true, true) => Some(Next::End),
            (true, false) => Some(self.full()),
            (false, _) => None,
        }
    }

    /// Nothing for a line that was set aside and is what it was.
    fn without_set_aside(&self, input: Input) -> Option<Input> {
        let (Input::Row(line) | Input::Refused(Refused { line, .. })) = &input else { return Some(input) };
        match self.set_aside.get(&line.number) {
            None => Some(input),
            Some(texts) if texts.contains(&line.text) => None,
            Some(_) => Some(match input {
                Input::Row(line) => Input::Refused(Refused { line, detail: ANOTHER_ROW.to_owned() }),
                other => other,
            }),
        }
    }

    fn full(&mut self) -> Next {
        self.bytes = 0;
        self.deadline = None;
        Next::Batch(std::mem::take(&mut self.batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(number: u64) -> Input {
        Input::Row(Line { number, text: "{}".to_owned() })
    }

    fn refused(number: u64) -> Input {
        Input::Refused(Refused { line: Line { number, text: String::new() }, detail: "bad".to_owned() })
    }

    async fn all(mut batches: Batches) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            seen.push(match batches.next().await {
                Next::Batch(lines) => lines.iter().map(|line| line.number.to_string()).collect::<Vec<_>>().join(" "),
                Next::Refused(refused) => format!("!{}", refused.line.number),
                Next::Unlisted(line) => format!("?{line}"),
                Next::Failed(error) => error,
                Next::End => return seen,
            });
        }
    }

    fn limits(rows: usize, bytes: usize) -> BatchLimits {
        BatchLimits { rows, bytes, linger: Duration::from_millis(5) }
    }

    #[tokio::test]
    async fn batches_are_bounded_in_rows_and_bytes() {
        for (rows, bytes, expected) in [
            (2, 1_000, vec!["1 2", "3 4", "5"]),
            (100, 5, vec!["1 2", "3 4", "5"]),
            (100, 1, vec!["1", "2", "3", "4", "5"]),
        ] {
            let (sender, receiver) = mpsc::channel(4);
            sender.send((1..=3).map(row).collect()).await.expect("room");
            sender.send((4..=5).map(row).collect()).await.expect("room");
            drop(sender);
            assert_eq!(all(Batches::new(receiver, limits(rows, bytes), SetAside::new())).await, expected);
        }
    }

    #[tokio::test]
    async fn skipped_lines_and_refusals_keep_their_places() {
        let (sender, receiver) = mpsc::channel(4);
        let chunk =
            vec![row(1), row(2), refused(3), row(4), refused(5), row(6), row(7), Input::Failed("gone".to_owned())];
        sender.send(chunk).await.expect("room");
        drop(sender);
        let set_aside = SetAside::from([(2, vec!["{}".to_owned()]), (3, vec![String::new()])]);
        let mut batches = Batches::new(receiver, limits(10, 1_000), set_aside);
        batches.skip(2);
        assert_eq!(all(batches).await, ["!5", "6 7", "gone"]);
    }

    /// It has no number, so that it may neither take one nor be counted among those that are skipped.
    #[tokio::test]
    async fn a_line_that_was_set_aside_and_has_changed_is_refused() {
        let (sender, receiver) = mpsc::channel(4);
        sender.send((1..=4).map(row).collect()).await.expect("room");
        drop(sender);
        let set_aside = SetAside::from([(2, vec!["{\"a\":1}".to_owned()])]);
        let mut batches = Batches::new(receiver, limits(10, 1_000), set_aside);
        batches.skip(2);
        assert_eq!(all(batches).await, ["!2", "4"]);
    }

    #[tokio::test]
    async fn only_a_line_that_was_set_aside_is_refused_among_the_skipped_rows() {
        let (sender, receiver) = mpsc::channel(4);
        sender.send(vec![refused(1), refused(2), row(3), refused(4)]).await.expect("room");
        drop(sender);
        let mut batches = Batches::new(receiver, limits(10, 1_000), SetAside::from([(1, vec!["junk".to_owned()])]));
        batches.skip(1);
        assert_eq!(all(batches).await, ["!1", "?2", "!4"]);
    }

    #[tokio::test]
    async fn a_part_of_a_batch_goes_after_the_wait() {
        let (sender, receiver) = mpsc::channel(4);
        let mut batches = Batches::new(receiver, limits(10, 1_000), SetAside::new());
        sender.send(vec![row(1)]).await.expect("room");
        assert!(matches!(batches.next().await, Next::Batch(lines) if lines.len() == 1));
        drop(sender);
        assert_eq!(batches.next().await, Next::End);
    }
}
