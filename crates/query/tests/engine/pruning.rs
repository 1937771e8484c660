//! Filters, projections and limits reduce what is read.

use std::fs;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_query::{OutputFormat, QueryLimits};
use streamcast_table::ParquetWriteOptions;

use crate::support::{Database, TRADES, TestStream, schema, trade};

/// Returns the rows of a query, and the bytes that it reads once the footers are cached and the checksums verified.
fn measure(database: &Database, sql: &str) -> (String, u64) {
    database.rows(sql);
    let before = database.engine.stats().bytes_read;
    (database.rows(sql), database.engine.stats().bytes_read - before)
}

#[test]
fn filters_skip_files() {
    let stream = TestStream::trades(3, 100);
    // A query fails if it opens one of these.
    [0, 2].into_iter().for_each(|file| fs::remove_file(stream.path(file)).unwrap());
    let database = Database::new(&[("t", &stream)]);
    for filter in [
        "litelink_offset = 150",
        "litelink_offset IN (150, 1000, 1001, 1002, 1003)",
        "price = 150.12",
        "price BETWEEN 150 AND 151",
        "streamcast_ts = '2025-01-01T00:02:30Z'",
        "streamcast_ts = timestamptz '2025-01-01 01:02:30+01:00'",
        "tradeTime >= timestamp '2025-01-01 00:02:30' AND tradeTime < '2025-01-01 00:02:31'",
    ] {
        assert_eq!(database.rows(&format!("SELECT litelink_offset FROM t WHERE {filter}")), "150", "{filter}");
    }
    let plan = database.text("EXPLAIN SELECT * FROM t WHERE litelink_offset = 150", OutputFormat::Table);
    assert!(plan.contains("files=1/3, unsealed_offsets=0") && !plan.contains(".parquet"), "{plan}");
}

#[test]
fn filter_on_an_added_column_skips_earlier_logs() {
    let stream = TestStream::new(schema(TRADES)).file(5, trade).migrate(schema(r#"{"added": {"type": "integer"}}"#));
    let stream = stream.file(2, |offset| format!(r#"{{"added":{offset}}}"#));
    fs::remove_file(stream.path(0)).unwrap();
    assert_eq!(Database::new(&[("t", &stream)]).rows("SELECT sum(added) FROM t WHERE added > 0"), "13");
}

#[test]
fn recent_rows_are_counted_without_reading_the_others() {
    let mut stream = TestStream::new(schema(TRADES));
    // The last ten rows are stamped after the present hour.
    stream.start_us = streamcast_sys::now_us() + (3600 - 20_090) * 1_000_000;
    let stream = stream.file(100, trade).unsealed(20_000, trade);
    fs::remove_file(stream.path(0)).unwrap();
    let database = Database::new(&[("t", &stream)]);
    let count: usize =
        database.rows("SELECT count(*) FROM t WHERE streamcast_ts > now() - interval '5 minutes'").parse().unwrap();
    assert!((3600..=3911).contains(&count), "{count}");
    assert!(stream.unsealed.rows_read.swap(0, Relaxed) <= count + 1);
    assert_eq!(database.rows("SELECT price FROM t WHERE litelink_offset = 101"), "101.12");
    assert!(stream.unsealed.rows_read.swap(0, Relaxed) < 10_000);
}

#[test]
fn latest_rows_are_found_without_reading_old_ones() {
    let stream = TestStream::trades(12, 100);
    fs::remove_file(stream.path(0)).unwrap();
    Database::with_limits(&[("t", &stream)], QueryLimits::default()).assert_rows(&[
        ("SELECT price FROM t ORDER BY litelink_offset DESC LIMIT 2", "1300.12 1299.12"),
        ("SELECT price FROM t ORDER BY streamcast_ts DESC LIMIT 1 OFFSET 150", "1150.12"),
    ]);
}

#[test]
fn filters_skip_row_groups_and_projections_skip_columns() {
    let mut stream = TestStream::new(schema(TRADES));
    stream.options = ParquetWriteOptions::new(&[]).with_max_row_group_bytes(100_000);
    let stream = stream.file(30_000, trade);
    assert!(stream.logs[0].1[0].split_offsets.len() >= 8);
    let database = Database::new(&[("t", &stream)]);
    let (_, all) = measure(&database, "SELECT max(price), max(symbol), max(tradeTime), max(streamcast_ts) FROM t");
    let (rows, filtered) = measure(&database, "SELECT price FROM t WHERE tradeTime = '2025-01-01T01:00:00Z'");
    assert_eq!(rows, "3600.12");
    assert!(filtered > 0 && filtered < all / 6, "{filtered} of {all}");
    assert!(measure(&database, "SELECT max(symbol) FROM t").1 < all / 2);
    assert_eq!(measure(&database, "SELECT count(*) FROM t"), ("30000".to_owned(), 0));
}

#[test]
fn filters_skip_pages() {
    let row = |offset: i64| format!(r#"{{"n":{}}}"#, offset.wrapping_mul(offset).wrapping_mul(0x2545_f491_4f6c_dd1d));
    let stream = TestStream::new(schema(r#"{"n": {"type": "integer"}}"#)).file(120_000, row);
    assert_eq!(stream.logs[0].1[0].split_offsets.len(), 1);
    let database = Database::new(&[("t", &stream)]);
    let (_, all) = measure(&database, "SELECT max(n) FROM t");
    let (rows, filtered) = measure(&database, "SELECT n FROM t WHERE litelink_offset = 100000");
    assert_eq!(format!(r#"{{"n":{rows}}}"#), row(100_000));
    assert!(filtered < all / 2, "{filtered} of {all}");
}

#[test]
fn footer_cache_stays_within_its_limit() {
    let limits = QueryLimits { footer_cache_bytes: 32 << 10, ..QueryLimits::default() };
    let database = Database::with_limits(&[("t", &TestStream::trades(20, 2))], limits);
    assert_eq!(database.engine.stats().footer_cache_bytes, 0);
    let (rows, bytes_read) = measure(&database, "SELECT count(*) FROM t");
    assert!(rows == "42" && bytes_read > 0);
    assert!((1..=32 << 10).contains(&database.engine.stats().footer_cache_bytes));
}
