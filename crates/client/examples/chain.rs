//! Turns the stream `trades` of one broker into minute bars in the stream `bars` of another, exactly once.
//!
//! Usage: `chain SOURCE_URL SINK_URL STORE`, where `STORE` is a SQLite file or a `postgres://` URL. A symbol's bar is
//! finished by its first trade in a later minute. The program can be killed and started again at any time.

use std::error::Error;

use streamcast_client::{
    Client, Database, Postgres, PostgresStore, Sqlite, SqliteStore, Start, Store, StoreError, Transaction,
};

#[derive(serde::Deserialize)]
struct Trade {
    symbol: String,
    time_ms: i64,
    price: f64,
    size: i64,
}

#[derive(serde::Serialize)]
struct Bar {
    symbol: String,
    minute: i64,
    open: f64,
    high: f64,
    low: f64,
    close: f64,
    volume: i64,
}

const CREATE: &str = "CREATE TABLE IF NOT EXISTS bars (symbol TEXT, minute BIGINT,
    open FLOAT8, high FLOAT8, low FLOAT8, close FLOAT8, volume BIGINT, PRIMARY KEY (symbol, minute))";
const ADD: &str = "INSERT INTO bars VALUES ($1, $2, $3, $3, $3, $3, $4) ON CONFLICT (symbol, minute) DO UPDATE SET
    high = CASE WHEN $3 > bars.high THEN $3 ELSE bars.high END,
    low = CASE WHEN $3 < bars.low THEN $3 ELSE bars.low END,
    close = $3, volume = bars.volume + $4";
const FINISH: &str = "DELETE FROM bars WHERE symbol = $1 AND minute < $2 RETURNING *";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, source, sink, store] = &arguments[..] else { return Err("usage: chain SOURCE_URL SINK_URL STORE".into()) };
    let source = Client::builder(source).connect_retry_timeout(std::time::Duration::from_secs(60)).build()?;
    let sink = Client::new(sink)?;
    if store.starts_with("postgres://") || store.starts_with("postgresql://") {
        let store = PostgresStore::connect(store).await?;
        let tx = store.transaction().await?;
        tx.batch_execute(CREATE).await?;
        tx.commit().await?;
        run(&source, &sink, &store, add_in_postgres).await
    } else {
        let store = SqliteStore::open(store).await?;
        let tx = store.transaction().await?;
        tx.call(|db| db.execute_batch(CREATE)).await?;
        tx.commit().await?;
        run(&source, &sink, &store, add_in_sqlite).await
    }
}

/// `add` adds a trade to its bar, and removes and returns the bars that the trade finishes.
async fn run<D: Database>(
    source: &Client,
    sink: &Client,
    store: &Store<D>,
    add: impl AsyncFn(&Transaction<D>, Trade) -> Result<Vec<Bar>, StoreError>,
) -> Result<(), Box<dyn Error>> {
    let inbox = source.inbox("trades", "chain").default_start(Start::Earliest).open(store).await?;
    let outbox = sink.outbox("bars", "chain").open(store)?;
    loop {
        // One transaction consumes the trades, updates the open bars and enqueues the finished ones.
        let (trades, mut tx) = inbox.recv_many::<Trade>(100).await?;
        for trade in trades {
            let finished = add(&tx, trade.data).await?;
            outbox.send_many(&mut tx, finished).await?;
        }
        tx.commit().await?;
    }
}

async fn add_in_sqlite(tx: &Transaction<Sqlite>, trade: Trade) -> Result<Vec<Bar>, StoreError> {
    let minute = trade.time_ms.div_euclid(60_000);
    tx.call(move |db| {
        db.prepare_cached(ADD)?.execute((&trade.symbol, minute, trade.price, trade.size))?;
        let mut finish = db.prepare_cached(FINISH)?;
        let bars = finish.query_map((&trade.symbol, minute), |row| {
            let (symbol, minute, open, high, low, close, volume) = row.try_into()?;
            Ok(Bar { symbol, minute, open, high, low, close, volume })
        });
        bars?.collect()
    })
    .await
}

async fn add_in_postgres(tx: &Transaction<Postgres>, trade: Trade) -> Result<Vec<Bar>, StoreError> {
    let minute = trade.time_ms.div_euclid(60_000);
    tx.execute(ADD, &[&trade.symbol, &minute, &trade.price, &trade.size]).await?;
    let rows = tx.query(FINISH, &[&trade.symbol, &minute]).await?;
    let bars = rows.iter().map(|row| {
        let [open, high, low, close] = [2, 3, 4, 5].map(|column| row.get(column));
        Bar { symbol: row.get(0), minute: row.get(1), open, high, low, close, volume: row.get(6) }
    });
    Ok(bars.collect())
}
