//! What is wrong with one stream does not hold up the others.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::FusedFuture as _;

use super::purge::{eager, erase};
use super::*;
use crate::catalog::SealedFile;
use crate::mover::purge::rewrite;

/// Takes a second stream, `u`, into the lake, with its table below `published`.
fn add_neighbour(here: &mut Rig, published: Option<&str>) {
    let record = here.journal.declare(&spec("u", &[])).expect("declared");
    let document = documents::ensure(here.journal.root(), &record, &documents::Declared::default()).expect("documents");
    let mut live = document.live_log;
    live.published = published.map(str::to_owned).or(live.published);
    add(&here.lake, &record, &live, false, settings()).expect("added");
}

#[test]
fn a_file_that_cannot_be_deleted_keeps_no_other_in_the_trash() {
    let dir = tempfile::tempdir().expect("a directory");
    let here = rig(dir.path(), &[], None, false);
    let (shared, log) = (here.lake.shared(), here.lake.moved("t").log);
    let (stuck, other) = (dir.path().join("stuck.parquet"), dir.path().join("other.parquet"));
    std::fs::create_dir(&stuck).and_then(|()| std::fs::write(&other, "")).expect("made");
    let trash = |path: &Path| Trash { uri: format!("file://{}", path.display()), log };
    for (due_us, path) in [(1, &stuck), (2, &other)] {
        shared.catalog.discard(&trash(path), due_us).expect("noted");
    }
    let emptied = here.lake.block_on(clean::empty_trash(&shared)).expect("no failure of this stream");
    assert!(emptied.deleted == 1 && emptied.refusal.is_some() && !other.exists());
    assert_eq!(shared.catalog.trash_of(log).expect("read").len(), 1, "it is not forgotten");
    assert!(shared.catalog.due_trash(10).expect("read").is_empty());
    // A command tells.
    shared.catalog.discard(&trash(&stuck), 1).expect("noted");
    assert!(here.lake.clean("t").expect_err("it stays").to_string().contains("stuck.parquet"));
    // So do the figures of its own stream, until it is gone.
    let told = || here.lake.moved("t").counters.lake.last_error().map(|(_, error)| error.contains("stuck.parquet"));
    shared.catalog.discard(&trash(&other), 1).expect("noted");
    here.lake.clean("t").expect("cleaned");
    assert_eq!(told(), Some(true));
    std::fs::remove_dir(&stuck).expect("removed");
    shared.catalog.discard(&trash(&stuck), 1).expect("noted");
    here.lake.clean("t").expect("cleaned");
    assert_eq!(told(), None);
}

#[test]
fn a_command_empties_more_trash_than_a_pass_takes() {
    let dir = tempfile::tempdir().expect("a directory");
    let here = rig(dir.path(), &[], None, false);
    let (shared, log) = (here.lake.shared(), here.lake.moved("t").log);
    for number in 0..1_001 {
        shared
            .catalog
            .discard(&Trash { uri: format!("file://{}/{number}", dir.path().display()), log }, 1)
            .expect("noted");
    }
    here.lake.clean("t").expect("cleaned");
    assert_eq!(shared.catalog.trash_of(log).expect("read").len(), 0);
}

#[test]
fn a_merge_that_waits_for_its_table_lets_others_merge() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 101, 201, 301] {
        append(dir.path(), &[], start..start + 100);
        rig(dir.path(), &[], None, true).flush();
    }
    let here = rig(dir.path(), &[], None, true);
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        let table = stream.table.lock().await;
        let mut merge = std::pin::pin!(compact::compact(&shared, &stream));
        assert!(tokio::time::timeout(Duration::from_millis(300), &mut merge).await.is_err());
        assert!(shared.merging(async {}).now_or_never().is_some());
        drop(table);
        assert!(merge.await.expect("merged"));
    });
}

#[test]
fn retention_in_a_bucket_waits_for_its_turn_without_holding_up_its_stream() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut here = rig(dir.path(), &[], None, true);
    add_neighbour(&mut here, Some("s3://far/u"));
    let (shared, stream) = (here.lake.shared(), here.lake.moved("u"));
    here.lake.block_on(async {
        let documents = documents::Documents::new(&shared.root, "u", None);
        crate::life::retain(&documents, "u", Some(1)).await.expect("set");
        let _others = shared.far_retentions.acquire_many(2).await;
        let mut waiting = std::pin::pin!(clean::retain(&shared, &stream));
        assert!((&mut waiting).now_or_never().is_none());
        assert!(stream.table.try_lock().is_ok() && stream.rewriting.try_lock().is_ok());
        waiting.await;
    });
    assert!(stream.retain_due.load(std::sync::atomic::Ordering::Relaxed));
}

#[test]
fn purges_in_buckets_hold_up_no_merge_and_no_purge_on_this_machine() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![3]);
    let here = rig(dir.path(), &[], None, true);
    let (shared, stream) = (here.lake.shared(), here.lake.moved("t"));
    let near =
        Arc::new(SealedFile { path: None, ..SealedFile::clone(&stream.view(&shared.catalog).expect("read").files[0]) });
    let far = Arc::new(SealedFile { uri: "s3://silent/t/data/1.parquet".to_owned(), ..SealedFile::clone(&near) });
    here.lake.block_on(async {
        // The table is open from here on, so whoever waits does so for a turn.
        publish::check_owner(&shared, &stream).await.expect("its own");
        let _another = shared.far_purges.acquire().await;
        let mut waiting = std::pin::pin!(rewrite(&shared, &stream, &far));
        assert!(tokio::time::timeout(Duration::from_millis(300), &mut waiting).await.is_err());
        assert!(shared.merging(async {}).now_or_never().is_some());
        let purged = tokio::time::timeout(Duration::from_secs(60), rewrite(&shared, &stream, &near)).await;
        purged.expect("it waits for no bucket").expect("purged");
    });
    assert_eq!(here.table_rows(), 9);
}

#[test]
fn nobody_is_slowed_down_for_rows_of_another_stream_that_cannot_be_sealed() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut here = rig(dir.path(), &[], None, false);
    add_neighbour(&mut here, None);
    let (shared, streams) = (here.lake.shared(), ["t", "u"].map(|name| here.lake.moved(name)));
    let is_overdue = || streams.each_ref().map(|sealed| seal::overdue_bytes(&shared, sealed) > 0);
    streams[0].counters.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert_eq!(is_overdue(), [true, true]);
    streams[0].counters.lake.failed(tasks::SEALING, "its disk is away".to_owned());
    assert_eq!(is_overdue(), [true, false], "its own next seal has to catch up");
}

#[test]
fn a_stop_publishes_and_purges_while_it_waits_for_the_bucket_of_another_stream() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    rig(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![3]);
    append(dir.path(), &[], 11..21);
    let mut here = rig_with(dir.path(), &[], None, true, eager());
    add_neighbour(&mut here, Some("s3://silent/u"));
    let (shared, near, far) = (here.lake.shared(), here.lake.moved("t"), here.lake.moved("u"));
    let rows = || {
        near.view(&shared.catalog)
            .expect("read")
            .files
            .iter()
            .filter(|file| file.published)
            .map(|file| file.rows)
            .sum::<u64>()
    };
    here.lake.block_on(async {
        let hanging = vec![(far.id, vec![tokio::spawn(std::future::pending())])];
        let mut stop = std::pin::pin!(stop::finish_all(&shared, hanging, Instant::now() + Duration::from_secs(3600)));
        let began = Instant::now();
        while rows() != 19 {
            assert!(began.elapsed() < Duration::from_secs(60), "{} rows", rows());
            assert!(tokio::time::timeout(Duration::from_millis(20), &mut stop).await.is_err());
        }
    });
    assert_eq!(here.table_rows(), 19);
}

#[test]
fn files_are_published_as_they_are_while_others_are_gathered() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let often = MoverSettings { publish_every: Duration::from_millis(10), ..settings() };
    let here = rig_with(dir.path(), &[], None, false, often);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        seal::seal_all(&shared, &moved, i64::MAX, true).await.expect("sealed");
        let others = shared.gathers.acquire().await.expect("free");
        let gathered = tokio::time::timeout(Duration::from_secs(60), gather::gather(&shared, &moved)).await;
        assert_eq!(gathered.expect("it does not wait for its turn").expect("no failure"), 0);
        drop(others);
        assert_eq!(gather::gather(&shared, &moved).await.expect("gathered"), 3);
    });
}

#[test]
fn gathering_makes_way_for_a_sender_that_waits_for_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..3 * plan::MAX_INPUTS as i64 + 1);
    let here = rig_with(dir.path(), &[], None, false, MoverSettings { target_seal_rows: Some(1), ..settings() });
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        seal::seal_all(&shared, &moved, i64::MAX, true).await.expect("sealed");
        let _sender = moved.acknowledging.lock().await;
        assert_eq!(gather::gather(&shared, &moved).await.expect("gathered"), plan::MAX_INPUTS);
    });
}

#[test]
fn a_sender_does_not_wait_for_rows_that_come_after_its_turn_has_begun() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..1_001);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    moved.counters.end_offset.store(151, Relaxed);
    let until = tokio::time::Instant::now() + Duration::from_secs(60);
    here.lake.block_on(acknowledge::through(shared, moved, 251, until)).expect("in the table");
    assert_eq!(here.lake.view("t").expect("there").published_end, 301);
}

#[test]
fn publishing_lets_go_of_the_table_although_files_are_sealed_meanwhile() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        seal::seal_all(&shared, &moved, 101, true).await.expect("sealed");
        let mut publishing = Box::pin(publish::publish(&shared, &moved).fuse());
        while moved.told_end.load(Relaxed) < 101 {
            (&mut publishing).now_or_never().transpose().expect("no failure");
            tokio::task::yield_now().await;
        }
        seal::seal_all(&shared, &moved, i64::MAX, true).await.expect("sealed");
        if !publishing.is_terminated() {
            publishing.await.expect("published");
        }
    });
    let view = here.lake.view("t").expect("there");
    assert_eq!((view.published_end, view.sealed_end), (101, 301));
}

#[test]
fn full_files_are_taken_off_what_is_unsealed_as_the_writer_has_counted_them() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..1_001);
    let here = rig(dir.path(), &[], None, false);
    let stream = here.lake.moved("t");
    let Page::Rows { frames, done: true, .. } = here.page(&here.readers(), 1, 1 << 20) else { panic!("no page") };
    let at_start = stream.sealed_frame_bytes.load(Relaxed);
    assert!(-at_start >= frames.len() as i64, "{at_start} for {} bytes", frames.len());
    here.lake.block_on(seal::seal_all(&here.lake.shared(), &stream, 1_001, true)).expect("sealed");
    assert_eq!(stream.sealed_frame_bytes.load(Relaxed) - at_start, frames.len() as i64);
}

#[test]
fn a_seal_that_is_awaited_is_not_behind_all_that_are_not() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let here = rig(dir.path(), &[], None, false);
    let (shared, moved) = (here.lake.shared(), here.lake.moved("t"));
    here.lake.block_on(async {
        let taken = shared.seals.try_acquire_many(2).expect("nothing is sealed");
        let mut seals = [false, false, false, false, true].map(|awaited| Box::pin(seal::seal_all(&shared, &moved, i64::MAX, awaited)));
        assert!(seals.iter_mut().all(|seal| seal.now_or_never().is_none()));
        drop(taken);
        let [first, second, _third, _fourth, awaited] = seals;
        tokio::select! {
            sealed = awaited => assert!(sealed.is_ok(), "{sealed:?}"),
            _ = async { tokio::join!(first, second, tokio::time::sleep(Duration::from_secs(60))) } => panic!("others are before it"),
        }
    });
}
