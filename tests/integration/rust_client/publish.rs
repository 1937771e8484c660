//! The publisher's atomicity, numbering, backpressure and failures.

use std::time::Duration;

use futures_util::FutureExt as _;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;
use streamcast_client::{PublishError, Start};

use super::{Item, item, with_broker};

#[test]
fn invalid_or_oversized_batch_stores_nothing() {
    with_broker(async |_, client| {
        let publisher = client.publisher("small").exactly_once("p").connect().await?;
        let mixed = publisher.send_many([json!(item(1)), json!({"id": "x"})]).await;
        assert!(matches!(mixed, Err(PublishError::Rejected(_))), "{mixed:?}");
        assert!(matches!(publisher.send_many((1..100).map(item)).await, Err(PublishError::Rejected(_))));
        assert!(matches!(publisher.send(&[item(1)]).await, Err(PublishError::InvalidRow(_))));
        assert!(publisher.send_many(Vec::<Item>::new()).await?.is_empty());
        assert_eq!(publisher.send_many([item(1)]).await?, [Some(1)]);
        Ok(publisher.close().await?)
    });
}

#[test]
fn batches_are_stored_once_across_kills() {
    with_broker(async |broker, client| {
        let mut rows = client.subscription("items").start(Start::Earliest).connect::<Item>().await?;
        let reader = tokio::spawn(async move {
            for id in 1..=20_000 {
                let row = rows.recv().await.expect("no error").expect("a row");
                assert_eq!((row.offset, row.data), (Some(id), item(id)));
            }
        });
        let publisher = client.publisher("items").exactly_once("p").max_in_flight(8).connect().await?;
        for batch in 0..200 {
            drop(publisher.submit_many((1..=100).map(|row| item(batch * 100 + row))).await?);
            if batch % 50 == 25 {
                broker.restart();
            }
        }
        publisher.close().await?;
        assert_eq!(client.describe_stream("items").await?.end_offset, 20_001);
        Ok(reader.await?)
    });
}

#[test]
fn repeated_input_is_stored_once_and_a_rejection_leaves_a_gap() {
    with_broker(async |broker, client| {
        client.publisher("items").exactly_once("p").connect().await?.send_many((1..=5).map(item)).await?;
        let publisher = client.publisher("items").first_sequence("p", 1).connect().await?;
        publisher.send_many((1..=2).map(item)).await?;
        broker.restart();
        assert_eq!(publisher.send_many((3..=7).map(item)).await?[3..], [Some(6), Some(7)]);
        let invalid = publisher.submit(&json!({"id": "x"})).await?;
        assert!(matches!(publisher.send(&item(9)).await, Err(PublishError::SequenceGap { expected: 8, got: 9 })));
        assert!(matches!(invalid.await, Err(PublishError::Rejected(_))));
        assert_eq!(client.describe_stream("items").await?.end_offset, 8);
        Ok(())
    });
}

#[test]
fn queue_is_bounded_and_fails_after_the_retry_timeout() {
    with_broker(async |broker, client| {
        let waiting = client.publisher("items").max_in_flight(2).retry_timeout(None).connect().await?;
        let failing = client.publisher("items").retry_timeout(Some(Duration::ZERO)).connect().await?;
        broker.kill();
        assert!(matches!(failing.send(&item(1)).await, Err(PublishError::Client(_))));
        let mut acks = Vec::new();
        for id in 1..=20 {
            acks.extend(waiting.submit(&item(id)).now_or_never().transpose()?);
            tokio::task::yield_now().await;
        }
        assert!((2..=4).contains(&acks.len()));
        broker.restart();
        for (ack, offset) in acks.into_iter().zip(1..) {
            assert_eq!(ack.await?, Some(offset));
        }
        Ok(())
    });
}

#[test]
fn storage_failure_is_reported_as_commit_failed() {
    with_broker(async |broker, client| {
        let publisher = client.publisher("items").retry_timeout(Some(Duration::ZERO)).connect().await?;
        let limit = Rlimit { current: Some(1), maximum: Some(1) };
        prlimit(Some(Pid::from_child(&broker.child)), Resource::Fsize, limit)?;
        let outcome = publisher.send(&item(1)).await;
        assert!(matches!(outcome, Err(PublishError::CommitFailed(_))), "{outcome:?}");
        Ok(())
    });
}
