//! Tests that a failing or slow stream does not block the maintenance of others.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::FusedFuture as _;

use super::purges::{erase, no_snapshot_retention};
use super::*;
use crate::catalog::ParquetFileEntry;
use crate::maintenance::compaction::{merge, plan, pre_publish};
use crate::maintenance::erasure::purging::rewrite_file;
use crate::maintenance::gc::cleanup;
use crate::maintenance::pipeline::{publish_wait, publishing, sealing};
use crate::maintenance::shutdown;
use crate::metadata;

/// Registers a second stream, `u`, with the table prefix `published`.
fn add_second_stream(env: &mut LakeFixture, published: Option<&str>) {
    let record = env.journal.declare(&spec("u", &[])).expect("declared");
    let metadata = metadata::ensure_metadata(env.journal.root(), &record, &metadata::MetadataInitOptions::default())
        .expect("metadata");
    let mut live = metadata.live_log;
    live.published = published.map(str::to_owned).or(live.published);
    register(&env.lake, &record, &live, false, settings()).expect("added");
}

#[test]
fn undeletable_file_does_not_block_the_trash() {
    let dir = tempfile::tempdir().expect("a directory");
    let env = fixture(dir.path(), &[], None, false);
    let (context, log) = (env.lake.context(), env.lake.stream_state("t").log);
    let (stuck, other) = (dir.path().join("stuck.parquet"), dir.path().join("other.parquet"));
    std::fs::create_dir(&stuck).and_then(|()| std::fs::write(&other, "")).expect("created");
    let trash = |path: &Path| TrashEntry { uri: format!("file://{}", path.display()), log };
    for (due_us, path) in [(1, &stuck), (2, &other)] {
        context.catalog.add_to_trash(&trash(path), due_us).expect("recorded");
    }
    let summary = env
        .lake
        .block_on(cleanup::empty_trash(&context, &env.lake.stream_state("t").domain))
        .expect("no failure of this stream");
    assert!(summary.deleted == 1 && summary.first_error.is_some() && !other.exists());
    assert_eq!(context.catalog.trash_of(log).expect("read").len(), 1, "the undeletable file stays in the trash");
    assert!(context.catalog.due_trash(10).expect("read").is_empty());
    // An explicit `clean` returns the deletion error.
    context.catalog.add_to_trash(&trash(&stuck), 1).expect("recorded");
    assert!(env.lake.clean("t").expect_err("the deletion fails").to_string().contains("stuck.parquet"));
    // The stream's status reports the error until the file is deleted.
    let reported =
        || env.lake.stream_state("t").shared.lake.last_error().map(|(_, error)| error.contains("stuck.parquet"));
    context.catalog.add_to_trash(&trash(&other), 1).expect("recorded");
    env.lake.clean("t").expect("cleaned");
    assert_eq!(reported(), Some(true));
    std::fs::remove_dir(&stuck).expect("removed");
    context.catalog.add_to_trash(&trash(&stuck), 1).expect("recorded");
    env.lake.clean("t").expect("cleaned");
    assert_eq!(reported(), None);
}

#[test]
fn a_command_empties_more_trash_than_a_pass_takes() {
    let dir = tempfile::tempdir().expect("a directory");
    let env = fixture(dir.path(), &[], None, false);
    let (context, log) = (env.lake.context(), env.lake.stream_state("t").log);
    for number in 0..1_001 {
        context
            .catalog
            .add_to_trash(&TrashEntry { uri: format!("file://{}/{number}", dir.path().display()), log }, 1)
            .expect("recorded");
    }
    env.lake.clean("t").expect("cleaned");
    assert_eq!(context.catalog.trash_of(log).expect("read").len(), 0);
}

#[test]
fn a_merge_that_waits_for_its_table_lets_others_merge() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 101, 201, 301] {
        append(dir.path(), &[], start..start + 100);
        fixture(dir.path(), &[], None, true).flush();
    }
    let env = fixture(dir.path(), &[], None, true);
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        let table = stream.table.lock().await;
        let mut merge = std::pin::pin!(merge::compact_once(&context, &stream));
        assert!(tokio::time::timeout(Duration::from_millis(300), &mut merge).await.is_err());
        assert!(stream.domain.with_merge_permit(async {}).now_or_never().is_some());
        drop(table);
        assert!(merge.await.expect("merged"));
    });
}

#[test]
fn bucket_retention_waits_for_permit_without_stream_locks() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut env = fixture(dir.path(), &[], None, true);
    add_second_stream(&mut env, Some("s3://far/u"));
    let (context, stream) = (env.lake.context(), env.lake.stream_state("u"));
    env.lake.block_on(async {
        let store = metadata::MetadataStore::new(&context.root, "u", None);
        crate::lifecycle::set_retention(&store, "u", streamcast_proto::RetentionUpdate::max_age(Some(1)))
            .await
            .expect("set");
        let _others = context.bucket_retention_permits.acquire_many(2).await;
        let mut waiting = std::pin::pin!(cleanup::apply_retention(&context, &stream));
        assert!((&mut waiting).now_or_never().is_none());
        assert!(stream.table.try_lock().is_ok() && stream.rewrite_lock.try_lock().is_ok());
        waiting.await;
    });
    assert!(stream.retention_due.load(std::sync::atomic::Ordering::Relaxed));
}

#[test]
fn bucket_purges_do_not_block_local_merges_or_purges() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![3]);
    let env = fixture(dir.path(), &[], None, true);
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let local = Arc::new(ParquetFileEntry {
        path: None,
        ..ParquetFileEntry::clone(&stream.view(&context.catalog).expect("read").files[0])
    });
    let remote = Arc::new(ParquetFileEntry {
        uri: "s3://silent/t/data/1.parquet".to_owned(),
        ..ParquetFileEntry::clone(&local)
    });
    env.lake.block_on(async {
        // Open the table first, so that any later wait is for a permit.
        publishing::check_owner(&context, &stream).await.expect("owned");
        let _another = context.bucket_purge_permits.acquire().await;
        let mut waiting = std::pin::pin!(rewrite_file(&context, &stream, &remote));
        assert!(tokio::time::timeout(Duration::from_millis(300), &mut waiting).await.is_err());
        assert!(stream.domain.with_merge_permit(async {}).now_or_never().is_some());
        let purged = tokio::time::timeout(Duration::from_secs(60), rewrite_file(&context, &stream, &local)).await;
        purged.expect("does not wait for the bucket permit").expect("purged");
    });
    assert_eq!(env.table_rows(), 9);
}

#[test]
fn backlog_excludes_other_streams_with_failing_seals() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut env = fixture(dir.path(), &[], None, false);
    add_second_stream(&mut env, None);
    let (context, streams) = (env.lake.context(), ["t", "u"].map(|name| env.lake.stream_state(name)));
    let is_overdue = || streams.each_ref().map(|sealed| sealing::backlog_bytes(&context, sealed) > 0);
    streams[0].shared.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert_eq!(is_overdue(), [true, true]);
    streams[0].shared.lake.record_failure(tasks::SEAL_TASK, "its volume is unmounted".to_owned());
    assert_eq!(is_overdue(), [true, false], "its own next seal has to catch up");
}

#[test]
fn shutdown_is_not_blocked_by_another_streams_bucket() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    fixture(dir.path(), &[], None, true).flush();
    erase(dir.path(), &[], vec![3]);
    append(dir.path(), &[], 11..21);
    let mut env = fixture_with(dir.path(), &[], None, true, no_snapshot_retention());
    add_second_stream(&mut env, Some("s3://silent/u"));
    let (context, local, remote) = (env.lake.context(), env.lake.stream_state("t"), env.lake.stream_state("u"));
    let rows = || {
        local
            .view(&context.catalog)
            .expect("read")
            .files
            .iter()
            .filter(|file| file.published)
            .map(|file| file.rows)
            .sum::<u64>()
    };
    env.lake.block_on(async {
        let hanging = vec![(remote, vec![tokio::spawn(std::future::pending())]), (Arc::clone(&local), vec![])];
        let mut stop =
            std::pin::pin!(shutdown::finish_all(&context, hanging, Instant::now() + Duration::from_secs(3600)));
        let began = Instant::now();
        while rows() != 19 {
            assert!(began.elapsed() < Duration::from_secs(60), "{} rows", rows());
            assert!(tokio::time::timeout(Duration::from_millis(20), &mut stop).await.is_err());
        }
    });
    assert_eq!(env.table_rows(), 19);
}

#[test]
fn pre_publish_compaction_is_skipped_without_a_permit() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let often = MaintenanceSettings { publish_every: Duration::from_millis(10), ..settings() };
    let env = fixture_with(dir.path(), &[], None, false, often);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        sealing::seal_all(&context, &state, i64::MAX, true).await.expect("sealed");
        let others = state.domain.pre_publish_permits.acquire().await.expect("free");
        let merged =
            tokio::time::timeout(Duration::from_secs(60), pre_publish::compact_unpublished(&context, &state)).await;
        assert_eq!(merged.expect("gives up waiting for the permit").expect("no failure"), 0);
        drop(others);
        assert_eq!(pre_publish::compact_unpublished(&context, &state).await.expect("merged"), 3);
    });
}

#[test]
fn pre_publish_compaction_yields_to_awaited_flush() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..3 * plan::MAX_INPUTS as i64 + 1);
    let env =
        fixture_with(dir.path(), &[], None, false, MaintenanceSettings { target_seal_rows: Some(1), ..settings() });
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        sealing::seal_all(&context, &state, i64::MAX, true).await.expect("sealed");
        let _sender = state.awaited_flush_lock.lock().await;
        assert_eq!(pre_publish::compact_unpublished(&context, &state).await.expect("merged"), plan::MAX_INPUTS);
    });
}

#[test]
fn awaited_flush_excludes_later_rows() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..1_001);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    state.shared.end_offset.store(151, Relaxed);
    let until = tokio::time::Instant::now() + Duration::from_secs(60);
    env.lake.block_on(publish_wait::wait_until_published(context, state, 251, until)).expect("in the table");
    assert_eq!(env.lake.view("t").expect("present").published_end, 301);
}

#[test]
fn publish_finishes_despite_concurrent_seals() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..301);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        sealing::seal_all(&context, &state, 101, true).await.expect("sealed");
        let mut publishing = Box::pin(publishing::publish(&context, &state).fuse());
        while state.commit_attempted_end.load(Relaxed) < 101 {
            (&mut publishing).now_or_never().transpose().expect("no failure");
            tokio::task::yield_now().await;
        }
        sealing::seal_all(&context, &state, i64::MAX, true).await.expect("sealed");
        if !publishing.is_terminated() {
            publishing.await.expect("published");
        }
    });
    let view = env.lake.view("t").expect("present");
    assert_eq!((view.published_end, view.sealed_end), (101, 301));
}

#[test]
fn sealed_bytes_match_the_writers_count() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..1_001);
    let env = fixture(dir.path(), &[], None, false);
    let stream = env.lake.stream_state("t");
    let ReplayPage::Rows { data, done: true, .. } = env.page(&env.readers(), 1, 1 << 20) else { panic!("no page") };
    let frame_bytes =
        data.iter().map(|row| streamcast_proto::row_frame_bytes(Some(row.offset), row.ts_us, row.json.len()));
    let frame_bytes = frame_bytes.sum::<usize>() as i64;
    let at_start = stream.sealed_frame_bytes.load(Relaxed);
    assert!(-at_start >= frame_bytes, "{at_start} for {frame_bytes} bytes");
    env.lake.block_on(sealing::seal_all(&env.lake.context(), &stream, 1_001, true)).expect("sealed");
    assert_eq!(stream.sealed_frame_bytes.load(Relaxed) - at_start, frame_bytes);
}

#[test]
fn awaited_seal_overtakes_queued_background_seals() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..251);
    let env = fixture(dir.path(), &[], None, false);
    let (context, state) = (env.lake.context(), env.lake.stream_state("t"));
    env.lake.block_on(async {
        let taken = state.domain.seal_permits.try_acquire_many(2).expect("nothing is sealed");
        let mut seals = [false, false, false, false, true]
            .map(|awaited| Box::pin(sealing::seal_all(&context, &state, i64::MAX, awaited)));
        assert!(seals.iter_mut().all(|seal| seal.now_or_never().is_none()));
        drop(taken);
        let [first, second, _third, _fourth, awaited] = seals;
        let background = async { tokio::join!(first, second, tokio::time::sleep(Duration::from_secs(60))) };
        tokio::select! {
            sealed = awaited => assert!(sealed.is_ok(), "{sealed:?}"),
            _ = background => panic!("background seals ran first"),
        }
    });
}
