//! Tests for tables whose `version-hint.text` is missing.

use std::fs::File;
use std::path::PathBuf;
use std::time::SystemTime;

use streamcast_store::local_uri;
use streamcast_table::{IcebergTable, TableError};

use super::purges::{data_files, erase, next_log, no_snapshot_retention};
use super::*;
use crate::lifecycle::{OfflineDataRoot, RestoreOptions, RetentionOutcome, expire_rows};
use crate::maintenance::gc::cleanup;
use crate::metadata;

fn metadata_dir(root: &Path) -> PathBuf {
    root.join("t/t/published/t/metadata")
}

fn lose_hint(root: &Path) {
    std::fs::remove_file(metadata_dir(root).join("version-hint.text")).expect("removed");
}

fn lose_metadata(root: &Path) {
    std::fs::remove_dir_all(metadata_dir(root)).expect("removed");
}

/// Copies the table metadata files from one data root to another and returns the new paths.
fn copy_metadata(from: &Path, to: &Path) -> Vec<PathBuf> {
    let mut copies = Vec::new();
    for entry in std::fs::read_dir(metadata_dir(from)).expect("listed").flatten() {
        let copy = metadata_dir(to).join(entry.file_name());
        std::fs::copy(entry.path(), &copy).expect("copied");
        copies.push(copy);
    }
    copies
}

/// Publishes 100 rows in each of `commits` commits and returns the table's UUID.
fn publish_commits(root: &Path, commits: i64) -> String {
    for start in (1..commits * 100).step_by(100) {
        append(root, &[], start..start + 100);
        fixture(root, &[], None, true).flush();
    }
    first_table(&fixture(root, &[], None, true)).uuid()
}

fn first_table(env: &LakeFixture) -> IcebergTable {
    let location = format!("file://{}/t/t/published/t", env.lake.root().display());
    env.lake.block_on(IcebergTable::open(env.lake.store(), &location)).expect("read").expect("a table")
}

#[test]
fn table_keeps_its_uuid_after_losing_the_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    let uuid = publish_commits(dir.path(), 2);
    lose_hint(dir.path());
    append(dir.path(), &[], 201..211);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    assert_eq!((first_table(&env).uuid(), env.table_rows()), (uuid, 210));
}

#[test]
fn hint_is_not_guessed_between_two_tables() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    publish_commits(other.path(), 3);
    publish_commits(dir.path(), 1);
    for copy in copy_metadata(other.path(), dir.path()) {
        File::open(copy).and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH)).expect("backdated");
    }
    lose_hint(dir.path());
    append(dir.path(), &[], 101..311);
    let flushed = fixture(dir.path(), &[], None, true).lake.flush("t");
    assert!(matches!(flushed, Err(MaintenanceError::Table(TableError::VersionHintMissing { .. }))), "{flushed:?}");
}

#[test]
fn leftover_version_of_deleted_table_is_ignored() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let deleted = publish_commits(other.path(), 2);
    let version = first_table(&fixture(other.path(), &[], None, true)).metadata_uri();
    let version = Path::new(version.strip_prefix("file://").expect("a file"));
    drop(fixture(dir.path(), &[], None, true));
    std::fs::create_dir_all(metadata_dir(dir.path())).expect("created");
    std::fs::copy(version, metadata_dir(dir.path()).join(version.file_name().expect("a name"))).expect("copied");
    drop(other);
    assert_ne!(publish_commits(dir.path(), 1), deleted);
}

#[test]
fn finished_log_without_hint_is_purged() {
    let dir = tempfile::tempdir().expect("a directory");
    publish_commits(dir.path(), 2);
    next_log(&mut OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens"));
    erase(dir.path(), &[], vec![7]);
    let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    lose_hint(dir.path());
    env.lake.purge("t").expect("purged");
    assert_eq!(env.lake.block_on(first_table(&env).row_count()).expect("counted"), 199);
}

#[test]
fn restore_fails_before_takeover_if_finished_log_lacks_hint() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    publish_commits(dir.path(), 1);
    next_log(&mut OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens"));
    append(dir.path(), &[], 101..111);
    fixture(dir.path(), &[], None, true).flush();
    lose_hint(dir.path());
    let (mut root, from) = (
        OfflineDataRoot::open(other.path(), &MaintenanceRuntimeSettings::default()).expect("opens"),
        local_uri(dir.path()),
    );
    let message = root.restore(&RestoreOptions::with_defaults("t", &from)).expect_err("refused").to_string();
    assert!(message.contains("version-hint.text is missing"), "{message}");
    let live = fixture(dir.path(), &[], None, true).lake.table("t").expect("opens").expect("a table");
    assert!(live.owner().is_none_or(|owner| owner.epoch == 1));
}

#[test]
fn purge_stays_pending_while_a_file_has_erased_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    publish_commits(dir.path(), 1);
    erase(dir.path(), &[], (1..101).collect());
    let waits = || fixture(dir.path(), &[], None, true).lake.purge("t");
    assert!(waits().expect("purged"), "its file waits to be deleted");
    lose_hint(dir.path());
    assert!(waits().expect("purged"), "the file still awaits deletion");
    lose_metadata(dir.path());
    let message = waits().expect_err("data files remain without a table").to_string();
    let [file] = &data_files(dir.path())[..] else { panic!("one file has the rows") };
    assert!(message.contains(file.to_str().expect("UTF-8")), "{message}");
    std::fs::remove_file(file).expect("removed");
    assert!(!waits().expect("purged"));
}

#[test]
fn a_dry_run_writes_no_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    publish_commits(dir.path(), 1);
    lose_hint(dir.path());
    let env = fixture(dir.path(), &[], None, true);
    let swept = env.lake.block_on(cleanup::sweep_orphans(&env.lake.context(), &env.lake.stream_state("t"), true));
    assert!(matches!(swept, Err(MaintenanceError::Table(TableError::VersionHintMissing { .. }))), "{swept:?}");
}

#[test]
fn retention_expires_nothing_early_without_hint() {
    for lose in [lose_hint, lose_metadata] {
        let dir = tempfile::tempdir().expect("a directory");
        publish_commits(dir.path(), 2);
        OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
            .expect("opens")
            .retain("t", streamcast_proto::RetentionUpdate::max_age(Some(3_600_000_000)))
            .expect("set");
        lose(dir.path());
        let env = fixture(dir.path(), &[], None, true);
        let now_us = env.lake.view("t").expect("present").files[1].ts_us.1;
        let outcome = env.lake.block_on(expire_rows(env.lake.context().storage(), "t", now_us)).expect("checked");
        assert_eq!(outcome, RetentionOutcome::Unchanged);
    }
}

#[test]
fn stale_journal_is_detected_without_hint() {
    let [dir, later] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    // Create the other table first: a newer fencing token would make the data root count as fenced, not stale.
    publish_commits(later.path(), 2);
    publish_commits(dir.path(), 1);
    lose_metadata(dir.path());
    std::fs::create_dir(metadata_dir(dir.path())).expect("created");
    copy_metadata(later.path(), dir.path());
    lose_hint(dir.path());
    let (journal, record) = journal(dir.path(), &[]);
    let document = metadata::ensure_metadata(journal.root(), &record, &metadata::MetadataInitOptions::default())
        .expect("metadata");
    let lake = TableMaintenanceService::open(journal.root(), journal.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens");
    let added = register(&lake, &record, &document.live_log, true, settings());
    assert!(added.as_ref().is_err_and(MaintenanceError::is_stale_data_root), "{added:?}");
}
