//! Tests for the maintenance of retired streams and finished logs.

use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_table::{IcebergTable, SnapshotExpiryOptions};
use tokio::sync::watch;

use super::purges::{data_files, erase, next_log, no_snapshot_retention};
use super::*;
use crate::lifecycle::{OfflineDataRoot, RestoreOptions, RetentionOutcome, delete_expired_files, expire_rows};
use crate::maintenance::compaction::merge;
use crate::maintenance::gc::{eviction, finished_tables};
use crate::maintenance::pipeline::publishing;
use crate::metadata::MetadataStore;

/// Timestamp that [`append`] gives to rows 101 to 150.
const THIRD_FRAME_US: i64 = 1_700_000_000_000_002;

/// Settings with `maintain` off, as for a retired stream.
fn retired_settings() -> MaintenanceSettings {
    let clean_every = Duration::from_millis(5);
    MaintenanceSettings { maintain: false, clean_every, snapshot_retention: Duration::ZERO, ..settings() }
}

/// Runs the stream's purge task until `done` returns true.
fn run_purge_task_until(env: &LakeFixture, mut done: impl FnMut() -> bool) {
    let (stop, stopped) = watch::channel(false);
    let start = async { [tasks::start_purging(&env.lake.context(), &env.lake.stream_state("t"), &stopped)] };
    let [task] = env.lake.block_on(start);
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while !done() {
        assert!(std::time::Instant::now() < until, "timed out waiting for the condition");
        std::thread::sleep(Duration::from_millis(5));
    }
    stop.send_replace(true);
    env.lake.block_on(task).expect("no panic");
}

#[test]
fn rows_expired_before_retirement_are_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut env = fixture(dir.path(), &[], None, true);
    env.flush();
    drop(env);
    let mut root = OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
    root.retain("t", streamcast_proto::RetentionUpdate::max_age(Some(1))).expect("set");
    drop(root);
    let env = fixture(dir.path(), &[], None, true);
    let context = env.lake.context();
    let outcome = env.lake.block_on(expire_rows(context.storage(), "t", THIRD_FRAME_US)).expect("expired");
    assert_eq!(outcome, RetentionOutcome::Expired { floor: 101, dropped: vec![] });
    let early = env
        .lake
        .block_on(delete_expired_files(
            context.storage(),
            "t",
            THIRD_FRAME_US + 1,
            streamcast_table::PendingRetentionDeletion::GRACE,
        ))
        .expect("too early");
    assert_eq!(early, RetentionOutcome::Unchanged);
    let later =
        env.lake.block_on(expire_rows(context.storage(), "t", i64::MAX)).expect("expiry skips a pending deletion");
    assert_eq!(later, RetentionOutcome::Unchanged);
    drop((env, context));
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retire("t")
        .expect("retired");
    let env = fixture_with(dir.path(), &[], None, true, retired_settings());
    assert_eq!(env.table_rows(), 300);
    let metadata = || MetadataStore::read_local(env.lake.root(), "t").expect("read").expect("present").metadata;
    run_purge_task_until(&env, || metadata().pending.is_none());
    assert_eq!(env.table_rows(), 200);
}

#[test]
fn future_dated_finished_log_is_collected() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    fixture(dir.path(), &[], None, true).flush();
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retire("t")
        .expect("retired");
    let env = fixture_with(dir.path(), &[], None, true, retired_settings());
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let open =
        || env.lake.block_on(IcebergTable::open(env.lake.store(), &stream.location)).expect("read").expect("a table");
    let year = Duration::from_secs(365 * 86_400);
    let ahead = SnapshotExpiryOptions {
        now_ms: Some(eviction::deadline_us(year) / 1000),
        owner: stream.owner.clone(),
        ..SnapshotExpiryOptions::default()
    };
    env.lake.block_on(open().expire(&ahead)).expect("a future-dated version");
    let version = std::fs::File::open(&open().metadata_uri()["file://".len()..]).expect("present");
    version.set_modified(std::time::SystemTime::now() + year).expect("dated");
    assert!(env.lake.block_on(open().has_future_timestamp()).expect("checked"));
    for _ in 0..2 {
        env.lake.block_on(finished_tables::collect_all(&context, &stream, Duration::ZERO)).expect("cleared");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(open().is_cleared());
}

#[test]
fn finished_log_keeps_only_its_last_snapshot() {
    for revived in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        for start in (1..801).step_by(100) {
            append(dir.path(), &[], start..start + 100);
            fixture(dir.path(), &[], None, true).flush();
        }
        fixture(dir.path(), &[], None, true).lake.compact("t").expect("merged");
        let mut root = OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
        match revived {
            true => next_log(&mut root),
            false => drop(root.retire("t").expect("retired")),
        }
        drop(root);
        let env = fixture_with(dir.path(), &[], None, true, retired_settings());
        let table_dir = env.lake.root().join("t/t/published/t");
        let location = format!("file://{}", table_dir.display());
        // Simulate an input of a recent pre-publish compaction.
        let part = table_dir.join("data/sealed/part.parquet");
        std::fs::write(&part, "PAR1").expect("written");
        let part = TrashEntry { uri: format!("file://{}", part.display()), log: env.lake.stream_state("t").log };
        env.lake.catalog().add_to_trash(&part, 0).expect("recorded");
        let open =
            || env.lake.block_on(IcebergTable::open(env.lake.store(), &location)).expect("read").expect("a table");
        let live = env.lake.block_on(open().files()).expect("read").len();
        assert!(data_files(&table_dir).len() > live && open().snapshot_count() > 1);
        run_purge_task_until(&env, || data_files(&table_dir).len() == live);
        assert_eq!(open().snapshot_count(), 1);
        // A minimum age of zero simulates the passing of an hour.
        let clear = || {
            std::thread::sleep(Duration::from_millis(3));
            let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
            env.lake.block_on(finished_tables::collect_all(&context, &stream, Duration::ZERO)).expect("cleared");
            open()
        };
        let table = clear();
        assert!(table.is_cleared());
        assert_eq!(clear().version_number(), table.version_number());
        assert!(std::fs::read_dir(table_dir.join("metadata")).expect("listed").count() < 12);
        drop(env);
        // A purge creates new garbage in the collected log.
        erase(dir.path(), &[], vec![7]);
        let env = fixture_with(dir.path(), &[], None, true, retired_settings());
        let open =
            || env.lake.block_on(IcebergTable::open(env.lake.store(), &location)).expect("read").expect("a table");
        run_purge_task_until(&env, || {
            !open().is_cleared() && open().snapshot_count() == 1 && data_files(&table_dir).len() == live
        });
        assert_eq!(env.lake.block_on(open().row_count()).expect("counted"), 799);
    }
}

#[test]
fn erasure_offset_in_retired_stream_is_not_reused_after_revival() {
    for is_restored in [false, true] {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let open = |root: &Path| OfflineDataRoot::open(root, &MaintenanceRuntimeSettings::default()).expect("opens");
        append(dir.path(), &[], 1..11);
        assert_eq!(open(dir.path()).retire("t").expect("retired").end_offset, 11);
        erase(dir.path(), &[], vec![7]);
        fixture_with(dir.path(), &[], None, true, retired_settings()).lake.purge("t").expect("its holes are published");
        let root = if is_restored {
            let published = format!("file://{}", dir.path().display());
            let options = RestoreOptions { revive: true, ..RestoreOptions::with_defaults("t", &published) };
            assert_eq!(open(other.path()).restore(&options).expect("restored").next_offset, 12);
            other.path()
        } else {
            open(dir.path()).revive("t").expect("revived");
            dir.path()
        };
        append(root, &[], 12..15);
        let mut env = fixture(root, &[], None, true);
        env.flush();
        assert_eq!(env.replay(11, 4_096), offsets(12..15), "{is_restored}");
    }
}

#[test]
fn cancelled_merge_leaves_no_file() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 101] {
        append(dir.path(), &[], start..start + 100);
        fixture(dir.path(), &[], None, true).flush();
    }
    let env = fixture(dir.path(), &[], None, true);
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let view = stream.view(&context.catalog).expect("read");
    let merged = || std::fs::read_dir(stream.directory(ParquetFileOrigin::Compacted)).map_or(0, Iterator::count);
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().expect("a runtime");
    runtime.block_on(async {
        let (go_on, held) = bounded::<()>(0);
        tokio::task::spawn_blocking(move || held.recv());
        assert!(merge::write_merged(&context, &stream, &view, &view.files).now_or_never().is_none());
        drop(go_on);
        tokio::task::spawn_blocking(|| ()).await.expect("the merge has finished");
        assert_eq!(merged(), 0);
        merge::write_merged(&context, &stream, &view, &view.files).await.expect("merged");
        assert_eq!(merged(), 1);
    });
}

#[test]
fn interrupted_purge_leaves_no_file_in_finished_log() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    next_log(&mut OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens"));
    erase(dir.path(), &[], (1..11).collect());
    let env = fixture_with(dir.path(), &[], None, true, retired_settings());
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let table_dir = env.lake.root().join("t/t/published/t");
    let location = format!("file://{}", table_dir.display());
    let mut table = env.lake.block_on(IcebergTable::open(env.lake.store(), &location)).expect("read").expect("a table");
    // Commit the purge to the table without updating the catalog.
    env.lake.block_on(table.purge(1..11, &[], &publishing::commit_options(&stream))).expect("the table has none");
    std::thread::sleep(Duration::from_millis(3));
    env.lake.block_on(finished_tables::collect_all(&context, &stream, Duration::ZERO)).expect("cleared");
    super::purges::purge_fully(&env.lake);
    assert!(data_files(&table_dir).is_empty());
}

#[test]
fn tagged_finished_log_is_swept_once_per_process() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 11] {
        append(dir.path(), &[], start..start + 10);
        fixture(dir.path(), &[], None, true).flush();
    }
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retire("t")
        .expect("retired");
    let start = || fixture_with(dir.path(), &[], None, true, retired_settings());
    let version = start().lake.table("t").expect("read").expect("a table").metadata_uri().replace("file://", "");
    let text = std::fs::read_to_string(&version).expect("read");
    let mut tagged: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let tag = serde_json::json!({"snapshot-id": tagged["current-snapshot-id"], "type": "tag"});
    tagged["refs"]["audit"] = tag;
    std::fs::write(&version, tagged.to_string()).expect("written");
    let orphan = Path::new(&version).with_file_name("left.avro");
    let sweeps = |env: &LakeFixture| {
        std::fs::File::create(&orphan).expect("created").set_modified(std::time::UNIX_EPOCH).expect("dated");
        // The table's age must exceed the minimum age of zero.
        std::thread::sleep(Duration::from_millis(20));
        let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
        env.lake.block_on(finished_tables::collect_all(&context, &stream, Duration::ZERO)).expect("checked");
        !orphan.exists()
    };
    for _ in 0..2 {
        let env = start();
        assert_eq!([sweeps(&env), sweeps(&env)], [true, false]);
    }
}

#[test]
fn compaction_inputs_are_kept_while_their_output_is_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in (1..801).step_by(100) {
        append(dir.path(), &[], start..start + 100);
        fixture(dir.path(), &[], None, true).flush();
    }
    fixture(dir.path(), &[], None, true).lake.compact("t").expect("merged");
    OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
        .expect("opens")
        .retire("t")
        .expect("retired");
    let (data, away) = (dir.path().join("t/t/published/t/data"), dir.path().join("away"));
    let parts = data_files(&data.join("sealed"));
    for part in &parts {
        std::fs::File::open(part).expect("present").set_modified(std::time::UNIX_EPOCH).expect("dated");
    }
    let all_outlast_a_start = || {
        let env = fixture_with(dir.path(), &[], None, true, retired_settings());
        // The table's age must exceed the minimum age of zero.
        std::thread::sleep(Duration::from_millis(20));
        let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
        env.lake.block_on(finished_tables::collect_all(&context, &stream, Duration::ZERO)).expect("checked");
        parts.iter().all(|part| part.exists())
    };
    std::fs::rename(data.join("compacted"), &away).expect("moved away");
    assert!(all_outlast_a_start());
    std::fs::rename(&away, data.join("compacted")).expect("restored");
    assert!(!all_outlast_a_start());
}

/// Restores the stream from `published` into a data root at `path`.
fn restore_at(path: &Path, published: &str) -> OfflineDataRoot {
    let mut root = OfflineDataRoot::open(path, &MaintenanceRuntimeSettings::default()).expect("opens");
    root.restore(&RestoreOptions { take_over: true, ..RestoreOptions::with_defaults("t", published) })
        .expect("restored");
    root
}

#[test]
fn repeated_restore_uses_current_files_of_finished_log() {
    let dir = tempfile::tempdir().expect("a directory");
    let [first, again, between] = ["first", "again", "between"].map(|name| dir.path().join(name));
    let published = format!("file://{}/pub", dir.path().display());
    for start in [1, 101, 201, 301] {
        append(&first, &[], start..start + 100);
        fixture(&first, &[], Some(&published), true).flush();
    }
    drop(restore_at(&again, &published));
    // Delete the journal to simulate a restore interrupted before its last step.
    for entry in again.read_dir().expect("listed").flatten() {
        if entry.file_name().to_string_lossy().starts_with(streamcast_journal::JOURNAL_FILE) {
            std::fs::remove_file(entry.path()).expect("deleted");
        }
    }
    drop(restore_at(&between, &published));
    fixture(&between, &[], None, true).lake.compact("t").expect("merged");
    next_log(&mut OfflineDataRoot::open(&between, &MaintenanceRuntimeSettings::default()).expect("opens"));
    drop(restore_at(&again, &published));
    erase(&again, &[], vec![7]);
    let env = fixture_with(&again, &[], None, true, no_snapshot_retention());
    super::purges::purge_fully(&env.lake);
    let log = env.lake.catalog().find("t", "t").expect("known");
    assert_eq!((log.files.len(), log.rows()), (1, 399));
}

#[test]
fn restore_completes_interrupted_table_deletion() {
    let dir = tempfile::tempdir().expect("a directory");
    let (first, table) = (dir.path().join("first"), dir.path().join("pub/t/t"));
    let published = format!("file://{}/pub", dir.path().display());
    append(&first, &[], 1..101);
    fixture(&first, &[], Some(&published), true).flush();
    let mut root = restore_at(&dir.path().join("former"), &published);
    next_log(&mut root);
    root.retain("t", streamcast_proto::RetentionUpdate::max_age(Some(1))).expect("set");
    assert!(matches!(root.retention_pass("t").expect("expired"), RetentionOutcome::Expired { .. }));
    let opened = root.lake().block_on(IcebergTable::open(root.lake().store(), &format!("{published}/t/t")));
    let last = std::path::PathBuf::from(&opened.expect("read").expect("a table").metadata_uri()["file://".len()..]);
    drop(root);
    // Simulate a table deletion that was interrupted after removing the version hint.
    std::fs::remove_dir_all(table.join("data")).expect("deleted");
    for entry in table.join("metadata").read_dir().expect("listed").flatten().filter(|entry| entry.path() != last) {
        std::fs::remove_file(entry.path()).expect("deleted");
    }
    let root = restore_at(&dir.path().join("next"), &published);
    let outcome = root
        .lake()
        .block_on(delete_expired_files(
            root.lake().storage(),
            "t",
            i64::MAX,
            streamcast_table::PendingRetentionDeletion::GRACE,
        ))
        .expect("deleted");
    assert!(matches!(outcome, RetentionOutcome::Deleted { .. }) && !last.exists(), "{outcome:?}");
}
