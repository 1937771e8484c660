//! The read scenarios of the conformance suite's client tier: snapshots, SQL, filters, tails and live views.
//!
//! Stream `d` has rows 1 to 50 in its table and 51 to 60 only at the broker, `e` is empty, `m` was migrated at offset
//! 21, and `sorted` has a `sort_by` column.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use serde_json::{Value, json};
use streamcast_client::arrow::array::{AsArray as _, RecordBatch};
use streamcast_client::arrow::datatypes::Int64Type;
use streamcast_client::arrow::json::WriterBuilder;
use streamcast_client::arrow::json::writer::JsonArray;
use streamcast_client::{AsOf, Client, HistoryError, QueryError, RecordBatches, Row, Snapshot, Start};

use crate::{Outcome, expect_ids, replay, server};

const TOTALS: &str = "SELECT count(*) n, sum(id)::bigint s, count(DISTINCT litelink_offset) d FROM log";

fn row(i: u64) -> Value {
    let unless = |divisor: u64, value: Value| if i.is_multiple_of(divisor) { Value::Null } else { value };
    json!({
        "id": i, "side": i % 2, "price": i as f64 * 1.5, "f": unless(7, json!(i as f64 / 4.0)),
        "ok": i.is_multiple_of(3), "name": unless(5, json!(format!("n{}é", i % 4))),
        "h": unless(4, json!(format!("{i:04x}"))), "p": unless(6, json!({"x": i as f64 / 2.0, "y": null})),
        "m": unless(2, json!({"b": i, "a": 1})),
        "l": if i.is_multiple_of(3) { json!([]) } else { json!(["x", null, i.to_string()]) },
    })
}

pub(crate) async fn publish(client: &Client, stream: &str, rows: impl IntoIterator<Item = Value>) -> Outcome {
    let publisher = client.publisher(stream).connect().await?;
    publisher.send_many(rows).await?;
    Ok(publisher.close().await?)
}

pub(crate) async fn metadata_hint(client: &Client, stream: &str) -> Outcome<String> {
    let subscription = client.subscription(stream).connect::<Value>().await?;
    Ok(subscription.greeting().metadata_hint.clone().ok_or("no hint")?)
}

#[expect(clippy::disallowed_methods, reason = "the input is trusted")]
pub(crate) async fn to_json(batches: RecordBatches) -> Outcome<Value> {
    let mut writer = WriterBuilder::new().with_explicit_nulls(true).build::<_, JsonArray>(Vec::new());
    writer.write(&batches.read_all().await?)?;
    writer.finish()?;
    Ok(serde_json::from_slice(&writer.into_inner())?)
}

/// Checks that `snapshot` has each of `ids` once, as both id and offset, in SQL, in a scan and as rows.
pub(crate) async fn expect_contents(snapshot: &Snapshot, ids: impl IntoIterator<Item = u64>) -> Outcome {
    let ids: Vec<u64> = ids.into_iter().collect();
    let sum = (!ids.is_empty()).then(|| ids.iter().sum::<u64>());
    assert_eq!(to_json(snapshot.sql(TOTALS).await?).await?, json!([{"n": ids.len(), "s": sum, "d": ids.len()}]));
    assert_eq!(offsets(&snapshot.scan().execute().await?.read_all().await?), ids);
    let rows: Vec<Row<Value>> = snapshot.rows().try_collect().await?;
    assert!(rows.iter().all(|row| row.offset == row.data["id"].as_u64()));
    assert_eq!(rows.iter().filter_map(|row| row.offset).collect::<Vec<_>>(), ids);
    Ok(())
}

fn offsets(batch: &RecordBatch) -> Vec<u64> {
    batch["litelink_offset"].as_primitive::<Int64Type>().values().iter().map(|offset| offset.unsigned_abs()).collect()
}

fn odd(ids: RangeInclusive<u64>) -> impl Iterator<Item = u64> {
    ids.filter(|id| id % 2 == 1)
}

pub(crate) async fn run(client: &Client) -> Outcome {
    publish(client, "d", (1..=50).map(row)).await?;
    publish(client, "sorted", (1..=9).map(row)).await?;
    publish(client, "m", (1..=20).map(|i| json!({"id": i, "old": format!("o{i}")}))).await?;
    for action in ["stop", "publish d", "publish sorted", "migrate m", "start"] {
        server(action)?;
    }
    publish(client, "d", (51..=60).map(row)).await?;
    publish(client, "m", (21..=30).map(|i| json!({"id": i, "new": f64::from(i) / 2.0}))).await?;

    let hint = metadata_hint(client, "d").await?;
    let snapshot = Snapshot::builder(&hint).open().await?;
    snapshot_extent(client, &snapshot).await?;
    scan_equals_published(&snapshot).await?;
    rows_equal_replay(client, &snapshot).await?;
    sql(&snapshot).await?;
    filters(&snapshot).await?;
    offset_range(&snapshot).await?;
    as_of_offset(client, &hint).await?;
    broker_tail_latest(client).await?;
    as_of_time(&snapshot, &hint).await?;
    nothing_published_yet(client).await?;
    migrated_union(client).await?;
    expect_contents(&client.snapshot("sorted").open().await?, 1..=9).await?;
    refusals(client, &hint).await?;
    live_view(client).await?;
    live_view_over_tables(client).await?;
    catch_up_is_not_needed(client).await
}

async fn snapshot_extent(client: &Client, snapshot: &Snapshot) -> Outcome {
    assert_eq!((snapshot.start_offset(), snapshot.end_offset()), (1, 51));
    let plain_copy = replay(client, "d").await?.greeting().metadata.clone().ok_or("no metadata")?;
    assert_eq!(Snapshot::builder(plain_copy).open().await?.end_offset(), 51);
    Ok(())
}

async fn scan_equals_published(snapshot: &Snapshot) -> Outcome {
    let batches = snapshot.scan().execute().await?;
    let names: Vec<String> = batches.schema().fields().iter().map(|field| field.name().clone()).collect();
    assert_eq!(names.join(" "), "litelink_offset id side price f ok name h p m l streamcast_ts");
    let types: Vec<String> = batches.schema().fields().iter().map(|field| field.data_type().to_string()).collect();
    assert_eq!(types[..8].join(" "), "Int64 Int64 Int32 Float64 Float32 Boolean Utf8 Binary");
    let names: Vec<&str> = names[1..11].iter().map(String::as_str).collect();
    assert_eq!(to_json(snapshot.scan().columns(&names).execute().await?).await?, Value::from_iter((1..=50).map(row)));
    Ok(())
}

async fn rows_equal_replay(client: &Client, snapshot: &Snapshot) -> Outcome {
    let (rows, mut subscription) =
        (snapshot.rows::<Value>().try_collect::<Vec<_>>().await?, replay(client, "d").await?);
    assert_eq!(rows.len(), 50);
    for row in rows {
        assert_eq!(Some(row), subscription.recv().await?);
    }
    let mismatch = snapshot.rows::<String>().try_next().await;
    assert!(matches!(mismatch, Err(HistoryError::Decode { offset: 1, .. })));
    Ok(())
}

async fn sql(snapshot: &Snapshot) -> Outcome {
    let aggregate = "SELECT side, count(*) n, sum(price) s, max(name) x FROM log GROUP BY side ORDER BY side";
    let expected = json!([{"side": 0, "n": 25, "s": 975.0, "x": "n2é"}, {"side": 1, "n": 25, "s": 937.5, "x": "n3é"}]);
    assert_eq!(to_json(snapshot.sql(aggregate).await?).await?, expected);
    let nested =
        "SELECT p.x px, m['b'] b, array_length(l) n, h FROM log WHERE litelink_offset BETWEEN 3 AND 6 ORDER BY id";
    let expected = json!([
        {"px": 1.5, "b": 3, "n": 0, "h": "0003"}, {"px": 2.0, "b": null, "n": 3, "h": null},
        {"px": 2.5, "b": 5, "n": 3, "h": "0005"}, {"px": null, "b": null, "n": 0, "h": "0006"},
    ]);
    assert_eq!(to_json(snapshot.sql(nested).await?).await?, expected);
    let scan = snapshot.scan().columns(&["litelink_offset", "name"]).filter("side = 1 AND price > 60");
    let expected = odd(41..=49).map(|i| json!({"litelink_offset": i, "name": row(i)["name"]}));
    assert_eq!(to_json(scan.execute().await?).await?, Value::from_iter(expected));
    Ok(())
}

async fn filters(snapshot: &Snapshot) -> Outcome {
    let cases: [(&[&str], Vec<u64>); 9] = [
        (&["id = 7"], vec![7]),
        (&["price >= 60.0", "price < 63.0"], vec![40, 41]),
        (&["id IN (1, 50, 99)"], vec![1, 50]),
        (&["side != 0"], odd(1..=50).collect()),
        (&["id > 1000"], vec![]),
        (&["f = 2.25"], vec![9]),
        (&["ok"], (3..=48).step_by(3).collect()),
        (&["litelink_offset > 47"], vec![48, 49, 50]),
        (&["name = 'n3é'"], vec![3, 7, 11, 19, 23, 27, 31, 39, 43, 47]),
    ];
    for (conditions, expected) in cases {
        let scan = conditions.iter().fold(snapshot.scan(), |scan, condition| scan.filter(condition));
        assert_eq!(offsets(&scan.execute().await?.read_all().await?), expected, "{conditions:?}");
    }
    Ok(())
}

async fn offset_range(snapshot: &Snapshot) -> Outcome {
    expect_contents(&snapshot.range(10..13), 10..13).await?;
    expect_contents(&snapshot.range(..3), 1..3).await?;
    expect_contents(&snapshot.range(49..), 49..=50).await?;
    expect_contents(&snapshot.range(60..70), []).await
}

async fn as_of_offset(client: &Client, hint: &str) -> Outcome {
    let published = Snapshot::builder(hint).as_of(AsOf::Offset(20)).open().await?;
    assert_eq!(published.end_offset(), 21);
    expect_contents(&published, 1..=20).await?;
    let offline = Snapshot::builder(hint).as_of(AsOf::Offset(55)).open().await;
    assert!(matches!(offline, Err(HistoryError::OffsetUnavailable { offset: 55, end_offset: 51 })));

    let with_tail = client.snapshot("d").as_of(AsOf::Offset(55)).open().await?;
    expect_contents(&with_tail, 1..=55).await?;
    let columns = ["id", "side", "price", "f", "ok", "name", "h", "p", "m", "l"];
    let tail = with_tail.range(53..55).scan().columns(&columns).execute().await?;
    assert_eq!(to_json(tail).await?, json!([row(53), row(54)]));
    let beyond = client.snapshot("d").as_of(AsOf::Offset(1000)).open().await;
    assert!(matches!(beyond, Err(HistoryError::OffsetUnavailable { offset: 1000, end_offset: 61 })));
    Ok(())
}

async fn broker_tail_latest(client: &Client) -> Outcome {
    let latest = client.snapshot("d").as_of(AsOf::Latest).max_tail(10);
    let snapshot = latest.clone().open().await?;
    assert_eq!(snapshot.end_offset(), 61);
    expect_contents(&snapshot, 1..=60).await?;
    let counts = snapshot.sql("SELECT sum(f) f, count(h) h, count(m) m FROM log").await?;
    assert_eq!(to_json(counts).await?, json!([{"f": 394.5, "h": 45, "m": 30}]));
    assert!(matches!(latest.max_tail(9).open().await, Err(HistoryError::TailTooLong { published_end: 51, .. })));
    Ok(())
}

async fn as_of_time(snapshot: &Snapshot, hint: &str) -> Outcome {
    // All published rows were sent in one batch.
    let ts_us = snapshot.range(50..).rows::<Value>().try_next().await?.and_then(|row| row.ts).ok_or("no row")?;
    let at = |ts_us| Snapshot::builder(hint).as_of(AsOf::Time(ts_us)).open();
    expect_contents(&at(ts_us).await?, 1..=50).await?;
    expect_contents(&at(ts_us - 1).await?, []).await?;
    assert!(matches!(at(ts_us + 3_600_000_000).await, Err(HistoryError::TimeUnavailable { .. })));
    Ok(())
}

async fn nothing_published_yet(client: &Client) -> Outcome {
    let snapshot = client.snapshot("e").open().await?;
    let rows = snapshot.scan().execute().await?.read_all().await?;
    assert_eq!((snapshot.end_offset(), rows.num_rows(), rows.num_columns()), (1, 0, 12));
    Ok(())
}

async fn migrated_union(client: &Client) -> Outcome {
    let snapshot = client.snapshot("m").as_of(AsOf::Latest).open().await?;
    expect_contents(&snapshot, 1..=30).await?;
    let counts = snapshot.sql("SELECT count(old) o, count(new) w FROM log").await?;
    assert_eq!(to_json(counts).await?, json!([{"o": 20, "w": 10}]));
    let around = snapshot.range(20..22).scan().columns(&["old", "new"]).execute().await?;
    assert_eq!(to_json(around).await?, json!([{"old": "o20", "new": null}, {"old": null, "new": 10.5}]));
    Ok(())
}

async fn refusals(client: &Client, hint: &str) -> Outcome {
    use HistoryError::{InvalidRequest, NoTables, Query, StreamIdMismatch};
    assert!(matches!(client.snapshot("e").metadata_uri(hint).open().await, Err(StreamIdMismatch { .. })));
    assert!(matches!(client.live_view("lv").open().await, Err(NoTables(_))));
    assert!(matches!(Snapshot::builder(hint).as_of(AsOf::Latest).open().await, Err(InvalidRequest(_))));
    let missing = Snapshot::builder(hint.replace("d.metadata", "x.metadata")).open().await;
    assert!(matches!(missing, Err(Query(QueryError::Read { .. }))));
    let invalid = client.snapshot("d").open().await?.sql("SELECT nothing FROM log").await;
    assert!(matches!(invalid, Err(Query(QueryError::Invalid(_)))));
    for filter in [json!({"name": null}), json!({"h": "0001"}), json!({"id": {"gt": 1}}), json!({"zz": 1})] {
        assert!(matches!(client.live_view("d").filter(&filter).open().await, Err(InvalidRequest(_))), "{filter}");
    }
    Ok(())
}

async fn live_view(client: &Client) -> Outcome {
    publish(client, "v", (1..=10).map(row)).await?;
    let view = client.live_view("v").open().await?;
    let from_now = client.live_view("v").start_now().open().await?;
    let from_later = client.live_view("v").start_offset(15).open().await?;
    let small = client.live_view("v").max_tail(12).open().await?;
    let before = view.snapshot()?;
    let ts_us = before.range(10..).rows::<Value>().try_next().await?.and_then(|row| row.ts).ok_or("no row")?;
    view.wait_for_time(ts_us - 1).await?;
    assert!(tokio::time::timeout(Duration::from_millis(20), view.wait_for_time(ts_us)).await.is_err());

    // The Python server forwards these rows as they are, with a column left out.
    let sparse = |mut row: Value| {
        row.as_object_mut().and_then(|row| row.remove("name"));
        row
    };
    publish(client, "v", (11..=20).map(row).map(sparse)).await?;
    view.wait_for_time(ts_us).await?;
    for (view, first) in [(&view, 1), (&from_now, 11), (&from_later, 15)] {
        view.wait_for_offset(20).await?;
        expect_contents(&view.snapshot()?, first..=20).await?;
    }
    expect_contents(&before, 1..=10).await?;
    assert!(matches!(small.wait_for_offset(20).await, Err(HistoryError::TailTooLong { max_tail: 12, .. })));
    assert!(matches!(small.sql(TOTALS).await, Err(HistoryError::TailTooLong { .. })));

    let filtered = client.live_view("v").filter(&json!({"side": 1})).open().await?;
    publish(client, "v", (21..=23).map(row)).await?;
    filtered.wait_for_offset(23).await?;
    expect_contents(&filtered.snapshot()?, odd(1..=23)).await
}

async fn live_view_over_tables(client: &Client) -> Outcome {
    let view = client.live_view("d").open().await?;
    assert_eq!((view.end_offset(), view.tail_rows()), (61, 10));
    expect_contents(&view.snapshot()?, 1..=60).await?;
    let filter = json!({"name": ["n3é", "it's \\"], "ok": true, "price": [4.5, 10.5, 76.5]});
    expect_contents(&client.live_view("d").filter(&filter).open().await?.snapshot()?, [3, 51]).await
}

async fn catch_up_is_not_needed(client: &Client) -> Outcome {
    let subscription = client.subscription("d").start(Start::Offset(58)).catch_up(true);
    expect_ids(&mut subscription.metadata_uri("file:///nowhere/d.metadata.json").connect().await?, 58..=60).await
}
