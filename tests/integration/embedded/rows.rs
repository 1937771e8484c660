//! In-process sends and subscriptions.

use futures_util::future::try_join_all;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use serde_json::json;
use streamcast_uring::{StartAt, StreamConfig, StreamError};
use tempfile::tempdir;

use super::support::{Row, builder, connect, http, next_text, numbers, rows, schema, take};

#[tokio::test]
async fn local_and_remote_clients_share_a_stream() {
    let root = tempdir().unwrap();
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(numbers()).await.unwrap();
    assert_eq!(stream.send_many(rows(1..3)).await.unwrap(), Some(1..3));
    assert_eq!(stream.send_many(rows([])).await.unwrap(), Some(3..3));
    let (mut remote, mut live) =
        (connect(&broker, "/numbers").await.unwrap(), stream.subscribe(StartAt::Live).unwrap());
    assert!(live.next().now_or_never().is_none(), "a cancelled `next` loses nothing");
    stream.send(&Row { n: 33 }).await.unwrap();
    assert!(next_text(&mut remote).await.contains(r#""n":33"#));
    let mut publisher = connect(&broker, "/numbers?publish").await.unwrap();
    publisher.send(r#"{"n":44}"#.into()).await.unwrap();
    assert_eq!(take(&mut live, 2).await, [(Some(3), 33), (Some(4), 44)]);
    let stats = stream.stats();
    assert_eq!((stats.end_offset, stats.subscribers, stats.publishers), (Some(5), 1, 1));

    let beyond = stream.subscribe::<Row>(StartAt::Offset(9)).unwrap().next().await;
    assert!(matches!(beyond, Some(Err(StreamError::OffsetOutOfRange { offset: 9, earliest: None }))), "{beyond:?}");
    let mistyped: Vec<_> = stream.subscribe::<String>(StartAt::Earliest).unwrap().take(2).collect().await;
    assert!(matches!(mistyped[..], [Err(StreamError::Serde(_)), Err(StreamError::Serde(_))]));
    drop((remote, publisher));
}

#[tokio::test]
async fn row_above_max_row_bytes_is_rejected() {
    let root = tempdir().unwrap();
    let broker = builder(&root).configure(|config| config.max_row_bytes = 100).start().await.unwrap();
    assert_eq!(http(&broker, "POST /v1/streams", "", r#"{"name":"s"}"#).await.0, 201);
    let stream = broker.stream("s").await.unwrap();
    let sent = stream.send(&json!({"s": "x".repeat(51)})).await;
    assert!(matches!(&sent, Err(StreamError::Rejected(reason)) if reason.contains("max_row_bytes")), "{sent:?}");
    assert_eq!(stream.send(&json!({"s": "x".repeat(50)})).await.unwrap(), Some(1));
}

#[tokio::test]
async fn invalid_batch_stores_nothing_and_a_deleted_stream_is_not_replaced() {
    let root = tempdir().unwrap();
    let broker = builder(&root).configure(|config| config.transport_max_bytes = 4_096).start().await.unwrap();
    let declaration = json!({"name": "s", "schema": schema("integer"), "validator": "entry.n > 0"}).to_string();
    assert_eq!(http(&broker, "POST /v1/streams", "", &declaration).await.0, 201);
    let stream = broker.stream("s").await.unwrap();
    for invalid in [json!({"n": "x"}), json!({"n": 0}), json!(1), json!([{"n": 1}])] {
        let sent = stream.send_many([json!({"n": 1}), invalid]).await;
        assert!(matches!(sent, Err(StreamError::Rejected(_))), "{sent:?}");
    }
    assert!(matches!(stream.send_many(rows(1..1_000)).await, Err(StreamError::Rejected(_))));
    assert_eq!(stream.send(&Row { n: 1 }).await.unwrap(), Some(1));

    assert!(http(&broker, "DELETE /v1/streams/s", "", "").await.0 < 300);
    broker.open_stream(StreamConfig::live_only("s")).await.unwrap();
    assert!(matches!(stream.send(&Row { n: 1 }).await, Err(StreamError::NotFound(_))));
}

#[tokio::test]
async fn concurrent_sends_wait_for_a_small_queue_and_arrive_without_gaps() {
    let (root, mut declared) = (tempdir().unwrap(), numbers());
    declared.limits.max_inbound_rows = 100;
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(declared).await.unwrap();
    let mut all = stream.subscribe(StartAt::Earliest).unwrap();
    let sends = try_join_all((0..100).map(|batch| stream.send_many(rows([batch; 20]))));
    let (offsets, received) = tokio::join!(sends, take(&mut all, 2_000));
    let batches = offsets.unwrap().into_iter().zip(0..);
    let mut sent: Vec<_> = batches.flat_map(|(offsets, n)| offsets.unwrap().map(move |at| (Some(at), n))).collect();
    sent.sort_unstable();
    assert_eq!(received, sent);
}

#[tokio::test]
async fn live_only_subscriber_gets_every_row_or_an_error() {
    let (root, mut declared) = (tempdir().unwrap(), StreamConfig::live_only("live").with_schema(schema("integer")));
    declared.limits.max_backlog_frames = 3;
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(declared).await.unwrap();
    assert_eq!((stream.end_offset(), stream.metadata_uri()), (None, None));
    assert!(matches!(stream.subscribe::<Row>(StartAt::Earliest), Err(StreamError::NotDurable(_))));
    assert!(matches!(stream.retire().await, Err(StreamError::NotDurable(_))));
    let (mut fast, mut slow) = (stream.subscribe(StartAt::Live).unwrap(), stream.subscribe(StartAt::Live).unwrap());
    let mut remote = connect(&broker, "/live").await.unwrap();
    for n in 0..6 {
        assert_eq!(stream.send(&Row { n }).await.unwrap(), None);
        assert_eq!(take(&mut fast, 1).await, [(None, n)]);
        assert!(next_text(&mut remote).await.contains(&format!(r#""n":{n}"#)));
    }
    assert_eq!(take(&mut slow, 3).await, [(None, 0), (None, 1), (None, 2)]);
    assert!(matches!(slow.next().await, Some(Err(StreamError::Lagged))));
    drop(remote);
    broker.shutdown().await.unwrap();
    assert!(matches!(fast.next().await, Some(Err(StreamError::Stopped))));
}
