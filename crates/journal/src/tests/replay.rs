//! Tests of replays: the bytes equal the live frames for any page size.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crossbeam_channel::{bounded, unbounded};
use streamcast_proto::{ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest};

use super::support::{SinkEvent, TEST_TIMEOUT, TestJournal, frames_of, request, settings, spec, texts};
use crate::{JournalSettings, ReplayPage, open_journal};

/// Publishes a few hundred rows in frames of varying size, and returns the live frames.
fn publish(rig: &TestJournal) -> Vec<u8> {
    let mut live = Vec::new();
    for index in 0..60_usize {
        let frame: Vec<String> = (0..=index % 7)
            .map(|row| format!(r#"{{"i":{index},"r":{row},"t":"{}"}}"#, "x".repeat(index * 9 % 300)))
            .collect();
        rig.append(1, index as u64, 1_000 + index as i64, &frame);
    }
    let mut answered = 0;
    while answered < 60 {
        if let SinkEvent::Commit(commit) = rig.event() {
            answered += commit.outcomes.len();
            live.extend(commit.blocks.iter().flat_map(|(_, block, _, _)| block.frames.clone()));
        }
    }
    live
}

#[test]
fn replay_matches_the_live_bytes_for_every_page_size() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let small = JournalSettings { max_batch_bytes: 700, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], small);
    let live = publish(&rig);
    let end = texts(&live).len() as i64 + 1;
    for max_bytes in [1, 100, 333, 4096, 1 << 20] {
        let (replayed, pages) = rig.replay(1, 1, end, max_bytes);
        assert!(replayed == live, "replay differs with pages of {max_bytes} bytes");
        assert!(max_bytes > 1 || pages as i64 == end - 1, "one frame per page");
    }
    for from in [2, 17, end - 1, end] {
        let (tail, _) = rig.replay(1, from, end, 500);
        assert_eq!(texts(&tail), texts(&live)[from as usize - 1..]);
    }
    let (middle, _) = rig.replay(1, 5, 9, 500);
    assert_eq!(texts(&middle), texts(&live)[4..8]);
    rig.stop();
}

#[test]
fn concurrent_replays_share_pages() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let live = texts(&publish(&rig));
    let ((release, held), (sender, pages)) = (bounded::<()>(0), unbounded());
    rig.reader.page(request(1, 1..1, Box::new(move |_| held.recv().unwrap_or_default())));
    for from in 1..=20 {
        let sender = sender.clone();
        rig.reader.page(request(1, from..200, Box::new(move |page| sender.send(page).unwrap_or_default())));
    }
    drop(release);
    for from in 1..=20 {
        let Ok(ReplayPage::Rows { data, done: true, .. }) = pages.recv_timeout(TEST_TIMEOUT) else { panic!("no page") };
        assert_eq!(texts(&frames_of(&data)), live[from - 1..199]);
    }
    let counters = &rig.process.metrics.writer;
    assert!(counters.replay_shared_rows_total.load(Relaxed) > counters.replay_rows_total.load(Relaxed) / 2);
    rig.stop();
}

#[test]
fn filter_selects_rows_and_empty_pages_make_progress() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let live = publish(&rig);
    let end = texts(&live).len() as i64 + 1;
    let only = Arc::new(|row: &[u8]| row.starts_with(br#"{"i":33,"#));
    let ReplayPage::Rows { data, rows, next, done } = rig.page(1, 1, end, 1 << 20, Some(only)) else {
        panic!("no rows")
    };
    assert_eq!((rows, next, done), (6, end, true));
    assert!(texts(&frames_of(&data)).iter().all(|text| text.contains(r#"{"i":33,"#)));
    rig.append(1, 1, 0, &vec!["{}"; 60_000]);
    rig.outcomes(1);
    let nothing = Arc::new(|_: &[u8]| false);
    let first = rig.page(1, 1, end + 60_000, 1 << 20, Some(nothing.clone()));
    let ReplayPage::Rows { next, done: false, rows: 0, .. } = first else {
        panic!("expected the scan limit to end the page: {first:?}")
    };
    let rest = rig.page(1, next, end + 60_000, 1 << 20, Some(nothing));
    assert!(matches!(rest, ReplayPage::Rows { done: true, rows: 0, .. }));
    rig.stop();
}

#[test]
fn offset_is_resolved_against_the_log() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let resolve = |offset, frontier, max_replay| rig.resolve(1, ReplayStartRequest { offset, frontier, max_replay });
    assert_eq!(resolve(ReplayStartPosition::Earliest, 1, Some(3)), ReplayDecision::Serve { start: 1 });
    rig.append(1, 1, 0, &["{}", "{}"]);
    rig.append(1, 1, 0, &["{}", "{}"]);
    rig.outcomes(2);
    let too_old = ReplayRefusal::TooOld { offset: 1, behind: 4, max_replay: 3 };
    assert_eq!(resolve(ReplayStartPosition::Earliest, 5, Some(3)), ReplayDecision::Refuse(too_old));
    assert_eq!(resolve(ReplayStartPosition::At(2), 5, Some(3)), ReplayDecision::Serve { start: 2 });
    assert_eq!(resolve(ReplayStartPosition::At(5), 5, Some(0)), ReplayDecision::Serve { start: 5 });
    let ahead = ReplayRefusal::Ahead { offset: "6".to_owned(), end_offset: 5 };
    assert_eq!(resolve(ReplayStartPosition::At(6), 5, None), ReplayDecision::Refuse(ahead));
    assert!(matches!(
        rig.resolve(9, ReplayStartRequest { offset: ReplayStartPosition::At(1), frontier: 5, max_replay: None }),
        ReplayDecision::Failed(_)
    ));
    rig.stop();
}

#[test]
fn skipped_offsets_are_a_hole_that_replays_pass() {
    const END: i64 = 1_048_582;
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 1, &["{}"; 5]);
    rig.outcomes(1);
    rig.stop();
    // Create a hole as a restore would.
    let journal = open_journal(dir.path(), settings()).expect("open");
    let skip = format!(
        "INSERT INTO skipped (stream, first_offset, end_offset) VALUES (1, 6, {END});
         UPDATE streams SET end_offset = {END} WHERE id = 1"
    );
    journal.connection.execute_batch(&skip).expect("skipped");
    drop(journal);
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let resolve = |offset, frontier| {
        rig.resolve(1, ReplayStartRequest { offset: ReplayStartPosition::At(offset), frontier, max_replay: Some(100) })
    };
    assert_eq!(resolve(1, END), ReplayDecision::Serve { start: 1 });
    let evicted = |offset| ReplayDecision::Refuse(ReplayRefusal::Evicted { offset, earliest: END });
    assert_eq!((resolve(6, END), resolve(1000, END)), (ReplayDecision::Serve { start: 6 }, evicted(1000)));
    let (frames, _) = rig.replay(1, 1, END, 1 << 20);
    assert_eq!(texts(&frames).len(), 5);
    rig.append(1, 1, 2, &["{}"]);
    assert_eq!(rig.outcomes(1), [(1, super::support::ok(END, 1))]);
    assert_eq!((resolve(6, END + 1), resolve(1000, END + 1)), (ReplayDecision::Serve { start: 6 }, evicted(1000)));
    let (frames, _) = rig.replay(1, 5, END + 1, 1 << 20);
    assert_eq!(texts(&frames), ["[5,1,{}]".to_owned(), format!("[{END},2,{{}}]")]);
    rig.stop();
}

#[test]
fn missing_rows_fail_the_replay() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    for token in 0..5 {
        rig.append(1, token, 0, &["{}", "{}"]);
        rig.outcomes(1);
    }
    let file = rusqlite::Connection::open(dir.path().join(crate::JOURNAL_FILE)).expect("open");
    file.execute("DELETE FROM batches_1 WHERE first_offset IN (5, 9)", []).expect("deleted");
    drop(file);
    let is_missing = |from| matches!(rig.page(1, from, 11, 1 << 20, None), ReplayPage::Failed(reason) if reason.contains("from offset"));
    assert!(is_missing(5) && is_missing(6) && is_missing(9) && is_missing(10));
    // A page ends at the first missing row.
    for (from, hole) in [(1, 5), (7, 9)] {
        let page = rig.page(1, from, 11, 1 << 20, None);
        assert!(matches!(page, ReplayPage::Rows { next, done: false, .. } if next == hole), "{page:?}");
    }
    assert_eq!(texts(&rig.replay(1, 7, 9, 1 << 20).0).len(), 2);
    rig.stop();
}

#[test]
fn corrupt_batch_is_not_served_until_its_checksum_is_cleared() {
    for corruption in
        ["body = replace(body, '7', '6')", "body = replace(body, ':', char(10))", "ts_us = 1", "count = 1"]
    {
        let dir = tempfile::tempdir().expect("create temp dir");
        let rig = TestJournal::start(dir.path(), &[spec("a")]);
        rig.append(1, 0, 0, &[r#"{"x":7}"#, r#"{"x":8}"#]);
        rig.outcomes(1);
        let file = rusqlite::Connection::open(dir.path().join(crate::JOURNAL_FILE)).expect("open");
        file.execute(&format!("UPDATE batches_1 SET {corruption}"), []).expect("corrupt the file");
        let page = rig.page(1, 1, 2, 1 << 20, None);
        assert!(
            matches!(&page, ReplayPage::Failed(reason) if reason.contains("batch at offset 1 is corrupt")),
            "{corruption}: {page:?}"
        );
        file.execute("UPDATE batches_1 SET checksum = NULL", []).expect("clear checksum");
        assert!(matches!(rig.page(1, 1, 2, 1 << 20, None), ReplayPage::Rows { rows: 1, .. }), "{corruption}");
        rig.stop();
    }
}

#[test]
fn checksum_matches_the_documented_format_and_covers_timestamps() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    // Block the writer so that both frames form one batch.
    let hold = rig.hold();
    rig.append(1, 0, 1_795_979_200_460_601, &[r#"{"x":7}"#, r#"{"x":8}"#]);
    rig.append(1, 0, 1_795_979_200_460_613, &[r#"{"x":9}"#]);
    drop(hold);
    rig.outcomes(2);
    rig.append(1, 0, 1_795_979_200_461_520, &[r#"{"x":10}"#]);
    rig.outcomes(1);
    let file = rusqlite::Connection::open(dir.path().join(crate::JOURNAL_FILE)).expect("open");
    let stored = |first: i64| -> (Option<String>, String) {
        let query = "SELECT stamps, hex(checksum) FROM batches_1 WHERE first_offset = ?1";
        file.query_row(query, [first], |row| Ok((row.get(0)?, row.get(1)?))).expect("a batch")
    };
    // Expected values from Python: `zlib.crc32(struct.pack("<qqq", first_offset, count, ts_us) + stamps + body)`.
    assert_eq!(stored(1), (Some("1795979200460601x2 +12".to_owned()), "94B758D2".to_owned()));
    assert_eq!(stored(4), (None, "334BCA6C".to_owned()));
    // Each variant is well-formed for three rows with the same last timestamp, so only the checksum detects it.
    for stamps in [Some("1795979200460600x2 +13"), Some("1795979200460601 +12x2"), None] {
        file.execute("UPDATE batches_1 SET stamps = ?1 WHERE first_offset = 1", [stamps]).expect("corrupt the file");
        let page = rig.page(1, 1, 4, 1 << 20, None);
        assert!(
            matches!(&page, ReplayPage::Failed(reason) if reason.contains("batch at offset 1 is corrupt")),
            "{stamps:?}: {page:?}"
        );
    }
    rig.stop();
}

#[test]
fn journal_without_checksums_is_migrated() {
    let dir = tempfile::tempdir().expect("create temp dir");
    for round in 1..=2 {
        let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
        rig.append(1, 0, 0, &["{}"]);
        rig.outcomes(1);
        assert_eq!(texts(&rig.replay(1, 1, round + 1, 1 << 20).0).len() as i64, round);
        rig.stop();
        let file = rusqlite::Connection::open(dir.path().join(crate::JOURNAL_FILE)).expect("open");
        assert_eq!(file.query_row("SELECT count(checksum) FROM batches_1", [], |row| row.get(0)), Ok(1));
        let downgrade = "ALTER TABLE batches_1 DROP checksum; ALTER TABLE batches_2 DROP checksum;
                    ALTER TABLE marks DROP run; DROP INDEX marks_by_owner; ALTER TABLE marks DROP owner;
                    ALTER TABLE streams DROP unique_key; ALTER TABLE streams DROP is_stable;
                    DROP TABLE unique_keys; DROP TABLE loads; DROP TABLE view_progress;
                    ALTER TABLE streams DROP view; PRAGMA user_version = 5";
        file.execute_batch(downgrade).expect("downgrade to format 5");
    }
}

#[test]
fn deleted_stream_is_not_reported_as_corruption() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let is_missing = "the stream has been deleted".to_owned();
    assert_eq!(rig.page(7, 1, 2, 1 << 20, None), ReplayPage::Failed(is_missing.clone()));
    let request = ReplayStartRequest { offset: ReplayStartPosition::At(1), frontier: 2, max_replay: None };
    assert_eq!(rig.resolve(7, request), ReplayDecision::Failed(is_missing));
    rig.stop();
}
