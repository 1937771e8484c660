//! Tests that retention expires exactly the rows that are too old or beyond the size limit.

use streamcast_proto::RetentionUpdate;
use streamcast_table::IcebergTable;

use super::purges::next_log;
use super::*;
use crate::lifecycle::retention::{preview_retention, run_retention};
use crate::lifecycle::{OfflineDataRoot, RetentionOutcome, expire_rows};
use crate::maintenance::gc::cleanup;

/// Timestamp that [`append`] gives to rows 1 to 50. Each further batch is one microsecond later.
const FIRST_FRAME_US: i64 = 1_700_000_000_000_000;

/// Grace period between expiring rows and deleting their files.
const HOUR_US: i64 = 3_600_000_000;

/// Creates a stream with a retention of one microsecond and three published files of 100 rows.
fn root_with_short_retention(root: &Path, sort_by: &[&str]) -> OfflineDataRoot {
    append(root, sort_by, 1..301);
    fixture(root, sort_by, None, true).flush();
    let mut root = OfflineDataRoot::open(root, &MaintenanceRuntimeSettings::default()).expect("opens");
    root.retain("t", RetentionUpdate::max_age(Some(1))).expect("set");
    root
}

fn pass(root: &OfflineDataRoot, now_us: i64) -> RetentionOutcome {
    root.lake().block_on(run_retention(root.lake().context().storage(), "t", now_us)).expect("a pass")
}

fn previewed(root: &OfflineDataRoot, now_us: i64) -> RetentionOutcome {
    root.lake()
        .block_on(preview_retention(root.lake().context().storage(), "t", RetentionUpdate::default(), now_us))
        .expect("checked")
}

fn expired_to(floor: i64) -> RetentionOutcome {
    RetentionOutcome::Expired { floor, dropped: Vec::new() }
}

/// Moves the retention floor into the middle of the second file and checks that only the first file is deleted.
fn expire_into_second_file(root: &OfflineDataRoot) {
    assert_eq!(previewed(root, FIRST_FRAME_US), RetentionOutcome::Unchanged);
    for frames in 1..6 {
        assert_eq!(previewed(root, FIRST_FRAME_US + frames), expired_to(1 + 50 * frames));
    }
    let now_us = FIRST_FRAME_US + 3;
    assert_eq!(pass(root, now_us), expired_to(151));
    assert_eq!(pass(root, now_us + HOUR_US), RetentionOutcome::Deleted { floor: 151, dropped: Vec::new() });
    let lake = root.lake();
    let log = lake.catalog().find("t", "t").expect("known");
    let known: Vec<_> = log.files.iter().map(|file| (file.start, file.end)).collect();
    assert_eq!(known, [(101, 201), (201, 301)]);
    let mut table = lake.block_on(IcebergTable::open(lake.store(), &log.location)).expect("read").expect("a table");
    let published = lake.block_on(table.files()).expect("read");
    assert_eq!(published.iter().map(|file| (file.start, file.end)).collect::<Vec<_>>(), known);
}

#[test]
fn replays_start_at_the_floor_although_its_file_has_earlier_rows() {
    for sort_by in [&[][..], &["id"]] {
        let dir = tempfile::tempdir().expect("a directory");
        expire_into_second_file(&root_with_short_retention(dir.path(), sort_by));
        let env = fixture(dir.path(), sort_by, None, true);
        let evicted = ReplayDecision::Refuse(ReplayRefusal::Evicted { offset: 150, earliest: 151 });
        assert_eq!([env.resolve(0), env.resolve(150)], [ReplayDecision::Serve { start: 151 }, evicted]);
        assert!(matches!(env.page(&env.readers(), 150, 4_096), ReplayPage::Failed(_)));
        assert_eq!(env.replay(151, 4_096), offsets(151..301));
    }
}

#[test]
fn a_finished_log_is_dropped_only_when_its_last_row_is_too_old() {
    for is_revived in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut root = root_with_short_retention(dir.path(), &[]);
        match is_revived {
            true => next_log(&mut root),
            false => assert!(root.migrate("t", &schema(), Some(&["id".to_owned()])).expect("migrated").changed),
        }
        expire_into_second_file(&root);
        assert_eq!(
            pass(&root, FIRST_FRAME_US + 6),
            RetentionOutcome::Expired { floor: 301, dropped: vec!["t".to_owned()] }
        );
    }
}

#[test]
fn size_limit_keeps_the_newest_files_that_reach_it_across_logs() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut root = root_with_short_retention(dir.path(), &[]);
    next_log(&mut root);
    let sizes: Vec<u64> =
        root.lake().catalog().find("t", "t").expect("known").files.iter().map(|file| file.size_bytes).collect();
    let mut outcome = |max_age_us, max_bytes| {
        root.retain(
            "t",
            RetentionUpdate { max_age_us: Some(max_age_us), max_bytes: Some(Some(max_bytes)), age_by_event_time: None },
        )
        .expect("set");
        previewed(&root, FIRST_FRAME_US + 3)
    };
    assert_eq!(outcome(None, 1), expired_to(201));
    assert_eq!(outcome(None, sizes[2]), expired_to(201));
    assert_eq!(outcome(None, sizes[2] + 1), expired_to(101));
    assert_eq!(outcome(None, sizes[2] + sizes[1] + 1), RetentionOutcome::Unchanged);
    assert_eq!(outcome(None, 1 << 40), RetentionOutcome::Unchanged);
    // With both limits, the higher floor applies.
    assert_eq!(outcome(Some(1), sizes[2] + 1), expired_to(151));
    assert_eq!(outcome(Some(1), sizes[2]), expired_to(201));
}

#[test]
fn rolled_back_table_does_not_expire_its_whole_log() {
    let dir = tempfile::tempdir().expect("a directory");
    let (metadata, earlier) = (dir.path().join("t/t/published/t/metadata"), dir.path().join("earlier"));
    append(dir.path(), &[], 1..101);
    fixture(dir.path(), &[], None, true).flush();
    std::fs::create_dir(&earlier).expect("created");
    for entry in metadata.read_dir().expect("listed").flatten() {
        std::fs::copy(entry.path(), earlier.join(entry.file_name())).expect("copied");
    }
    append(dir.path(), &[], 101..401);
    fixture(dir.path(), &[], None, true).flush();
    let mut root = OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default()).expect("opens");
    next_log(&mut root);
    root.retain("t", RetentionUpdate::max_age(Some(1))).expect("set");
    std::fs::remove_dir_all(&metadata).and_then(|()| std::fs::rename(&earlier, &metadata)).expect("rolled back");
    assert_eq!(pass(&root, FIRST_FRAME_US + 3), expired_to(101));
}

#[test]
fn retired_stream_expires_and_can_be_revived() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut root = root_with_short_retention(dir.path(), &[]);
    root.retire("t").expect("retired");
    expire_into_second_file(&root);
    let storage = root.lake().storage();
    let all = root.lake().block_on(expire_rows(storage, "t", FIRST_FRAME_US + 2 * HOUR_US)).expect("a pass");
    assert_eq!(all, expired_to(301));
    assert_eq!(root.revive("t").expect("revived").start_offset, 301);
}

#[test]
fn compaction_skips_files_close_to_expiry() {
    let age_us = streamcast_sys::now_us() - FIRST_FRAME_US;
    for (retention_us, files) in [(3 * age_us, 4), (5 * age_us, 1)] {
        let dir = tempfile::tempdir().expect("a directory");
        for start in [1, 101, 201, 301] {
            append(dir.path(), &[], start..start + 100);
            fixture(dir.path(), &[], None, true).flush();
        }
        OfflineDataRoot::open(dir.path(), &MaintenanceRuntimeSettings::default())
            .expect("opens")
            .retain("t", RetentionUpdate::max_age(Some(retention_us)))
            .expect("set");
        let env = fixture(dir.path(), &[], None, true);
        env.lake.compact("t").expect("merged");
        assert_eq!(env.lake.catalog().find("t", "t").expect("known").files.len(), files);
    }
}

#[test]
fn stream_status_reports_failing_retention() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(root_with_short_retention(dir.path(), &[]));
    let env = fixture(dir.path(), &[], None, true);
    let (context, stream) = (env.lake.context(), env.lake.stream_state("t"));
    let hint = dir.path().join("t/t.metadata/version-hint.text");
    let kept = std::fs::read(&hint).expect("read");
    std::fs::remove_file(&hint).and_then(|()| std::fs::create_dir(&hint)).expect("corrupt");
    env.lake.block_on(cleanup::apply_retention(&context, &stream));
    assert!(stream.shared.lake.last_error().is_some_and(|(_, error)| error.starts_with("retention: ")));
    std::fs::remove_dir(&hint).and_then(|()| std::fs::write(&hint, kept)).expect("repaired");
    env.lake.block_on(cleanup::apply_retention(&context, &stream));
    assert_eq!(stream.shared.lake.last_error(), None);
}
