//! Test helpers that write and read Parquet files.

use std::path::Path;

use streamcast_columnar::TableLayout;
use streamcast_proto::json::{JsonValue, parse};
use streamcast_proto::{Schema, push_canonical_row};

use crate::DataFile;
use crate::codec::integrity::footer;
use crate::codec::{
    FileNameFormat, JsonToParquetWriter, ParquetRowReader, ParquetSource, ParquetWriteOptions, StagedParquetFile,
};

pub(crate) type TestRow = (i64, i64, String);

pub(crate) fn schema(properties: &str) -> Schema {
    let required: Vec<String> = serde_json::from_str::<serde_json::Value>(properties)
        .expect("json")
        .as_object()
        .expect("an object")
        .iter()
        .filter(|(_, spec)| !spec["type"].is_array())
        .map(|(name, _)| serde_json::to_string(name).expect("json"))
        .collect();
    let text = format!("{{\"type\":\"object\",\"properties\":{properties},\"required\":[{}]}}", required.join(","));
    Schema::compile_text(&text, true).expect("a schema")
}

pub(crate) fn canonical(schema: &Schema, row: &str) -> Option<String> {
    let Ok(JsonValue::Object(members)) = parse(row.as_bytes()) else { return None };
    let row = JsonValue::Object(members);
    let streamcast_proto::JsonValueView::Object(entries) = streamcast_proto::JsonNode::view(&row) else {
        return None;
    };
    let mut line = Vec::new();
    push_canonical_row::<&JsonValue>(&mut line, schema, entries, false, usize::MAX).ok()?;
    String::from_utf8(line).ok()
}

/// Gives `lines` consecutive offsets from `start`, and timestamps that advance every third row.
pub(crate) fn test_rows(start: i64, lines: impl IntoIterator<Item = impl Into<String>>) -> Vec<TestRow> {
    (start..).zip(lines).map(|(offset, line)| (offset, 1_700_000_000_000_000 + offset / 3, line.into())).collect()
}

pub(crate) fn seal(
    layout: &TableLayout,
    directory: &Path,
    options: &ParquetWriteOptions,
    rows: &[TestRow],
) -> DataFile {
    let mut sealer = JsonToParquetWriter::create(layout, directory, options).expect("created");
    for (offset, ts_us, line) in rows {
        sealer.push(*offset, *ts_us, line.as_bytes()).expect("accepted");
    }
    sealer.finish_named(FileNameFormat::StartAndEnd).expect("written")
}

pub(crate) fn path(file: &DataFile) -> &Path {
    Path::new(file.uri.strip_prefix("file://").expect("a local file"))
}

/// Returns a file's bytes with the footer checksum key disabled, like a file from an older release.
pub(crate) fn without_footer_checksum(file: &DataFile) -> Vec<u8> {
    let mut bytes = std::fs::read(path(file)).expect("read");
    let key = memchr::memmem::rfind(&bytes, footer::FOOTER_CHECKSUM_KEY.as_bytes()).expect("in the footer");
    bytes[key] = b'_';
    bytes
}

pub(crate) fn read(mut rows: ParquetRowReader) -> Vec<TestRow> {
    let mut all = Vec::new();
    while let Some(row) = rows.peek().expect("readable") {
        all.push((row.offset, row.ts_us, String::from_utf8(row.line.to_vec()).expect("utf-8")));
        rows.advance();
    }
    all
}

pub(crate) fn read_file(layout: &TableLayout, file: &DataFile, from: i64, until: i64) -> Vec<TestRow> {
    let source = ParquetSource::from_path(path(file)).expect("opens");
    read(ParquetRowReader::open(source, layout, from, until).expect("opens"))
}

/// Asserts that two row lists are equal, printing only the first difference.
#[track_caller]
pub(crate) fn assert_same(found: &[TestRow], expected: &[TestRow]) {
    if let Some(at) = found.iter().zip(expected).position(|(a, b)| a != b) {
        panic!("row {at} is {:?} and should be {:?}", found[at], expected[at]);
    }
    assert_eq!(found.len(), expected.len());
}

/// Gives the staged outputs of a merge their final names.
pub(crate) fn persist_all(merged: Vec<StagedParquetFile>) -> Vec<DataFile> {
    let persist = |staged: StagedParquetFile| {
        let name = FileNameFormat::StartOnly.new_name(staged.file().start, staged.file().end);
        staged.persist(&name).expect("persisted")
    };
    merged.into_iter().map(persist).collect()
}
