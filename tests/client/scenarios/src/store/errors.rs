//! Rollbacks, cancellation, and the errors of stores, outboxes and inboxes.

use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use streamcast_client::{Client, InboxError, OutboxError, Start, StoreError, StoreOptions};

use super::context::{Context, TestDatabase, process, until};
use crate::{Outcome, row, server};

macro_rules! assert_fails {
    ($result:expr, $error:pat) => {
        let result = $result;
        assert!(matches!(result, Err($error)), "{result:?}");
    };
}

pub(super) async fn transactions<D: TestDatabase>(t: &Context<D>) -> Outcome {
    t.execute("CREATE TABLE work (n BIGINT PRIMARY KEY); INSERT INTO work VALUES (0)").await?;
    t.publish(1..=2).await?;
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);

    // A drop undoes the input, the work and the output, and returns the sequence number.
    let (_, mut tx) = inbox.recv::<Value>().await?;
    D::execute(&tx, "INSERT INTO work VALUES (1)").await?;
    outbox.send(&mut tx, &row(99, None)).await?;
    drop(tx);
    process(&inbox, 1..=1).await?;
    assert_eq!(t.enqueue(&outbox, 1..=1).await?[0].seq, 1);

    // A transaction that the database has aborted neither enqueues nor reports a commit.
    for is_sending in [false, true] {
        let (_, mut tx) = inbox.recv::<Value>().await?;
        // A conflict that aborts a SQLite transaction, and a syntax error in PostgreSQL.
        assert!(D::execute(&tx, "INSERT OR ROLLBACK INTO work VALUES (0)").await.is_err());
        if is_sending {
            assert_fails!(
                outbox.send(&mut tx, &row(99, None)).await,
                OutboxError::Store(StoreError::TransactionAborted)
            );
        }
        assert_fails!(tx.commit().await, StoreError::TransactionAborted);
    }

    // Calls are cancelled at successive await points.
    for polls in 1..8 {
        drop(poll_at_most(polls, inbox.recv::<Value>()).await);
        let mut tx = t.store.transaction().await?;
        if poll_at_most(polls, outbox.send(&mut tx, &row(99, None))).await.is_none() {
            assert_fails!(tx.commit().await, StoreError::TransactionAborted);
        } else {
            tx.rollback().await?;
        }
    }
    process(&inbox, 2..=2).await?;
    t.enqueue(&outbox, 2..=2).await?;
    outbox.flush().await?;
    assert_eq!(t.integer("SELECT count(*) FROM work").await?, 1);
    t.expect_output(1..=2).await?;
    inbox.close().await;
    outbox.close().await?;

    // Wait for the last transaction of the background tasks, so that opening another store is not delayed.
    t.store.transaction().await?.rollback().await?;
    let store = t.open(StoreOptions::default().create_tables(false).busy_timeout(Duration::from_millis(500))).await?;
    let held = store.transaction().await?;
    assert_fails!(store.transaction().await, StoreError::Busy(_));
    held.rollback().await?;

    t.execute("UPDATE streamcast_schema SET streamcast_version = 2").await?;
    assert_fails!(t.open(StoreOptions::default()).await, StoreError::NewerSchema(2));
    t.execute("DROP TABLE streamcast_schema").await?;
    assert!(t.open(StoreOptions::default().create_tables(false)).await.is_err());
    Ok(())
}

/// Polls `future` at most `polls` times, each time after it was woken, and then drops it.
async fn poll_at_most<T>(mut polls: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| {
        polls -= 1;
        match future.poll_unpin(cx) {
            std::task::Poll::Pending if polls == 0 => None.into(),
            polled => polled.map(Some),
        }
    })
    .await
}

pub(super) async fn reconciliation(t: &Context<impl TestDatabase>) -> Outcome {
    // The broker has rows 1 and 2, but their acknowledgement was lost.
    let offline = t.offline_outbox()?;
    t.enqueue(&offline, 1..=3).await?;
    offline.close().await?;
    let publisher = t.client.publisher("x").exactly_once("w").connect().await?;
    publisher.send_many([row(1, None), row(2, None)]).await?;
    publisher.close().await?;
    let outbox = t.outbox()?;
    outbox.flush().await?;
    outbox.close().await?;
    t.expect_output(1..=3).await?;

    let stop_cause = async |sql| -> Outcome<Result<(), OutboxError>> {
        t.execute("DELETE FROM streamcast_outbox").await?;
        t.execute(sql).await?;
        let outbox = t.outbox()?;
        let enqueued = t.enqueue(&outbox, 4..=4).await?[0];
        assert!(outbox.landed(enqueued).await.is_err() && outbox.flush().await.is_err());
        assert!(t.enqueue(&outbox, 5..=5).await.is_err());
        assert_eq!(outbox.pending().await?, 1);
        Ok(outbox.close().await)
    };
    let lost = stop_cause("UPDATE streamcast_publisher_state SET streamcast_next_seq = 6").await?;
    assert_fails!(lost, OutboxError::AcknowledgedRowsLost { last_seq: 3, acknowledged: 5 });
    let behind = stop_cause("UPDATE streamcast_publisher_state SET streamcast_next_seq = 2").await?;
    assert_fails!(behind, OutboxError::StoreBehindBroker { next_seq: 3, last_seq: 3 });

    t.execute("DELETE FROM streamcast_outbox; UPDATE streamcast_publisher_state SET streamcast_next_seq = 4").await?;
    t.enqueue(&t.offline_outbox()?, 4..=6).await?;
    t.execute("DELETE FROM streamcast_outbox WHERE streamcast_seq = 5").await?;
    assert_fails!(t.outbox()?.flush().await, OutboxError::SequenceGap { expected: 5, got: 6 });
    t.expect_output(1..=4).await
}

pub(super) async fn outbox_errors(t: &Context<impl TestDatabase>) -> Outcome {
    assert_fails!(t.client.outbox("x", "").open(&t.store), OutboxError::InvalidPublisherId(0));
    let plain = t.client.outbox("r", "w").open(&t.store)?;
    t.enqueue(&plain, 1..=1).await?;
    assert_fails!(plain.flush().await, OutboxError::Client(_));

    let outbox = t.client.outbox("x", "w").batch_rows(1).max_in_flight(1).open(&t.store)?;
    let mut tx = t.open(StoreOptions::default()).await?.transaction().await?;
    assert_fails!(outbox.send(&mut tx, &row(1, None)).await, OutboxError::WrongStore);
    tx.rollback().await?;
    let mut tx = t.store.transaction().await?;
    assert_fails!(outbox.send_many(&mut tx, [row(1, None), json!([1])]).await, OutboxError::InvalidRow(_));
    tx.commit().await?;
    assert_eq!(outbox.pending().await?, 0);

    // The open transaction keeps the sender from finishing before the other publisher has connected.
    outbox.landed(t.enqueue(&outbox, 1..=2000).await?[0]).await?;
    let tx = t.store.transaction().await?;
    let _other = t.client.publisher("x").exactly_once("w").connect().await?;
    drop(tx);
    assert_fails!(outbox.flush().await, OutboxError::Superseded);
    Ok(())
}

pub(super) async fn outbox_drops_oversized_rows(t: &Context<impl TestDatabase>) -> Outcome {
    // The broker closes the connection at each large row, with other batches in flight before and behind the first.
    let outbox = t.client.outbox("x", "w").batch_rows(2).open(&t.store)?;
    let (large, fits) = ("x".repeat(1 << 20), |id: &u64| !id.is_multiple_of(4));
    let mut tx = t.store.transaction().await?;
    let enqueued = outbox.send_many(&mut tx, (1..=8).map(|id| row(id, (!fits(&id)).then_some(&large[..])))).await?;
    tx.commit().await?;
    for (id, row) in (1..).zip(enqueued) {
        match outbox.landed(row).await {
            Ok(_) if fits(&id) => {}
            Err(OutboxError::Rejected(_)) if !fits(&id) => {}
            other => return Err(format!("row {id}: {other:?}").into()),
        }
    }
    t.expect_output((1..=8).filter(fits)).await
}

pub(super) async fn inbox_errors(t: &Context<impl TestDatabase>) -> Outcome {
    let invalid = [t.inbox().max_rows(0), t.inbox().resume_at(0.0), t.inbox().start(Start::LatestValues)];
    for builder in invalid.into_iter().chain([t.client.inbox("r", "")]) {
        assert_fails!(builder.open(&t.store).await, InboxError::InvalidSetting(_));
    }
    assert_fails!(t.client.inbox("lv", "c").open(&t.store).await, InboxError::NotDurable);
    assert_fails!(t.client.inbox("nope", "c").open(&t.store).await, InboxError::Subscribe(_));
    assert_fails!(t.inbox().start(Start::Offset(99)).open(&t.store).await, InboxError::Subscribe(_));
    assert_eq!(t.integer("SELECT count(*) FROM streamcast_subscriber_state").await?, 0);

    #[derive(Debug, serde::Deserialize)]
    struct Named {
        name: String,
    }
    let rows = [row(1, Some("a")), row(2, Some("b")), row(3, None), row(4, Some("d"))];
    t.client.publisher("r").connect().await?.send_many(rows).await?;
    let inbox = t.inbox().start(Start::Offset(2)).open(&t.store).await?;
    assert_fails!(t.inbox().start(Start::Earliest).open(&t.store).await, InboxError::AlreadyStarted);
    until(|| inbox.caught_up()).await;
    let (batch, tx) = inbox.recv_many::<Named>(10).await?;
    assert_eq!(batch.iter().map(|row| row.data.name.as_str()).collect::<Vec<_>>(), ["b"]);
    tx.commit().await?;
    assert_fails!(inbox.recv::<Named>().await, InboxError::Decode { offset: 3, .. });
    process(&inbox, 3..=3).await?;
    assert_eq!(inbox.recv::<Named>().await?.0.data.name, "d");
    Ok(())
}

pub(super) async fn recreated_stream(t: &Context<impl TestDatabase>) -> Outcome {
    t.publish(1..=3).await?;
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);
    t.enqueue(&outbox, 1..=1).await?;
    outbox.flush().await?;
    until(|| inbox.caught_up()).await;
    for action in ["kill", "erase", "start"] {
        server(action)?;
    }
    t.enqueue(&outbox, 2..=2).await?;
    assert_fails!(outbox.flush().await, OutboxError::StreamMismatch(_));
    process(&inbox, 1..=3).await?;
    // The new stream first refuses the saved offset, and then has it.
    assert_fails!(inbox.recv::<Value>().await, InboxError::StreamMismatch(_));
    t.publish(1..=10).await?;
    assert_fails!(t.inbox().open(&t.store).await, InboxError::StreamMismatch(_));
    assert_eq!(t.unprocessed().await?, 0);
    t.expect_output([]).await
}

pub(super) async fn lost_postgres_connection<D: TestDatabase>(t: &Context<D>) -> Outcome {
    t.publish(1..=1).await?;
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);
    let (_, mut tx) = inbox.recv::<Value>().await?;
    outbox.send(&mut tx, &row(1, None)).await?;
    assert_fails!(
        D::execute(&tx, "SELECT pg_terminate_backend(pg_backend_pid())").await,
        StoreError::ConnectionLost(_)
    );
    assert_fails!(tx.commit().await, StoreError::ConnectionLost(_));
    assert_fails!(inbox.recv::<Value>().await, InboxError::Store(StoreError::ConnectionLost(_)));
    assert_fails!(outbox.flush().await, OutboxError::Store(StoreError::ConnectionLost(_)));

    let store = t.open(StoreOptions::default()).await?;
    assert_eq!(t.client.outbox("x", "w").open(&store)?.pending().await?, 0);
    process(&t.inbox().open(&store).await?, 1..=1).await
}

/// The sender's first update of the publisher's state waits for another connection's enqueue, which then commits.
pub(super) async fn enqueue_during_reconciliation<D: TestDatabase>(t: &Context<D>) -> Outcome {
    let other = t.open(StoreOptions::default()).await?;
    let observer = t.open(StoreOptions::default()).await?;
    let offline = Client::new("ws://127.0.0.1:1")?.outbox("x", "w").open(&other)?;
    t.enqueue(&t.offline_outbox()?, 1..=1).await?;
    let mut tx = other.transaction().await?;
    let is_default = "SELECT count(*) WHERE current_setting('transaction_isolation') = current_setting('default_transaction_isolation')";
    assert_eq!(D::integer(&tx, is_default).await?, 1);
    offline.send(&mut tx, &row(2, None)).await?;
    let outbox = t.outbox()?;
    while D::integer(&observer.transaction().await?, "SELECT count(*) FROM pg_locks WHERE NOT granted").await? == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tx.commit().await?;
    outbox.flush().await?;
    t.expect_output(1..=2).await
}

/// Consumers on several connections process each row once, and none gets an error.
pub(super) async fn concurrent_consumers<D: TestDatabase>(t: &Context<D>) -> Outcome {
    const ROWS: u64 = 200;
    t.publish(1..=ROWS).await?;
    let (sender, mut processed) = tokio::sync::mpsc::unbounded_channel();
    let consume = || async {
        let store = t.open(StoreOptions::default()).await?;
        let inbox = t.inbox().poll_interval(Duration::from_millis(20)).open(&store).await?;
        loop {
            let (received, tx) = inbox.recv::<Value>().await?;
            tx.commit().await?;
            if sender.send(received.offset).is_err() {
                return Outcome::Ok(());
            }
        }
    };
    let collect = async {
        let mut offsets = Vec::new();
        while (offsets.len() as u64) < ROWS {
            offsets.extend(processed.recv().await.flatten());
        }
        offsets.sort_unstable();
        assert_eq!(offsets, Vec::from_iter(1..=ROWS));
    };
    tokio::select! {
        ended = futures_util::future::try_join_all([(); 4].map(|()| consume())) => ended.map(drop),
        () = collect => Ok(()),
    }
}
