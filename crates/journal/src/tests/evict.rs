//! Tests of eviction: the end offset is kept, pages are reused, and replays continue from the archive into the journal.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use streamcast_proto::{ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest};

use super::support::{SinkEvent, TEST_TIMEOUT, TestJournal, block_texts, rows, settings, spec, texts};
use crate::{
    AppendRequest, ArchiveReadError, Command, JournalAccess as _, JournalError, JournalRowReader, ReplayPage,
    RowArchive, RowVisitor, WriterJob, open_journal,
};

/// In-memory archive that maps an offset to its timestamp and row.
#[derive(Default)]
struct MemoryArchive(Mutex<BTreeMap<i64, (i64, Vec<u8>)>>);

impl RowArchive for MemoryArchive {
    fn range_at_or_above(&self, _stream: u32, offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError> {
        let archived = self.0.lock().expect("lock is not poisoned");
        let Some(first) = archived.range(offset..).next().map(|(first, _)| *first) else { return Ok(None) };
        let last = archived.last_key_value().map_or(first, |(last, _)| *last);
        Ok(Some((first, last + 1)))
    }

    fn read_rows(
        &self,
        _stream: u32,
        from: i64,
        until: i64,
        take: &mut dyn RowVisitor,
    ) -> Result<(), ArchiveReadError> {
        let archived = self.0.lock().expect("lock is not poisoned");
        let _ = archived.range(from..until).all(|(offset, (ts_us, line))| take.row(*offset, *ts_us, line));
        Ok(())
    }
}

fn copy_to_archive(journal_path: &std::path::Path, archived: &MemoryArchive, until: i64) {
    let reader = JournalRowReader::open(journal_path).expect("open");
    let mut all = archived.0.lock().expect("lock is not poisoned");
    reader
        .rows(1, 0, until, |offset, ts_us, line| {
            all.insert(offset, (ts_us, line.to_vec()));
            true
        })
        .expect("read");
}

/// Publishes `frames` frames of `per_frame` rows of about 100 bytes, and returns the live frames.
fn publish(rig: &TestJournal, frames: usize, per_frame: usize) -> Vec<String> {
    let mut live = Vec::new();
    for frame in 0..frames {
        let texts: Vec<String> =
            (0..per_frame).map(|row| format!(r#"{{"f":{frame},"r":{row},"t":"{:080}"}}"#, row)).collect();
        rig.append(1, 1, 1_000 + frame as i64, &texts);
        // Wait for each commit, so that every frame becomes its own batch.
        while let SinkEvent::Commit(commit) = rig.event() {
            live.extend(commit.blocks.iter().flat_map(|(_, block, _, _)| block_texts(block)));
            if !commit.outcomes.is_empty() {
                break;
            }
        }
    }
    live
}

fn first_in_journal(path: &std::path::Path) -> Option<i64> {
    let mut first = None;
    let reader = JournalRowReader::open(path).expect("open");
    reader
        .rows(1, 0, i64::MAX, |offset, _, _| {
            first = Some(offset);
            false
        })
        .expect("read");
    first
}

fn wait_for_first(path: &std::path::Path, first: Option<i64>) {
    let began = Instant::now();
    while first_in_journal(path) != first {
        assert!(began.elapsed() < TEST_TIMEOUT, "the journal begins at {:?}", first_in_journal(path));
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

#[test]
fn evicted_rows_are_replayed_from_the_archive() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let archived = Arc::new(MemoryArchive::default());
    let rig = TestJournal::start_with_archive(
        dir.path(),
        &[spec("a")],
        settings(),
        Arc::clone(&archived) as Arc<dyn RowArchive>,
    );
    let path = dir.path().join("journal.db");
    let live = publish(&rig, 40, 7);
    // Offset 100 is inside a batch, so that batch is kept.
    copy_to_archive(&path, &archived, 100);
    rig.send(WriterJob::Evict { stream: 1, below: 100 });
    wait_for_first(&path, Some(99));
    for max_bytes in [1, 1000, 1 << 20] {
        let (frames, _) = rig.replay(1, 1, 281, max_bytes);
        assert_eq!(texts(&frames), live);
        let (frames, _) = rig.replay(1, 60, 281, max_bytes);
        assert_eq!(texts(&frames), live[59..]);
    }
    let resolve = |offset| {
        rig.resolve(
            1,
            ReplayStartRequest { offset: ReplayStartPosition::At(offset), frontier: 281, max_replay: Some(250) },
        )
    };
    let too_old = ReplayRefusal::TooOld { offset: 5, behind: 276, max_replay: 250 };
    assert_eq!(resolve(5), ReplayDecision::Refuse(too_old));
    assert_eq!(resolve(50), ReplayDecision::Serve { start: 50 });
    // Evict everything, using an offset beyond the end.
    copy_to_archive(&path, &archived, 281);
    rig.send(WriterJob::Evict { stream: 1, below: 10_000 });
    wait_for_first(&path, None);
    assert_eq!(resolve(100), ReplayDecision::Serve { start: 100 });
    assert_eq!(resolve(281), ReplayDecision::Serve { start: 281 });
    let (frames, _) = rig.replay(1, 1, 281, 4096);
    assert_eq!(texts(&frames), live);
    archived.0.lock().expect("lock is not poisoned").retain(|offset, _| *offset >= 200);
    assert_eq!(resolve(100), ReplayDecision::Refuse(ReplayRefusal::Evicted { offset: 100, earliest: 200 }));
    rig.stop();

    let mut journal = open_journal(dir.path(), settings()).expect("open");
    assert_eq!(journal.streams()[0].end_offset, 281);
    assert_eq!(journal.last_ts_us(1).expect("read"), Some(1_039));
    journal.apply(Command::Evict { stream: 1, below: 500 }).expect("eviction is a no-op");
    drop(journal);
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    // Timestamps must not decrease, although the last row was evicted.
    rig.send(WriterJob::Append(AppendRequest {
        stream: 1,
        generation: rig.generation(1),
        token: 1,
        claim: None,
        first_seq: None,
        rows: rows(&["{}"]),
        frames: Default::default(),
        ts_us: 7,
        insert: None,
    }));
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
    assert_eq!(block_texts(&commit.blocks[0].1), [r#"[281,1040,{}]"#]);
    rig.stop();
}

#[test]
fn eviction_bounds_the_file_size() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let path = dir.path().join("journal.db");
    let mut sizes = Vec::new();
    let mut end = 1;
    for _ in 0..12 {
        publish(&rig, 20, 400);
        end += 20 * 400;
        rig.send(WriterJob::Evict { stream: 1, below: end });
        wait_for_first(&path, None);
        sizes.push(std::fs::metadata(&path).expect("file exists").len());
    }
    assert_eq!(end, 96_001);
    // Each round writes and evicts about 900 KB.
    assert!(*sizes.last().expect("sizes were recorded") < 6 << 20, "{sizes:?}");
    rig.stop();
}

#[test]
fn new_log_starts_after_offline_eviction() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    publish(&rig, 10, 3);
    rig.stop();
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    let wider = r#"{"type":"object","properties":{"b":{}},"required":[]}"#;
    journal.apply(Command::Evict { stream: 1, below: 9 }).expect("deleted");
    let begin = Command::BeginLog {
        stream: 1,
        log: "a-v2".to_owned(),
        schema_canonical: wider.to_owned(),
        sort_by: vec!["b".to_owned()],
        floor: Some(31),
    };
    let error = journal.apply(begin.clone()).expect_err("rows are left");
    assert!(matches!(error, JournalError::UnsealedRows { first: 7, .. }), "{error}");
    journal.apply(Command::Evict { stream: 1, below: 31 }).expect("deleted");
    for _ in 0..2 {
        journal.apply(begin.clone()).expect("start new log");
        let record = journal.streams().remove(0);
        assert_eq!((record.log.as_str(), record.floor, record.end_offset), ("a-v2", Some(31), 31));
    }
    drop(journal);
    let journal = open_journal(dir.path(), settings()).expect("open");
    let record = &journal.streams()[0];
    assert_eq!((record.name.as_str(), record.log.as_str(), record.end_offset), ("a", "a-v2", 31));
    assert_eq!((record.schema_canonical.as_str(), record.sort_by.as_slice()), (wider, &["b".to_owned()][..]));
}

/// Archive that panics on every call.
struct PanickingArchive;

impl RowArchive for PanickingArchive {
    fn range_at_or_above(&self, _stream: u32, _offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError> {
        panic!("intentional panic")
    }

    fn read_rows(&self, _: u32, _: i64, _: i64, _: &mut dyn RowVisitor) -> Result<(), ArchiveReadError> {
        panic!("intentional panic")
    }
}

/// Remote archive whose reads fail. Reads of stream 2 first block until the mutex is released.
struct HangingArchive(Arc<Mutex<()>>);

impl RowArchive for HangingArchive {
    fn range_at_or_above(&self, _stream: u32, _offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError> {
        Ok(Some((1, 100)))
    }

    fn is_remote(&self, _stream: u32, _offset: i64) -> bool {
        true
    }

    fn read_rows(&self, stream: u32, _: i64, _: i64, _: &mut dyn RowVisitor) -> Result<(), ArchiveReadError> {
        if stream == 2 {
            drop(self.0.lock());
        }
        Err("bucket is unreachable".to_owned().into())
    }
}

#[test]
fn hanging_bucket_blocks_neither_other_reads_nor_shutdown() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let lock = Arc::new(Mutex::new(()));
    let hang = lock.lock().expect("lock is not poisoned");
    let archive = Arc::new(HangingArchive(Arc::clone(&lock)));
    let rig = TestJournal::start_with_archive(dir.path(), &[spec("a"), spec("b"), spec("c")], settings(), archive);
    publish(&rig, 1, 3);
    let waiting: Vec<_> = (0..20).map(|_| rig.request_page(2)).collect();
    // Rows in the journal are still served.
    assert!(matches!(rig.page(1, 1, 4, 1 << 20, None), ReplayPage::Rows { rows: 3, .. }));
    // Reads from another remote location are still answered.
    assert!(
        matches!(rig.page(3, 1, 4, 1 << 20, None), ReplayPage::Failed(reason) if reason.contains("bucket is unreachable"))
    );
    let began = Instant::now();
    rig.stop();
    assert!(began.elapsed() < TEST_TIMEOUT / 2, "{:?}", began.elapsed());
    drop(hang);
    for page in waiting {
        assert!(matches!(page.recv_timeout(TEST_TIMEOUT), Ok(ReplayPage::Failed(_))));
    }
}

#[test]
fn reader_panic_fails_only_the_request() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start_with_archive(dir.path(), &[spec("a")], settings(), Arc::new(PanickingArchive));
    for _ in 0..3 {
        // The journal is empty, so the read goes to the archive.
        let page = rig.page(1, 1, 100, 1 << 20, None);
        assert!(matches!(&page, ReplayPage::Failed(reason) if reason.contains("panicked")), "{page:?}");
    }
    publish(&rig, 1, 3);
    rig.stop();
}
