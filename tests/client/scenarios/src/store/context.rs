//! Selects the database and the scenario, and provides what the scenarios share.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;
use streamcast_client::{
    Client, Database, EnqueuedRow, Inbox, InboxBuilder, Outbox, Postgres, Sqlite, Start, Store, StoreError,
    StoreOptions, TlsTrustStore, Transaction,
};

use super::{conformance, errors, handover, window};
use crate::{Outcome, row, rows};

/// A poll interval longer than any test, so that a missed notification fails the test.
pub(super) const NEVER: Duration = Duration::from_secs(3600);

/// Runs the caller's own SQL through the driver's types.
pub(super) trait TestDatabase: Database + Sized {
    async fn open(location: &str, options: StoreOptions) -> Result<Store<Self>, StoreError>;
    async fn execute(tx: &Transaction<Self>, sql: &'static str) -> Result<(), StoreError>;
    async fn integer(tx: &Transaction<Self>, sql: &'static str) -> Result<i64, StoreError>;
}

impl TestDatabase for Sqlite {
    async fn open(location: &str, options: StoreOptions) -> Result<Store<Self>, StoreError> {
        Store::open_with(location, options).await
    }

    async fn execute(tx: &Transaction<Self>, sql: &'static str) -> Result<(), StoreError> {
        tx.call(|db| db.execute_batch(sql)).await
    }

    async fn integer(tx: &Transaction<Self>, sql: &'static str) -> Result<i64, StoreError> {
        tx.call(|db| db.query_row(sql, [], |row| row.get(0))).await
    }
}

impl TestDatabase for Postgres {
    async fn open(location: &str, options: StoreOptions) -> Result<Store<Self>, StoreError> {
        let trust = std::env::var_os("STORE_CA").map(|path| TlsTrustStore::with_ca_file(path.as_ref()));
        Store::connect_with(location, options.trust(trust.unwrap_or_default())).await
    }

    async fn execute(tx: &Transaction<Self>, sql: &'static str) -> Result<(), StoreError> {
        Ok(tx.batch_execute(sql).await?)
    }

    async fn integer(tx: &Transaction<Self>, sql: &'static str) -> Result<i64, StoreError> {
        Ok(tx.query_one(sql, &[]).await?.get(0))
    }
}

pub(crate) async fn run(client: &Client, scenario: &str) -> Outcome {
    let location = std::env::var("STORE")?;
    if location.starts_with("postgres://") {
        run_on::<Postgres>(client.clone(), location, scenario).await
    } else {
        run_on::<Sqlite>(client.clone(), location, scenario).await
    }
}

async fn run_on<D: TestDatabase>(client: Client, location: String, scenario: &str) -> Outcome {
    let t = &Context { store: D::open(&location, StoreOptions::default()).await?, client, location };
    match scenario {
        "store/outbox_basic" => conformance::outbox_basic(t).await,
        "store/outbox_drops_only_the_refused_row" => conformance::outbox_drops_only_the_refused_row(t).await,
        "store/outbox_survives_server_restarts" => conformance::outbox_survives_server_restarts(t).await,
        "store/inbox_basic" => conformance::inbox_basic(t).await,
        "store/inbox_from_now" => conformance::inbox_from_now(t).await,
        "store/inbox_over_server_kill" => conformance::inbox_over_server_kill(t).await,
        "store/inbox_outbox_with_two_crashes" => conformance::inbox_outbox_with_two_crashes(t).await,
        "store/worker" => conformance::worker(t).await,
        "store/row_window" => window::row_window(t).await,
        "store/byte_window" => window::byte_window(t).await,
        "store/catch_up_after_a_pause" => window::catch_up_after_a_pause(t).await,
        "store/shared_subscriber" => window::shared_subscriber(t).await,
        "store/large_rows" => window::large_rows(t).await,
        "store/transactions" => errors::transactions(t).await,
        "store/reconciliation" => errors::reconciliation(t).await,
        "store/outbox_drops_oversized_rows" => errors::outbox_drops_oversized_rows(t).await,
        "store/outbox_errors" => errors::outbox_errors(t).await,
        "store/inbox_errors" => errors::inbox_errors(t).await,
        "store/recreated_stream" => errors::recreated_stream(t).await,
        "store/lost_postgres_connection" => errors::lost_postgres_connection(t).await,
        "store/enqueue_during_reconciliation" => errors::enqueue_during_reconciliation(t).await,
        "store/concurrent_consumers" => errors::concurrent_consumers(t).await,
        "store/hand_over" => handover::hand_over(t).await,
        "store/take_over" => handover::take_over(t).await,
        "store/ddl" => handover::print_ddl(),
        _ => Err("unknown scenario".into()),
    }
}

/// The server has the durable stream `r` and the exactly-once stream `x`.
pub(super) struct Context<D: Database> {
    pub(super) client: Client,
    pub(super) store: Store<D>,
    location: String,
}

impl<D: TestDatabase> Context<D> {
    /// Opens another connection to the database.
    pub(super) async fn open(&self, options: StoreOptions) -> Result<Store<D>, StoreError> {
        D::open(&self.location, options).await
    }

    pub(super) fn outbox(&self) -> Outcome<Outbox<D>> {
        Ok(self.client.outbox("x", "w").poll_interval(NEVER).open(&self.store)?)
    }

    /// Returns an outbox whose broker is unreachable.
    pub(super) fn offline_outbox(&self) -> Outcome<Outbox<D>> {
        Ok(Client::new("ws://127.0.0.1:1")?.outbox("x", "w").open(&self.store)?)
    }

    pub(super) fn inbox(&self) -> InboxBuilder {
        self.client.inbox("r", "c").default_start(Start::Earliest).poll_interval(NEVER)
    }

    pub(super) async fn publish(&self, ids: RangeInclusive<u64>) -> Outcome {
        Ok(self.client.publisher("r").connect().await?.send_many(rows(ids)).await.map(drop)?)
    }

    pub(super) async fn enqueue(&self, outbox: &Outbox<D>, ids: RangeInclusive<u64>) -> Outcome<Vec<EnqueuedRow>> {
        let mut tx = self.store.transaction().await?;
        let enqueued = outbox.send_many(&mut tx, rows(ids)).await?;
        tx.commit().await?;
        Ok(enqueued)
    }

    pub(super) async fn execute(&self, sql: &'static str) -> Outcome {
        let tx = self.store.transaction().await?;
        D::execute(&tx, sql).await?;
        Ok(tx.commit().await?)
    }

    pub(super) async fn integer(&self, sql: &'static str) -> Outcome<i64> {
        Ok(D::integer(&self.store.transaction().await?, sql).await?)
    }

    pub(super) async fn unprocessed(&self) -> Outcome<i64> {
        self.integer("SELECT count(*) FROM streamcast_inbox").await
    }

    /// Checks that `x` consists of the rows with these ids.
    pub(super) async fn expect_output(&self, ids: impl IntoIterator<Item = u64>) -> Outcome {
        let (mut output, mut count) = (crate::replay(&self.client, "x").await?, 0);
        for id in ids {
            assert_eq!(crate::next(&mut output).await?["id"], id);
            count += 1;
        }
        assert_eq!(output.greeting().end_offset, Some(count + 1));
        Ok(())
    }
}

/// Processes the next rows one at a time, and checks that they have `ids` as both their ids and their offsets.
pub(super) async fn process(inbox: &Inbox<impl Database>, ids: RangeInclusive<u64>) -> Outcome {
    for id in ids {
        let (got, tx) = inbox.recv::<Value>().await?;
        assert_eq!((got.offset, got.ts.is_some(), got.data), (Some(id), true, row(id, None)));
        tx.commit().await?;
    }
    Ok(())
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
