//! Rows per second of in-process sends, the Rust client and the Python client, against one embedded broker on core 0.
//! The callers run on core 1.
//!
//! Run `PYTHON=tests/.venv/bin/python cargo bench --bench library`. Without `PYTHON`, the Python client is left out.

#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::collections::VecDeque;
use std::error::Error;
use std::process::Command;
use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use streamcast_client::{Client, Start};
use streamcast_uring::{Broker, StreamConfig};

const ROWS: u64 = 10_000_000;
const BATCH_ROWS: u64 = 100;
const BATCHES_IN_FLIGHT: usize = 64;

#[derive(Serialize, Deserialize)]
struct Trade {
    id: u64,
    symbol: String,
    price: f64,
    size: u64,
}

fn batches() -> impl Iterator<Item = impl Iterator<Item = Trade>> {
    let trade = |id| Trade { id, symbol: "BTC-USD".to_owned(), price: (id % 1000) as f64 + 0.25, size: id % 100 };
    (0..ROWS / BATCH_ROWS).map(move |batch| (batch * BATCH_ROWS..(batch + 1) * BATCH_ROWS).map(trade))
}

async fn measure(name: &str, work: impl Future<Output = Result<(), Box<dyn Error>>>) -> Result<(), Box<dyn Error>> {
    let start = Instant::now();
    work.await?;
    println!("{name:24} {:6.2} M rows/s", ROWS as f64 / start.elapsed().as_secs_f64() / 1e6);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let builder = Broker::builder(root.path()).listen("127.0.0.1:0".parse()?).configure(|config| {
        (config.cores.cores, config.cores.background_cores) = (Some("0".to_owned()), Some("0".to_owned()));
        // Moving rows to Parquet would take the broker's core during a later measurement.
        config.lake.maintain = false;
    });
    let broker = builder.start().await?;
    core_affinity::set_for_current(core_affinity::CoreId { id: 1 }).then_some(()).ok_or("cannot use core 1")?;

    let (integer, url) = (json!({"type": "integer"}), format!("ws://{}", broker.address()));
    let schema = json!({
        "properties": {"id": integer, "symbol": {"type": "string"}, "price": {"type": "number"}, "size": integer},
        "required": ["id", "symbol", "price", "size"],
    });
    let open = |name| {
        let mut config = StreamConfig::durable(name).with_schema(schema.clone());
        config.max_replay = None;
        broker.open_stream(config)
    };
    let (embedded, _, _) = (open("embedded").await?, open("rust").await?, open("python").await?);
    let client = Client::new(&url)?;

    measure("embedded send_many", async {
        let sends = stream::iter(batches()).map(|rows| embedded.send_many(rows)).buffered(BATCHES_IN_FLIGHT);
        Ok(sends.try_for_each(async |_| Ok(())).await?)
    })
    .await?;
    measure("Rust client, publish", async {
        let (publisher, mut acks) = (client.publisher("rust").connect().await?, VecDeque::new());
        for rows in batches() {
            acks.push_back(publisher.submit_many(rows).await?);
            if acks.len() == BATCHES_IN_FLIGHT {
                acks.pop_front().ok_or("no acknowledgement")?.await?;
            }
        }
        Ok(publisher.close().await?)
    })
    .await?;
    measure("Rust client, typed rows", async {
        let rows = client.subscription("rust").start(Start::Earliest).connect::<Trade>().await?;
        Ok(rows.take(ROWS as usize).try_for_each(async |_| Ok(())).await?)
    })
    .await?;
    measure("Rust client, Arrow", async {
        let (mut batches, mut rows) = (client.subscription("rust").start(Start::Earliest).connect_arrow().await?, 0);
        while rows < ROWS as usize {
            rows += batches.recv().await?.ok_or("the subscription ended")?.num_rows();
        }
        Ok(())
    })
    .await?;
    if let Some(python) = std::env::var_os("PYTHON") {
        let status =
            Command::new(python).args(["-c", include_str!("library.py"), &format!("{url}/python")]).status()?;
        status.success().then_some(()).ok_or("the Python client failed")?;
    }
    Ok(broker.shutdown().await?)
}
