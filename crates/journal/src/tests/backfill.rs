//! Streams that bring more than the writer keeps up with, beside others.

use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;

use super::support::{Event, Rig, rows, settings, spec};
use crate::group::{Bulk, Group};
use crate::{Append, Errand, Job, JournalSettings, Outcome, StreamSpec};

/// The tokens of the frames of each transaction, until there are `count` frames.
fn transactions(rig: &Rig, count: usize) -> Vec<Vec<u64>> {
    let mut all: Vec<Vec<u64>> = Vec::new();
    while all.iter().map(Vec::len).sum::<usize>() < count {
        if let Event::Commit(commit) = rig.event() {
            all.push(commit.outcomes.iter().map(|(token, ..)| *token).collect());
        }
    }
    all
}

/// A journal whose transactions take four frames of [`large`] rows.
fn four_at_a_time(root: &std::path::Path) -> Rig {
    let few = JournalSettings { max_group_rows: 4, ..settings() };
    Rig::start_with(root, &[spec("a"), spec("b"), spec("c")], few)
}

fn large(kib: usize) -> [String; 1] {
    [format!(r#"{{"s":"{}"}}"#, "x".repeat(kib << 10))]
}

#[test]
fn a_backfill_is_overtaken_by_other_streams_and_not_by_its_own() {
    let dir = tempfile::tempdir().expect("a directory");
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
fn so_is_one_of_small_frames() {
    let dir = tempfile::tempdir().expect("a directory");
    let few = JournalSettings { max_group_rows: 100, ..settings() };
    let rig = Rig::start_with(dir.path(), &[spec("a"), spec("b")], few);
    let held = rig.hold();
    (0..1_000).for_each(|token| rig.append(1, token, 0, &large(1)));
    rig.append(2, 1_000, 0, &["{}"]);
    drop(held);
    assert_eq!(transactions(&rig, 1_001).concat(), Vec::from_iter((0..130).chain([1_000]).chain(130..1_000)));
    rig.stop();
}

#[test]
fn a_backfill_keeps_half_of_each_transaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = four_at_a_time(dir.path());
    let held = rig.hold();
    (0..8).for_each(|token| rig.append(1, token, 0, &large(32)));
    (20..28).for_each(|token| rig.append(2, token, 0, &["{}"]));
    drop(held);
    assert_eq!(transactions(&rig, 16), [[0, 1, 2, 3], [20, 21, 4, 5], [22, 23, 6, 7], [24, 25, 26, 27]]);
    rig.stop();
}

#[test]
fn few_frames_with_a_sync_of_their_own_come_between_those_of_a_backfill() {
    let dir = tempfile::tempdir().expect("a directory");
    let few = JournalSettings { max_group_rows: 4, ..settings() };
    let rig = Rig::start_with(dir.path(), &[spec("a"), StreamSpec { group_commit: false, ..spec("b") }], few);
    let held = rig.hold();
    (0..12).for_each(|token| rig.append(1, token, 0, &large(32)));
    (20..30).for_each(|token| rig.append(2, token, 0, &["{}"]));
    drop(held);
    assert_eq!(transactions(&rig, 22).concat(), Vec::from_iter((0..8).chain(20..24).chain(8..12).chain(24..30)));
    rig.stop();
}

#[test]
fn a_claim_comes_after_a_backfill_and_an_errand_once_its_stream_stops() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = four_at_a_time(dir.path());
    let backfill = |seqs: std::ops::Range<u64>, token| seqs.for_each(|seq| rig.append_as("p", token, seq, &large(32)));
    let (tell, told) = std::sync::mpsc::channel();
    let count = || {
        let (tell, counters) = (tell.clone(), rig.counters[0].clone());
        rig.send(Job::Errand(Errand::new(move |_| tell.send(counters.rows_total.load(Relaxed)).expect("awaited"))));
    };
    rig.claim("p", 1);
    rig.claimed();
    let held = rig.hold();
    backfill(1..21, 1);
    count();
    rig.claim("p", 2);
    backfill(21..41, 2);
    (0..40).for_each(|token| rig.append(2, 100 + token, 0, &large(32)));
    rig.send(Job::Hurry(Some(1)));
    backfill(41..61, 2);
    count();
    drop(held);
    assert!(rig.claimed().0 >= 20, "the mark covers what the older holder had queued");
    let other = rig.counters[1].clone();
    rig.stop();
    assert_eq!((Vec::from_iter(told.try_iter()), other.rows_total.load(Relaxed)), (vec![8, 60], 40));
}

#[test]
fn transactions_of_a_backfill_are_short_only_while_there_is_another_stream() {
    let mut bulk = Bulk::new();
    let frames_of_next = |bulk: &mut Bulk| {
        let mut group = Group::new(&settings());
        bulk.complete(&mut group, |group, job| {
            group.bytes += 1 << 20;
            group.jobs.push(job);
        });
        group.jobs.len()
    };
    let mut full = Group::new(&settings());
    full.bytes = 8 << 20;
    bulk.complete(&mut full, |_, _| {});
    let rows = rows(&large(32));
    for _ in 0..1_000 {
        let (claim, first_seq, insert, rows) = (None, None, None, rows.clone());
        let append = Append { stream: 1, service: 1, token: 1, claim, first_seq, rows, frames: 1, ts_us: 0, insert };
        assert!(bulk.keep(1, Job::Append(append)).is_none());
    }
    bulk.saw(2);
    let sizes: Vec<usize> = (0..257).map(|_| frames_of_next(&mut bulk)).collect();
    assert_eq!((sizes[0], sizes[255], sizes[256]), (2, 2, 8));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Each job is a stream, the KiB of a frame, and one of twenty kinds, most of which are frames.
    #[test]
    fn the_frames_of_a_stream_get_their_offsets_in_order_whatever_comes_between(
        jobs in prop::collection::vec((1_u32..4, prop::sample::select(&[0, 0, 20, 100][..]), 0..20), 1..120),
    ) {
        let dir = tempfile::tempdir().expect("a directory");
        let few = JournalSettings { max_group_rows: 6, ..settings() };
        let rig = Rig::start_with(dir.path(), &[spec("a"), spec("b"), StreamSpec { group_commit: false, ..spec("c") }], few);
        let (held, mut ends, mut wanted) = (rig.hold(), [1; 4], Vec::new());
        for (stream, kib, kind) in jobs {
            match kind {
                0 => rig.send(Job::Hurry(Some(stream))),
                1 | 2 => rig.send(Job::Errand(Errand::new(|_| ()))),
                _ => {
                    rig.append(stream, wanted.len() as u64, 0, &large(kib));
                    wanted.push((wanted.len() as u64, Outcome::Ok { prior: Vec::new(), first: ends[stream as usize], count: 1 }));
                    ends[stream as usize] += 1;
                }
            }
        }
        drop(held);
        let mut answered = rig.outcomes(wanted.len());
        answered.sort_by_key(|(token, _)| *token);
        prop_assert_eq!((answered, rig.telemetry.writer.queued_bytes.load(Relaxed)), (wanted, 0));
        rig.stop();
    }
}
