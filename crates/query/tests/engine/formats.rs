//! Encodings of results.

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Int64Type};
use arrow::ipc::reader::StreamReader;
use bytes::Bytes;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use streamcast_query::{OutputFormat, QueryRequest};

use crate::support::{Database, TestStream};

const VALUES: &str = r#"SELECT * FROM (VALUES (1, 'a,"b"', 1.5::decimal(4,2), [0.5::double], 'inf'::double),
    (-20, '', NULL, NULL, 2.0)) AS v (n, s, d, l, f)"#;

#[test]
fn text_formats() {
    let database = Database::new(&[]);
    let json = concat!(
        r#"{"columns":[{"name":"n","type":"BIGINT"},{"name":"s","type":"VARCHAR"},{"name":"d","type":"DECIMAL(4,2)"},"#,
        r#"{"name":"l","type":"DOUBLE[]"},{"name":"f","type":"DOUBLE"}],"#,
        r#""rows":[[1,"a,\"b\"","1.50",[0.5],"Infinity"],[-20,"",null,null,2.0]]}"#,
        "\n"
    );
    assert_eq!(database.text(VALUES, OutputFormat::Json), json);
    let csv = "n,s,d,l,f\n1,\"a,\"\"b\"\"\",1.50,[0.5],Infinity\n-20,\"\",,,2.0\n";
    assert_eq!(database.text(VALUES, OutputFormat::Csv), csv);
    let table = [
        "  n | s     |    d | l     |        f",
        "----+-------+------+-------+---------",
        "  1 | a,\"b\" | 1.50 | [0.5] | Infinity",
        "-20 |       | NULL | NULL  |      2.0",
        "(2 rows)\n",
    ];
    assert_eq!(database.text(VALUES, OutputFormat::Table), table.join("\n"));
    assert!(database.text("SELECT chr(27) AS c", OutputFormat::Table).contains(r"\u{1b}"));
    let same_names = "SELECT * FROM (SELECT 1 AS n) a, (SELECT 2 AS n) b";
    assert_eq!(database.text(same_names, OutputFormat::Ndjson), "{\"n\":1,\"n_1\":2}\n");
    let empty = "{\"columns\":[{\"name\":\"n\",\"type\":\"BIGINT\"}],\"rows\":[]}\n";
    assert_eq!(database.text("SELECT 1 AS n WHERE false", OutputFormat::Json), empty);
}

#[test]
fn text_cannot_pass_for_a_formula_or_a_row() {
    let database = Database::new(&[]);
    let sql = r#"SELECT '=1+1' AS "@a", ' -x' AS b, 'a;=1' AS c, -5 AS n, -0.5 AS d"#;
    assert_eq!(database.text(sql, OutputFormat::Csv), "'@a,b,c,n,d\n'=1+1,\"' -x\",\"a;=1\",-5,-0.5\n");
    assert_eq!(database.text(sql, OutputFormat::RawCsv), "@a,b,c,n,d\n=1+1,\" -x\",\"a;=1\",-5,-0.5\n");
    let table = database.text("SELECT 'a' || chr(10) || 'b' || chr(8232) AS c", OutputFormat::Table);
    assert_eq!(table.lines().nth(2), Some(r"a\nb\u{2028}"));
    let plan = database.text("EXPLAIN SELECT 1", OutputFormat::Table);
    assert!(plan.lines().count() > 5 && !plan.contains(r"\n"), "{plan}");
}

#[test]
fn every_format_encodes_computed_types() {
    let database = Database::new(&[("t", &TestStream::trades(1, 1))]);
    let sql = "SELECT NULL, now(), current_date, streamcast_ts - tradeTime, interval '1 day', {a: symbol}, [symbol],
        tradeTime AT TIME ZONE 'Asia/Tokyo', to_timestamp_seconds(1), time '01:02:03', symbol::bytea FROM t";
    for format in OutputFormat::ALL {
        assert_eq!(database.run(QueryRequest::new(sql, format)).map(drop), Ok(()), "{format:?}");
    }
}

#[test]
fn results_of_many_chunks_decode() {
    let database = Database::new(&[("t", &TestStream::trades(1, 10_000))]);
    let bytes = |format| Bytes::from(database.run(QueryRequest::new("SELECT * FROM t", format)).unwrap());
    let arrow: Vec<_> = StreamReader::try_new(&bytes(OutputFormat::Arrow)[..], None).unwrap().collect();
    let parquet = ParquetRecordBatchReader::try_new(bytes(OutputFormat::Parquet), 1024).unwrap().collect();
    for batches in [arrow, parquet] {
        let batches: Vec<RecordBatch> = batches.into_iter().map(Result::unwrap).collect();
        assert_eq!(batches[0].column(1).data_type(), &DataType::Utf8);
        assert_eq!(batches[0].column(2).data_type(), &DataType::Decimal128(18, 2));
        let offsets = batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec());
        assert!(offsets.eq(1..=20_000));
    }
    let json = database.text("SELECT * FROM t", OutputFormat::Json);
    let json: serde_json::Value = streamcast_proto::json::deserialize(&json).unwrap();
    assert_eq!(json["rows"].as_array().unwrap().len(), 20_000);
    assert_eq!(database.text("SELECT * FROM t", OutputFormat::Table).lines().count(), 20_003);
}
