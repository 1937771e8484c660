//! An embedded broker leaves its process alone, even after a fatal fault.

use std::fs;
use std::process::Command;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use streamcast_faults::{FaultyCall, inject_fault};
use streamcast_uring::{BrokerError, StreamError};
use tempfile::tempdir;

use super::support::{Row, builder, numbers};

#[test]
fn limits_and_signal_handlers_are_unchanged() {
    // Limits are process-wide, so the test runs alone in a child process.
    if std::env::var_os("STREAMCAST_TEST_CHILD").is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.arg("limits_and_signal_handlers").env("STREAMCAST_TEST_CHILD", "1").output().unwrap();
        return assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
    let state = || {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let signals = status.lines().filter(|line| line.starts_with("SigIgn") || line.starts_with("SigCgt"));
        (signals.collect::<String>(), fs::read_to_string("/proc/self/limits").unwrap())
    };
    let lowered = Rlimit { current: Some(512), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, lowered).unwrap();
    let (root, before) = (tempdir().unwrap(), state());
    let broker = builder(&root).stream(numbers()).start_blocking().unwrap();
    assert_eq!(state(), before);
    drop(broker);
    let _broker = builder(&root).dedicated_process(true).start_blocking().unwrap();
    assert_eq!(getrlimit(Resource::Nofile).current, lowered.maximum);
}

#[tokio::test]
async fn failed_sync_is_not_acknowledged() {
    let root = tempdir().unwrap();
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(numbers()).await.unwrap();
    stream.send(&Row { n: 1 }).await.unwrap();
    let fault = inject_fault(FaultyCall::Sync, &root.path().join("journal.db-wal"), libc::EIO, usize::MAX);
    let sent = stream.send(&Row { n: 2 }).await;
    drop(fault);
    assert!(matches!(sent, Err(StreamError::CommitFailed(_))), "{sent:?}");
    assert_eq!(stream.send(&Row { n: 3 }).await.unwrap(), Some(2));
}

#[tokio::test]
async fn lost_data_root_is_reported() {
    let directory = tempdir().unwrap();
    let root = directory.path().join("data");
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(numbers()).await.unwrap();
    stream.send(&Row { n: 1 }).await.unwrap();
    fs::rename(&root, directory.path().join("moved")).unwrap();
    broker.stopped().await;
    assert!(matches!(stream.send(&Row { n: 2 }).await, Err(StreamError::Stopped)));
    assert!(matches!(broker.shutdown().await, Err(BrokerError::DataRootGone { .. })));
    assert!(!root.exists());
}

#[tokio::test]
async fn truncated_wal_stops_only_its_own_broker() {
    let (root, other_root) = (tempdir().unwrap(), tempdir().unwrap());
    let (broker, other) = (builder(&root).start().await.unwrap(), builder(&other_root).start().await.unwrap());
    let stream = broker.open_stream(numbers()).await.unwrap();
    stream.send(&Row { n: 1 }).await.unwrap();
    fs::File::create(root.path().join("journal.db-wal")).unwrap();
    // The header is checked periodically, not at every commit.
    while stream.send(&Row { n: 2 }).await.is_ok() {}
    let stopped = broker.shutdown().await;
    assert!(matches!(&stopped, Err(BrokerError::StorageFault(it)) if it.contains("truncated")), "{stopped:?}");
    assert_eq!(other.open_stream(numbers()).await.unwrap().send(&Row { n: 1 }).await.unwrap(), Some(1));
    other.shutdown().await.unwrap();
}
