//! A lake on a real data root: rows go in through the journal, and every way out gives the same rows.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use crossbeam_channel::{bounded, unbounded};
use streamcast_journal::reader::{Page, PageRequest, Readers};
use streamcast_journal::{
    Append, CommitSink, GroupCommit, Job, Journal, JournalSettings, StreamRecord, StreamSpec, open,
};
use streamcast_proto::schema::{Predicate, Schema};
use streamcast_proto::stream::replay::{NotReplayable, Requested, Resolution, ResolveRequest};
use streamcast_proto::wire::RowBatch;
use streamcast_sys::manner::Manner;
use streamcast_sys::telemetry::{StreamCounters, Telemetry};

use super::*;
use crate::catalog::{Tier, Trash};
use crate::documents;

mod faults;
mod hints;
mod neighbours;
mod over;
mod purge;
mod replays;
mod retention;

const SCHEMA: &str =
    r#"{"type":"object","properties":{"id":{"type":"integer"},"note":{"type":["string","null"]}},"required":["id"]}"#;

fn schema() -> Schema {
    Schema::compile(&serde_json::from_str(SCHEMA).expect("json"), true).expect("a schema")
}

fn spec(name: &str, sort_by: &[&str]) -> StreamSpec {
    StreamSpec {
        name: name.to_owned(),
        schema_canonical: schema().canonical().to_owned(),
        sort_by: sort_by.iter().map(|column| (*column).to_owned()).collect(),
        exactly_once: false,
        group_commit: true,
    }
}

struct Quiet(crossbeam_channel::Sender<usize>);

impl CommitSink for Quiet {
    fn wants_frames(&self, _: u32) -> bool {
        false
    }
    fn deliver(&mut self, commit: GroupCommit) {
        let _ = self.0.send(commit.outcomes.len());
    }
    fn claimed(&mut self, _: u32, _: u64, _: u64, _: Option<i64>) {}
    fn claim_failed(&mut self, _: u32, _: u64, _: String) {}
    fn superseded(&mut self, _: u32, _: u64) {}
    fn note(&mut self, _: u64, _: u64, _: u64) {}
}

fn journal(root: &Path, sort_by: &[&str]) -> (Journal, StreamRecord) {
    let mut journal =
        open(root, JournalSettings { wal_reserve_bytes: 1 << 20, ..JournalSettings::default() }).expect("opens");
    let record = journal.declare(&spec("t", sort_by)).expect("declared");
    (journal, record)
}

/// Appends rows with ids `range`, in frames of 50, and stops the writer again.
fn append(root: &Path, sort_by: &[&str], range: std::ops::Range<i64>) {
    let (journal, record) = journal(root, sort_by);
    let (sender, done) = unbounded();
    let writer = journal.start(Box::new(Quiet(sender)), Arc::new(Telemetry::new(1)), None).expect("starts");
    let ids: Vec<i64> = range.collect();
    let frames = ids.chunks(50).len();
    for (frame, ids) in ids.chunks(50).enumerate() {
        let mut rows = RowBatch::default();
        for id in ids {
            rows.body.extend_from_slice(line(*id).as_bytes());
            rows.body.push(b'\n');
            rows.ends.push(rows.body.len() as u32);
        }
        let ts_us = 1_700_000_000_000_000 + frame as i64;
        let job = Job::Append(Append {
            stream: record.id,
            service: 1,
            token: 0,
            claim: None,
            first_seq: None,
            rows,
            frames: 1,
            ts_us,
            insert: None,
        });
        writer.sender().send(job).expect("runs");
    }
    let mut answered = 0;
    while answered < frames {
        answered += done.recv_timeout(std::time::Duration::from_secs(60)).expect("answered");
    }
    writer.stop(std::time::Duration::from_secs(60)).expect("stops");
}

fn line(id: i64) -> String {
    // Ids fall, so that files sorted by id are in another order than offsets.
    format!(r#"{{"id":{},"note":"n{id}"}}"#, -id)
}

fn settings() -> MoverSettings {
    MoverSettings { target_seal_rows: Some(100), compact_min_files: 4, ..MoverSettings::default() }
}

struct Rig {
    journal: Journal,
    record: StreamRecord,
    lake: Lake,
}

fn rig(root: &Path, sort_by: &[&str], published: Option<&str>, replay_published: bool) -> Rig {
    rig_with(root, sort_by, published, replay_published, settings())
}

fn rig_with(
    root: &Path,
    sort_by: &[&str],
    published: Option<&str>,
    replay_published: bool,
    settings: MoverSettings,
) -> Rig {
    let (journal, record) = journal(root, sort_by);
    let root = journal.root().to_owned();
    let declared = documents::Declared { published, ..documents::Declared::default() };
    let document = documents::ensure(&root, &record, &declared).expect("documents");
    let lake = Lake::open(&root, journal.path(), &LakeSettings::default()).expect("opens");
    add(&lake, &record, &document.live_log, replay_published, settings).expect("added");
    Rig { journal, record, lake }
}

fn add(
    lake: &Lake,
    record: &StreamRecord,
    live: &documents::LiveLog,
    replay_published: bool,
    settings: MoverSettings,
) -> Result<(), MoverError> {
    lake.add(&LakeStream {
        record,
        schema: &schema(),
        published: live.published.as_deref().expect("a prefix"),
        start_offset: live.start_offset,
        replay_published,
        settings,
        counters: Arc::new(StreamCounters::new("t", true, Some(record.end_offset))),
    })
}

impl Rig {
    fn flush(&mut self) -> Flushed {
        let flushed = self.lake.flush("t").expect("flushed");
        self.journal.evict(self.record.id, flushed.sealed_end).expect("evicted");
        flushed
    }

    fn readers(&self) -> Readers {
        Readers::start(self.journal.path(), &self.lake.archive(), 1, || (), Arc::new(Telemetry::new(1)))
            .expect("starts")
    }

    fn page(&self, readers: &Readers, from: i64, max_bytes: usize) -> Page {
        let (reply, answer) = bounded(1);
        readers.handle().page(PageRequest {
            stream: self.record.id,
            from,
            until: self.record.end_offset,
            max_bytes,
            allowance: None,
            filter: None,
            asker: None,
            reply: Box::new(move |page| reply.send(page).unwrap_or_default()),
        });
        answer.recv_timeout(std::time::Duration::from_secs(60)).expect("answered")
    }

    /// Ids and offsets of a whole replay from `from`.
    fn replay(&self, from: i64, max_bytes: usize) -> Vec<(i64, i64)> {
        let readers = self.readers();
        let (mut next, mut all) = (from, Vec::new());
        loop {
            let page = self.page(&readers, next, max_bytes);
            let Page::Rows { frames, next: after, done, .. } = page else { panic!("{page:?}") };
            let mut rest = &frames[..];
            while !rest.is_empty() {
                let header = if rest[1] < 126 { 2 } else { 4 };
                let length =
                    if rest[1] < 126 { usize::from(rest[1]) } else { usize::from(rest[2]) << 8 | usize::from(rest[3]) };
                let text = std::str::from_utf8(&rest[header..header + length]).expect("text");
                let (offset, _, row) = serde_json::from_str::<(i64, i64, serde_json::Value)>(text).expect("a row");
                let id = -row["id"].as_i64().expect("an id");
                assert!(text.ends_with(&format!(",{}]", line(id))), "{text} is not byte for byte the row");
                all.push((offset, id));
                rest = &rest[header + length..];
            }
            next = after;
            if done {
                return all;
            }
        }
    }

    fn resolve(&self, offset: i64) -> Resolution {
        let (reply, answer) = bounded(1);
        let offset = if offset == 0 { Requested::Earliest } else { Requested::At(offset) };
        let request = ResolveRequest { offset, frontier: self.record.end_offset, floor: None, max_replay: Some(5_000) };
        let readers = self.readers();
        let _asker = readers.handle().resolve(
            self.record.id,
            request,
            Box::new(move |answer| reply.send(answer).unwrap_or_default()),
        );
        answer.recv_timeout(std::time::Duration::from_secs(60)).expect("answered")
    }

    fn table_rows(&self) -> u64 {
        let mut table = self.lake.table("t").expect("opens").expect("a table");
        self.lake.block_on(table.row_count()).expect("counted")
    }
}

fn offsets(range: std::ops::Range<i64>) -> Vec<(i64, i64)> {
    range.map(|offset| (offset, offset)).collect()
}

#[test]
fn rows_move_through_all_tiers_and_a_replay_sees_one_sequence() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), sort_by, 1..1_001);
        let mut here = rig(dir.path(), sort_by, None, false);
        assert_eq!(here.flush(), Flushed { sealed_end: 1_001, published_end: 1_001, rows: 1_000 });
        assert_eq!(here.lake.view("t").expect("there").files.len(), 10);
        assert_eq!(here.replay(1, 777), offsets(1..1_001));
        assert_eq!(here.table_rows(), 1_000);
        drop(here);
        append(dir.path(), sort_by, 1_001..1_101);
        let mut here = rig(dir.path(), sort_by, None, false);
        assert_eq!(here.replay(950, 1 << 20), offsets(950..1_101));
        assert_eq!(here.resolve(0), Resolution::Serve { start: 1 });
        here.flush();
        here.lake.compact("t").expect("merged");
        let view = here.lake.view("t").expect("there");
        assert!(view.files.len() < 5, "{view:?}");
        assert_eq!((view.rows(), view.sealed_end), (1_100, 1_101));
        assert_eq!(view.files[0].tier, Tier::Compacted);
        assert_eq!(here.table_rows(), 1_100);
        assert_eq!(here.replay(1, 4_096), offsets(1..1_101));
        // Nothing is left to do.
        assert_eq!(here.flush().rows, 0);
        here.lake.clean("t").expect("cleaned");
        assert_eq!(here.replay(1, 4_096), offsets(1..1_101));
    }
}

#[test]
fn an_evicted_row_is_readable_only_where_replays_read_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    assert_eq!(here.lake.evict("t").expect("evicted"), 3);
    assert_eq!(here.resolve(0), Resolution::Serve { start: 251 });
    let evicted = Resolution::Refuse(NotReplayable::Evicted { offset: 7, earliest: 251 });
    assert_eq!(here.resolve(7), evicted);
    drop(here);
    let here = rig(dir.path(), &[], None, true);
    assert_eq!(here.resolve(7), Resolution::Serve { start: 7 });
    assert_eq!(here.replay(1, 500), offsets(1..251));
}

#[test]
fn a_table_elsewhere_gets_copies_and_is_read_when_the_copies_here_are_gone() {
    let dir = tempfile::tempdir().expect("a directory");
    let elsewhere = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}/pub", elsewhere.path().display());
    append(dir.path(), &[], 1..251);
    let mut here = rig(dir.path(), &[], Some(&prefix), true);
    here.flush();
    assert!(elsewhere.path().join("pub/t/t/metadata/version-hint.text").exists());
    assert_eq!(here.table_rows(), 250);
    here.lake.evict("t").expect("evicted");
    assert_eq!(here.replay(1, 1 << 20), offsets(1..251));
}

#[test]
fn a_table_that_is_gone_is_made_again_of_files_that_are_here_and_of_no_fewer() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = dir.path().join("t/t/published/t");
    append(dir.path(), &[], 1..251);
    rig(dir.path(), &[], None, false).flush();
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    append(dir.path(), &[], 251..301);
    let mut here = rig(dir.path(), &[], None, false);
    assert_eq!(here.flush().published_end, 301);
    assert_eq!(here.table_rows(), 300);
    // While nothing waits it is found out as well, and an earlier state counts for what it has.
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    drop(here);
    let mut here = rig(dir.path(), &[], None, false);
    here.lake.recall("t").expect("all are here");
    let view = here.lake.view("t").expect("there");
    assert_eq!((view.published_end, view.files.iter().filter(|file| file.published).count()), (1, 0));
    here.flush();
    assert_eq!(here.table_rows(), 300);
    drop(here);
    let file = rig(dir.path(), &[], None, false).lake.view("t").expect("there").files[0].path.clone().expect("here");
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    std::fs::remove_file(file).expect("removed");
    append(dir.path(), &[], 301..311);
    let here = rig(dir.path(), &[], None, false);
    for _ in 0..2 {
        let error = here.lake.flush("t").expect_err("rows would be missing");
        assert!(matches!(error, MoverError::Lost { from: 1, to: 101, .. }), "{error}");
        assert!(here.lake.table("t").expect("read").is_none(), "none is begun");
    }
}

#[test]
fn a_stream_that_has_left_is_not_said_to_have_no_matching_row() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let here = rig(dir.path(), &[], None, false);
    here.lake.remove(here.record.id);
    assert!(here.lake.find_unreplayed(here.record.id, Arc::new(Predicate::everything()), 1).is_err());
}

#[test]
fn a_stream_keeps_its_rows_where_another_had_its_name() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..801);
    rig(dir.path(), &[], None, false).flush();
    // It was deleted, but for what the catalog has of it.
    std::fs::remove_dir_all(dir.path().join("t")).expect("removed");
    for name in ["journal.db", "journal.db-wal", "journal.db-shm"] {
        let _is_gone = std::fs::remove_file(dir.path().join(name));
    }
    append(dir.path(), &[], 1..301);
    let mut here = rig(dir.path(), &[], None, false);
    let flushed = here.flush();
    assert_eq!((flushed.rows, flushed.sealed_end, flushed.published_end), (300, 301, 301));
    assert_eq!(here.replay(1, 1 << 20), offsets(1..301));
}

#[test]
fn a_stream_whose_next_rows_count_as_sealed_takes_none() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    let log = here.lake.view("t").expect("there").id;
    here.lake.catalog().leave_out(log, 12).expect("as if the journal were of an earlier day");
    let live = documents::Documents::read_home(here.lake.root(), "t").expect("read").expect("there").document.live_log;
    let refused = add(&here.lake, &here.record, &live, false, settings()).expect_err("row 11 would be lost");
    assert!(matches!(refused, MoverError::Ahead { sealed_end: 12, end: 11, .. }), "{refused}");
}

#[test]
fn files_that_the_catalog_has_forgotten_are_not_taken_for_leftovers() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    let (root, record) = (here.lake.root().to_owned(), here.record.clone());
    let file = here.lake.view("t").expect("there").files[0].path.clone().expect("here");
    drop(here);
    for name in ["lake.db", "lake.db-wal", "lake.db-shm"] {
        let _ = std::fs::remove_file(root.join(name));
    }
    let lake = Lake::open(&root, &root.join("journal.db"), &LakeSettings::default()).expect("opens");
    let live = documents::Documents::read_home(&root, "t").expect("read").expect("there").document.live_log;
    let refused = add(&lake, &record, &live, false, settings()).expect_err("rows 1 to 10 would be lost");
    assert!(
        matches!(&refused, MoverError::Forgotten { from: 1, to: 11, file: named, .. } if *named == file),
        "{refused}"
    );
}

#[test]
fn a_sealed_file_that_was_cut_does_not_get_into_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let here = rig(dir.path(), &[], None, false);
    let table = here.lake.root().join("t/t/published/t");
    std::fs::create_dir_all(&table).expect("made");
    std::fs::write(table.join("metadata"), "").expect("in the way");
    here.lake.flush("t").expect_err("it is sealed and not published");
    std::fs::remove_file(table.join("metadata")).expect("out of the way");
    let file = here.lake.view("t").expect("there").files[0].path.clone().expect("here");
    let whole = std::fs::read(&file).expect("read");
    std::fs::write(&file, &whole[..100]).expect("cut");
    assert!(matches!(here.lake.publish("t"), Err(MoverError::FileGone { .. })));
    std::fs::write(&file, whole).expect("put back");
    here.lake.publish("t").expect("published");
}

#[test]
fn a_replay_gives_every_row_before_a_damaged_file() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    let second = Arc::clone(&here.lake.view("t").expect("there").files[1]);
    std::fs::write(second.path.as_ref().expect("here"), "damaged").expect("written");
    let readers = here.readers();
    let page = here.page(&readers, 1, 1 << 20);
    assert!(matches!(page, Page::Rows { next, done: false, .. } if next == second.start), "{page:?}");
    assert!(matches!(here.page(&readers, second.start, 1 << 20), Page::Failed(_)));
}

#[test]
fn what_a_crash_left_is_deleted_or_completed() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..801);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    // Before it was recorded: a file that was noted, and one without a name.
    let directory = dir.path().canonicalize().expect("there").join("t/t/published/t/data/sealed");
    let orphan = directory.join("801-900-aaaaaaaa.parquet");
    let log = here.lake.view("t").expect("there").id;
    here.lake.catalog().intend(log, Tier::Sealed, &orphan, (801, 900)).expect("noted");
    let nameless = directory.join("x.parquet.tmp");
    for path in [&orphan, &nameless] {
        std::fs::write(path, "PAR1").expect("written");
    }
    drop(here);
    let here = rig(dir.path(), &[], None, false);
    assert!(!orphan.exists() && !nameless.exists());
    assert_eq!(here.lake.catalog().intents().expect("read"), []);
    assert_eq!(here.replay(1, 1 << 20), offsets(1..801));
}

#[test]
fn rows_that_come_wait_for_those_that_go_only_when_very_many_are_left() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let here = rig(dir.path(), &[], None, false);
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let manners = || [false, true].map(|awaited| seal::manner(seal::overdue_bytes(&shared, &stream), awaited));
    assert_eq!(manners(), [Manner::Patient, Manner::Brisk]);
    stream.counters.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert_eq!(manners(), [Manner::Hurried; 2]);
    stream.counters.frame_bytes_total.fetch_sub(2 << 30, Relaxed);
    assert_eq!(manners(), [Manner::Patient, Manner::Brisk]);
    drop(here);
    let here = rig_with(dir.path(), &[], None, false, MoverSettings { maintain: false, ..settings() });
    here.lake.moved("t").counters.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert!(
        seal::overdue_bytes(&here.lake.shared(), &here.lake.moved("t")) < 0,
        "what stays in the journal does not count"
    );
    drop(here);
    let here = rig_with(dir.path(), &[], None, false, MoverSettings { target_seal_bytes: 1 << 30, ..settings() });
    here.lake.moved("t").counters.frame_bytes_total.fetch_add(5 << 28, Relaxed);
    assert!(seal::overdue_bytes(&here.lake.shared(), &here.lake.moved("t")) < 0, "nor what is no whole file yet");
}

#[test]
fn the_writer_makes_pauses_until_the_last_seal_is_through() {
    let (telemetry, count) = (Telemetry::new(1), Mutex::new(0));
    let overdue_bytes = || telemetry.writer.overdue_bytes.load(Relaxed);
    let one = seal::Slowed::begin(&telemetry, &count, 5);
    let other = seal::Slowed::begin(&telemetry, &count, 7);
    drop(one);
    assert_eq!(overdue_bytes(), 7);
    drop(other);
    assert_eq!(overdue_bytes(), 0);
    drop(seal::Slowed::begin(&telemetry, &count, -3));
    assert_eq!(overdue_bytes(), 0);
}

#[test]
fn a_seal_that_ends_takes_no_pauses_from_one_that_begins() {
    let (telemetry, count) = (Telemetry::new(1), Mutex::new(0));
    let seals = || {
        for _ in 0..200_000 {
            let _slowed = seal::Slowed::begin(&telemetry, &count, 5);
            assert_eq!(telemetry.writer.overdue_bytes.load(Relaxed), 5);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(seals);
        seals();
    });
}

#[test]
fn missing_rows_stop_the_seal() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..101);
    append(dir.path(), &[], 101..301);
    let file = rusqlite::Connection::open(dir.path().join("journal.db")).expect("opens");
    file.execute("DELETE FROM batches_1 WHERE first_offset = (SELECT min(first_offset) FROM batches_1)", [])
        .expect("deleted");
    drop(file);
    let here = rig(dir.path(), &[], None, false);
    let error = here.lake.flush("t").expect_err("rows are missing");
    assert!(matches!(error, MoverError::RowsMissing { from: 1, .. }), "{error}");
    assert!(matches!(here.lake.flush("other"), Err(MoverError::Unknown(_))));
}

#[test]
fn a_stop_waits_for_no_seal_that_nobody_waited_for() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    moved.stopped.store(true, Relaxed);
    let seal = |awaited| here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, awaited)).expect("no error");
    assert_eq!((seal(false), seal(true)), (0, 250));
}

#[test]
fn the_trash_is_emptied_once_however_many_streams_look() {
    let dir = tempfile::tempdir().expect("a directory");
    let here = rig(dir.path(), &[], None, false);
    let (shared, log) = (here.lake.shared(), here.lake.moved("t").log);
    for number in 0..50 {
        let path = dir.path().join(format!("{number}.parquet"));
        std::fs::write(&path, "").expect("written");
        shared.catalog.discard(&Trash { uri: format!("file://{}", path.display()), log }, 0).expect("noted");
    }
    let all = futures_util::future::try_join_all((0..8).map(|_| clean::empty_trash(&shared)));
    assert_eq!(here.lake.block_on(all).expect("deleted").iter().map(|one| one.deleted).sum::<usize>(), 50);
    assert!(!dir.path().join("49.parquet").exists());
}

#[test]
fn what_waits_for_the_table_becomes_one_file_first() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), sort_by, 1..1_001);
        let mut here = rig(dir.path(), sort_by, None, false);
        let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
        here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("sealed");
        assert_eq!(here.lake.view("t").expect("there").files.len(), 10);
        assert_eq!(here.lake.block_on(gather::gather(&shared, &moved)).expect("gathered"), 10);
        let view = here.lake.view("t").expect("there");
        assert_eq!((view.files.len(), view.files[0].tier, view.rows()), (1, Tier::Compacted, 1_000));
        // Its parts stay for replays that are about to open them.
        assert_eq!(shared.catalog.trash_of(moved.log).expect("read").len(), 10);
        assert_eq!(here.lake.block_on(gather::gather(&shared, &moved)).expect("nothing to do"), 0);
        here.flush();
        let mut table = here.lake.table("t").expect("opens").expect("a table");
        assert_eq!(here.lake.block_on(table.files()).expect("read").len(), 1);
        assert_eq!((table.snapshot_count(), here.table_rows()), (1, 1_000));
        assert_eq!(here.replay(1, 4_096), offsets(1..1_001));
    }
}

#[test]
fn a_file_that_the_table_has_unnoticed_is_not_merged_away() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..101);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        seal::seal_all(&shared, &moved, i64::MAX, true).await.expect("sealed");
        let files = shared.catalog.data_files(moved.log, &[1]).expect("described");
        let mut slot = moved.table.lock().await;
        let table = publish::open(&shared, &moved, &mut slot).await.expect("made");
        table.append(&files, &publish::commit(&shared, &moved)).await.expect("the table has it");
    });
    // The process dies before the catalog knows. The next one cannot reach the table at first.
    drop((here, shared, moved));
    append(dir.path(), &[], 101..801);
    let mut here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    moved.reachable.store(false, Relaxed);
    here.lake.block_on(async {
        seal::seal_all(&shared, &moved, i64::MAX, true).await.expect("sealed");
        assert_eq!(gather::gather(&shared, &moved).await.expect("gathered"), 7);
        while compact::compact(&shared, &moved).await.expect("merged") {}
    });
    let starts: Vec<i64> = here.lake.view("t").expect("there").files.iter().map(|file| file.start).collect();
    assert_eq!(starts, [1, 101]);
    here.flush();
    assert_eq!(here.table_rows(), 800);
    assert_eq!(here.replay(1, 4_096), offsets(1..801));
}
