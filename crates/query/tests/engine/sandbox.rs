//! A query can read nothing but its streams, and cannot exhaust the process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use streamcast_query::{OutputFormat, QueryError, QueryLimits, QueryRequest};

use crate::support::{Database, TestStream};

/// Queries that do not end, and whose operators never wait for a table.
const ENDLESS: [&str; 6] = [
    "SELECT max(m) FROM (SELECT approx_median(value) OVER (ORDER BY value) + count(*) OVER (ORDER BY value ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING) AS m FROM range(4000000))",
    "SELECT max(value) FROM generate_series(1, 9000000000000000000)",
    "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r) SELECT max(n) FROM r",
    "SELECT max(a.value + b.value) FROM range(999999) a, range(999999) b",
    "SELECT count(*) FROM range(999999) a JOIN range(999999) b ON a.value + b.value < 0",
    "SELECT count(*) FROM range(999999) a JOIN range(999999) b ON a.value / 999999 = b.value / 999999 AND a.value + b.value < 0",
];

#[track_caller]
fn wait_until_idle(database: &Database, sql: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while database.engine.stats().running > 0 || database.engine.stats().memory_bytes > 0 {
        assert!(Instant::now() < deadline, "still running: {sql}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn statements_cannot_write_or_name_files() {
    let stream = TestStream::trades(1, 1);
    let (database, file) = (Database::new(&[("t", &stream)]), stream.path(0).display());
    let target = stream.path(0).with_file_name("copy.csv");
    for sql in [
        format!("COPY t TO '{}'", target.display()),
        format!("EXPLAIN ANALYZE COPY t TO '{}'", target.display()),
        format!("CREATE EXTERNAL TABLE x STORED AS PARQUET LOCATION '{file}'"),
        format!("SELECT * FROM '{file}'"),
        format!("SELECT * FROM \"file://{file}\""),
        format!("SELECT * FROM read_parquet('{file}')"),
        "SELECT * INTO x FROM t".to_owned(),
        "CREATE VIEW x AS SELECT 1".to_owned(),
        "WITH x AS (SELECT * FROM t) INSERT INTO t SELECT * FROM x".to_owned(),
        "DELETE FROM t".to_owned(),
        "DROP TABLE t".to_owned(),
        "SET datafusion.execution.batch_size = 1".to_owned(),
        "SHOW ALL".to_owned(),
        "SELECT * FROM information_schema.df_settings".to_owned(),
        "SELECT 1; SELECT 2".to_owned(),
        String::new(),
    ] {
        let error = database.error(&sql);
        assert!(matches!(error, QueryError::Invalid(_) | QueryError::UnknownTable(_)), "{sql}: {error:?}");
    }
    assert!(!target.exists());
}

#[test]
fn every_named_stream_needs_a_grant() {
    let stream = TestStream::trades(1, 1);
    let database = Database::new(&[("t", &stream), ("hidden", &stream), ("range", &stream)]);
    let run = |sql: &str| {
        let may_read = Arc::new(|stream: &str, _| stream.starts_with('t'));
        database.run(QueryRequest { may_read, ..QueryRequest::new(sql, OutputFormat::Csv) })
    };
    for template in [
        "SELECT * FROM ?",
        "DESCRIBE ?",
        "EXPLAIN SELECT * FROM ?",
        "SELECT (SELECT count(*) FROM ?) FROM t",
        "SELECT * FROM t WHERE EXISTS (SELECT 1 FROM ?)",
        "SELECT * FROM t UNION ALL SELECT * FROM ?",
        "WITH ? AS (SELECT * FROM ?) SELECT * FROM ?",
    ] {
        for name in ["hidden", "HIDDEN", "absent"] {
            assert_eq!(run(&template.replace('?', name)), Err(QueryError::Forbidden(name.to_owned())), "{template}");
        }
    }
    assert!(run("SELECT * FROM range").is_err() && run("SELECT * FROM range(1)").is_ok());
    assert_eq!(run("SELECT * FROM tt"), Err(QueryError::UnknownTable("tt".to_owned())));
    assert_eq!(run("SHOW TABLES").unwrap(), b"name\nt\n");
}

#[test]
fn timeout_stops_the_work() {
    let timeout = Duration::from_millis(700);
    let database = Database::with_limits(&[], QueryLimits { timeout, threads: 2, ..QueryLimits::default() });
    for sql in ENDLESS {
        assert_eq!(database.error(sql), QueryError::Timeout(timeout), "{sql}");
        wait_until_idle(&database, sql);
    }
}

#[test]
fn dropping_a_query_stops_the_work() {
    let limits = QueryLimits { timeout: Duration::MAX, ..QueryLimits::default() };
    let database = Database::with_limits(&[], limits);
    for sql in ENDLESS {
        let query = database.engine.execute(database.source.clone(), QueryRequest::new(sql, OutputFormat::Csv));
        let cancelled =
            streamcast_sys::block_on(async { tokio::time::timeout(Duration::from_millis(700), query).await });
        assert!(cancelled.unwrap().is_err(), "{sql}");
        wait_until_idle(&database, sql);
    }
}

#[test]
fn queries_beyond_the_concurrency_limit_are_refused() {
    let database = Database::with_limits(&[], QueryLimits { max_concurrent: 1, ..QueryLimits::default() });
    let request = QueryRequest::new("SELECT * FROM range(9000000000000000000)", OutputFormat::Csv);
    let unread = streamcast_sys::block_on(database.engine.execute(database.source.clone(), request)).unwrap().unwrap();
    assert_eq!(database.error("SELECT 1"), QueryError::Busy("1 queries are already running".to_owned()));
    drop(unread);
    wait_until_idle(&database, "the unread query");
    assert_eq!(database.rows("SELECT 1"), "1");
}

#[test]
fn large_sorts_spill_or_fail() {
    let directory = tempfile::tempdir().unwrap();
    let sql = "SELECT value FROM range(3000000) ORDER BY value % 1000, value OFFSET 2999999";
    let limits = QueryLimits { memory_bytes: 24 << 20, ..QueryLimits::default() };
    assert!(matches!(Database::with_limits(&[], limits.clone()).error(sql), QueryError::ResourceLimit(_)));
    let limits = QueryLimits { spill_directory: Some(directory.path().join("spill")), ..limits };
    assert_eq!(Database::with_limits(&[], limits.clone()).rows(sql), "2999999");
    assert_eq!(Database::with_limits(&[], QueryLimits { threads: 2, ..limits.clone() }).rows(sql), "2999999");
    let error = Database::with_limits(&[], QueryLimits { max_spill_bytes: 1 << 20, ..limits }).error(sql);
    assert!(matches!(error, QueryError::ResourceLimit(_)), "{error:?}");
}

/// Returns `levels` nested common table expressions, each of which applies `step` to the one called `?`.
fn chain(first: &str, step: &str, levels: usize, last: &str) -> String {
    let steps: String =
        (1..=levels).map(|n| format!(", c{n} AS ({})", step.replace('?', &format!("c{}", n - 1)))).collect();
    format!("WITH c0 AS ({first}){steps} {}", last.replace('?', &format!("c{levels}")))
}

#[test]
fn queries_that_would_exhaust_memory_or_the_stack_fail() {
    let database = Database::with_limits(&[], QueryLimits { memory_bytes: 16 << 20, ..QueryLimits::default() });
    let listed = [
        "SELECT repeat('x', 1000000000)",
        "SELECT repeat(value::text, 100000) FROM range(100000)",
        "SELECT lpad('x', 1000000000), rpad('x', 1000000000)",
        "SELECT replace(repeat('x', 60000), 'x', repeat('y', 60000))",
        "SELECT regexp_replace(repeat('x', 60000), '', repeat('y', 60000), 'g')",
        "SELECT array_to_string(string_to_array(repeat('x', 9000), NULL), repeat('y', 60000))",
        "SELECT range(1000000000000)",
        "SELECT array_repeat(1, 1000000000000)",
        "SELECT list_resize([1], 1000000000000)",
        "SELECT arrow_cast(NULL, 'FixedSizeBinary(2000000000)') FROM range(9999)",
        "SELECT NULL::bigint[2000000000] FROM range(9999)",
        "SELECT approx_percentile_cont(value, 0.5, 1000000000000) FROM range(9)",
        "SELECT regexp_like('x', '\\w{200}' || value) FROM range(9999)",
        "SELECT array_agg(value) OVER (ORDER BY value) FROM range(999999)",
        "SELECT max(s) FROM (SELECT sum(value) OVER () AS s FROM range(1000000000000))",
        "SELECT max(s) FROM (SELECT lead(value, 900000000) OVER () AS s FROM range(1000000000000))",
        "SELECT array_agg(value) FROM range(1000000000000)",
        "WITH RECURSIVE r AS (SELECT 'x' AS s UNION ALL SELECT s || s FROM r) SELECT max(length(s)) FROM r",
        "WITH RECURSIVE r AS (SELECT [1] AS s UNION ALL SELECT s || s FROM r) SELECT max(cardinality(s)) FROM r",
    ];
    let generated = [
        format!("SELECT 1{}", "+1".repeat(30_000)),
        format!("SELECT 1{}", "+1".repeat(2900)),
        format!("SELECT {}1{}", "(".repeat(2000), ")".repeat(2000)),
        format!("SELECT 1{}", " UNION SELECT 1".repeat(1400)),
        format!("SELECT 1 FROM range(1){}", ", range(1)".repeat(1000)),
        format!("SELECT '{}'", "x".repeat(70_000)),
        format!("SELECT 1 FROM range(1) GROUP BY CUBE (value{})", ", value".repeat(40)),
        format!("SELECT {}value{} FROM range(1)", "coalesce(".repeat(40), ", 1)".repeat(40)),
        chain("SELECT 'x' AS s", "SELECT s || s AS s FROM ?", 45, "SELECT * FROM ?"),
        chain("SELECT 1 AS n", "SELECT * FROM ? UNION ALL SELECT * FROM ?", 45, "SELECT * FROM ?"),
        chain("SELECT value AS n FROM range(9)", "SELECT n + n AS n FROM ?", 45, "SELECT * FROM ? WHERE n > 1"),
    ];
    for sql in listed.map(str::to_owned).into_iter().chain(generated) {
        let error = database.error(&sql);
        assert!(matches!(error, QueryError::ResourceLimit(_) | QueryError::Invalid(_)), "{sql:.200}: {error:?}");
    }
}

#[test]
fn queries_within_the_limits_run() {
    let limits = QueryLimits { memory_bytes: 16 << 20, ..QueryLimits::default() };
    let symbols: Vec<String> = (0..3000).map(|n| n.to_string()).collect();
    Database::with_limits(&[], limits).assert_rows(&[
        (&format!("SELECT value{} FROM range(1)", "+1".repeat(190)), "190"),
        (&format!("SELECT 1{}", " UNION SELECT 1".repeat(90)), "1"),
        (&format!("SELECT count(*) FROM range(9) WHERE value IN ({})", symbols.join(",")), "9"),
        (
            "SELECT repeat('ab', 2) || lpad('7', 3, '0'), concat('a', 1, NULL), concat_ws('-', 'a', 'b')",
            "abab007,a1,a-b",
        ),
        ("SELECT replace(value::text, '1', 'x'), regexp_replace('ab', 'b', 'c'), [1, 2][2] FROM range(1, 2)", "x,ac,2"),
        ("SELECT array_to_string([1] || [2], '+'), to_char(date '2025-01-02', '%d'), repeat(NULL, 2)", "1+2,02,"),
        ("SELECT max(length(repeat(value::text, 5) || 'x')) FROM range(500000)", "31"),
        ("SELECT max(s) FROM (SELECT lag(value) OVER () AS s FROM range(1000000))", "999998"),
        ("SELECT value % 2 FROM range(9) GROUP BY 1 ORDER BY max(value) DESC LIMIT 1000000000000", "0 1"),
        ("WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 9) SELECT sum(n) FROM r", "45"),
    ]);
}

#[test]
fn arbitrary_statements_are_answered_or_invalid() {
    const WORDS: &[&str] = &[
        "t",
        "price",
        "symbol",
        "tradeTime",
        "*",
        ",",
        "(",
        ")",
        "1",
        "0.5",
        "'x'",
        "+",
        "/",
        "=",
        "||",
        "->>",
        "NULL",
        "FROM t",
        "WHERE",
        "max(",
        "AS",
        "ORDER BY",
        "GROUP BY",
        "LIMIT",
        "[",
        "]",
        "::",
        "\"",
        "é",
        "SELECT",
    ];
    let database = Database::new(&[("t", &TestStream::trades(1, 2))]);
    proptest!(|(words in prop::collection::vec(prop::sample::select(WORDS), 1..7))| {
        let result = database.run(QueryRequest::new(format!("SELECT {} FROM t", words.join(" ")), OutputFormat::Json));
        prop_assert!(matches!(result, Ok(_) | Err(QueryError::Invalid(_) | QueryError::UnknownTable(_))), "{result:?}");
    });
}
