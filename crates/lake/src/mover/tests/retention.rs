//! Retention takes the rows that are too old, and no others.

use streamcast_table::table::Table;

use super::purge::next_log;
use super::*;
use crate::life::{Passed, Root, cutting_pass, preview, retention_pass};

/// When rows 1 to 50 came, as [`append`] stamps them; each next fifty came a microsecond later.
const FIRST_FRAME_US: i64 = 1_700_000_000_000_000;

/// So long after a cut its files are deleted.
const HOUR_US: i64 = 3_600_000_000;

/// A stream that keeps rows for a microsecond, with three published files of two frames each.
fn kept_briefly(root: &Path, sort_by: &[&str]) -> Root {
    append(root, sort_by, 1..301);
    rig(root, sort_by, None, true).flush();
    let mut root = Root::open(root, &LakeSettings::default()).expect("opens");
    root.retain("t", Some(1)).expect("set");
    root
}

fn pass(root: &Root, now_us: i64) -> Passed {
    root.lake().block_on(retention_pass(root.lake().shared().grounds(), "t", now_us)).expect("a pass")
}

fn foreseen(root: &Root, now_us: i64) -> Passed {
    root.lake().block_on(preview(root.lake().shared().grounds(), "t", None, now_us)).expect("looked")
}

fn cut_off(floor: i64) -> Passed {
    Passed::CutOff { floor, dropped: Vec::new() }
}

/// Has the first log of [`kept_briefly`] cut in the middle of its second file, and the first file deleted.
fn cut_through_a_file(root: &Root) {
    assert_eq!(foreseen(root, FIRST_FRAME_US), Passed::Nothing);
    for frames in 1..6 {
        assert_eq!(foreseen(root, FIRST_FRAME_US + frames), cut_off(1 + 50 * frames));
    }
    let now_us = FIRST_FRAME_US + 3;
    assert_eq!(pass(root, now_us), cut_off(151));
    assert_eq!(pass(root, now_us + HOUR_US), Passed::Deleted { floor: 151, dropped: Vec::new() });
    let lake = root.lake();
    let log = lake.catalog().find("t", "t").expect("known");
    let known: Vec<_> = log.files.iter().map(|file| (file.start, file.end)).collect();
    assert_eq!(known, [(101, 201), (201, 301)]);
    let mut table = lake.block_on(Table::open(lake.store(), &log.location)).expect("read").expect("a table");
    let published = lake.block_on(table.files()).expect("read");
    assert_eq!(published.iter().map(|file| (file.start, file.end)).collect::<Vec<_>>(), known);
}

#[test]
fn the_floor_is_the_first_young_row_and_the_file_that_has_it_is_still_replayed() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        cut_through_a_file(&kept_briefly(dir.path(), sort_by));
        assert_eq!(rig(dir.path(), sort_by, None, true).replay(101, 4_096), offsets(101..301));
    }
}

#[test]
fn a_finished_log_is_dropped_only_when_its_last_row_is_too_old() {
    for is_revived in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut root = kept_briefly(dir.path(), &[]);
        match is_revived {
            true => next_log(&mut root),
            false => assert!(root.migrate("t", &schema(), Some(&["id".to_owned()])).expect("migrated").changed),
        }
        cut_through_a_file(&root);
        assert_eq!(pass(&root, FIRST_FRAME_US + 6), Passed::CutOff { floor: 301, dropped: vec!["t".to_owned()] });
    }
}

#[test]
fn a_finished_log_is_not_dropped_for_the_age_of_a_table_that_was_set_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let (metadata, earlier) = (dir.path().join("t/t/published/t/metadata"), dir.path().join("earlier"));
    append(dir.path(), &[], 1..101);
    rig(dir.path(), &[], None, true).flush();
    std::fs::create_dir(&earlier).expect("made");
    for entry in metadata.read_dir().expect("listed").flatten() {
        std::fs::copy(entry.path(), earlier.join(entry.file_name())).expect("copied");
    }
    append(dir.path(), &[], 101..401);
    rig(dir.path(), &[], None, true).flush();
    let mut root = Root::open(dir.path(), &LakeSettings::default()).expect("opens");
    next_log(&mut root);
    root.retain("t", Some(1)).expect("set");
    std::fs::remove_dir_all(&metadata).and_then(|()| std::fs::rename(&earlier, &metadata)).expect("set back");
    assert_eq!(pass(&root, FIRST_FRAME_US + 3), cut_off(101));
}

#[test]
fn nothing_is_cut_off_a_retired_stream_until_it_is_revived() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut root = kept_briefly(dir.path(), &[]);
    root.retire("t").expect("retired");
    for now_us in [FIRST_FRAME_US + 3, i64::MAX] {
        let cut = root.lake().block_on(cutting_pass(root.lake().shared().grounds(), "t", now_us)).expect("a pass");
        assert_eq!([cut, foreseen(&root, now_us), pass(&root, now_us)], [const { Passed::Nothing }; 3]);
    }
    root.revive("t").expect("revived");
    assert_eq!(pass(&root, FIRST_FRAME_US + 3), cut_off(151));
}

#[test]
fn no_merge_puts_rows_that_go_soon_into_a_file_with_later_ones() {
    let age_us = streamcast_sys::telemetry::now_us() - FIRST_FRAME_US;
    for (kept_us, files) in [(3 * age_us, 4), (5 * age_us, 1)] {
        let dir = tempfile::tempdir().expect("a directory");
        for start in [1, 101, 201, 301] {
            append(dir.path(), &[], start..start + 100);
            rig(dir.path(), &[], None, true).flush();
        }
        Root::open(dir.path(), &LakeSettings::default()).expect("opens").retain("t", Some(kept_us)).expect("set");
        let here = rig(dir.path(), &[], None, true);
        here.lake.compact("t").expect("merged");
        assert_eq!(here.lake.catalog().find("t", "t").expect("known").files.len(), files);
    }
}

#[test]
fn the_figures_of_a_stream_tell_while_its_retention_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(kept_briefly(dir.path(), &[]));
    let here = rig(dir.path(), &[], None, true);
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let hint = dir.path().join("t/t.metadata/version-hint.text");
    let kept = std::fs::read(&hint).expect("read");
    std::fs::remove_file(&hint).and_then(|()| std::fs::create_dir(&hint)).expect("damaged");
    here.lake.block_on(clean::retain(&shared, &stream));
    assert!(stream.counters.lake.last_error().is_some_and(|(_, error)| error.starts_with("retention: ")));
    std::fs::remove_dir(&hint).and_then(|()| std::fs::write(&hint, kept)).expect("mended");
    here.lake.block_on(clean::retain(&shared, &stream));
    assert_eq!(stream.counters.lake.last_error(), None);
}
