//! A stream's documents as a start makes, completes or refuses them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use futures_util::future::{BoxFuture, FutureExt as _, pending, ready};
use streamcast_table::Owner;
use streamcast_table::columns::write_manifest_parquet;
use streamcast_table::store::StoreError;

use super::*;
use crate::documents::model::Retirement;
use crate::documents::{Holes, files};

/// A bucket in memory.
#[derive(Debug, Default)]
struct Bucket(Mutex<BTreeMap<String, Vec<u8>>>);

impl Bucket {
    fn text(&self, uri: &str) -> Option<String> {
        let objects = self.0.lock().expect("unlocked");
        objects.get(uri).map(|bytes| String::from_utf8(bytes.clone()).expect("text"))
    }
}

impl Objects for Bucket {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, LakeError>> {
        ready(Ok(self.0.lock().expect("unlocked").get(uri).cloned())).boxed()
    }

    fn put<'a>(&'a self, uri: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), LakeError>> {
        self.0.lock().expect("unlocked").insert(uri.to_owned(), bytes);
        ready(Ok(())).boxed()
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), LakeError>> {
        self.0.lock().expect("unlocked").remove(uri);
        ready(Ok(())).boxed()
    }

    fn names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, LakeError>> {
        let prefix = format!("{directory}/");
        let objects = self.0.lock().expect("unlocked");
        let names = objects.keys().filter_map(|uri| uri.strip_prefix(&prefix)).map(str::to_owned).collect();
        ready(Ok(names)).boxed()
    }
}

/// A bucket that never answers.
#[derive(Debug)]
struct Silent;

impl Objects for Silent {
    fn get<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, LakeError>> {
        pending().boxed()
    }

    fn put<'a>(&'a self, _: &'a str, _: Vec<u8>) -> BoxFuture<'a, Result<(), LakeError>> {
        pending().boxed()
    }

    fn delete<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), LakeError>> {
        pending().boxed()
    }

    fn names<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Vec<String>, LakeError>> {
        pending().boxed()
    }
}

/// A bucket that cannot be reached.
#[derive(Debug)]
struct Away;

fn away<T: Send + 'static>(uri: &str) -> BoxFuture<'static, Result<T, LakeError>> {
    let why = "connection refused".to_owned();
    ready(Err(LakeError::Store(StoreError::Unavailable { action: "read", uri: uri.to_owned(), why }))).boxed()
}

impl Objects for Away {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, LakeError>> {
        away(uri)
    }

    fn put<'a>(&'a self, uri: &'a str, _: Vec<u8>) -> BoxFuture<'a, Result<(), LakeError>> {
        away(uri)
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), LakeError>> {
        away(uri)
    }

    fn names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, LakeError>> {
        away(directory)
    }
}

fn record(name: &str) -> StreamRecord {
    StreamRecord {
        id: 1,
        name: name.to_owned(),
        log: name.to_owned(),
        stream_id: "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14".to_owned(),
        schema_canonical:
            r#"{"type":"object","properties":{"z":{"type":"integer","format":"int64"},"a":{"type":"string"}},"required":["z","a"]}"#
                .to_owned(),
        sort_by: vec!["z".to_owned()],
        exactly_once: false,
        first_offset: 1,
        floor: None,
        end_offset: 1,
        created_us: 1,
    }
}

fn ensure_local(root: &Path) -> Result<Document, LakeError> {
    ensure(root, &record("trades"), &Declared::default())
}

fn versions(root: &Path) -> PathBuf {
    root.join("trades/trades.metadata")
}

fn hint(root: &Path) -> String {
    fs::read_to_string(versions(root).join(files::HINT)).expect("a hint")
}

/// The current version's name and text; its plain copy has to say the same.
fn open(root: &Path) -> (String, String) {
    let version = hint(root);
    let text = fs::read_to_string(versions(root).join(&version)).expect("the version");
    let document = Document::parse(&text).expect("a document");
    let plain = fs::read_to_string(root.join("trades/trades.metadata.json")).expect("a plain copy");
    assert_eq!(plain, document.plain_text());
    (version, text)
}

#[test]
fn a_new_stream_gets_its_first_version_and_keeps_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let document = ensure_local(dir.path()).expect("written");
    let (version, _) = open(dir.path());
    assert!(version.starts_with("00001-"), "{version}");
    let published = format!("file://{}/trades/trades/published", dir.path().display());
    assert_eq!(document.streamcast_metadata, 2);
    assert_eq!(document.stream_id, record("trades").stream_id);
    assert_eq!(document.live_log.published, Some(published));
    assert_eq!((document.live_log.start_offset, document.live_log.start_ts), (1, None));
    assert_eq!(document.live_log.schema.to_string(), record("trades").schema_canonical);
    assert_eq!(ensure_local(dir.path()).expect("still there"), document);
    assert_eq!(open(dir.path()).0, version);
}

#[test]
fn the_first_stamp_is_written_down_once() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let stamped = Declared { first_ts_us: Some(7), ..Declared::default() };
    assert_eq!(ensure(dir.path(), &record("trades"), &stamped).expect("written").live_log.start_ts, Some(7));
    let later = Declared { first_ts_us: Some(9), ..Declared::default() };
    assert_eq!(ensure(dir.path(), &record("trades"), &later).expect("written").live_log.start_ts, Some(7));
    assert!(open(dir.path()).0.starts_with("00002-"));
}

#[test]
fn what_a_crash_left_half_is_completed() {
    let dir = tempfile::tempdir().expect("a directory");
    // After the version, before the hint: the version does not count.
    files::make_directory(&versions(dir.path())).expect("made");
    let orphan = versions(dir.path()).join("00001-064c4fa9037e4d19bba4e06189ccb04a.metadata.json");
    fs::write(&orphan, "{}").expect("written");
    ensure_local(dir.path()).expect("written");
    let (version, _) = open(dir.path());
    // After the hint, before the plain copy.
    let plain = dir.path().join("trades/trades.metadata.json");
    fs::remove_file(&plain).expect("removed");
    ensure_local(dir.path()).expect("repaired");
    assert_eq!(open(dir.path()).0, version);
    fs::write(&plain, "{").expect("written");
    ensure_local(dir.path()).expect("repaired");
    assert_eq!(open(dir.path()).0, version);
    // A plain copy alone, as old versions had it.
    fs::remove_file(versions(dir.path()).join(files::HINT)).expect("removed");
    ensure_local(dir.path()).expect("adopted");
    assert!(open(dir.path()).0.starts_with("00001-"));
}

#[test]
fn a_moved_root_is_written_down_until_it_has_tables() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    ensure_local(&old).expect("written");
    fs::rename(&old, &new).expect("moved");
    let document = ensure_local(&new).expect("written again");
    assert!(open(&new).0.starts_with("00002-"));
    assert_eq!(document.live_log.published, Some(format!("file://{}/trades/trades/published", new.display())));
    files::write(&new.join("trades/trades/published/trades/metadata/version-hint.text"), b"1").expect("written");
    fs::rename(&new, &old).expect("moved back");
    let error = ensure_local(&old).expect_err("it has tables").to_string();
    assert!(error.contains(&new.display().to_string()) && error.contains("absolute"), "{error}");
    // Tables that are still where they were, below another root, are read there.
    let table = new.join("trades/trades/published/trades/metadata");
    files::write(&table.join("version-hint.text"), b"1").expect("written");
    assert!(matches!(ensure_local(&old), Err(LakeError::Copied { .. })), "unless they are here as well");
    fs::remove_dir_all(old.join("trades/trades")).expect("removed");
    let kept = ensure_local(&old).expect("they are there").live_log.published;
    assert_eq!(kept, Some(format!("file://{}/trades/trades/published", new.display())));
}

#[test]
fn documents_of_another_stream_and_damaged_ones_are_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let other = StreamRecord { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    let error = ensure(dir.path(), &other, &Declared::default()).expect_err("another stream").to_string();
    assert!(error.contains("stream_id \"79c6ab49") && error.contains("00000000-0000"), "{error}");
    for (text, complaint) in [("", "names no version"), ("../x", "names no version"), ("gone.json", "is missing")] {
        fs::write(versions(dir.path()).join(files::HINT), text).expect("written");
        let error = ensure_local(dir.path()).expect_err("damaged").to_string();
        assert!(error.contains(complaint), "{error}");
    }
    let error = ensure_local(Path::new("/srv/100%")).expect_err("a percent sign").to_string();
    assert!(error.contains("/srv/100%") && error.contains("percent"), "{error}");
}

#[test]
fn tables_stay_where_they_were_declared_first() {
    let dir = tempfile::tempdir().expect("a directory");
    let declared = |published| Declared { published: Some(published), ..Declared::default() };
    let document = ensure(dir.path(), &record("trades"), &declared("file:///pub/")).expect("written");
    assert_eq!(document.live_log.published.as_deref(), Some("file:///pub/trades"));
    ensure_local(dir.path()).expect("nothing declared");
    let error = ensure(dir.path(), &record("trades"), &declared("file:///bup")).expect_err("elsewhere").to_string();
    assert!(error.contains("file:///bup/trades") && error.contains("file:///pub/trades"), "{error}");
    for prefix in ["/pub", "file://pub", "file:///a%20b", "gs://b/p"] {
        let error = ensure(&dir.path().join("x"), &record("trades"), &declared(prefix)).expect_err("refused");
        assert!(error.to_string().contains(prefix), "{error}");
    }
}

#[test]
fn a_new_stream_does_not_publish_into_the_table_of_another() {
    let dir = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}/pub", dir.path().display());
    let declared = Declared { published: Some(&prefix), ..Declared::default() };
    let (lost, new) = (dir.path().join("lost"), dir.path().join("new"));
    let document = ensure(&lost, &record("trades"), &declared).expect("written");
    files::write(&dir.path().join("pub/trades/trades/metadata/version-hint.text"), b"1").expect("written");
    let other = StreamRecord { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    let error = ensure(&new, &other, &declared).expect_err("refused").to_string();
    assert!(error.contains(&format!("{prefix}/trades")) && error.contains("new in this data root"), "{error}");
    assert!(!new.exists(), "nothing is written");
    assert_eq!(ensure(&lost, &record("trades"), &declared).expect("its own"), document);
    // A stream that has rows had documents, which may be written again.
    let known = StreamRecord { end_offset: 9, ..record("trades") };
    ensure(&new, &known, &declared).expect("written");
}

#[test]
fn a_bucket_has_the_same_documents_and_gives_them_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket = Arc::new(Bucket::default());
    let declared =
        Declared { published: Some("s3://b/pre"), bucket: Some(Arc::clone(&bucket) as _), ..Declared::default() };
    let document = ensure(dir.path(), &record("trades"), &declared).expect("written");
    let there = "s3://b/pre/trades/trades.metadata";
    assert_eq!(bucket.text(&format!("{there}/version-hint.text")), Some(hint(dir.path())));
    assert_eq!(bucket.text(&format!("{there}.json")), Some(document.text()));
    // A data root without documents.
    fs::remove_dir_all(dir.path().join("trades")).expect("removed");
    assert_eq!(ensure(dir.path(), &record("trades"), &declared).expect("adopted"), document);
    let other = StreamRecord { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    fs::remove_dir_all(dir.path().join("trades")).expect("removed");
    ensure(dir.path(), &other, &declared).expect_err("another stream is there");
}

#[test]
fn the_bucket_of_a_known_stream_is_not_asked_and_that_of_a_new_one_not_for_ever() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket = Arc::new(Bucket::default());
    let to = |bucket: Arc<dyn Objects>, first_ts_us| Declared {
        published: Some("s3://b/pre"),
        first_ts_us,
        bucket: Some(bucket),
        ..Declared::default()
    };
    let (there, gone): (Arc<dyn Objects>, Arc<dyn Objects>) = (Arc::clone(&bucket) as _, Arc::new(Away));
    let error = ensure(dir.path(), &record("trades"), &to(Arc::clone(&gone), None)).expect_err("it is not known");
    assert!(error.is_transient(), "{error}");
    let document = ensure(dir.path(), &record("trades"), &to(Arc::clone(&there), None)).expect("written");
    bucket.0.lock().expect("unlocked").clear();
    // With nothing to change, and with something.
    for bucket in [gone, Arc::new(Silent)] {
        assert_eq!(ensure(dir.path(), &record("trades"), &to(Arc::clone(&bucket), None)).expect("served"), document);
    }
    let patience = Duration::from_millis(1);
    let error = ensure_within(&dir.path().join("new"), &record("trades"), &to(Arc::new(Silent), None), patience)
        .expect_err("nobody knows it")
        .to_string();
    assert!(error.contains("cannot reach s3://b/pre/trades: there was no answer"), "{error}");
    let stamped = ensure(dir.path(), &record("trades"), &to(Arc::new(Silent), Some(7))).expect("served");
    assert_eq!(stamped.live_log.start_ts, Some(7));
    // What it lacks is written when it is back.
    let documents = Documents::new(dir.path(), "trades", Some(Arc::clone(&there)));
    documents.complete_current().now_or_never().expect("no waiting").expect("written");
    let hinted = bucket.text("s3://b/pre/trades/trades.metadata/version-hint.text");
    assert_eq!(hinted, Some(hint(dir.path())));
}

#[test]
fn a_new_stream_in_a_bucket_has_a_name_that_a_uri_can_have() {
    let dir = tempfile::tempdir().expect("a directory");
    for name in ["n#1", "n?1"] {
        let bucket = Some(Arc::new(Bucket::default()) as Arc<dyn Objects>);
        let declared = Declared { published: Some("s3://b/pre"), bucket, ..Declared::default() };
        let error = ensure(dir.path(), &record(name), &declared).expect_err("nobody could read it").to_string();
        assert!(error.contains(&format!("s3://b/pre/{name}")) && error.contains("call the stream"), "{error}");
        for published in [None, Some("file:///pub")] {
            check_new(dir.path(), name, published).expect_err("the official client would find an empty table");
        }
        check_new(&dir.path().join(name), "t", None).expect_err("the same for the data root");
        check_new(&dir.path().join(name), "t", Some("file:///pub")).expect("which its tables are not in");
        // One that is recorded already stays as it is.
        ensure(dir.path(), &record(name), &Declared::default()).expect("written");
    }
}

#[test]
fn a_commit_makes_nothing_where_the_disk_has_gone_since_its_version_was_read() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let read = Documents::read_home(dir.path(), "trades").expect("read").expect("there");
    let mount = dir.path().join("trades");
    fs::rename(&mount, dir.path().join("disk")).and_then(|()| fs::create_dir(&mount)).expect("unmounted");
    let documents = Documents::new(dir.path(), "trades", None);
    let late = documents.commit(read.document.clone(), Change::Keep, Some(&read), Order::CopyFirst).now_or_never();
    assert!(matches!(late, Some(Err(LakeError::Changed { .. }))), "{late:?}");
    assert!(disk::is_empty_directory(&mount));
}

#[test]
fn commits_are_compared_numbered_and_pruned() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let documents = Documents::new(dir.path(), "trades", None);
    let run = |work: BoxFuture<'_, Result<Current, LakeError>>| work.now_or_never().expect("no waiting");
    let first = documents.current().now_or_never().expect("no waiting").expect("read").expect("there");
    let mut current = first.clone();
    let bytes = write_manifest_parquet(&[]).expect("a manifest");
    for number in 0..14_i64 {
        let document = Document { retention: Some(number), ..current.document.clone() };
        let manifest = if number == 3 { Change::Replace(bytes.clone()) } else { Change::Keep };
        current = run(documents.commit(document, manifest, Some(&current), Order::HomeFirst).boxed()).expect("written");
    }
    assert!(current.version.as_deref().expect("a version").starts_with("00015-"));
    assert!(current.document.manifest.as_deref().expect("a manifest").starts_with("00005-"));
    let manifest = documents.manifest(&current).now_or_never().expect("no waiting").expect("read");
    assert_eq!(manifest, Some(bytes.clone()));
    assert_eq!(fs::read(dir.path().join("trades/trades.manifest.parquet")).expect("a copy"), bytes);
    let names = files::names(&versions(dir.path())).expect("listed");
    assert_eq!(names.iter().filter(|name| files::version_number(name).is_some()).count(), 10);
    assert_eq!(names.iter().filter(|name| files::manifest_number(name).is_some()).count(), 1);
    let retired = Document {
        retirement: Some(Retirement { at: 1, end_offset: 1, sort_by: None, start_ts: None, end_ts: None }),
        ..first.document.clone()
    };
    let late = run(documents.commit(retired.clone(), Change::Clear, Some(&first), Order::HomeFirst).boxed());
    assert!(matches!(late, Err(LakeError::Changed { .. })), "{late:?}");
    let last =
        run(documents.commit(retired, Change::Clear, Some(&current), Order::HomeFirst).boxed()).expect("written");
    assert_eq!(last.document.manifest, None);
    assert!(open(dir.path()).1.contains("\"streamcast_metadata\": 3"));
    // The manifest goes when no kept version names it any more.
    let mut current = last;
    for number in 0..10 {
        let document = Document { retention: Some(number), ..current.document.clone() };
        current = run(documents.commit(document, Change::Keep, None, Order::HomeFirst).boxed()).expect("written");
    }
    let names = files::names(&versions(dir.path())).expect("listed");
    assert_eq!(names.iter().filter(|name| files::manifest_number(name).is_some()).count(), 0);
}

#[test]
fn the_newest_versions_are_kept_when_their_numbers_get_a_sixth_digit() {
    let dir = tempfile::tempdir().expect("a directory");
    let document = ensure_local(dir.path()).expect("written");
    let (folder, (late, _)) = (versions(dir.path()), files::version_names(99_995));
    fs::rename(folder.join(hint(dir.path())), folder.join(&late)).expect("renamed");
    fs::write(folder.join(files::HINT), late).expect("written");
    let documents = Documents::new(dir.path(), "trades", None);
    for number in 1..=12_i64 {
        let document = Document { retention: Some(number), ..document.clone() };
        let commit = documents.commit(document, Change::Keep, None, Order::HomeFirst).boxed();
        commit.now_or_never().expect("no waiting").expect("written");
    }
    let names = files::names(&folder).expect("listed");
    let mut kept: Vec<u64> = names.iter().filter_map(|name| files::version_number(name)).collect();
    kept.sort_unstable();
    assert_eq!(kept, Vec::from_iter(99_998..=100_007_u64));
}

#[test]
fn a_bucket_belongs_to_the_data_root_that_restored_the_stream_last() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket: Arc<dyn Objects> = Arc::new(Bucket::default());
    let declared = Declared { published: Some("s3://b/pre"), bucket: Some(Arc::clone(&bucket)), ..Declared::default() };
    let (lost, new) = (dir.path().join("lost"), dir.path().join("new"));
    let first = ensure(&lost, &record("trades"), &declared).expect("written");
    let [lost, new] = [lost, new].map(|root| Documents::new(&root, "trades", Some(Arc::clone(&bucket))));
    let owner = Owner::new(dir.path(), "2026-11-29T19:17:55+00:00".to_owned());
    let document = Document { owner: Some(owner), ..first.clone() };
    let written =
        new.commit_at_home(document, Change::Clear, None).now_or_never().expect("no waiting").expect("written");
    new.take_over(&written, ready(Ok::<_, LakeError>(()))).now_or_never().expect("no waiting").expect("taken over");
    let holes = Holes { stream_id: first.stream_id.clone(), ..Holes::default() };
    for outcome in [
        lost.complete_current().now_or_never(),
        lost.commit(first.clone(), Change::Keep, None, Order::CopyFirst).map(|done| done.map(drop)).now_or_never(),
        lost.write_holes(&first, &holes).now_or_never(),
    ] {
        let error = outcome.expect("no waiting").expect_err("it has another owner");
        assert!(matches!(error, LakeError::Owned { .. }), "{error}");
    }
    let prefix = "s3://b/pre/trades";
    assert!(!lost.is_owned_below(prefix, &first).now_or_never().expect("no waiting").expect("read"));
    new.complete_current().now_or_never().expect("no waiting").expect("its own");
    let there = new.current_below(prefix).now_or_never().expect("no waiting").expect("read").expect("there");
    assert_eq!(there.document, written.document);
}

#[tokio::test]
async fn what_a_crash_left_half_written_goes_with_the_next_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let document = ensure_local(dir.path()).expect("written");
    let (version, manifest) = files::version_names(2);
    let left = [version, manifest, "notes".to_owned()].map(|name| versions(dir.path()).join(name + ".tmp"));
    left.iter().for_each(|path| fs::write(path, "").expect("written"));
    let documents = Documents::new(dir.path(), "trades", None);
    documents.commit_at_home(document, Change::Keep, None).await.expect("written");
    assert_eq!(left.map(|path| path.exists()), [false, false, true]);
}

#[test]
fn no_table_in_a_bucket_is_begun_in_another_or_around_one() {
    for (name, first, second, is_nested) in [
        ("data", "s3://b", "s3://b/data/", true),
        ("metadata", "s3://b/pre/metadata", "s3://b/pre", true),
        ("trades", "s3://b", "s3://b/trades", false),
    ] {
        let bucket: Arc<dyn Objects> = Arc::new(Bucket::default());
        let at =
            |prefix| Declared { published: Some(prefix), bucket: Some(Arc::clone(&bucket)), ..Declared::default() };
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        ensure(one.path(), &record(name), &at(first)).expect("written");
        let prepared = prepare_new(other.path(), name, &at(second));
        let ensured = ensure(other.path(), &record(name), &at(second)).map(drop);
        for outcome in [prepared, ensured] {
            assert_eq!(matches!(outcome, Err(LakeError::Taken { .. })), is_nested, "{name}: {outcome:?}");
        }
    }
}
