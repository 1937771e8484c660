//! The files that replays keep open between two pages.

use std::ops::Range;

use super::*;
use crate::mover::replay::MAX_CURSORS;

/// A lake with five files of 100 rows, and the path of the first.
fn five_files(root: &Path) -> (Rig, String) {
    append(root, &[], 1..501);
    let mut here = rig(root, &[], None, false);
    here.flush();
    let first = here.lake.view("t").expect("a log").files[0].path.clone().expect("it is here");
    (here, first.to_string_lossy().into_owned())
}

/// Whether this process has the file open, be it deleted.
fn is_open(name: &str) -> bool {
    let mut open = std::fs::read_dir("/proc/self/fd").expect("listed").flatten();
    open.any(|fd| std::fs::read_link(fd.path()).is_ok_and(|path| path.to_string_lossy().starts_with(name)))
}

/// Reads a page that has room for `wanted` and no more.
fn read_page(here: &Rig, wanted: Range<i64>) {
    let mut offsets = Vec::new();
    let mut take = |offset, _, _: &[u8]| {
        offsets.extend(Some(offset).filter(|offset| *offset < wanted.end));
        offset < wanted.end
    };
    here.lake.archive().rows(here.record.id, wanted.start, i64::MAX, &mut take).expect("read");
    assert_eq!(offsets, Vec::from_iter(wanted));
}

#[test]
fn a_replay_lets_go_of_a_file_that_another_has_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let (here, first) = five_files(dir.path());
    read_page(&here, 1..11);
    assert!(is_open(&first), "its place is kept");
    here.lake.compact("t").expect("merged");
    read_page(&here, 11..21);
    assert!(!is_open(&first));
}

#[test]
fn the_oldest_place_is_given_up_beyond_the_bound_and_its_replay_goes_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let (here, first) = five_files(dir.path());
    read_page(&here, 1..11);
    read_page(&here, 11..21);
    // Each begins before the one before, and so not where a page has ended.
    for from in (101..499).rev().take(MAX_CURSORS) {
        assert!(is_open(&first), "its place is kept before the page from {from}");
        read_page(&here, from..from + 1);
    }
    assert!(!is_open(&first));
    read_page(&here, 21..31);
}
