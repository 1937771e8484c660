//! Prints the stream `trades` of the broker whose URL is the first argument. A later run continues where this one ends.

#![expect(clippy::print_stdout, reason = "printing is the example's work")]

use streamcast_client::{Client, Start};

#[derive(serde::Deserialize)]
struct Trade {
    id: i64,
    price: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(&std::env::args().nth(1).ok_or("pass the broker's URL")?)?;
    let subscription = client.subscription("trades").cursor_file("trades.offset").default_start(Start::Earliest);
    let mut trades = subscription.connect::<Trade>().await?;
    while let Some(trade) = trades.recv().await? {
        println!("trade {} at {}", trade.data.id, trade.data.price);
    }
    Ok(trades.close().await?)
}
