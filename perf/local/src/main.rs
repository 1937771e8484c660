//! Measures live-only rows between processes on one host, and prints the figures as JSON (perf/README.md).
//!
//! The server has one core. One thread on another core is both the publisher and the spinning reader, so two cores are
//! enough.

mod latency;
mod readers;
mod server;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use serde_json::json;

use crate::server::Server;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A trade of about 120 bytes.
const ROW: &str = r#"{"time":1741000000000000,"symbol":"BTC-USD","venue":"XNAS","price":86123.25,"size":125,"side":"buy","trade_id":123456789}"#;

/// The name of the stream and of Redis's channel.
const STREAM: &str = "ticks";

#[derive(Parser)]
struct Args {
    /// The broker's executable.
    binary: PathBuf,
    #[arg(long, default_value_t = 0)]
    server_core: usize,
    #[arg(long, default_value_t = 1)]
    client_core: usize,
    /// Duration of each case.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
}

fn main() -> Result<()> {
    let Args { binary, server_core, client_core, seconds } = Args::parse();
    let time = Duration::try_from_secs_f64(seconds)?;
    core_affinity::set_for_current(core_affinity::CoreId { id: client_core });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut latencies, mut cpu) = (serde_json::Map::new(), serde_json::Map::new());

    let spinning = Server::broker(&binary, server_core, Some(client_core))?;
    for (name, scheme, query) in
        [("shared memory, spinning", "shm", "?busy_poll"), ("Unix socket, spinning broker", "ws+unix", "")]
    {
        latencies.insert(name.to_owned(), runtime.block_on(latency::broker(&spinning.url(scheme, query)?, time))?);
    }
    drop(spinning);

    let broker = Server::broker(&binary, server_core, None)?;
    for (name, scheme) in [("shared memory, sleeping", "shm"), ("Unix socket", "ws+unix")] {
        latencies.insert(name.to_owned(), runtime.block_on(latency::broker(&broker.url(scheme, "")?, time))?);
    }
    let read_rate = runtime.block_on(readers::read_rate(&broker.url("shm", "?busy_poll")?))?;
    for (name, scheme, query) in [
        ("shared memory, spinning", "shm", "?busy_poll"),
        ("shared memory, sleeping", "shm", ""),
        ("Unix socket", "ws+unix", ""),
    ] {
        let address = broker.url(scheme, query)?;
        let [one, hundred] =
            [1, 100].map(|count| runtime.block_on(readers::broker_cpu(&broker, &address, count, time)));
        cpu.insert(name.to_owned(), json!({"1": one?, "100": hundred?}));
    }
    drop(broker);

    // A peer that is not installed is left out.
    if let Ok(redis) = Server::redis(server_core) {
        latencies.insert("Redis, Unix socket".to_owned(), latency::redis(&redis.socket, time)?);
    }
    let figures = json!({"latency_us": latencies, "reader_rows_per_s": read_rate, "broker_ns_per_row_by_readers": cpu});
    Ok(writeln!(std::io::stdout(), "{figures}")?)
}
