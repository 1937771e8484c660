//! Maintenance tests on a real data root: rows are appended through the journal and compared after replay and in the
//! table.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crossbeam_channel::{bounded, unbounded};
use streamcast_journal::{
    AppendRequest, Command, CommitResultListener, GroupCommitResult, Journal, JournalAccess as _, JournalSettings,
    ReaderPool, ReplayPage, ReplayPageRequest, RowPage, WriterJob, open_journal,
};
use streamcast_proto::{
    CompiledFilter, DurableStreamSpec, JournalStreamMetadata, ReplayDecision, ReplayRefusal, ReplayStartPosition,
    ReplayStartRequest, RowBatch, Schema,
};
use streamcast_sys::{ProcessState, SharedStreamState};
use streamcast_table::{IcebergTable, TableError};

use super::*;
use crate::catalog::{ParquetFileOrigin, TrashEntry};
use crate::maintenance::compaction::{merge, pre_publish};
use crate::maintenance::gc::cleanup;
use crate::maintenance::pipeline::{publishing, sealing};
use crate::metadata;

mod backups;
mod disk_pressure;
mod expiry;
mod faults;
mod finished;
mod isolation;
mod purges;
mod replay_cursors;
mod scheduling;
mod throttle;
mod version_hint;

const SCHEMA: &str =
    r#"{"type":"object","properties":{"id":{"type":"integer"},"note":{"type":["string","null"]}},"required":["id"]}"#;

fn schema() -> Schema {
    Schema::compile(&serde_json::from_str(SCHEMA).expect("json"), true).expect("a schema")
}

fn spec(name: &str, sort_by: &[&str]) -> DurableStreamSpec {
    DurableStreamSpec {
        name: name.to_owned(),
        schema_canonical: schema().canonical().to_owned(),
        sort_by: sort_by.iter().map(|column| (*column).to_owned()).collect(),
        exactly_once: false,
        group_commit: true,
    }
}

struct CountingSink(crossbeam_channel::Sender<usize>);

impl CommitResultListener for CountingSink {
    fn wants_frames(&self, _: u32) -> bool {
        false
    }
    fn deliver(&mut self, commit: GroupCommitResult) {
        let _ = self.0.send(commit.outcomes.len());
    }
    fn claimed(&mut self, _: u32, _: u64, _: streamcast_proto::PublisherSequenceMark) {}
    fn claim_failed(&mut self, _: u32, _: u64, _: String) {}
    fn superseded(&mut self, _: u32, _: u64) {}
    fn set_interest(&mut self, _: u32, _: usize, _: bool) {}
}

fn journal(root: &Path, sort_by: &[&str]) -> (Journal, JournalStreamMetadata) {
    let mut journal = open_journal(root, JournalSettings { wal_reserve_bytes: 1 << 20, ..JournalSettings::default() })
        .expect("opens");
    let record = journal.declare(&spec("t", sort_by)).expect("declared");
    (journal, record)
}

/// Starts the writer, appends rows with the ids `range` in batches of 50, and stops the writer.
fn append(root: &Path, sort_by: &[&str], range: std::ops::Range<i64>) {
    let (journal, record) = journal(root, sort_by);
    let (sender, done) = unbounded();
    let writer = journal.start(Box::new(CountingSink(sender)), Arc::new(ProcessState::new(1)), None).expect("starts");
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
        let job = WriterJob::Append(AppendRequest {
            stream: record.id,
            generation: 1,
            token: 0,
            claim: None,
            first_seq: None,
            rows,
            frames: Default::default(),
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
    // Negate the id, so that sorting by id reverses the offset order.
    format!(r#"{{"id":{},"note":"n{id}"}}"#, -id)
}

fn settings() -> MaintenanceSettings {
    MaintenanceSettings { target_seal_rows: Some(100), compact_min_files: 4, ..MaintenanceSettings::default() }
}

struct LakeFixture {
    journal: Journal,
    record: JournalStreamMetadata,
    lake: TableMaintenanceService,
}

fn fixture(root: &Path, sort_by: &[&str], published: Option<&str>, replay_published: bool) -> LakeFixture {
    fixture_with(root, sort_by, published, replay_published, settings())
}

fn fixture_with(
    root: &Path,
    sort_by: &[&str],
    published: Option<&str>,
    replay_published: bool,
    settings: MaintenanceSettings,
) -> LakeFixture {
    let (journal, record) = journal(root, sort_by);
    let root = journal.root().to_owned();
    let declared = metadata::MetadataInitOptions { published, ..metadata::MetadataInitOptions::default() };
    let metadata = metadata::ensure_metadata(&root, &record, &declared).expect("metadata");
    let lake =
        TableMaintenanceService::open(&root, journal.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
    register(&lake, &record, &metadata.live_log, replay_published, settings).expect("added");
    LakeFixture { journal, record, lake }
}

fn register(
    lake: &TableMaintenanceService,
    record: &JournalStreamMetadata,
    live: &streamcast_table::LiveLogMetadata,
    replay_published: bool,
    settings: MaintenanceSettings,
) -> Result<(), MaintenanceError> {
    lake.register(&StreamMaintenanceParams {
        record,
        schema: &schema(),
        published: live.published.as_deref().expect("a prefix"),
        start_offset: live.start_offset,
        replay_published,
        settings,
        shared: Arc::new(SharedStreamState::new("t", true, Some(record.end_offset))),
    })
}

impl TableMaintenanceService {
    /// Opens the Iceberg table of a stream's live log. Returns `None` if it does not exist yet.
    fn table(&self, stream: &str) -> Result<Option<IcebergTable>, TableError> {
        self.block_on(IcebergTable::open_for_read(self.store(), &self.stream_state(stream).location))
    }
}

impl LakeFixture {
    fn flush(&mut self) -> FlushOutcome {
        let flushed = self.lake.flush("t").expect("flushed");
        self.journal.apply(Command::Evict { stream: self.record.id, below: flushed.sealed_end }).expect("evicted");
        flushed
    }

    fn readers(&self) -> ReaderPool {
        ReaderPool::start(self.journal.path(), &self.lake.archive(), 1, || (), Arc::new(ProcessState::new(1)))
            .expect("starts")
    }

    fn page(&self, readers: &ReaderPool, from: i64, max_bytes: usize) -> ReplayPage {
        let (reply, answer) = bounded(1);
        readers.handle().page(ReplayPageRequest {
            stream: self.record.id,
            from,
            until: self.record.end_offset,
            max_bytes,
            budget: None,
            filter: None,
            requester: None,
            encoder: RowPage::default(),
            reply: Box::new(move |page| reply.send(page).unwrap_or_default()),
        });
        answer.recv_timeout(std::time::Duration::from_secs(60)).expect("answered")
    }

    /// Replays from `from` to the end and returns each row's offset and id.
    fn replay(&self, from: i64, max_bytes: usize) -> Vec<(i64, i64)> {
        let readers = self.readers();
        let (mut next, mut all) = (from, Vec::new());
        loop {
            let page = self.page(&readers, next, max_bytes);
            let ReplayPage::Rows { data, next: after, done, .. } = page else { panic!("{page:?}") };
            for row in data.iter() {
                let id = -serde_json::from_slice::<serde_json::Value>(row.json).expect("a row")["id"]
                    .as_i64()
                    .expect("an id");
                assert_eq!(row.json, line(id).as_bytes());
                all.push((row.offset, id));
            }
            next = after;
            if done {
                return all;
            }
        }
    }

    fn resolve(&self, offset: i64) -> ReplayDecision {
        let (reply, answer) = bounded(1);
        let offset = if offset == 0 { ReplayStartPosition::Earliest } else { ReplayStartPosition::At(offset) };
        let request = ReplayStartRequest { offset, frontier: self.record.end_offset, max_replay: Some(5_000) };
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
fn replay_is_contiguous_across_seal_and_compaction() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), sort_by, 1..1_001);
        let mut env = fixture(dir.path(), sort_by, None, false);
        assert_eq!(
            env.flush(),
            FlushOutcome { sealed_end: 1_001, published_end: 1_001, evictable_end: 1_001, rows: 1_000 }
        );
        assert_eq!(env.lake.view("t").expect("present").files.len(), 10);
        assert_eq!(env.replay(1, 777), offsets(1..1_001));
        assert_eq!(env.table_rows(), 1_000);
        drop(env);
        append(dir.path(), sort_by, 1_001..1_101);
        let mut env = fixture(dir.path(), sort_by, None, false);
        assert_eq!(env.replay(950, 1 << 20), offsets(950..1_101));
        assert_eq!(env.resolve(0), ReplayDecision::Serve { start: 1 });
        env.flush();
        env.lake.compact("t").expect("merged");
        let view = env.lake.view("t").expect("present");
        assert!(view.files.len() < 5, "{view:?}");
        assert_eq!((view.rows(), view.sealed_end), (1_100, 1_101));
        assert_eq!(view.files[0].tier, ParquetFileOrigin::Compacted);
        assert_eq!(env.table_rows(), 1_100);
        assert_eq!(env.replay(1, 4_096), offsets(1..1_101));
        // A second flush has no rows to seal.
        assert_eq!(env.flush().rows, 0);
        env.lake.clean("t").expect("cleaned");
        assert_eq!(env.replay(1, 4_096), offsets(1..1_101));
    }
}

#[test]
fn evicted_rows_need_replay_published() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    assert_eq!(env.lake.evict("t").expect("evicted"), 3);
    let evicted = |offset| ReplayDecision::Refuse(ReplayRefusal::Evicted { offset, earliest: 251 });
    assert_eq!([env.resolve(0), env.resolve(7)], [evicted(1), evicted(7)]);
    drop(env);
    let env = fixture(dir.path(), &[], None, true);
    assert_eq!(env.resolve(7), ReplayDecision::Serve { start: 7 });
    assert_eq!(env.replay(1, 500), offsets(1..251));
}

#[test]
fn external_table_is_replayed_after_eviction() {
    let dir = tempfile::tempdir().expect("a directory");
    let elsewhere = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}/pub", elsewhere.path().display());
    append(dir.path(), &[], 1..251);
    let mut env = fixture(dir.path(), &[], Some(&prefix), true);
    env.flush();
    assert!(elsewhere.path().join("pub/t/t/metadata/version-hint.text").exists());
    assert_eq!(env.table_rows(), 250);
    env.lake.evict("t").expect("evicted");
    assert_eq!(env.replay(1, 1 << 20), offsets(1..251));
}

#[test]
fn deleted_table_is_rebuilt_only_from_complete_local_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let table = dir.path().join("t/t/published/t");
    append(dir.path(), &[], 1..251);
    fixture(dir.path(), &[], None, false).flush();
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    append(dir.path(), &[], 251..301);
    let mut env = fixture(dir.path(), &[], None, false);
    assert_eq!(env.flush().published_end, 301);
    assert_eq!(env.table_rows(), 300);
    // The loss is also detected when no new files are waiting to be published.
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    drop(env);
    let mut env = fixture(dir.path(), &[], None, false);
    env.lake.detect_lost_files("t").expect("all files are local");
    let view = env.lake.view("t").expect("present");
    assert_eq!((view.published_end, view.files.iter().filter(|file| file.published).count()), (1, 0));
    env.flush();
    assert_eq!(env.table_rows(), 300);
    drop(env);
    let file =
        fixture(dir.path(), &[], None, false).lake.view("t").expect("present").files[0].path.clone().expect("local");
    std::fs::remove_dir_all(table.join("metadata")).expect("removed");
    std::fs::remove_file(file).expect("removed");
    append(dir.path(), &[], 301..311);
    let env = fixture(dir.path(), &[], None, false);
    for _ in 0..2 {
        let error = env.lake.flush("t").expect_err("rows would be missing");
        assert!(matches!(error, MaintenanceError::TableLostRows { from: 1, to: 101, .. }), "{error}");
        assert!(env.lake.table("t").expect("read").is_none(), "no table is created");
    }
}

#[test]
fn search_fails_for_unregistered_stream() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let env = fixture(dir.path(), &[], None, false);
    env.lake.unregister(env.record.id);
    assert!(env.lake.find_unreplayable(env.record.id, Arc::new(CompiledFilter::match_all()), 1).is_err());
}

#[test]
fn stream_with_reused_name_keeps_its_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..801);
    fixture(dir.path(), &[], None, false).flush();
    // Simulate a deleted stream whose catalog entries remain.
    std::fs::remove_dir_all(dir.path().join("t")).expect("removed");
    for name in ["journal.db", "journal.db-wal", "journal.db-shm"] {
        let _is_gone = std::fs::remove_file(dir.path().join(name));
    }
    append(dir.path(), &[], 1..301);
    let mut env = fixture(dir.path(), &[], None, false);
    let flushed = env.flush();
    assert_eq!((flushed.rows, flushed.sealed_end, flushed.published_end), (300, 301, 301));
    assert_eq!(env.replay(1, 1 << 20), offsets(1..301));
}

#[test]
fn catalog_ahead_of_journal_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    let log = env.lake.view("t").expect("present").id;
    env.lake.catalog().skip_to_offset(log, 12).expect("sealed offset moved past the journal");
    let live =
        metadata::MetadataStore::read_local(env.lake.root(), "t").expect("read").expect("present").metadata.live_log;
    let refused = register(&env.lake, &env.record, &live, false, settings()).expect_err("row 11 would be lost");
    assert!(matches!(refused, MaintenanceError::CatalogAhead { sealed_end: 12, end: 11, .. }), "{refused}");
}

#[test]
fn lost_catalog_is_rejected_instead_of_deleting_files() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    let (root, record) = (env.lake.root().to_owned(), env.record.clone());
    let file = env.lake.view("t").expect("present").files[0].path.clone().expect("local");
    drop(env);
    for name in ["lake.db", "lake.db-wal", "lake.db-shm"] {
        let _ = std::fs::remove_file(root.join(name));
    }
    let lake = TableMaintenanceService::open(&root, &root.join("journal.db"), &MaintenanceRuntimeSettings::default())
        .expect("opens");
    let live = metadata::MetadataStore::read_local(&root, "t").expect("read").expect("present").metadata.live_log;
    let refused = register(&lake, &record, &live, false, settings()).expect_err("rows 1 to 10 would be lost");
    assert!(
        matches!(&refused, MaintenanceError::CatalogBehind { from: 1, to: 11, file: named, .. } if *named == file),
        "{refused}"
    );
}

#[test]
fn truncated_file_is_not_published() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let env = fixture(dir.path(), &[], None, false);
    let table = env.lake.root().join("t/t/published/t");
    std::fs::create_dir_all(&table).expect("created");
    std::fs::write(table.join("metadata"), "").expect("blocker created");
    env.lake.flush("t").expect_err("it is sealed and not published");
    std::fs::remove_file(table.join("metadata")).expect("blocker removed");
    let file = env.lake.view("t").expect("present").files[0].path.clone().expect("local");
    let whole = std::fs::read(&file).expect("read");
    std::fs::write(&file, &whole[..100]).expect("truncated");
    assert!(matches!(env.lake.publish("t"), Err(MaintenanceError::UnpublishedFileMissing { .. })));
    std::fs::write(&file, whole).expect("restored");
    env.lake.publish("t").expect("published");
}

#[test]
fn replay_returns_rows_before_corrupt_file() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    let second = Arc::clone(&env.lake.view("t").expect("present").files[1]);
    std::fs::write(second.path.as_ref().expect("local"), "corrupt").expect("written");
    let readers = env.readers();
    let page = env.page(&readers, 1, 1 << 20);
    assert!(matches!(page, ReplayPage::Rows { next, done: false, .. } if next == second.start), "{page:?}");
    assert!(matches!(env.page(&readers, second.start, 1 << 20), ReplayPage::Failed(_)));
}

#[test]
fn registration_deletes_crash_leftovers() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..801);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    // Simulate a crash during a seal: one file has a write intent, another still has its temporary name.
    let directory = dir.path().canonicalize().expect("present").join("t/t/published/t/data/sealed");
    let orphan = directory.join("801-900-aaaaaaaa.parquet");
    let log = env.lake.view("t").expect("present").id;
    env.lake.catalog().record_intent(log, ParquetFileOrigin::Sealed, &orphan, (801, 900)).expect("recorded");
    let nameless = directory.join("x.parquet.tmp");
    for path in [&orphan, &nameless] {
        std::fs::write(path, "PAR1").expect("written");
    }
    drop(env);
    let env = fixture(dir.path(), &[], None, false);
    assert!(!orphan.exists() && !nameless.exists());
    assert_eq!(env.lake.catalog().intents().expect("read"), []);
    assert_eq!(env.replay(1, 1 << 20), offsets(1..801));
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
    let env = fixture(dir.path(), &[], None, false);
    let error = env.lake.flush("t").expect_err("rows are missing");
    assert!(matches!(error, MaintenanceError::RowsMissing { from: 1, .. }), "{error}");
    assert!(matches!(env.lake.flush("other"), Err(MaintenanceError::StreamNotRegistered(_))));
}

#[test]
fn shutdown_skips_background_seals() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    state.stopped.store(true, Relaxed);
    let seal = |awaited| env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, awaited)).expect("no error");
    assert_eq!((seal(false), seal(true)), (0, 250));
}

#[test]
fn concurrent_trash_passes_delete_each_file_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let env = fixture(dir.path(), &[], None, false);
    let (context, log) = (env.lake.context(), env.lake.stream_state("t").log);
    for number in 0..50 {
        let path = dir.path().join(format!("{number}.parquet"));
        std::fs::write(&path, "").expect("written");
        context
            .catalog
            .add_to_trash(&TrashEntry { uri: format!("file://{}", path.display()), log }, 0)
            .expect("recorded");
    }
    let domain = &env.lake.stream_state("t").domain;
    let all = futures_util::future::try_join_all((0..8).map(|_| cleanup::empty_trash(&context, domain)));
    assert_eq!(env.lake.block_on(all).expect("deleted").iter().map(|one| one.deleted).sum::<usize>(), 50);
    assert!(!dir.path().join("49.parquet").exists());
}

#[test]
fn unpublished_files_are_merged_before_publishing() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), sort_by, 1..1_001);
        let mut env = fixture(dir.path(), sort_by, None, false);
        let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
        env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("sealed");
        assert_eq!(env.lake.view("t").expect("present").files.len(), 10);
        assert_eq!(env.lake.block_on(pre_publish::compact_unpublished(&context, &state)).expect("merged"), 10);
        let view = env.lake.view("t").expect("present");
        assert_eq!((view.files.len(), view.files[0].tier, view.rows()), (1, ParquetFileOrigin::Compacted, 1_000));
        // The inputs stay in the trash for replays that are about to open them.
        assert_eq!(context.catalog.trash_of(state.log).expect("read").len(), 10);
        assert_eq!(env.lake.block_on(pre_publish::compact_unpublished(&context, &state)).expect("nothing to do"), 0);
        env.flush();
        let mut table = env.lake.table("t").expect("opens").expect("a table");
        assert_eq!(env.lake.block_on(table.files()).expect("read").len(), 1);
        assert_eq!((table.snapshot_count(), env.table_rows()), (1, 1_000));
        assert_eq!(env.replay(1, 4_096), offsets(1..1_001));
    }
}

#[test]
fn file_with_commit_in_doubt_is_not_merged() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..101);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        sealing::seal_all(&context, &state, i64::MAX, true).await.expect("sealed");
        let files = context.catalog.data_files(state.log, &[1]).expect("described");
        let mut slot = state.table.lock().await;
        let table = publishing::open_or_create_table(&context, &state, &mut slot).await.expect("created");
        table.append(&files, &publishing::commit_options(&state)).await.expect("the table has it");
    });
    // Simulate a crash before the catalog update, followed by a startup that cannot reach the table.
    drop((env, context, state));
    append(dir.path(), &[], 101..801);
    let mut env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    state.reachable.store(false, Relaxed);
    env.lake.block_on(async {
        sealing::seal_all(&context, &state, i64::MAX, true).await.expect("sealed");
        assert_eq!(pre_publish::compact_unpublished(&context, &state).await.expect("merged"), 7);
        while merge::compact_once(&context, &state).await.expect("merged") {}
    });
    let starts: Vec<i64> = env.lake.view("t").expect("present").files.iter().map(|file| file.start).collect();
    assert_eq!(starts, [1, 101]);
    env.flush();
    assert_eq!(env.table_rows(), 800);
    assert_eq!(env.replay(1, 4_096), offsets(1..801));
}
