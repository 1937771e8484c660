//! The life of a stream on a small data root, without a broker.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use streamcast_journal::{self, JournalSettings, StreamSpec};
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::telemetry::now_us;
use streamcast_table::UNKNOWN_STAMPS;
use streamcast_table::table::Table;

use super::first_newer::first_newer;
use super::*;
use crate::LakeError;
use crate::documents::{Change, Current, Declared, Document, Documents, Order, Pending, ensure};
use crate::mover::{LakeSettings, MoverSettings};

fn schema(properties: Value) -> Schema {
    let required: Vec<String> = properties
        .as_object()
        .expect("an object")
        .iter()
        .filter(|(_, property)| property["type"].is_string())
        .map(|(name, _)| name.clone())
        .collect();
    Schema::compile(&json!({"type": "object", "properties": properties, "required": required}), true).expect("fine")
}

fn first() -> Schema {
    schema(json!({"id": {"type": "integer"}, "name": {"type": ["string", "null"]}}))
}

fn second() -> Schema {
    schema(json!({"id": {"type": "integer"}, "more": {"type": ["number", "null"]}}))
}

/// A data root with a stream that has no row.
fn made() -> (tempfile::TempDir, PathBuf) {
    let (dir, root, record) = declared();
    ensure(&root, &record, &Declared::default()).expect("documents");
    (dir, root)
}

/// A data root with a stream that was made and never served.
fn declared() -> (tempfile::TempDir, PathBuf, StreamRecord) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut journal = streamcast_journal::open(&dir.path().join("root"), JournalSettings::default()).expect("opened");
    let spec = StreamSpec {
        name: "r".to_owned(),
        schema_canonical: first().canonical().to_owned(),
        sort_by: vec![],
        exactly_once: false,
        group_commit: true,
    };
    let record = journal.declare(&spec).expect("declared");
    (dir, journal.root().to_owned(), record)
}

fn open(root: &Path) -> Root {
    Root::open(root, &LakeSettings::default()).expect("opened")
}

fn load(root: &mut Root, path: &Path, rows: std::ops::Range<i64>) -> Result<Loaded, LoadError> {
    let lines: String = rows.map(|id| format!("{{\"id\":{id}}}\n")).collect();
    fs::write(path, lines).expect("written");
    let sources = [path.to_owned()];
    root.ingest(&Load { stream: "r", sources: &sources, format: None, skip_rows: 0 }, &mut |_| {})
}

#[test]
fn a_stream_is_loaded_migrated_retired_and_revived() {
    let (dir, path) = made();
    let file = dir.path().join("rows.ndjson");
    let mut root = open(&path);
    let loaded = load(&mut root, &file, 1..11).expect("loaded");
    assert_eq!((loaded.start, loaded.end, loaded.source), (1, 11, 1));
    let same = root.migrate("r", &first(), None).expect("nothing to do");
    assert!(!same.changed);
    let migrated = root.migrate("r", &second(), None).expect("migrated");
    assert_eq!((migrated.log.as_str(), migrated.start_offset, migrated.changed), ("r-v2", 11, true));
    assert!(matches!(root.revive("r"), Err(LifeError::NotRetired { .. })));
    let wrong = schema(json!({"id": {"type": "string"}}));
    assert!(matches!(root.migrate("r", &wrong, None), Err(LifeError::TypeChange { .. })));
    load(&mut root, &file, 11..14).expect("loaded");
    let retirement = root.retire("r").expect("retired");
    assert_eq!((retirement.end_offset, root.retire("r").expect("still").at), (14, retirement.at));
    assert!(matches!(root.migrate("r", &first(), None), Err(LifeError::Retired { .. })));
    assert!(!root.migrate("r", &second(), None).expect("it is like that").changed);
    let refused = load(&mut root, &file, 14..15).expect_err("retired");
    assert!(refused.loaded.is_none());
    for evict in [false, true] {
        assert!(matches!(root.flush("r", evict), Err(LifeError::NothingToFlush { .. })));
    }
    let live = root.revive("r").expect("revived");
    assert_eq!((live.name.as_str(), live.start_offset), ("r-v3", 14));
    drop(root);
    let report = open(&path).report("r").expect("there");
    let logs: Vec<_> = report.logs.iter().map(|log| (log.start_offset, log.end_offset)).collect();
    assert_eq!(logs, [(1, Some(11)), (11, Some(14)), (14, None)]);
    assert_eq!(report.end_offset, 14);
}

/// Copies a directory with everything in it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("made");
    for entry in fs::read_dir(from).expect("listed") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).expect("copied");
        }
    }
}

#[test]
fn a_copied_data_root_is_not_opened_and_a_moved_one_has_its_rows_with_it() {
    let (dir, path) = made();
    let (file, moved) = (dir.path().join("rows.ndjson"), dir.path().join("moved"));
    fs::rename(&path, &moved).expect("moved");
    let mut root = open(&moved);
    load(&mut root, &file, 1..4).expect("loaded");
    drop(root);
    assert!(!path.exists() && moved.join("r/r/published/r/metadata").exists());
    let copied = dir.path().join("copied");
    copy(&moved, &copied);
    let refused = Root::open(&copied, &LakeSettings::default());
    assert!(matches!(refused, Err(LifeError::Lake(LakeError::Copied { .. }))), "{refused:?}");
    load(&mut open(&moved), &file, 4..6).expect("the original goes on");
}

#[test]
fn the_journal_follows_the_document_after_a_crash() {
    let (_dir, path) = made();
    let documents = Documents::new(&path, "r", None);
    let current = documents.current().now_or_never().expect("no waiting").expect("read").expect("there");
    // What a migration writes, and then the process ends.
    let mut document = current.document.clone();
    let mut next = document.live_log.clone();
    next.name = document.next_log_name().expect("a name");
    next.schema = serde_json::from_str(second().canonical()).expect("JSON");
    document.sealed_logs.push(document.live_log.clone().seal(1, None, None));
    document.live_log = next;
    let committed = documents.commit(document, Change::Clear, Some(&current), Order::HomeFirst).now_or_never();
    committed.expect("no waiting").expect("committed");
    let mut journal = streamcast_journal::open(&path, JournalSettings::default()).expect("opened");
    reconcile(&path, &mut journal).expect("followed");
    let record = journal.streams().remove(0);
    assert_eq!((record.log.as_str(), record.floor), ("r-v2", Some(1)));
    assert_eq!(record.schema_canonical, second().canonical());
}

#[test]
fn what_is_loaded_stays_when_a_later_row_is_refused() {
    let (dir, path) = made();
    let (good, bad) = (dir.path().join("a.ndjson"), dir.path().join("b.ndjson"));
    fs::write(&good, "{\"id\":1}\n{\"id\":2}\n").expect("written");
    fs::write(&bad, "{\"id\":3}\n{\"id\":\"x\"}\n").expect("written");
    let mut root = open(&path);
    let sources = [good.clone(), bad];
    let load = Load { stream: "r", sources: &sources, format: None, skip_rows: 0 };
    let error = root.ingest(&load, &mut |_| {}).expect_err("a bad row");
    assert_eq!(error.loaded.map(|loaded| loaded.end - loaded.start), Some(0), "no file of the log was complete");
    assert!(error.to_string().contains("row 2"), "{error}");
    let sources = [good];
    let loaded = root.ingest(&Load { stream: "r", sources: &sources, format: None, skip_rows: 1 }, &mut |_| {});
    assert_eq!(loaded.map(|loaded| (loaded.start, loaded.end)).expect("loaded"), (1, 2));
    // The journal lost the end, as if the process had ended before it was told.
    assert_eq!(root.report("r").expect("there").end_offset, 2);
}

#[test]
fn rows_too_old_are_cut_off_first_and_deleted_later() {
    let (dir, path) = made();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    root.migrate("r", &second(), None).expect("migrated");
    assert_eq!(root.retention_pass("r").expect("nothing set"), Passed::Nothing);
    root.retain("r", Some(1)).expect("set");
    let preview = root.preview_retention("r", None).expect("looked");
    let cut = Passed::CutOff { floor: 6, dropped: vec!["r".to_owned()] };
    assert_eq!(preview, cut);
    assert_eq!(root.retention_pass("r").expect("cut off"), cut);
    assert_eq!(root.retention_pass("r").expect("too early"), Passed::Nothing);
    assert!(path.join("r/r").exists());
    let report = root.report("r").expect("there");
    assert_eq!((report.pending_floor, report.logs.len()), (Some(6), 1));
    root.retain("r", None).expect("for ever");
    assert_eq!(root.report("r").expect("there").retention_us, None);
}

/// Changes the document of the stream.
fn change(path: &Path, change: impl FnOnce(&mut Document)) {
    let documents = Documents::new(path, "r", None);
    let current = documents.current().now_or_never().expect("no waiting").expect("read").expect("there");
    let mut document = current.document.clone();
    change(&mut document);
    let committed = documents.commit(document, Change::Keep, Some(&current), Order::HomeFirst).now_or_never();
    committed.expect("no waiting").expect("committed");
}

#[test]
fn readers_are_promised_no_rows_that_are_about_to_be_deleted() {
    let (dir, path) = made();
    let mut root = open(&path);
    for rows in [1..6, 6..9] {
        load(&mut root, &dir.path().join("rows.ndjson"), rows).expect("loaded");
    }
    let pending = |at| Some(Pending { floor: 6, at, dropped: Vec::new() });
    change(&path, |document| (document.live_log.start_offset, document.pending) = (6, pending(now_us())));
    let promised = || {
        let documents = Documents::new(&path, "r", None);
        let current = documents.current().now_or_never().expect("no waiting").expect("read").expect("there");
        let rows = finish::manifest_rows(&documents, &current).now_or_never().expect("no waiting").expect("read");
        rows.iter().map(|row| (row.log.clone(), row.record_count)).collect::<Vec<_>>()
    };
    root.migrate("r", &second(), None).expect("migrated");
    assert_eq!(promised(), [("r".to_owned(), None)]);
    let lake = Arc::clone(&root.lake);
    let grounds = lake.grounds();
    let documents = Documents::new(&path, "r", None);
    let current = || lake.block_on(documents.current()).expect("read").expect("there");
    let rows = || lake.block_on(finish::manifest_rows(&documents, &current())).expect("read");
    let commit = |before: &Current, rows| {
        let manifest = finish::written(&before.document, rows).expect("a manifest");
        lake.block_on(documents.commit(before.document.clone(), manifest, Some(before), Order::HomeFirst))
            .expect("committed");
    };
    let (before, counted) = (current(), rows());
    lake.block_on(count_anew(grounds, "r", "r")).expect("counted");
    assert_eq!(current().version, before.version, "nothing has changed");
    // What a purge leaves that is cut off when the table has changed: bounds that its files do not have.
    let mut stale = counted.clone();
    stale[0].columns.iter_mut().for_each(|column| column.range = None);
    commit(&before, stale);
    assert_ne!(rows(), counted);
    lake.block_on(count_anew(grounds, "r", "r")).expect("counted");
    assert_eq!((rows(), promised()), (counted, vec![("r".to_owned(), None)]), "after an erasure");
    change(&path, |document| document.pending = pending(0));
    assert_eq!(root.retention_pass("r").expect("deleted"), Passed::Deleted { floor: 6, dropped: Vec::new() });
    assert_eq!(promised(), [("r".to_owned(), Some(3))]);
    let (before, mut short) = (current(), rows());
    finish::set_count(&mut short, "r", Some(4));
    commit(&before, short);
    lake.block_on(count_anew(grounds, "r", "r")).expect("looked");
    assert_eq!(promised(), [("r".to_owned(), Some(4))], "a table that has lost a row");
}

#[test]
fn a_document_from_before_a_migration_is_not_followed_and_a_new_one_finds_the_table() {
    let (dir, path) = made();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    let earlier = root.document("r").expect("read").expect("there").document;
    root.migrate("r", &second(), None).expect("migrated");
    let table = root.document("r").expect("read").expect("there").document.live_log.table();
    drop(root);
    change(&path, |document| *document = earlier.clone());
    assert!(matches!(
        Root::open(&path, &LakeSettings::default()),
        Err(LifeError::Lake(crate::LakeError::OldDocument { .. }))
    ));
    fs::remove_dir_all(path.join("r/r.metadata"))
        .and(fs::remove_file(path.join("r/r.metadata.json")))
        .expect("deleted");
    let record = streamcast_journal::open(&path, JournalSettings::default()).expect("opened").streams().remove(0);
    assert_eq!(ensure(&path, &record, &Declared::default()).expect("made anew").live_log.table(), table);
}

#[test]
fn a_cut_by_a_clock_that_was_ahead_holds_retention_up_for_one_window() {
    const DAY_US: i64 = 86_400_000_000;
    let (dir, path) = made();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    change(&path, |document| document.retention = Some(2 * DAY_US));
    let (lake, today_us) = (Arc::clone(&root.lake), now_us());
    let grounds = lake.grounds();
    let on = |day: i64| lake.block_on(retention_pass(grounds, "r", today_us + day * DAY_US)).expect("looked");
    assert_eq!(on(365), Passed::CutOff { floor: 6, dropped: Vec::new() });
    assert_eq!([on(0), on(1), on(2)], [Passed::Nothing, Passed::Nothing, Passed::Nothing], "none goes before its time");
    assert_eq!(on(3), Passed::Deleted { floor: 6, dropped: Vec::new() });
}

#[test]
fn rows_are_found_by_their_age_where_a_table_does_not_say_how_old_its_files_are() {
    let (dir, path) = made();
    let mut root = open(&path);
    for rows in [1..6, 6..9, 9..11] {
        load(&mut root, &dir.path().join("rows.ndjson"), rows).expect("loaded");
    }
    let live = root.document("r").expect("read").expect("there").document.live_log;
    let layout = finish::layout("r", &live).expect("columns");
    let (lake, store) = (Arc::clone(&root.lake), root.lake.store());
    let files = lake.block_on(async { Table::open(store, &live.table()).await?.expect("there").files().await });
    let mut files = files.expect("read");
    let newest_us: Vec<i64> = files.iter().map(|file| file.ts_us.1).collect();
    assert_eq!(finish::stamps(&files), Some((files[0].ts_us.0, newest_us[2])));
    files[1].ts_us = UNKNOWN_STAMPS;
    assert_eq!(finish::stamps(&files), None, "a document says null for what is not known");
    files.iter_mut().for_each(|file| file.ts_us = UNKNOWN_STAMPS);
    let found = |cutoff_us| lake.block_on(first_newer(store, &layout, &files, cutoff_us)).expect("looked");
    assert_eq!(
        [newest_us[0] - 1, newest_us[0], newest_us[1], newest_us[2]].map(found),
        [Some(1), Some(6), Some(9), None]
    );
}

#[test]
fn a_lost_stream_comes_back_behind_a_fence() {
    let (dir, path) = made();
    let mut root = open(&path);
    load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    drop(root);
    let other = dir.path().join("other");
    let mut root = open(&other);
    let published = format!("file://{}", path.display());
    let wanted = Wanted { exactly_once: true, ..Wanted::plain("r", &published) };
    let restored = root.restore(&wanted).expect("restored");
    assert_eq!((restored.rows, restored.published_end, restored.next_offset), (5, 6, 6 + FENCE));
    let report = root.report("r").expect("there");
    assert_eq!(report.logs[0].files.map(|files| (files.files, files.local_files)), Some((1, 1)));
    assert_eq!((report.unsealed_rows, report.unpublished_rows), (0, 0), "nobody ever wrote what is left out");
    assert!(matches!(root.restore(&wanted), Err(LifeError::Exists { .. })));
    let nowhere = Wanted { published: "file:///nowhere", stream: "x", ..wanted };
    assert!(matches!(root.restore(&nowhere), Err(LifeError::NothingThere { .. })));
    // A data root that was made for nothing goes again, and only that.
    root.unmake();
    assert_eq!(open(&other).report("r").expect("still there").end_offset, 6 + FENCE);
    let empty = dir.path().join("empty");
    let mut root = open(&empty);
    assert!(matches!(root.restore(&nowhere), Err(LifeError::NothingThere { .. })));
    root.unmake();
    assert!(!empty.exists());
    // Rows that were never published may be in a replica, which nobody reads here.
    let replica = path.join("r/r/published/r/_wal/buffer.db/0000");
    fs::create_dir_all(&replica).expect("made");
    fs::write(replica.join("1.ltx"), "x").expect("written");
    let mut third = open(&dir.path().join("third"));
    assert!(matches!(third.restore(&wanted), Err(LifeError::Replica { .. })));
    third.restore(&Wanted { ignore_replica: true, ..wanted }).expect("restored");
}

#[test]
fn stamps_do_not_fall_where_a_stream_comes_back_on_a_machine_whose_clock_is_behind() {
    for (is_migrated, revive) in [(false, false), (true, false), (false, true)] {
        let (dir, path) = made();
        let (file, ahead_us) = (dir.path().join("rows.ndjson"), now_us() + 3_600_000_000);
        streamcast_journal::open(&path, JournalSettings::default())
            .expect("opened")
            .advance(1, 1, ahead_us)
            .expect("noted");
        let mut root = open(&path);
        load(&mut root, &file, 1..3).expect("loaded");
        if is_migrated {
            root.migrate("r", &second(), None).expect("migrated");
        } else if revive {
            root.retire("r").expect("retired");
        }
        drop(root);
        let (mut root, published) = (open(&dir.path().join("other")), format!("file://{}", path.display()));
        root.restore(&Wanted { revive, ..Wanted::plain("r", &published) }).expect("restored");
        load(&mut root, &file, 3..4).expect("loaded");
        assert_eq!(root.retire("r").expect("retired").end_ts, Some(ahead_us), "{is_migrated} {revive}");
    }
}

#[test]
fn a_stamp_that_is_not_known_is_not_the_last() {
    let (_dir, path) = made();
    let mut document = open(&path).document("r").expect("read").expect("there").document;
    document.sealed_logs = [7, i64::MAX].map(|end_ts| document.live_log.clone().seal(1, None, Some(end_ts))).into();
    assert_eq!(restore::last_stamp(&document, &[], &[]), Some(7));
}

#[test]
fn a_stream_comes_back_from_its_table_alone_unless_that_is_finished() {
    for is_migrated in [false, true] {
        let (dir, path, record) = declared();
        let published = format!("file://{}/tables", dir.path().display());
        ensure(&path, &record, &Declared { published: Some(&published), ..Declared::default() }).expect("documents");
        let mut root = open(&path);
        load(&mut root, &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
        if is_migrated {
            root.migrate("r", &second(), None).expect("migrated");
        }
        drop(root);
        fs::remove_dir_all(&path).expect("lost");
        fs::remove_file(dir.path().join("tables/r/.claim")).expect("nothing leads to the copy of its documents");
        let wanted = Wanted::plain("r", &published);
        let mut root = open(&path);
        assert!(matches!(root.restore(&wanted), Err(LifeError::NothingThere { .. })), "only where it is asked for");
        match root.restore(&Wanted { table_alone: true, ..wanted }) {
            Ok(found) => {
                assert!(!is_migrated && found.is_of_table_alone && (found.rows, found.next_offset) == (5, 6 + FENCE))
            }
            Err(error) => assert!(is_migrated && matches!(error, LifeError::NothingThere { .. }), "{error}"),
        }
        if !is_migrated {
            assert_eq!(root.find("r").expect("there").0.schema_canonical, first().canonical());
            load(&mut root, &dir.path().join("more.ndjson"), 6..8).expect("loaded");
            assert_eq!(root.flush("r", false).expect("flushed").rows, 7);
        }
    }
}

#[test]
fn a_table_alone_is_restored_under_the_path_by_which_it_names_its_files() {
    let (dir, path, record) = declared();
    let uri = |name: &str| format!("file://{}/{name}", dir.path().display());
    ensure(&path, &record, &Declared { published: Some(&uri("tables")), ..Declared::default() }).expect("documents");
    load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    fs::remove_dir_all(&path).expect("lost");
    fs::remove_file(dir.path().join("tables/r/.claim")).expect("nothing leads to the copy of its documents");
    fs::rename(dir.path().join("tables"), dir.path().join("disk")).expect("moved");
    let (mut root, published) = (open(&path), uri("disk"));
    let wanted = Wanted { table_alone: true, ..Wanted::plain("r", &published) };
    assert!(matches!(root.restore(&wanted), Err(LifeError::TableMoved { .. })));
    std::os::unix::fs::symlink("disk", dir.path().join("tables")).expect("linked");
    assert_eq!(root.restore(&wanted).expect("restored").rows, 5);
    assert_eq!(root.find("r").expect("there").1.document.live_log.table(), uri("tables/r/r"));
}

#[test]
fn a_name_that_cannot_be_served_is_refused_before_anything_is_looked_for() {
    let (dir, path) = made();
    let published = format!("file://{}", path.display());
    let refused = open(&dir.path().join("other")).restore(&Wanted::plain("_console", &published));
    assert!(matches!(refused, Err(LifeError::Journal(streamcast_journal::JournalError::Name(_)))), "{refused:?}");
}

#[test]
fn a_stream_whose_table_was_moved_is_not_restored_without_its_rows() {
    let (dir, path) = made();
    load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect("loaded");
    let moved = dir.path().join("moved");
    fs::rename(&path, &moved).expect("moved");
    let published = format!("file://{}", moved.display());
    let wanted = Wanted { exactly_once: true, ..Wanted::plain("r", &published) };
    let mut root = open(&dir.path().join("other"));
    assert!(matches!(root.restore(&wanted), Err(LifeError::TableElsewhere { .. })));
    std::os::unix::fs::symlink(&moved, &path).expect("linked");
    assert_eq!(root.restore(&wanted).expect("restored").rows, 5);
}

#[test]
fn a_file_that_retention_cuts_through_is_restored_whole() {
    let (dir, path) = made();
    let mut root = open(&path);
    let file = dir.path().join("rows.ndjson");
    load(&mut root, &file, 1..6).expect("loaded");
    drop(root);
    change(&path, |document| document.live_log.start_offset = 3);
    let published = format!("file://{}", path.display());
    let wanted = Wanted::plain("r", &published);
    let mut root = open(&dir.path().join("other"));
    assert_eq!(root.restore(&wanted).expect("restored").rows, 5);
    let files = |root: &Root| root.report("r").expect("there").logs[0].files.expect("files");
    assert_eq!((files(&root).files, files(&root).rows), (1, 5));
    let loaded = load(&mut root, &file, 6..8).expect("it goes on");
    assert_eq!((loaded.start, files(&root).rows), (6 + FENCE, 7));
}

#[test]
fn a_restored_stream_that_is_lost_again_gives_no_offset_twice_and_its_first_server_writes_no_more() {
    let (dir, path) = made();
    let published = format!("file://{}", path.display());
    let wanted = Wanted::plain("r", &published);
    let restored = |name: &str| {
        let root = dir.path().join(name);
        let next_offset = open(&root).restore(&wanted).expect("restored").next_offset;
        fs::remove_dir_all(&root).expect("lost");
        next_offset
    };
    // Before there is a table, and with one.
    assert_eq!((restored("a"), restored("b")), (1 + FENCE, 1 + 2 * FENCE));
    let refused = load(&mut open(&path), &dir.path().join("rows.ndjson"), 1..6).expect_err("it has another owner");
    assert!(refused.to_string().contains(&format!("belongs to the data root {}", dir.path().join("b").display())));
    // Nothing is loaded into the other's directories.
    assert_eq!(open(&path).report("r").expect("there").end_offset, 1);
}

#[test]
fn a_stream_that_was_never_served_can_be_loaded_and_has_its_table_where_it_was_declared() {
    let (dir, root, _) = declared();
    let mut opened = open(&root);
    assert_eq!(load(&mut opened, &dir.path().join("a"), 0..3).expect("loaded").end, 4);
    assert!(root.join("r/r/published/r/metadata/version-hint.text").exists());
    drop(opened);

    let (dir, root, _) = declared();
    let elsewhere = dir.path().join("elsewhere");
    let published = Some(format!("file://{}", elsewhere.display()));
    let chosen = Chosen { published, moving: MoverSettings { target_seal_rows: Some(2), ..MoverSettings::default() } };
    let mut opened = open(&root).choosing([("r".to_owned(), chosen)].into(), MoverSettings::default());
    load(&mut opened, &dir.path().join("a"), 0..3).expect("loaded");
    assert!(elsewhere.join("r/r/metadata/version-hint.text").exists());
}
