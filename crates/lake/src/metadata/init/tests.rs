//! Tests for creating, repairing and rejecting stream metadata at startup.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use futures_util::future::{BoxFuture, pending, ready};
use streamcast_store::StoreError;
use streamcast_table::{OffsetHolesFile, OwnerFencingToken, RetiredStreamMetadata, write_manifest_parquet};

use super::*;
use crate::metadata::files;

/// In-memory object store.
#[derive(Debug, Default)]
struct InMemoryBucket(Mutex<BTreeMap<String, Vec<u8>>>);

impl InMemoryBucket {
    fn text(&self, uri: &str) -> Option<String> {
        let objects = self.0.lock().expect("unlocked");
        objects.get(uri).map(|bytes| String::from_utf8(bytes.clone()).expect("text"))
    }
}

impl MetadataBackend for InMemoryBucket {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>> {
        ready(Ok(self.0.lock().expect("unlocked").get(uri).cloned())).boxed()
    }

    fn put<'a>(&'a self, uri: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>> {
        self.0.lock().expect("unlocked").insert(uri.to_owned(), bytes);
        ready(Ok(())).boxed()
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), MetadataError>> {
        self.0.lock().expect("unlocked").remove(uri);
        ready(Ok(())).boxed()
    }

    fn list_names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>> {
        let prefix = format!("{directory}/");
        let objects = self.0.lock().expect("unlocked");
        let names = objects.keys().filter_map(|uri| uri.strip_prefix(&prefix)).map(str::to_owned).collect();
        ready(Ok(names)).boxed()
    }
}

/// Object store whose requests never complete.
#[derive(Debug)]
struct UnresponsiveBucket;

impl MetadataBackend for UnresponsiveBucket {
    fn get<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>> {
        pending().boxed()
    }

    fn put<'a>(&'a self, _: &'a str, _: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>> {
        pending().boxed()
    }

    fn delete<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), MetadataError>> {
        pending().boxed()
    }

    fn list_names<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>> {
        pending().boxed()
    }
}

/// Object store whose requests fail with a connection error.
#[derive(Debug)]
struct UnreachableBucket;

fn unavailable<T: Send + 'static>(uri: &str) -> BoxFuture<'static, Result<T, MetadataError>> {
    let reason = "connection refused".to_owned();
    ready(Err(MetadataError::Store(StoreError::Unavailable { action: "read", uri: uri.to_owned(), reason }))).boxed()
}

impl MetadataBackend for UnreachableBucket {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>> {
        unavailable(uri)
    }

    fn put<'a>(&'a self, uri: &'a str, _: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>> {
        unavailable(uri)
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), MetadataError>> {
        unavailable(uri)
    }

    fn list_names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>> {
        unavailable(directory)
    }
}

fn record(name: &str) -> JournalStreamMetadata {
    JournalStreamMetadata {
        id: 1,
        name: name.to_owned(),
        log: name.to_owned(),
        stream_id: "79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14".to_owned(),
        schema_canonical:
            r#"{"type":"object","properties":{"z":{"type":"integer","format":"int64"},"a":{"type":"string"}},"required":["z","a"]}"#
                .to_owned(),
        sort_by: vec!["z".to_owned()],
        exactly_once: false,
unique: None,
 view: None,
        first_offset: 1,
        floor: None,
        end_offset: 1,
        created_us: 1,
    }
}

fn ensure_local(root: &Path) -> Result<StreamMetadata, MetadataError> {
    ensure_metadata(root, &record("trades"), &MetadataInitOptions::default())
}

fn versions(root: &Path) -> PathBuf {
    root.join("trades/trades.metadata")
}

fn hint(root: &Path) -> String {
    fs::read_to_string(versions(root).join(files::VERSION_HINT_FILE)).expect("a hint")
}

/// Returns the name and text of the current version, and asserts that the plain copy matches.
fn read_current(root: &Path) -> (String, String) {
    let version = hint(root);
    let text = fs::read_to_string(versions(root).join(&version)).expect("the version");
    let metadata = StreamMetadata::parse(&text).expect("valid metadata");
    let plain = fs::read_to_string(root.join("trades/trades.metadata.json")).expect("a plain copy");
    assert_eq!(plain, metadata.to_plain_json());
    (version, text)
}

#[test]
fn new_stream_gets_one_initial_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let metadata = ensure_local(dir.path()).expect("written");
    let (version, _) = read_current(dir.path());
    assert!(version.starts_with("00001-"), "{version}");
    let published = format!("file://{}/trades/trades/published", dir.path().display());
    assert_eq!(metadata.streamcast_metadata, 2);
    assert_eq!(metadata.stream_id, record("trades").stream_id);
    assert_eq!(metadata.live_log.published, Some(published));
    assert_eq!((metadata.live_log.start_offset, metadata.live_log.start_ts), (1, None));
    assert_eq!(metadata.live_log.schema.to_string(), record("trades").schema_canonical);
    assert_eq!(ensure_local(dir.path()).expect("still present"), metadata);
    assert_eq!(read_current(dir.path()).0, version);
}

#[test]
fn first_timestamp_is_recorded_once() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let stamped = MetadataInitOptions { first_ts_us: Some(7), ..MetadataInitOptions::default() };
    assert_eq!(ensure_metadata(dir.path(), &record("trades"), &stamped).expect("written").live_log.start_ts, Some(7));
    let later = MetadataInitOptions { first_ts_us: Some(9), ..MetadataInitOptions::default() };
    assert_eq!(ensure_metadata(dir.path(), &record("trades"), &later).expect("written").live_log.start_ts, Some(7));
    assert!(read_current(dir.path()).0.starts_with("00002-"));
}

#[test]
fn interrupted_commit_is_repaired() {
    let dir = tempfile::tempdir().expect("a directory");
    // Crash between writing the version and the hint: the version is ignored.
    files::make_directory(&versions(dir.path())).expect("created");
    let orphan = versions(dir.path()).join("00001-064c4fa9037e4d19bba4e06189ccb04a.metadata.json");
    fs::write(&orphan, "{}").expect("written");
    ensure_local(dir.path()).expect("written");
    let (version, _) = read_current(dir.path());
    // Crash between writing the hint and the plain copy.
    let plain = dir.path().join("trades/trades.metadata.json");
    fs::remove_file(&plain).expect("removed");
    ensure_local(dir.path()).expect("repaired");
    assert_eq!(read_current(dir.path()).0, version);
    fs::write(&plain, "{").expect("written");
    ensure_local(dir.path()).expect("repaired");
    assert_eq!(read_current(dir.path()).0, version);
    // Older releases wrote only the plain copy.
    fs::remove_file(versions(dir.path()).join(files::VERSION_HINT_FILE)).expect("removed");
    ensure_local(dir.path()).expect("adopted");
    assert!(read_current(dir.path()).0.starts_with("00001-"));
}

#[test]
fn data_root_can_move_only_before_it_has_tables() {
    let dir = tempfile::tempdir().expect("a directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    ensure_local(&old).expect("written");
    fs::rename(&old, &new).expect("moved");
    let metadata = ensure_local(&new).expect("written again");
    assert!(read_current(&new).0.starts_with("00002-"));
    assert_eq!(metadata.live_log.published, Some(format!("file://{}/trades/trades/published", new.display())));
    files::write(&new.join("trades/trades/published/trades/metadata/version-hint.text"), b"1").expect("written");
    fs::rename(&new, &old).expect("moved back");
    let error = ensure_local(&old).expect_err("it has tables").to_string();
    assert!(error.contains(&new.display().to_string()) && error.contains("was moved or copied from"), "{error}");
}

#[test]
fn foreign_and_corrupt_metadata_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let other =
        JournalStreamMetadata { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    let error =
        ensure_metadata(dir.path(), &other, &MetadataInitOptions::default()).expect_err("another stream").to_string();
    assert!(error.contains("stream_id \"79c6ab49") && error.contains("00000000-0000"), "{error}");
    for (text, expected) in
        [("", "invalid version name"), ("../x", "invalid version name"), ("gone.json", "is missing")]
    {
        fs::write(versions(dir.path()).join(files::VERSION_HINT_FILE), text).expect("written");
        let error = ensure_local(dir.path()).expect_err("corrupt").to_string();
        assert!(error.contains(expected), "{error}");
    }
    let error = ensure_local(Path::new("/srv/100%")).expect_err("a percent sign").to_string();
    assert!(error.contains("/srv/100%") && error.contains("percent"), "{error}");
}

#[test]
fn table_prefix_cannot_change() {
    let dir = tempfile::tempdir().expect("a directory");
    let declared = |published| MetadataInitOptions { published: Some(published), ..MetadataInitOptions::default() };
    let metadata = ensure_metadata(dir.path(), &record("trades"), &declared("file:///pub/")).expect("written");
    assert_eq!(metadata.live_log.published.as_deref(), Some("file:///pub/trades"));
    ensure_local(dir.path()).expect("nothing declared");
    let error =
        ensure_metadata(dir.path(), &record("trades"), &declared("file:///bup")).expect_err("elsewhere").to_string();
    assert!(error.contains("file:///bup/trades") && error.contains("file:///pub/trades"), "{error}");
    for prefix in ["/pub", "file://pub", "file:///a%20b", "gs://b/p"] {
        let error = ensure_metadata(&dir.path().join("x"), &record("trades"), &declared(prefix)).expect_err("refused");
        assert!(error.to_string().contains(prefix), "{error}");
    }
}

#[test]
fn a_new_stream_does_not_publish_into_the_table_of_another() {
    let dir = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}/pub", dir.path().display());
    let declared = MetadataInitOptions { published: Some(&prefix), ..MetadataInitOptions::default() };
    let (lost, new) = (dir.path().join("lost"), dir.path().join("new"));
    let metadata = ensure_metadata(&lost, &record("trades"), &declared).expect("written");
    files::write(&dir.path().join("pub/trades/trades/metadata/version-hint.text"), b"1").expect("written");
    let other =
        JournalStreamMetadata { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    let error = ensure_metadata(&new, &other, &declared).expect_err("refused").to_string();
    assert!(error.contains(&format!("{prefix}/trades")) && error.contains("cannot create stream"), "{error}");
    assert!(!new.exists(), "nothing is written");
    assert_eq!(ensure_metadata(&lost, &record("trades"), &declared).expect("owned"), metadata);
    // A stream with rows is not new, so its metadata may be recreated next to an existing table.
    let known = JournalStreamMetadata { end_offset: 9, ..record("trades") };
    ensure_metadata(&new, &known, &declared).expect("written");
}

#[test]
fn lost_metadata_is_adopted_from_bucket_copy() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket = Arc::new(InMemoryBucket::default());
    let declared = MetadataInitOptions {
        published: Some("s3://b/pre"),
        bucket: Some(Arc::clone(&bucket) as _),
        ..MetadataInitOptions::default()
    };
    let metadata = ensure_metadata(dir.path(), &record("trades"), &declared).expect("written");
    let there = "s3://b/pre/trades/trades.metadata";
    assert_eq!(bucket.text(&format!("{there}/version-hint.text")), Some(hint(dir.path())));
    assert_eq!(bucket.text(&format!("{there}.json")), Some(metadata.to_json()));
    // Simulate a data root that lost its metadata.
    fs::remove_dir_all(dir.path().join("trades")).expect("removed");
    assert_eq!(ensure_metadata(dir.path(), &record("trades"), &declared).expect("adopted"), metadata);
    let other =
        JournalStreamMetadata { stream_id: "00000000-0000-4000-8000-000000000000".to_owned(), ..record("trades") };
    fs::remove_dir_all(dir.path().join("trades")).expect("removed");
    ensure_metadata(dir.path(), &other, &declared).expect_err("another stream is there");
}

#[test]
fn bucket_is_skipped_for_known_stream_and_times_out_for_new_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket = Arc::new(InMemoryBucket::default());
    let to = |bucket: Arc<dyn MetadataBackend>, first_ts_us| MetadataInitOptions {
        published: Some("s3://b/pre"),
        first_ts_us,
        bucket: Some(bucket),
        ..MetadataInitOptions::default()
    };
    let (there, gone): (Arc<dyn MetadataBackend>, Arc<dyn MetadataBackend>) =
        (Arc::clone(&bucket) as _, Arc::new(UnreachableBucket));
    let error = ensure_metadata(dir.path(), &record("trades"), &to(Arc::clone(&gone), None))
        .expect_err("a new stream needs the bucket");
    assert!(matches!(&error, MetadataError::Store(cause) if cause.is_transient()), "{error}");
    let metadata = ensure_metadata(dir.path(), &record("trades"), &to(Arc::clone(&there), None)).expect("written");
    bucket.0.lock().expect("unlocked").clear();
    // The bucket is not needed, whether or not the metadata changes.
    for bucket in [gone, Arc::new(UnresponsiveBucket)] {
        assert_eq!(
            ensure_metadata(dir.path(), &record("trades"), &to(Arc::clone(&bucket), None)).expect("served"),
            metadata
        );
    }
    let time_limit = Duration::from_millis(1);
    let error = ensure_with_timeout(
        &dir.path().join("new"),
        &record("trades"),
        &to(Arc::new(UnresponsiveBucket), None),
        time_limit,
    )
    .expect_err("the bucket times out")
    .to_string();
    assert!(error.contains("cannot reach s3://b/pre/trades: no response within"), "{error}");
    let stamped =
        ensure_metadata(dir.path(), &record("trades"), &to(Arc::new(UnresponsiveBucket), Some(7))).expect("served");
    assert_eq!(stamped.live_log.start_ts, Some(7));
    // The copy catches up once the bucket is reachable again.
    let store = MetadataStore::new(dir.path(), "trades", Some(Arc::clone(&there)));
    store.sync_copies().now_or_never().expect("ready").expect("written");
    let hinted = bucket.text("s3://b/pre/trades/trades.metadata/version-hint.text");
    assert_eq!(hinted, Some(hint(dir.path())));
}

#[test]
fn new_stream_name_must_be_valid_in_a_uri() {
    let dir = tempfile::tempdir().expect("a directory");
    for name in ["n#1", "n?1"] {
        let bucket = Some(Arc::new(InMemoryBucket::default()) as Arc<dyn MetadataBackend>);
        let declared = MetadataInitOptions { published: Some("s3://b/pre"), bucket, ..MetadataInitOptions::default() };
        let error = ensure_metadata(dir.path(), &record(name), &declared)
            .expect_err("readers cannot open this URI")
            .to_string();
        assert!(error.contains(&format!("s3://b/pre/{name}")) && error.contains("contains `#` or `?`"), "{error}");
        for published in [None, Some("file:///pub")] {
            check_new_stream_location(dir.path(), name, published)
                .expect_err("the official client would find an empty table");
        }
        check_new_stream_location(&dir.path().join(name), "t", None).expect_err("the data root path is checked too");
        check_new_stream_location(&dir.path().join(name), "t", Some("file:///pub"))
            .expect("the tables are outside the data root");
        // A stream that is already in the journal keeps its name.
        ensure_metadata(dir.path(), &record(name), &MetadataInitOptions::default()).expect("written");
    }
}

#[test]
fn commit_creates_nothing_on_unmounted_volume() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let read = MetadataStore::read_local(dir.path(), "trades").expect("read").expect("present");
    let mount = dir.path().join("trades");
    fs::rename(&mount, dir.path().join("disk")).and_then(|()| fs::create_dir(&mount)).expect("unmounted");
    let store = MetadataStore::new(dir.path(), "trades", None);
    let late = store
        .commit(read.metadata.clone(), StatisticsManifestUpdate::Keep, Some(&read), MetadataCopyWriteOrder::CopyFirst)
        .now_or_never();
    assert!(matches!(late, Some(Err(MetadataError::Conflict { .. }))), "{late:?}");
    assert!(streamcast_sys::is_empty_directory(&mount));
}

#[test]
fn commits_are_compared_numbered_and_pruned() {
    let dir = tempfile::tempdir().expect("a directory");
    ensure_local(dir.path()).expect("written");
    let store = MetadataStore::new(dir.path(), "trades", None);
    let run = |work: BoxFuture<'_, Result<MetadataVersion, MetadataError>>| work.now_or_never().expect("ready");
    let first = store.current().now_or_never().expect("ready").expect("read").expect("present");
    let mut current = first.clone();
    let bytes = write_manifest_parquet(&[]).expect("a manifest");
    for number in 0..14_i64 {
        let metadata =
            StreamMetadata { retention: streamcast_proto::RetentionPolicy::by_age(number), ..current.metadata.clone() };
        let manifest =
            if number == 3 { StatisticsManifestUpdate::Replace(bytes.clone()) } else { StatisticsManifestUpdate::Keep };
        current = run(store.commit(metadata, manifest, Some(&current), MetadataCopyWriteOrder::DataRootFirst).boxed())
            .expect("written");
    }
    assert!(current.version.as_deref().expect("a version").starts_with("00015-"));
    assert!(current.metadata.manifest.as_deref().expect("a manifest").starts_with("00005-"));
    let manifest = store.manifest(&current).now_or_never().expect("ready").expect("read");
    assert_eq!(manifest, Some(bytes.clone()));
    assert_eq!(fs::read(dir.path().join("trades/trades.manifest.parquet")).expect("a copy"), bytes);
    let names = files::list_names(&versions(dir.path())).expect("listed");
    assert_eq!(names.iter().filter(|name| files::version_number(name).is_some()).count(), 10);
    assert_eq!(names.iter().filter(|name| files::manifest_number(name).is_some()).count(), 1);
    let retired = StreamMetadata {
        retirement: Some(RetiredStreamMetadata { at: 1, end_offset: 1, sort_by: None, start_ts: None, end_ts: None }),
        ..first.metadata.clone()
    };
    let late = run(store
        .commit(retired.clone(), StatisticsManifestUpdate::Clear, Some(&first), MetadataCopyWriteOrder::DataRootFirst)
        .boxed());
    assert!(matches!(late, Err(MetadataError::Conflict { .. })), "{late:?}");
    let last = run(store
        .commit(retired, StatisticsManifestUpdate::Clear, Some(&current), MetadataCopyWriteOrder::DataRootFirst)
        .boxed())
    .expect("written");
    assert_eq!(last.metadata.manifest, None);
    assert!(read_current(dir.path()).1.contains("\"streamcast_metadata\": 3"));
    // The manifest is deleted once no retained version references it.
    let mut current = last;
    for number in 0..10 {
        let metadata =
            StreamMetadata { retention: streamcast_proto::RetentionPolicy::by_age(number), ..current.metadata.clone() };
        current = run(store
            .commit(metadata, StatisticsManifestUpdate::Keep, None, MetadataCopyWriteOrder::DataRootFirst)
            .boxed())
        .expect("written");
    }
    let names = files::list_names(&versions(dir.path())).expect("listed");
    assert_eq!(names.iter().filter(|name| files::manifest_number(name).is_some()).count(), 0);
}

#[test]
fn the_newest_versions_are_kept_when_their_numbers_get_a_sixth_digit() {
    let dir = tempfile::tempdir().expect("a directory");
    let metadata = ensure_local(dir.path()).expect("written");
    let (folder, (late, _)) = (versions(dir.path()), files::version_names(99_995));
    fs::rename(folder.join(hint(dir.path())), folder.join(&late)).expect("renamed");
    fs::write(folder.join(files::VERSION_HINT_FILE), late).expect("written");
    let store = MetadataStore::new(dir.path(), "trades", None);
    for number in 1..=12_i64 {
        let metadata =
            StreamMetadata { retention: streamcast_proto::RetentionPolicy::by_age(number), ..metadata.clone() };
        let commit =
            store.commit(metadata, StatisticsManifestUpdate::Keep, None, MetadataCopyWriteOrder::DataRootFirst).boxed();
        commit.now_or_never().expect("ready").expect("written");
    }
    let names = files::list_names(&folder).expect("listed");
    let mut kept: Vec<u64> = names.iter().filter_map(|name| files::version_number(name)).collect();
    kept.sort_unstable();
    assert_eq!(kept, Vec::from_iter(99_998..=100_007_u64));
}

#[test]
fn restore_fences_previous_owner_of_bucket_copy() {
    let dir = tempfile::tempdir().expect("a directory");
    let bucket: Arc<dyn MetadataBackend> = Arc::new(InMemoryBucket::default());
    let declared = MetadataInitOptions {
        published: Some("s3://b/pre"),
        bucket: Some(Arc::clone(&bucket)),
        ..MetadataInitOptions::default()
    };
    let (lost, new) = (dir.path().join("lost"), dir.path().join("new"));
    let first = ensure_metadata(&lost, &record("trades"), &declared).expect("written");
    let [lost, new] = [lost, new].map(|root| MetadataStore::new(&root, "trades", Some(Arc::clone(&bucket))));
    let owner = OwnerFencingToken { epoch: 2, ..OwnerFencingToken::default() };
    let metadata = StreamMetadata { owner: Some(owner), ..first.clone() };
    let written = new
        .commit_local(metadata, StatisticsManifestUpdate::Clear, None)
        .now_or_never()
        .expect("ready")
        .expect("written");
    new.take_over_copy(&written).now_or_never().expect("ready").expect("taken over");
    let holes = OffsetHolesFile { stream_id: first.stream_id.clone(), ..OffsetHolesFile::default() };
    for result in [
        lost.sync_copies().now_or_never(),
        lost.commit(first.clone(), StatisticsManifestUpdate::Keep, None, MetadataCopyWriteOrder::CopyFirst)
            .map(|done| done.map(drop))
            .now_or_never(),
        lost.write_holes(&first, &holes).now_or_never(),
    ] {
        let error = result.expect("ready").expect_err("it has another owner");
        assert!(matches!(error, MetadataError::Fenced { .. }), "{error}");
    }
    new.sync_copies().now_or_never().expect("ready").expect("owned");
    let there =
        new.current_at_prefix("s3://b/pre/trades").now_or_never().expect("ready").expect("read").expect("present");
    assert_eq!(there.metadata, written.metadata);
}

#[tokio::test]
async fn commit_deletes_leftover_temporary_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let metadata = ensure_local(dir.path()).expect("written");
    let (version, manifest) = files::version_names(2);
    let left = [version, manifest, "notes".to_owned()].map(|name| versions(dir.path()).join(name + ".tmp"));
    left.iter().for_each(|path| fs::write(path, "").expect("written"));
    let store = MetadataStore::new(dir.path(), "trades", None);
    store.commit_local(metadata, StatisticsManifestUpdate::Keep, None).await.expect("written");
    assert_eq!(left.map(|path| path.exists()), [false, false, true]);
}

#[test]
fn nested_bucket_tables_are_rejected() {
    for (name, first, second, is_nested) in [
        ("data", "s3://b", "s3://b/data/", true),
        ("metadata", "s3://b/pre/metadata", "s3://b/pre", true),
        ("trades", "s3://b", "s3://b/trades", false),
    ] {
        let bucket: Arc<dyn MetadataBackend> = Arc::new(InMemoryBucket::default());
        let at = |prefix| MetadataInitOptions {
            published: Some(prefix),
            bucket: Some(Arc::clone(&bucket)),
            ..MetadataInitOptions::default()
        };
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        ensure_metadata(one.path(), &record(name), &at(first)).expect("written");
        let prepared = prepare_new_stream_location(other.path(), name, &at(second));
        let ensured = ensure_metadata(other.path(), &record(name), &at(second)).map(drop);
        for result in [prepared, ensured] {
            assert_eq!(matches!(result, Err(MetadataError::TableExists { .. })), is_nested, "{name}: {result:?}");
        }
    }
}
