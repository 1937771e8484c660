//! Which rows and columns a table has.

use std::fs;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array, Int64Array, LargeStringArray, RecordBatch};
use futures_util::TryStreamExt as _;
use parquet::arrow::ArrowWriter;
use streamcast_proto::Schema;
use streamcast_query::{OutputFormat, QueryError, QueryRequest};
use streamcast_table::{DataFile, UNKNOWN_TIMESTAMPS};

use crate::support::{Database, START_US, TestStream, schema};

#[test]
fn table_has_the_rows_of_files_and_unsealed_pages_in_order() {
    let database = Database::new(&[("t", &TestStream::trades(3, 2500))]);
    let offsets: Vec<String> = (1..=10_000).map(|offset| offset.to_string()).collect();
    assert_eq!(database.rows("SELECT litelink_offset FROM t"), offsets.join(" "));
    database.assert_rows(&[
        ("SELECT count(*), sum(price), count(DISTINCT symbol) FROM t", "10000,50006200.00,2"),
        (
            "SELECT * FROM t WHERE litelink_offset IN (1, 10000)",
            "1,B,1.12,2025-01-01T00:00:01.000000Z,2025-01-01T00:00:01.000000Z \
             10000,A,10000.12,2025-01-01T02:46:40.000000Z,2025-01-01T02:46:40.000000Z",
        ),
        ("SELECT count(*) FROM t a JOIN t b ON a.litelink_offset = b.litelink_offset + 1", "9999"),
        ("SELECT litelink_offset FROM t WHERE price = (SELECT max(price) FROM t)", "10000"),
    ]);
}

#[test]
fn erased_and_expired_rows_are_hidden_from_every_query() {
    let mut stream = TestStream::trades(2, 4);
    (stream.offsets.start, stream.erased) = (3, vec![10..11, 6..8, 7..9, 12..13]);
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT litelink_offset FROM t", "3 4 5 9 11"),
        ("SELECT price FROM t", "3.12 4.12 5.12 9.12 11.12"),
        ("SELECT count(*) FROM t", "5"),
        ("SELECT min(litelink_offset), max(litelink_offset), max(price) FROM t", "3,11,11.12"),
        ("SELECT litelink_offset FROM t ORDER BY 1 DESC LIMIT 3", "11 9 5"),
    ]);
}

#[test]
fn as_of_limits_are_inclusive() {
    let database = Database::new(&[("t", &TestStream::trades(2, 4))]);
    for limit in [0, 1, 4, 6, 10, 12, 99] {
        let request = QueryRequest::new("SELECT count(*) AS n FROM t", OutputFormat::Csv);
        let by_offset = QueryRequest { as_of_offset: Some(limit), ..request.clone() };
        let by_time = QueryRequest { as_of_ts_us: Some(START_US + limit * 1_000_000), ..request };
        for request in [by_offset, by_time] {
            assert_eq!(database.run(request).unwrap(), format!("n\n{}\n", limit.min(12)).into_bytes());
        }
    }
}

#[test]
fn logs_are_combined_by_column_name() {
    let first = r#"{"a": {"type": "integer"}, "dropped": {"type": "string"}, "Case": {"type": ["string", "null"]}}"#;
    let second = r#"{"case": {"type": "string"}, "added": {"type": "boolean"}, "a": {"type": "integer"}}"#;
    let row = |offset| format!(r#"{{"case":"new","added":true,"a":{offset}}}"#);
    let stream = TestStream::new(schema(first))
        .file(1, |_| r#"{"a":1,"dropped":"x","Case":"old"}"#.to_owned())
        .file(1, |_| r#"{"a":2,"dropped":"x","Case":null}"#.to_owned())
        .migrate(schema(second))
        .file(1, row)
        .unsealed(1, row);
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT * EXCLUDE (streamcast_ts) FROM t", "1,old,,1 2,,,2 3,new,true,3 4,new,true,4"),
        ("SELECT a FROM t WHERE added IS NULL", "1 2"),
        ("SELECT a FROM t WHERE \"case\" = 'old' OR a = 3", "1 3"),
        ("SELECT count(added), count(\"case\") FROM t", "2,3"),
        (
            "DESCRIBE t",
            "litelink_offset,BIGINT,false case,VARCHAR,true added,BOOLEAN,true a,BIGINT,false \
             streamcast_ts,TIMESTAMPTZ,false",
        ),
    ]);
}

#[test]
fn earlier_rows_have_the_widened_types_in_queries_and_in_pages() {
    let narrow = r#"{"n": {"type": "integer", "format": "int32"}, "px": {"type": "string", "format": "decimal(9,2)"}}"#;
    let wide = r#"{"n": {"type": "integer"}, "px": {"type": "string", "format": "decimal(12,4)"}}"#;
    let stream = TestStream::new(schema(narrow))
        .file(1, |_| r#"{"n":-1,"px":"1.25"}"#.to_owned())
        .migrate(schema(wide))
        .file(1, |_| r#"{"n":5000000000,"px":"0.0125"}"#.to_owned());
    let database = Database::new(&[("t", &stream)]);
    database.assert_rows(&[
        ("SELECT n, px FROM t WHERE px > 1 AND n < 0", "-1,1.2500"),
        ("SELECT n FROM t WHERE px = 0.0125", "5000000000"),
    ]);
    let pages = async { database.source.snapshot("t").await?.into_pages(None).try_collect::<Vec<_>>().await };
    let pages = streamcast_sys::block_on(pages).unwrap().unwrap();
    let rows: Vec<_> = pages.iter().flat_map(|page| page.iter()).map(|row| str::from_utf8(row.2).unwrap()).collect();
    assert_eq!(rows, [r#"{"n":-1,"px":"1.2500"}"#, r#"{"n":5000000000,"px":"0.0125"}"#]);
}

#[test]
fn nested_columns_and_unusual_names_are_equal_in_files_and_unsealed_rows() {
    let columns = r#"{"bids[0].px": {"type": "number"},
        "book": {"type": "object", "required": ["bestBid", "at ns"], "properties": {
            "bestBid": {"type": "string", "format": "decimal(9,2)"}, "at ns": {"type": "integer", "format": "epoch-ns"}}},
        "tags": {"type": "array", "items": {"type": "string"}},
        "times": {"type": "object", "additionalProperties": {"type": "integer", "format": "epoch-s"}},
        "sent": {"type": "string", "format": "date-time"},
        "id": {"type": "string", "contentEncoding": "base16"}}"#;
    let row = |_| {
        r#"{"bids[0].px":1.5,"book":{"bestBid":"2.50","at ns":7},"tags":["x"],"times":{"k":60},"sent":"2025-01-01T00:00:00.000001Z","id":"ab"}"#.to_owned()
    };
    let database = Database::new(&[("t", &TestStream::new(schema(columns)).file(1, row).unsealed(1, row))]);
    let expected = r#"{"bids[0].px":1.5,"book":{"bestBid":"2.50","at ns":"1970-01-01T00:00:00.000000007Z"},"tags":["x"],"times":{"k":"1970-01-01T00:01:00.000000Z"},"sent":"2025-01-01T00:00:00.000001Z","id":"ab"}"#;
    let sql = "SELECT * EXCLUDE (litelink_offset, streamcast_ts) FROM t";
    assert_eq!(database.text(sql, OutputFormat::Ndjson), format!("{expected}\n{expected}\n"));
    for format in OutputFormat::ALL {
        assert_eq!(database.run(QueryRequest::new(sql, format)).map(drop), Ok(()), "{format:?}");
    }
    database.assert_rows(&[
        ("SELECT book.bestbid, tags[1] FROM t WHERE \"bids[0].px\" > 1", "2.50,x 2.50,x"),
        ("SELECT count(*) FROM t WHERE sent > '2025-01-01' AND book.bestBid = 2.5", "2"),
    ]);
}

#[test]
fn schemaless_rows_are_json() {
    let row = |offset| format!(r#"{{"user":{{"name":"u{offset}"}},"n":{offset}}}"#);
    let stream = TestStream::new(Arc::new(Schema::any_object())).file(2, row).unsealed(2, row);
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT entry->'user'->>'name' FROM t WHERE entry->>'n' = '3'", "u3"),
        ("SELECT sum(json_get_int(entry, 'n')), max((entry->>'n')::int) FROM t", "10,4"),
        ("SELECT entry->'user', entry->'n' FROM t LIMIT 1", r#""{""name"":""u1""}",1"#),
    ]);
}

#[test]
fn files_of_other_writers_are_matched_by_name() {
    let mut stream = TestStream::new(schema(r#"{"s": {"type": "string"}, "n": {"type": "integer"}}"#));
    let batch = RecordBatch::try_from_iter([
        ("n", Arc::new(Int32Array::from(vec![7, 8])) as ArrayRef),
        ("streamcast_ts", Arc::new(Int64Array::from(vec![1, 2]))),
        ("s", Arc::new(LargeStringArray::from(vec!["a", "b"]))),
        ("litelink_offset", Arc::new(Int64Array::from(vec![1, 2]))),
    ]);
    let (batch, file) = (batch.unwrap(), tempfile::NamedTempFile::new().unwrap());
    let mut writer = ArrowWriter::try_new(file.as_file(), batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
    stream.offsets.end = 3;
    stream.logs[0].1.push(DataFile {
        uri: format!("file://{}", file.path().display()),
        start: 1,
        end: 3,
        rows: 2,
        size_bytes: file.as_file().metadata().unwrap().len(),
        ts_us: UNKNOWN_TIMESTAMPS,
        split_offsets: Vec::new(),
        columns: Vec::new(),
    });
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT * FROM t WHERE n = 8 AND s = 'b'", "2,b,8,1970-01-01T00:00:00.000002Z"),
        ("SELECT count(*) FROM t WHERE streamcast_ts < '1971-01-01'", "2"),
    ]);
}

#[test]
fn corrupt_or_missing_file_is_an_error_without_its_path() {
    let stream = TestStream::trades(2, 20);
    let (path, sql) = (stream.path(1), "SELECT * FROM t");
    let (original, expected) = (fs::read(path).unwrap(), Database::new(&[("t", &stream)]).rows(sql));
    let assert_fails = |database: &Database| {
        let error = database.error(sql);
        assert!(matches!(error, QueryError::Read { .. }) && !error.to_string().contains('/'), "{error}");
    };
    for position in (4..original.len()).step_by(61) {
        let mut corrupt = original.clone();
        corrupt[position] ^= 1;
        fs::write(path, corrupt).unwrap();
        let database = Database::new(&[("t", &stream)]);
        // A few bytes are unused, such as the name of a checksum's entry.
        match database.run(QueryRequest::new(sql, OutputFormat::Csv)) {
            Ok(_) => assert_eq!(database.rows(sql), expected, "byte {position}"),
            Err(_) => assert_fails(&database),
        }
    }
    fs::write(path, &original).unwrap();
    let database = Database::new(&[("t", &stream)]);
    assert_eq!(database.rows(sql), expected);
    fs::write(path, &original[..original.len() - 1]).unwrap();
    assert_fails(&database);
    fs::remove_file(path).unwrap();
    assert_fails(&database);
    assert!(matches!(database.error("SELECT count(*) FROM t"), QueryError::Read { .. }));
}
