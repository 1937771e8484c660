//! Snapshot expiry and orphan cleanup.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use super::fixture::{commit_at, file, file_names, files_at, named_file, table};
use crate::OwnerFencingToken;
use crate::iceberg_table::format::version::{MetadataVersion, decode};
use crate::iceberg_table::spec::MAX_RECENT_ENTRIES;
use crate::iceberg_table::{CommitOptions, IcebergTable, OrphanScanOptions, SnapshotExpiryOptions, TableError};
use streamcast_store::ObjectStoreClient;

const HOUR_MS: i64 = 3_600_000;

fn expire(now_ms: i64) -> SnapshotExpiryOptions {
    SnapshotExpiryOptions { now_ms: Some(now_ms), ..SnapshotExpiryOptions::default() }
}

/// Returns a time one hour ahead, since commit times cannot precede the table's creation.
fn later() -> i64 {
    crate::iceberg_table::write::commit::now_ms() + HOUR_MS
}

#[tokio::test]
async fn temporary_manifest_is_superseded_but_a_temporary_seal_is_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    table.append(&[file(&table, 1, 10)], &commit_at(1)).await.expect("added");
    for name in ["metadata/.x-m0.avro.0f.tmp", "data/x.parquet.tmp"] {
        std::fs::write(dir.path().join("log").join(name), "bounds").expect("written");
    }
    let found = table.superseded_files().await.expect("listed");
    assert!(matches!(&found[..], [only] if only.ends_with("/.x-m0.avro.0f.tmp")), "{found:?}");
}

#[tokio::test]
async fn snapshot_is_kept_for_an_hour_after_it_is_superseded() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let start = later();
    table.append(&[file(&table, 1, 10), file(&table, 10, 20)], &commit_at(start)).await.expect("added");
    // Supersede the snapshot long after it was created.
    let now = start + 100 * HOUR_MS;
    let pinned = file_names(dir.path());
    table.replace(1..20, &[named_file(&table, "compacted/1", 1, 20)], &commit_at(now)).await.expect("replaced");
    let expired = table.expire(&expire(now + HOUR_MS)).await.expect("succeeds");
    assert_eq!(expired.data_files.len(), 0, "{expired:?}");
    let existing: HashSet<_> = file_names(dir.path()).into_iter().collect();
    let missing: Vec<_> = pinned.iter().filter(|name| !existing.contains(*name)).collect();
    assert!(missing.iter().all(|name| name.starts_with("00000-")), "{missing:?}");
    let expired = table.expire(&expire(now + HOUR_MS + 1)).await.expect("expired");
    assert_eq!((expired.snapshots, expired.data_files.len()), (1, 2), "{expired:?}");
    let data = file_names(&dir.path().join("log/data"));
    assert_eq!(data, ["1.parquet"]);
    let mut other =
        IcebergTable::open(&ObjectStoreClient::default(), table.location()).await.expect("read").expect("a table");
    assert_eq!(other.extent().await.expect("read"), Some((1, 20)));
    assert_eq!(other.snapshot_count(), 1);
}

#[tokio::test]
async fn future_commit_time_does_not_delay_expiry() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let now = crate::iceberg_table::write::commit::now_ms();
    table.append(&[file(&table, 1, 10)], &commit_at(now + 9000 * HOUR_MS)).await.expect("added");
    table.append(&[file(&table, 10, 20)], &commit_at(now)).await.expect("added");
    table.replace(1..20, &[named_file(&table, "compacted/1", 1, 20)], &commit_at(now)).await.expect("replaced");
    table.append(&[file(&table, 20, 30)], &commit_at(now)).await.expect("added");
    let expired = table.expire(&expire(now)).await.expect("succeeds");
    assert_eq!((expired.snapshots, expired.data_files.len()), (0, 0), "{expired:?}");
    let expired = table.expire(&expire(now + 2 * HOUR_MS)).await.expect("expired");
    assert_eq!((expired.snapshots, expired.data_files.len()), (3, 2), "{expired:?}");
    assert_eq!(file_names(&dir.path().join("log/data")).len(), 2);
    let mut other =
        IcebergTable::open(&ObjectStoreClient::default(), table.location()).await.expect("read").expect("a table");
    assert_eq!(other.extent().await.expect("read"), Some((1, 30)));
}

#[tokio::test]
async fn future_commit_and_file_times_do_not_delay_expiry() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let now = crate::iceberg_table::write::commit::now_ms();
    let ahead = commit_at(now + 9000 * HOUR_MS);
    table.append(&[file(&table, 1, 10), file(&table, 10, 20)], &ahead).await.expect("added");
    table.replace(1..20, &[named_file(&table, "compacted/1", 1, 20)], &ahead).await.expect("replaced");
    for entry in std::fs::read_dir(dir.path().join("log/metadata")).expect("exists") {
        let then = std::time::SystemTime::now() + Duration::from_secs(9000 * 3600);
        std::fs::File::open(entry.expect("listed").path()).and_then(|file| file.set_modified(then)).expect("mtime set");
    }
    assert_eq!(table.expire(&expire(now)).await.expect("succeeds").data_files.len(), 0);
    assert_eq!(table.expire(&expire(now + 2 * HOUR_MS)).await.expect("expired").data_files.len(), 2);
}

#[tokio::test]
async fn expiry_honors_the_keep_set() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let now = later();
    let files = [file(&table, 1, 10), file(&table, 10, 20)];
    table.append(&files, &commit_at(now)).await.expect("added");
    table.replace(1..20, &[named_file(&table, "compacted/1", 1, 20)], &commit_at(now)).await.expect("replaced");
    let keep = HashSet::from([files[0].uri.clone()]);
    let expired = table.expire(&SnapshotExpiryOptions { keep, ..expire(now + HOUR_MS + 1) }).await.expect("expired");
    assert_eq!(expired.data_files, [files[1].uri.clone()]);
}

#[tokio::test]
async fn metadata_is_bounded_by_age_and_not_by_number() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let start = later();
    let mut most = 0;
    for commit in 0..70 {
        let now = start + commit * 120_000;
        table.append(&[file(&table, commit + 1, commit + 2)], &commit_at(now)).await.expect("added");
        table.expire(&expire(now)).await.expect("expired");
        let existing = file_names(&dir.path().join("log/metadata")).len();
        most = most.max(existing);
    }
    assert_eq!(table.snapshot_count(), 32);
    // One hour of commits, each with a metadata version, a manifest list and a manifest, plus one version per expiry.
    assert!(most < 32 * 4 + 20, "{most} files of metadata");
    assert_eq!(table.files().await.expect("read").len(), 70);
    let mut other =
        IcebergTable::open(&ObjectStoreClient::default(), table.location()).await.expect("read").expect("a table");
    assert_eq!(other.files().await.expect("read").len(), 70);
    let oldest = other.ordered_snapshots()[0].snapshot_id();
    assert!(!files_at(&other, oldest).await.is_empty());
}

#[tokio::test]
async fn old_orphans_outside_the_keep_set_are_found() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    table.append(&[file(&table, 1, 10)], &commit_at(0)).await.expect("added");
    table.append(&[file(&table, 10, 20)], &commit_at(0)).await.expect("added");
    let all = file_names(dir.path());
    let orphan = named_file(&table, "sealed/lost", 50, 60);
    let waiting = named_file(&table, "sealed/waiting", 20, 30);
    let metadata = dir.path().join("log/metadata");
    for name in ["00009-11111111-1111-4111-8111-111111111111.metadata.json", "x-m0.avro", ".y.tmp"] {
        std::fs::write(metadata.join(name), "{}").expect("written");
    }
    let keep = HashSet::from([waiting.uri.clone()]);
    let young = OrphanScanOptions { keep: keep.clone(), ..OrphanScanOptions::default() };
    assert_eq!(table.find_orphans(&young).await.expect("succeeds").orphans, []);
    let now_ms = Some(later() + 10_000);
    let dry = OrphanScanOptions { keep: keep.clone(), now_ms, ..OrphanScanOptions::default() };
    let found = table.find_orphans(&dry).await.expect("succeeds");
    assert_eq!((found.orphans.len(), found.is_truncated), (4, false), "{found:?}");
    assert!(Path::new(orphan.uri.trim_start_matches("file://")).exists(), "a dry run deletes nothing");
    let some = table.find_orphans(&OrphanScanOptions { max_files: 1, ..dry.clone() }).await.expect("succeeds");
    some.delete(&table.store).await.expect("deleted");
    assert_eq!((some.orphans.len(), some.is_truncated), (1, true));
    let rest = table.find_orphans(&OrphanScanOptions { min_age: Duration::ZERO, ..dry }).await.expect("succeeds");
    rest.delete(&table.store).await.expect("deleted");
    assert_eq!(rest.orphans.len(), 3);
    let mut left = file_names(dir.path());
    left.retain(|name| name != "waiting.parquet");
    assert_eq!(left, all);
    assert_eq!(table.files().await.expect("read").len(), 2);
}

#[tokio::test]
async fn urgent_orphan_is_found_after_the_next_commit() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let live = file(&table, 1, 10);
    let [urgent, _spared] = ["sealed/condemned", "sealed/spared"].map(|name| named_file(&table, name, 50, 60).uri);
    let options =
        OrphanScanOptions { urgent: HashSet::from([urgent.clone(), live.uri.clone()]), ..OrphanScanOptions::default() };
    assert_eq!(table.find_orphans(&options).await.expect("succeeds").orphans, []);
    // Some file systems have one-second modification times.
    std::thread::sleep(Duration::from_millis(1_100));
    table.append(&[live], &commit_at(0)).await.expect("added");
    let found = table.find_orphans(&options).await.expect("succeeds").orphans;
    assert_eq!(found.into_iter().map(|object| object.uri).collect::<Vec<_>>(), [urgent]);
}

#[tokio::test]
async fn urgent_orphan_with_a_future_time_is_found() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let [urgent, spared] = ["sealed/condemned", "sealed/spared"].map(|name| named_file(&table, name, 50, 60).uri);
    for uri in [&urgent, &spared] {
        let then = std::time::SystemTime::now() + Duration::from_secs(9000 * 3600);
        std::fs::File::open(&uri["file://".len()..]).and_then(|file| file.set_modified(then)).expect("mtime set");
    }
    let options = OrphanScanOptions { urgent: HashSet::from([urgent.clone()]), ..OrphanScanOptions::default() };
    let found = table.find_orphans(&options).await.expect("succeeds").orphans;
    assert_eq!(found.into_iter().map(|object| object.uri).collect::<Vec<_>>(), [urgent]);
}

/// Creates a table with `changes` appends, one per second from `start`, and compacts every eight files into one.
async fn table_with_history(directory: &Path, start: i64, changes: i64) -> IcebergTable {
    let mut table = table(directory).await;
    for change in 0..changes {
        let (first, now) = (change + 1, commit_at(start + change * 1000));
        table.append(&[file(&table, first, first + 1)], &now).await.expect("added");
        if change % 8 == 7 {
            let merged = named_file(&table, &format!("compacted/{first}"), first - 7, first + 1);
            table.replace(first - 7..first + 1, &[merged], &now).await.expect("replaced");
        }
    }
    table
}

/// Returns the names of all files referenced by any metadata version on disk. Panics if a version is unreadable.
async fn referenced_files(directory: &Path) -> HashSet<String> {
    let (store, location) = (ObjectStoreClient::default(), format!("file://{}/log", directory.display()));
    let mut all = HashSet::new();
    let file_name = |uri: &str| uri.rsplit('/').next().expect("a name").to_owned();
    for name in file_names(&directory.join("log/metadata")) {
        let Some(stem) = name.strip_suffix(".metadata.json") else { continue };
        let uri = format!("{location}/metadata/{name}");
        let bytes = store.get(&uri).await.expect("read").expect("exists");
        let version = MetadataVersion {
            stem: stem.to_owned(),
            metadata: decode(&location, &uri, bytes).await.expect("valid metadata"),
        };
        let list = version.metadata.current_snapshot().map(|snapshot| file_name(snapshot.manifest_list()));
        let mut pinned = IcebergTable::at_version(&store, &location, version);
        let index = pinned.index().await.expect("readable");
        all.extend(index.files.iter().map(|file| file_name(&file.uri)));
        all.extend(index.manifests.iter().map(|manifest| file_name(&manifest.manifest_path)));
        all.extend(list);
        all.insert(name);
    }
    all.insert("version-hint.text".to_owned());
    all
}

/// Returns the names of all files under `directory` except the lock file.
fn files_on_disk(directory: &Path) -> HashSet<String> {
    file_names(directory).into_iter().filter(|name| name != ".lock").collect()
}

#[tokio::test]
async fn metadata_size_is_bounded_and_retained_versions_stay_readable() {
    let dir = tempfile::tempdir().expect("a directory");
    let (start, changes) = (later(), 2 * MAX_RECENT_ENTRIES as i64 + 16);
    let mut table = table_with_history(dir.path(), start, changes).await;
    let size = |name: &String| std::fs::metadata(dir.path().join("log/metadata").join(name)).expect("exists").len();
    let mut versions = file_names(&dir.path().join("log/metadata"));
    versions.retain(|name| name.ends_with(".json"));
    assert_eq!(versions.len() as i64, 1 + changes + changes / 8);
    let largest = versions.iter().map(size).max().expect("some");
    assert!(largest < size(&versions[MAX_RECENT_ENTRIES]) * 11 / 10, "{largest} bytes");
    // Within the retention period, nothing expires and there are no orphans.
    let end = start + changes * 1000;
    table.expire(&expire(end)).await.expect("succeeds");
    assert_eq!(referenced_files(dir.path()).await, files_on_disk(dir.path()));
    let all =
        OrphanScanOptions { now_ms: Some(end + 2 * HOUR_MS), min_age: Duration::ZERO, ..OrphanScanOptions::default() };
    assert_eq!(table.find_orphans(&all).await.expect("succeeds").orphans, []);
    // Expire the oldest commits: exactly the files of the remaining versions must be left.
    let expired = table.expire(&expire(start + 65_500 + HOUR_MS)).await.expect("expired");
    assert_eq!(expired.snapshots as i64, 65 + 8, "{expired:?}");
    assert_eq!(expired.data_files.len(), 64);
    assert_eq!(referenced_files(dir.path()).await, files_on_disk(dir.path()));
    assert_eq!(table.find_orphans(&all).await.expect("succeeds").orphans, []);
    // After full expiry, only the latest snapshot and the last two metadata versions remain.
    table.expire(&expire(end + HOUR_MS)).await.expect("expired");
    assert_eq!(referenced_files(dir.path()).await, files_on_disk(dir.path()));
    let mut left = file_names(&dir.path().join("log/metadata"));
    left.retain(|name| name.ends_with(".json"));
    assert_eq!((left.len(), table.files().await.expect("read").len() as i64), (2, changes / 8));
}

#[tokio::test]
async fn interrupted_expiry_is_completed() {
    for cut in 0..4 {
        let dir = tempfile::tempdir().expect("a directory");
        let (start, changes) = (later(), MAX_RECENT_ENTRIES as i64 + 16);
        let mut table = table_with_history(dir.path(), start, changes).await;
        // Simulate an expiry interrupted at each stage: data files, manifest lists, metadata versions.
        let metadata = dir.path().join("log/metadata");
        let data = dir.path().join("log/data/sealed");
        let expired: Vec<_> = match cut {
            0 => file_names(&data)[..5].iter().map(|name| data.join(name)).collect(),
            1 => file_names(&metadata)
                .iter()
                .filter(|name| name.starts_with("snap-"))
                .take(1)
                .map(|it| metadata.join(it))
                .collect(),
            2 => {
                let first = &table.history_pages().await.expect("read")[1];
                let list = first.current_snapshot().expect("a snapshot").manifest_list().to_owned();
                vec![list.trim_start_matches("file://").into()]
            }
            _ => file_names(&metadata)
                .iter()
                .filter(|name| name.ends_with(".json"))
                .take(3)
                .map(|it| metadata.join(it))
                .collect(),
        };
        if cut == 1 {
            // Expiry never deletes files of the current snapshot, so skip this case.
            let current =
                table.current_snapshot().expect("one").manifest_list().trim_start_matches("file://").to_owned();
            if expired.iter().any(|path| path.display().to_string() == current) {
                continue;
            }
        }
        for path in expired {
            std::fs::remove_file(path).expect("deleted");
        }
        let end = start + changes * 1000;
        table.expire(&expire(end + HOUR_MS)).await.expect("expired");
        let rest = OrphanScanOptions {
            now_ms: Some(end + 3 * HOUR_MS),
            min_age: Duration::ZERO,
            ..OrphanScanOptions::default()
        };
        table.find_orphans(&rest).await.expect("succeeds").delete(&table.store).await.expect("deleted");
        assert_eq!(referenced_files(dir.path()).await, files_on_disk(dir.path()), "cut {cut}");
        assert_eq!(table.row_count().await.expect("read") as i64, changes);
    }
}

#[tokio::test]
async fn previous_owner_cannot_expire_after_a_takeover() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut former = table(dir.path()).await;
    for start in [1, 3] {
        former.append(&[file(&former, start, start + 2)], &CommitOptions::default()).await.expect("added");
    }
    let mut new_owner = IcebergTable::open(&former.store, former.location()).await.expect("read").expect("a table");
    let owner = Some(OwnerFencingToken { epoch: 2, ..OwnerFencingToken::default() });
    new_owner.take_over(&CommitOptions { owner: owner.clone(), ..CommitOptions::default() }).await.expect("taken over");
    let (before, late) = (file_names(dir.path()), expire(later() + HOUR_MS));
    assert!(matches!(former.expire(&late).await, Err(TableError::OwnerMismatch { .. })));
    assert_eq!(file_names(dir.path()), before);
    assert_eq!(new_owner.expire(&SnapshotExpiryOptions { owner, ..late }).await.expect("expired").snapshots, 1);
}
