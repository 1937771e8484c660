//! Tests for the cursor cache that keeps Parquet files open between replay pages.

use std::ops::Range;

use super::*;
use crate::maintenance::replay_archive::MAX_CURSORS;

/// Creates five files of 100 rows and returns the fixture with the path of the first file.
fn five_files(root: &Path) -> (LakeFixture, String) {
    append(root, &[], 1..501);
    let mut env = fixture(root, &[], None, false);
    env.flush();
    let first = env.lake.view("t").expect("a log").files[0].path.clone().expect("present");
    (env, first.to_string_lossy().into_owned())
}

/// Whether this process has the file open, even if it is deleted.
fn is_open(name: &str) -> bool {
    let mut open = std::fs::read_dir("/proc/self/fd").expect("listed").flatten();
    open.any(|fd| std::fs::read_link(fd.path()).is_ok_and(|path| path.to_string_lossy().starts_with(name)))
}

/// Reads one replay page that ends exactly at `range.end`.
fn read_page(env: &LakeFixture, range: Range<i64>) {
    let mut offsets = Vec::new();
    let mut take = |offset: i64, _: i64, _: &[u8]| {
        offsets.extend(Some(offset).filter(|offset| *offset < range.end));
        offset < range.end
    };
    env.lake.archive().read_rows(env.record.id, range.start, i64::MAX, &mut take).expect("read");
    assert_eq!(offsets, Vec::from_iter(range));
}

#[test]
fn cursor_closes_file_replaced_by_compaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let (env, first) = five_files(dir.path());
    read_page(&env, 1..11);
    assert!(is_open(&first), "the cursor is cached");
    env.lake.compact("t").expect("merged");
    read_page(&env, 11..21);
    assert!(!is_open(&first));
}

#[test]
fn oldest_cursor_is_evicted_and_its_replay_continues() {
    let dir = tempfile::tempdir().expect("a directory");
    let (env, first) = five_files(dir.path());
    read_page(&env, 1..11);
    read_page(&env, 11..21);
    // Read backwards, so that no page starts where another one ended.
    for from in (101..499).rev().take(MAX_CURSORS) {
        assert!(is_open(&first), "the cursor is cached before the page from {from}");
        read_page(&env, from..from + 1);
    }
    assert!(!is_open(&first));
    read_page(&env, 21..31);
}
