//! Missing and corrupt table files, including corruption that still parses.

use std::path::Path;

use iceberg::spec::Manifest;
use streamcast_columnar::catch_decode_panic;
use streamcast_store::ObjectStoreClient;

use super::fixture::{commit_at, file, file_names, spec, table};
use crate::iceberg_table::format::avro;
use crate::iceberg_table::write::commit::now_ms;
use crate::iceberg_table::{IcebergTable, OrphanScanOptions, SnapshotExpiryOptions, TableError};

#[tokio::test]
async fn table_without_a_hint_is_not_reported_as_missing() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, location) = (ObjectStoreClient::default(), spec(directory.path()).location);
    let hint = directory.path().join("log/metadata/version-hint.text");
    let open = async || IcebergTable::open_strict(&store, &location).await;
    assert!(open().await.expect("nothing is there").is_none());
    table(directory.path()).await;
    std::fs::remove_file(&hint).expect("hint removed");
    assert!(open().await.expect("nothing was committed").is_none());

    let mut created = table(directory.path()).await;
    created.append(&[file(&created, 1, 11)], &commit_at(1)).await.expect("appended");
    std::fs::remove_file(&hint).expect("removed");
    let Err(TableError::VersionHintMissing { stem, .. }) = open().await else {
        panic!("the missing hint must be reported")
    };
    std::fs::write(&hint, stem).expect("written");
    assert_eq!(open().await.expect("read").expect("exists").extent().await.expect("read"), Some((1, 11)));
}

#[tokio::test]
async fn maximum_version_number_is_read_only() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut created = table(directory.path()).await;
    created.append(&[file(&created, 1, 11)], &commit_at(1)).await.expect("appended");
    let (metadata, stem) = (directory.path().join("log/metadata"), format!("{}-x", u64::MAX));
    let last = metadata.join(format!("{stem}.metadata.json"));
    std::fs::copy(created.metadata_uri().replace("file://", ""), last).expect("copied");
    std::fs::write(metadata.join("version-hint.text"), &stem).expect("written");
    let open = async || {
        IcebergTable::open(&ObjectStoreClient::default(), created.location()).await.expect("read").expect("exists")
    };
    let rejected = open().await.append(&[file(&created, 11, 21)], &commit_at(11)).await;
    assert!(matches!(&rejected, Err(TableError::Corrupt { uri, .. }) if uri.contains(&stem)), "{rejected:?}");
    assert_eq!(open().await.extent().await.expect("read"), Some((1, 11)));
}

#[tokio::test]
async fn swapped_manifest_is_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut created = table(directory.path()).await;
    let mut manifests = Vec::new();
    for (start, end) in [(1, 11), (11, 16)] {
        created.append(&[file(&created, start, end)], &commit_at(start)).await.expect("appended");
        let listed = created.index().await.expect("read").manifests.iter();
        let paths = listed.map(|manifest| manifest.manifest_path.replace("file://", ""));
        let new: Vec<_> = paths.filter(|path| !manifests.contains(path)).collect();
        manifests.extend(new);
    }
    std::fs::copy(&manifests[0], &manifests[1]).expect("copied");
    let mut opened =
        IcebergTable::open(&ObjectStoreClient::default(), created.location()).await.expect("read").expect("exists");
    let error = opened.extent().await.expect_err("rows are missing").to_string();
    assert!(error.contains(&manifests[1]) && error.contains("the manifest list records"), "{error}");
}

#[tokio::test]
async fn overflowing_file_sizes_are_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut created = table(directory.path()).await;
    let mut files = [file(&created, 1, 11), file(&created, 11, 21)];
    files[0].size_bytes = i64::MAX.unsigned_abs();
    created.append(&files, &commit_at(1)).await.expect("appended");
    let mut opened =
        IcebergTable::open(&ObjectStoreClient::default(), created.location()).await.expect("read").expect("exists");
    let error = opened.extent().await.expect_err("no table is that large").to_string();
    assert!(error.contains("totals overflow: 20 rows"), "{error}");
}

#[tokio::test]
async fn huge_counts_in_a_manifest_do_not_abort() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut created = table(directory.path()).await;
    created.append(&[file(&created, 1, 11)], &commit_at(1)).await.expect("appended");
    let path = created.index().await.expect("read").manifests[0].manifest_path.replace("file://", "");
    let valid = std::fs::read(path).expect("read");
    let is_read = |bytes: &[u8]| catch_decode_panic(|| avro::read(bytes, Manifest::parse_avro)).is_ok();
    assert!(is_read(&valid));
    // The Avro header ends with the same sync marker as every block.
    let marker = &valid[valid.len() - 16..];
    let entries = valid.windows(16).position(|bytes| bytes == marker).expect("exists") + 16;
    let mut rejected = 0;
    for at in entries..valid.len() - 16 {
        let mut bytes = valid.clone();
        // The varint for 2^29, which as an array count would make the decoder allocate 30 GB.
        bytes[at..at + 5].copy_from_slice(&[0x80, 0x80, 0x80, 0x80, 0x04]);
        rejected += usize::from(!is_read(&bytes));
    }
    assert!(rejected > 20, "{rejected}");
}

#[tokio::test]
async fn snapshot_with_a_corrupt_list_expires_unless_current() {
    for corrupt_index in 0..3 {
        let directory = tempfile::tempdir().expect("a directory");
        let mut created = table(directory.path()).await;
        let mut lists = Vec::new();
        for start in [1, 11, 21] {
            created.append(&[file(&created, start, start + 10)], &commit_at(start)).await.expect("appended");
            lists.push(created.current_snapshot().expect("a snapshot").manifest_list().replace("file://", ""));
        }
        std::fs::write(&lists[corrupt_index], "not Avro").expect("corrupt");
        let expired = created
            .expire(&SnapshotExpiryOptions { now_ms: Some(now_ms() + 7_200_000), ..SnapshotExpiryOptions::default() })
            .await;
        let stays = corrupt_index == 2;
        assert_eq!(expired.is_err(), stays, "{expired:?}");
        assert_eq!(Vec::from_iter(lists.iter().map(|list| Path::new(list).exists())), [stays, stays, true]);
        assert_eq!(file_names(&directory.path().join("log/data")).len(), 3);
    }
}

#[tokio::test]
async fn opening_through_a_symlink_creates_no_orphans() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut created = table(directory.path()).await;
    created.append(&[file(&created, 1, 11)], &commit_at(1)).await.expect("appended");
    std::os::unix::fs::symlink("log", directory.path().join("link")).expect("linked");
    let link = format!("file://{}/link", directory.path().display());
    let mut opened = IcebergTable::open(&ObjectStoreClient::default(), &link).await.expect("read").expect("exists");
    let result = opened
        .find_orphans(&OrphanScanOptions { now_ms: Some(i64::MAX), ..OrphanScanOptions::default() })
        .await
        .expect("succeeds");
    assert!(result.scanned > 4 && result.orphans.is_empty(), "{result:?}");
}

#[tokio::test]
async fn foreign_table_without_a_hint_is_unsupported() {
    let directory = tempfile::tempdir().expect("a directory");
    let created = table(directory.path()).await;
    let version = created.metadata_uri().replace("file://", "");
    let others = std::fs::read_to_string(&version).expect("read").replace("litelink_offset", "id");
    std::fs::write(&version, others).expect("written");
    std::fs::remove_file(directory.path().join("log/metadata/version-hint.text")).expect("hint removed");
    let opened = IcebergTable::open_for_write(&ObjectStoreClient::default(), created.location(), None).await;
    assert!(matches!(opened, Err(TableError::Unsupported { .. })), "{opened:?}");
}

#[tokio::test]
async fn corrupt_metadata_is_reported_until_the_next_snapshot() {
    for is_list in [false, true] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut created = table(directory.path()).await;
        created.append(&[file(&created, 1, 11)], &commit_at(1)).await.expect("appended");
        let list = created.current_snapshot().expect("a snapshot").manifest_list().to_owned();
        let uri = if is_list { list } else { created.metadata_uri() };
        std::fs::write(uri.replace("file://", ""), "").expect("emptied");
        assert!(created.is_unchanged().await);
        let error = created.check_readable().await.expect_err("empty file").to_string();
        assert!(error.contains(&uri), "{error}");
        created.append(&[file(&created, 11, 21)], &commit_at(11)).await.expect("appended");
        created.check_readable().await.expect("readable again");
    }
}
