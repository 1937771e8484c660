//! Erasures: nobody gets the rows, everybody else's offsets stay, and their bytes go.

use std::path::Path;

use proptest::prelude::*;
use rusqlite::Connection;
use streamcast_proto::stream::replay::{NotReplayable, Requested, Resolution, ResolveRequest};

use super::support::{Event, Rig, errand, settings, spec, texts};
use crate::{Deleted, Erased, JOURNAL_FILE, Job, Keyed, Marker, Operation, PurgeAt, Renewal, RowReader, open};

fn erase(rig: &Rig, offsets: &[i64], key: Option<(&str, u8)>) -> Marker {
    let keyed =
        key.map(|(key, body)| Keyed { operation: Operation::Erase, key: key.to_owned(), body_hash: [body; 32] });
    let offsets = offsets.to_vec();
    match errand(rig, move |office| office.erase(1, &offsets, keyed.as_ref(), 5)).expect("recorded") {
        Erased::Marked(marker) => marker,
        other => panic!("{other:?}"),
    }
}

/// Purges the batches of what one erasure and those after it took.
fn purge(rig: &Rig, since: Marker) {
    let mut from = Some(PurgeAt::since(since.offset));
    while let Some(at) = from {
        from = errand(rig, move |office| office.purge_step(1, at)).expect("purged");
    }
}

fn row(offset: i64) -> String {
    format!("[{offset},7,{{\"x\":{offset}}}]")
}

/// Publishes frames of these sizes whose rows say their offsets.
fn publish(rig: &Rig, next: &mut i64, sizes: &[usize]) {
    for size in sizes {
        let frame: Vec<String> = (*next..*next + *size as i64).map(|offset| format!("{{\"x\":{offset}}}")).collect();
        *next += *size as i64;
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
    }
}

#[test]
fn an_erasure_takes_an_offset_and_tells_where_the_stream_ends() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[3, 3]);
    let marker = erase(&rig, &[2, 3, 5], Some(("k", 1)));
    assert_eq!((marker.offset, marker.records, marker.ts_us, marker.duplicate), (7, 3, 7, false));
    let Event::Commit(commit) = rig.event() else { panic!("the end is told") };
    assert_eq!((commit.blocks[0].1.count(), commit.blocks[0].1.end_offset), (0, Some(8)));
    publish(&rig, &mut 8, &[1]);
    assert_eq!(texts(&rig.replay(1, 1, 9, 1 << 20).0), [row(1), row(4), row(6), row(8)]);
    assert_eq!(erase(&rig, &[2, 3, 5], Some(("k", 1))), Marker { duplicate: true, ..marker });
    let reused = errand(&rig, |office| {
        let keyed = Keyed { operation: Operation::Erase, key: "k".to_owned(), body_hash: [2; 32] };
        office.erase(1, &[1], Some(&keyed), 60)
    });
    assert_eq!(reused.expect("asked"), Erased::KeyReused);
    assert_eq!(erase(&rig, &[3, 4, 4], None).records, 1, "only what is there, once");
    rig.stop();
}

#[test]
fn a_batch_leaves_with_its_last_row_that_was_not_erased() {
    for (erased, left) in [(&[4, 5][..], None), (&[5], Some(1)), (&[4], Some(1))] {
        let dir = tempfile::tempdir().expect("a directory");
        let rig = Rig::start(dir.path(), &[spec("a")]);
        publish(&rig, &mut 1, &[5]);
        erase(&rig, erased, None);
        rig.stop();
        open(dir.path(), settings()).expect("opens").evict(1, 4).expect("deleted");
        assert_eq!(open(dir.path(), settings()).expect("opens").streams()[0].end_offset, 7);
        let reader = RowReader::open(&dir.path().join(JOURNAL_FILE)).expect("opens");
        assert_eq!(reader.first_offset(1).expect("read"), left, "{erased:?}");
    }
}

#[test]
fn the_rows_end_before_whatever_was_erased_behind_them() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let rows_end = |rig: &Rig, end| rig.counters[0].rows_end(end);
    publish(&rig, &mut 1, &[5]);
    assert_eq!(rows_end(&rig, 6), 6);
    // What is erased, the end of the stream then, and that of its rows.
    for (erased, end, rows) in [(2, 7, 6), (5, 8, 5), (4, 9, 4), (1, 10, 4), (3, 11, 1)] {
        erase(&rig, &[erased], None);
        assert_eq!(rows_end(&rig, end), rows, "{erased} is erased");
    }
    rig.stop();
    let rig = Rig::start(dir.path(), &[spec("a")]);
    assert_eq!(rows_end(&rig, 11), 1, "after a start");
    rig.stop();
}

#[test]
fn the_rows_end_before_any_number_of_holes() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let rows_end_without = |offsets: &[i64]| rig.counters[0].rows_end(erase(&rig, offsets, None).offset + 1);
    // Twice, of 12,000 rows the first stays and each of the others becomes a hole of its own.
    for first in [1, 12_003] {
        publish(&rig, &mut { first }, &[12_000]);
        let every_other = |from: i64| (first + from..first + 12_000).step_by(2).collect::<Vec<_>>();
        assert_eq!(rows_end_without(&every_other(2)), first + 12_000);
        assert_eq!(rows_end_without(&every_other(1)), first + 1);
    }
    assert_eq!(rows_end_without(&[12_003]), 2);
    rig.stop();
    let rig = Rig::start(dir.path(), &[spec("a")]);
    assert_eq!(rig.counters[0].rows_end(24_006), 2, "after a start");
    rig.stop();
}

#[test]
fn nothing_waits_to_be_purged_of_a_deleted_stream() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[5]);
    erase(&rig, &[2], None);
    let waits = || errand(&rig, |office| office.unpurged(1, None)).expect("read").is_some();
    assert!(waits());
    let gone = Deleted { stream_id: "x".to_owned(), stream: 1, name: "a".to_owned(), deleted_us: 1, purged_us: None };
    errand(&rig, move |office| office.delete(&gone)).expect("deleted");
    assert!(!waits());
    rig.stop();
}

#[test]
fn whoever_was_to_go_on_at_an_erased_row_goes_on_behind_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[5]);
    let marker = erase(&rig, &[1, 3], None);
    for step in 0..2 {
        let ask = |offset, max_replay| rig.resolve(1, ResolveRequest { offset, frontier: 7, floor: None, max_replay });
        for offset in [3, 6, 7] {
            assert_eq!(ask(Requested::At(offset), None), Resolution::Serve { start: offset }, "{offset} at {step}");
            assert_eq!(ask(Requested::After(offset), None), Resolution::Serve { start: offset }, "{offset} at {step}");
        }
        assert_eq!(ask(Requested::At(3), Some(2)), Resolution::Serve { start: 3 }, "two rows are left behind it");
        assert_eq!(ask(Requested::At(3), Some(1)), Resolution::Serve { start: 3 }, "no table has a row to go on at");
        assert!(matches!(ask(Requested::At(2), Some(2)), Resolution::Refuse(NotReplayable::TooOld { .. })));
        assert_eq!(texts(&rig.replay(1, 3, 7, 1 << 20).0), [row(4), row(5)]);
        if step == 0 {
            purge(&rig, marker);
        }
    }
    rig.stop();
}

/// Frames of long rows that all say `word`, and their batches leave the journal again.
fn pass_through(rig: &Rig, root: &Path, next: &mut i64, word: &str) {
    for _ in 0..40 {
        let frame: Vec<String> = (0..20).map(|_| format!("{{\"x\":\"{}\"}}", word.repeat(100))).collect();
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
        *next += 20;
    }
    rig.send(Job::Evict { stream: 1, below: *next });
    let file = Connection::open(root.join(JOURNAL_FILE)).expect("opens");
    let held = || file.query_row("SELECT count(*) FROM batches_1", [], |row| row.get::<_, i64>(0)).expect("counted");
    while held() > 0 {
        std::thread::yield_now();
    }
}

#[test]
fn what_is_free_is_overwritten_also_after_a_time_that_was_cut_off() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let mut next = 1;
    pass_through(&rig, dir.path(), &mut next, "earlier");
    // It ends in the middle of giving back what it has overwritten.
    let step = |first| errand(&rig, move |office| office.scrub_step(first)).expect("a step");
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    let gives_back = || file.query_row("SELECT 1 FROM zeros WHERE id < 0", [], |_| Ok(())).is_ok();
    assert!(step(true));
    while !gives_back() {
        assert!(step(false), "it has several steps");
    }
    drop(file);
    pass_through(&rig, dir.path(), &mut next, "later");
    let mut first = true;
    while step(first) {
        first = false;
    }
    while errand(&rig, |office| office.renew_log()).expect("asked") != Renewal::Done {
        std::thread::yield_now();
    }
    rig.stop();
    let bytes = std::fs::read(dir.path().join(JOURNAL_FILE)).expect("read");
    for word in ["earlierearlier", "laterlater"] {
        assert!(!bytes.windows(word.len()).any(|found| found == word.as_bytes()), "{word}");
    }
}

#[test]
fn batches_keep_their_size_and_their_damage_when_they_are_purged() {
    let dir = tempfile::tempdir().expect("a directory");
    let (rig, mut next) = (Rig::start(dir.path(), &[spec("a")]), 1);
    publish(&rig, &mut next, &[2; 10]);
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    file.execute_batch("ALTER TABLE batches_1 DROP checksum; ALTER TABLE marks DROP run; PRAGMA user_version = 5")
        .expect("as an earlier version left it");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut next, &[2; 10]);
    file.execute("UPDATE batches_1 SET body = replace(body, '32', '33') WHERE first_offset = 31", []).expect("damaged");
    let bytes =
        || file.query_row("SELECT sum(payload) FROM dbstat WHERE name = 'batches_1'", [], |row| row.get::<_, i64>(0));
    let before = bytes().expect("told");
    purge(&rig, erase(&rig, &(1..next).step_by(2).collect::<Vec<_>>(), None));
    assert_eq!(bytes(), Ok(before));
    assert_eq!(texts(&rig.replay(1, 1, 31, 1 << 20).0), (2..31).step_by(2).map(row).collect::<Vec<_>>());
    assert!(matches!(rig.page(1, 32, 33, 1 << 20, None), crate::reader::Page::Failed(_)));
    rig.stop();
}

/// Completes a purge and stops. Gives the number of each text `row <number>.` in the file, in order.
fn rows_in_the_file(rig: Rig, root: &Path) -> Vec<i64> {
    let mut first = true;
    while errand(&rig, move |office| office.scrub_step(first)).expect("a step") {
        first = false;
    }
    while errand(&rig, |office| office.renew_log()).expect("asked") != Renewal::Done {
        std::thread::yield_now();
    }
    rig.stop();
    let bytes = std::fs::read(root.join(JOURNAL_FILE)).expect("read");
    let text = String::from_utf8_lossy(&bytes);
    let mut there: Vec<i64> =
        text.split("row ").skip(1).filter_map(|rest| rest.split('.').next()?.parse().ok()).collect();
    there.sort_unstable();
    there
}

#[test]
fn neighbours_of_what_was_erased_leave_no_copies_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let mut next = 1;
    for _ in 0..400 {
        let frame: Vec<String> =
            (next..next + 6).map(|offset| format!("{{\"x\":\"row {offset}.{}\"}}", "y".repeat(20))).collect();
        next += 6;
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
    }
    // Some of each batch, again and again, so that what is left changes its size.
    let mut erased = Vec::new();
    for round in 0..4 {
        let offsets: Vec<i64> = (1..2401).filter(|offset| offset * 7 % 10 == round).collect();
        purge(&rig, erase(&rig, &offsets, None));
        erased.extend(offsets);
    }
    let there = rows_in_the_file(rig, dir.path());
    let left: Vec<&i64> = erased.iter().filter(|offset| there.contains(offset)).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(there.contains(&5), "the others are there");
}

#[test]
fn batches_that_move_up_when_others_are_deleted_leave_no_copies_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    // With sizes that differ, SQLite now and then packs a page anew.
    for offset in 1..=800_usize {
        rig.append(1, 1, 7, &[format!("{{\"x\":\"row {offset}.{}\"}}", "y".repeat(offset * offset % 401))]);
        rig.outcomes(1);
    }
    for round in 0..7 {
        let offsets: Vec<i64> = (1..=800).filter(|offset| offset * 7 % 10 == round).collect();
        purge(&rig, erase(&rig, &offsets, None));
    }
    // Each once: a second copy would outlast the erasure of its row.
    let left: Vec<i64> = (1..=800).filter(|offset| offset * 7 % 10 >= 7).collect();
    assert_eq!(rows_in_the_file(rig, dir.path()), left);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn whatever_is_erased_the_rest_is_as_it_was(
        sizes in prop::collection::vec(1_usize..40, 1..8),
        erasures in prop::collection::vec((prop::collection::vec(1_i64..200, 1..30), any::<bool>()), 1..5),
    ) {
        let dir = tempfile::tempdir().expect("a directory");
        let mut rig = Rig::start(dir.path(), &[spec("a")]);
        let mut next = 1;
        publish(&rig, &mut next, &sizes);
        let mut left: Vec<i64> = (1..next).collect();
        for (mut offsets, restart) in erasures {
            offsets.sort_unstable();
            let before = left.len();
            left.retain(|offset| !offsets.contains(offset));
            let marker = erase(&rig, &offsets, None);
            prop_assert_eq!((marker.offset, marker.records as usize), (next, before - left.len()));
            next += 1;
            if restart {
                // What was not purged before the end is purged after it.
                rig.stop();
                rig = Rig::start(dir.path(), &[spec("a")]);
            }
            let want: Vec<String> = left.iter().map(|offset| row(*offset)).collect();
            prop_assert_eq!(texts(&rig.replay(1, 1, next, 512).0), want.clone());
            purge(&rig, marker);
            prop_assert_eq!(texts(&rig.replay(1, 1, next, 512).0), want);
            publish(&rig, &mut next, &[2]);
            left.extend([next - 2, next - 1]);
        }
        rig.stop();
        let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
        let mut statement = file.prepare("SELECT first_offset, count, body FROM batches_1 ORDER BY first_offset").expect("prepared");
        let batches = statement
            .query_map([], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?, row.get::<_, String>(2)?)))
            .expect("read");
        let mut stored = Vec::new();
        for batch in batches {
            let (first, count, body) = batch.expect("a batch");
            prop_assert_eq!(body.lines().count() as i64, count);
            let mut has_rows = false;
            for (offset, line) in (first..).zip(body.lines()) {
                if left.contains(&offset) {
                    prop_assert_eq!(line, format!("{{\"x\":{offset}}}"));
                    stored.push(offset);
                    has_rows = true;
                } else {
                    prop_assert_eq!(line.trim(), "");
                }
            }
            prop_assert!(has_rows, "a batch without rows is deleted");
        }
        prop_assert_eq!(stored, left);
    }
}
