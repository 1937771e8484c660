//! The two halves of a pipeline from `r` to `x`. tests/client/test_chaining.py has the same two in Python.

use std::ops::RangeInclusive;

use serde_json::{Value, json};
use streamcast_client::{Database, Dialect, Inbox, Outbox, store_ddl};

use super::context::{Context, TestDatabase, until};
use crate::Outcome;

async fn forward<D: Database>(inbox: &Inbox<D>, outbox: &Outbox<D>, offsets: RangeInclusive<u64>) -> Outcome {
    for offset in offsets {
        let (row, mut tx) = inbox.recv::<Value>().await?;
        assert_eq!((row.offset, row.ts.is_some()), (Some(offset), true));
        outbox.send(&mut tx, &row.data).await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Of 20 rows, publishes 5, and leaves 5 in the outbox and 10 in the inbox.
pub(super) async fn hand_over(t: &Context<impl TestDatabase>) -> Outcome {
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);
    until(|| inbox.caught_up()).await;
    forward(&inbox, &outbox, 1..=5).await?;
    outbox.flush().await?;
    outbox.close().await?;
    forward(&inbox, &t.offline_outbox()?, 6..=10).await
}

pub(super) async fn take_over(t: &Context<impl TestDatabase>) -> Outcome {
    let (inbox, outbox) = (t.inbox().open(&t.store).await?, t.outbox()?);
    forward(&inbox, &outbox, 11..=30).await?;
    Ok(outbox.flush().await?)
}

pub(super) fn print_ddl() -> Outcome {
    println!("{}", json!({"sqlite": store_ddl(Dialect::Sqlite), "postgres": store_ddl(Dialect::Postgres)}));
    Ok(())
}
