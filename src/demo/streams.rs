//! Schemas and broker configuration of the demo's streams and views.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_config::{BrokerConfig, SlowSubscriberPolicy, StreamConfig, TableMaintenanceConfig, ViewConfig};

use super::options::DemoOptions;

/// Name of the stream of simulated trades.
pub(crate) const TRADES: &str = "trades";
/// Name of the stream of simulated quotes.
pub(crate) const QUOTES: &str = "quotes";
/// Name of the stream of this machine's telemetry.
pub(crate) const HOST: &str = "host";
/// Name of the view of one-second bars.
pub(crate) const BARS: &str = "bars_1s";
/// Name of the view of each symbol's best bid and offer.
pub(crate) const TOP_OF_BOOK: &str = "top_of_book";

const BARS_SQL: &str = "\
SELECT date_bin('1 second', time) AS time, symbol,
       first(price, time) AS open, max(price) AS high, min(price) AS low,
       last(price, time) AS close, sum(amount) AS volume
FROM trades
GROUP BY 1, 2";

const TOP_OF_BOOK_SQL: &str = "\
SELECT symbol, max(bid) AS bid, min(ask) AS ask
FROM (SELECT symbol, venue, last(bid, time) AS bid, last(ask, time) AS ask
      FROM quotes GROUP BY symbol, venue)
GROUP BY symbol";

const PRICE_FORMAT: &str = "decimal(12,5)";

/// Flush interval; short, so that the demo's Iceberg tables grow visibly.
const FLUSH_EVERY: Duration = Duration::from_secs(10);
/// Interval at which sealed files are committed to the Iceberg tables.
const PUBLISH_EVERY: Duration = Duration::from_secs(1);

/// Default path of a stream's Iceberg table (docs/internals/storage-format.md#data-root-layout).
pub(crate) fn table(root: &Path, stream: &str) -> PathBuf {
    root.join(format!("{stream}/{stream}/published/{stream}"))
}

/// The broker's configuration for a demo in `root`.
pub(crate) fn config(options: &DemoOptions, root: PathBuf) -> BrokerConfig {
    BrokerConfig {
        listen: options.listen,
        postgres_listen: options.postgres_listen,
        root,
        cores: options.cores.clone(),
        insecure: options.insecure,
        allow_origins: options.allow_origins.clone(),
        log: options.log,
        lake: TableMaintenanceConfig {
            flush_every: Some(FLUSH_EVERY),
            publish_every: PUBLISH_EVERY,
            ..TableMaintenanceConfig::default()
        },
        streams: vec![
            stream(TRADES, trades_schema(), true).with_key(&["symbol"]),
            stream(QUOTES, quotes_schema(), true).with_key(&["symbol"]),
            stream(HOST, host_schema(), false),
        ],
        views: views(),
        ..BrokerConfig::default()
    }
}

fn views() -> Vec<ViewConfig> {
    if cfg!(feature = "sql") {
        vec![ViewConfig::new(BARS, BARS_SQL), ViewConfig::new(TOP_OF_BOOK, TOP_OF_BOOK_SQL)]
    } else {
        Vec::new()
    }
}

/// Configures a stream with unlimited replay, whose slow subscribers fall back to replay instead of being disconnected.
fn stream(name: &str, schema: Value, exactly_once: bool) -> StreamConfig {
    StreamConfig {
        exactly_once: Some(exactly_once),
        sort_by: vec!["time".to_owned()],
        max_replay: None,
        slow: SlowSubscriberPolicy::Replay,
        ..StreamConfig::new(name, Some(schema))
    }
}

fn trades_schema() -> Value {
    json!({
        "type": "object",
        "properties": {
            "time": {"type": "string", "format": "date-time"},
            "symbol": {"type": "string"},
            "venue": {"type": "string"},
            "price": {"type": "string", "format": PRICE_FORMAT},
            "amount": {"type": "string", "format": "decimal(14,4)"},
            "side": {"type": "integer", "format": "int32"},
        },
        "required": ["time", "symbol", "venue", "price", "amount", "side"],
    })
}

fn quotes_schema() -> Value {
    json!({
        "type": "object",
        "properties": {
            "time": {"type": "string", "format": "date-time"},
            "symbol": {"type": "string"},
            "venue": {"type": "string"},
            "bid": {"type": "string", "format": PRICE_FORMAT},
            "ask": {"type": "string", "format": PRICE_FORMAT},
        },
        "required": ["time", "symbol", "venue", "bid", "ask"],
    })
}

fn host_schema() -> Value {
    let number = json!({"type": "number"});
    let nullable = json!({"type": ["number", "null"]});
    let bytes = json!({"type": "integer"});
    json!({
        "type": "object",
        "properties": {
            "time": {"type": "integer", "format": "epoch-us"},
            "busy": number,
            "busy_per_core": {"type": "array", "items": {"type": "number"}},
            "run_queue_us": nullable,
            "waiting_tasks": nullable,
            "switches_per_s": number,
            "rx_bytes_per_s": number,
            "tx_bytes_per_s": number,
            "rx_packets_per_s": number,
            "tx_packets_per_s": number,
            "loopback_bytes_per_s": number,
            "memory_used_bytes": bytes,
            "pressure_cpu": nullable,
            "pressure_io": nullable,
            "pressure_memory": nullable,
        },
        "required": [
            "time", "busy", "busy_per_core", "switches_per_s", "rx_bytes_per_s", "tx_bytes_per_s",
            "rx_packets_per_s", "tx_packets_per_s", "loopback_bytes_per_s", "memory_used_bytes",
        ],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_streams_are_valid_and_fully_replayable() {
        let config = config(&DemoOptions::default(), PathBuf::from("somewhere"));
        let names: Vec<&str> = config.streams.iter().map(|stream| &*stream.name).collect();
        assert_eq!(names, [TRADES, QUOTES, HOST]);
        for stream in &config.streams {
            assert!(stream.durable && stream.max_replay.is_none() && stream.slow == SlowSubscriberPolicy::Replay);
            let schema = stream.schema.as_ref().expect("a schema");
            streamcast_proto::Schema::compile(schema, true).expect("valid schema");
            assert!(schema["properties"].get(&*stream.sort_by[0]).is_some());
        }
    }
}
