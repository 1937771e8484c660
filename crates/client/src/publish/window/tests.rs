//! Tests of the publish window, including a simulation against a model broker.

use proptest::prelude::*;
use serde_json::Value;

use super::*;

fn lines(numbers: impl IntoIterator<Item = u64>) -> Vec<InputLine> {
    numbers.into_iter().map(|number| InputLine { number, text: format!("{{\"n\":{number}}}") }).collect()
}

fn ok(rows: u64) -> PublishReply {
    PublishReply::Ok { offsets: vec![None; rows as usize], dup: 0 }
}

fn gap() -> PublishReply {
    PublishReply::Gap { expected: 1, got: 2 }
}

#[test]
fn frame_limit_accounts_for_each_sequence_number() {
    let mut window = PublishSlidingWindow::new(true, 4);
    window.begin(8);
    assert!(window.push(lines(1..=2)).is_empty());
    let rejected = window.shrink(Some(r#"[9,{"n":1}]"#.len() as u64));
    assert_eq!(
        rejected.iter().map(|rejected| rejected.line.number).collect::<Vec<_>>(),
        [2],
        "its sequence number has one more digit"
    );
    assert_eq!(window.next_frame().as_deref(), Some(r#"[9,{"n":1}]"#));
}

#[test]
fn rejected_batch_is_split_to_isolate_the_row() {
    let mut window = PublishSlidingWindow::new(true, 4);
    window.begin(5);
    for batch in [lines(1..=2), lines(3..=3)] {
        assert!(window.push(batch).is_empty());
    }
    assert_eq!(window.next_frame().as_deref(), Some("[6,[{\"n\":1},{\"n\":2}]]"));
    assert_eq!(window.next_frame().as_deref(), Some("[8,{\"n\":3}]"));
    assert_eq!(window.handle_reply(PublishReply::Rejected("bad".into())).ok(), Some(PublishReplyOutcome::Requeued));
    assert_eq!(window.next_frame(), None, "a gap reply is outstanding");
    assert_eq!(window.handle_reply(gap()).ok(), Some(PublishReplyOutcome::Requeued));
    assert_eq!(window.next_frame().as_deref(), Some("[6,{\"n\":1}]"));
    assert_eq!(window.next_frame(), None, "the window reopens with each stored batch");
    assert!(matches!(window.handle_reply(ok(1)), Ok(PublishReplyOutcome::Stored { dup: 0, .. })));
    assert_eq!(window.next_frame().as_deref(), Some("[7,{\"n\":2}]"));
    assert_eq!(window.next_frame().as_deref(), Some("[8,{\"n\":3}]"));
    let rejected = RejectedLine { line: lines(2..=2).remove(0), detail: "worse".into() };
    assert_eq!(
        window.handle_reply(PublishReply::Rejected("worse".into())).ok(),
        Some(PublishReplyOutcome::Rejected(rejected))
    );
    assert_eq!(window.handle_reply(gap()).ok(), Some(PublishReplyOutcome::Requeued));
    assert_eq!(window.next_frame().as_deref(), Some("[7,{\"n\":3}]"));
    assert!(matches!(window.handle_reply(ok(1)), Ok(PublishReplyOutcome::Stored { dup: 0, .. })));
    assert!(window.is_drained());
}

#[test]
fn atomic_batch_is_resent_and_rejected_whole() {
    let mut window = PublishSlidingWindow::new(true, 4);
    let line = |number| InputLine { number, text: "[{},{}]".to_owned() };
    (1..=3).for_each(|number| assert!(window.push_atomic(line(number), 2).is_empty()));
    window.next_frame();
    window.disconnected();
    assert_eq!(window.check_mark(2), Ok(2));
    assert_eq!(window.next_frame().as_deref(), Some("[1,[{},{}]]"));
    assert!(matches!(window.handle_reply(ok(2)), Ok(PublishReplyOutcome::Stored { line: 1, .. })));
    assert!(window.check_mark(4).is_err(), "only two rows were sent");
    window.next_frame();
    let rejected = PublishReplyOutcome::Rejected(RejectedLine { line: line(2), detail: "bad".into() });
    assert_eq!(window.handle_reply(PublishReply::Rejected("bad".into())).ok(), Some(rejected));
    assert_eq!(window.next_frame().as_deref(), Some("[3,[{},{}]]"));
}

#[test]
fn window_limits_unacknowledged_frames() {
    let mut window = PublishSlidingWindow::new(false, 2);
    for number in 1..=3 {
        assert_eq!(window.has_capacity(), number < 3);
        window.push(lines([number]));
    }
    assert_eq!(std::iter::from_fn(|| window.next_frame()).count(), 2);
    assert!(matches!(window.handle_reply(ok(1)), Ok(PublishReplyOutcome::Stored { dup: 0, .. })));
    assert_eq!(window.next_frame().as_deref(), Some("{\"n\":3}"));
}

#[test]
fn rejected_batch_is_split_at_the_row_that_the_broker_names() {
    let pieces = |detail| {
        let pieces = QueuedBatch::split_rejected(lines(1..=8), detail);
        pieces.iter().map(|piece| piece.rows).collect::<Vec<_>>()
    };
    assert_eq!(pieces("row 3: bad"), [3, 1, 2, 2]);
    assert_eq!(pieces("row 7: bad"), [7, 1]);
    assert_eq!(pieces("row 8: bad"), [4, 4]);
    assert_eq!(pieces("bad"), [4, 4]);
}

#[test]
fn failed_plain_batches_are_resent_in_order_unless_a_later_one_was_stored() {
    let failed = || PublishReply::CommitFailed("full".into());
    let wait = || Some(PublishReplyOutcome::RetryLater("full".into()));
    let mut window = PublishSlidingWindow::new(false, 3);
    for batch in 1..=3 {
        window.push(lines(batch..=batch));
    }
    let frames: Vec<_> = std::iter::from_fn(|| window.next_frame()).collect();
    assert_eq!(window.handle_reply(failed()).ok(), wait());
    assert_eq!(window.handle_reply(failed()).ok(), Some(PublishReplyOutcome::Requeued));
    assert_eq!(window.next_frame(), None, "the third batch may still be stored");
    assert_eq!(window.handle_reply(failed()).ok(), Some(PublishReplyOutcome::Requeued));
    assert_eq!(std::iter::from_fn(|| window.next_frame()).collect::<Vec<_>>(), frames);
    assert_eq!(window.handle_reply(failed()).ok(), wait());
    assert!(matches!(window.handle_reply(ok(1)), Ok(PublishReplyOutcome::Stored { line: 2, .. })));
    assert_eq!(window.take_overtaken(), [(1, "full".to_owned())]);
    assert_eq!(window.handle_reply(failed()).ok(), wait());
    window.disconnected();
    assert_eq!(std::iter::from_fn(|| window.next_frame()).collect::<Vec<_>>(), frames[2..]);
}

#[test]
fn unexpected_replies_are_errors() {
    let mut window = PublishSlidingWindow::new(false, 2);
    assert!(window.handle_reply(ok(1)).is_err());
    window.push(lines(1..=2));
    window.next_frame();
    assert!(window.handle_reply(ok(3)).is_err());
}

#[test]
fn resume_rejects_inconsistent_marks() {
    let mut window = PublishSlidingWindow::new(true, 4);
    window.begin(10);
    window.push(lines(1..=3));
    window.push(lines(4..=5));
    window.next_frame();
    assert_eq!(window.disconnected(), 3);
    assert_eq!(window.disconnected(), 0, "an attempt to connect failed");
    assert!(matches!(window.resume(9), Err(PublisherMarkMismatch::RowsLost { .. })));
    assert!(matches!(window.resume(14), Err(PublisherMarkMismatch::AheadOfSent { .. })));
    assert_eq!(window.resume(12).ok(), Some(2));
    assert_eq!(window.next_frame().as_deref(), Some("[13,{\"n\":3}]"));
    assert_eq!(window.next_frame().as_deref(), Some("[14,[{\"n\":4},{\"n\":5}]]"));
}

#[test]
fn frames_shrink_to_the_broker_limit() {
    let mut window = PublishSlidingWindow::new(false, 8);
    let mut batch = lines(1..=20);
    batch[7].text = format!("{{\"n\":\"{}\"}}", "x".repeat(300));
    window.push(batch);
    window.next_frame();
    window.disconnected();
    let rejected = window.shrink(Some(120));
    assert_eq!(rejected.iter().map(|rejected| rejected.line.number).collect::<Vec<_>>(), [8]);
    assert!(window.push(lines(21..=60)).is_empty());
    let mut seen = 0;
    while let Some(frame) = window.next_frame() {
        assert!(frame.len() <= 120);
        let rows = frame.matches("\"n\"").count() as u64;
        seen += rows;
        window.handle_reply(ok(rows)).expect("fits");
    }
    assert_eq!(seen, 59);
    // Shrinking must make progress even if the limit is missing or implausible.
    window.push(lines(1..=2));
    assert!(window.shrink(None).is_empty());
    assert_eq!(window.shrink(Some(1 << 40)).len(), 2);
}

/// Model of a broker with one publisher. Rejects rows whose `n` is in `bad`.
struct BrokerModel {
    bad: Vec<u64>,
    exactly_once: bool,
    last_seq: u64,
    stored: Vec<u64>,
}

impl BrokerModel {
    fn handle_frame(&mut self, frame: &str, fail: bool) -> PublishReply {
        let value: Value = serde_json::from_str(frame).expect("a frame");
        let (seq, rows) = match value {
            Value::Array(mut pair) if self.exactly_once => {
                let rows = pair.pop().expect("rows");
                (pair[0].as_u64().expect("a number"), rows)
            }
            rows => (0, rows),
        };
        let rows = match rows {
            Value::Array(rows) => rows,
            row => vec![row],
        };
        let rows: Vec<u64> = rows.iter().map(|row| row["n"].as_u64().expect("n")).collect();
        if rows.iter().any(|n| self.bad.contains(n)) {
            return PublishReply::Rejected("bad".into());
        }
        if fail {
            return PublishReply::CommitFailed("full".into());
        }
        let mut dup = 0;
        if self.exactly_once {
            if seq > self.last_seq + 1 {
                return PublishReply::Gap { expected: self.last_seq + 1, got: seq };
            }
            dup = (self.last_seq + 1 - seq).min(rows.len() as u64);
            self.last_seq = self.last_seq.max(seq + rows.len() as u64 - 1);
        }
        self.stored.extend(&rows[dup as usize..]);
        PublishReply::Ok { offsets: vec![None; rows.len()], dup }
    }
}

#[derive(Debug, Clone, Copy)]
enum SimulationStep {
    Push(u64),
    Take,
    Process { fail: bool },
    Reply,
    Disconnect,
}

fn steps() -> impl Strategy<Value = Vec<SimulationStep>> {
    let step = prop_oneof![
        3 => (1..6u64).prop_map(SimulationStep::Push),
        6 => Just(SimulationStep::Take),
        6 => proptest::bool::weighted(0.1).prop_map(|fail| SimulationStep::Process { fail }),
        6 => Just(SimulationStep::Reply),
        1 => Just(SimulationStep::Disconnect),
    ];
    proptest::collection::vec(step, 0..200)
}

struct Simulation {
    window: PublishSlidingWindow,
    model: BrokerModel,
    /// Frames sent but not yet processed by the broker.
    frames_in_flight: VecDeque<String>,
    replies_in_flight: VecDeque<PublishReply>,
    pushed: u64,
    rejected: Vec<u64>,
    /// Whether a row may have been stored twice.
    may_duplicate: bool,
}

impl Simulation {
    fn step(&mut self, step: SimulationStep) {
        match step {
            SimulationStep::Push(rows) => {
                if self.window.has_capacity() {
                    self.window.push(lines(self.pushed + 1..=self.pushed + rows));
                    self.pushed += rows;
                }
            }
            SimulationStep::Take => self.frames_in_flight.extend(self.window.next_frame()),
            SimulationStep::Process { fail } => {
                if let Some(frame) = self.frames_in_flight.pop_front() {
                    let reply = self.model.handle_frame(&frame, fail);
                    self.replies_in_flight.push_back(reply);
                }
            }
            SimulationStep::Reply => {
                let Some(reply) = self.replies_in_flight.pop_front() else { return };
                match self.window.handle_reply(reply).expect("a consistent reply") {
                    PublishReplyOutcome::Rejected(rejected) => self.rejected.push(rejected.line.number),
                    PublishReplyOutcome::Reconnect(reason) => panic!("{reason}"),
                    PublishReplyOutcome::Stored { .. }
                    | PublishReplyOutcome::Requeued
                    | PublishReplyOutcome::RetryLater(_) => {}
                }
            }
            SimulationStep::Disconnect => {
                self.may_duplicate |= self.window.disconnected() > 0;
                self.frames_in_flight.clear();
                self.replies_in_flight.clear();
                if self.model.exactly_once {
                    self.window.resume(self.model.last_seq).expect("a consistent mark");
                }
            }
        }
    }
}

fn run(exactly_once: bool, bad: Vec<u64>, steps: &[SimulationStep]) -> Simulation {
    let model = BrokerModel { bad, exactly_once, last_seq: 0, stored: Vec::new() };
    let mut window = PublishSlidingWindow::new(exactly_once, if exactly_once { 4 } else { 1 });
    if exactly_once {
        window.begin_digest(InputDigest::default());
    }
    let mut run = Simulation {
        window,
        model,
        frames_in_flight: VecDeque::new(),
        replies_in_flight: VecDeque::new(),
        pushed: 0,
        rejected: Vec::new(),
        may_duplicate: false,
    };
    for step in steps {
        run.step(*step);
    }
    for _ in 0..10_000 {
        if run.window.is_drained() {
            break;
        }
        for step in [SimulationStep::Take, SimulationStep::Process { fail: false }, SimulationStep::Reply] {
            run.step(step);
        }
    }
    assert!(run.window.is_drained(), "the window never drains");
    run
}

proptest! {
    #[test]
    fn numbered_rows_are_stored_once_and_in_order(bad in proptest::collection::vec(1..60u64, 0..6), steps in steps()) {
        let run = run(true, bad.clone(), &steps);
        let expected: Vec<u64> = (1..=run.pushed).filter(|n| !bad.contains(n)).collect();
        prop_assert_eq!(&run.model.stored, &expected);
        prop_assert_eq!(run.window.acked_digest(), Some(InputDigest::default().followed_by(&lines(expected))));
        let rejected: Vec<u64> = (1..=run.pushed).filter(|n| bad.contains(n)).collect();
        prop_assert_eq!(&run.rejected, &rejected);
    }

    #[test]
    fn plain_rows_are_all_stored_in_order(bad in proptest::collection::vec(1..60u64, 0..6), steps in steps()) {
        let run = run(false, bad.clone(), &steps);
        let expected: Vec<u64> = (1..=run.pushed).filter(|n| !bad.contains(n)).collect();
        let mut stored = run.model.stored.clone();
        if !run.may_duplicate {
            prop_assert_eq!(&stored, &expected);
        }
        let mut seen = std::collections::HashSet::new();
        stored.retain(|n| seen.insert(*n));
        prop_assert_eq!(&stored, &expected);
    }
}
