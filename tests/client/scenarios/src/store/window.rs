//! The inbox's receive window and the outbox's batch size.

use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use streamcast_client::{Inbox, InboxError, StoreOptions};
use tokio::sync::mpsc;

use super::context::{Context, TestDatabase, process, until};
use crate::{Outcome, row, server};

pub(super) async fn row_window(t: &Context<impl TestDatabase>) -> Outcome {
    let (report, mut changes) = mpsc::unbounded_channel();
    let open = || {
        let report = report.clone();
        t.inbox().max_rows(100).on_pause_change(move |is_paused| assert!(report.send(is_paused).is_ok())).open(&t.store)
    };
    t.publish(1..=300).await?;
    let inbox = open().await?;
    assert_eq!((changes.try_recv(), changes.recv().await), (Ok(false), Some(true)));
    assert_eq!((t.unprocessed().await?, inbox.is_paused(), inbox.caught_up()), (100, true, false));
    inbox.close().await;

    // A full window starts paused, and resumes strictly below the low-water mark.
    let inbox = open().await?;
    assert_eq!(changes.try_recv(), Ok(true));
    process(&inbox, 1..=50).await?;
    assert_eq!((t.unprocessed().await?, inbox.is_paused(), changes.is_empty()), (50, true, true));
    process(&inbox, 51..=51).await?;
    assert_eq!((changes.recv().await, changes.recv().await), (Some(false), Some(true)));
    assert_eq!(t.integer("SELECT streamcast_last_received_offset FROM streamcast_subscriber_state").await?, 151);
    process(&inbox, 52..=81).await?;
    inbox.close().await;

    // Between the marks, it starts active.
    assert_eq!((t.unprocessed().await?, changes.is_empty()), (70, true));
    let inbox = open().await?;
    assert_eq!(changes.try_recv(), Ok(false));
    process(&inbox, 82..=300).await
}

pub(super) async fn byte_window(t: &Context<impl TestDatabase>) -> Outcome {
    t.publish(1..=9).await?;
    // An empty inbox takes one row, however large.
    let inbox = t.inbox().max_bytes(1).open(&t.store).await?;
    until(|| inbox.is_paused()).await;
    assert_eq!(t.unprocessed().await?, 1);
    inbox.close().await;

    // The row that crosses the limit is the last one taken.
    let limit = 2 * row(1, None).to_string().len() as u64 + 1;
    let inbox = t.inbox().max_bytes(limit).poll_interval(Duration::from_millis(20)).open(&t.store).await?;
    until(|| inbox.is_paused()).await;
    assert_eq!(t.unprocessed().await?, 3);

    // Rows that another process has removed count too.
    t.execute("DELETE FROM streamcast_inbox").await?;
    process(&inbox, 4..=9).await
}

/// The broker evicts the rows that a paused inbox has not received.
pub(super) async fn catch_up_after_a_pause(t: &Context<impl TestDatabase>) -> Outcome {
    t.publish(1..=50).await?;
    let inbox = t.inbox().max_rows(20).open(&t.store).await?;
    until(|| inbox.is_paused()).await;
    for action in ["stop", "evict", "start"] {
        server(action)?;
    }
    t.publish(51..=53).await?;
    process(&inbox, 1..=20).await?;
    let refused = inbox.recv::<Value>().await;
    assert!(matches!(refused, Err(InboxError::Subscribe(_))), "{refused:?}");
    process(&t.inbox().max_rows(20).catch_up(true).open(&t.store).await?, 21..=53).await
}

/// Two connections with one subscriber id process each row once.
pub(super) async fn shared_subscriber<D: TestDatabase>(t: &Context<D>) -> Outcome {
    let other = t.open(StoreOptions::default()).await?;
    let open = |store| t.inbox().max_rows(40).poll_interval(Duration::from_millis(20)).open(store);
    let (first, second) = tokio::try_join!(open(&t.store), open(&other))?;
    t.publish(1..=500).await?;
    let offsets = Mutex::new(Vec::new());
    let work = async |inbox: &Inbox<D>| -> Outcome {
        loop {
            let (rows, tx) = inbox.recv_many::<Value>(7).await?;
            tx.commit().await?;
            let mut offsets = offsets.lock().map_err(|_| "poisoned")?;
            offsets.extend(rows.iter().filter_map(|row| row.offset));
            if offsets.len() >= 500 {
                return Ok(());
            }
        }
    };
    tokio::select! {
        ended = work(&first) => ended?,
        ended = work(&second) => ended?,
    }
    let mut offsets = offsets.into_inner()?;
    offsets.sort_unstable();
    assert_eq!((offsets, t.unprocessed().await?), ((1..=500).collect(), 0));
    Ok(())
}

/// Rows that together exceed the broker's message size limit go in several batches.
pub(super) async fn large_rows(t: &Context<impl TestDatabase>) -> Outcome {
    let (outbox, name) = (t.outbox()?, "x".repeat(200_000));
    let mut tx = t.store.transaction().await?;
    outbox.send_many(&mut tx, (1..=12).map(|id| row(id, Some(&name)))).await?;
    tx.commit().await?;
    outbox.flush().await?;
    t.expect_output(1..=12).await
}
