//! Starting and stopping brokers, and opening and managing streams.

use std::time::Duration;

use futures_util::StreamExt as _;
use serde_json::json;
use streamcast_uring::{BrokerBuilder, IngestOptions, RetentionLimits, StartAt, StreamConfig, StreamError, block_on};
use tempfile::tempdir;

use super::support::{Row, builder, code, numbers, rows, schema, take};

#[test]
fn sync_program_starts_from_a_file_and_drop_stops_the_broker() {
    let directory = tempdir().unwrap();
    let file = directory.path().join("streamcast.toml");
    std::fs::write(&file, "listen = '127.0.0.1:0'\nroot = 'data'\n[[stream]]\nname = 's'\ndurable = true\n").unwrap();
    for offset in 1..3 {
        let broker = BrokerBuilder::from_file(&file).unwrap().start_blocking().unwrap();
        assert!(BrokerBuilder::from_file(&file).unwrap().start_blocking().is_err(), "the data root is locked");
        let stream = block_on(broker.stream("s")).unwrap();
        assert_eq!(stream.send_blocking(&Row { n: 7 }).unwrap(), Some(offset));
        let mut subscription = stream.subscribe::<Row>(StartAt::Offset(offset)).unwrap();
        assert_eq!(subscription.next_blocking().unwrap().unwrap().row, Row { n: 7 });
        drop(broker);
        assert!(matches!(stream.send_blocking(&Row { n: 8 }), Err(StreamError::Stopped)));
        assert!(matches!(subscription.next_blocking(), Some(Err(StreamError::Stopped))));
        assert!(subscription.next_blocking().is_none());
        assert_eq!(stream.end_offset(), Some(offset + 1));
    }
}

#[tokio::test]
async fn shutdown_keeps_exactly_the_acknowledged_rows() {
    let root = tempdir().unwrap();
    let broker = builder(&root).stream(numbers()).start().await.unwrap();
    let stream = broker.stream("numbers").await.unwrap();
    let mut live = stream.subscribe::<Row>(StartAt::Live).unwrap();
    let sender = tokio::spawn(async move {
        let mut last = 0;
        loop {
            match stream.send(&Row { n: 1 }).await {
                Ok(offset) => last = offset.unwrap(),
                Err(error) => return (last, error),
            }
        }
    });
    take(&mut live, 5).await;
    broker.shutdown().await.unwrap();
    let (last, error) = sender.await.unwrap();
    assert!(matches!(error, StreamError::Stopped), "{error}");
    let broker = builder(&root).start().await.unwrap();
    assert_eq!(broker.stream("numbers").await.unwrap().end_offset(), Some(last + 1));
}

#[tokio::test]
async fn declarations_are_checked_against_the_data_root() {
    let root = tempdir().unwrap();
    let broker = builder(&root).start().await.unwrap();
    assert!(matches!(broker.stream("numbers").await, Err(StreamError::NotFound(_))));
    code(broker.open_stream(StreamConfig { sort_by: vec!["x".to_owned()], ..numbers() }).await);
    code(broker.open_stream(StreamConfig::durable("../x")).await);
    broker.create_stream(numbers()).await.unwrap().send(&Row { n: 1 }).await.unwrap();
    broker.shutdown().await.unwrap();

    let broker = builder(&root).start().await.unwrap();
    assert!(matches!(broker.create_stream(numbers()).await, Err(StreamError::AlreadyExists(_))));
    code(broker.open_stream(numbers().with_schema(schema("string"))).await);
    code(broker.open_stream(StreamConfig::live_only("numbers")).await);
    for declared in [numbers(), numbers(), StreamConfig::durable("numbers")] {
        let stream = broker.open_stream(declared).await.unwrap();
        assert_eq!(stream.end_offset(), Some(2));
        assert!(matches!(stream.send(&json!({"n": "x"})).await, Err(StreamError::Rejected(_))));
    }
}

#[tokio::test]
async fn stream_is_restored_only_as_declared() {
    let directory = tempdir().unwrap();
    let published = format!("file://{}/tables", directory.path().display());
    let declared = StreamConfig { published: Some(published.clone()), ..numbers() };
    let old = builder(directory.path().join("old")).start().await.unwrap();
    let stream = old.open_stream(declared.clone()).await.unwrap();
    stream.send_many(rows(1..4)).await.unwrap();
    assert!(stream.metadata_uri().unwrap().ends_with("/numbers.metadata.json"));
    old.shutdown().await.unwrap();

    let new = builder(directory.path().join("new")).start().await.unwrap();
    code(new.restore_stream(declared.clone().with_schema(schema("string")), &published, false).await);
    assert!(matches!(new.stream("numbers").await, Err(StreamError::NotFound(_))));
    new.restore_stream(declared.clone(), &published, false).await.unwrap();
    let stream = new.restore_stream(declared, &published, false).await.unwrap();
    let offset = stream.send(&Row { n: 4 }).await.unwrap();
    let mut all = stream.subscribe(StartAt::Earliest).unwrap();
    assert_eq!(take(&mut all, 4).await, [(Some(1), 1), (Some(2), 2), (Some(3), 3), (offset, 4)]);
}

#[tokio::test]
async fn handles_and_subscriptions_continue_across_operations() {
    let (root, files) = (tempdir().unwrap(), tempdir().unwrap());
    let broker = builder(&root).start().await.unwrap();
    let stream = broker.open_stream(numbers()).await.unwrap();
    let reader =
        tokio::spawn(stream.subscribe::<Row>(StartAt::Live).unwrap().map(|it| it.unwrap().row).collect::<Vec<_>>());
    let wider =
        json!({"properties": {"n": {"type": "integer"}, "m": {"type": ["integer", "null"]}}, "required": ["n"]});
    let send = async {
        for n in 1..=100 {
            assert_eq!(stream.send(&Row { n }).await.unwrap(), Some(n as u64));
        }
    };
    assert!(tokio::join!(send, stream.migrate(wider, None)).1.unwrap());
    stream.send(&json!({"n": 101, "m": 1})).await.unwrap();

    let file = files.path().join("rows.csv");
    std::fs::write(&file, "n,m\n102,\nx,\n").unwrap();
    code(stream.ingest(&file, IngestOptions::default()).await);
    std::fs::write(&file, "n,m\n102,\n103,5\n").unwrap();
    assert_eq!(stream.ingest(&file, IngestOptions::default()).await.unwrap(), 2);
    assert_eq!(stream.flush().await.unwrap(), 104);

    code(stream.retain(RetentionLimits { max_bytes: Some(0), ..RetentionLimits::default() }).await);
    stream.retain(RetentionLimits { max_age: Some(Duration::from_secs(86_400)), max_bytes: None }).await.unwrap();
    assert_eq!(stream.retire().await.unwrap(), 104);
    assert!(matches!(stream.send(&Row { n: 0 }).await, Err(StreamError::Retired(_))));
    assert_eq!(reader.await.unwrap(), rows(1..=103));
    stream.revive().await.unwrap();
    assert_eq!(stream.send(&Row { n: 0 }).await.unwrap(), Some(104));
}
