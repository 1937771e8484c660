//! Test helpers: a small Iceberg table and placeholder data files.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use iceberg::spec::{ListType, NestedField, PrimitiveType, Schema, Type};

use crate::data_file::{ColumnStats, DataFile};
use crate::iceberg_table::file_index::SnapshotDataFile;
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::{CommitOptions, IcebergTable, TableSpec};
use streamcast_store::ObjectStoreClient;

pub(super) fn schema() -> Schema {
    let long = || Type::Primitive(PrimitiveType::Long);
    let list = Type::List(ListType { element_field: Arc::new(NestedField::list_element(5, long(), true)) });
    let fields = vec![
        Arc::new(NestedField::required(1, "litelink_offset", long())),
        Arc::new(NestedField::optional(2, "name", Type::Primitive(PrimitiveType::String))),
        Arc::new(NestedField::optional(3, "sizes", list)),
        Arc::new(NestedField::required(4, "streamcast_ts", long())),
    ];
    Schema::builder().with_schema_id(0).with_fields(fields).build().expect("a schema")
}

pub(super) fn spec(directory: &Path) -> TableSpec {
    TableSpec {
        location: format!("file://{}/log", directory.display()),
        schema: schema(),
        sort_by: vec!["name".to_owned()],
        arrow_schema: Some("ffffffff".to_owned()),
        properties: BTreeMap::new(),
    }
}

pub(super) async fn table(directory: &Path) -> IcebergTable {
    IcebergTable::create(&ObjectStoreClient::default(), &spec(directory)).await.expect("created")
}

/// Creates a one-byte placeholder data file for the offsets `start..end`.
pub(super) fn file(table: &IcebergTable, start: i64, end: i64) -> DataFile {
    named_file(table, &format!("sealed/{start}-{end}-{:08x}", start * 31 + end), start, end)
}

pub(super) fn named_file(table: &IcebergTable, name: &str, start: i64, end: i64) -> DataFile {
    let uri = format!("{}/data/{name}.parquet", table.location());
    let path = uri.strip_prefix("file://").expect("a local table");
    std::fs::create_dir_all(Path::new(path).parent().expect("a parent")).expect("created");
    std::fs::write(path, "x").expect("written");
    let stats = |field_id, bounds: Option<(&str, &str)>| ColumnStats {
        field_id,
        size_bytes: 10,
        values: end.abs_diff(start),
        nulls: 0,
        lower: bounds.map(|(low, _)| low.as_bytes().to_vec()),
        upper: bounds.map(|(_, high)| high.as_bytes().to_vec()),
    };
    DataFile {
        uri,
        start,
        end,
        rows: end.abs_diff(start),
        size_bytes: 1,
        ts_us: (start * 1000, end * 1000),
        split_offsets: vec![4],
        columns: vec![stats(1, None), stats(2, Some(("a", "zé"))), stats(4, None), stats(5, None)],
    }
}

pub(super) fn commit_at(now_ms: i64) -> CommitOptions {
    CommitOptions { now_ms: Some(now_ms), ..CommitOptions::default() }
}

/// Reads the live data files of a retained snapshot from its manifests.
pub(super) async fn files_at(table: &IcebergTable, snapshot_id: i64) -> Vec<DataFile> {
    let snapshot = table.metadata().snapshot_by_id(snapshot_id).expect("not expired");
    let listed = manifests::read_list(&table.store, &table.location, snapshot).await.expect("a list");
    let index = manifests::read_index(&table.store, table.metadata(), listed).await.expect("manifests");
    index.files.iter().map(SnapshotDataFile::to_data_file).collect()
}

/// Returns the sorted names of all files under `directory`, recursively.
pub(super) fn file_names(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let Ok(entries) = std::fs::read_dir(directory) else { return found };
    for entry in entries {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(file_names(&path));
        } else {
            found.push(path.file_name().expect("a name").to_string_lossy().into_owned());
        }
    }
    found.sort();
    found
}
