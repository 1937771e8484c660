//! Catalog tests: persistence, offset range validation, trash and failed commits.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use streamcast_faults::FaultyCall;
use streamcast_table::DataFile;

use super::*;
use crate::catalog::connection;

fn file(root: &Path, start: i64, end: i64) -> NewParquetFileEntry {
    let path = root.join(format!("t/t/published/t/data/sealed/{start}-{end}.parquet"));
    NewParquetFileEntry {
        file: DataFile {
            uri: format!("file://{}", path.display()),
            start,
            end,
            rows: (end - start) as u64,
            size_bytes: 1000,
            ts_us: (start * 10, end * 10),
            split_offsets: vec![4],
            columns: Vec::new(),
        },
        path: Some(path),
        tier: ParquetFileOrigin::Sealed,
        local: true,
        published: false,
    }
}

/// Returns a file with a local copy and a table URI in a bucket.
fn bucket_file(root: &Path, start: i64, end: i64) -> NewParquetFileEntry {
    let mut new = file(root, start, end);
    new.file.uri = format!("s3://bucket/t/t/data/sealed/{start}-{end}.parquet");
    new
}

fn open(root: &Path) -> (ParquetFileCatalog, LogId) {
    let catalog = ParquetFileCatalog::open(root).expect("opens");
    let log = ensure_log(&catalog, root, "a", "t");
    (catalog, log.id)
}

/// Records a log of the stream named `t` with the given UUID.
fn ensure_log(catalog: &ParquetFileCatalog, root: &Path, stream_id: &str, name: &str) -> Arc<LogFileListView> {
    let location = format!("file://{}/t/{name}/published/{name}", root.display());
    let log = NewCatalogLogEntry { stream: "t", stream_id, name, location: &location, start_offset: 1 };
    catalog.ensure_log(&log).expect("recorded")
}

fn ranges(view: &LogFileListView) -> Vec<(i64, i64, bool, bool)> {
    view.files.iter().map(|file| (file.start, file.end, file.local, file.published)).collect()
}

#[test]
fn update_reloads_only_changed_files_and_matches_database() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    let at = |start, end| bucket_file(dir.path(), start, end);
    let files: Vec<_> = (1..=9).map(|number| at(10 * number, 10 * number + 10)).collect();
    let mut before = catalog.append(log, &files).expect("recorded");
    let mut check = |after: Result<Arc<LogFileListView>, CatalogError>| {
        let after = after.expect("changed");
        assert_eq!(*after, catalog.lock().read("read", |connection| catalog.load_view(connection, log)).expect("read"));
        assert_ne!(after, before);
        for start in [10, 90] {
            let of = |view: &LogFileListView| Arc::clone(view.file_at_or_above(start, |_| true).expect("present").1);
            assert!(Arc::ptr_eq(&of(&before), &of(&after)), "{start} was read again");
        }
        before = after;
    };
    check(catalog.append(log, &[at(100, 105), at(105, 110)]));
    check(catalog.mark_published(log, &[50, 20, 30], 60));
    check(catalog.mark_unpublished(log, &[(50, at(50, 60).file)]));
    check(catalog.evict_local(log, &[20, 30], 0));
    check(catalog.replace(log, (40, 70), &[at(41, 69), at(69, 70)], 0));
    check(catalog.remove_files(log, &[30, 80]));
    check(catalog.skip_to_offset(log, 200));
}

#[test]
fn files_and_watermarks_survive_reopen() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    let intent = file(dir.path(), 1, 6);
    let path = intent.path.clone().expect("local");
    catalog.record_intent(log, ParquetFileOrigin::Sealed, &path, (1, 6)).expect("recorded");
    let noted = &catalog.intents().expect("read")[0];
    assert_eq!((noted.log, noted.tier, &noted.path, &noted.file), (log, ParquetFileOrigin::Sealed, &path, &None));
    catalog.append(log, std::slice::from_ref(&intent)).expect("recorded");
    assert_eq!(catalog.intents().expect("read"), []);
    catalog.append(log, &[file(dir.path(), 8, 11)]).expect("recorded, after a hole");
    assert_eq!(catalog.data_files(log, &[1, 8, 9]).expect("read").len(), 2);
    assert_eq!(catalog.data_files(log, &[1]).expect("read")[0], intent.file);
    let view = catalog.mark_published(log, &[1], 6).expect("marked");
    assert_eq!((view.sealed_end, view.published_end), (11, 6));
    assert_eq!(catalog.data_files(log, &[1]).expect("read"), []);
    drop(catalog);

    let (catalog, log) = open(dir.path());
    let view = catalog.find("t", "t").expect("present");
    assert_eq!((view.id, view.sealed_end, view.published_end), (log, 11, 6));
    assert_eq!(ranges(&view), [(1, 6, true, true), (8, 11, true, false)]);
    assert!(matches!(catalog.find("t", "t-v2"), Err(CatalogError::LogNotFound { .. })));
    for (start, end) in [(5, 12), (10, 20), (11, 11), (12, 11)] {
        let error = catalog.append(log, &[file(dir.path(), start, end)]).expect_err("overlaps");
        assert!(matches!(error, CatalogError::InvalidFileRange { .. }), "{error}");
    }
    assert_eq!(catalog.logs("t"), [view]);
}

#[test]
fn replace_requires_whole_files_and_trashes_inputs() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    for (start, end) in [(1, 5), (5, 9), (9, 13)] {
        catalog.append(log, &[bucket_file(dir.path(), start, end)]).expect("recorded");
    }
    catalog.mark_published(log, &[1], 5).expect("marked");
    let merged =
        NewParquetFileEntry { tier: ParquetFileOrigin::Compacted, published: true, ..bucket_file(dir.path(), 1, 9) };
    let path = merged.path.clone().expect("local");
    catalog.record_intent(log, ParquetFileOrigin::Compacted, &path, (1, 9)).expect("recorded");
    catalog.describe_intent(&path, &merged.file).expect("described");
    assert_eq!(catalog.intents().expect("read")[0].file, Some(merged.file.clone()));
    for (start, end) in [(1, 8), (2, 9), (13, 20)] {
        let error =
            catalog.replace(log, (start, end), &[bucket_file(dir.path(), start, end)], 0).expect_err("no whole files");
        assert!(matches!(error, CatalogError::InvalidFileRange { .. }), "{error}");
    }
    let range = (merged.file.start, merged.file.end);
    let view = catalog.replace(log, range, &[merged], 1).expect("replaced");
    assert_eq!(ranges(&view), [(1, 9, true, true), (9, 13, true, false)]);
    assert_eq!(catalog.intents().expect("read"), []);
    let due: Vec<_> = catalog.due_trash(10).expect("read").into_iter().map(|trash| trash.uri).collect();
    let local =
        |start, end| format!("file://{}/t/t/published/t/data/sealed/{start}-{end}.parquet", dir.path().display());
    assert_eq!(due, [local(1, 5), local(5, 9)]);
    assert_eq!(catalog.trash_of(log).expect("read").len(), 2);
    catalog.remove_from_trash(&due[0]).expect("removed");
    assert_eq!(catalog.due_trash(10).expect("read").len(), 1);
    // The second deadline simulates a clock that ran a day ahead.
    for (seconds, is_due) in [(60, false), (86_460, true)] {
        let trash = TrashEntry { uri: due[1].clone(), log };
        catalog.add_to_trash(&trash, streamcast_sys::now_us() + seconds * 1_000_000).expect("recorded");
        assert_eq!(catalog.due_trash(10).expect("read").contains(&trash), is_due);
    }
}

#[test]
fn eviction_skips_unpublished_files_and_keeps_table_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    catalog
        .append(log, &[bucket_file(dir.path(), 1, 5), file(dir.path(), 5, 9), file(dir.path(), 9, 13)])
        .expect("recorded");
    catalog.mark_published(log, &[1, 5], 9).expect("marked");
    let view = catalog.evict_local(log, &[1, 5, 9], 1).expect("evicted");
    assert_eq!(ranges(&view), [(1, 5, false, true), (5, 9, false, true), (9, 13, true, false)]);
    assert_eq!(view.files[0].path, None);
    assert!(view.files[1].is_in_local_table());
    assert_eq!(catalog.due_trash(10).expect("read").len(), 1);
    let readable = |file: &ParquetFileEntry| file.local;
    assert_eq!(view.file_at_or_above(1, readable).map(|(index, _)| index), Some(2));
    assert_eq!(view.file_at_or_above(6, |_| true).map(|(index, _)| index), Some(1));
    assert_eq!(view.file_at_or_above(13, |_| true), None);
    catalog.remove_log(log).expect("removed");
    assert_eq!(catalog.logs("t"), []);
}

#[test]
fn reused_stream_name_starts_with_empty_state() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    let copy = bucket_file(dir.path(), 1, 5);
    catalog.append(log, &[copy.clone(), file(dir.path(), 5, 9)]).expect("recorded");
    catalog.mark_published(log, &[1, 5], 9).expect("marked");
    let intent = dir.path().join("x.parquet");
    catalog.record_intent(log, ParquetFileOrigin::Sealed, &intent, (9, 10)).expect("recorded");
    catalog.record_condemned(log, 7, &["file:///gone.parquet".to_owned()]).expect("recorded");
    ensure_log(&catalog, dir.path(), "a", "t-v2");

    let next = ensure_log(&catalog, dir.path(), "b", "t");
    assert_eq!((next.start_offset, next.sealed_end, next.published_end, next.files.len()), (1, 1, 1, 0));
    assert_eq!(catalog.logs("t"), std::slice::from_ref(&next));
    assert_eq!(catalog.intents().expect("read"), []);
    assert_eq!(
        (catalog.rewritten_through(log).expect("read"), catalog.condemned_files(log).expect("read").len()),
        (None, 0)
    );
    // Only local copies move to the trash; files that belong to the old Iceberg table are left alone.
    let due = catalog.due_trash(10).expect("read");
    let left: Vec<_> = due.iter().map(|trash| trash.uri.clone()).collect();
    assert_eq!(left, [format!("file://{}", copy.path.as_deref().expect("local").display())]);
    catalog.append(next.id, &[copy]).expect("appended again");
    assert_eq!(catalog.due_trash(10).expect("read"), []);
    drop(catalog);
    let catalog = ParquetFileCatalog::open(dir.path()).expect("opens");
    assert_eq!(catalog.logs("t").iter().map(|log| log.id).collect::<Vec<_>>(), [next.id]);
}

#[test]
fn migration_to_stream_ids_keeps_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    ensure_log(&catalog, dir.path(), "a", "t-v2");
    catalog.append(log, &[file(dir.path(), 1, 5)]).expect("recorded");
    drop(catalog);
    let connection = rusqlite::Connection::open(dir.path().join(CATALOG_FILE)).expect("opens");
    connection
        .execute_batch(
            "ALTER TABLE logs DROP COLUMN stream_id; ALTER TABLE claims RENAME TO meta; PRAGMA user_version = 2",
        )
        .expect("changed");
    drop(connection);
    let (catalog, log) = open(dir.path());
    assert_eq!(catalog.log(log).expect("present").files.len(), 1);
    assert!(catalog.logs("t").iter().all(|log| log.stream_id.as_deref() == Some("a")));
    assert_eq!(ensure_log(&catalog, dir.path(), "b", "t").files.len(), 0);
    assert_eq!(catalog.logs("t").len(), 1);
}

#[test]
fn mark_unpublished_rewinds_published_offset() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    let files = [file(dir.path(), 1, 5), file(dir.path(), 5, 9)];
    catalog.append(log, &files).expect("recorded");
    catalog.mark_published(log, &[1, 5], 9).expect("marked");
    assert_eq!(catalog.data_files(log, &[5]).expect("read"), []);
    let view = catalog.mark_unpublished(log, &[(5, files[1].file.clone())]).expect("marked unpublished");
    assert_eq!((ranges(&view), view.published_end), (vec![(1, 5, true, true), (5, 9, true, false)], 5));
    assert_eq!(catalog.data_files(log, &[5]).expect("read"), [files[1].file.clone()]);
}

#[test]
fn moved_data_root_keeps_its_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    std::fs::create_dir(&old).expect("created");
    let (catalog, log) = open(&old);
    catalog.append(log, &[file(&old, 1, 5)]).expect("recorded");
    drop(catalog);
    std::fs::rename(&old, &new).expect("moved");
    let (catalog, log) = open(&new);
    let view = catalog.log(log).expect("present");
    assert_eq!(view.files[0].path, Some(new.join("t/t/published/t/data/sealed/1-5.parquet")));
    assert!(view.location.contains("/new/"), "{}", view.location);
    let outside = PathBuf::from("/elsewhere/x.parquet");
    catalog.record_intent(log, ParquetFileOrigin::Sealed, &outside, (5, 6)).expect("recorded");
    assert_eq!(catalog.intents().expect("read")[0].path, outside);
}

#[test]
fn ten_thousand_files_open_within_a_second() {
    let dir = tempfile::tempdir().expect("a directory");
    let (catalog, log) = open(dir.path());
    let files: Vec<_> = (0..10_000).map(|index| file(dir.path(), index * 10 + 1, index * 10 + 11)).collect();
    catalog.append(log, &files).expect("recorded");
    drop(catalog);
    let before = thread_cpu_time();
    let catalog = ParquetFileCatalog::open(dir.path()).expect("opens");
    let took = thread_cpu_time() - before;
    assert_eq!(catalog.log(log).expect("present").files.len(), 10_000);
    assert!(took < Duration::from_secs(1), "{took:?}");
}

/// CPU time of this thread, which is unaffected by other load on the machine.
fn thread_cpu_time() -> Duration {
    let line = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a line");
    Duration::from_nanos(line.split(' ').next().and_then(|first| first.parse().ok()).expect("nanoseconds"))
}

#[test]
fn foreign_database_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let connection = rusqlite::Connection::open(dir.path().join(CATALOG_FILE)).expect("opens");
    connection.execute_batch("CREATE TABLE x (y)").expect("created");
    assert!(matches!(ParquetFileCatalog::open(dir.path()), Err(CatalogError::NotACatalog { .. })));
}

#[test]
fn newer_format_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(ParquetFileCatalog::open(dir.path()).expect("created"));
    let connection = rusqlite::Connection::open(dir.path().join(CATALOG_FILE)).expect("opens");
    connection.pragma_update(None, "user_version", 99).expect("set");
    assert!(matches!(ParquetFileCatalog::open(dir.path()), Err(CatalogError::UnsupportedFormat { found: 99, .. })));
}

/// Returns the log's file ranges as a new process would see them if this one were killed now.
fn ranges_after_crash(root: &Path, log: LogId) -> Vec<(i64, i64)> {
    let copy = tempfile::tempdir().expect("a directory");
    for name in [CATALOG_FILE, "lake.db-wal"] {
        std::fs::copy(root.join(name), copy.path().join(name)).expect("copied");
    }
    let view = ParquetFileCatalog::open(copy.path()).expect("opens").log(log).expect("present");
    view.files.iter().map(|file| (file.start, file.end)).collect()
}

#[test]
fn commit_with_failed_sync_is_not_recovered() {
    let dir = tempfile::tempdir().expect("a directory");
    let (root, (catalog, log)) = (dir.path(), open(dir.path()));
    catalog.append(log, &[file(root, 1, 5), file(root, 5, 9)]).expect("recorded");
    let _fault = streamcast_faults::inject_fault(FaultyCall::Sync, &root.join("lake.db-wal"), libc::EIO, 1);
    assert!(matches!(catalog.replace(log, (1, 9), &[file(root, 1, 9)], 0), Err(CatalogError::Sql { .. })));
    assert_eq!(ranges_after_crash(root, log), [(1, 5), (5, 9)]);
}

#[test]
fn reads_fail_while_a_commit_is_in_doubt() {
    let dir = tempfile::tempdir().expect("a directory");
    let (root, (catalog, log)) = (dir.path(), open(dir.path()));
    let (wal, merged) = (root.join("lake.db-wal"), [file(root, 1, 9)]);
    catalog.append(log, &[file(root, 1, 5), file(root, 5, 9)]).expect("recorded");
    // Find the number of writes that precede the sync, so that all writes after the sync fail.
    let spared = (0..100).find(|spared| {
        let writes = streamcast_faults::inject_fault_after(*spared, FaultyCall::Write, &wal, libc::EIO, usize::MAX);
        let sync = streamcast_faults::inject_fault(FaultyCall::Sync, &wal, libc::EIO, 1);
        let replaced = catalog.replace(log, (1, 9), &merged, 0);
        assert!(replaced.is_err());
        if sync.is_exhausted() && ranges_after_crash(root, log) == [(1, 9)] {
            assert!(matches!(replaced, Err(CatalogError::CommitInDoubt { .. })));
            assert!(
                catalog.intents().is_err() && catalog.due_trash(1).is_err() && catalog.data_files(log, &[1]).is_err()
            );
            return true;
        }
        drop((writes, sync));
        catalog.intents().expect("the disk has recovered");
        false
    });
    assert!(spared.is_some());
    assert_eq!(catalog.data_files(log, &[1, 5]).expect("the disk has recovered").len(), 2);
    assert_eq!(ranges_after_crash(root, log), [(1, 5), (5, 9)]);
}

#[test]
fn wal_space_is_reserved_again_after_truncation() {
    let dir = tempfile::tempdir().expect("a directory");
    let other = tempfile::tempfile_in(dir.path()).expect("a file");
    let can_keep = rustix::fs::fallocate(other, rustix::fs::FallocateFlags::KEEP_SIZE, 0, 1).is_ok();
    let (catalog, _) = open(dir.path());
    let log = || std::fs::metadata(dir.path().join("lake.db-wal")).expect("present");
    assert_eq!(log().blocks() * 512 >= connection::WAL_RESERVE_BYTES, can_keep);
    assert!(catalog.truncate_wal().expect("emptied"));
    assert_eq!((log().len(), log().blocks() * 512 >= connection::WAL_RESERVE_BYTES), (0, can_keep));
}
