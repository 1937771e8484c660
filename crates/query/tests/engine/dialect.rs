//! Identifiers, numbers and time.

use streamcast_query::{OutputFormat, QueryError};

use crate::support::{Database, TestStream, schema};

#[test]
fn identifiers_ignore_case_unless_that_is_ambiguous() {
    let trades = TestStream::trades(1, 2);
    let (upper, lower) = (TestStream::trades(0, 1), TestStream::trades(0, 2));
    let database = Database::new(&[("Trades", &trades), ("x", &lower), ("X", &upper), ("btc-usd", &lower)]);
    database.assert_rows(&[
        ("SELECT count(TRADETIME), count(\"tradetime\"), max(trades.Price) FROM TRADES", "4,4,4.12"),
        ("WITH Recent AS (SELECT T.symbol AS Sym FROM trades t) SELECT max(SYM) FROM recent", "B"),
        ("SELECT (SELECT count(*) FROM X), (SELECT count(*) FROM x)", "1,2"),
        ("SELECT price AS \"Close\" FROM \"BTC-usd\" ORDER BY CLOSE DESC;", "2.12 1.12"),
        ("SELECT COUNT(*) AS Total FROM trades GROUP BY symbol HAVING total > 1", "2 2"),
        ("SHOW TABLES", "Trades X btc-usd x"),
    ]);
    let header =
        database.text("SELECT TRADETIME, max(price), COUNT(*) AS vwap FROM trades GROUP BY ALL", OutputFormat::Csv);
    assert_eq!(header.lines().next(), Some("tradeTime,max(price),vwap"));
    assert_eq!(database.error("SELECT * FROM a.b"), QueryError::UnknownTable("a.b".to_owned()));
}

#[test]
fn minute_bars_are_exact() {
    let bars = |bucket: &str| {
        format!(
            "SELECT {bucket} AS minute, first_value(price ORDER BY litelink_offset) AS open, max(price) AS high,
                    last_value(price ORDER BY litelink_offset) AS close, sum(price), count(*)
             FROM t WHERE symbol = 'A' GROUP BY minute ORDER BY minute"
        )
    };
    let expected = "2025-01-01T00:00:00.000000Z,2.12,58.12,58.12,873.48,29 \
                    2025-01-01T00:01:00.000000Z,60.12,100.12,100.12,1682.52,21";
    Database::new(&[("t", &TestStream::trades(3, 25))]).assert_rows(&[
        (&bars("date_bin(interval '1 minute', streamcast_ts)"), expected),
        (&bars("date_bin('1 minute', tradeTime)"), expected),
        (&bars("date_trunc('minute', tradeTime)"), expected),
        ("SELECT price - lag(price) OVER (ORDER BY tradeTime) FROM t ORDER BY tradeTime LIMIT 2", r#""" 1.00"#),
        ("SELECT symbol, price FROM t QUALIFY row_number() OVER (PARTITION BY symbol ORDER BY price DESC) = 1 ORDER BY 1", "A,100.12 B,99.12"),
        ("SELECT count(*) FILTER (WHERE symbol = 'A'), median(litelink_offset::double) FROM t", "50,50.5"),
    ]);
}

#[test]
fn reference_examples_hold() {
    let columns = r#"{"sizes": {"type": "object", "additionalProperties": {"type": "integer"}}}"#;
    let stream = TestStream::new(schema(columns)).file(1, |_| r#"{"sizes":{"key":7}}"#.to_owned());
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT sizes['key'], sizes['key'] / 2 FROM t", "7,3"),
        (r#"SELECT json_get_float('{"x":1.5}', 'x'), json_get_bool('{"x":true}', 'x')"#, "1.5,true"),
        ("SELECT coalesce(n, 0) FROM (VALUES (NULL), (1), (2)) v(n) ORDER BY n DESC", "2 1 0"),
    ]);
}

#[test]
fn literals_take_the_type_of_the_other_operand() {
    let columns = r#"{"d": {"type": "string", "format": "decimal(30,8)"}, "f": {"type": "number", "format": "float"},
        "big": {"type": "number"}}"#;
    let row = |_| r#"{"d":"64000.12000000","f":0.10000000149011612,"big":1e300}"#.to_owned();
    Database::new(&[("t", &TestStream::new(schema(columns)).file(1, row))]).assert_rows(&[
        ("SELECT d = 64000.12, d IN (1.5, 64000.12), d BETWEEN 64000.12 AND 64000.12 FROM t", "true,true,true"),
        (
            "SELECT d * 0.1, d + -0.12, d / 4, d < big, big > 1.5, f = 0.1 FROM t",
            "6400.012000000,64000.00000000,16000.03,true,true,true",
        ),
        ("SELECT round(sum(d * d * 1000) / sum(d), 2) FROM t", "64000120.0"),
    ]);
}
