//! Erasures through sealing, merging, publishing, purging and restoring, judged by a model.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use proptest::prelude::*;
use streamcast_journal::{Erased, Errand};
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::{FileRows, Layout, Source};
use streamcast_table::table::TableError;

use super::*;
use crate::life::{Passed, Root, Wanted, retention_pass};

/// How often a purge that waits for files to be deleted is tried.
const TRIES: usize = 200;

#[derive(Debug, Clone)]
enum Op {
    Append(i64),
    Flush,
    Merge,
    Evict,
    /// Erases the rows whose places among those that are left are these parts of a thousand.
    Erase(Vec<usize>),
    EraseAll,
    Purge,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        3 => (1_i64..260).prop_map(Op::Append),
        3 => Just(Op::Flush),
        2 => Just(Op::Merge),
        1 => Just(Op::Evict),
        3 => prop::collection::vec(0_usize..1000, 1..40).prop_map(Op::Erase),
        1 => Just(Op::EraseAll),
        2 => Just(Op::Purge),
    ];
    prop::collection::vec(op, 4..14)
}

/// Erases rows as the writer does.
pub(super) fn erase(root: &Path, sort_by: &[&str], offsets: Vec<i64>) {
    let (journal, record) = journal(root, sort_by);
    let (sender, _done) = unbounded();
    let writer = journal.start(Box::new(Quiet(sender)), Arc::new(Telemetry::new(1)), None).expect("starts");
    let (answer, answered) = bounded(1);
    let errand = Errand::new(move |office| {
        answer.send(office.erase(record.id, &offsets, None, 1)).unwrap_or_default();
    });
    writer.sender().send(Job::Errand(errand)).expect("runs");
    let erased = answered.recv_timeout(Duration::from_secs(60)).expect("answered").expect("recorded");
    assert!(matches!(erased, Erased::Marked(_)), "{erased:?}");
    writer.stop(Duration::from_secs(60)).expect("stops");
}

pub(super) fn eager() -> MoverSettings {
    MoverSettings { snapshot_retention: Duration::ZERO, ..settings() }
}

/// Purges until nothing is left to do; files that are superseded are let go of at once, or a millisecond later.
pub(super) fn purge(lake: &Lake) {
    for _ in 0..TRIES {
        if !lake.purge("t").expect("purged") {
            return;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    panic!("erased rows are still in files");
}

/// The data files below a directory.
pub(super) fn data_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("listed") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(data_files(&path));
        } else if path.extension().is_some_and(|end| end == "parquet") && path.iter().any(|part| part == "data") {
            found.push(path);
        }
    }
    found
}

fn rows_of(path: &Path) -> Vec<i64> {
    let layout = Layout::new(&schema()).expect("a layout");
    let mut rows = FileRows::open(Source::file(path).expect("opens"), &layout, i64::MIN, i64::MAX).expect("opens");
    let mut offsets = Vec::new();
    while let Some(row) = rows.peek().expect("reads") {
        offsets.push(row.offset);
        rows.advance();
    }
    offsets
}

fn restored(from: &Path) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let mut root = Root::open(dir.path(), &LakeSettings::default()).expect("opens");
    let published = format!("file://{}", from.display());
    let wanted = Wanted::plain("t", &published);
    root.restore(&wanted).expect("restored");
    dir
}

fn check(sort_by: &[&str], ops: &[Op], elsewhere: bool) {
    let dir = tempfile::tempdir().expect("a directory");
    let tables = tempfile::tempdir().expect("a directory");
    let prefix = elsewhere.then(|| format!("file://{}/pub", tables.path().display()));
    let open = || rig_with(dir.path(), sort_by, prefix.as_deref(), true, eager());
    let (mut left, mut next) = (BTreeSet::new(), 1);
    for op in ops {
        match op {
            Op::Append(count) => {
                append(dir.path(), sort_by, next..next + count);
                left.extend(next..next + count);
                next += count;
            }
            Op::Erase(_) | Op::EraseAll => {
                let victims: Vec<i64> = match op {
                    Op::Erase(places) => {
                        let all: Vec<i64> = left.iter().copied().collect();
                        let chosen = places.iter().filter_map(|place| all.get(place * all.len() / 1000).copied());
                        chosen.collect::<BTreeSet<_>>().into_iter().collect()
                    }
                    _ => left.iter().copied().collect(),
                };
                left.retain(|offset| !victims.contains(offset));
                erase(dir.path(), sort_by, victims);
                next += 1;
            }
            Op::Flush => {
                open().flush();
            }
            Op::Merge => open().lake.compact("t").expect("merged"),
            Op::Evict => {
                open().lake.evict("t").expect("evicted");
            }
            Op::Purge => purge(&open().lake),
        }
    }
    let mut here = open();
    here.flush();
    purge(&here.lake);
    let want: Vec<(i64, i64)> = left.iter().map(|offset| (*offset, *offset)).collect();
    assert_eq!(here.replay(1, 4_096), want);
    let published: Vec<i64> = {
        let rows = here.lake.table("t").expect("opens").map(|mut table| here.lake.block_on(table.files()));
        let files = rows.transpose().expect("read").unwrap_or_default();
        files.iter().flat_map(|file| rows_of(Path::new(&file.uri["file://".len()..]))).collect()
    };
    assert_eq!(published, left.iter().copied().collect::<Vec<_>>());
    for path in data_files(dir.path()).into_iter().chain(data_files(tables.path())) {
        let rows = rows_of(&path);
        assert!(rows.iter().all(|offset| left.contains(offset)), "{} has erased rows: {rows:?}", path.display());
    }
    assert_eq!(here.lake.purged_through(here.record.id).is_some(), ops.iter().any(erases));
    let home = here.lake.root().to_owned();
    drop(here);
    if next > 1 {
        let dir = restored(&home);
        let there = rig(dir.path(), sort_by, None, true);
        assert_eq!(there.replay(1, 4_096), want);
        drop(there);
        // What was restored can be restored, with the offsets left out in between.
        let again = restored(dir.path());
        assert_eq!(rig(again.path(), sort_by, None, true).replay(1, 4_096), want);
    }
}

fn erases(op: &Op) -> bool {
    matches!(op, Op::Erase(_) | Op::EraseAll)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 60, ..ProptestConfig::default() })]

    #[test]
    fn what_is_erased_leaves_every_file_and_stays_erased(ops in ops(), sorted: bool, elsewhere: bool) {
        check(if sorted { &["id"] } else { &[] }, &ops, elsewhere);
    }
}

#[test]
fn what_is_erased_right_before_a_stop_leaves_the_table_with_it() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    rig(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], (50..150).collect());
    let here = rig(dir.path(), &[], None, true);
    assert_eq!(here.lake.stop(std::time::Instant::now() + Duration::from_secs(60)), []);
    assert_eq!(here.table_rows(), 200);
}

#[test]
fn a_file_that_lacks_rows_is_neither_replayed_nor_written_anew() {
    let (dir, other) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let [file, shorter] = [(&dir, 91), (&other, 61)].map(|(dir, end)| {
        append(dir.path(), &[], 1..end);
        let mut here = rig(dir.path(), &[], None, true);
        here.flush();
        here.lake.view("t").expect("there").files[0].path.clone().expect("here")
    });
    erase(dir.path(), &[], vec![7]);
    let here = rig(dir.path(), &[], None, true);
    std::fs::copy(shorter, file).expect("replaced");
    let replayed = here.lake.archive().rows(here.record.id, 1, 91, &mut |_, _, _| true);
    for error in [replayed.expect_err("a gap"), here.lake.purge("t").expect_err("rows are missing").to_string()] {
        assert!(error.contains("has 60 rows and was written with 90"), "{error}");
    }
    assert_eq!(here.table_rows(), 90);
}

#[test]
fn a_restore_before_the_purge_gives_no_erased_row_and_purges_it() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    drop(here);
    erase(dir.path(), &[], (50..150).chain([300]).collect());
    let here = rig(dir.path(), &[], None, true);
    // The holes are told; the files are as they were.
    here.lake.block_on(super::super::holes::publish_holes(&here.lake.shared(), &here.lake.moved("t"))).expect("told");
    let home = here.lake.root().to_owned();
    drop(here);
    let copy = restored(&home);
    let there = rig_with(copy.path(), &[], None, true, eager());
    let want: Vec<(i64, i64)> = (1..50).chain(150..300).map(|offset| (offset, offset)).collect();
    assert_eq!(there.replay(1, 4_096), want);
    assert_eq!(there.table_rows(), 300);
    purge(&there.lake);
    assert_eq!(there.table_rows(), 199);
    assert_eq!(there.replay(1, 4_096), want);
}

#[test]
fn nothing_is_written_anew_for_a_table_that_another_data_root_has_restored() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    let _copy = restored(&dir.path().canonicalize().expect("there"));
    let before = data_files(dir.path());
    erase(dir.path(), &[], vec![3]);
    let here = rig(dir.path(), &[], None, true);
    let refused = here.lake.purge("t").expect_err("it is not its table");
    assert!(matches!(refused, MoverError::Table(TableError::Owned { .. })), "{refused}");
    assert_eq!(data_files(dir.path()), before);
}

#[test]
fn nothing_is_sealed_into_a_table_while_the_disk_does_not_tell_whose_it_is() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let here = rig(dir.path(), &[], None, true);
    let hint = dir.path().join("t/t/published/t/metadata/version-hint.text");
    std::fs::remove_file(&hint).and_then(|()| std::fs::create_dir(&hint)).expect("replaced");
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect_err("it cannot be read");
    assert_eq!(data_files(dir.path()).len(), 1);
}

#[test]
fn rows_that_were_all_erased_count_as_unsealed_no_longer() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    erase(dir.path(), &[], (1..11).collect());
    let here = rig(dir.path(), &[], None, true);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    assert!(moved.sealed_frame_bytes.load(Relaxed) < 0);
    assert_eq!(here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("looked"), 0);
    assert_eq!(moved.sealed_frame_bytes.load(Relaxed), 0);
}

#[test]
fn readers_keep_what_they_have_opened_for_their_time() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    drop(here);
    // Both are handled by one pass: neither is purged while the file is there that both took a row from.
    erase(dir.path(), &[], vec![7]);
    erase(dir.path(), &[], vec![8]);
    let here = rig(dir.path(), &[], None, true);
    assert!(here.lake.purge("t").expect("purged"), "files wait to be deleted");
    assert!(here.lake.purge("t").expect("purged again"));
    assert_eq!(here.table_rows(), 298);
    let files = data_files(dir.path());
    assert!(files.iter().any(|path| rows_of(path).contains(&7)), "a reader may be using it");
    let through = here.lake.purged_through(here.record.id).expect("looked");
    assert!(through < 301, "{through}");
    drop(here);
    let here = rig_with(dir.path(), &[], None, true, eager());
    std::thread::sleep(Duration::from_millis(3));
    purge(&here.lake);
    assert_eq!(here.lake.purged_through(here.record.id), Some(302));
    assert!(!data_files(dir.path()).iter().any(|path| rows_of(path).contains(&7)));
}

/// Ends the log of a stream and has it go on in another one of the same columns.
pub(super) fn next_log(root: &mut Root) {
    root.retire("t").expect("retired");
    root.revive("t").expect("revived");
}

#[test]
fn rows_of_a_log_that_retention_has_dropped_are_purged_when_its_files_are_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    rig(dir.path(), &[], None, true).flush();
    let mut root = Root::open(dir.path(), &LakeSettings::default()).expect("opens");
    next_log(&mut root);
    root.retain("t", Some(1)).expect("set");
    assert!(matches!(root.retention_pass("t").expect("cut off"), Passed::CutOff { floor: 301, .. }));
    drop(root);
    append(dir.path(), &[], 301..311);
    rig(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![305]);
    erase(dir.path(), &[], vec![7]);
    let here = rig_with(dir.path(), &[], None, true, eager());
    for _ in 0..3 {
        assert!(here.lake.purge("t").expect("purged"), "the dropped log has row 7");
        std::thread::sleep(Duration::from_millis(3));
    }
    assert_eq!(here.lake.purged_through(here.record.id), None, "a filter of the first may match a row there, too");
    let shared = here.lake.shared();
    let in_two_hours_us = now_us() + 7_200_000_000;
    let passed = here.lake.block_on(retention_pass(shared.grounds(), "t", in_two_hours_us)).expect("deleted");
    assert!(matches!(passed, Passed::Deleted { .. }));
    purge(&here.lake);
    assert_eq!(here.lake.purged_through(here.record.id), Some(312));
    assert!(!data_files(dir.path()).iter().any(|path| rows_of(path).contains(&7)));
}

#[test]
fn a_log_that_cannot_be_purged_keeps_no_erased_rows_in_another() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    next_log(&mut Root::open(dir.path(), &LakeSettings::default()).expect("opens"));
    append(dir.path(), &[], 11..21);
    rig(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![7, 17]);
    let here = rig_with(dir.path(), &[], None, true, eager());
    let damaged = here.lake.view("t").expect("a log").files[0].path.clone().expect("it is here");
    std::fs::write(&damaged, "no Parquet").expect("damaged");
    let has_row = || data_files(dir.path()).iter().any(|path| *path != damaged && rows_of(path).contains(&7));
    for _ in (0..TRIES).take_while(|_| has_row()) {
        here.lake.purge("t").expect_err("one file cannot be read");
        std::thread::sleep(Duration::from_millis(3));
    }
    assert_eq!((has_row(), here.lake.purged_through(here.record.id)), (false, None));
}

#[test]
fn nothing_counts_as_purged_while_retention_has_yet_to_take_files_out_of_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    rig(dir.path(), &[], None, true).flush();
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retain("t", Some(1)).expect("set");
    erase(dir.path(), &[], Vec::new());
    let here = rig_with(dir.path(), &[], None, true, eager());
    let shared = here.lake.shared();
    let pass = |now_us| here.lake.block_on(retention_pass(shared.grounds(), "t", now_us)).expect("passed");
    assert!(matches!(pass(now_us() - 7_200_000_000), Passed::CutOff { .. }));
    assert!(here.lake.purge("t").expect("purged"));
    assert_eq!(here.lake.purged_through(here.record.id), None);
    assert!(matches!(pass(now_us()), Passed::Deleted { .. }));
    purge(&here.lake);
    assert_eq!(here.lake.purged_through(here.record.id), Some(301));
}
