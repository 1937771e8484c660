//! Backups of a stream whose files change while they are copied.

use std::ops::ControlFlow;

use streamcast_journal::{CommandOutcome, RowErasureOutcome};

use super::purges::{no_snapshot_retention, purge_fully};
use super::*;
use crate::{BackupError, BackupRestore, OfflineDataRoot, verify_backup, write_backup};

#[test]
fn backup_retries_when_listed_files_are_replaced() {
    let home = tempfile::tempdir().expect("a directory");
    let [root, backup, restored] = ["root", "backup", "restored"].map(|name| home.path().join(name));
    append(&root, &[], 1..451);
    let mut env = fixture_with(&root, &[], None, false, no_snapshot_retention());
    env.flush();
    let sink = Box::new(CountingSink(unbounded().0));
    let writer = env.journal.start(sink, Arc::new(ProcessState::new(1)), None).expect("starts");
    let mut files_written = 0;
    let mut replace_files = |_: &_| {
        files_written += 1;
        // Erase one row of a file that is already copied, and one of a file that is not.
        if files_written == 2 {
            let erase = Command::Erase {
                stream: env.record.id,
                offsets: vec![7, 430],
                idempotency_key: None,
                now_us: 1,
                replacements: None,
            };
            let erased = writer.handle().apply(erase).expect("erased");
            assert!(matches!(erased, CommandOutcome::Erasure(RowErasureOutcome::Recorded(_))));
            env.lake.compact("t").expect("compacted");
            purge_fully(&env.lake);
        }
        ControlFlow::Continue(())
    };
    let written =
        write_backup(&env.lake, &writer.handle(), &backup, Vec::new(), &[], &mut replace_files).expect("written");
    writer.stop(std::time::Duration::from_secs(60)).expect("stops");
    assert_eq!((written.streams[0].rows, written.streams[0].end_offset), (448, 452));
    assert_eq!(verify_backup(&backup, &mut |_| {}).expect("intact"), written);
    let sizes = backup.join("streams/t").read_dir().expect("listed").map(|it| it.expect("an entry").metadata());
    let bytes: u64 = sizes.map(|metadata| metadata.expect("a file").len()).sum();
    assert_eq!(bytes, written.streams[0].bytes, "files of the first attempt remain");

    let mut new = OfflineDataRoot::open(&restored, &MaintenanceRuntimeSettings::default()).expect("opens");
    let source = BackupRestore::open(&backup, &[], (&restored, None), &mut |_| {}).expect("verified");
    new.restore_backup(&source, "t", &mut |_| {}).expect("restored");
    drop(new);
    let expected: Vec<_> = (1..451).filter(|id| ![7, 430].contains(id)).map(|id| (id, id)).collect();
    assert_eq!(fixture(&restored, &[], None, false).replay(1, 1 << 20), expected);
}

#[test]
fn cancelled_backup_is_incomplete() {
    let home = tempfile::tempdir().expect("a directory");
    let [root, backup] = ["root", "backup"].map(|name| home.path().join(name));
    append(&root, &[], 1..10);
    let env = fixture(&root, &[], None, false);
    let cancelled = write_backup(&env.lake, &env.journal, &backup, Vec::new(), &[], &mut |_| ControlFlow::Break(()));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!(matches!(verify_backup(&backup, &mut |_| {}), Err(BackupError::Incomplete { .. })));
}
