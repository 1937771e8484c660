//! Tests of publish frames that wait for a validator. The tests supply the verdicts, so they control when these arrive.

use std::sync::mpsc::{TryRecvError, channel};

use super::support::{SinkEvent, TEST_TIMEOUT, TestJournal, ok, rows, spec};
use crate::{
    AppendOutcome, AppendRequest, Command, FrameRefusal, FrameValidationRequest, FrameValidationResult, PublishFrames,
    WriterJob,
};

fn set_validator(rig: &TestJournal, source: Option<&str>) {
    let command = Command::SetValidator { stream: 1, source: source.map(str::to_owned) };
    rig.apply(command).expect("the validator is stored");
}

fn next_request(rig: &TestJournal) -> FrameValidationRequest {
    match rig.event() {
        SinkEvent::Validate(request) => request,
        other => panic!("{other:?}"),
    }
}

fn answer(rig: &TestJournal, request: &FrameValidationRequest, verdicts: Vec<Option<FrameRefusal>>) {
    rig.send(WriterJob::Validated(FrameValidationResult { stream: 1, version: request.validator.version, verdicts }));
}

fn invalid() -> FrameRefusal {
    FrameRefusal::InvalidRow { index: 0, reason: "no".to_owned() }
}

#[test]
fn merged_frames_get_their_own_verdicts_across_requests() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    set_validator(&rig, Some("x"));
    let mut frames = PublishFrames::default();
    [1, 3].into_iter().for_each(|first_row| frames.push(first_row));
    let (generation, rows) = (rig.generation(1), rows(&["1", "2", "3", "4"]));
    let append = AppendRequest {
        stream: 1,
        generation,
        token: 7,
        claim: None,
        first_seq: None,
        rows,
        frames,
        ts_us: 0,
        insert: None,
    };
    rig.send(WriterJob::Append(append));
    let first = next_request(&rig);
    assert_eq!(first.frames, [0..1, 1..3, 3..4]);
    rig.append(1, 8, 0, &["5"]);
    let (done, all_done) = channel();
    rig.send(WriterJob::AwaitValidation { stream: None, done });
    rig.append(2, 9, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(9, ok(1, 1))], "another stream does not wait");
    answer(&rig, &first, vec![None]);
    let second = next_request(&rig);
    assert_eq!((&second.rows.body[..], &second.frames[..]), (&b"2\n3\n4\n5\n"[..], &[0..2, 2..3, 3..4][..]));
    assert_eq!(all_done.try_recv(), Err(TryRecvError::Empty));
    answer(&rig, &second, vec![Some(invalid()), None, None]);
    let refused = AppendOutcome::Refused { refusals: vec![(1, invalid())], first: 1, dropped: Vec::new() };
    assert_eq!(rig.outcomes(2), [(7, refused), (8, ok(3, 1))]);
    assert_eq!(all_done.recv_timeout(TEST_TIMEOUT), Err(std::sync::mpsc::RecvTimeoutError::Disconnected));
    rig.stop();
}

#[test]
fn verdicts_of_a_replaced_validator_are_discarded() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    set_validator(&rig, Some("old"));
    rig.append(1, 7, 0, &["{}"]);
    let old = next_request(&rig);
    set_validator(&rig, Some("new"));
    answer(&rig, &old, vec![None]);
    let new = next_request(&rig);
    assert_eq!(new.validator.source.as_deref(), Some("new"));
    set_validator(&rig, None);
    rig.append(1, 8, 0, &["{}"]);
    answer(&rig, &new, vec![Some(invalid())]);
    assert_eq!(rig.outcomes(2), [(7, ok(1, 1)), (8, ok(2, 1))]);
    rig.stop();
}
