//! Tests for seal priority and writer throttling under a seal backlog.

use std::sync::Mutex;

use streamcast_sys::ThrottlePriority;

use super::*;

#[test]
fn seal_is_unthrottled_only_above_backlog_threshold() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let env = fixture(dir.path(), &[], None, false);
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let priorities =
        || [false, true].map(|awaited| sealing::seal_priority(sealing::backlog_bytes(&context, &stream), awaited));
    assert_eq!(priorities(), [ThrottlePriority::Low, ThrottlePriority::Normal]);
    stream.shared.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert_eq!(priorities(), [ThrottlePriority::Unthrottled; 2]);
    stream.shared.frame_bytes_total.fetch_sub(2 << 30, Relaxed);
    assert_eq!(priorities(), [ThrottlePriority::Low, ThrottlePriority::Normal]);
    drop(env);
    let env = fixture_with(dir.path(), &[], None, false, MaintenanceSettings { maintain: false, ..settings() });
    env.lake.stream_state("t").shared.frame_bytes_total.fetch_add(2 << 30, Relaxed);
    assert!(
        sealing::backlog_bytes(&env.lake.context(), &env.lake.stream_state("t")) < 0,
        "unmaintained streams are not backlog"
    );
    drop(env);
    let env =
        fixture_with(dir.path(), &[], None, false, MaintenanceSettings { target_seal_bytes: 1 << 30, ..settings() });
    env.lake.stream_state("t").shared.frame_bytes_total.fetch_add(5 << 28, Relaxed);
    assert!(
        sealing::backlog_bytes(&env.lake.context(), &env.lake.stream_state("t")) < 0,
        "less than a full file is not backlog"
    );
}

#[test]
fn writer_is_throttled_until_last_guard_drops() {
    let (process, count) = (ProcessState::new(1), Mutex::new(0));
    let overdue_bytes = || process.load.seal_backlog_bytes.load(Relaxed);
    let one = sealing::WriterThrottleGuard::begin(&process, &count, 5);
    let other = sealing::WriterThrottleGuard::begin(&process, &count, 7);
    drop(one);
    assert_eq!(overdue_bytes(), 7);
    drop(other);
    assert_eq!(overdue_bytes(), 0);
    drop(sealing::WriterThrottleGuard::begin(&process, &count, -3));
    assert_eq!(overdue_bytes(), 0);
}

#[test]
fn dropping_a_guard_does_not_reset_a_concurrent_one() {
    let (process, count) = (ProcessState::new(1), Mutex::new(0));
    let seals = || {
        for _ in 0..200_000 {
            let _slowed = sealing::WriterThrottleGuard::begin(&process, &count, 5);
            assert_eq!(process.load.seal_backlog_bytes.load(Relaxed), 5);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(seals);
        seals();
    });
}
