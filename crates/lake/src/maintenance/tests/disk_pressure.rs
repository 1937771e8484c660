//! Tests of maintenance while the data root's disk is low on space.

use std::time::Duration;

use super::*;

/// Attaches the process state to the service, as a broker does, without starting its tasks.
fn attach_process(env: &LakeFixture) -> Arc<ProcessState> {
    Arc::clone(env.lake.context().process.get_or_init(|| Arc::new(ProcessState::new(1))))
}

#[test]
fn compaction_waits_for_headroom() {
    let dir = tempfile::tempdir().expect("a directory");
    for start in [1, 101, 201, 301] {
        append(dir.path(), &[], start..start + 100);
        fixture(dir.path(), &[], None, true).flush();
    }
    let env = fixture(dir.path(), &[], None, true);
    let (process, log) = (attach_process(&env), || env.lake.catalog().find("t", "t").expect("known"));
    for (headroom_bytes, files) in [(2 * log().bytes(), 4), (9 * log().bytes(), 1)] {
        process.disk.headroom_bytes.store(headroom_bytes, Relaxed);
        env.lake.compact("t").expect("merged");
        assert_eq!(log().files.len(), files);
    }
}

#[test]
fn expired_files_are_deleted_sooner_while_streams_are_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    append(dir.path(), &[], 1..11);
    let settings = MaintenanceSettings { snapshot_retention: Duration::from_secs(7_200), ..settings() };
    let env = fixture_with(dir.path(), &[], None, true, settings);
    let (process, context, stream) = (attach_process(&env), env.lake.context(), env.lake.stream_state("t"));
    for (is_refusing, max_age_us, max_bytes, expected_s) in [
        (false, 1, u64::MAX, [3_600, 7_200]),
        (false, 0, 1, [60, 7_200]),
        (true, 1, u64::MAX, [60, 60]),
        (true, 0, u64::MAX, [3_600, 7_200]),
    ] {
        process.disk.is_refusing.store(is_refusing, Relaxed);
        stream.retention_us.store(max_age_us, Relaxed);
        stream.retention_bytes.store(max_bytes, Relaxed);
        let waits = [context.retention_grace(&stream), context.snapshot_retention(&stream)];
        assert_eq!(waits, expected_s.map(Duration::from_secs));
    }
}
