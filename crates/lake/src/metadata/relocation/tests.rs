//! Tests for table ownership after a data root is moved or copied.

use std::fs;

use streamcast_table::{LiveLogMetadata, system_schema};

use super::*;
use crate::metadata::files;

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
    metadata.owner.get_or_insert_default().data_root = root.display().to_string();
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
        let error = relocate(&mut metadata.clone(), &copy).expect_err("refused");
        let MetadataError::DataRootMoved { original: found, current, .. } = &error else { panic!("{error}") };
        assert_eq!((found, current), (&original, &copy));
        assert!(!relocate(&mut metadata.clone(), &original).expect("the original goes on"));
        // Decommission the original data root.
        fs::remove_file(original.join(JOURNAL_FILE)).expect("removed");
        let mut taken = metadata.clone();
        if published == default_prefix_of(&original) {
            relocate(&mut taken, &copy).expect_err("the table is inside the original");
            continue;
        }
        assert!(relocate(&mut taken, &copy).expect("taken over"));
        assert_eq!((taken.writer_root(), &taken.live_log), (Some(copy.as_path()), &metadata.live_log));
    }
}

#[test]
fn writer_path_of_an_earlier_release_moves_into_the_token() {
    let dir = tempfile::tempdir().expect("a directory");
    let metadata = StreamMetadata { owner: None, ..create_stream(dir.path(), "s3://bucket/t") };
    let parse = |fields: &str| {
        let text =
            metadata.to_json().replacen('{', &format!(r#"{{"data_root":"/now","has_directory":true,{fields}"#), 1);
        StreamMetadata::parse(&text).expect("valid")
    };
    let restorer = |at| parse(&format!(r#""owner":{{"id":"x","at":"{at}","host":"h","data_root":"/then"}},"#));
    let owners = [parse(""), restorer("2026-01-01"), restorer("2026-01-02")].map(|upgraded| {
        assert_eq!((upgraded.writer_root(), upgraded.others.len()), (Some(Path::new("/now")), 0));
        upgraded.owner.expect("a token")
    });
    assert!(owners[2].supersedes(&owners[1]) && owners[1].supersedes(&owners[0]));
    assert_eq!(owners.map(|owner| owner.is_successor()), [false, true, true]);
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
    assert!(matches!(error, MetadataError::DataRootMoved { .. }), "{error}");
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
    assert!(matches!(result, Err(MetadataError::DataRootMoved { original, .. }) if original == here));
    // The restored data root can move without changing the table location.
    fs::remove_dir_all(&here).expect("gone");
    let mut moved = metadata.clone();
    assert!(relocate(&mut moved, &copy).expect("moved"));
    assert_eq!((moved.writer_root(), &moved.live_log), (Some(copy.as_path()), &metadata.live_log));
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
