//! The scenarios of the conformance suite's client tier in which rows leave the broker: catch-up, migrations and
//! retention. Also remote cursors.

use std::mem::ManuallyDrop;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{FutureExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use streamcast_client::{
    AsOf, Client, ClientError, DecodedCloseReason as Reason, HistoryError, NotReplayableReason as Why, QueryError,
    S3Config, Start, SubscribeError, SubscriptionBuilder, TimeBound,
};
use tokio::task::block_in_place;

use crate::reads::{expect_contents, metadata_hint, publish};
use crate::{Outcome, expect_ids, next, refusal, row, rows, server};

/// Rows in the stream `evicted`. They are several pages, and far more than its `max_backlog`.
const EVICTED_ROWS: u64 = 20_000;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn from(client: &Client, stream: &str, offset: u64) -> SubscriptionBuilder {
    client.subscription(stream).start(Start::Offset(offset)).catch_up(true)
}

fn catch_up_error<T>(outcome: Result<T, SubscribeError>) -> Outcome<HistoryError> {
    match outcome {
        Err(SubscribeError::Client(ClientError::CatchUp(error))) => Ok(error),
        other => Err(format!("not a catch-up error: {:?}", other.map(drop)).into()),
    }
}

pub(crate) async fn run(client: &Client) -> Outcome {
    // These two miss all rows, because they are not polled until the rows are evicted.
    let mut reconnecting = client.subscription("evicted").catch_up(true).connect().await?;
    // Dropping a runtime here would panic, and hide the error of an early return.
    let paused = ManuallyDrop::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let lagging_view = block_in_place(|| paused.block_on(client.live_view("evicted").open()))?;
    let migrating_view = client.live_view("m").open().await?;
    let failing_view = client.live_view("m").retry_timeout(Some(Duration::ZERO)).open().await?;
    server("kill")?;
    assert!(matches!(failing_view.wait_for_offset(1).await, Err(HistoryError::Client(_))));
    assert!(matches!(failing_view.snapshot(), Err(HistoryError::Client(_))));
    server("start")?;

    publish(client, "short", rows(1..=50)).await?;
    for first in (1..=EVICTED_ROWS).step_by(5_000) {
        publish(client, "evicted", rows(first..=first + 4_999)).await?;
    }
    let marked = client.publisher("m").exactly_once("p").connect().await?;
    marked.send_many(rows(1..=10)).await?;
    marked.close().await?;
    let mut resumed = from(client, "m", 1).cursor_file("m.offset").connect().await?;
    expect_ids(&mut resumed, 1..=7).await?;
    resumed.close().await?;
    migrating_view.wait_for_offset(10).await?;
    for action in ["stop", "publish short", "publish evicted --evict", "migrate m", "start"] {
        server(action)?;
    }

    publish(client, "evicted", rows(EVICTED_ROWS + 1..=EVICTED_ROWS + 2)).await?;
    // Cancel every call that has to wait.
    for id in 1..=EVICTED_ROWS + 2 {
        let received = loop {
            match next(&mut reconnecting).now_or_never() {
                Some(received) => break received?,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        };
        assert_eq!(received, row(id, None));
    }
    block_in_place(|| paused.block_on(lagging_view.wait_for_offset(EVICTED_ROWS + 2)))?;
    assert_eq!(lagging_view.tail_rows(), 2);
    // The view's connections to the bucket are tasks of that runtime.
    block_in_place(|| {
        paused.block_on(async { expect_contents(&lagging_view.snapshot()?, 1..=EVICTED_ROWS + 2).await })
    })?;
    ManuallyDrop::into_inner(paused).shutdown_background();

    from_tables(client).await?;
    over_eviction(client).await?;
    over_migration(client).await?;
    migrating_view.wait_for_offset(11).await?;
    assert_eq!(migrating_view.tail_rows(), 1);
    expect_contents(&migrating_view.snapshot()?, 1..=11).await?;
    unpublished_gap(client).await
}

async fn from_tables(client: &Client) -> Outcome {
    publish(client, "short", rows(51..=53)).await?;
    for (start, first) in
        [(Start::Offset(1), 1), (Start::Earliest, 1), (Start::Offset(20), 20), (Start::Offset(52), 52)]
    {
        expect_ids(&mut client.subscription("short").start(start).catch_up(true).connect().await?, first..=53).await?;
    }
    let mut filtered = from(client, "short", 1).filter(&json!({"id": [3, 52, 54]})).connect().await?;
    expect_ids(&mut filtered, [3, 52]).await?;
    publish(client, "short", rows(54..=54)).await?;
    expect_ids(&mut filtered, [54]).await
}

async fn over_eviction(client: &Client) -> Outcome {
    std::fs::write("cursor", "10")?;
    let resume = || client.subscription("evicted").cursor_file("cursor");
    assert!(matches!(refusal(resume()).await?, Reason::NotReplayable(Why::Evicted { .. })));
    let mut subscription = resume().catch_up(true).connect().await?;
    expect_ids(&mut subscription, 11..=30).await?;
    subscription.close().await?;
    assert_eq!(std::fs::read_to_string("cursor")?.trim(), "30");
    expect_ids(&mut from(client, "evicted", 0).connect().await?, [1]).await?;
    let filter = json!({"id": [7, 15_000, EVICTED_ROWS + 2]});
    expect_ids(&mut from(client, "evicted", 1).filter(&filter).connect().await?, [7, 15_000, EVICTED_ROWS + 2]).await?;

    let with_metadata = |uri: String| from(client, "evicted", 1).metadata_uri(uri).connect::<Value>();
    let foreign = catch_up_error(with_metadata(metadata_hint(client, "short").await?).await)?;
    assert!(matches!(foreign, HistoryError::StreamIdMismatch { .. }));
    let missing = catch_up_error(with_metadata("file:///nowhere/r.metadata.json".to_owned()).await)?;
    assert!(matches!(missing, HistoryError::Query(QueryError::Read { .. })));
    assert!(matches!(
        catch_up_error(from(client, "evicted", 1).connect_arrow().await)?,
        HistoryError::InvalidRequest(_)
    ));

    // Only a server with the batch API has projections and time ranges.
    if client.describe_stream("evicted").await.is_ok() {
        let mut projected =
            from(client, "evicted", 1).filter(&json!({"id": {"gt": 2}})).columns(&["price"]).connect().await?;
        assert_eq!(next(&mut projected).await?, json!({"price": 3.5}));
        let time_of = async |offset| -> Outcome<TimeBound> {
            let row = from(client, "evicted", offset).connect::<Value>().await?.recv().await?;
            Ok(TimeBound::At(row.and_then(|row| row.ts).ok_or("no row")?))
        };
        let between = client.subscription("evicted").catch_up(true).until(time_of(10_001).await?);
        let mut between = between.start(Start::Since(time_of(5_001).await?)).connect().await?;
        expect_ids(&mut between, 5_001..=10_000).await?;
        assert!(between.recv().await?.is_none());
    }
    Ok(())
}

async fn over_migration(client: &Client) -> Outcome {
    let publisher = client.publisher("m").exactly_once("p").connect().await?;
    assert_eq!(publisher.initial_sequence(), Some(10), "the mark survives the migration");
    assert_eq!(publisher.send(&json!({"id": 11, "extra": "x"})).await?, Some(11));
    let mut subscription = client.subscription("m").cursor_file("m.offset").catch_up(true).connect().await?;
    for expected in rows(8..=10).chain([json!({"id": 11, "price": null, "extra": "x"})]) {
        assert_eq!(next(&mut subscription).await?, expected);
    }
    Ok(())
}

/// The table of `short` ends at offset 51, and a replay starts at 66 at the earliest.
async fn unpublished_gap(client: &Client) -> Outcome {
    publish(client, "short", rows(55..=70)).await?;
    let mut subscription = from(client, "short", 41).connect().await?;
    let latest = client.snapshot("short").as_of(AsOf::Latest).open().await;
    if client.describe_stream("short").await.is_ok() {
        // The batch API serves the rows in between.
        expect_contents(&latest?, 1..=70).await?;
        return expect_ids(&mut subscription, 41..=70).await;
    }
    expect_ids(&mut subscription, 41..=50).await?;
    assert!(matches!(catch_up_error(subscription.recv().await)?, HistoryError::Gap { from: 51, to: 66 }));
    assert!(matches!(latest, Err(HistoryError::Gap { from: 51, to: 66 })));
    Ok(())
}

/// The broker evicts more rows while the first round is being read.
pub(crate) async fn rounds(client: &Client) -> Outcome {
    let publish_and_evict = async |ids| -> Outcome {
        publish(client, "r", rows(ids)).await?;
        ["stop", "publish r --evict", "start"].into_iter().try_for_each(server)
    };
    publish_and_evict(1..=10).await?;
    let mut patient = from(client, "r", 1).catch_up_retries(2).connect().await?;
    let mut impatient = from(client, "r", 1).catch_up_retries(1).connect().await?;
    publish_and_evict(11..=20).await?;
    publish(client, "r", rows(21..=21)).await?;
    expect_ids(&mut patient, 1..=21).await?;
    expect_ids(&mut impatient, 1..=10).await?;
    let error = catch_up_error(impatient.recv().await)?;
    assert!(matches!(error, HistoryError::RetriesExhausted { rounds: 1, offset: 11, earliest: 21 }), "{error}");
    Ok(())
}

/// The server publishes and applies retention by itself.
pub(crate) async fn retention(client: &Client) -> Outcome {
    let view = client.live_view("r").rebase_interval(POLL_INTERVAL).open().await?;
    publish(client, "r", rows(1..=10)).await?;
    view.wait_for_offset(10).await?;
    while view.tail_rows() > 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    expect_contents(&view.snapshot()?, 1..=10).await?;
    // The first retention pass must find the rows expired.
    let ts_us = view.snapshot()?.rows::<Value>().try_next().await?.and_then(|row| row.ts).ok_or("no row")?;
    while UNIX_EPOCH.elapsed()?.as_micros() as i64 <= ts_us + 1_100_000 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for action in ["stop", "publish r --evict", "retain r --max-age 1", "start"] {
        server(action)?;
    }
    while view.snapshot()?.start_offset() < 11 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    expect_contents(&client.snapshot("r").open().await?, []).await?;
    assert_eq!(client.publisher("r").connect().await?.send(&row(11, None)).await?, Some(11));
    let expired = catch_up_error(from(client, "r", 3).connect::<Value>().await)?;
    assert!(matches!(expired, HistoryError::Gap { from: 3, to: 11 }), "{expired}");
    Ok(())
}

/// The bucket has the offset 2 at `CURSOR_URI`, in the Python client's format.
pub(crate) async fn remote_cursor(client: &Client) -> Outcome {
    let uri = std::env::var("CURSOR_URI")?;
    let on = |machine: &str| client.subscription("r").cursor_file(machine).cursor_uri(&uri);
    publish(client, "r", rows(1..=30)).await?;
    for invalid in [
        client.subscription("r").cursor_uri(&uri),
        on("a").cursor_uri("file:///cursor"),
        on("a").cursor_uri("s3://tables/prefix/"),
        on("a").cursor_uri("s3://tables"),
    ] {
        assert!(matches!(invalid.connect::<Value>().await, Err(SubscribeError::InvalidCursorUri(_))));
    }
    // The last upload carries the position to the next machine, and a local file takes precedence.
    for (machine, ids) in [("a", 3..=10), ("b", 11..=15), ("a", 11..=12)] {
        let mut subscription = on(machine).connect().await?;
        assert_eq!(std::fs::read_to_string(machine)?.trim(), (ids.start() - 1).to_string());
        expect_ids(&mut subscription, ids).await?;
        subscription.close().await?;
    }
    let mut running = on("c").cursor_upload_interval(POLL_INTERVAL).connect().await?;
    expect_ids(&mut running, 13..=20).await?;
    running.commit().await?;
    server("await-cursor 20")?;
    drop(running);

    let other = client.subscription("other").cursor_file("d").cursor_uri(&uri).connect::<Value>().await;
    assert!(matches!(other, Err(SubscribeError::Client(ClientError::StreamIdMismatch { .. }))));
    let unreachable =
        S3Config { endpoint: Some("http://127.0.0.1:1".to_owned()), max_retries: 0, ..S3Config::default() };
    let mut subscription = on("e").s3(unreachable).default_start(Start::Earliest).connect().await?;
    expect_ids(&mut subscription, [1]).await?;
    Ok(subscription.close().await?)
}
