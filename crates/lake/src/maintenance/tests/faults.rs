//! Fault injection tests for failed maintenance steps.

use futures_util::FutureExt as _;
use streamcast_faults::{FaultyCall, inject_fault, inject_fault_after};
use streamcast_proto::DiagnosticDisplayExt as _;

use super::purges::{data_files, erase, no_snapshot_retention};
use super::*;
use crate::lifecycle::{OfflineDataRoot, RetentionOutcome, expire_rows};
use crate::maintenance::compaction::{merge, pre_publish};
use crate::maintenance::gc::cleanup;
use crate::maintenance::pipeline::{publishing, sealing};

#[test]
fn merge_output_is_deleted_if_intent_write_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("sealed");
    let _fault = inject_fault(FaultyCall::Write, &dir.path().join("lake.db-wal"), libc::EIO, usize::MAX);
    env.lake.block_on(pre_publish::compact_unpublished(&context, &state)).expect_err("the catalog write fails");
    assert_eq!(data_files(dir.path()).len(), 3);
}

#[test]
fn failed_seal_output_is_deleted_by_next_seal_or_purge() {
    for purges in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), &[], 1..11);
        erase(dir.path(), &[], vec![3]);
        let env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
        let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
        let seal = || env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true));
        // Let the write intent commit, then fail the transaction that records the file.
        let _fault = inject_fault_after(1, FaultyCall::Sync, &dir.path().join("lake.db-wal"), libc::EIO, 1);
        seal().expect_err("the catalog write fails");
        let [left] = &data_files(dir.path())[..] else { panic!("no file is left") };
        match purges {
            true => drop(env.lake.purge("t").expect("purged")),
            false => drop(seal().expect("sealed")),
        }
        assert!(!left.exists() && context.catalog.intents().expect("read").is_empty());
    }
}

#[test]
fn retention_skips_files_with_commit_in_doubt() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retain("t", streamcast_proto::RetentionUpdate::max_age(Some(1)))
        .expect("set");
    append(dir.path(), &[], 11..311);
    let env = fixture(dir.path(), &[], None, true);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("sealed");
    let _fault = inject_fault(FaultyCall::Sync, &dir.path().join("lake.db-wal"), libc::EIO, 1);
    env.lake.publish("t").expect_err("the catalog write fails");
    assert_eq!(env.table_rows(), 310);
    let last_us = env.lake.view("t").expect("present").files[3].ts_us.1;
    let outcome = env.lake.block_on(expire_rows(context.storage(), "t", last_us)).expect("expired");
    assert_eq!(outcome, RetentionOutcome::Expired { floor: 11, dropped: vec![] });
}

#[test]
fn sweep_keeps_concurrently_sealed_file_with_old_mtime() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let mut env = fixture(dir.path(), &[], None, true);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(cleanup::sweep_table(&context, &state, true)).expect("the table is open");
    // Pause the sweep after its first catalog read by occupying the only blocking thread.
    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().expect("a runtime");
    let (go_on, held) = bounded::<()>(0);
    runtime.spawn_blocking(move || held.recv());
    let mut sweep = std::pin::pin!(cleanup::sweep_table(&context, &state, false));
    assert!(runtime.block_on(async { sweep.as_mut().now_or_never() }).is_none());
    env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("sealed");
    for path in data_files(dir.path()) {
        std::fs::File::open(path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).expect("dated back");
    }
    drop(go_on);
    runtime.block_on(sweep).expect("swept");
    env.flush();
    assert_eq!((data_files(dir.path()).len(), env.table_rows()), (2, 20));
}

#[test]
fn running_seal_survives_intent_recovery_after_clock_step() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut env = fixture(dir.path(), &[], None, false);
    env.flush();
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    // Recreate the state of a seal just before it records its file.
    let path = state.directory(ParquetFileOrigin::Sealed).join("11-21-aaaaaaaa.parquet");
    context.catalog.record_intent(state.log, ParquetFileOrigin::Sealed, &path, (11, 21)).expect("recorded");
    std::fs::write(&path, "PAR1").expect("written");
    let catalog = rusqlite::Connection::open(dir.path().join("lake.db")).expect("opens");
    assert_eq!(catalog.execute("UPDATE intents SET created_us = 1", []), Ok(1));
    env.lake.block_on(merge::compact_once(&context, &state)).expect("checked");
    assert!(path.exists());
}

#[test]
fn corrupt_file_is_not_published() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let env = fixture(dir.path(), &[], None, true);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(sealing::seal_all(&context, &state, i64::MAX, true)).expect("sealed");
    let file = Arc::clone(&env.lake.view("t").expect("present").files[1]);
    std::fs::write(file.path.as_ref().expect("local"), vec![0; file.size_bytes as usize]).expect("overwritten");
    let refused = env.lake.block_on(publishing::publish(&context, &state)).expect_err("the file is corrupt");
    assert!(refused.to_string().contains("11-21-"), "{refused}");
    assert_eq!(env.table_rows(), 10);
}

#[test]
fn compaction_skips_corrupt_or_missing_file() {
    for damage in [(|path| std::fs::write(path, "PAR1")) as fn(&Path) -> _, |path| std::fs::remove_file(path)] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), &[], 1..1_001);
        let mut env = fixture(dir.path(), &[], None, true);
        env.flush();
        let files = || env.lake.view("t").expect("present").files.clone();
        damage(files()[4].path.as_ref().expect("local")).expect("corrupt");
        env.lake.compact("t").expect_err("it cannot be read");
        env.lake.compact("t").expect("the others can");
        assert_eq!(files().iter().map(|file| file.start).collect::<Vec<_>>(), [1, 401, 501]);
        let (_, message) = env.lake.stream_state("t").shared.lake.last_error().expect("the error is still reported");
        assert!(message.contains("401-501-"), "{message}");
    }
}

#[test]
fn missing_files_are_excluded_together_and_retried_later() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..701);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    let (files, state) = (|| env.lake.view("t").expect("present").files.clone(), env.lake.stream_state("t"));
    let gone: Vec<_> = files()[..3].iter().filter_map(|file| file.path.clone()).collect();
    gone.iter().try_for_each(|path| std::fs::rename(path, path.with_extension("away"))).expect("moved");
    env.lake.compact("t").expect_err("they are gone");
    env.lake.compact("t").expect("the others are there");
    assert_eq!(files().len(), 4);
    gone.iter().try_for_each(|path| std::fs::rename(path.with_extension("away"), path)).expect("restored");
    state.unreadable().until = Some(std::time::Instant::now());
    env.lake.compact("t").expect("merged");
    assert_eq!((files().len(), state.shared.lake.last_error()), (1, None));
}

#[test]
fn merge_in_doubt_on_corrupt_table_does_not_block_serving() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..501);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    for entry in std::fs::read_dir(dir.path().join("t/t/published/t/metadata")).expect("listed") {
        let path = entry.expect("listed").path();
        if path.extension().is_some_and(|extension| extension == "avro") {
            std::fs::write(path, "corrupt").expect("written");
        }
    }
    env.lake.compact("t").expect_err("the table commit fails");
    drop(env);
    let env = fixture(dir.path(), &[], None, true);
    assert_eq!(env.lake.catalog().intents().expect("read").len(), 1);
    assert_eq!(env.replay(1, 1 << 20), offsets(1..501));
}

#[test]
fn shutdown_returns_although_runtime_hangs() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let env = fixture(dir.path(), &[], None, true);
    let ((_go_on, held), (hangs, hanging)) = (bounded::<()>(0), bounded(0));
    let hang = async move { hangs.send(()).map(|()| held.recv()) };
    env.lake.block_on(async { drop(tokio::spawn(hang)) });
    hanging.recv().expect("the task started");
    let state = env.lake.stream_state("t");
    let _as_if_it_had = state.table.try_lock().expect("free");
    let left = env.lake.stop(std::time::Instant::now(), &[]);
    assert_eq!(left.iter().map(|left| left.unpublished_rows).collect::<Vec<_>>(), [10]);
}

#[test]
fn unreadable_unknown_file_is_kept_while_a_cataloged_one_is_missing() {
    let [dir, unknown] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let env = fixture(dir.path(), &[], None, true);
    let (state, at) = (env.lake.stream_state("t"), |name: &str| unknown.path().join(name));
    // Permissions do not stop root. Instead, a symlink loop fails to open, and a non-empty directory opens but fails to
    // read.
    std::os::unix::fs::symlink("unopenable", at("unopenable")).expect("linked");
    std::fs::create_dir_all(at("unreadable/longer-than-the-end-of-a-footer")).expect("created");
    std::fs::write(at("rubbish"), "readable, but not a Parquet file").expect("written");
    let missing = [(1..11, Path::new("missing"))];
    for (name, is_kept) in [("unopenable", true), ("unreadable", true), ("rubbish", false), ("gone", false)] {
        assert_eq!(cleanup::may_hold_missing_rows(&state, &missing, &at(name)), is_kept, "{name}");
        assert!(!cleanup::may_hold_missing_rows(&state, &[], &at(name)), "{name}");
    }
}

#[test]
fn no_table_is_created_on_unmounted_volume() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, false).flush();
    erase(dir.path(), &[], (1..11).collect());
    let env = fixture_with(dir.path(), &[], None, false, no_snapshot_retention());
    let (mount, disk) = (dir.path().join("t"), dir.path().join("disk"));
    std::fs::rename(&mount, &disk).and_then(|()| std::fs::create_dir(&mount)).expect("unmounted");
    for refused in [env.lake.purge("t").map(drop), env.lake.ensure_table("t")] {
        let error = refused.expect_err("the volume is unmounted");
        assert!(error.coded().to_string().contains("[stream_directory_missing]"), "{error}");
    }
    std::fs::remove_dir(&mount).and_then(|()| std::fs::rename(&disk, &mount)).expect("it is still empty");
    super::purges::purge_fully(&env.lake);
}
