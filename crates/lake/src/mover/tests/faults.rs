//! What steps leave behind that have failed.

use futures_util::FutureExt as _;
use streamcast_faults::Call;

use super::purge::{data_files, eager, erase};
use super::*;
use crate::life::{Passed, Root, cutting_pass};

#[test]
fn a_merged_file_that_cannot_be_noted_does_not_stay() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("sealed");
    let _fault = streamcast_faults::arm(Call::Write, &dir.path().join("lake.db-wal"), libc::EIO, usize::MAX);
    here.lake.block_on(gather::gather(&shared, &moved)).expect_err("the catalog refuses");
    assert_eq!(data_files(dir.path()).len(), 3);
}

#[test]
fn the_file_of_a_seal_that_failed_goes_with_the_next_seal_or_purge() {
    for purges in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), &[], 1..11);
        erase(dir.path(), &[], vec![3]);
        let here = rig_with(dir.path(), &[], None, true, eager());
        let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
        let seal = || here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true));
        // The file is noted, and not recorded.
        let _fault = streamcast_faults::arm_after(1, Call::Sync, &dir.path().join("lake.db-wal"), libc::EIO, 1);
        seal().expect_err("the catalog refuses");
        let [left] = &data_files(dir.path())[..] else { panic!("no file is left") };
        match purges {
            true => drop(here.lake.purge("t").expect("purged")),
            false => drop(seal().expect("sealed")),
        }
        assert!(!left.exists() && shared.catalog.intents().expect("read").is_empty());
    }
}

#[test]
fn nothing_is_cut_off_that_the_table_has_unnoticed() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    Root::open(dir.path(), &LakeSettings::default()).expect("opens").retain("t", Some(1)).expect("set");
    append(dir.path(), &[], 11..311);
    let here = rig(dir.path(), &[], None, true);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("sealed");
    let _fault = streamcast_faults::arm(Call::Sync, &dir.path().join("lake.db-wal"), libc::EIO, 1);
    here.lake.publish("t").expect_err("the catalog refuses");
    assert_eq!(here.table_rows(), 310);
    let last_us = here.lake.view("t").expect("there").files[3].ts_us.1;
    let passed = here.lake.block_on(cutting_pass(shared.grounds(), "t", last_us)).expect("cut off");
    assert_eq!(passed, Passed::CutOff { floor: 11, dropped: vec![] });
}

#[test]
fn a_file_that_is_sealed_during_a_sweep_stays_however_old_it_looks() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let mut here = rig(dir.path(), &[], None, true);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(clean::sweep(&shared, &moved, true)).expect("the table is open");
    // The sweep has asked the catalog, and waits for the store, whose only thread is held.
    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().expect("a runtime");
    let (go_on, held) = bounded::<()>(0);
    runtime.spawn_blocking(move || held.recv());
    let mut sweep = std::pin::pin!(clean::sweep(&shared, &moved, false));
    assert!(runtime.block_on(async { sweep.as_mut().now_or_never() }).is_none());
    here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("sealed");
    for path in data_files(dir.path()) {
        std::fs::File::open(path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).expect("dated back");
    }
    drop(go_on);
    runtime.block_on(sweep).expect("swept");
    here.flush();
    assert_eq!((data_files(dir.path()).len(), here.table_rows()), (2, 20));
}

#[test]
fn a_file_that_is_being_sealed_is_no_leftover_when_the_clock_is_set_back() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut here = rig(dir.path(), &[], None, false);
    here.flush();
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    // As a seal has it just before it records the file.
    let path = moved.directory(Tier::Sealed).join("11-21-aaaaaaaa.parquet");
    shared.catalog.intend(moved.log, Tier::Sealed, &path, (11, 21)).expect("noted");
    std::fs::write(&path, "PAR1").expect("written");
    let catalog = rusqlite::Connection::open(dir.path().join("lake.db")).expect("opens");
    assert_eq!(catalog.execute("UPDATE intents SET created_us = 1", []), Ok(1));
    here.lake.block_on(compact::compact(&shared, &moved)).expect("looked");
    assert!(path.exists());
}

#[test]
fn a_sealed_file_that_is_damaged_does_not_get_into_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    append(dir.path(), &[], 11..21);
    let here = rig(dir.path(), &[], None, true);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(seal::seal_all(&shared, &moved, i64::MAX, true)).expect("sealed");
    let file = Arc::clone(&here.lake.view("t").expect("there").files[1]);
    std::fs::write(file.path.as_ref().expect("here"), vec![0; file.size_bytes as usize]).expect("overwritten");
    let refused = here.lake.block_on(publish::publish(&shared, &moved)).expect_err("nobody could read the table");
    assert!(refused.to_string().contains("11-21-"), "{refused}");
    assert_eq!(here.table_rows(), 10);
}

#[test]
fn files_are_merged_around_one_that_is_damaged_or_gone() {
    for damage in [(|path| std::fs::write(path, "PAR1")) as fn(&Path) -> _, |path| std::fs::remove_file(path)] {
        let dir = tempfile::tempdir().expect("a directory");
        append(dir.path(), &[], 1..1_001);
        let mut here = rig(dir.path(), &[], None, true);
        here.flush();
        let files = || here.lake.view("t").expect("there").files.clone();
        damage(files()[4].path.as_ref().expect("here")).expect("damaged");
        here.lake.compact("t").expect_err("it cannot be read");
        here.lake.compact("t").expect("the others can");
        assert_eq!(files().iter().map(|file| file.start).collect::<Vec<_>>(), [1, 401, 501]);
        let (_, told) = here.lake.moved("t").counters.lake.last_error().expect("it is still told");
        assert!(told.contains("401-501-"), "{told}");
    }
}

#[test]
fn all_that_are_gone_are_left_out_at_once_and_for_a_time() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..701);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    let (files, moved) = (|| here.lake.view("t").expect("there").files.clone(), here.lake.moved("t"));
    let gone: Vec<_> = files()[..3].iter().filter_map(|file| file.path.clone()).collect();
    gone.iter().try_for_each(|path| std::fs::rename(path, path.with_extension("away"))).expect("moved");
    here.lake.compact("t").expect_err("they are gone");
    here.lake.compact("t").expect("the others are there");
    assert_eq!(files().len(), 4);
    gone.iter().try_for_each(|path| std::fs::rename(path.with_extension("away"), path)).expect("put back");
    moved.unreadable().until = Some(std::time::Instant::now());
    here.lake.compact("t").expect("merged");
    assert_eq!((files().len(), moved.counters.lake.last_error()), (1, None));
}

#[test]
fn a_merge_that_a_damaged_table_has_left_open_does_not_keep_its_stream_from_being_served() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..501);
    let mut here = rig(dir.path(), &[], None, true);
    here.flush();
    for entry in std::fs::read_dir(dir.path().join("t/t/published/t/metadata")).expect("listed") {
        let path = entry.expect("listed").path();
        if path.extension().is_some_and(|extension| extension == "avro") {
            std::fs::write(path, "damaged").expect("written");
        }
    }
    here.lake.compact("t").expect_err("the table cannot be told");
    drop(here);
    let here = rig(dir.path(), &[], None, true);
    assert_eq!(here.lake.catalog().intents().expect("read").len(), 1);
    assert_eq!(here.replay(1, 1 << 20), offsets(1..501));
}

#[test]
fn a_stop_ends_although_the_thread_of_the_lake_hangs() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let here = rig(dir.path(), &[], None, true);
    let ((_go_on, held), (hangs, hanging)) = (bounded::<()>(0), bounded(0));
    let hang = async move { hangs.send(()).map(|()| held.recv()) };
    here.lake.block_on(async { drop(tokio::spawn(hang)) });
    hanging.recv().expect("it has begun");
    let moved = here.lake.moved("t");
    let _as_if_it_had = moved.table.try_lock().expect("free");
    let left = here.lake.stop(std::time::Instant::now());
    assert_eq!(left.iter().map(|left| left.unpublished_rows).collect::<Vec<_>>(), [10]);
}

#[test]
fn an_unknown_file_that_cannot_be_opened_or_read_is_kept_while_a_known_one_is_missing() {
    let [dir, unknown] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let here = rig(dir.path(), &[], None, true);
    let (moved, at) = (here.lake.moved("t"), |name: &str| unknown.path().join(name));
    // Modes do not stop root. A link to itself cannot be opened; a directory can, has a size if it is not empty, and cannot be read.
    std::os::unix::fs::symlink("unopenable", at("unopenable")).expect("linked");
    std::fs::create_dir_all(at("unreadable/longer-than-the-end-of-a-footer")).expect("made");
    std::fs::write(at("rubbish"), "it can be read, and has no rows").expect("written");
    let missing = [(1..11, Path::new("missing"))];
    for (name, is_kept) in [("unopenable", true), ("unreadable", true), ("rubbish", false), ("gone", false)] {
        assert_eq!(clean::has_missed_rows(&moved, &missing, &at(name)), is_kept, "{name}");
        assert!(!clean::has_missed_rows(&moved, &[], &at(name)), "{name}");
    }
}

#[test]
fn no_table_is_made_in_the_place_of_one_without_rows_whose_disk_is_away() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, false).flush();
    erase(dir.path(), &[], (1..11).collect());
    let here = rig_with(dir.path(), &[], None, false, eager());
    let (mount, disk) = (dir.path().join("t"), dir.path().join("disk"));
    std::fs::rename(&mount, &disk).and_then(|()| std::fs::create_dir(&mount)).expect("unmounted");
    for refused in [here.lake.purge("t").map(drop), here.lake.make_table("t")] {
        let error = refused.expect_err("it is away");
        assert!(error.to_string().contains("mount its disk"), "{error}");
    }
    std::fs::remove_dir(&mount).and_then(|()| std::fs::rename(&disk, &mount)).expect("it is still empty");
    super::purge::purge(&here.lake);
}
