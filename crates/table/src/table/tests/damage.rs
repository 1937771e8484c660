//! Damage that reads well.

use std::path::Path;

use iceberg::spec::Manifest;

use super::fixture::{at, file, names, spec, table};
use crate::guard::guarded;
use crate::store::Store;
use crate::table::commit::now_ms;
use crate::table::{Expire, Sweep, Table, TableError, avro};

#[tokio::test]
async fn a_table_that_has_lost_its_hint_is_not_taken_for_none() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, location) = (Store::default(), spec(directory.path()).location);
    let hint = directory.path().join("log/metadata/version-hint.text");
    let open = async || Table::open_unknown(&store, &location).await;
    assert!(open().await.expect("nothing is there").is_none());
    table(directory.path()).await;
    std::fs::remove_file(&hint).expect("as if its making were cut off");
    assert!(open().await.expect("nothing was committed").is_none());

    let mut made = table(directory.path()).await;
    made.append(&[file(&made, 1, 11)], &at(1)).await.expect("appended");
    std::fs::remove_file(&hint).expect("removed");
    let Err(TableError::NoHint { stem, .. }) = open().await else { panic!("its rows would be leftovers") };
    std::fs::write(&hint, stem).expect("written");
    assert_eq!(open().await.expect("read").expect("there").extent().await.expect("read"), Some((1, 11)));
}

#[tokio::test]
async fn a_version_with_the_highest_number_is_read_and_not_changed() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut made = table(directory.path()).await;
    made.append(&[file(&made, 1, 11)], &at(1)).await.expect("appended");
    let (metadata, stem) = (directory.path().join("log/metadata"), format!("{}-x", u64::MAX));
    let last = metadata.join(format!("{stem}.metadata.json"));
    std::fs::copy(made.metadata_uri().replace("file://", ""), last).expect("copied");
    std::fs::write(metadata.join("version-hint.text"), &stem).expect("written");
    let open = async || Table::open(&Store::default(), made.location()).await.expect("read").expect("there");
    let refused = open().await.append(&[file(&made, 11, 21)], &at(11)).await;
    assert!(matches!(&refused, Err(TableError::Damaged { uri, .. }) if uri.contains(&stem)), "{refused:?}");
    assert_eq!(open().await.extent().await.expect("read"), Some((1, 11)));
}

#[tokio::test]
async fn a_manifest_that_is_another_one_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut made = table(directory.path()).await;
    let mut manifests = Vec::new();
    for (start, end) in [(1, 11), (11, 16)] {
        made.append(&[file(&made, start, end)], &at(start)).await.expect("appended");
        let listed = made.index().await.expect("read").manifests.iter();
        let paths = listed.map(|manifest| manifest.manifest_path.replace("file://", ""));
        let new: Vec<_> = paths.filter(|path| !manifests.contains(path)).collect();
        manifests.extend(new);
    }
    std::fs::copy(&manifests[0], &manifests[1]).expect("copied");
    let mut opened = Table::open(&Store::default(), made.location()).await.expect("read").expect("there");
    let error = opened.extent().await.expect_err("rows are missing").to_string();
    assert!(error.contains(&manifests[1]) && error.contains("its list says"), "{error}");
}

#[tokio::test]
async fn files_whose_sizes_cannot_be_added_up_are_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut made = table(directory.path()).await;
    let mut files = [file(&made, 1, 11), file(&made, 11, 21)];
    files[0].size_bytes = i64::MAX.unsigned_abs();
    made.append(&files, &at(1)).await.expect("appended");
    let mut opened = Table::open(&Store::default(), made.location()).await.expect("read").expect("there");
    let error = opened.extent().await.expect_err("no table is that large").to_string();
    assert!(error.contains("is said to have 20 rows"), "{error}");
}

#[tokio::test]
async fn a_huge_number_anywhere_in_the_entries_of_a_manifest_does_not_end_the_process() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut made = table(directory.path()).await;
    made.append(&[file(&made, 1, 11)], &at(1)).await.expect("appended");
    let path = made.index().await.expect("read").manifests[0].manifest_path.replace("file://", "");
    let sound = std::fs::read(path).expect("read");
    let is_read = |bytes: &[u8]| guarded(|| avro::read(bytes, Manifest::parse_avro)).is_ok();
    assert!(is_read(&sound));
    // The header ends with the marker with which every block does.
    let marker = &sound[sound.len() - 16..];
    let entries = sound.windows(16).position(|bytes| bytes == marker).expect("there") + 16;
    let mut refused = 0;
    for at in entries..sound.len() - 16 {
        let mut bytes = sound.clone();
        // 2^29: as the count of an array the library makes room for 30 GB.
        bytes[at..at + 5].copy_from_slice(&[0x80, 0x80, 0x80, 0x80, 0x04]);
        refused += usize::from(!is_read(&bytes));
    }
    assert!(refused > 20, "{refused}");
}

#[tokio::test]
async fn a_state_whose_list_is_damaged_expires_unless_it_is_the_current_one() {
    for damaged in 0..3 {
        let directory = tempfile::tempdir().expect("a directory");
        let mut made = table(directory.path()).await;
        let mut lists = Vec::new();
        for start in [1, 11, 21] {
            made.append(&[file(&made, start, start + 10)], &at(start)).await.expect("appended");
            lists.push(made.current_snapshot().expect("a state").manifest_list().replace("file://", ""));
        }
        std::fs::write(&lists[damaged], "no Avro").expect("damaged");
        let expired = made.expire(&Expire { now_ms: Some(now_ms() + 7_200_000), ..Expire::default() }).await;
        let stays = damaged == 2;
        assert_eq!(expired.is_err(), stays, "{expired:?}");
        assert_eq!(Vec::from_iter(lists.iter().map(|list| Path::new(list).exists())), [stays, stays, true]);
        assert_eq!(names(&directory.path().join("log/data")).len(), 3);
    }
}

#[tokio::test]
async fn no_file_is_an_orphan_for_the_path_by_which_its_table_is_opened() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut made = table(directory.path()).await;
    made.append(&[file(&made, 1, 11)], &at(1)).await.expect("appended");
    std::os::unix::fs::symlink("log", directory.path().join("link")).expect("linked");
    let link = format!("file://{}/link", directory.path().display());
    let mut opened = Table::open(&Store::default(), &link).await.expect("read").expect("there");
    let swept = opened.orphans(&Sweep { now_ms: Some(i64::MAX), ..Sweep::default() }).await.expect("looked");
    assert!(swept.seen > 4 && swept.orphans.is_empty(), "{swept:?}");
}

#[tokio::test]
async fn the_table_of_another_program_is_not_taken_for_what_is_left_of_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let made = table(directory.path()).await;
    let version = made.metadata_uri().replace("file://", "");
    let others = std::fs::read_to_string(&version).expect("read").replace("litelink_offset", "id");
    std::fs::write(&version, others).expect("written");
    std::fs::remove_file(directory.path().join("log/metadata/version-hint.text")).expect("a catalog needs none");
    let opened = Table::open_own(&Store::default(), made.location(), None).await;
    assert!(matches!(opened, Err(TableError::Foreign { .. })), "{opened:?}");
}

#[tokio::test]
async fn an_open_table_tells_of_a_damaged_version_or_list_until_its_next_snapshot() {
    for is_list in [false, true] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut made = table(directory.path()).await;
        made.append(&[file(&made, 1, 11)], &at(1)).await.expect("appended");
        let list = made.current_snapshot().expect("a state").manifest_list().to_owned();
        let uri = if is_list { list } else { made.metadata_uri() };
        std::fs::write(uri.replace("file://", ""), "").expect("emptied");
        assert!(made.is_as_known().await);
        let error = made.check_readable().await.expect_err("it is empty").to_string();
        assert!(error.contains(&uri), "{error}");
        made.append(&[file(&made, 11, 21)], &at(11)).await.expect("appended");
        made.check_readable().await.expect("mended");
    }
}
