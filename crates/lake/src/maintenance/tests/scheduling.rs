//! Tests of the flush budget, the intervals of idle streams, and failure domains.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tokio::sync::watch;

use super::*;
use crate::maintenance::scheduler::{MAX_STREAMS_AT_FULL_RATE, SealScheduler, idle_interval};
use crate::maintenance::stream_state::StreamMaintenanceState;

const MINUTE: Duration = Duration::from_secs(60);

/// Registers an empty stream with the table prefix `published`.
fn add_stream(
    env: &mut LakeFixture,
    name: &str,
    published: Option<&str>,
    settings: &MaintenanceSettings,
) -> Arc<StreamMaintenanceState> {
    let record = env.journal.declare(&spec(name, &[])).expect("declared");
    let options = metadata::MetadataInitOptions { published, ..metadata::MetadataInitOptions::default() };
    let metadata = metadata::ensure_metadata(env.journal.root(), &record, &options).expect("metadata");
    register(&env.lake, &record, &metadata.live_log, false, settings.clone()).expect("added");
    env.lake.stream_state(name)
}

fn wait_until(done: impl Fn() -> bool) {
    let until = Instant::now() + MINUTE;
    while !done() {
        assert!(Instant::now() < until, "timed out waiting for the condition");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn streams_beyond_the_flush_budget_take_turns() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut env = fixture(dir.path(), &[], None, false);
    let shared = MaintenanceSettings { max_flush_streams: 2, ..settings() };
    let mut streams: Vec<_> = (0..5).map(|n| add_stream(&mut env, &format!("s{n}"), None, &shared)).collect();
    streams.push(add_stream(&mut env, "own", None, &MaintenanceSettings { flush_every: Some(MINUTE / 2), ..shared }));
    for (stream, sent_us) in streams.iter().zip(1..) {
        stream.shared.end_offset.fetch_add(1, SeqCst);
        stream.shared.last_send_us.store(sent_us, SeqCst);
    }
    let (context, mut scheduler) = (env.lake.context(), SealScheduler::default());
    let mut flushed_at = |seconds| {
        scheduler.scan(&context, UNIX_EPOCH + Duration::from_secs(seconds));
        let due = context.all_streams().into_iter().filter(|stream| stream.flush_due.swap(false, SeqCst));
        due.map(|stream| stream.name.clone()).collect::<Vec<_>>().join(" ")
    };
    let flushed = [1, 29, 30, 60, 61, 120, 180].map(&mut flushed_at);
    assert_eq!(flushed, ["", "", "own", "s0 s1 own", "", "s2 s3 own", "s0 s4 own"]);
    assert_eq!(streams[4].shared.lake.unpublished_since_us.load(SeqCst), 5, "waiting rows count as lag");
}

#[test]
fn idle_passes_have_a_constant_total_rate() {
    let intervals = [1, 1 << 6, 1 << 7, 1 << 12].map(|streams| idle_interval(MINUTE, streams));
    assert_eq!(intervals, [MINUTE, MINUTE, 2 * MINUTE, 64 * MINUTE]);
}

#[test]
fn first_timestamp_is_not_recorded_with_many_streams() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let mut env = fixture(dir.path(), &[], None, false);
    for number in 0..MAX_STREAMS_AT_FULL_RATE {
        assert!(env.lake.first_ts_us(&env.record).is_some());
        add_stream(&mut env, &format!("s{number}"), None, &settings());
    }
    assert_eq!(env.lake.first_ts_us(&env.record), None);
}

#[test]
fn blocked_tasks_of_other_streams_do_not_stop_publishing() {
    let (dir, far) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    append(dir.path(), &[], 1..101);
    let eager = MaintenanceSettings { publish_every: Duration::from_millis(10), ..settings() };
    let mut env = fixture_with(dir.path(), &[], None, false, eager);
    let sibling = add_stream(&mut env, "sibling", None, &settings());
    let external = add_stream(&mut env, "far", Some(&format!("file://{}", far.path().display())), &settings());
    // Block one thread of the data root's domain, and all threads and seal permits of the external one.
    let (_release, blocked) = crossbeam_channel::bounded::<()>(0);
    let _permits = external.domain.seal_permits.try_acquire_many(2).expect("nothing is sealed");
    for stream in std::iter::repeat_n(&external, 100).chain([&sibling]) {
        let blocked = blocked.clone();
        stream.domain.spawn(async move { blocked.recv().unwrap_or_default() });
    }
    let (context, stream, (_stop, stopped)) = (env.lake.context(), env.lake.stream_state("t"), watch::channel(false));
    tasks::start(&context, &stream, &stopped);
    SealScheduler::default().scan(&context, UNIX_EPOCH);
    wait_until(|| stream.shared.lake.published_end() == Some(101));
}

#[test]
fn trashed_files_are_deleted_only_by_their_own_domain() {
    let (dir, far) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let mut env = fixture(dir.path(), &[], None, false);
    let external = add_stream(&mut env, "far", Some(&format!("file://{}", far.path().display())), &settings());
    let file = far.path().join("far/input.parquet");
    std::fs::write(&file, "").expect("written");
    let entry = TrashEntry { uri: format!("file://{}", file.display()), log: external.log };
    env.lake.catalog().add_to_trash(&entry, 1).expect("recorded");
    env.lake.clean("t").expect("cleaned");
    assert!(file.exists());
    env.lake.clean("far").expect("cleaned");
    assert!(!file.exists());
}

#[test]
fn abandoned_stream_is_registered_again_only_after_its_task_has_ended() {
    let dir = tempfile::tempdir().expect("a directory");
    let env = fixture(dir.path(), &[], None, false);
    let stream = env.lake.stream_state("t");
    let (release, blocked) = crossbeam_channel::bounded::<()>(0);
    let task = stream.domain.spawn(async move { blocked.iter().for_each(drop) });
    *stream.awaited_flush_task.lock().expect("not poisoned") = Some(task);
    release.send(()).expect("the task is running");
    env.lake.abandon(stream.id);
    let current = metadata::MetadataStore::read_local(env.journal.root(), "t").expect("read").expect("present");
    let register = || register(&env.lake, &env.record, &current.metadata.live_log, false, settings());
    assert!(matches!(register(), Err(MaintenanceError::StillBlocked { .. })));
    drop(release);
    wait_until(|| register().is_ok());
}
