//! Whose the tables are when a data root was moved or copied.

use std::fs;

use super::*;
use crate::documents::files;
use crate::documents::model::{LiveLog, system_schema};

/// The document of a stream that `root` writes, with its table at `published`.
fn written(root: &Path, published: &str) -> Document {
    let live = LiveLog {
        name: "t".to_owned(),
        published: Some(published.to_owned()),
        start_offset: 1,
        start_ts: None,
        schema: serde_json::Value::Null,
        system_schema: system_schema(),
        sort_by: None,
    };
    let mut document = Document::new("t", "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14", live);
    document.data_root = root.to_str().map(str::to_owned);
    fs::create_dir_all(root).expect("made");
    fs::write(root.join(JOURNAL_FILE), "").expect("written");
    files::write(&root.join("t/t.metadata.json"), document.text().as_bytes()).expect("written");
    document
}

fn own(root: &Path) -> String {
    default_prefix(root, "t", "t").expect("a path")
}

fn make_table(published: &str) {
    let table = local_path(published).expect("a path").join("t/metadata/version-hint.text");
    files::write(&table, b"1").expect("written");
}

#[test]
fn a_copy_is_refused_while_the_original_is_there() {
    let dir = tempfile::tempdir().expect("a directory");
    let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
    fs::create_dir(&copy).expect("made");
    let elsewhere = format!("file://{}/pub/t", dir.path().display());
    for published in [own(&original), elsewhere, "s3://bucket/pre/t".to_owned()] {
        let document = written(&original, &published);
        if published.starts_with("file://") {
            make_table(&published);
        }
        let mut copies = vec![document.clone()];
        if published == own(&original) {
            // Older documents do not say who writes the stream. Tables that are below both do.
            make_table(&own(&copy));
            copies.push(Document { data_root: None, ..document.clone() });
        }
        for mut copied in copies {
            let error = take_along(&mut copied, &copy).expect_err("refused");
            assert!(matches!(&error, LakeError::Copied { was, is, .. } if *was == original && *is == copy), "{error}");
        }
        assert!(!take_along(&mut document.clone(), &original).expect("the original goes on"));
        // It will never run again.
        fs::remove_file(original.join(JOURNAL_FILE)).expect("removed");
        let mut taken = document.clone();
        if published == own(&original) {
            assert!(matches!(take_along(&mut taken, &copy), Err(LakeError::Copied { .. })), "the table is there twice");
            fs::remove_dir_all(copy.join("t")).expect("removed");
        }
        assert!(take_along(&mut taken, &copy).expect("taken over"));
        assert_eq!(taken.data_root.as_deref(), copy.to_str());
        assert_eq!(taken.live_log, document.live_log);
    }
}

#[test]
fn what_was_restored_before_documents_named_their_data_root_is_served() {
    let dir = tempfile::tempdir().expect("a directory");
    let (other, here) = (dir.path().join("other"), dir.path().join("here"));
    // The other one has the table and goes on with other streams.
    let mut document = written(&other, &own(&other));
    make_table(&own(&other));
    document.data_root = None;
    fs::create_dir(&here).expect("made");
    assert!(take_along(&mut document, &here).expect("served"));
    assert_eq!((document.data_root.as_deref(), document.live_log.published), (here.to_str(), Some(own(&other))));
}

#[test]
fn another_data_root_at_the_old_path_keeps_its_tables() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let mut document = written(&old, &own(&old));
    fs::rename(&old, &new).expect("moved");
    let other = written(&old, &own(&old));
    let other = Document { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..other };
    files::write(&old.join("t/t.metadata.json"), other.text().as_bytes()).expect("written");
    make_table(&own(&old));
    assert!(document.is_anothers(&own(&old), &new) && !other.is_anothers(&own(&old), &old));
    let error = take_along(&mut document, &new).expect_err("refused");
    assert!(matches!(error, LakeError::Copied { .. }), "{error}");
}

#[test]
fn tables_that_were_taken_over_stay_where_they_are() {
    let dir = tempfile::tempdir().expect("a directory");
    let (lost, here) = (dir.path().join("lost"), dir.path().join("here"));
    written(&lost, &own(&lost));
    make_table(&own(&lost));
    // What a restore writes.
    let document = written(&here, &own(&lost));
    assert!(!take_along(&mut document.clone(), &here).expect("its own"));
    assert!(!document.is_anothers(&own(&lost), &here));
    // A copy of that one is a copy, too.
    let copy = dir.path().join("copy");
    fs::create_dir(&copy).expect("made");
    assert!(matches!(take_along(&mut document.clone(), &copy), Err(LakeError::Copied { was, .. }) if was == here));
    // It can move, and the table stays where it is.
    fs::remove_dir_all(&here).expect("gone");
    let mut moved = document.clone();
    assert!(take_along(&mut moved, &copy).expect("moved"));
    assert_eq!((moved.data_root.as_deref(), &moved.live_log), (copy.to_str(), &document.live_log));
}

#[test]
fn a_link_at_the_old_path_is_enough() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let document = written(&old, &own(&old));
    make_table(&own(&old));
    fs::rename(&old, &new).expect("moved");
    assert!(matches!(take_along(&mut document.clone(), &new), Err(LakeError::Moved { was, .. }) if was == old));
    std::os::unix::fs::symlink(&new, &old).expect("linked");
    assert!(!take_along(&mut document.clone(), &new).expect("served"));
}
