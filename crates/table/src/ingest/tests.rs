//! Bulk loading of every input format, and rejection of invalid input.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, Decimal128Array, DictionaryArray, Float64Array, Int8Array, Int32Array, Int64Array,
    LargeStringArray, ListArray, ListViewArray, MapBuilder, RecordBatch, RunArray, StringArray, StringBuilder,
    StringViewArray,
};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Field, Int32Type, Schema as ArrowSchema};
use arrow::ipc::writer::{FileWriter, StreamWriter};
use parquet::arrow::ArrowWriter;
use proptest::prelude::*;
use streamcast_columnar::{IngestFormat, IngestOptions, TableLayout};
use streamcast_proto::Schema;

use crate::codec::ParquetWriteOptions;
use crate::codec::merge::batch_bytes;
use crate::codec::tests::compatibility::fixture;
use crate::codec::tests::support::{assert_same, read_file, schema, test_rows};
use crate::ingest::source::CHUNK_BYTES;
use crate::ingest::{BulkLoadFileReader, BulkLoadPrefetcher, IngestError, IngestWriter, InputFile};

const SPECS: &str = r#"{"id":{"type":"integer"},"px":{"type":"number"},"n":{"type":["integer","null"],"format":"int32"},
    "s":{"type":"string"},"raw":{"type":["string","null"],"contentEncoding":"base16"}}"#;

fn layout(specs: &str) -> TableLayout {
    TableLayout::new(&schema(specs)).expect("a layout")
}

/// Returns a batch whose columns differ from `SPECS` in order and type but can be cast.
fn sample_batch() -> RecordBatch {
    let keys = DictionaryArray::<Int32Type>::from_iter(["a", "b", "a"]);
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("s", Arc::new(keys)),
        ("raw", Arc::new(BinaryArray::from_opt_vec(vec![Some(b"\x01\x02"), None, Some(b"")]))),
        ("n", Arc::new(Int8Array::from(vec![Some(-1), None, Some(7)]))),
        ("px", Arc::new(Int64Array::from(vec![1, 2, 3]))),
        ("id", Arc::new(Float64Array::from(vec![-5.0, 6.0, 7.0]))),
    ];
    RecordBatch::try_from_iter(columns).expect("a batch")
}

const EXPECTED: [&str; 3] = [
    r#"{"id":-5,"px":1.0,"n":-1,"s":"a","raw":"0102"}"#,
    r#"{"id":6,"px":2.0,"n":null,"s":"b","raw":null}"#,
    r#"{"id":7,"px":3.0,"n":7,"s":"a","raw":""}"#,
];

fn write_parquet(path: &Path, batch: &RecordBatch) {
    let file = fs::File::create(path).expect("created");
    let mut writer = ArrowWriter::try_new(file, batch.schema(), None).expect("a writer");
    writer.write(batch).expect("written");
    writer.close().expect("closed");
}

fn open_as(path: &Path, format: Option<IngestFormat>, layout: &TableLayout) -> Result<BulkLoadFileReader, IngestError> {
    BulkLoadFileReader::open(&InputFile::open(path)?, &IngestOptions { format, ..IngestOptions::default() }, layout)
}

pub(crate) fn open(path: &Path, layout: &TableLayout) -> Result<BulkLoadFileReader, IngestError> {
    open_as(path, None, layout)
}

fn load(layout: &TableLayout, path: &Path, directory: &Path) -> Result<crate::DataFile, IngestError> {
    let source = open(path, layout)?;
    let options = ParquetWriteOptions { threads: 2, ..ParquetWriteOptions::new(&[]) };
    let mut writer = IngestWriter::create(layout, directory, &options)?;
    let mut next = 101;
    for chunk in BulkLoadPrefetcher::start(source).expect("a thread") {
        let chunk = chunk?;
        writer.push(&chunk, next, 77)?;
        next += chunk.rows as i64;
    }
    Ok(writer.finish_named()?)
}

#[test]
fn every_format_is_detected_and_cast() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    let layout = layout(SPECS);
    write_parquet(&at("a.bin"), &sample_batch());
    let mut writer = FileWriter::try_new(fs::File::create(at("b.bin")).expect("created"), &sample_batch().schema())
        .expect("a writer");
    writer.write(&sample_batch()).expect("written");
    writer.finish().expect("finished");
    let mut writer = StreamWriter::try_new(fs::File::create(at("c.bin")).expect("created"), &sample_batch().schema())
        .expect("a writer");
    writer.write(&sample_batch()).expect("written");
    writer.finish().expect("finished");
    fs::write(at("d.csv"), "\u{feff}s,raw,n,px,id\r\na,0102,-1,1,-5\r\n\r\n\"b\",,,2e0,6\r\na,\"\",7,3.0,7")
        .expect("written");
    fs::write(
        at("e.bin"),
        " {\"s\":\"a\",\"raw\":\"01 02\",\"n\":-1,\"px\":1,\"id\":-5}\n\n{\"s\":\"b\",\"px\":2.0,\"id\":6}\r\n{\"id\":7,\"px\":3,\"n\":7,\"s\":\"a\",\"raw\":\"\"}",
    )
    .expect("written");
    let formats = [
        ("a.bin", IngestFormat::Parquet),
        ("b.bin", IngestFormat::ArrowFile),
        ("c.bin", IngestFormat::ArrowStream),
        ("d.csv", IngestFormat::Csv),
        ("e.bin", IngestFormat::Ndjson),
    ];
    for (name, format) in formats {
        let file = load(&layout, &at(name), &at("out")).unwrap_or_else(|error| panic!("{name}: {error}"));
        let rows = test_rows(101, EXPECTED).into_iter().map(|(offset, _, line)| (offset, 77, line));
        let mut rows: Vec<_> = rows.collect();
        if format == IngestFormat::Csv {
            // An empty CSV cell is null in a nullable column.
            rows[2].2 = rows[2].2.replace("\"raw\":\"\"", "\"raw\":null");
        }
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    }
}

#[test]
fn ndjson_may_begin_with_a_byte_order_mark() {
    let directory = tempfile::tempdir().expect("a directory");
    let (layout, path) = (layout(r#"{"v":{"type":["integer","null"]}}"#), directory.path().join("rows"));
    fs::write(&path, "\u{feff}{\"v\":1}\n").expect("written");
    let file = load(&layout, &path, directory.path()).expect("loaded");
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &[(101, 77, "{\"v\":1}".to_owned())]);
}

#[test]
fn blank_csv_line_is_null_in_a_single_column() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = layout(r#"{"v":{"type":["integer","null"]}}"#);
    let path = directory.path().join("a.csv");
    fs::write(&path, "v\n1\n\n\n3\n\n").expect("written");
    let file = load(&layout, &path, directory.path()).expect("loaded");
    let rows = ["{\"v\":1}", "{\"v\":null}", "{\"v\":null}", "{\"v\":3}", "{\"v\":null}"];
    let rows: Vec<_> = (101..).zip(rows).map(|(offset, row)| (offset, 77, row.to_owned())).collect();
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
}

#[test]
fn quote_inside_a_csv_cell_is_literal() {
    let directory = tempfile::tempdir().expect("a directory");
    let (layout, path) = (layout(r#"{"a":{"type":"string"},"b":{"type":"string"}}"#), directory.path().join("a.csv"));
    fs::write(&path, "\u{feff}\"a\",b\n\u{feff}5\" nail,\"x\n\n\"\"y\"\n6\" nail,z").expect("written");
    let file = load(&layout, &path, directory.path()).expect("loaded");
    let rows = ["{\"a\":\"\u{feff}5\\\" nail\",\"b\":\"x\\n\\n\\\"y\"}", r#"{"a":"6\" nail","b":"z"}"#];
    let rows: Vec<_> = (101..).zip(rows).map(|(offset, row)| (offset, 77, row.to_owned())).collect();
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    fs::write(&path, "a,b\n1,2\nnail,5\"\n\"open,x\nk,l\n").expect("written");
    assert!(load(&layout, &path, directory.path()).expect_err("rejected").to_string().contains("unterminated quote"));
}

#[test]
fn schemaless_rows_are_canonicalized() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = TableLayout::new(&Schema::any_object()).expect("a layout");
    let texts = |texts: &[&str]| {
        let column: ArrayRef = Arc::new(StringArray::from(texts.to_vec()));
        RecordBatch::try_from_iter([("entry", column)]).expect("a batch")
    };
    let (tables, lines) = (directory.path().join("a.parquet"), directory.path().join("b.ndjson"));
    write_parquet(&tables, &texts(&["{ \"a\": 1 }", "{\"b\":[1.0]}"]));
    fs::write(&lines, "{ \"a\": 1 }\n{\"b\":[1.0]}\n").expect("written");
    for path in [&tables, &lines] {
        let file = load(&layout, path, directory.path()).expect("loaded");
        let rows = [(101, 77, "{\"a\":1}".to_owned()), (102, 77, "{\"b\":[1.0]}".to_owned())];
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    }
    for wrong in ["hello", "[1]", "{\"x\":1}],[9,9,{\"y\":2}", "[{\"a\":1}]"] {
        write_parquet(&tables, &texts(&["{}", wrong]));
        let error = load(&layout, &tables, directory.path()).expect_err(wrong).to_string();
        assert!(error.contains("row 2 of "), "{wrong}: {error}");
    }
}

#[test]
fn dictionary_and_decimal_casts_are_lossless_or_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("a.arrow");
    let write = |column: ArrayRef| {
        let batch = RecordBatch::try_from_iter([("v", column)]).expect("a batch");
        let mut writer =
            FileWriter::try_new(fs::File::create(&path).expect("created"), &batch.schema()).expect("a writer");
        writer.write(&batch).expect("written");
        writer.finish().expect("finished");
    };
    let halves = DictionaryArray::new(Int32Array::from(vec![0, 1]), Arc::new(Float64Array::from(vec![1.5, 2.0])));
    let cents = Decimal128Array::from(vec![1234, 1200]).with_precision_and_scale(10, 2).expect("a scale");
    for (column, first) in [(Arc::new(halves) as ArrayRef, "1.5"), (Arc::new(cents), "12.34")] {
        write(column);
        for kind in ["integer", "boolean"] {
            let layout = layout(&format!("{{\"v\":{{\"type\":\"{kind}\"}}}}"));
            load(&layout, &path, directory.path()).expect_err("lossy cast");
        }
        let layout = layout(r#"{"v":{"type":"number"}}"#);
        let file = load(&layout, &path, directory.path()).expect("loaded");
        assert_eq!(read_file(&layout, &file, i64::MIN, i64::MAX)[0].2, format!("{{\"v\":{first}}}"));
    }
}

#[test]
fn large_input_is_split_into_chunks() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = layout(r#"{"id":{"type":"integer"},"l":{"type":"array","items":{"type":"integer"}}}"#);
    let count = 200_000;
    let lists = ListArray::from_iter_primitive::<arrow::datatypes::Int64Type, _, _>(
        (0..count).map(|i| Some(vec![Some(i), Some(i + 1)])),
    );
    let columns: Vec<(&str, ArrayRef)> =
        vec![("l", Arc::new(lists)), ("id", Arc::new(Int32Array::from_iter_values(0..count as i32)))];
    let batch = RecordBatch::try_from_iter(columns).expect("a batch");
    let path = directory.path().join("a");
    let mut writer = FileWriter::try_new(fs::File::create(&path).expect("created"), &batch.schema()).expect("a writer");
    writer.write(&batch).expect("written");
    writer.finish().expect("finished");
    let chunks: Vec<usize> = open(&path, &layout).expect("opens").map(|chunk| chunk.expect("a chunk").rows).collect();
    assert!(chunks.len() > 2 && chunks.iter().sum::<usize>() == 200_000, "{chunks:?}");
    let file = load(&layout, &path, directory.path()).expect("loaded");
    let rows: Vec<_> = (0..count).map(|i| (101 + i, 77, format!("{{\"id\":{i},\"l\":[{i},{}]}}", i + 1))).collect();
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
}

/// Loads a Parquet file with the single column `c` and returns the expected error's message.
fn load_error(spec: &str, column: ArrayRef) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = layout(&format!("{{\"c\":{spec}}}"));
    let path = directory.path().join("a");
    write_parquet(&path, &RecordBatch::try_from_iter(vec![("c", column)]).expect("a batch"));
    load(&layout, &path, directory.path()).expect_err("rejected").to_string()
}

#[test]
fn invalid_parquet_rows_are_reported_by_number() {
    let doubles = |values: &[f64]| -> ArrayRef { Arc::new(Float64Array::from(values.to_vec())) };
    let ints = |values: &[i64]| -> ArrayRef { Arc::new(Int64Array::from(values.to_vec())) };
    let long: Vec<i64> = (0..100_000).map(|i| if i == 90_000 { i64::MAX } else { i }).collect();
    let list = |values: Vec<Option<f64>>| -> ArrayRef {
        Arc::new(ListArray::from_iter_primitive::<arrow::datatypes::Float64Type, _, _>([
            Some(vec![Some(1.0)]),
            Some(values),
        ]))
    };
    let mut map = MapBuilder::new(None, StringBuilder::new(), StringBuilder::new());
    for keys in [["a", "b"], ["b", "b"]] {
        for key in keys {
            map.keys().append_value(key);
            map.values().append_value("x");
        }
        map.append(true).expect("appended");
    }
    let integer = r#"{"type":"integer"}"#;
    let number = r#"{"type":"number"}"#;
    let cases: [(&str, ArrayRef, u64, &str); 13] = [
        (number, doubles(&[1.0, f64::NAN]), 2, "finite"),
        (number, doubles(&[f64::INFINITY]), 1, "finite"),
        (number, ints(&[1, (1 << 53) + 1]), 2, "no exact representation"),
        (r#"{"type":"number","format":"float"}"#, doubles(&[1.0, 1e300]), 2, "finite"),
        (integer, doubles(&[1.0, 2.0, 2.5]), 3, "no exact representation"),
        (integer, Arc::new(Int64Array::from(vec![Some(1), None])), 2, "null"),
        (integer, Arc::new(LargeStringArray::from(vec!["1", "x"])), 2, "x"),
        (r#"{"type":"integer","format":"int32"}"#, ints(&long), 90_001, "9223372036854775807"),
        (r#"{"type":"array","items":{"type":"number"}}"#, list(vec![Some(f64::NAN)]), 2, "finite"),
        (r#"{"type":"array","items":{"type":"number"}}"#, list(vec![None]), 2, "null"),
        (
            r#"{"type":"object","additionalProperties":{"type":["string","null"]}}"#,
            Arc::new(map.finish()),
            2,
            "duplicate map key",
        ),
        (
            r#"{"type":"string","contentEncoding":"base64","format":"bytes2"}"#,
            Arc::new(BinaryArray::from_vec(vec![b"ab", b"abc"])),
            2,
            "",
        ),
        (r#"{"type":"boolean"}"#, Arc::new(StringArray::from(vec!["true", "maybe"])), 2, "maybe"),
    ];
    for (spec, column, row, reason) in cases {
        let text = load_error(spec, column);
        assert!(text.contains(&format!("row {row} of ")) && text.contains(reason), "{spec}: {text}");
    }
    let text = load_error(r#"{"type":"object","properties":{"a":{"type":"integer"}},"required":["a"]}"#, ints(&[1]));
    assert!(text.contains("cannot be cast"), "{text}");
}

#[test]
fn invalid_text_input_is_reported_with_its_position() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = layout(SPECS);
    let good = "{\"id\":1,\"px\":1,\"s\":\"\"}\n";
    let cases = [
        ("a.ndjson", format!("{good}{good}{{\"id\":1}}\n"), "row 3 of ", "px"),
        ("b.ndjson", format!("{good}[{good}]\n"), "row 2 of ", "object"),
        ("c.ndjson", format!("{good}\n{{\"id\":\n"), "row 2 of ", ""),
        ("d.ndjson", format!("{good}{{\"id\":1,\"px\":1,\"s\":\"\",\"zz\":1}}"), "row 2 of ", "zz"),
        ("e.csv", "id,px,n,s,raw\n1,1,,,\n1,1,3000000000,,\n".to_owned(), "row 2 of ", "3000000000"),
        ("f.csv", "id,px,n,s,raw\n,1,,,\n".to_owned(), "row 1 of ", "null"),
        ("g.csv", "id,px,n,s,raw\n1,nan,,,\n".to_owned(), "row 1 of ", "null"),
        ("h.csv", "id,px,n,s,raw\n1,1,,,\n1,1,,,0\n".to_owned(), "row 2 of ", "base16"),
        ("i.csv", "id,px,n,s,raw\n1,1,,\n".to_owned(), "row 1 of ", "4 cells"),
        ("j.csv", "id,px,n,s,raw\n1,1,,\"a,\n".to_owned(), "row 1 of ", "quote"),
        ("k.csv", "id,px,n,raw\n".to_owned(), "columns", "\"s\" is missing"),
        ("l.csv", "id,px,n,s,raw,litelink_offset\n".to_owned(), "columns", "litelink_offset"),
        ("m.csv", "id,px,n,s,raw,streamcast_ts\n".to_owned(), "columns", "streamcast_ts"),
        ("n.csv", "id,px,n,s,raw,zz\n".to_owned(), "columns", "\"zz\""),
        ("o.csv", "id,px,n,s,raw,s\n".to_owned(), "columns", "\"s_2\""),
        ("p.csv", String::new(), "cannot read", "header"),
        ("q.bin", "what\0".to_owned(), "cannot read", "format"),
        ("r.bin", "PAR1what".to_owned(), "cannot read", ""),
        ("s.bin", "ARROW1what".to_owned(), "cannot read", ""),
    ];
    for (name, text, position, reason) in cases {
        let path = directory.path().join(name);
        fs::write(&path, text).expect("written");
        let text = load(&layout, &path, &directory.path().join("out")).expect_err(name).to_string();
        assert!(text.contains(position) && text.contains(reason), "{name}: {text}");
    }
    let left = fs::read_dir(directory.path().join("out")).map_or(0, Iterator::count);
    assert_eq!(left, 0, "nothing is left behind");
}

#[test]
fn empty_sources_have_no_rows() {
    let directory = tempfile::tempdir().expect("a directory");
    let layout = layout(SPECS);
    let path = |name: &str| -> PathBuf { directory.path().join(name) };
    write_parquet(&path("a"), &sample_batch().slice(0, 0));
    fs::write(path("b.csv"), "id,px,n,s,raw").expect("written");
    fs::write(path("c.ndjson"), "\n").expect("written");
    for name in ["a", "b.csv", "c.ndjson"] {
        assert_eq!(open(&path(name), &layout).expect("opens").count(), 0, "{name}");
    }
    let nested = self::layout(r#"{"l":{"type":"array","items":{"type":"integer"}}}"#);
    fs::write(path("d.csv"), "l\n").expect("written");
    let text = open(&path("d.csv"), &nested).expect_err("rejected").to_string();
    assert!(text.contains("nested"), "{text}");
    let empty = RecordBatch::new_empty(Arc::new(ArrowSchema::new(vec![Field::new("l", DataType::Int64, true)])));
    write_parquet(&path("e"), &empty);
    assert_eq!(open(&path("e"), &nested).expect("opens").count(), 0);
}

/// Returns a layout, a single-batch Arrow IPC file with scalar and nested columns, and its rows as JSON.
fn sample_arrow(rows: usize, stream: bool) -> (TableLayout, Vec<u8>, Vec<String>) {
    let directory = tempfile::tempdir().expect("a directory");
    let specs = r#"{"b":{"type":["boolean","null"]},"i":{"type":["integer","null"]},"s":{"type":["string","null"]},
        "x":{"type":["string","null"],"contentEncoding":"base16","format":"bytes2"},
        "l":{"type":["array","null"],"items":{"type":["array","null"],"items":{"type":["string","null"]}}},
        "t":{"type":["object","null"],"properties":{"f":{"type":"boolean"},"n":{"type":["number","null"]}},"required":["f"]},
        "m":{"type":["object","null"],"additionalProperties":{"type":["integer","null"],"format":"int32"}}}"#;
    let layout = layout(specs);
    let null = |i: usize, every: usize, text: String| if i.is_multiple_of(every) { "null".to_owned() } else { text };
    let lines = (0..rows).map(|i| {
        format!(
            "{{\"b\":{},\"i\":{},\"s\":{},\"x\":{},\"l\":{},\"t\":{},\"m\":{}}}",
            null(i, 3, (i % 2 == 0).to_string()),
            null(i, 5, i.to_string()),
            null(i, 7, format!("\"{}\"", "é".repeat(i % 4))),
            null(i, 11, format!("\"{:04x}\"", i % 65_536)),
            null(i, 13, format!("[{}]", vec!["[null,\"a\"],null"; i % 3].join(","))),
            null(i, 4, format!("{{\"f\":{},\"n\":{}}}", i % 3 == 0, null(i, 6, format!("{i}.5")))),
            null(i, 9, format!("{{\"k{i}\":{}}}", null(i, 2, "7".to_owned()))),
        )
    });
    let lines: Vec<String> = lines.collect();
    let path = directory.path().join("a.ndjson");
    fs::write(&path, lines.join("\n")).expect("written");
    let chunks: Vec<_> = open(&path, &layout).expect("opens").collect::<Result<_, _>>().expect("rows");
    let fields = layout.arrow().fields();
    let schema = Arc::new(ArrowSchema::new(fields[1..fields.len() - 1].to_vec()));
    let batches = chunks.into_iter().map(|chunk| RecordBatch::try_new(schema.clone(), chunk.columns).expect("a batch"));
    let batches: Vec<_> = batches.collect();
    let batch = arrow::compute::concat_batches(&schema, &batches).expect("one batch");
    let mut out = Vec::new();
    if stream {
        let mut writer = StreamWriter::try_new(&mut out, &schema).expect("a writer");
        writer.write(&batch).expect("written");
        writer.finish().expect("finished");
    } else {
        let mut writer = FileWriter::try_new(&mut out, &schema).expect("a writer");
        writer.write(&batch).expect("written");
        writer.finish().expect("finished");
    }
    (layout, out, lines)
}

#[test]
fn large_nested_batch_is_split_into_chunks() {
    let directory = tempfile::tempdir().expect("a directory");
    for stream in [false, true] {
        let (layout, bytes, lines) = sample_arrow(150_000, stream);
        let path = directory.path().join("a");
        fs::write(&path, bytes).expect("written");
        let chunks = open(&path, &layout).expect("opens").count();
        assert!(chunks > 2, "{chunks}");
        let file = load(&layout, &path, directory.path()).expect("loaded");
        let rows: Vec<_> = (101..).zip(lines).map(|(offset, line)| (offset, 77, line)).collect();
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    }
}

/// `fixtures/lz4.arrow` and `zstd.arrow` were written by pyarrow and hold one batch each.
#[test]
fn compressed_batches_are_loaded() {
    let null = |i: usize, every: usize, text: String| if i.is_multiple_of(every) { "null".to_owned() } else { text };
    let lines = (0..1_500).map(|i| {
        format!(
            "{{\"b\":{},\"i\":{},\"s\":{},\"l\":{}}}",
            null(i, 3, (i % 2 == 0).to_string()),
            i % 100,
            null(i, 7, format!("\"{}\"", "é".repeat(8_192 + i % 4))),
            null(i, 13, format!("[{}]", vec![(i % 5).to_string(); i % 3].join(","))),
        )
    });
    let rows: Vec<_> = (101..).zip(lines).map(|(offset, line)| (offset, 77, line)).collect();
    let specs = r#"{"b":{"type":["boolean","null"]},"i":{"type":"integer"},"s":{"type":["string","null"]},
        "l":{"type":["array","null"],"items":{"type":["integer","null"]}}}"#;
    let layout = layout(specs);
    let directory = tempfile::tempdir().expect("a directory");
    for name in ["lz4.arrow", "zstd.arrow"] {
        let path = fixture(name);
        assert!(open(&path, &layout).expect("opens").count() > 1);
        let file = load(&layout, &path, directory.path()).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
    }
}

/// pyarrow wrote `fixtures/metadata_v4.arrow` with version 4 messages and a version 5 footer.
#[test]
fn arrow_file_with_mixed_metadata_versions_is_loaded() {
    let layout = layout(
        r#"{"s":{"type":["string","null"]},"i":{"type":["integer","null"]},
        "l":{"type":["array","null"],"items":{"type":"integer"}}}"#,
    );
    let directory = tempfile::tempdir().expect("a directory");
    let file = load(&layout, &fixture("metadata_v4.arrow"), directory.path()).expect("loaded");
    let lines = [
        r#"{"s":"aa","i":1,"l":[1]}"#,
        r#"{"s":null,"i":2,"l":[]}"#,
        r#"{"s":"ccc","i":null,"l":null}"#,
        r#"{"s":"dddddddddddddddddddddddddddddd","i":4,"l":[2,3]}"#,
    ];
    let rows: Vec<_> = (101..).zip(lines).map(|(offset, line)| (offset, 77, line.to_owned())).collect();
    assert_same(&read_file(&layout, &file, i64::MIN, i64::MAX), &rows);
}

const STRING_LIST: &str = r#"{"type":"array","items":{"type":"string"}}"#;

/// Opens an Arrow IPC file with the single column `c`.
fn open_arrow_column(spec: &str, column: ArrayRef) -> BulkLoadFileReader {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let batch = RecordBatch::try_from_iter([("c", column)]).expect("a batch");
    let mut writer = FileWriter::try_new(file.as_file(), &batch.schema()).expect("a writer");
    writer.write(&batch).expect("written");
    writer.finish().expect("finished");
    open(file.path(), &layout(&format!("{{\"c\":{spec}}}"))).expect("opens")
}

/// Returns a dictionary array that repeats one string of `bytes` bytes `count` times.
fn repeated_string(bytes: usize, count: usize) -> ArrayRef {
    Arc::new(DictionaryArray::new(
        Int32Array::from(vec![0; count]),
        Arc::new(StringArray::from(vec!["x".repeat(bytes)])),
    ))
}

fn lists_of(items: ArrayRef, length: usize) -> ArrayRef {
    let offsets = OffsetBuffer::from_lengths(vec![length; items.len() / length]);
    Arc::new(ListArray::new(Field::new("item", items.data_type().clone(), true).into(), offsets, items, None))
}

#[test]
fn chunks_are_bounded_by_the_expanded_size_of_shared_values() {
    const ROWS: usize = 80;
    const VALUE_BYTES: usize = 500_000;
    let value = "x".repeat(VALUE_BYTES);
    let text: ArrayRef = Arc::new(StringArray::from(vec![value.as_str()]));
    let views = StringViewArray::from(vec![value.as_str()]);
    let views = StringViewArray::new(vec![views.views()[0]; ROWS].into(), views.data_buffers().to_vec(), None);
    let runs = RunArray::try_new(&Int32Array::from(vec![ROWS as i32]), &text).expect("one run");
    let item = Field::new("item", DataType::Utf8, true).into();
    let list_views = ListViewArray::new(item, vec![0; ROWS].into(), vec![1; ROWS].into(), text, None);
    let string = r#"{"type":"string"}"#;
    let cases: [(&str, ArrayRef); 5] = [
        (string, repeated_string(VALUE_BYTES, ROWS)),
        (string, Arc::new(views)),
        (string, Arc::new(runs)),
        (STRING_LIST, lists_of(repeated_string(VALUE_BYTES, ROWS), 1)),
        (STRING_LIST, Arc::new(list_views)),
    ];
    for (spec, column) in cases {
        let kind = column.data_type().clone();
        let (mut rows, mut total_bytes) = (0, 0);
        for chunk in open_arrow_column(spec, column) {
            let chunk = chunk.unwrap_or_else(|error| panic!("{kind}: {error}"));
            let bytes = batch_bytes(&RecordBatch::try_from_iter([("c", chunk.columns[0].clone())]).expect("a batch"));
            assert!(bytes <= CHUNK_BYTES, "{kind}: {bytes}");
            rows += chunk.rows;
            total_bytes += bytes as usize;
        }
        assert_eq!((rows, total_bytes / VALUE_BYTES), (ROWS, ROWS), "{kind}");
    }
}

#[test]
fn row_larger_than_a_chunk_is_loaded_unless_it_exceeds_the_row_limit() {
    let chunks = open_arrow_column(STRING_LIST, lists_of(repeated_string(500_000, 80), 40));
    assert_eq!(chunks.map(|chunk| chunk.expect("a chunk").rows).collect::<Vec<_>>(), [1, 1]);
    let mut chunks = open_arrow_column(STRING_LIST, lists_of(repeated_string(500_000, 5_000), 5_000));
    let error = chunks.next().expect("a result").expect_err("rejected").to_string();
    assert!(error.contains("row 1 of ") && error.contains("too large"), "{error}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn corrupt_arrow_does_not_crash(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in proptest::option::weighted(0.2, any::<prop::sample::Index>()),
        stream in any::<bool>(),
    ) {
        thread_local! {
            static FILES: [(TableLayout, Vec<u8>, Vec<String>); 2] = [sample_arrow(100, false), sample_arrow(100, true)];
        }
        FILES.with(|files| {
            let (layout, original, _) = &files[usize::from(stream)];
            let mut bytes = original.clone();
            for (position, value) in &changes {
                let position = position.index(bytes.len());
                bytes[position] = *value;
            }
            if let Some(cut) = cut {
                bytes.truncate(cut.index(bytes.len()));
            }
            let directory = tempfile::tempdir().expect("a directory");
            let path = directory.path().join("a");
            fs::write(&path, bytes).expect("written");
            let format = if stream { IngestFormat::ArrowStream } else { IngestFormat::ArrowFile };
            if let Ok(source) = open_as(&path, Some(format), layout) {
                assert!(source.count() < 1000);
            }
        });
    }

    #[test]
    fn arbitrary_csv_does_not_panic(text in "\u{feff}?(id,s|\"s\",id)\r?\n(1,a\n|1[.]0,|Total|[a1,;=#\"\r\n é]){0,12}") {
        let layout = layout(r#"{"id":{"type":["integer","null"]},"s":{"type":"string"}}"#);
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.csv");
        fs::write(&path, text).expect("written");
        for error in open(&path, &layout).into_iter().flatten().filter_map(Result::err) {
            // This text marks a caught decoder panic.
            assert!(!error.to_string().contains("decoder panicked"), "{error}");
        }
    }
}

proptest! {
    // Few cases, because each one decompresses 25 MB.
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn corrupt_compressed_arrow_does_not_crash(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        lz4 in any::<bool>(),
    ) {
        let layout = layout(r#"{"b":{"type":["boolean","null"]},"i":{"type":"integer"},"s":{"type":["string","null"]},
            "l":{"type":["array","null"],"items":{"type":["integer","null"]}}}"#);
        let name = if lz4 { "lz4.arrow" } else { "zstd.arrow" };
        let mut bytes = fs::read(fixture(name)).expect("exists");
        for (position, value) in &changes {
            let position = position.index(bytes.len());
            bytes[position] = *value;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a");
        fs::write(&path, bytes).expect("written");
        if let Ok(source) = open_as(&path, Some(IngestFormat::ArrowFile), &layout) {
            assert!(source.count() < 1000);
        }
    }
}
