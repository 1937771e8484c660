//! Tests of fairness between a backfilling stream and other streams.

use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;
use streamcast_proto::DurableStreamSpec;

use super::support::{SinkEvent, TestJournal, rows, settings, spec};
use crate::writer::group::{DeferredBulkPublishQueue, GroupCommitJobBatch};
use crate::{AdminJob, AppendOutcome, AppendRequest, JournalSettings, WriterJob};

/// Collects the connection tokens of each transaction until `count` frames were answered.
fn transactions(rig: &TestJournal, count: usize) -> Vec<Vec<u64>> {
    let mut all: Vec<Vec<u64>> = Vec::new();
    while all.iter().map(Vec::len).sum::<usize>() < count {
        if let SinkEvent::Commit(commit) = rig.event() {
            all.push(commit.outcomes.iter().map(|(token, ..)| *token).collect());
        }
    }
    all
}

/// Starts a journal whose transactions hold at most four rows.
fn four_at_a_time(root: &std::path::Path) -> TestJournal {
    let small_groups = JournalSettings { max_group_rows: 4, ..settings() };
    TestJournal::start_with(root, &[spec("a"), spec("b"), spec("c")], small_groups)
}

fn large(kib: usize) -> [String; 1] {
    [format!(r#"{{"s":"{}"}}"#, "x".repeat(kib << 10))]
}

#[test]
fn backfill_is_overtaken_only_by_other_streams() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = four_at_a_time(dir.path());
    let held = rig.hold();
    (0..10).for_each(|token| rig.append(1, token, 0, &large(256)));
    rig.append(1, 10, 0, &["{}"]);
    (20..23).for_each(|token| rig.append(2, token, 0, &large(128)));
    rig.append(3, 30, 0, &["{}"]);
    drop(held);
    assert_eq!(transactions(&rig, 15), [&[0, 1, 2, 3][..], &[30, 4, 20, 21], &[5, 22, 6, 7], &[8, 9, 10]]);
    rig.stop();
}

#[test]
fn backfill_of_small_frames_is_overtaken() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let small_groups = JournalSettings { max_group_rows: 100, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a"), spec("b")], small_groups);
    let held = rig.hold();
    (0..1_000).for_each(|token| rig.append(1, token, 0, &large(1)));
    rig.append(2, 1_000, 0, &["{}"]);
    drop(held);
    assert_eq!(transactions(&rig, 1_001).concat(), Vec::from_iter((0..130).chain([1_000]).chain(130..1_000)));
    rig.stop();
}

#[test]
fn backfill_keeps_half_of_each_transaction() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = four_at_a_time(dir.path());
    let held = rig.hold();
    (0..8).for_each(|token| rig.append(1, token, 0, &large(32)));
    (20..28).for_each(|token| rig.append(2, token, 0, &["{}"]));
    drop(held);
    assert_eq!(transactions(&rig, 16), [[0, 1, 2, 3], [20, 21, 4, 5], [22, 23, 6, 7], [24, 25, 26, 27]]);
    rig.stop();
}

#[test]
fn ungrouped_frames_are_limited_during_a_backfill() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let small_groups = JournalSettings { max_group_rows: 4, ..settings() };
    let rig = TestJournal::start_with(
        dir.path(),
        &[spec("a"), DurableStreamSpec { group_commit: false, ..spec("b") }],
        small_groups,
    );
    let held = rig.hold();
    (0..12).for_each(|token| rig.append(1, token, 0, &large(32)));
    (20..30).for_each(|token| rig.append(2, token, 0, &["{}"]));
    drop(held);
    assert_eq!(transactions(&rig, 22).concat(), Vec::from_iter((0..8).chain(20..24).chain(8..12).chain(24..30)));
    rig.stop();
}

#[test]
fn claim_waits_for_a_backfill_and_admin_job_only_when_draining() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = four_at_a_time(dir.path());
    let backfill = |seqs: std::ops::Range<u64>, token| seqs.for_each(|seq| rig.append_as("p", token, seq, &large(32)));
    let (sender, receiver) = std::sync::mpsc::channel();
    let count = || {
        let (sender, shared) = (sender.clone(), rig.shared[0].clone());
        rig.send(WriterJob::Admin(AdminJob::task(move |_| {
            sender.send(shared.metrics.rows_total.load(Relaxed)).expect("send result")
        })));
    };
    rig.claim("p", 1);
    rig.claimed();
    let held = rig.hold();
    backfill(1..21, 1);
    count();
    rig.claim("p", 2);
    backfill(21..41, 2);
    (0..40).for_each(|token| rig.append(2, 100 + token, 0, &large(32)));
    rig.send(WriterJob::Drain { stream: Some(1) });
    backfill(41..61, 2);
    count();
    drop(held);
    assert!(rig.claimed().0 >= 20, "the mark covers what the older holder had queued");
    let other = rig.shared[1].clone();
    rig.stop();
    assert_eq!((Vec::from_iter(receiver.try_iter()), other.metrics.rows_total.load(Relaxed)), (vec![8, 60], 40));
}

#[test]
fn backfill_transactions_are_capped_only_under_contention() {
    let mut backfill = DeferredBulkPublishQueue::new();
    let frames_of_next = |backfill: &mut DeferredBulkPublishQueue| {
        let mut group = GroupCommitJobBatch::new(&settings());
        backfill.fill(&mut group, |group, job| {
            group.bytes += 1 << 20;
            group.jobs.push(job);
        });
        group.jobs.len()
    };
    let mut full = GroupCommitJobBatch::new(&settings());
    full.bytes = 8 << 20;
    backfill.fill(&mut full, |_, _| {});
    let rows = rows(&large(32));
    for _ in 0..1_000 {
        let (claim, first_seq, insert, rows) = (None, None, None, rows.clone());
        let append = AppendRequest {
            stream: 1,
            generation: 1,
            token: 1,
            claim,
            first_seq,
            rows,
            frames: Default::default(),
            ts_us: 0,
            insert,
        };
        assert!(backfill.defer(1, WriterJob::Append(append)).is_none());
    }
    backfill.observe(2);
    let sizes: Vec<usize> = (0..257).map(|_| frames_of_next(&mut backfill)).collect();
    assert_eq!((sizes[0], sizes[255], sizes[256]), (2, 2, 8));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Each generated job is a stream id, a frame size in KiB, and a selector that mostly picks an append.
    #[test]
    fn offsets_follow_submission_order_within_a_stream(
        jobs in prop::collection::vec((1_u32..4, prop::sample::select(&[0, 0, 20, 100][..]), 0..20), 1..120),
    ) {
        let dir = tempfile::tempdir().expect("create temp dir");
        let small_groups = JournalSettings { max_group_rows: 6, ..settings() };
        let rig = TestJournal::start_with(dir.path(), &[spec("a"), spec("b"), DurableStreamSpec { group_commit: false, ..spec("c") }], small_groups);
        let (held, mut ends, mut expected) = (rig.hold(), [1; 4], Vec::new());
        for (stream, kib, kind) in jobs {
            match kind {
                0 => rig.send(WriterJob::Drain { stream: Some(stream) }),
                1 | 2 => rig.send(WriterJob::Admin(AdminJob::task(|_| ()))),
                _ => {
                    rig.append(stream, expected.len() as u64, 0, &large(kib));
                    expected.push((expected.len() as u64, AppendOutcome::Ok { prior: Vec::new(), first: ends[stream as usize], count: 1, dropped: Vec::new() }));
                    ends[stream as usize] += 1;
                }
            }
        }
        drop(held);
        let mut answered = rig.outcomes(expected.len());
        answered.sort_by_key(|(token, _)| *token);
        prop_assert_eq!((answered, rig.process.load.queued_bytes.load(Relaxed)), (expected, 0));
        rig.stop();
    }
}
