//! Runs `examples/feed_handler.rs` against a feed on loopback.

use std::collections::BTreeMap;

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::support::builder;

/// Units of a size per whole number. The sums exceed the precision of an `f64`.
const SCALE: u128 = 100_000_000;

#[tokio::test]
async fn every_trade_is_stored_with_its_exact_size() {
    let products = ["BTC-USD", "ETH-USD", "SHIB-USD"].map(str::to_owned);
    let (mut volumes, mut messages) = (BTreeMap::<_, u128>::new(), vec![json!({"type": "subscriptions"})]);
    for id in 0..3_000_u128 {
        let (product, size) = (&products[id as usize % 3], 1 + id.pow(3) * 999_999_937);
        // A `last_match` repeats a trade from before the subscription.
        let kind = if id < 3 { "last_match" } else { "match" };
        *volumes.entry(product).or_default() += if id < 3 { 0 } else { size };
        messages.push(json!({"type": "heartbeat", "product_id": product}));
        messages.push(json!({
            "type": kind, "trade_id": id, "maker_order_id": "a", "taker_order_id": "b", "side": "sell",
            "size": format!("{}.{:08}", size / SCALE, size % SCALE), "price": "14.7775", "product_id": product,
            "sequence": id, "time": "2021-04-17T16:43:30.244075Z",
        }));
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ws://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut socket = tokio_tungstenite::accept_async(listener.accept().await.unwrap().0).await.unwrap();
        assert!(socket.next().await.unwrap().unwrap().to_text().unwrap().contains("SHIB-USD"));
        for message in messages {
            socket.send(message.to_string().into()).await.unwrap();
        }
        socket.close(None).await.unwrap();
        socket.count().await
    });

    let root = tempfile::tempdir().unwrap();
    let broker = builder(&root).start().await.unwrap();
    let recorded = super::example::record(&broker, &url, &products).await.unwrap();
    let expected = volumes.iter().map(|(product, volume)| {
        json!({"product_id": product, "volume": format!("{}.{:08}00", volume / SCALE, volume % SCALE)})
    });
    assert_eq!(recorded, expected.collect::<Vec<_>>());
    let counted = broker.query::<Value>("SELECT count(*) AS n FROM trades WHERE time > '2021-04-17T16:43:30Z'").await;
    assert_eq!(counted.unwrap(), [json!({"n": 2_997})]);
    assert_eq!(broker.query::<Value>("SELECT * FROM trades WHERE trade_id < 0").await.unwrap().len(), 0);
    assert!(broker.query::<Value>("SELECT * FROM missing").await.is_err());
}
