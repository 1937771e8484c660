//! Tests for table ownership after a data root is moved or copied.

use std::fs;

use super::*;
use crate::metadata::files;
use crate::metadata::model::{LiveLogMetadata, system_schema};

/// Creates a data root with one stream whose table prefix is `published`, and returns the stream's metadata.
fn create_stream(root: &Path, published: &str) -> StreamMetadata {
    let live = LiveLogMetadata {
        name: "t".to_owned(),
        published: Some(published.to_owned()),
        start_offset: 1,
        start_ts: None,
        schema: serde_json::Value::Null,
        system_schema: system_schema(),
        sort_by: None,
    };
    let mut metadata = StreamMetadata::new("t", "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14", live);
    metadata.data_root = root.to_str().map(str::to_owned);
    fs::create_dir_all(root).expect("created");
    fs::write(root.join(JOURNAL_FILE), "").expect("written");
    files::write(&root.join("t/t.metadata.json"), metadata.to_json().as_bytes()).expect("written");
    metadata
}

fn default_prefix_of(root: &Path) -> String {
    default_table_prefix(root, "t", "t").expect("a path")
}

fn make_table(published: &str) {
    let table = file_uri_to_path(published).expect("a path").join("t/metadata/version-hint.text");
    files::write(&table, b"1").expect("written");
}

#[test]
fn copy_is_rejected_while_original_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
    fs::create_dir(&copy).expect("created");
    let elsewhere = format!("file://{}/pub/t", dir.path().display());
    for published in [default_prefix_of(&original), elsewhere, "s3://bucket/pre/t".to_owned()] {
        let metadata = create_stream(&original, &published);
        if published.starts_with("file://") {
            make_table(&published);
        }
        let mut copies = vec![metadata.clone()];
        if published == default_prefix_of(&original) {
            // Older metadata lacks `data_root`; the copy is then detected by the table existing in both data roots.
            make_table(&default_prefix_of(&copy));
            copies.push(StreamMetadata { data_root: None, ..metadata.clone() });
        }
        for mut copied in copies {
            let error = relocate(&mut copied, &copy).expect_err("refused");
            let MetadataError::DataRootCopied { original: found, current, .. } = &error else { panic!("{error}") };
            assert_eq!((found, current), (&original, &copy));
        }
        assert!(!relocate(&mut metadata.clone(), &original).expect("the original goes on"));
        // Decommission the original data root.
        fs::remove_file(original.join(JOURNAL_FILE)).expect("removed");
        let mut taken = metadata.clone();
        if published == default_prefix_of(&original) {
            assert!(
                matches!(relocate(&mut taken, &copy), Err(MetadataError::DataRootCopied { .. })),
                "the table is there twice"
            );
            fs::remove_dir_all(copy.join("t")).expect("removed");
        }
        assert!(relocate(&mut taken, &copy).expect("taken over"));
        assert_eq!(taken.data_root.as_deref(), copy.to_str());
        assert_eq!(taken.live_log, metadata.live_log);
    }
}

#[test]
fn restored_stream_without_data_root_field_is_accepted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (other, here) = (dir.path().join("other"), dir.path().join("here"));
    // The other data root still contains the table and serves other streams.
    let mut metadata = create_stream(&other, &default_prefix_of(&other));
    make_table(&default_prefix_of(&other));
    metadata.data_root = None;
    fs::create_dir(&here).expect("created");
    assert!(relocate(&mut metadata, &here).expect("served"));
    assert_eq!(
        (metadata.data_root.as_deref(), metadata.live_log.published),
        (here.to_str(), Some(default_prefix_of(&other)))
    );
}

#[test]
fn another_data_root_at_the_old_path_keeps_its_tables() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let mut metadata = create_stream(&old, &default_prefix_of(&old));
    fs::rename(&old, &new).expect("moved");
    let other = create_stream(&old, &default_prefix_of(&old));
    let other = StreamMetadata { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..other };
    files::write(&old.join("t/t.metadata.json"), other.to_json().as_bytes()).expect("written");
    make_table(&default_prefix_of(&old));
    assert!(
        metadata.is_in_other_data_root(&default_prefix_of(&old), &new)
            && !other.is_in_other_data_root(&default_prefix_of(&old), &old)
    );
    let error = relocate(&mut metadata, &new).expect_err("refused");
    assert!(matches!(error, MetadataError::DataRootCopied { .. }), "{error}");
}

#[test]
fn restored_tables_keep_their_location() {
    let dir = tempfile::tempdir().expect("a directory");
    let (lost, here) = (dir.path().join("lost"), dir.path().join("here"));
    create_stream(&lost, &default_prefix_of(&lost));
    make_table(&default_prefix_of(&lost));
    // Metadata as a restore writes it: a new data root with the old table prefix.
    let metadata = create_stream(&here, &default_prefix_of(&lost));
    assert!(!relocate(&mut metadata.clone(), &here).expect("owned"));
    assert!(!metadata.is_in_other_data_root(&default_prefix_of(&lost), &here));
    // A copy of the restored data root is rejected too.
    let copy = dir.path().join("copy");
    fs::create_dir(&copy).expect("created");
    let result = relocate(&mut metadata.clone(), &copy);
    assert!(matches!(result, Err(MetadataError::DataRootCopied { original, .. }) if original == here));
    // The restored data root can move without changing the table location.
    fs::remove_dir_all(&here).expect("gone");
    let mut moved = metadata.clone();
    assert!(relocate(&mut moved, &copy).expect("moved"));
    assert_eq!((moved.data_root.as_deref(), &moved.live_log), (copy.to_str(), &metadata.live_log));
}

#[test]
fn symlink_at_old_path_allows_a_move() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let metadata = create_stream(&old, &default_prefix_of(&old));
    make_table(&default_prefix_of(&old));
    fs::rename(&old, &new).expect("moved");
    let result = relocate(&mut metadata.clone(), &new);
    assert!(matches!(result, Err(MetadataError::DataRootMoved { original, .. }) if original == old));
    std::os::unix::fs::symlink(&new, &old).expect("linked");
    assert!(!relocate(&mut metadata.clone(), &new).expect("served"));
}
