//! A feed handler with an embedded broker: stores the trades of a Coinbase Exchange feed, serves them at
//! `ws://127.0.0.1:8765/trades`, and prints each product's volume when the feed closes.
//!
//! ```sh
//! cargo run --release --example feed_handler -- ./data ws://127.0.0.1:9000 BTC-USD ETH-USD
//! ```
//!
//! A `wss://` feed needs one of the TLS features of `tokio-tungstenite`.

use std::error::Error;
use std::io::Write as _;

use futures_util::{SinkExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamcast_proto::json::deserialize;
use streamcast_uring::{Broker, StreamConfig};

/// The stored fields of a `match` message. Decimals stay strings, so that no digit is lost.
#[derive(Serialize, Deserialize)]
struct Trade {
    trade_id: i64,
    product_id: String,
    side: String,
    price: String,
    size: String,
    time: String,
}

/// Stores the feed's trades until it closes. Returns each product's volume.
pub(crate) async fn record(broker: &Broker, url: &str, products: &[String]) -> Result<Vec<Value>, Box<dyn Error>> {
    let (text, decimal) = (json!({"type": "string"}), json!({"type": "string", "format": "decimal(28,10)"}));
    let schema = json!({
        "properties": {"trade_id": {"type": "integer"}, "product_id": text, "side": text,
                       "price": decimal, "size": decimal, "time": {"type": "string", "format": "date-time"}},
        "required": ["trade_id", "product_id", "side", "price", "size", "time"],
    });
    let trades = broker.open_stream(StreamConfig::durable("trades").with_schema(schema)).await?;

    let (mut feed, _) = tokio_tungstenite::connect_async(url).await?;
    feed.send(json!({"type": "subscribe", "product_ids": products, "channels": ["matches"]}).to_string().into())
        .await?;
    // The messages that arrive during one commit are stored by the next.
    let mut feed = feed.ready_chunks(1_000);
    while let Some(messages) = feed.next().await {
        let mut batch = Vec::new();
        for message in messages.iter().flatten().filter(|message| message.is_text()) {
            let message: Value = deserialize(message.to_text()?)?;
            if message["type"] == "match" {
                batch.push(Trade::deserialize(message)?);
            }
        }
        trades.send_many(batch).await?;
        messages.into_iter().try_for_each(|message| message.map(drop))?;
    }
    Ok(broker.query("SELECT product_id, sum(size) AS volume FROM trades GROUP BY 1 ORDER BY 1").await?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [root, url, products @ ..] = &arguments[..] else {
        return Err("usage: feed_handler ROOT URL PRODUCT...".into());
    };
    let broker = Broker::builder(root).start().await?;
    for volume in record(&broker, url, products).await? {
        writeln!(std::io::stdout(), "{volume}")?;
    }
    Ok(broker.shutdown().await?)
}
