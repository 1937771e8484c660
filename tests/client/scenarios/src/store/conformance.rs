//! The inbox and outbox cases of tests/conformance/cases/client_durable.py.

use std::process::{Child, Command};

use serde_json::{Value, json};
use streamcast_client::{OutboxError, Start};

use super::context::{Context, NEVER, TestDatabase, process, until};
use crate::{Outcome, expect_ids, replay, row, server};

pub(super) async fn outbox_basic(t: &Context<impl TestDatabase>) -> Outcome {
    let outbox = t.outbox()?;
    let mut tx = t.store.transaction().await?;
    for id in 1..=250 {
        assert_eq!(outbox.send(&mut tx, &row(id, None)).await?.seq, id);
    }
    tx.commit().await?;
    outbox.flush().await?;
    assert_eq!(outbox.pending().await?, 0);
    outbox.close().await?;
    t.expect_output(1..=250).await
}

pub(super) async fn outbox_drops_only_the_refused_row(t: &Context<impl TestDatabase>) -> Outcome {
    // Several batches are in flight behind each refused one, and the last row is refused too.
    let outbox = t.client.outbox("x", "w").batch_rows(8).poll_interval(NEVER).open(&t.store)?;
    let is_valid = |id: &u64| id % 10 != 5;
    let rows = (1..=35).map(|id| if is_valid(&id) { row(id, None) } else { json!({"id": "bad", "price": 0.5}) });
    let mut tx = t.store.transaction().await?;
    let enqueued = outbox.send_many(&mut tx, rows).await?;
    tx.commit().await?;
    let mut offsets = 1..;
    for (id, row) in (1..).zip(enqueued) {
        match outbox.landed(row).await {
            Ok(offset) if is_valid(&id) => assert_eq!(offset, offsets.next()),
            Err(OutboxError::Rejected(_)) if !is_valid(&id) => {}
            other => return Err(format!("row {id}: {other:?}").into()),
        }
    }
    let rejected = outbox.rejected(10).await?;
    assert_eq!(rejected.len(), 4);
    assert!(rejected.iter().all(|row| row.json.contains(r#""id":"bad""#) && !row.reason.is_empty()), "{rejected:?}");
    let mut tx = t.store.transaction().await?;
    assert!(outbox.discard_rejected(&mut tx, &rejected[0].id).await?);
    assert!(!outbox.discard_rejected(&mut tx, &rejected[0].id).await?);
    tx.commit().await?;
    assert_eq!(outbox.rejected(10).await?, rejected[1..]);
    let later = t.enqueue(&outbox, 36..=36).await?[0];
    assert_eq!((later.seq, outbox.landed(later).await?), (32, Some(32)));
    t.expect_output((1..=36).filter(is_valid)).await
}

pub(super) async fn outbox_survives_server_restarts(t: &Context<impl TestDatabase>) -> Outcome {
    let outbox = t.client.outbox("x", "w").batch_rows(2).max_in_flight(4).open(&t.store)?;
    for first in [1, 101] {
        outbox.landed(t.enqueue(&outbox, first..=first + 99).await?[0]).await?;
        server("kill")?;
        server("start")?;
    }
    t.enqueue(&outbox, 201..=300).await?;
    outbox.flush().await?;
    t.expect_output(1..=300).await
}

pub(super) async fn inbox_basic(t: &Context<impl TestDatabase>) -> Outcome {
    t.publish(1..=100).await?;
    let inbox = t.inbox().start(Start::Earliest).open(&t.store).await?;
    process(&inbox, 1..=60).await?;
    inbox.close().await;
    process(&t.inbox().open(&t.store).await?, 61..=100).await
}

pub(super) async fn inbox_from_now(t: &Context<impl TestDatabase>) -> Outcome {
    t.publish(1..=10).await?;
    let inbox = t.client.inbox("r", "c").poll_interval(NEVER).open(&t.store).await?;
    t.publish(11..=13).await?;
    process(&inbox, 11..=13).await
}

pub(super) async fn inbox_over_server_kill(t: &Context<impl TestDatabase>) -> Outcome {
    let inbox = t.inbox().open(&t.store).await?;
    until(|| inbox.caught_up()).await;
    for (first, action) in [(1, "kill"), (51, "stop")] {
        t.publish(first..=first + 49).await?;
        process(&inbox, first..=first + 49).await?;
        until(|| inbox.caught_up()).await;
        server(action)?;
        until(|| !inbox.caught_up()).await;
        assert!(!inbox.is_paused());
        server("start")?;
    }
    t.publish(101..=150).await?;
    process(&inbox, 101..=150).await
}

/// A process that runs [`worker`], and is killed on drop.
struct Worker(Child);

impl Worker {
    fn start() -> Outcome<Self> {
        let url = std::env::args().nth(1).ok_or("no URL")?;
        Ok(Self(Command::new(std::env::current_exe()?).args([&url, "store/worker"]).spawn()?))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Copies `r` to `x`, and counts the rows, with one transaction per row.
pub(super) async fn worker<D: TestDatabase>(t: &Context<D>) -> Outcome {
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);
    loop {
        let (input, mut tx) = inbox.recv::<Value>().await?;
        D::execute(&tx, "UPDATE processed SET n = n + 1").await?;
        outbox.send(&mut tx, &input.data).await?;
        tx.commit().await?;
    }
}

pub(super) async fn inbox_outbox_with_two_crashes(t: &Context<impl TestDatabase>) -> Outcome {
    t.execute("CREATE TABLE processed (n BIGINT); INSERT INTO processed VALUES (0)").await?;
    t.publish(1..=300).await?;
    let mut output = replay(&t.client, "x").await?;
    let worker = Worker::start()?;
    expect_ids(&mut output, 1..=40).await?;
    drop(worker);
    let worker = Worker::start()?;
    expect_ids(&mut output, 41..=100).await?;
    server("kill")?;
    server("start")?;
    t.publish(301..=600).await?;
    drop(worker);
    let worker = Worker::start()?;
    expect_ids(&mut output, 101..=600).await?;
    drop(worker);
    assert_eq!(t.integer("SELECT n FROM processed").await?, 600);
    t.expect_output(1..=600).await
}
