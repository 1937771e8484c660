//! Tables whose `version-hint.text` has gone.

use std::path::PathBuf;

use super::purge::{eager, erase, next_log};
use super::*;
use crate::lake::life::Root;
use crate::lake::table::{Table, TableError};

fn metadata(root: &Path) -> PathBuf {
    root.join("t/t/published/t/metadata")
}

fn lose_hint(root: &Path) {
    std::fs::remove_file(metadata(root).join("version-hint.text")).expect("removed");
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
fn a_version_that_another_table_has_left_is_not_taken_for_it() {
    let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    published(dir.path(), 1);
    let foreign = published(other.path(), 3);
    for entry in std::fs::read_dir(metadata(other.path())).expect("listed").flatten() {
        std::fs::copy(entry.path(), metadata(dir.path()).join(entry.file_name())).expect("copied");
    }
    lose_hint(dir.path());
    append(dir.path(), &[], 101..111);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    assert_ne!(first_table(&here).uuid(), foreign);
    assert_eq!(here.table_rows(), 110);
}

#[test]
fn a_finished_log_is_purged_or_says_why_not() {
    for is_known in [true, false] {
        let dir = tempfile::tempdir().expect("a directory");
        published(dir.path(), 2);
        next_log(&mut Root::open(dir.path(), &LakeSettings::default()).expect("opens"));
        erase(dir.path(), &[], vec![7]);
        let here = rig_with(dir.path(), &[], None, true, eager());
        if !is_known {
            // As in a data root that has restored the stream.
            here.lake.catalog().remove_log(here.lake.catalog().find("t", "t").expect("there").id).expect("forgotten");
        }
        lose_hint(dir.path());
        let purged = here.lake.purge("t");
        if is_known {
            purged.expect("purged");
            assert_eq!(here.lake.block_on(first_table(&here).row_count()).expect("counted"), 199);
        } else {
            assert!(matches!(purged, Err(MoverError::Table(TableError::NoHint { .. }))), "{purged:?}");
        }
    }
}
