//! Lifecycle tests on an offline data root.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use streamcast_columnar::IngestOptions;
use streamcast_journal::{Command, JournalAccess as _, JournalError, JournalSettings, open_journal};
use streamcast_proto::{DurableStreamSpec, JournalStreamMetadata, Schema};
use streamcast_sys::now_us;
use streamcast_table::{IcebergTable, InputFile, PendingRetentionDeletion, StreamMetadata, UNKNOWN_TIMESTAMPS};

use super::reconciliation::reconcile_journal;
use super::retention::run_retention;
use super::retention_floor::{AgeCutoff, first_offset_newer_than};
use super::*;
use crate::MetadataError;
use crate::lifecycle::finish_log;
use crate::lifecycle::recovery::restore;
use crate::maintenance::{MaintenanceRuntimeSettings, MaintenanceSettings};
use crate::metadata::{
    MetadataCopyWriteOrder, MetadataInitOptions, MetadataStore, MetadataVersion, StatisticsManifestUpdate,
    ensure_metadata,
};
use crate::ownership::RESTORE_OFFSET_GAP;

fn schema(properties: Value) -> Schema {
    let required: Vec<String> = properties
        .as_object()
        .expect("an object")
        .iter()
        .filter(|(_, property)| property["type"].is_string())
        .map(|(name, _)| name.clone())
        .collect();
    Schema::compile(&json!({"type": "object", "properties": properties, "required": required}), true).expect("valid")
}

fn first_schema() -> Schema {
    schema(json!({"id": {"type": "integer"}, "name": {"type": ["string", "null"]}}))
}

fn second_schema() -> Schema {
    schema(json!({"id": {"type": "integer"}, "more": {"type": ["number", "null"]}}))
}

/// Creates a data root with an empty stream that has metadata.
fn root_with_metadata() -> (tempfile::TempDir, PathBuf) {
    let (dir, root, record) = root_without_metadata();
    ensure_metadata(&root, &record, &MetadataInitOptions::default()).expect("metadata");
    (dir, root)
}

/// Creates a data root with a stream that is in the journal but has no metadata yet.
fn root_without_metadata() -> (tempfile::TempDir, PathBuf, JournalStreamMetadata) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut journal = open_journal(&dir.path().join("root"), JournalSettings::default()).expect("opened");
    let spec = DurableStreamSpec {
        name: "r".to_owned(),
        schema_canonical: first_schema().canonical().to_owned(),
        sort_by: vec![],
        exactly_once: false,
        group_commit: true,
    };
    let record = journal.declare(&spec).expect("declared");
    (dir, journal.root().to_owned(), record)
}

fn open(root: &Path) -> OfflineDataRoot {
    OfflineDataRoot::open(root, &MaintenanceRuntimeSettings::default()).expect("opened")
}

/// Loads a row for each id of `rows`, and returns their offsets.
fn load(root: &mut OfflineDataRoot, path: &Path, rows: Range<i64>) -> Result<Range<i64>, LifecycleError> {
    let lines: String = rows.map(|id| format!("{{\"id\":{id}}}\n")).collect();
    fs::write(path, lines).expect("written");
    let mut staged = root.begin_load("r")?;
    let input = InputFile::open(path).expect("opens");
    for batch in streamcast_table::BulkLoadFileReader::open(&input, &IngestOptions::default(), staged.layout())? {
        staged.push(&batch?)?;
    }
    let stream = staged.record().id;
    let commit =
        streamcast_journal::LoadCommit { stream, load: Default::default(), validator_version: 0, keys: Vec::new() };
    let offsets = root.commit_load(staged, commit, |_| Ok(false))?.offsets;
    root.flush("r", false).map(|_| offsets)
}

#[test]
fn a_stream_is_loaded_migrated_retired_and_revived() {
    let (dir, path) = root_with_metadata();
    let file = dir.path().join("rows.ndjson");
    let mut root = open(&path);
    let loaded = load(&mut root, &file, 1..11).expect("loaded");
    assert_eq!(loaded, 1..11);
    let same = root.migrate("r", &first_schema(), None).expect("nothing to do");
    assert!(!same.changed);
    let migrated = root.migrate("r", &second_schema(), None).expect("migrated");
    assert_eq!((migrated.log.as_str(), migrated.start_offset, migrated.changed), ("r-v2", 11, true));
    assert!(matches!(root.revive("r"), Err(LifecycleError::NotRetired { .. })));
    let wrong = schema(json!({"id": {"type": "string"}}));
    assert!(matches!(root.migrate("r", &wrong, None), Err(LifecycleError::TypeChange { .. })));
    load(&mut root, &file, 11..14).expect("loaded");
    let retirement = root.retire("r").expect("retired");
    assert_eq!((retirement.end_offset, root.retire("r").expect("still").at), (14, retirement.at));
    assert!(matches!(root.migrate("r", &first_schema(), None), Err(LifecycleError::Retired { .. })));
    assert!(!root.migrate("r", &second_schema(), None).expect("already has this schema").changed);
    assert!(matches!(load(&mut root, &file, 14..15), Err(LifecycleError::Retired { .. })));
    for evict in [false, true] {
        assert!(matches!(root.flush("r", evict), Err(LifecycleError::NothingToFlush { .. })));
    }
    let live = root.revive("r").expect("revived");
    assert_eq!((live.name.as_str(), live.start_offset), ("r-v3", 14));
    drop(root);
    let report = open(&path).report("r").expect("present");
    let logs: Vec<_> = report.logs.iter().map(|log| (log.start_offset, log.end_offset)).collect();
    assert_eq!(logs, [(1, Some(11)), (11, Some(14)), (14, None)]);
    assert_eq!(report.end_offset, 14);
}

/// Copies a directory recursively.
fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).expect("created");
    for entry in fs::read_dir(from).expect("listed") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).expect("copied");
        }
    }
}

#[test]
fn copied_data_root_is_rejected_and_moved_one_works() {
    let (dir, path) = root_with_metadata();
    let (file, moved) = (dir.path().join("rows.ndjson"), dir.path().join("moved"));
    fs::rename(&path, &moved).expect("moved");
    let mut root = open(&moved);
    load(&mut root, &file, 1..4).expect("loaded");
    drop(root);
    assert!(!path.exists() && moved.join("r/r/published/r/metadata").exists());
    let copied = dir.path().join("copied");
    copy_dir(&moved, &copied);
    let refused = OfflineDataRoot::open(&copied, &MaintenanceRuntimeSettings::default());
    assert!(matches!(refused, Err(LifecycleError::Metadata(MetadataError::DataRootMoved { .. }))), "{refused:?}");
    load(&mut open(&moved), &file, 4..6).expect("the original goes on");
}

#[test]
fn journal_is_reconciled_with_metadata_after_crash() {
    let (_dir, path) = root_with_metadata();
    let metadata_store = MetadataStore::new(&path, "r", None);
    let current = metadata_store.current().now_or_never().expect("ready").expect("read").expect("present");
    // Simulate a migration that crashes right after its metadata commit.
    let mut metadata = current.metadata.clone();
    let mut next = metadata.live_log.clone();
    next.name = metadata.next_log_name().expect("a name");
    next.schema = serde_json::from_str(second_schema().canonical()).expect("JSON");
    metadata.sealed_logs.push(metadata.live_log.clone().seal(1, None, None));
    metadata.live_log = next;
    let committed = metadata_store
        .commit(metadata, StatisticsManifestUpdate::Clear, Some(&current), MetadataCopyWriteOrder::DataRootFirst)
        .now_or_never();
    committed.expect("ready").expect("committed");
    let mut journal = open_journal(&path, JournalSettings::default()).expect("opened");
    reconcile_journal(&path, &mut journal).expect("followed");
    let record = journal.streams().remove(0);
    assert_eq!((record.log.as_str(), record.floor), ("r-v2", Some(1)));
    assert_eq!(record.schema_canonical, second_schema().canonical());
}

#[test]
fn retention_expires_rows_before_deleting_them() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    root.migrate("r", &second_schema(), None).expect("migrated");
    assert_eq!(root.retention_pass("r").expect("nothing set"), RetentionOutcome::Unchanged);
    root.retain("r", streamcast_proto::RetentionUpdate::max_age(Some(1))).expect("set");
    let preview = root.preview_retention("r", streamcast_proto::RetentionUpdate::default()).expect("checked");
    let cut = RetentionOutcome::Expired { floor: 6, dropped: vec!["r".to_owned()] };
    assert_eq!(preview, cut);
    assert_eq!(root.retention_pass("r").expect("expired"), cut);
    assert_eq!(root.retention_pass("r").expect("too early"), RetentionOutcome::Unchanged);
    assert!(path.join("r/r").exists());
    let report = root.report("r").expect("present");
    assert_eq!((report.pending_floor, report.logs.len()), (Some(6), 1));
    root.retain("r", streamcast_proto::RetentionUpdate::max_age(None)).expect("for ever");
    assert_eq!(root.report("r").expect("present").retention.max_age_us, None);
}

/// Commits a modified version of the stream's metadata.
fn update_metadata(path: &Path, change: impl FnOnce(&mut StreamMetadata)) {
    let metadata_store = MetadataStore::new(path, "r", None);
    let current = metadata_store.current().now_or_never().expect("ready").expect("read").expect("present");
    let mut metadata = current.metadata.clone();
    change(&mut metadata);
    let committed = metadata_store
        .commit(metadata, StatisticsManifestUpdate::Keep, Some(&current), MetadataCopyWriteOrder::DataRootFirst)
        .now_or_never();
    committed.expect("ready").expect("committed");
}

#[test]
fn manifest_omits_row_count_while_deletion_is_pending() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    for rows in [1..6, 6..9] {
        load(&mut root, &dir.path().join("rows.ndjson"), rows).expect("loaded");
    }
    let pending = |at| Some(PendingRetentionDeletion { floor: 6, at, dropped: Vec::new() });
    update_metadata(&path, |metadata| (metadata.live_log.start_offset, metadata.pending) = (6, pending(now_us())));
    let recorded_counts = || {
        let metadata_store = MetadataStore::new(&path, "r", None);
        let current = metadata_store.current().now_or_never().expect("ready").expect("read").expect("present");
        let rows = finish_log::manifest_rows(&metadata_store, &current).now_or_never().expect("ready").expect("read");
        rows.iter().map(|row| (row.log.clone(), row.record_count)).collect::<Vec<_>>()
    };
    root.migrate("r", &second_schema(), None).expect("migrated");
    assert_eq!(recorded_counts(), [("r".to_owned(), None)]);
    let lake = Arc::clone(&root.lake);
    let storage = lake.storage();
    let metadata_store = MetadataStore::new(&path, "r", None);
    let current = || lake.block_on(metadata_store.current()).expect("read").expect("present");
    let rows = || lake.block_on(finish_log::manifest_rows(&metadata_store, &current())).expect("read");
    let commit = |before: &MetadataVersion, rows| {
        let manifest = finish_log::manifest_update(&before.metadata, rows).expect("a manifest");
        lake.block_on(metadata_store.commit(
            before.metadata.clone(),
            manifest,
            Some(before),
            MetadataCopyWriteOrder::DataRootFirst,
        ))
        .expect("committed");
    };
    let (before, counted) = (current(), rows());
    lake.block_on(refresh_log_statistics(storage, "r", "r")).expect("counted");
    assert_eq!(current().version, before.version, "nothing has changed");
    // Simulate a purge interrupted after its table commit: the manifest's column bounds no longer match the files.
    let mut stale = counted.clone();
    stale[0].columns.iter_mut().for_each(|column| column.range = None);
    commit(&before, stale);
    assert_ne!(rows(), counted);
    lake.block_on(refresh_log_statistics(storage, "r", "r")).expect("counted");
    assert_eq!((rows(), recorded_counts()), (counted, vec![("r".to_owned(), None)]), "after an erasure");
    update_metadata(&path, |metadata| metadata.pending = pending(0));
    assert_eq!(root.retention_pass("r").expect("deleted"), RetentionOutcome::Deleted { floor: 6, dropped: Vec::new() });
    assert_eq!(recorded_counts(), [("r".to_owned(), Some(3))]);
    let (before, mut short) = (current(), rows());
    finish_log::set_count(&mut short, "r", Some(4));
    commit(&before, short);
    lake.block_on(refresh_log_statistics(storage, "r", "r")).expect("checked");
    assert_eq!(recorded_counts(), [("r".to_owned(), Some(4))], "a table that has lost a row");
}

#[test]
fn outdated_metadata_is_rejected_and_recreated_metadata_finds_table() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    let earlier = root.read_metadata("r").expect("read").expect("present").metadata;
    root.migrate("r", &second_schema(), None).expect("migrated");
    let table = root.read_metadata("r").expect("read").expect("present").metadata.live_log.table();
    drop(root);
    update_metadata(&path, |metadata| *metadata = earlier.clone());
    assert!(matches!(
        OfflineDataRoot::open(&path, &MaintenanceRuntimeSettings::default()),
        Err(LifecycleError::Metadata(crate::MetadataError::OlderThanJournal { .. }))
    ));
    fs::remove_dir_all(path.join("r/r.metadata"))
        .and(fs::remove_file(path.join("r/r.metadata.json")))
        .expect("deleted");
    let record = open_journal(&path, JournalSettings::default()).expect("opened").streams().remove(0);
    assert_eq!(
        ensure_metadata(&path, &record, &MetadataInitOptions::default()).expect("recreated").live_log.table(),
        table
    );
}

#[test]
fn future_dated_expiry_delays_retention_by_one_period() {
    const DAY_US: i64 = 86_400_000_000;
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    update_metadata(&path, |metadata| metadata.retention.max_age_us = Some(2 * DAY_US));
    let (lake, today_us) = (Arc::clone(&root.lake), now_us());
    let storage = lake.storage();
    let on = |day: i64| lake.block_on(run_retention(storage, "r", today_us + day * DAY_US)).expect("checked");
    assert_eq!(on(365), RetentionOutcome::Expired { floor: 6, dropped: Vec::new() });
    assert_eq!(
        [on(0), on(1), on(2)],
        [RetentionOutcome::Unchanged, RetentionOutcome::Unchanged, RetentionOutcome::Unchanged],
        "no file is deleted early"
    );
    assert_eq!(on(3), RetentionOutcome::Deleted { floor: 6, dropped: Vec::new() });
}

#[test]
fn retention_floor_is_found_without_timestamp_bounds() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    for rows in [1..6, 6..9, 9..11] {
        load(&mut root, &dir.path().join("rows.ndjson"), rows).expect("loaded");
    }
    let live = root.read_metadata("r").expect("read").expect("present").metadata.live_log;
    let layout = finish_log::layout("r", &live).expect("columns");
    let (lake, store) = (Arc::clone(&root.lake), root.lake.store());
    let files =
        lake.block_on(async { IcebergTable::open(store, &live.table()).await?.expect("present").files().await });
    let mut files = files.expect("read");
    let newest_us: Vec<i64> = files.iter().map(|file| file.ts_us.1).collect();
    assert_eq!(finish_log::timestamp_range(&files), Some((files[0].ts_us.0, newest_us[2])));
    files[1].ts_us = UNKNOWN_TIMESTAMPS;
    assert_eq!(finish_log::timestamp_range(&files), None, "unknown bounds are stored as null");
    files.iter_mut().for_each(|file| file.ts_us = UNKNOWN_TIMESTAMPS);
    let found = |time_us| {
        let cutoff = AgeCutoff { time_us, column: None };
        lake.block_on(first_offset_newer_than(store, &layout, &files, 0, cutoff)).expect("checked")
    };
    assert_eq!(
        [newest_us[0] - 1, newest_us[0], newest_us[1], newest_us[2]].map(found),
        [Some(1), Some(6), Some(9), None]
    );
}

#[test]
fn restore_of_a_closed_data_root_resumes_at_its_next_offset() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    drop(root);
    let other = dir.path().join("other");
    let mut root = open(&other);
    let published = format!("file://{}", path.display());
    let options = RestoreOptions { exactly_once: true, ..RestoreOptions::with_defaults("r", &published) };
    let restored = root.restore(&options).expect("restored");
    assert_eq!((restored.rows, restored.published_end, restored.next_offset), (5, 6, 6));
    let report = root.report("r").expect("present");
    assert_eq!(report.logs[0].files.map(|files| (files.files, files.local_files)), Some((1, 1)));
    assert_eq!((report.unsealed_rows, report.unpublished_rows), (0, 0), "skipped offsets are not backlog");
    assert!(matches!(root.restore(&options), Err(LifecycleError::StreamExists { .. })));
    let nowhere = RestoreOptions { published: "file:///nowhere", stream: "x", ..options };
    assert!(matches!(root.restore(&nowhere), Err(LifecycleError::MetadataNotFound { .. })));
    // `remove_if_empty` deletes a data root only if it has no streams.
    root.remove_if_empty();
    assert_eq!(open(&other).report("r").expect("still present").end_offset, 6);
    let empty = dir.path().join("empty");
    let mut root = open(&empty);
    assert!(matches!(root.restore(&nowhere), Err(LifecycleError::MetadataNotFound { .. })));
    root.remove_if_empty();
    assert!(!empty.exists());
    // A buffer replica may hold unpublished rows, so the restore needs `ignore_replica`.
    let replica = path.join("r/r/published/r/_wal/buffer.db/0000");
    fs::create_dir_all(&replica).expect("created");
    fs::write(replica.join("1.ltx"), "x").expect("written");
    let mut third = open(&dir.path().join("third"));
    assert!(matches!(third.restore(&options), Err(LifecycleError::BufferReplicaFound { .. })));
    third.restore(&RestoreOptions { ignore_replica: true, ..options }).expect("restored");
}

#[test]
fn timestamps_stay_monotonic_after_restore_with_slow_clock() {
    for (is_migrated, revive) in [(false, false), (true, false), (false, true)] {
        let (dir, path) = root_with_metadata();
        let (file, ahead_us) = (dir.path().join("rows.ndjson"), now_us() + 3_600_000_000);
        open_journal(&path, JournalSettings::default())
            .expect("opened")
            .apply(Command::AdvanceEnd { stream: 1, end: 1, last_ts_us: ahead_us })
            .expect("recorded");
        let mut root = open(&path);
        load(&mut root, &file, 1..3).expect("loaded");
        if is_migrated {
            root.migrate("r", &second_schema(), None).expect("migrated");
        } else if revive {
            root.retire("r").expect("retired");
        }
        drop(root);
        let (mut root, published) = (open(&dir.path().join("other")), format!("file://{}", path.display()));
        root.restore(&RestoreOptions { revive, ..RestoreOptions::with_defaults("r", &published) }).expect("restored");
        load(&mut root, &file, 3..4).expect("loaded");
        // Each of the two loads is later than the rows before it.
        assert_eq!(root.retire("r").expect("retired").end_ts, Some(ahead_us + 2), "{is_migrated} {revive}");
    }
}

#[test]
fn last_timestamp_ignores_unknown_bounds() {
    let (_dir, path) = root_with_metadata();
    let mut metadata = open(&path).read_metadata("r").expect("read").expect("present").metadata;
    metadata.sealed_logs = [7, i64::MAX].map(|end_ts| metadata.live_log.clone().seal(1, None, Some(end_ts))).into();
    assert_eq!(restore::last_timestamp(&metadata, &[], &[]), Some(7));
}

#[test]
fn table_only_restore_requires_an_active_table() {
    for is_migrated in [false, true] {
        let (dir, path, record) = root_without_metadata();
        let published = format!("file://{}/tables", dir.path().display());
        ensure_metadata(
            &path,
            &record,
            &MetadataInitOptions { published: Some(&published), ..MetadataInitOptions::default() },
        )
        .expect("metadata");
        let mut root = open(&path);
        load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
        if is_migrated {
            root.migrate("r", &second_schema(), None).expect("migrated");
        }
        drop(root);
        fs::remove_dir_all(&path).expect("lost");
        let copy = crate::metadata::files::metadata_copy_dir(&dir.path().join("tables/r"), &record.stream_id);
        fs::remove_dir_all(copy).expect("lost");
        let options = RestoreOptions::with_defaults("r", &published);
        let mut root = open(&path);
        assert!(
            matches!(root.restore(&options), Err(LifecycleError::MetadataNotFound { .. })),
            "requires `table_only`"
        );
        match root.restore(&RestoreOptions { table_only: true, ..options }) {
            Ok(found) => {
                assert!(!is_migrated && found.from_table_only && (found.rows, found.next_offset) == (5, 6))
            }
            Err(error) => assert!(is_migrated && matches!(error, LifecycleError::MetadataNotFound { .. }), "{error}"),
        }
        if !is_migrated {
            assert_eq!(root.load_stream("r").expect("present").0.schema_canonical, first_schema().canonical());
            load(&mut root, &dir.path().join("more.ndjson"), 6..8).expect("loaded");
            assert_eq!(root.flush("r", false).expect("flushed").rows, 7);
        }
    }
}

#[test]
fn table_only_restore_uses_recorded_table_location() {
    let (dir, path, record) = root_without_metadata();
    let uri = |name: &str| format!("file://{}/{name}", dir.path().display());
    ensure_metadata(
        &path,
        &record,
        &MetadataInitOptions { published: Some(&uri("tables")), ..MetadataInitOptions::default() },
    )
    .expect("metadata");
    load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    fs::remove_dir_all(&path).expect("lost");
    let copy = crate::metadata::files::metadata_copy_dir(&dir.path().join("tables/r"), &record.stream_id);
    fs::remove_dir_all(copy).expect("lost");
    fs::rename(dir.path().join("tables"), dir.path().join("disk")).expect("moved");
    let (mut root, published) = (open(&path), uri("disk"));
    let options = RestoreOptions { table_only: true, ..RestoreOptions::with_defaults("r", &published) };
    assert!(matches!(root.restore(&options), Err(LifecycleError::TableElsewhere { .. })));
    std::os::unix::fs::symlink("disk", dir.path().join("tables")).expect("linked");
    assert_eq!(root.restore(&options).expect("restored").rows, 5);
    assert_eq!(root.load_stream("r").expect("present").1.metadata.live_log.table(), uri("tables/r/r"));
}

#[test]
fn restore_rejects_reserved_name_first() {
    let (dir, path) = root_with_metadata();
    let published = format!("file://{}", path.display());
    let refused = open(&dir.path().join("other")).restore(&RestoreOptions::with_defaults("_console", &published));
    assert!(matches!(refused, Err(LifecycleError::Journal(JournalError::InvalidName(_)))), "{refused:?}");
}

#[test]
fn a_stream_whose_table_was_moved_is_not_restored_without_its_rows() {
    let (dir, path) = root_with_metadata();
    load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    let moved = dir.path().join("moved");
    fs::rename(&path, &moved).expect("moved");
    let published = format!("file://{}", moved.display());
    let options = RestoreOptions { exactly_once: true, ..RestoreOptions::with_defaults("r", &published) };
    let mut root = open(&dir.path().join("other"));
    assert!(matches!(root.restore(&options), Err(LifecycleError::TableElsewhere { .. })));
    std::os::unix::fs::symlink(&moved, &path).expect("linked");
    assert_eq!(root.restore(&options).expect("restored").rows, 5);
}

#[test]
fn partly_expired_file_is_restored_whole() {
    let (dir, path) = root_with_metadata();
    let mut root = open(&path);
    let file = dir.path().join("rows.ndjson");
    load(&mut root, &file, 1..6).expect("loaded");
    drop(root);
    update_metadata(&path, |metadata| metadata.live_log.start_offset = 3);
    let published = format!("file://{}", path.display());
    let options = RestoreOptions::with_defaults("r", &published);
    let mut root = open(&dir.path().join("other"));
    assert_eq!(root.restore(&options).expect("restored").rows, 5);
    let files = |root: &OfflineDataRoot| root.report("r").expect("present").logs[0].files.expect("files");
    assert_eq!((files(&root).files, files(&root).rows), (1, 5));
    let loaded = load(&mut root, &file, 6..8).expect("loads after the restore");
    assert_eq!((loaded.start, files(&root).rows), (6, 7));
}

#[test]
fn repeated_restores_never_reuse_offsets_and_fence_the_original() {
    let (dir, path) = root_with_metadata();
    let published = format!("file://{}", path.display());
    let options = RestoreOptions::with_defaults("r", &published);
    let restored = |name: &str| {
        let root = dir.path().join(name);
        let mut opened = open(&root);
        let next_offset =
            opened.restore(&RestoreOptions { take_over: name == "b", ..options }).expect("restored").next_offset;
        // Loading makes the record active. The data root is then lost without releasing the stream.
        load(&mut opened, &dir.path().join("rows.ndjson"), 1..3).expect("loaded");
        let record = fs::read(path.join("r/.ownership")).expect("a record");
        drop(opened);
        fs::write(path.join("r/.ownership"), record).expect("written");
        fs::remove_dir_all(&root).expect("lost");
        next_offset
    };
    // The first restore creates the table; the second finds it.
    assert_eq!(restored("a"), 1);
    let refused = open(&dir.path().join("unforced")).restore(&options).expect_err("the stream is not released");
    assert!(matches!(refused, LifecycleError::Metadata(crate::MetadataError::NotReleased { .. })), "{refused}");
    assert_eq!(restored("b"), 3 + RESTORE_OFFSET_GAP);
    let refused = load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect_err("it has another owner");
    assert!(refused.to_string().contains(&format!("belongs to the data root {}", dir.path().join("b").display())));
    // The fenced data root must not have loaded any row.
    assert_eq!(open(&path).report("r").expect("present").end_offset, 1);
}

#[test]
fn a_stream_that_was_never_served_can_be_loaded_and_has_its_table_where_it_was_declared() {
    let (dir, root, _) = root_without_metadata();
    let mut opened = open(&root);
    assert_eq!(load(&mut opened, &dir.path().join("a"), 0..3).expect("loaded").end, 4);
    assert!(root.join("r/r/published/r/metadata/version-hint.text").exists());
    drop(opened);

    let (dir, root, _) = root_without_metadata();
    let elsewhere = dir.path().join("elsewhere");
    let published = Some(format!("file://{}", elsewhere.display()));
    let chosen = OfflineStreamSettings {
        published,
        maintenance: MaintenanceSettings { target_seal_rows: Some(2), ..MaintenanceSettings::default() },
    };
    let mut opened = open(&root).with_settings([("r".to_owned(), chosen)].into(), MaintenanceSettings::default());
    load(&mut opened, &dir.path().join("a"), 0..3).expect("loaded");
    assert!(elsewhere.join("r/r/metadata/version-hint.text").exists());
}
