//! Start positions, decoding and the rules of the cursor file.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use streamcast_client::{
    Client, ClientError, InboxError, NewStream, SavedOffsetFileError, SqliteStore, Start, SubscribeError, Subscription,
    TimeBound,
};

use super::{Item, Outcome, item, with_broker};

async fn publish(client: &Client, count: u64) -> Outcome {
    client.publisher("items").connect().await?.send_many((1..=count).map(item)).await?;
    Ok(())
}

async fn next_id(rows: &mut Subscription<Item>) -> u64 {
    rows.recv().await.expect("no error").expect("a row").data.id
}

#[test]
fn ranges_filters_and_columns_select_rows() {
    with_broker(async |_, client| {
        publish(&client, 6).await?;
        let range = |start| client.subscription("items").start(start).until(TimeBound::Ago(0));
        let last = range(Start::Last(2)).connect::<Item>().await?;
        assert_eq!(last.map_ok(|row| row.data).try_collect::<Vec<_>>().await?, [item(5), item(6)]);
        let odd = range(Start::Since(TimeBound::Ago(3_600_000_000))).filter(&json!({"kind": "odd"})).columns(&["id"]);
        let odd = odd.connect::<Box<RawValue>>().await?.map_ok(|row| row.data.to_string());
        assert_eq!(odd.try_collect::<String>().await?, r#"{"id":1}{"id":3}{"id":5}"#);
        Ok(())
    });
}

#[test]
fn latest_values_set_the_cursor_only_when_complete() {
    with_broker(async |broker, client| {
        publish(&client, 6).await?;
        let latest = client.subscription("items").default_start(Start::LatestValues).cursor_file(broker.cursor());
        let mut rows = latest.connect().await?;
        assert_eq!(next_id(&mut rows).await, 5);
        rows.commit().await?;
        assert!(!broker.cursor().exists());
        assert_eq!(next_id(&mut rows).await, 6);
        rows.close().await?;
        assert_eq!(broker.saved_offset(), 6);
        Ok(())
    });
}

#[test]
fn cursor_is_never_ahead_of_the_work() {
    with_broker(async |broker, client| {
        let resume = || client.subscription("items").cursor_file(broker.cursor());
        let mut rows = resume().connect().await?;
        let second = resume().connect::<Item>().await;
        assert!(matches!(second, Err(SubscribeError::Cursor(SavedOffsetFileError::InUse { .. }))));
        publish(&client, 6).await?;
        assert_eq!(next_id(&mut rows).await, 1);
        drop(rows);

        let mut rows = resume().connect().await?;
        assert_eq!(next_id(&mut rows).await, 1, "the row was not handled");
        assert!(!rows.recv_many(4).await?.is_empty());
        while broker.saved_offset() == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(rows);
        assert_eq!(broker.saved_offset(), 1, "the batch was not handled");

        let mut rows = resume().auto_commit(false).connect().await?;
        assert_eq!(next_id(&mut rows).await, 2);
        rows.commit().await?;
        assert_eq!((next_id(&mut rows).await, next_id(&mut rows).await), (3, 4));
        rows.close().await?;
        assert_eq!(broker.saved_offset(), 2);
        Ok(())
    });
}

#[test]
fn cursor_moves_backwards_only_on_request() {
    with_broker(async |broker, client| {
        publish(&client, 6).await?;
        std::fs::write(broker.cursor(), "4")?;
        let resume = || client.subscription("items").cursor_file(broker.cursor());
        let mut rows = resume().start(Start::Offset(1)).connect().await?;
        assert_eq!(next_id(&mut rows).await, 1);
        rows.close().await?;
        let mut rows = resume().connect().await?;
        assert_eq!(next_id(&mut rows).await, 5);
        rows.commit_offset(2).await?;
        rows.close().await?;
        assert_eq!(broker.saved_offset(), 2);
        let other = client.subscription("small").cursor_file(broker.cursor()).connect::<Item>().await;
        assert!(matches!(other, Err(SubscribeError::Client(ClientError::StreamIdMismatch { .. }))), "{other:?}");
        Ok(())
    });
}

#[test]
fn failed_automatic_save_is_reported() {
    with_broker(async |broker, client| {
        let mut rows = client.subscription("items").cursor_file(broker.cursor()).connect::<Item>().await?;
        std::fs::create_dir(broker.cursor().with_extension("new"))?;
        publish(&client, 1).await?;
        next_id(&mut rows).await;
        assert!(matches!(rows.recv().await, Err(SubscribeError::Cursor(SavedOffsetFileError::Write { .. }))));
        Ok(())
    });
}

#[test]
fn undecodable_row_is_reported_in_order_and_not_committed() {
    with_broker(async |broker, client| {
        client.create_stream("any", &NewStream::default()).await?;
        client.insert::<Value>("any", &[json!(item(1)), json!({"other": 1}), json!(item(3))], None).await?;
        let rows = client.subscription("any").default_start(Start::Earliest).cursor_file(broker.cursor());
        let mut rows = rows.connect::<Item>().await?;
        assert_eq!(rows.recv_many(10).await?.len(), 1);
        assert!(matches!(rows.recv_many(10).await, Err(SubscribeError::Decode { offset: Some(2), .. })));
        rows.commit().await?;
        assert_eq!(broker.saved_offset(), 1);
        assert_eq!(next_id(&mut rows).await, 3);
        Ok(())
    });
}

#[test]
fn row_with_the_key_that_serde_json_reserves_does_not_block_an_inbox() {
    with_broker(async |broker, client| {
        let store = SqliteStore::open(broker.directory.path().join("store.db")).await?;
        let inbox = client.inbox("short", "consumer").open(&store).await?;
        let rows = [json!({"a": {streamcast_proto::json::RESERVED_KEY: "1"}}), json!({"a": 2})];
        client.publisher("short").connect().await?.send_many(&rows).await?;
        let refused = inbox.recv::<Value>().await.map(|(row, _)| row);
        assert!(matches!(refused, Err(InboxError::Decode { offset: 1, .. })), "{refused:?}");
        let (raw, tx) = inbox.recv::<Box<RawValue>>().await?;
        assert_eq!(raw.data.get(), rows[0].to_string());
        tx.commit().await?;
        assert_eq!(inbox.recv::<Value>().await?.0.data, rows[1]);
        Ok(())
    });
}

#[test]
fn doubles_arrive_unchanged() {
    with_broker(async |_, client| {
        let mut rows = client.subscription("short").connect::<Value>().await?;
        let sent = json!({"roots": (1..=100).map(|n| f64::from(n).sqrt() * 100.0).collect::<Vec<_>>()});
        client.publisher("short").connect().await?.send(&sent).await?;
        assert_eq!(rows.recv().await?.map(|row| row.data), Some(sent));
        Ok(())
    });
}
