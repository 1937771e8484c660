//! Tables whose `version-hint.text` has gone.

use std::fs::File;
use std::path::PathBuf;
use std::time::SystemTime;

use streamcast_table::store::local_uri;
use streamcast_table::table::{Table, TableError};

use super::purge::{data_files, eager, erase, next_log};
use super::*;
use crate::life::{Passed, Root, Wanted, cutting_pass};

fn metadata(root: &Path) -> PathBuf {
    root.join("t/t/published/t/metadata")
}

fn lose_hint(root: &Path) {
    std::fs::remove_file(metadata(root).join("version-hint.text")).expect("removed");
}

fn lose_metadata(root: &Path) {
    std::fs::remove_dir_all(metadata(root)).expect("removed");
}

/// Copies the files of one root's table to those of another's, and tells where they are.
fn copy_metadata(from: &Path, to: &Path) -> Vec<PathBuf> {
    let mut copies = Vec::new();
    for entry in std::fs::read_dir(metadata(from)).expect("listed").flatten() {
        let copy = metadata(to).join(entry.file_name());
        std::fs::copy(entry.path(), &copy).expect("copied");
        copies.push(copy);
    }
    copies
}

/// Publishes ids from 1 on, a hundred with each of so many commits, and tells the UUID of the table.
fn published(root: &Path, commits: i64) -> String {
    for start in (1..commits * 100).step_by(100) {
        append(root, &[], start..start + 100);
        rig(root, &[], None, true).flush();
    }
    first_table(&rig(root, &[], None, true)).uuid()
}

fn first_table(here: &Rig) -> Table {
    let location = format!("file://{}/t/t/published/t", here.lake.root().display());
    here.lake.block_on(Table::open(here.lake.store(), &location)).expect("read").expect("a table")
}

#[test]
fn a_table_goes_on_as_the_one_that_it_was() {
    let dir = tempfile::tempdir().expect("a directory");
    let uuid = published(dir.path(), 2);
    lose_hint(dir.path());
    append(dir.path(), &[], 201..211);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    assert_eq!((first_table(&here).uuid(), here.table_rows()), (uuid, 210));
}

#[test]
fn of_two_tables_at_one_place_none_is_chosen() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    published(other.path(), 3);
    published(dir.path(), 1);
    for copy in copy_metadata(other.path(), dir.path()) {
        File::open(copy).and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH)).expect("made older");
    }
    lose_hint(dir.path());
    append(dir.path(), &[], 101..311);
    let flushed = rig(dir.path(), &[], None, true).lake.flush("t");
    assert!(matches!(flushed, Err(MoverError::Table(TableError::NoHint { .. }))), "{flushed:?}");
}

#[test]
fn what_a_deleted_table_has_left_is_not_in_the_way() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let deleted = published(other.path(), 2);
    let version = first_table(&rig(other.path(), &[], None, true)).metadata_uri();
    let version = Path::new(version.strip_prefix("file://").expect("a file"));
    drop(rig(dir.path(), &[], None, true));
    std::fs::create_dir_all(metadata(dir.path())).expect("made");
    std::fs::copy(version, metadata(dir.path()).join(version.file_name().expect("a name"))).expect("copied");
    drop(other);
    assert_ne!(published(dir.path(), 1), deleted);
}

#[test]
fn a_finished_log_is_purged() {
    let dir = tempfile::tempdir().expect("a directory");
    published(dir.path(), 2);
    next_log(&mut Root::open(dir.path(), &LakeSettings::default()).expect("opens"));
    erase(dir.path(), &[], vec![7]);
    let here = rig_with(dir.path(), &[], None, true, eager());
    lose_hint(dir.path());
    here.lake.purge("t").expect("purged");
    assert_eq!(here.lake.block_on(first_table(&here).row_count()).expect("counted"), 199);
}

#[test]
fn a_restore_that_misses_the_hint_of_a_finished_log_takes_nothing_over() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    published(dir.path(), 1);
    next_log(&mut Root::open(dir.path(), &LakeSettings::default()).expect("opens"));
    append(dir.path(), &[], 101..111);
    rig(dir.path(), &[], None, true).flush();
    lose_hint(dir.path());
    let (mut root, from) = (Root::open(other.path(), &LakeSettings::default()).expect("opens"), local_uri(dir.path()));
    let refusal = root.restore(&Wanted::plain("t", &from)).expect_err("refused").to_string();
    assert!(refusal.contains("version-hint.text is missing"), "{refusal}");
    let live = rig(dir.path(), &[], None, true).lake.table("t").expect("opens").expect("a table");
    assert_eq!(live.owner(), None);
}

#[test]
fn an_erasure_is_not_purged_while_a_file_has_its_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    published(dir.path(), 1);
    erase(dir.path(), &[], (1..101).collect());
    let waits = || rig(dir.path(), &[], None, true).lake.purge("t");
    assert!(waits().expect("purged"), "its file waits to be deleted");
    lose_hint(dir.path());
    assert!(waits().expect("purged"), "it still does");
    lose_metadata(dir.path());
    let refusal = waits().expect_err("nobody would delete it").to_string();
    let [file] = &data_files(dir.path())[..] else { panic!("one file has the rows") };
    assert!(refusal.contains(file.to_str().expect("UTF-8")), "{refusal}");
    std::fs::remove_file(file).expect("removed");
    assert!(!waits().expect("purged"));
}

#[test]
fn a_dry_run_writes_no_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    published(dir.path(), 1);
    lose_hint(dir.path());
    let here = rig(dir.path(), &[], None, true);
    let swept = here.lake.block_on(clean::sweep_all(&here.lake.shared(), &here.lake.moved("t"), true));
    assert!(matches!(swept, Err(MoverError::Table(TableError::NoHint { .. }))), "{swept:?}");
}

#[test]
fn retention_cuts_off_no_row_before_its_time() {
    for lose in [lose_hint, lose_metadata] {
        let dir = tempfile::tempdir().expect("a directory");
        published(dir.path(), 2);
        Root::open(dir.path(), &LakeSettings::default()).expect("opens").retain("t", Some(3_600_000_000)).expect("set");
        lose(dir.path());
        let here = rig(dir.path(), &[], None, true);
        let now_us = here.lake.view("t").expect("there").files[1].ts_us.1;
        let passed = here.lake.block_on(cutting_pass(here.lake.shared().grounds(), "t", now_us)).expect("looked");
        assert_eq!(passed, Passed::Nothing);
    }
}

#[test]
fn a_journal_that_is_behind_it_is_told() {
    let [dir, later] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    published(dir.path(), 1);
    published(later.path(), 2);
    lose_metadata(dir.path());
    std::fs::create_dir(metadata(dir.path())).expect("made");
    copy_metadata(later.path(), dir.path());
    lose_hint(dir.path());
    let (journal, record) = journal(dir.path(), &[]);
    let document = documents::ensure(journal.root(), &record, &documents::Declared::default()).expect("documents");
    let lake = Lake::open(journal.root(), journal.path(), &LakeSettings::default()).expect("opens");
    let added = add(&lake, &record, &document.live_log, true, settings());
    assert!(matches!(added, Err(MoverError::Behind { .. })), "{added:?}");
}
