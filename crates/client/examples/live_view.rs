//! Prints totals of the stream `trades` whenever it changes. The first argument is the broker's URL.

#![expect(clippy::print_stdout, reason = "printing is the example's work")]

use streamcast_client::Client;
use streamcast_client::arrow::util::pretty::pretty_format_batches;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(&std::env::args().nth(1).ok_or("pass the broker's URL")?)?;
    let view = client.live_view("trades").open().await?;
    loop {
        let now = view.snapshot()?;
        let totals = now.sql("SELECT count(*) AS trades, avg(price) AS price FROM log").await?;
        println!("{}", pretty_format_batches(&[totals.read_all().await?])?);
        view.wait_for_offset(now.end_offset()).await?;
    }
}
