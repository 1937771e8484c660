//! Arrow subscriptions.

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::Int64Type;
use serde_json::json;
use streamcast_client::{ArrowSubscription, ClientError, Start, SubscribeError, TimeBound};

use super::{item, with_broker};

fn column(batch: &RecordBatch, name: &str) -> Vec<i64> {
    batch[name].as_primitive::<Int64Type>().values().to_vec()
}

async fn next_ids(batches: &mut ArrowSubscription, count: usize) -> Vec<i64> {
    let mut ids = Vec::new();
    while ids.len() < count {
        ids.extend(column(&batches.recv().await.expect("no error").expect("a batch"), "id"));
    }
    ids
}

#[test]
fn batches_resume_after_a_restart_and_from_the_cursor() {
    with_broker(async |broker, client| {
        let cursor = broker.cursor();
        let subscribe = || client.subscription("items").cursor_file(&cursor).default_start(Start::Earliest);
        client.insert("items", &[item(1), item(2)], None).await?;
        let mut batches = subscribe().connect_arrow().await?;
        assert_eq!(next_ids(&mut batches, 2).await, [1, 2]);
        broker.restart();
        client.insert("items", &[item(3), item(4)], None).await?;
        assert_eq!(next_ids(&mut batches, 2).await, [3, 4]);
        batches.close().await?;
        assert_eq!(broker.saved_offset(), 4);
        client.insert("items", &[item(5)], None).await?;
        assert_eq!(next_ids(&mut subscribe().connect_arrow().await?, 1).await, [5]);
        Ok(())
    });
}

#[test]
fn batches_have_the_selected_rows_and_columns() {
    with_broker(async |_, client| {
        client.insert("items", &[item(1), item(2), item(3)], None).await?;
        let odd = client.subscription("items").filter(&json!({"kind": "odd"})).columns(&["id"]);
        let mut odd = odd.start(Start::Earliest).until(TimeBound::Ago(0)).connect_arrow().await?;
        let batch = odd.recv().await?.ok_or("no batch")?;
        assert_eq!((column(&batch, "litelink_offset"), batch.num_columns()), (vec![1, 3], 3));
        assert!(odd.recv().await?.is_none());

        let mut latest = client.subscription("items").start(Start::LatestValues).connect_arrow().await?;
        client.insert("items", &[item(4)], None).await?;
        assert_eq!(next_ids(&mut latest, 3).await, [2, 3, 4]);
        Ok(())
    });
}

#[test]
fn start_beyond_the_replay_limit_is_refused() {
    with_broker(async |_, client| {
        client.insert("short", &[item(1), item(2), item(3)], None).await?;
        let refused = client.subscription("short").start(Start::Offset(1)).connect_arrow().await;
        assert!(matches!(refused, Err(SubscribeError::Client(ClientError::Closed(close))) if close.code == 4416));
        Ok(())
    });
}
