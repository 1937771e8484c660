//! Table creation, appends, replacements, fencing and deletion.

use std::collections::BTreeMap;
use std::sync::Arc;

use iceberg::spec::{NestedField, PrimitiveType, Schema, Type};

use super::fixture::{file, file_names, files_at, named_file, spec, table};
use crate::OwnerFencingToken;
use crate::data_file::{ColumnStats, DataFile};
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::write::commit::OFFSETS_SUMMARY_KEY;
use crate::iceberg_table::{CommitOptions, IcebergTable, LogRetirementMarker, TableError, TableSpec, delete_table};
use streamcast_store::ObjectStoreClient;

fn ranges(files: &[DataFile]) -> Vec<(i64, i64)> {
    files.iter().map(|file| (file.start, file.end)).collect()
}

async fn reopened(table: &IcebergTable) -> IcebergTable {
    IcebergTable::open(&ObjectStoreClient::default(), table.location()).await.expect("read").expect("a table")
}

#[tokio::test]
async fn new_table_is_empty_and_created_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ObjectStoreClient::default();
    assert!(IcebergTable::open(&store, &spec(dir.path()).location).await.expect("read").is_none());
    let mut created = table(dir.path()).await;
    assert_eq!((created.extent().await.expect("read"), created.version_number()), (None, 0));
    assert!(matches!(IcebergTable::create(&store, &spec(dir.path())).await, Err(TableError::AlreadyExists { .. })));
    let mut again = IcebergTable::create_or_open(&store, &spec(dir.path())).await.expect("opened");
    assert_eq!(again.metadata_uri(), created.metadata_uri());
    assert_eq!(again.files().await.expect("read"), []);
    assert_eq!(again.sort_by(), Some(vec!["name".to_owned()]));
    assert_eq!(again.sort_order(), ["name"]);
    assert_eq!(again.arrow_schema(), Some("ffffffff"));
    let mapping: serde_json::Value =
        serde_json::from_str(&again.properties()["schema.name-mapping.default"]).expect("a mapping");
    assert_eq!(mapping[2]["fields"][0], serde_json::json!({"names": ["element"], "field-id": 5}));
}

#[tokio::test]
async fn snapshots_are_written_oldest_first() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    for start in 1..=8 {
        table.append(&[file(&table, start, start + 1)], &CommitOptions::default()).await.expect("added");
    }
    let text = std::fs::read(table.metadata_uri().trim_start_matches("file://")).expect("read");
    let written: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    let numbers = written["snapshots"].as_array().expect("a list").iter().map(|it| it["sequence-number"].as_i64());
    assert!(numbers.eq((1..=8).map(Some)), "{written}");
}

#[tokio::test]
async fn invalid_specs_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let good = spec(dir.path());
    let fields = good.schema.as_struct().fields().to_vec();
    let with = |fields: Vec<_>| TableSpec {
        schema: iceberg::spec::Schema::builder().with_fields(fields).build().expect("a schema"),
        ..good.clone()
    };
    for wrong in [
        with(fields[1..].to_vec()),
        with(fields[..3].to_vec()),
        TableSpec { sort_by: vec!["absent".to_owned()], ..good.clone() },
    ] {
        let created = IcebergTable::create(&ObjectStoreClient::default(), &wrong).await;
        assert!(matches!(created, Err(TableError::InvalidSpec { .. })), "{created:?}");
    }
    assert!(file_names(dir.path()).is_empty(), "an invalid spec writes nothing");
}

#[tokio::test]
async fn append_is_idempotent() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let files = [file(&table, 1, 10), file(&table, 10, 20), file(&table, 25, 30)];
    let commit = CommitOptions { issued_through: Some(29), ..CommitOptions::default() };
    let first = table.append(&files, &commit).await.expect("added");
    assert_eq!((first.version, first.added, first.extent), (1, 3, Some((1, 30))));
    let again = table.append(&files, &commit).await.expect("nothing to add");
    assert_eq!((again.version, again.added, again.snapshot_id), (1, 0, None));
    let mut other = reopened(&table).await;
    assert_eq!(ranges(&other.files().await.expect("read")), [(1, 10), (10, 20), (25, 30)]);
    assert_eq!(other.row_count().await.expect("read"), 24);
    assert_eq!(other.issued_through(), Some(29));
    // A repeated seal produces a file with a new name for offsets that are already committed.
    let repeated = named_file(&table, "sealed/1-10-other", 1, 10);
    assert_eq!(other.append(&[repeated, file(&table, 30, 31)], &commit).await.expect("added").added, 1);
    let full = other.files_with_columns().await.expect("read");
    assert_eq!(full.len(), 4);
    let mut expected = files[0].columns.clone();
    for (column, bounds) in [(0, (1, 9)), (2, (1000, 10_000))] {
        expected[column].lower = Some(i64::to_le_bytes(bounds.0).to_vec());
        expected[column].upper = Some(i64::to_le_bytes(bounds.1).to_vec());
    }
    assert_eq!(full[0].columns, expected);
    assert_eq!(full[0].ts_us, files[0].ts_us);
    // The first handle sees the other handle's commit after a refresh.
    assert!(table.refresh().await.expect("read"));
    assert_eq!(table.extent().await.expect("read"), Some((1, 31)));
    let snapshots = table.ordered_snapshots();
    let offsets: Vec<_> =
        snapshots.iter().map(|it| it.summary().additional_properties[OFFSETS_SUMMARY_KEY].as_str()).collect();
    assert_eq!(offsets, ["1-30", "30-31"]);
    assert_eq!(files_at(&table, snapshots[0].snapshot_id()).await.len(), 3);
}

#[tokio::test]
async fn conflicting_files_are_rejected_without_a_commit() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    table.append(&[file(&table, 10, 20), file(&table, 30, 40)], &CommitOptions::default()).await.expect("added");
    let mut dense = file(&table, 50, 52);
    dense.rows = 3;
    for wrong in [
        vec![file(&table, 1, 5)],
        vec![file(&table, 15, 25)],
        vec![file(&table, 22, 25)],
        vec![file(&table, 35, 45)],
        vec![file(&table, 50, 60), file(&table, 55, 65)],
        vec![file(&table, 60, 70), file(&table, 50, 60)],
        vec![file(&table, 50, 50)],
        vec![dense],
    ] {
        let added = table.append(&wrong, &CommitOptions::default()).await;
        assert!(matches!(added, Err(TableError::FileConflict { .. })), "{added:?}");
    }
    assert_eq!((table.version_number(), table.extent().await.expect("read")), (1, Some((10, 40))));
}

#[tokio::test]
async fn manifest_count_stays_bounded() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let mut next = 1;
    for many in [300, 300, 1, 1, 1200, 1, 1, 1] {
        let files: Vec<_> = (next..next + many).map(|start| file(&table, start, start + 1)).collect();
        next += many;
        table.append(&files, &CommitOptions::default()).await.expect("added");
        let listed = table.index().await.expect("read").manifests.len() as i64;
        assert!(listed <= next / 256 + 1, "{listed} manifests for {next} files");
    }
    let mut other = reopened(&table).await;
    assert_eq!(other.files().await.expect("read"), table.files().await.expect("read"));
    assert_eq!(other.index().await.expect("read").manifests, table.index().await.expect("read").manifests);
}

#[tokio::test]
async fn manifests_of_tables_with_many_columns_stay_small() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let mut files: Vec<_> = (1..40).map(|start| file(&table, start, start + 1)).collect();
    // Long URIs make the entries as large as those of a table with thousands of columns.
    let long = "z".repeat(100_000);
    for file in &mut files {
        file.uri.insert_str(file.uri.len() - ".parquet".len(), &long);
    }
    table.append(&files[..30], &CommitOptions::default()).await.expect("added");
    table.append(&files[30..], &CommitOptions::default()).await.expect("added");
    let index = table.index().await.expect("read");
    assert!(index.manifests.iter().all(|it| it.manifest_length < 2 << 20), "{:?}", index.manifests);
    assert_eq!((index.manifests.len(), reopened(&table).await.files().await.expect("read").len()), (4, 39));
}

#[tokio::test]
async fn full_manifests_of_a_wide_table_are_not_written_again() {
    for (columns, bound) in [(50, Some(vec![1; 8])), (400, Some(vec![1; 8])), (400, None)] {
        let dir = tempfile::tempdir().expect("a directory");
        let stamp = columns + 2;
        let long = |id| {
            let name = match id {
                1 => "litelink_offset".to_owned(),
                _ if id == stamp => "streamcast_ts".to_owned(),
                _ => format!("c{id}"),
            };
            Arc::new(NestedField::required(id, name, Type::Primitive(PrimitiveType::Long)))
        };
        let schema = Schema::builder().with_fields((1..=stamp).map(long)).build().expect("a schema");
        let spec = TableSpec { schema, sort_by: Vec::new(), ..spec(dir.path()) };
        let mut table = IcebergTable::create(&ObjectStoreClient::default(), &spec).await.expect("created");
        let (lower, upper) = (bound.clone(), bound);
        let one = ColumnStats { field_id: 0, size_bytes: 1, values: 1, nulls: 0, lower, upper };
        let stats: Vec<_> = (2..stamp).map(|field_id| ColumnStats { field_id, ..one.clone() }).collect();
        let count = if columns == 50 { 600 } else { 450 };
        let wide = |start| DataFile { columns: stats.clone(), ..file(&table, start, start + 1) };
        let files: Vec<_> = (1..=count).map(wide).collect();
        table.append(&files, &CommitOptions::default()).await.expect("added");
        let (_, cut) = table.index().await.expect("read").manifests.split_last().expect("some");
        assert!(
            !cut.is_empty() && cut.iter().all(|it| manifests::is_full(it) && it.manifest_length < 2 << 20),
            "{cut:?}"
        );
    }
}

#[tokio::test]
async fn replace_reads_an_unrelated_manifest_only_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let files: Vec<_> = (1..=3 * 512).map(|start| file(&table, start, start + 1)).collect();
    table.append(&files, &CommitOptions::default()).await.expect("added");
    let last = table.index().await.expect("read").manifests[2].manifest_path.clone();
    for start in [1, 513, 1_024] {
        let new = [named_file(&table, &format!("compacted/{start}"), start, start + 1)];
        assert_eq!(
            table.replace(start..start + 1, &new, &CommitOptions::default()).await.expect("replaced").removed,
            1
        );
        ObjectStoreClient::default().delete(&last).await.expect("deleted");
    }
}

#[tokio::test]
async fn a_replacement_is_one_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let files: Vec<_> = (0..700).map(|at| file(&table, at * 10 + 1, at * 10 + 11)).collect();
    table.append(&files[..600], &CommitOptions::default()).await.expect("added");
    table.append(&files[600..], &CommitOptions::default()).await.expect("added");
    let before = table.snapshot_count();
    let old = table.current_snapshot().expect("a snapshot").snapshot_id();
    let merged = [named_file(&table, "compacted/1", 5001, 5501), named_file(&table, "compacted/2", 5501, 6001)];
    let done = table.replace(5001..6001, &merged, &CommitOptions::default()).await.expect("replaced");
    assert_eq!((done.added, done.removed, done.extent), (2, 100, Some((1, 7001))));
    assert_eq!(table.snapshot_count(), before + 1);
    let again = table.replace(5001..6001, &merged, &CommitOptions::default()).await.expect("nothing to do");
    assert_eq!((again.snapshot_id, again.version), (None, done.version));
    let mut other = reopened(&table).await;
    let now = other.files().await.expect("read");
    assert_eq!((now.len(), other.row_count().await.expect("read")), (602, 7000));
    assert!(now.windows(2).all(|pair| pair[0].end == pair[1].start));
    // The previous snapshot is still readable and unchanged.
    assert_eq!(ranges(&files_at(&table, old).await), ranges(&files));
    // After all files are replaced by one, the old manifests are dropped.
    let one = [named_file(&table, "compacted/all", 1, 7001)];
    table.replace(1..7001, &one, &CommitOptions::default()).await.expect("replaced");
    table.append(&[file(&table, 7001, 7002)], &CommitOptions::default()).await.expect("added");
    assert_eq!(reopened(&table).await.index().await.expect("read").manifests.len(), 1);
}

#[tokio::test]
async fn replacements_that_change_rows_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let files = [file(&table, 1, 10), file(&table, 10, 20), file(&table, 20, 30)];
    table.append(&files, &CommitOptions::default()).await.expect("added");
    let mut short = named_file(&table, "m", 1, 20);
    short.rows = 18;
    for (range, new) in [
        (1..15, vec![named_file(&table, "m", 1, 15)]),
        (1..20, vec![named_file(&table, "m", 1, 19)]),
        (1..20, vec![named_file(&table, "m", 2, 20)]),
        (1..20, vec![short]),
        (1..20, vec![]),
        (1..20, vec![files[0].clone(), named_file(&table, "m", 10, 20)]),
        (40..50, vec![named_file(&table, "m", 40, 50)]),
    ] {
        let done = table.replace(range.clone(), &new, &CommitOptions::default()).await;
        assert!(matches!(done, Err(TableError::FileConflict { .. })), "{range:?} {done:?}");
    }
    assert_eq!(table.version_number(), 1);
}

#[tokio::test]
async fn truncate_removes_whole_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let files = [file(&table, 1, 10), file(&table, 10, 20), file(&table, 20, 30)];
    table.append(&files, &CommitOptions::default()).await.expect("added");
    assert_eq!(table.truncate(9, &CommitOptions::default()).await.expect("nothing").removed, 0);
    let done = table.truncate(25, &CommitOptions::default()).await.expect("truncated");
    assert_eq!((done.removed, done.extent), (2, Some((20, 30))));
    assert_eq!(table.truncate(30, &CommitOptions::default()).await.expect("truncated").extent, None);
    let mut other = reopened(&table).await;
    assert_eq!(other.files().await.expect("read"), []);
    // An emptied table has no end offset, so the writer decides where offsets continue.
    other.append(&[file(&table, 30, 40)], &CommitOptions::default()).await.expect("added");
    assert_eq!(other.extent().await.expect("read"), Some((30, 40)));
}

#[tokio::test]
async fn takeover_fences_the_previous_owner() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut lost = table(dir.path()).await;
    let owner = |epoch| OwnerFencingToken { epoch, ..OwnerFencingToken::default() };
    let of_lost = CommitOptions { owner: Some(owner(1)), ..CommitOptions::default() };
    lost.append(&[file(&lost, 1, 2)], &of_lost).await.expect("added");
    let commit = |issued, owner: &OwnerFencingToken| CommitOptions {
        issued_through: Some(issued),
        owner: Some(owner.clone()),
        ..CommitOptions::default()
    };
    let (first, second) = (owner(2), owner(3));
    let mut restored = reopened(&lost).await;
    restored.take_over(&commit(99, &first)).await.expect("taken over");
    assert_eq!(reopened(&lost).await.issued_through(), Some(99));
    restored.append(&[file(&lost, 100, 101)], &commit(100, &first)).await.expect("added");
    let rejected = lost.append(&[file(&lost, 2, 3)], &of_lost).await;
    assert!(matches!(&rejected, Err(TableError::OwnerMismatch { owner, .. }) if **owner == first), "{rejected:?}");
    reopened(&lost).await.take_over(&commit(199, &second)).await.expect("taken over");
    let rejected = restored.replace(1..2, &[file(&lost, 1, 2)], &commit(100, &first)).await;
    assert!(matches!(&rejected, Err(TableError::OwnerMismatch { owner, .. }) if **owner == second), "{rejected:?}");
    let delayed = reopened(&lost).await.take_over(&commit(99, &first)).await;
    assert!(matches!(delayed, Err(TableError::OwnerMismatch { .. })), "an earlier epoch took the table back");
}

#[tokio::test]
async fn concurrent_writers_lose_no_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut one = table(dir.path()).await;
    let mut two = reopened(&one).await;
    let (a, b) = (file(&one, 1, 10), file(&one, 10, 20));
    // Both handles start from metadata version 0.
    one.append(std::slice::from_ref(&a), &CommitOptions::default()).await.expect("added");
    let done = two.append(&[a, b], &CommitOptions::default()).await.expect("added");
    assert_eq!((done.version, done.added, done.extent), (2, 1, Some((1, 20))));
    assert_eq!(ranges(&reopened(&one).await.files().await.expect("read")), [(1, 10), (10, 20)]);
}

#[tokio::test]
async fn commit_with_a_stale_hint_is_visible() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let hint = dir.path().join("log/metadata/version-hint.text");
    let before = std::fs::read(&hint).expect("a hint");
    table.append(&[file(&table, 1, 10)], &CommitOptions::default()).await.expect("added");
    let after = std::fs::read(&hint).expect("a hint");
    std::fs::write(&hint, &before).expect("hint reverted");
    let mut other = reopened(&table).await;
    assert_eq!(other.extent().await.expect("read"), Some((1, 10)));
    assert_eq!(std::fs::read(&hint).expect("a hint"), before, "opening writes nothing");
    let again = other.append(&[file(&table, 1, 10)], &CommitOptions::default()).await.expect("nothing to add");
    assert_eq!(again.snapshot_id, None);
    assert_eq!(std::fs::read(&hint).expect("a hint"), after, "a commit repairs the hint");
    assert!(!other.repair().await.expect("read"));
}

#[tokio::test]
async fn paused_writer_does_not_move_the_hint_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut paused = table(dir.path()).await;
    let mut successor = reopened(&paused).await;
    successor.append(&[file(&paused, 1, 10)], &CommitOptions::default()).await.expect("added");
    let expired = successor.metadata_uri();
    successor.append(&[file(&paused, 10, 20)], &CommitOptions::default()).await.expect("added");
    successor.append(&[file(&paused, 20, 30)], &CommitOptions::default()).await.expect("added");
    successor.store.delete(&expired).await.expect("deleted");
    // The name of the deleted version is free again, so the paused writer's commit meets no conflict.
    assert!(paused.commit_version(paused.metadata().clone(), None).await.expect("written"));
    let hint = std::fs::read_to_string(dir.path().join("log/metadata/version-hint.text")).expect("a hint");
    assert_eq!(hint, successor.version.stem);
}

#[tokio::test]
async fn properties_are_set_and_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let set = |value: Option<&str>| BTreeMap::from([("a.b".to_owned(), value.map(str::to_owned))]);
    table.set_properties(&set(Some("c")), None).await.expect("set");
    table.set_properties(&set(Some("c")), None).await.expect("nothing to do");
    assert_eq!(table.version_number(), 1);
    assert_eq!(reopened(&table).await.properties()["a.b"], "c");
    table.set_properties(&set(None), None).await.expect("removed");
    assert!(!reopened(&table).await.properties().contains_key("a.b"));
    // `issued_through` never decreases.
    let through = |through| CommitOptions { issued_through: Some(through), ..CommitOptions::default() };
    table.append(&[], &through(7)).await.expect("set");
    table.append(&[], &through(5)).await.expect("nothing to do");
    assert_eq!((table.issued_through(), table.version_number()), (Some(7), 3));
}

#[tokio::test]
async fn property_updates_use_the_latest_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let mut stale = reopened(&table).await;
    table.issue_through(9, None).await.expect("set");
    stale.issue_through(5, None).await.expect("nothing to do");
    assert_eq!(reopened(&table).await.issued_through(), Some(9));
    let owner = OwnerFencingToken { epoch: 2, ..OwnerFencingToken::default() };
    assert!(
        table.take_over(&CommitOptions { owner: Some(owner), ..CommitOptions::default() }).await.expect("accepted")
    );
    assert!(matches!(stale.issue_through(20, None).await, Err(TableError::OwnerMismatch { .. })));
    assert!(matches!(stale.set_cleared(None).await, Err(TableError::OwnerMismatch { .. })));
    assert_eq!(reopened(&table).await.version_number(), table.version_number());
}

#[tokio::test]
async fn deletion_requires_retirement_and_is_resumable() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let store = ObjectStoreClient::default();
    table.append(&[file(&table, 1, 10), file(&table, 10, 20)], &CommitOptions::default()).await.expect("added");
    let location = table.location().to_owned();
    assert!(matches!(delete_table(&store, &location, false).await, Err(TableError::NotRetired { .. })));
    let marker = LogRetirementMarker { through: Some(19), at: "2026-11-29T19:17:55+00:00".to_owned() };
    table.retire(&marker, None).await.expect("marked");
    table.retire(&LogRetirementMarker { through: None, at: String::new() }, None).await.expect("kept");
    assert_eq!(reopened(&table).await.retired(), Some(marker));
    store.put(&format!("{location}/_wal/buffer.db/0"), "rows".into()).await.expect("written");
    let all = file_names(dir.path());
    let dry = delete_table(&store, &location, true).await.expect("counted");
    assert_eq!((dry.files, file_names(dir.path())), (all.len() as u64, all));
    // Simulate a deletion that crashed after removing the version hint.
    let metadata = dir.path().join("log/metadata");
    std::fs::remove_dir_all(dir.path().join("log/data")).expect("removed");
    std::fs::remove_file(metadata.join("version-hint.text")).expect("removed");
    let done = delete_table(&store, &location, false).await.expect("deleted");
    assert!(done.files > 0);
    assert!(!dir.path().join("log").exists());
    assert_eq!(delete_table(&store, &location, false).await.expect("nothing there").files, 0);
}

#[tokio::test]
async fn deletion_keeps_a_nested_table() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut outer, inner) = (table(dir.path()).await, table(&dir.path().join("log")).await);
    outer.retire(&LogRetirementMarker { through: None, at: String::new() }, None).await.expect("marked");
    for is_there in [true, false] {
        let deleted = delete_table(&ObjectStoreClient::default(), outer.location(), false).await.expect("deleted");
        assert_eq!(deleted.files > 0, is_there);
    }
    assert_eq!(reopened(&inner).await.uuid(), inner.uuid());
}

#[tokio::test]
async fn manifest_merging_rewrites_entries_logarithmically() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    let (files, mut written) = (150, 0);
    for each in 1..=files {
        table.append(&[file(&table, each, each + 1)], &CommitOptions::default()).await.expect("added");
        let index = table.index().await.expect("read");
        let newest = index.manifests.last().expect("one");
        written += manifests::live_file_count(newest);
        assert!(index.manifests.len() <= 9, "{} manifests of {each} files", index.manifests.len());
        assert_eq!(index.manifests.iter().map(manifests::live_file_count).sum::<u64>(), each as u64);
    }
    // Each entry is rewritten once per doubling: 8 times rather than 75.
    assert!(written <= 8 * files as u64, "{written} entries for {files} files");
    // Interleaved replacements do not accumulate small manifests either.
    for each in (1..=files - 4).step_by(10) {
        let merged = named_file(&table, &format!("compacted/{each}"), each, each + 4);
        table.replace(each..each + 4, &[merged], &CommitOptions::default()).await.expect("replaced");
        let index = table.index().await.expect("read");
        assert!(index.manifests.len() <= 9, "{} manifests", index.manifests.len());
    }
    let mut other =
        IcebergTable::open(&ObjectStoreClient::default(), table.location()).await.expect("read").expect("a table");
    assert_eq!(other.files().await.expect("read"), table.files().await.expect("read"));
}

#[tokio::test]
async fn append_fails_after_the_table_is_restored_from_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut table = table(dir.path()).await;
    table.append(&[file(&table, 1, 10)], &CommitOptions::default()).await.expect("added");
    let metadata = std::path::Path::new(table.location().trim_start_matches("file://")).join("metadata");
    let paths = || std::fs::read_dir(&metadata).expect("listed").map(|entry| entry.expect("an entry").path());
    let backup: Vec<_> = paths().map(|path| (std::fs::read(&path).expect("read"), path)).collect();
    table.append(&[file(&table, 10, 20)], &CommitOptions::default()).await.expect("added");
    paths().for_each(|path| std::fs::remove_file(path).expect("removed"));
    backup.iter().for_each(|(bytes, path)| std::fs::write(path, bytes).expect("written"));
    let added = table.append(&[file(&table, 20, 30)], &CommitOptions::default()).await;
    assert!(matches!(added, Err(TableError::Diverged { .. })), "{added:?}");
}

#[tokio::test]
async fn handle_does_not_adopt_a_recreated_table() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut first = table(dir.path()).await;
    std::fs::remove_dir_all(dir.path().join("log")).expect("deleted");
    let mut next = table(dir.path()).await;
    next.append(&[file(&next, 1, 4)], &CommitOptions::default()).await.expect("added");
    let added = first.append(&[file(&first, 4, 6)], &CommitOptions::default()).await;
    assert!(matches!(added, Err(TableError::Diverged { .. })), "{added:?}");
    assert_eq!(ranges(&reopened(&next).await.files().await.expect("read")), [(1, 4)]);
}
