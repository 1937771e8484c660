//! What is done for streams and logs that are over.

use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_table::table::{Expire, Table};
use tokio::sync::watch;

use super::purge::{data_files, eager, erase, next_log};
use super::*;
use crate::documents::Documents;
use crate::life::{Passed, Root, Wanted, cutting_pass, deletion_pass};

/// When rows 101 to 150 came, as [`append`] stamps them.
const THIRD_FRAME_US: i64 = 1_700_000_000_000_002;

/// Nothing moves by itself, as for a retired stream.
fn still() -> MoverSettings {
    let clean_every = Duration::from_millis(5);
    MoverSettings { maintain: false, clean_every, snapshot_retention: Duration::ZERO, ..settings() }
}

/// Runs the task that every stream has until something has come about.
fn work_until(here: &Rig, mut done: impl FnMut() -> bool) {
    let (stop, stopped) = watch::channel(false);
    let start = async { [tasks::start_purging(&here.lake.shared(), &here.lake.moved("t"), &stopped)] };
    let [task] = here.lake.block_on(start);
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while !done() {
        assert!(std::time::Instant::now() < until, "it does not come about");
        std::thread::sleep(Duration::from_millis(5));
    }
    stop.send_replace(true);
    here.lake.block_on(task).expect("no panic");
}

#[test]
fn rows_that_were_cut_off_before_a_stream_was_retired_are_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    drop(here);
    let mut root = Root::open(dir.path(), &LakeSettings::default()).expect("opens");
    root.retain("t", Some(1)).expect("set");
    drop(root);
    let here = rig(dir.path(), &[], None, true);
    let shared = here.lake.shared();
    let passed = here.lake.block_on(cutting_pass(shared.grounds(), "t", THIRD_FRAME_US)).expect("cut off");
    assert_eq!(passed, Passed::CutOff { floor: 101, dropped: vec![] });
    let early = here.lake.block_on(deletion_pass(shared.grounds(), "t", THIRD_FRAME_US + 1)).expect("too early");
    assert_eq!(early, Passed::Nothing);
    let later = here.lake.block_on(cutting_pass(shared.grounds(), "t", i64::MAX)).expect("not its work");
    assert_eq!(later, Passed::Nothing);
    drop((here, shared));
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retire("t").expect("retired");
    let here = rig_with(dir.path(), &[], None, true, still());
    assert_eq!(here.table_rows(), 300);
    let document = || Documents::read_home(here.lake.root(), "t").expect("read").expect("there").document;
    work_until(&here, || document().pending.is_none());
    assert_eq!(here.table_rows(), 200);
}

#[test]
fn a_log_that_was_finished_while_the_clock_ran_ahead_is_done_with_all_the_same() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    rig(dir.path(), &[], None, true).flush();
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retire("t").expect("retired");
    let here = rig_with(dir.path(), &[], None, true, still());
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let open = || here.lake.block_on(Table::open(here.lake.store(), &stream.location)).expect("read").expect("a table");
    let year = Duration::from_secs(365 * 86_400);
    let ahead = Expire { now_ms: Some(evict::due_us(year) / 1000), ..Expire::default() };
    here.lake.block_on(open().expire(&ahead)).expect("a version of that time");
    let version = std::fs::File::open(&open().metadata_uri()["file://".len()..]).expect("there");
    version.set_modified(std::time::SystemTime::now() + year).expect("dated");
    assert!(here.lake.block_on(open().is_dated_ahead()).expect("looked"));
    for _ in 0..2 {
        here.lake.block_on(remains::clear_all(&shared, &stream, Duration::ZERO)).expect("cleared");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(open().is_cleared());
}

#[test]
fn a_finished_log_keeps_only_the_files_of_its_last_state_and_is_done_with_then() {
    for revived in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        for start in (1..801).step_by(100) {
            append(dir.path(), &[], start..start + 100);
            rig(dir.path(), &[], None, true).flush();
        }
        rig(dir.path(), &[], None, true).lake.compact("t").expect("merged");
        let mut root = Root::open(dir.path(), &LakeSettings::default()).expect("opens");
        match revived {
            true => next_log(&mut root),
            false => drop(root.retire("t").expect("retired")),
        }
        drop(root);
        let here = rig_with(dir.path(), &[], None, true, still());
        let place = here.lake.root().join("t/t/published/t");
        let location = format!("file://{}", place.display());
        // A part of a file that was gathered right before.
        let part = place.join("data/sealed/part.parquet");
        std::fs::write(&part, "PAR1").expect("written");
        let part = Trash { uri: format!("file://{}", part.display()), log: here.lake.moved("t").log };
        here.lake.catalog().discard(&part, 0).expect("noted");
        let open = || here.lake.block_on(Table::open(here.lake.store(), &location)).expect("read").expect("a table");
        let live = here.lake.block_on(open().files()).expect("read").len();
        assert!(data_files(&place).len() > live && open().snapshot_count() > 1);
        work_until(&here, || data_files(&place).len() == live);
        assert_eq!(open().snapshot_count(), 1);
        // As after an hour.
        let clear = || {
            std::thread::sleep(Duration::from_millis(3));
            let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
            here.lake.block_on(remains::clear_all(&shared, &stream, Duration::ZERO)).expect("cleared");
            open()
        };
        let table = clear();
        assert!(table.is_cleared());
        assert_eq!(clear().version_number(), table.version_number());
        assert!(std::fs::read_dir(place.join("metadata")).expect("listed").count() < 12);
        drop(here);
        // What is erased leaves files behind once more.
        erase(dir.path(), &[], vec![7]);
        let here = rig_with(dir.path(), &[], None, true, still());
        let open = || here.lake.block_on(Table::open(here.lake.store(), &location)).expect("read").expect("a table");
        work_until(&here, || !open().is_cleared() && open().snapshot_count() == 1 && data_files(&place).len() == live);
        assert_eq!(here.lake.block_on(open().row_count()).expect("counted"), 799);
    }
}

#[test]
fn the_offset_of_an_erasure_from_a_retired_stream_goes_to_no_row_when_that_is_taken_up_again() {
    for is_restored in [false, true] {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let open = |root: &Path| Root::open(root, &LakeSettings::default()).expect("opens");
        append(dir.path(), &[], 1..11);
        assert_eq!(open(dir.path()).retire("t").expect("retired").end_offset, 11);
        erase(dir.path(), &[], vec![7]);
        rig_with(dir.path(), &[], None, true, still()).lake.purge("t").expect("its holes are published");
        let root = if is_restored {
            let published = format!("file://{}", dir.path().display());
            let wanted = Wanted { revive: true, ..Wanted::plain("t", &published) };
            assert_eq!(open(other.path()).restore(&wanted).expect("restored").next_offset, 12);
            other.path()
        } else {
            open(dir.path()).revive("t").expect("revived");
            dir.path()
        };
        append(root, &[], 12..15);
        let mut here = rig(root, &[], None, true);
        here.flush();
        assert_eq!(here.replay(11, 4_096), offsets(12..15), "{is_restored}");
    }
}

#[test]
fn a_merge_that_outlasts_its_task_leaves_no_file() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 101] {
        append(dir.path(), &[], start..start + 100);
        rig(dir.path(), &[], None, true).flush();
    }
    let here = rig(dir.path(), &[], None, true);
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let view = stream.view(&shared.catalog).expect("read");
    let merged = || std::fs::read_dir(stream.directory(Tier::Compacted)).map_or(0, Iterator::count);
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().expect("a runtime");
    runtime.block_on(async {
        let (go_on, held) = bounded::<()>(0);
        tokio::task::spawn_blocking(move || held.recv());
        assert!(compact::write(&shared, &stream, &view, &view.files).now_or_never().is_none());
        drop(go_on);
        tokio::task::spawn_blocking(|| ()).await.expect("the thread is through with the merge");
        assert_eq!(merged(), 0);
        compact::write(&shared, &stream, &view, &view.files).await.expect("merged");
        assert_eq!(merged(), 1);
    });
}

#[test]
fn a_purge_that_was_cut_off_long_ago_leaves_no_file_of_a_finished_log() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    next_log(&mut Root::open(dir.path(), &LakeSettings::default()).expect("opens"));
    erase(dir.path(), &[], (1..11).collect());
    let here = rig_with(dir.path(), &[], None, true, still());
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let place = here.lake.root().join("t/t/published/t");
    let location = format!("file://{}", place.display());
    let mut table = here.lake.block_on(Table::open(here.lake.store(), &location)).expect("read").expect("a table");
    // The catalog does not hear of it.
    here.lake.block_on(table.purge(1..11, &[], &publish::commit(&shared, &stream))).expect("the table has none");
    std::thread::sleep(Duration::from_millis(3));
    here.lake.block_on(remains::clear_all(&shared, &stream, Duration::ZERO)).expect("cleared");
    super::purge::purge(&here.lake);
    assert!(data_files(&place).is_empty());
}

#[test]
fn a_finished_log_that_a_tag_holds_back_is_swept_once_a_start() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 11] {
        append(dir.path(), &[], start..start + 10);
        rig(dir.path(), &[], None, true).flush();
    }
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retire("t").expect("retired");
    let start = || rig_with(dir.path(), &[], None, true, still());
    let version = start().lake.table("t").expect("read").expect("a table").metadata_uri().replace("file://", "");
    let text = std::fs::read_to_string(&version).expect("read");
    let mut tagged: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let tag = serde_json::json!({"snapshot-id": tagged["current-snapshot-id"], "type": "tag"});
    tagged["refs"]["audit"] = tag;
    std::fs::write(&version, tagged.to_string()).expect("written");
    let orphan = Path::new(&version).with_file_name("left.avro");
    let sweeps = |here: &Rig| {
        std::fs::File::create(&orphan).expect("made").set_modified(std::time::UNIX_EPOCH).expect("dated");
        // The table has to be unchanged for longer than no time.
        std::thread::sleep(Duration::from_millis(20));
        let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
        here.lake.block_on(remains::clear_all(&shared, &stream, Duration::ZERO)).expect("looked");
        !orphan.exists()
    };
    for _ in 0..2 {
        let here = start();
        assert_eq!([sweeps(&here), sweeps(&here)], [true, false]);
    }
}

#[test]
fn a_finished_log_keeps_the_parts_of_a_missing_file_only_until_that_is_back() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in (1..801).step_by(100) {
        append(dir.path(), &[], start..start + 100);
        rig(dir.path(), &[], None, true).flush();
    }
    rig(dir.path(), &[], None, true).lake.compact("t").expect("merged");
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retire("t").expect("retired");
    let (data, away) = (dir.path().join("t/t/published/t/data"), dir.path().join("away"));
    let parts = data_files(&data.join("sealed"));
    for part in &parts {
        std::fs::File::open(part).expect("there").set_modified(std::time::UNIX_EPOCH).expect("dated");
    }
    let all_outlast_a_start = || {
        let here = rig_with(dir.path(), &[], None, true, still());
        // The table has to be unchanged for longer than no time.
        std::thread::sleep(Duration::from_millis(20));
        let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
        here.lake.block_on(remains::clear_all(&shared, &stream, Duration::ZERO)).expect("looked");
        parts.iter().all(|part| part.exists())
    };
    std::fs::rename(data.join("compacted"), &away).expect("taken away");
    assert!(all_outlast_a_start());
    std::fs::rename(&away, data.join("compacted")).expect("put back");
    assert!(!all_outlast_a_start());
}

/// The data root at `path`, which has restored the stream from the directory of its tables.
fn restore_at(path: &Path, published: &str) -> Root {
    let mut root = Root::open(path, &LakeSettings::default()).expect("opens");
    root.restore(&Wanted::plain("t", published)).expect("restored");
    root
}

#[test]
fn a_restore_that_is_repeated_after_its_log_has_ended_goes_by_the_files_that_are_there_now() {
    let dir = tempfile::tempdir().expect("a directory");
    let [first, again, between] = ["first", "again", "between"].map(|name| dir.path().join(name));
    let published = format!("file://{}/pub", dir.path().display());
    for start in [1, 101, 201, 301] {
        append(&first, &[], start..start + 100);
        rig(&first, &[], Some(&published), true).flush();
    }
    drop(restore_at(&again, &published));
    // As if it was cut off before its last step.
    for entry in again.read_dir().expect("listed").flatten() {
        if entry.file_name().to_string_lossy().starts_with(streamcast_journal::JOURNAL_FILE) {
            std::fs::remove_file(entry.path()).expect("deleted");
        }
    }
    drop(restore_at(&between, &published));
    rig(&between, &[], None, true).lake.compact("t").expect("merged");
    next_log(&mut Root::open(&between, &LakeSettings::default()).expect("opens"));
    drop(restore_at(&again, &published));
    erase(&again, &[], vec![7]);
    let here = rig_with(&again, &[], None, true, eager());
    super::purge::purge(&here.lake);
    let log = here.lake.catalog().find("t", "t").expect("known");
    assert_eq!((log.files.len(), log.rows()), (1, 399));
}

#[test]
fn retention_goes_on_after_a_restore_where_the_former_owner_has_left_the_last_version_of_a_table() {
    let dir = tempfile::tempdir().expect("a directory");
    let (first, table) = (dir.path().join("first"), dir.path().join("pub/t/t"));
    let published = format!("file://{}/pub", dir.path().display());
    append(&first, &[], 1..101);
    rig(&first, &[], Some(&published), true).flush();
    let mut root = restore_at(&dir.path().join("former"), &published);
    next_log(&mut root);
    root.retain("t", Some(1)).expect("set");
    assert!(matches!(root.retention_pass("t").expect("cut off"), Passed::CutOff { .. }));
    let opened = root.lake().block_on(Table::open(root.lake().store(), &format!("{published}/t/t")));
    let last = std::path::PathBuf::from(&opened.expect("read").expect("a table").metadata_uri()["file://".len()..]);
    drop(root);
    // As a deletion leaves it that was cut off after the hint.
    std::fs::remove_dir_all(table.join("data")).expect("deleted");
    for entry in table.join("metadata").read_dir().expect("listed").flatten().filter(|entry| entry.path() != last) {
        std::fs::remove_file(entry.path()).expect("deleted");
    }
    let root = restore_at(&dir.path().join("next"), &published);
    let passed = root.lake().block_on(deletion_pass(root.lake().grounds(), "t", i64::MAX)).expect("deleted");
    assert!(matches!(passed, Passed::Deleted { .. }) && !last.exists(), "{passed:?}");
}
