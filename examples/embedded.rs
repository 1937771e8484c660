//! The embedded broker of the README: sends one row in-process, and serves the stream until Ctrl-C.

#![expect(clippy::print_stdout, reason = "an example prints its result")]

use serde_json::json;
use streamcast_uring::{Broker, StreamConfig};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let broker = Broker::builder("data").listen("127.0.0.1:8765".parse()?).start().await?;
    let quotes = broker.open_stream(StreamConfig::durable("quotes")).await?;
    let offset = quotes.send(&json!({"bid": 10.5})).await?; // returns once durable
    println!("{offset:?}");
    tokio::signal::ctrl_c().await?;
    Ok(broker.shutdown().await?)
}
