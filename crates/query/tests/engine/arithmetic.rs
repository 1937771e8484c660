//! Decimal overflow, signed zeros and the units of timestamps.

use streamcast_query::QueryError;

use crate::support::{Database, TestStream, schema};

fn decimals(value: &str) -> Database {
    let columns = r#"{"p": {"type": "string", "format": "decimal"}, "k": {"type": "integer"}}"#;
    let row = |_| format!(r#"{{"p":"{value}.000000000000000000","k":1}}"#);
    Database::new(&[("t", &TestStream::new(schema(columns)).file(4, row).unsealed(4, row))])
}

#[test]
fn wide_decimals_are_exact() {
    let scaled = |whole: &str, scale: usize| format!("{whole}.{}", "0".repeat(scale));
    decimals("9").assert_rows(&[
        ("SELECT sum(p * p) FROM t", &scaled("648", 36)),
        ("SELECT sum(p * p) FROM t GROUP BY k", &scaled("648", 36)),
        ("SELECT sum(p * p) OVER () FROM t LIMIT 1", &scaled("648", 36)),
        (
            "SELECT max(s) FROM (SELECT sum(p * p) OVER (ORDER BY litelink_offset ROWS 2 PRECEDING) s FROM t)",
            &scaled("243", 36),
        ),
        ("SELECT p * p * 2 FROM t LIMIT 1", &scaled("162", 36)),
        ("SELECT p * p * p - p + 0.5 > k FROM t LIMIT 1", "true"),
        ("SELECT sum(p), count(DISTINCT k) FROM t", &format!("{},1", scaled("72", 18))),
        (
            "SELECT sum(p), sum(DISTINCT k) FROM t HAVING sum(p * p) > 647.5 AND sum(p * p) > sum(p)",
            &format!("{},1", scaled("72", 18)),
        ),
        ("SELECT round(sum(p * p), 2), sum(p * p)::decimal(18,2) FROM t", "648.00,648.00"),
        ("SELECT sum(DISTINCT p) FROM t", &scaled("9", 18)),
        ("SELECT round(sum(p * p) / sum(p), 9), round(avg(p * p), 9), sum(k), avg(k) FROM t", "9.0,81.0,8,1.0"),
    ]);
}

#[test]
fn decimal_overflow_is_an_error() {
    let database = decimals("60000000000000000000");
    database.assert_rows(&[("SELECT (p + p)::varchar FROM t LIMIT 1", "120000000000000000000.000000000000000000")]);
    for expression in ["sum(p)", "sum(p * p)", "sum(p * p) OVER ()", "p + p", "p * 2", "p * p * p", "p * p * 3"] {
        let error = database.error(&format!("SELECT {expression} FROM t"));
        assert!(matches!(error, QueryError::Invalid(_)), "{expression}: {error:?}");
    }
}

#[test]
fn powers_logarithms_and_averages_are_doubles() {
    Database::new(&[("t", &TestStream::trades(0, 1))]).assert_rows(&[
        ("SELECT round(power(price, 2), 9), round(pow(price, -1), 9), power(2, -1) FROM t", "1.2544,0.892857143,0.5"),
        ("SELECT round(log(price), 9), round(log(2, price), 9) FROM t", "0.049218023,0.163498732"),
        ("SELECT round(sqrt(price), 9), round(ln(price), 9) FROM t", "1.058300524,0.113328685"),
        ("SELECT avg(x::decimal(18,2)) FROM (VALUES (1), (1), (2)) v(x)", "1.3333333333333333"),
    ]);
}

#[test]
fn negative_zero_equals_zero() {
    let stream = TestStream::new(schema(r#"{"f": {"type": "number"}}"#));
    let stream = ["-0.0", "0.0", "1.0"].iter().fold(stream, |stream, f| stream.file(1, |_| format!(r#"{{"f":{f}}}"#)));
    Database::new(&[("t", &stream)]).assert_rows(&[
        ("SELECT f FROM t WHERE f = 0", "-0.0 0.0"),
        ("SELECT count(*) FROM t WHERE f >= 0", "3"),
        ("SELECT count(*) FROM t WHERE f < 0 OR -f > 0", "0"),
        ("SELECT count(*) FROM t WHERE f IN (0, 2, 3, 4, 5)", "2"),
        ("SELECT count(*) FROM t WHERE f::float BETWEEN 0 AND 0.5", "2"),
        ("SELECT f, count(*) FROM t GROUP BY f ORDER BY f", "0.0,2 1.0,1"),
        ("SELECT f, count(*) FROM t GROUP BY ROLLUP (f) ORDER BY f", "0.0,2 1.0,1 ,3"),
        ("SELECT DISTINCT -f FROM t ORDER BY 1", "-1.0 0.0"),
        ("SELECT count(DISTINCT f), count(DISTINCT -f) FROM t", "2,2"),
        ("SELECT count(DISTINCT f) FROM t", "2"),
        ("SELECT count(*) FROM t a JOIN t b USING (f)", "5"),
        ("SELECT count(*) FROM t WHERE f NOT IN (SELECT f FROM t WHERE litelink_offset = 1)", "1"),
        ("SELECT count(*) OVER (PARTITION BY f), rank() OVER (ORDER BY f) FROM t ORDER BY 2", "2,1 2,1 1,3"),
        ("SELECT count(*) FROM t a WHERE EXISTS (SELECT 1 FROM t b WHERE b.f = -a.f)", "2"),
        ("SELECT count(*) FROM t WHERE f = (SELECT min(f) FROM t)", "2"),
        ("SELECT * FROM (SELECT f FROM t UNION SELECT -f FROM t) ORDER BY 1", "-1.0 0.0 1.0"),
        (
            "SELECT a.f, b.f FROM t a LEFT JOIN t b ON a.f = b.f AND b.litelink_offset = 2 ORDER BY a.litelink_offset",
            "-0.0,0.0 0.0,0.0 1.0,",
        ),
        ("SELECT -0.0 = 0.0, round(-0.1) < 0", "true,false"),
    ]);
}

#[test]
fn timestamps_are_not_truncated_to_the_unit_of_a_column() {
    let columns = r#"{"s": {"type": "integer", "format": "epoch-s"}, "ms": {"type": "integer", "format": "epoch-ms"}}"#;
    let row = |offset: i64| format!(r#"{{"s":{offset},"ms":{}}}"#, offset * 1000 + 500);
    let database = Database::new(&[("t", &TestStream::new(schema(columns)).file(1, row).file(2, row))]);
    for (filter, count) in [
        ("s + interval '500 milliseconds' > s", "3"),
        ("ms - interval '1 microsecond' < ms", "3"),
        ("s + interval '500 milliseconds' = ms AND s < ms AND coalesce(ms, s) = ms", "3"),
        ("s >= '1970-01-01 00:00:01.5'", "2"),
        ("s < timestamp '1970-01-01 00:00:01.5'", "1"),
        ("s = '1970-01-01 00:00:01.5'", "0"),
        ("s = '1970-01-01 00:00:01'", "1"),
        ("s BETWEEN '1970-01-01 00:00:01.5' AND '1970-01-01 00:00:03'", "2"),
        ("s < '9999-01-01' AND streamcast_ts < '9999-01-01' AND ms > '1970-01-01 00:00' AND s < now()", "3"),
    ] {
        database.assert_rows(&[(&format!("SELECT count(*) FROM t WHERE {filter}"), count)]);
    }
    database.assert_rows(&[
        (
            "SELECT count(*) OVER (ORDER BY s RANGE interval '1500 milliseconds' PRECEDING), rank() OVER (ORDER BY s)
             FROM t ORDER BY s",
            "1,1 2,2 2,3",
        ),
        (
            "SELECT max(date_bin('1500 milliseconds', s)) FROM t WHERE litelink_offset = 2",
            "1970-01-01T00:00:01.500000Z",
        ),
    ]);
}

#[test]
fn a_cast_to_timestamp_gives_the_local_time() {
    Database::new(&[("t", &TestStream::trades(0, 1))]).assert_rows(&[(
        "SELECT (tradeTime AT TIME ZONE 'America/New_York')::timestamp::varchar, tradeTime::timestamp::varchar FROM t",
        "2024-12-31T19:00:01,2025-01-01T00:00:01",
    )]);
}
