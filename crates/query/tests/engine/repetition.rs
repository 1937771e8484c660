//! Operators cannot exhaust memory by copying one large value into many rows.

use streamcast_query::{QueryError, QueryLimits};

use crate::support::{Database, TestStream, schema};

/// One row with a list of 400 kB and a string of 550 kB.
const LARGE: &str = "(SELECT array_agg(value) AS l, string_agg('aaaaaaaaaa', ',') AS s FROM range(50000))";

/// `wide` has 9,000 rows of 4 kB. `skewed` has one row of 1 MB, followed by 3,000 short rows.
fn database(memory_bytes: usize) -> Database {
    let stream = || TestStream::new(schema(r#"{"n": {"type": "integer"}, "s": {"type": "string"}}"#));
    let row = |n: i64, bytes: usize| format!(r#"{{"n":{n},"s":"{}"}}"#, "x".repeat(bytes));
    let wide = (0..18).fold(stream(), |stream, _| stream.file(500, |n| row(n, 4000)));
    let skewed = stream().file(3001, |n| row(n, if n == 1 { 1_000_000 } else { 1 }));
    let limits = QueryLimits { memory_bytes, threads: 2, ..QueryLimits::default() };
    Database::with_limits(&[("wide", &wide), ("skewed", &skewed)], limits)
}

#[test]
fn repeating_a_large_value_fails() {
    let database = database(64 << 20);
    for sql in [
        "SELECT max(cardinality(l) + value) FROM ? a, range(8192)",
        "SELECT min(s), count(*) FROM ? a, range(8192) GROUP BY value % 2",
        "SELECT max(cardinality(l) + value) FROM range(8192) LEFT JOIN ? a ON value < cardinality(l)",
        "SELECT max(cardinality(l) + value) FROM ? a JOIN range(8192) ON value / 9999 = length(s) % 1",
        "SELECT x, value FROM (SELECT {'k': [l]} AS x FROM ?) a, range(8192)",
        "SELECT x, value FROM (SELECT map([s], [l]) AS x FROM ?) a, range(8192)",
        "SELECT max(upper(a.s)), max(b.n) FROM skewed a JOIN skewed b ON a.n / 9999 = b.n / 9999",
        "SELECT max(cardinality(l) + u) FROM (SELECT l, unnest(l) AS u FROM ?)",
        "SELECT max(length(s) + u) FROM (SELECT s, unnest(unnest([l])) AS u FROM ?)",
        "SELECT max(length(CASE WHEN value > 0 THEN (SELECT s FROM ?) END)) FROM range(8192)",
        "SELECT (SELECT l FROM ?), value FROM range(8192)",
        "SELECT first_value(s) OVER (ORDER BY n) FROM skewed",
        "SELECT max(repeat('x', CASE WHEN value = 0 THEN 1000000 ELSE 1 END)) OVER () FROM range(8192)",
        &format!("SELECT '{}', value FROM range(8192)", "x".repeat(60_000)),
    ] {
        let error = database.error(&sql.replace('?', LARGE));
        assert!(matches!(&error, QueryError::ResourceLimit(why) if why.contains("repeat large")), "{sql}: {error:?}");
    }
}

#[test]
fn ordinary_rows_and_few_copies_pass_with_the_lowest_limit() {
    let large = |sql: &str| sql.replace('?', LARGE);
    database(16 << 20).assert_rows(&[
        ("SELECT count(*), max(length(s) + value) FROM range(100) JOIN wide ON n % 100 = value", "9000,4099"),
        ("SELECT max(length(s) + value) FROM (SELECT s FROM wide WHERE n = 1) a, range(9000)", "12999"),
        ("SELECT count(*), max(length(s) + u) FROM (SELECT s, unnest([1, 2, 3, n]) AS u FROM wide)", "36000,13000"),
        ("SELECT max(length(p)) FROM (SELECT lag(s) OVER () AS p FROM wide WHERE n <= 500)", "4000"),
        ("SELECT count(*) FROM wide WHERE s = (SELECT max(s) FROM wide)", "9000"),
        ("SELECT max(length(s) + r) FROM (SELECT s, row_number() OVER (ORDER BY n) AS r FROM skewed)", "1000001"),
        ("SELECT max(length(s) + m) FROM skewed, (SELECT max(n) AS m FROM skewed) b", "1003001"),
        (&large("SELECT count(u) FROM (SELECT unnest(l) AS u FROM ?)"), "50000"),
        (&large("SELECT max(cardinality(l) + value) FROM ? a, range(10)"), "50009"),
        (&large("SELECT length((SELECT s FROM ?))"), "549999"),
    ]);
}
