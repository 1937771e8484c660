//! Erasure tests across sealing, compaction, publishing, purging and restore, partly against a model.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use proptest::prelude::*;
use streamcast_columnar::TableLayout;
use streamcast_journal::{Command, CommandOutcome, RowErasureOutcome};
use streamcast_sys::now_us;
use streamcast_table::{ParquetRowReader, ParquetSource};

use super::*;
use crate::lifecycle::retention::run_retention;
use crate::lifecycle::{OfflineDataRoot, RestoreOptions, RetentionOutcome};
use crate::maintenance::pipeline::metadata_sync::publish_holes;
use crate::maintenance::pipeline::sealing;

/// Maximum number of purge passes while waiting for files to be deleted.
const MAX_PURGE_PASSES: usize = 200;

#[derive(Debug, Clone)]
enum ModelOperation {
    Append(i64),
    Flush,
    Merge,
    Evict,
    /// Erases the rows at these positions, in thousandths of the remaining rows.
    Erase(Vec<usize>),
    EraseAll,
    Purge,
}

fn ops() -> impl Strategy<Value = Vec<ModelOperation>> {
    let op = prop_oneof![
        3 => (1_i64..260).prop_map(ModelOperation::Append),
        3 => Just(ModelOperation::Flush),
        2 => Just(ModelOperation::Merge),
        1 => Just(ModelOperation::Evict),
        3 => prop::collection::vec(0_usize..1000, 1..40).prop_map(ModelOperation::Erase),
        1 => Just(ModelOperation::EraseAll),
        2 => Just(ModelOperation::Purge),
    ];
    prop::collection::vec(op, 4..14)
}

/// Erases rows through the journal writer.
pub(super) fn erase(root: &Path, sort_by: &[&str], offsets: Vec<i64>) {
    let (journal, record) = journal(root, sort_by);
    let (sender, _done) = unbounded();
    let writer = journal.start(Box::new(CountingSink(sender)), Arc::new(ProcessState::new(1)), None).expect("starts");
    let erased = writer.handle().apply(Command::Erase {
        stream: record.id,
        offsets,
        idempotency_key: None,
        now_us: 1,
        replacements: None,
    });
    assert!(matches!(erased, Ok(CommandOutcome::Erasure(RowErasureOutcome::Recorded(_)))), "{erased:?}");
    writer.stop(Duration::from_secs(60)).expect("stops");
}

pub(super) fn no_snapshot_retention() -> MaintenanceSettings {
    MaintenanceSettings { snapshot_retention: Duration::ZERO, ..settings() }
}

/// Repeats the purge until it completes. Requires a snapshot retention of zero.
pub(super) fn purge_fully(lake: &TableMaintenanceService) {
    for _ in 0..MAX_PURGE_PASSES {
        if !lake.purge("t").expect("purged") {
            return;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    panic!("erased rows are still in files");
}

/// Lists the Parquet data files under `directory`, recursively.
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
    let layout = TableLayout::new(&schema()).expect("a layout");
    let mut rows = ParquetRowReader::open(ParquetSource::from_path(path).expect("opens"), &layout, i64::MIN, i64::MAX)
        .expect("opens");
    let mut offsets = Vec::new();
    while let Some(row) = rows.peek().expect("reads") {
        offsets.push(row.offset);
        rows.advance();
    }
    offsets
}

fn restore_from(from: &Path) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let mut root = OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
    let published = format!("file://{}", from.display());
    let options = RestoreOptions { take_over: true, ..RestoreOptions::with_defaults("t", &published) };
    root.restore(&options).expect("restored");
    dir
}

fn check_against_model(sort_by: &[&str], ops: &[ModelOperation], elsewhere: bool) {
    let dir = tempfile::tempdir().expect("a directory");
    let tables = tempfile::tempdir().expect("a directory");
    let prefix = elsewhere.then(|| format!("file://{}/pub", tables.path().display()));
    let open = || fixture_with(dir.path(), sort_by, prefix.as_deref(), true, no_snapshot_retention());
    let (mut remaining, mut next) = (BTreeSet::new(), 1);
    for op in ops {
        match op {
            ModelOperation::Append(count) => {
                append(dir.path(), sort_by, next..next + count);
                remaining.extend(next..next + count);
                next += count;
            }
            ModelOperation::Erase(_) | ModelOperation::EraseAll => {
                let victims: Vec<i64> = match op {
                    ModelOperation::Erase(positions) => {
                        let all: Vec<i64> = remaining.iter().copied().collect();
                        let chosen =
                            positions.iter().filter_map(|position| all.get(position * all.len() / 1000).copied());
                        chosen.collect::<BTreeSet<_>>().into_iter().collect()
                    }
                    _ => remaining.iter().copied().collect(),
                };
                remaining.retain(|offset| !victims.contains(offset));
                erase(dir.path(), sort_by, victims);
                next += 1;
            }
            ModelOperation::Flush => {
                open().flush();
            }
            ModelOperation::Merge => open().lake.compact("t").expect("merged"),
            ModelOperation::Evict => {
                open().lake.evict("t").expect("evicted");
            }
            ModelOperation::Purge => purge_fully(&open().lake),
        }
    }
    let mut env = open();
    env.flush();
    purge_fully(&env.lake);
    let want: Vec<(i64, i64)> = remaining.iter().map(|offset| (*offset, *offset)).collect();
    assert_eq!(env.replay(1, 4_096), want);
    let published: Vec<i64> = {
        let rows = env.lake.table("t").expect("opens").map(|mut table| env.lake.block_on(table.files()));
        let files = rows.transpose().expect("read").unwrap_or_default();
        files.iter().flat_map(|file| rows_of(Path::new(&file.uri["file://".len()..]))).collect()
    };
    assert_eq!(published, remaining.iter().copied().collect::<Vec<_>>());
    for path in data_files(dir.path()).into_iter().chain(data_files(tables.path())) {
        let rows = rows_of(&path);
        assert!(rows.iter().all(|offset| remaining.contains(offset)), "{} has erased rows: {rows:?}", path.display());
    }
    assert_eq!(env.lake.purged_through(env.record.id).is_some(), ops.iter().any(erases));
    let data_root = env.lake.root().to_owned();
    drop(env);
    if next > 1 {
        let source = if elsewhere { tables.path().join("pub") } else { data_root };
        let dir = restore_from(&source);
        let restored_env = fixture(dir.path(), sort_by, None, true);
        assert_eq!(restored_env.replay(1, 4_096), want);
        drop(restored_env);
        // A restored stream can be restored again.
        let again = restore_from(&source);
        assert_eq!(fixture(again.path(), sort_by, None, true).replay(1, 4_096), want);
    }
}

fn erases(op: &ModelOperation) -> bool {
    matches!(op, ModelOperation::Erase(_) | ModelOperation::EraseAll)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 60, ..ProptestConfig::default() })]

    #[test]
    fn erased_rows_leave_all_files_and_stay_erased(ops in ops(), sorted: bool, elsewhere: bool) {
        check_against_model(if sorted { &["id"] } else { &[] }, &ops, elsewhere);
    }
}

#[test]
fn shutdown_purges_recent_erasures() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    fixture(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], (50..150).collect());
    let env = fixture(dir.path(), &[], None, true);
    assert_eq!(env.lake.stop(std::time::Instant::now() + Duration::from_secs(60), &[]), []);
    assert_eq!(env.table_rows(), 200);
}

#[test]
fn file_with_missing_rows_fails_replay_and_purge() {
    let (dir, other) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let [file, shorter] = [(&dir, 91), (&other, 61)].map(|(dir, end)| {
        append(dir.path(), &[], 1..end);
        let mut env = fixture(dir.path(), &[], None, true);
        env.flush();
        env.lake.view("t").expect("present").files[0].path.clone().expect("local")
    });
    erase(dir.path(), &[], vec![7]);
    let env = fixture(dir.path(), &[], None, true);
    std::fs::copy(shorter, file).expect("replaced");
    let replayed = env.lake.archive().read_rows(env.record.id, 1, 91, &mut |_: i64, _: i64, _: &[u8]| true);
    for error in
        [replayed.expect_err("a gap").to_string(), env.lake.purge("t").expect_err("rows are missing").to_string()]
    {
        assert!(error.contains("has 60 rows, expected 90"), "{error}");
    }
    assert_eq!(env.table_rows(), 90);
}

#[test]
fn restore_before_purge_hides_and_purges_erased_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    drop(env);
    erase(dir.path(), &[], (50..150).chain([300]).collect());
    let env = fixture(dir.path(), &[], None, true);
    // Publish `holes.json` without rewriting any file.
    env.lake.block_on(publish_holes(&env.lake.context(), &env.lake.stream_state("t"))).expect("published");
    let data_root = env.lake.root().to_owned();
    drop(env);
    let copy = restore_from(&data_root);
    let restored_env = fixture_with(copy.path(), &[], None, true, no_snapshot_retention());
    let want: Vec<(i64, i64)> = (1..50).chain(150..300).map(|offset| (offset, offset)).collect();
    assert_eq!(restored_env.replay(1, 4_096), want);
    assert_eq!(restored_env.table_rows(), 300);
    purge_fully(&restored_env.lake);
    assert_eq!(restored_env.table_rows(), 199);
    assert_eq!(restored_env.replay(1, 4_096), want);
}

#[test]
fn fenced_data_root_does_not_purge() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    let _copy = restore_from(&dir.path().canonicalize().expect("present"));
    let before = data_files(dir.path());
    erase(dir.path(), &[], vec![3]);
    let env = fixture(dir.path(), &[], None, true);
    let refused = env.lake.purge("t").expect_err("the table has another owner");
    assert!(refused.is_fenced(), "{refused}");
    assert_eq!(data_files(dir.path()), before);
}

#[test]
fn seal_fails_while_ownership_record_is_unreadable() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let env = fixture(dir.path(), &[], None, true);
    std::fs::create_dir(dir.path().join("t/.ownership")).expect("created");
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect_err("it cannot be read");
    assert_eq!(data_files(dir.path()).len(), 1);
}

#[test]
fn erased_rows_do_not_count_as_unsealed() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    erase(dir.path(), &[], (1..11).collect());
    let env = fixture(dir.path(), &[], None, true);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    assert!(state.sealed_frame_bytes.load(Relaxed) < 0);
    assert_eq!(env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("checked"), 0);
    assert_eq!(state.sealed_frame_bytes.load(Relaxed), 0);
}

#[test]
fn purge_waits_for_snapshot_retention() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    drop(env);
    // One pass handles both erasures. Neither is purged while the old file with both rows exists.
    erase(dir.path(), &[], vec![7]);
    erase(dir.path(), &[], vec![8]);
    let env = fixture(dir.path(), &[], None, true);
    assert!(env.lake.purge("t").expect("purged"), "files wait to be deleted");
    assert!(env.lake.purge("t").expect("purged again"));
    assert_eq!(env.table_rows(), 298);
    let files = data_files(dir.path());
    assert!(files.iter().any(|path| rows_of(path).contains(&7)), "a reader may be using it");
    let through = env.lake.purged_through(env.record.id).expect("checked");
    assert!(through < 301, "{through}");
    drop(env);
    let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    std::thread::sleep(Duration::from_millis(3));
    purge_fully(&env.lake);
    assert_eq!(env.lake.purged_through(env.record.id), Some(302));
    assert!(!data_files(dir.path()).iter().any(|path| rows_of(path).contains(&7)));
}

/// Starts a new log with the same schema by retiring and reviving the stream.
pub(super) fn next_log(root: &mut OfflineDataRoot) {
    root.retire("t").expect("retired");
    root.revive("t").expect("revived");
}

#[test]
fn rows_of_a_log_that_retention_has_dropped_are_purged_when_its_files_are_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    fixture(dir.path(), &[], None, true).flush();
    let mut root = OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
    next_log(&mut root);
    root.retain("t", streamcast_proto::RetentionUpdate::max_age(Some(1))).expect("set");
    assert!(matches!(root.retention_pass("t").expect("expired"), RetentionOutcome::Expired { floor: 301, .. }));
    drop(root);
    append(dir.path(), &[], 301..311);
    fixture(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![305]);
    erase(dir.path(), &[], vec![7]);
    let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    for _ in 0..3 {
        assert!(env.lake.purge("t").expect("purged"), "the dropped log has row 7");
        std::thread::sleep(Duration::from_millis(3));
    }
    assert_eq!(
        env.lake.purged_through(env.record.id),
        None,
        "the first erasure may also match a row in the dropped log"
    );
    let context = env.lake.context();
    let in_two_hours_us = now_us() + 7_200_000_000;
    let outcome = env.lake.block_on(run_retention(context.storage(), "t", in_two_hours_us)).expect("deleted");
    assert!(matches!(outcome, RetentionOutcome::Deleted { .. }));
    purge_fully(&env.lake);
    assert_eq!(env.lake.purged_through(env.record.id), Some(312));
    assert!(!data_files(dir.path()).iter().any(|path| rows_of(path).contains(&7)));
}

#[test]
fn corrupt_log_does_not_block_purging_of_others() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    next_log(&mut OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens"));
    append(dir.path(), &[], 11..21);
    fixture(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![7, 17]);
    let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    let corrupt = env.lake.view("t").expect("a log").files[0].path.clone().expect("present");
    std::fs::write(&corrupt, "no Parquet").expect("corrupt");
    let has_row = || data_files(dir.path()).iter().any(|path| *path != corrupt && rows_of(path).contains(&7));
    for _ in (0..MAX_PURGE_PASSES).take_while(|_| has_row()) {
        env.lake.purge("t").expect_err("one file cannot be read");
        std::thread::sleep(Duration::from_millis(3));
    }
    assert_eq!((has_row(), env.lake.purged_through(env.record.id)), (false, None));
}

#[test]
fn purge_stays_pending_during_retention_deletion() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    fixture(dir.path(), &[], None, true).flush();
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retain("t", streamcast_proto::RetentionUpdate::max_age(Some(1)))
        .expect("set");
    erase(dir.path(), &[], Vec::new());
    let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    let context = env.lake.context();
    let pass = |now_us| env.lake.block_on(run_retention(context.storage(), "t", now_us)).expect("passed");
    assert!(matches!(pass(now_us() - 7_200_000_000), RetentionOutcome::Expired { .. }));
    assert!(env.lake.purge("t").expect("purged"));
    assert_eq!(env.lake.purged_through(env.record.id), None);
    assert!(matches!(pass(now_us()), RetentionOutcome::Deleted { .. }));
    purge_fully(&env.lake);
    assert_eq!(env.lake.purged_through(env.record.id), Some(301));
}
