//! Tests of erasure and purge: erased rows are unreadable, other offsets are unchanged, and the bytes are removed.

use std::path::Path;

use proptest::prelude::*;
use rusqlite::Connection;
use streamcast_proto::{ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest};

use super::support::{SinkEvent, TestJournal, run_admin, settings, spec, texts};
use crate::{
    Command, CommandOutcome, CommittedRowErasure, DeletedStream, ErasedRowPurgeCursor, IdempotencyKey,
    IdempotentRequestKind, JOURNAL_FILE, JournalAccess as _, JournalRowReader, ReplayPage, RowErasureOutcome,
    WalResetOutcome, WriterJob, open_journal,
};

fn erase(rig: &TestJournal, offsets: &[i64], key: Option<(&str, u8)>) -> CommittedRowErasure {
    let idempotency_key = key.map(|(key, body)| IdempotencyKey {
        operation: IdempotentRequestKind::Erase,
        key: key.to_owned(),
        body_hash: [body; 32],
    });
    match rig.erase(1, offsets, idempotency_key.as_ref(), 5).expect("recorded") {
        RowErasureOutcome::Recorded(marker) => marker,
        other => panic!("{other:?}"),
    }
}

/// Purges the rows of the erasure `since` and of all later erasures.
fn purge(rig: &TestJournal, since: CommittedRowErasure) {
    rig.apply(Command::PurgeErased { stream: 1, cursor: ErasedRowPurgeCursor::since(since.offset) }).expect("purged");
}

fn row(offset: i64) -> String {
    row_at(offset, 7)
}

fn row_at(offset: i64, ts_us: i64) -> String {
    format!("[{offset},{ts_us},{{\"x\":{offset}}}]")
}

/// Publishes frames with the given row counts. Each row contains its own offset.
fn publish(rig: &TestJournal, next: &mut i64, sizes: &[usize]) {
    for size in sizes {
        let frame: Vec<String> = (*next..*next + *size as i64).map(|offset| format!("{{\"x\":{offset}}}")).collect();
        *next += *size as i64;
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
    }
}

#[test]
fn erasure_consumes_an_offset_and_announces_the_new_end() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[3, 3]);
    let marker = erase(&rig, &[2, 3, 5], Some(("k", 1)));
    assert_eq!((marker.offset, marker.records, marker.ts_us, marker.duplicate), (7, 3, 8, false));
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit with the new end offset") };
    assert_eq!((commit.blocks[0].1.count(), commit.blocks[0].1.end_offset), (0, Some(8)));
    publish(&rig, &mut 8, &[1]);
    assert_eq!(texts(&rig.replay(1, 1, 9, 1 << 20).0), [row(1), row(4), row(6), row_at(8, 9)]);
    assert_eq!(erase(&rig, &[2, 3, 5], Some(("k", 1))), CommittedRowErasure { duplicate: true, ..marker });
    let idempotency_key =
        IdempotencyKey { operation: IdempotentRequestKind::Erase, key: "k".to_owned(), body_hash: [2; 32] };
    let reused = rig.erase(1, &[1], Some(&idempotency_key), 60);
    assert_eq!(reused.expect("query"), RowErasureOutcome::KeyReused);
    assert_eq!(erase(&rig, &[3, 4, 4], None).records, 1, "erased and repeated offsets are not counted");
    rig.stop();
}

#[test]
fn batch_is_evicted_with_its_last_live_row() {
    for (erased, left) in [(&[4, 5][..], None), (&[5], Some(1)), (&[4], Some(1))] {
        let dir = tempfile::tempdir().expect("create temp dir");
        let rig = TestJournal::start(dir.path(), &[spec("a")]);
        publish(&rig, &mut 1, &[5]);
        erase(&rig, erased, None);
        rig.stop();
        open_journal(dir.path(), settings())
            .expect("open")
            .apply(Command::Evict { stream: 1, below: 4 })
            .expect("deleted");
        assert_eq!(open_journal(dir.path(), settings()).expect("open").streams()[0].end_offset, 7);
        let reader = JournalRowReader::open(&dir.path().join(JOURNAL_FILE)).expect("open");
        assert_eq!(reader.first_offset(1).expect("read"), left, "{erased:?}");
    }
}

#[test]
fn rows_end_excludes_trailing_erased_rows() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let rows_end = |rig: &TestJournal, end| rig.shared[0].rows_end(end);
    publish(&rig, &mut 1, &[5]);
    assert_eq!(rows_end(&rig, 6), 6);
    // Each case is the erased offset, the resulting end offset, and the offset after the last row.
    for (erased, end, rows) in [(2, 7, 6), (5, 8, 5), (4, 9, 4), (1, 10, 4), (3, 11, 1)] {
        erase(&rig, &[erased], None);
        assert_eq!(rows_end(&rig, end), rows, "{erased} is erased");
    }
    rig.stop();
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    assert_eq!(rows_end(&rig, 11), 1, "after a restart");
    rig.stop();
}

#[test]
fn rows_end_skips_long_runs_of_holes() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let rows_end_without = |offsets: &[i64]| rig.shared[0].rows_end(erase(&rig, offsets, None).offset + 1);
    // Twice: publish 12,000 rows, keep the first, and turn each other row into a separate hole.
    for first in [1, 12_003] {
        publish(&rig, &mut { first }, &[12_000]);
        let every_other = |from: i64| (first + from..first + 12_000).step_by(2).collect::<Vec<_>>();
        assert_eq!(rows_end_without(&every_other(2)), first + 12_000);
        assert_eq!(rows_end_without(&every_other(1)), first + 1);
    }
    assert_eq!(rows_end_without(&[12_003]), 2);
    rig.stop();
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    assert_eq!(rig.shared[0].rows_end(24_006), 2, "after a restart");
    rig.stop();
}

#[test]
fn deleted_stream_has_no_unpurged_erasures() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[5]);
    erase(&rig, &[2], None);
    let has_unpurged = || run_admin(&rig, |context| context.unpurged(1, None)).expect("read").is_some();
    assert!(has_unpurged());
    let tombstone =
        DeletedStream { stream_id: "x".to_owned(), stream: 1, name: "a".to_owned(), deleted_us: 1, purged_us: None };
    rig.apply(Command::DeleteStream(tombstone)).expect("deleted");
    assert!(!has_unpurged());
    rig.stop();
}

#[test]
fn replay_from_an_erased_offset_resumes_at_the_next_row() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut 1, &[5]);
    let marker = erase(&rig, &[1, 3], None);
    for step in 0..2 {
        let resolve = |offset, max_replay| rig.resolve(1, ReplayStartRequest { offset, frontier: 7, max_replay });
        for offset in [3, 6, 7] {
            assert_eq!(
                resolve(ReplayStartPosition::At(offset), None),
                ReplayDecision::Serve { start: offset },
                "{offset} at {step}"
            );
            assert_eq!(
                resolve(ReplayStartPosition::After(offset), None),
                ReplayDecision::Serve { start: offset },
                "{offset} at {step}"
            );
        }
        assert_eq!(
            resolve(ReplayStartPosition::At(3), Some(2)),
            ReplayDecision::Serve { start: 3 },
            "only two rows remain after this offset"
        );
        assert_eq!(
            resolve(ReplayStartPosition::At(3), Some(1)),
            ReplayDecision::Serve { start: 3 },
            "an erased offset cannot be resumed from the Iceberg table"
        );
        assert!(matches!(
            resolve(ReplayStartPosition::At(2), Some(2)),
            ReplayDecision::Refuse(ReplayRefusal::TooOld { .. })
        ));
        assert_eq!(texts(&rig.replay(1, 3, 7, 1 << 20).0), [row(4), row(5)]);
        if step == 0 {
            purge(&rig, marker);
        }
    }
    rig.stop();
}

/// Publishes long rows that repeat `word`, and waits until they are evicted.
fn publish_and_evict(rig: &TestJournal, root: &Path, next: &mut i64, word: &str) {
    for _ in 0..40 {
        let frame: Vec<String> = (0..20).map(|_| format!("{{\"x\":\"{}\"}}", word.repeat(100))).collect();
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
        *next += 20;
    }
    rig.send(WriterJob::Evict { stream: 1, below: *next });
    let file = Connection::open(root.join(JOURNAL_FILE)).expect("open");
    let held = || file.query_row("SELECT count(*) FROM batches_1", [], |row| row.get::<_, i64>(0)).expect("counted");
    while held() > 0 {
        std::thread::yield_now();
    }
}

#[test]
fn free_pages_are_scrubbed_after_an_interrupted_scrub() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let mut next = 1;
    publish_and_evict(&rig, dir.path(), &mut next, "earlier");
    // Interrupt the scrub during its release phase.
    let step = |is_first_step| {
        rig.writer.handle().step(Command::Scrub { is_first_step }).expect("a step") != CommandOutcome::Done
    };
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    let is_releasing = || file.query_row("SELECT 1 FROM zeros WHERE id < 0", [], |_| Ok(())).is_ok();
    assert!(step(true));
    while !is_releasing() {
        assert!(step(false), "the scrub takes several steps");
    }
    drop(file);
    publish_and_evict(&rig, dir.path(), &mut next, "later");
    let mut first = true;
    while step(first) {
        first = false;
    }
    while rig.apply(Command::ResetWal).expect("query") != CommandOutcome::WalReset(WalResetOutcome::Done) {
        std::thread::yield_now();
    }
    rig.stop();
    let bytes = std::fs::read(dir.path().join(JOURNAL_FILE)).expect("read");
    for word in ["earlierearlier", "laterlater"] {
        assert!(!bytes.windows(word.len()).any(|found| found == word.as_bytes()), "{word}");
    }
}

#[test]
fn purge_preserves_batch_size_and_corruption() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let (rig, mut next) = (TestJournal::start(dir.path(), &[spec("a")]), 1);
    publish(&rig, &mut next, &[2; 10]);
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    file.execute_batch(
        "ALTER TABLE batches_1 DROP checksum; ALTER TABLE marks DROP run;
         DROP INDEX marks_by_owner; ALTER TABLE marks DROP owner; ALTER TABLE streams DROP unique_key;
         ALTER TABLE streams DROP is_stable; DROP TABLE unique_keys; DROP TABLE loads;
         DROP TABLE view_progress; ALTER TABLE streams DROP view; PRAGMA user_version = 5",
    )
    .expect("downgrade to format 5");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    publish(&rig, &mut next, &[2; 10]);
    file.execute("UPDATE batches_1 SET body = replace(body, '32', '33') WHERE first_offset = 31", [])
        .expect("corrupt the file");
    let bytes =
        || file.query_row("SELECT sum(payload) FROM dbstat WHERE name = 'batches_1'", [], |row| row.get::<_, i64>(0));
    let before = bytes().expect("query payload size");
    purge(&rig, erase(&rig, &(1..next).step_by(2).collect::<Vec<_>>(), None));
    assert_eq!(bytes(), Ok(before));
    let expected = (2..31).step_by(2).map(|offset| row_at(offset, if offset > 20 { 8 } else { 7 }));
    assert_eq!(texts(&rig.replay(1, 1, 31, 1 << 20).0), expected.collect::<Vec<_>>());
    assert!(matches!(rig.page(1, 32, 33, 1 << 20, None), ReplayPage::Failed(_)));
    rig.stop();
}

/// Completes the purge and stops the journal. Returns the sorted numbers of all `row <number>.` strings in the database
/// file.
fn rows_in_the_file(rig: TestJournal, root: &Path) -> Vec<i64> {
    rig.apply(Command::Scrub { is_first_step: true }).expect("scrubbed");
    while rig.apply(Command::ResetWal).expect("query") != CommandOutcome::WalReset(WalResetOutcome::Done) {
        std::thread::yield_now();
    }
    rig.stop();
    let bytes = std::fs::read(root.join(JOURNAL_FILE)).expect("read");
    let text = String::from_utf8_lossy(&bytes);
    let mut found: Vec<i64> =
        text.split("row ").skip(1).filter_map(|rest| rest.split('.').next()?.parse().ok()).collect();
    found.sort_unstable();
    found
}

#[test]
fn purge_leaves_no_copies_of_erased_rows() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let mut next = 1;
    for _ in 0..400 {
        let frame: Vec<String> =
            (next..next + 6).map(|offset| format!("{{\"x\":\"row {offset}.{}\"}}", "y".repeat(20))).collect();
        next += 6;
        rig.append(1, 1, 7, &frame);
        rig.outcomes(1);
    }
    // Erase part of every batch in each round, so that the remaining data keeps changing.
    let mut erased = Vec::new();
    for round in 0..4 {
        let offsets: Vec<i64> = (1..2401).filter(|offset| offset * 7 % 10 == round).collect();
        purge(&rig, erase(&rig, &offsets, None));
        erased.extend(offsets);
    }
    let found = rows_in_the_file(rig, dir.path());
    let left: Vec<&i64> = erased.iter().filter(|offset| found.contains(offset)).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(found.contains(&5), "rows that were not erased remain");
}

#[test]
fn page_rebalancing_leaves_no_duplicate_rows() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    // Varying row sizes make SQLite repack pages occasionally.
    for offset in 1..=800_usize {
        rig.append(1, 1, 7, &[format!("{{\"x\":\"row {offset}.{}\"}}", "y".repeat(offset * offset % 401))]);
        rig.outcomes(1);
    }
    for round in 0..7 {
        let offsets: Vec<i64> = (1..=800).filter(|offset| offset * 7 % 10 == round).collect();
        purge(&rig, erase(&rig, &offsets, None));
    }
    // Each row must appear once: a second copy would survive that row's erasure.
    let left: Vec<i64> = (1..=800).filter(|offset| offset * 7 % 10 >= 7).collect();
    assert_eq!(rows_in_the_file(rig, dir.path()), left);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn erasure_leaves_other_rows_unchanged(
        sizes in prop::collection::vec(1_usize..40, 1..8),
        erasures in prop::collection::vec((prop::collection::vec(1_i64..200, 1..30), any::<bool>()), 1..5),
    ) {
        let dir = tempfile::tempdir().expect("create temp dir");
        let mut rig = TestJournal::start(dir.path(), &[spec("a")]);
        let mut next = 1;
        publish(&rig, &mut next, &sizes);
        let mut left: Vec<i64> = (1..next).collect();
        let mut markers = Vec::new();
        for (mut offsets, restart) in erasures {
            offsets.sort_unstable();
            let before = left.len();
            left.retain(|offset| !offsets.contains(offset));
            let marker = erase(&rig, &offsets, None);
            prop_assert_eq!((marker.offset, marker.records as usize), (next, before - left.len()));
            next += 1;
            if restart {
                // A purge must also work after a restart.
                rig.stop();
                rig = TestJournal::start(dir.path(), &[spec("a")]);
            }
            markers.push(marker.offset);
            // An erasure has a timestamp of its own, between those of the rows around it.
            let ts_us = |offset| 7 + 2 * markers.partition_point(|marker| *marker < offset) as i64;
            let expected: Vec<String> = left.iter().map(|offset| row_at(*offset, ts_us(*offset))).collect();
            prop_assert_eq!(texts(&rig.replay(1, 1, next, 512).0), expected.clone());
            purge(&rig, marker);
            prop_assert_eq!(texts(&rig.replay(1, 1, next, 512).0), expected);
            publish(&rig, &mut next, &[2]);
            left.extend([next - 2, next - 1]);
        }
        rig.stop();
        let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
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
