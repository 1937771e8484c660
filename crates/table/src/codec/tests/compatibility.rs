//! Compatibility with files and schemas written by the Python server, pyarrow and DuckDB (see `fixtures/`).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef};
use streamcast_columnar::TableLayout;
use streamcast_proto::Schema;

use super::support::{TestRow, assert_same, read, read_file, schema, test_rows};
use crate::codec::{ParquetRowReader, ParquetSource, ParquetWriteOptions, first_offset_after, read_data_file};
use crate::ingest::IngestWriter;
use crate::{StoredLayout as _, ingest};

pub(crate) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/codec/tests/fixtures").join(name)
}

fn text(name: &str) -> String {
    std::fs::read_to_string(fixture(name)).expect("a fixture")
}

fn layout() -> TableLayout {
    TableLayout::new(&Schema::compile_text(&text("schema.json"), true).expect("a schema")).expect("a layout")
}

fn rows() -> Vec<TestRow> {
    let row = |line: &str| {
        let (prefix, row) = line.split_once(' ').expect("two parts");
        let (offset, ts_us) = serde_json::from_str(prefix).expect("offset and stamp");
        (offset, ts_us, row.to_owned())
    };
    text("rows.ndjson").lines().map(row).collect()
}

fn read_fixture(layout: &TableLayout, name: &str) -> Vec<TestRow> {
    let source = ParquetSource::from_path(&fixture(name)).expect("opens");
    read(ParquetRowReader::open(source, layout, i64::MIN, i64::MAX).unwrap_or_else(|error| panic!("{name}: {error}")))
}

#[test]
fn duckdb_delta_encoded_file_is_read_from_the_middle() {
    // Written by DuckDB's `COPY … (FORMAT parquet, PARQUET_VERSION v2)`.
    let source = ParquetSource::from_path(&fixture("duckdb_v2.parquet")).expect("opens");
    let layout = TableLayout::new(&schema(r#"{"a":{"type":"integer"}}"#)).expect("a layout");
    let found = read(ParquetRowReader::open(source, &layout, 501, i64::MAX).expect("opens"));
    assert_same(&found, &test_rows(501, (501..=1000).map(|i| format!("{{\"a\":{}}}", i * i))));
}

#[test]
fn file_sealed_by_the_python_server_is_read() {
    // The fixture has no field ids, is sorted by other columns, and has overlapping row groups.
    let layout = layout();
    assert_same(&read_fixture(&layout, "reference.parquet"), &rows());
    let file =
        read_data_file(ParquetSource::from_path(&fixture("reference.parquet")).expect("opens"), &layout, "file:///x");
    let file = file.expect("file metadata");
    assert_eq!((file.start, file.end, file.rows, file.ts_us.1), (1, 41, 40, 1_795_979_200_460_621));
    let ids: Vec<i32> = file.columns.iter().map(|stats| stats.field_id).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5, 6, 7, 8, 9, 17, 15, 18, 19, 20, 13], "{ids:?}");
}

#[test]
fn finds_first_offset_after_a_timestamp() {
    let (layout, rows) = (layout(), rows());
    for name in ["reference.parquet", "codec_none.parquet"] {
        for ts_us in [0, rows[0].1, rows[2].1, rows[30].1, rows[39].1] {
            let known = if name == "reference.parquet" { &rows[..] } else { &rows[..5] };
            let expected = known.iter().find(|row| row.1 > ts_us).map(|row| row.0);
            let found = first_offset_after(ParquetSource::from_path(&fixture(name)).expect("opens"), &layout, ts_us);
            assert_eq!(found.expect("read"), expected, "{name} {ts_us}");
        }
    }
}

#[test]
fn other_physical_types_and_codecs_are_read() {
    // The fixtures use int32 for a long and plain binary for a fixed column, name list items `item`, use other codecs
    // and encodings, and omit statistics, the Arrow schema and nullable columns.
    let document = r#"{"type":"object","properties":{"event_ts":{"type":"integer"},"gone":{"type":["string","null"]},
        "price":{"type":"number"},"key":{"type":"string","contentEncoding":"base16","format":"bytes4"},
        "blobs":{"type":"array","items":{"type":"string","contentEncoding":"base16"}}},
        "required":["event_ts","price","key","blobs"]}"#;
    let layout = TableLayout::new(&Schema::compile_text(document, true).expect("a schema")).expect("a layout");
    let expected: Vec<TestRow> = rows()
        .into_iter()
        .map(|(offset, ts_us, line)| {
            let row: serde_json::Value = serde_json::from_str(&line).expect("json");
            let raw = |name: &str| {
                let start = line.find(&format!("\"{name}\":")).expect("exists") + name.len() + 3;
                line[start..].split(",\"").next().expect("a value").to_owned()
            };
            let (ts, key, blobs) = (&row["event_ts"], &row["key"], &row["blobs"]);
            let line = format!(
                "{{\"event_ts\":{ts},\"gone\":null,\"price\":{},\"key\":{key},\"blobs\":{blobs}}}",
                raw("price")
            );
            (offset, ts_us, line)
        })
        .collect();
    assert_same(&read_fixture(&layout, "foreign.parquet"), &expected);
    for codec in ["none", "snappy", "gzip", "brotli", "zstd"] {
        assert_same(&read_fixture(&layout, &format!("codec_{codec}.parquet")), &expected[..5]);
    }
    let file =
        read_data_file(ParquetSource::from_path(&fixture("foreign.parquet")).expect("opens"), &layout, "file:///x");
    let file = file.expect("file metadata without statistics");
    assert_eq!((file.start, file.end, file.rows), (1, 41, 40));
    assert!(file.columns.iter().all(|stats| stats.lower.is_none()));
}

#[test]
fn pyarrow_ipc_files_are_loaded() {
    let (layout, expected) = (layout(), rows());
    for name in ["source.arrow", "source.arrows", "dictionary.arrow"] {
        let directory = tempfile::tempdir().expect("a directory");
        let mut writer =
            IngestWriter::create(&layout, directory.path(), &ParquetWriteOptions::new(&[])).expect("created");
        let mut next = 1;
        for chunk in ingest::tests::open(&fixture(name), &layout).expect("opens") {
            let chunk = chunk.unwrap_or_else(|error| panic!("{name}: {error}"));
            writer.push(&chunk, next, 5).expect("accepted");
            next += chunk.rows as i64;
        }
        let file = writer.finish_named().expect("written");
        let rows: Vec<TestRow> = expected.iter().map(|(offset, _, line)| (*offset, 5, line.clone())).collect();
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    }
}

#[test]
fn arrow_schema_property_matches_the_python_server() {
    let layout = layout();
    let reference = text("arrow_schema.hex");
    let decoded = TableLayout::from_arrow_schema_hex(&reference).expect("read");
    assert!(decoded == layout, "{:?}", decoded.schema().canonical());
    let ours = layout.arrow_schema_hex().expect("written");
    assert!(ours.starts_with("ffffffff") && ours.len().is_multiple_of(16));
    assert!(TableLayout::from_arrow_schema_hex(&ours).expect("read") == layout);
    for length in ["ffffff7f", "00000080"] {
        assert!(TableLayout::from_arrow_schema_hex(&format!("ffffffff{length}{}", &ours[16..])).is_err(), "{length}");
    }
    for corrupt in ["", "zz", "ffffffff", &reference[..200], &format!("00{reference}")] {
        assert!(TableLayout::from_arrow_schema_hex(corrupt).is_err(), "{corrupt}");
    }
}

/// Returns a field's type with all nested field metadata removed.
fn type_without_metadata(field: &Field) -> DataType {
    fn strip(field: &FieldRef) -> FieldRef {
        Arc::new(Field::new(field.name(), type_without_metadata(field), field.is_nullable()))
    }
    match field.data_type() {
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(strip).collect()),
        DataType::List(item) => DataType::List(strip(item)),
        DataType::Map(entries, sorted) => DataType::Map(strip(entries), *sorted),
        other => other.clone(),
    }
}

#[test]
fn stream_metadata_and_iceberg_schema_give_the_same_layout() {
    let layout = layout();
    let system = serde_json::json!({"properties": {"streamcast_ts": {"type": "integer", "format": "int64"}}});
    let schema = serde_json::from_str(&text("schema.json")).expect("json");
    assert!(TableLayout::from_stream_metadata(&schema, &system).expect("read") == layout);
    assert!(TableLayout::from_stream_metadata(&schema, &serde_json::json!({})).is_err());
    let iceberg = layout.iceberg_schema().expect("a schema");
    let again = TableLayout::from_iceberg_schema(&iceberg).expect("read");
    // An Iceberg schema loses only the JSON encoding of binary columns.
    let columns = |layout: &TableLayout| -> Vec<(String, DataType)> {
        layout.arrow().fields().iter().map(|field| (field.name().clone(), type_without_metadata(field))).collect()
    };
    assert_eq!(columns(&again), columns(&layout));
}

#[test]
fn iceberg_field_ids_and_names_are_stable() {
    let document = r#"{"type":"object","properties":{
        "a":{"type":"object","properties":{"x":{"type":"integer"},"y":{"type":"array","items":{"type":"object",
            "properties":{"z":{"type":"integer"}},"required":["z"]}}},"required":["x","y"]},
        "m":{"type":["object","null"],"additionalProperties":{"type":"array","items":{"type":"string"}}}},"required":["a"]}"#;
    let layout = TableLayout::new(&Schema::compile_text(document, true).expect("a schema")).expect("a layout");
    let table = layout.iceberg_schema().expect("a schema");
    let names: Vec<&str> = (1..=11).filter_map(|id| table.name_by_field_id(id)).collect();
    assert_eq!(names[..4], ["litelink_offset", "a", "m", "streamcast_ts"]);
    assert_eq!(names[4..], ["a.x", "a.y", "a.y.element", "a.y.element.z", "m.key", "m.value", "m.value.element"]);
    let schema = serde_json::to_value(&table).expect("json");
    assert_eq!(
        schema["fields"][0],
        serde_json::json!({"id": 1, "name": "litelink_offset", "required": true, "type": "long"})
    );
    assert_eq!(schema["fields"][2]["type"]["value"]["element-id"], 11);
    assert_eq!(schema["fields"][3]["name"], "streamcast_ts");
}
