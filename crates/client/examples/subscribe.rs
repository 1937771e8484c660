//! The subscriber of the README: prints all rows of a stream, and resumes after a lost connection.

#![expect(clippy::print_stdout, reason = "an example prints its result")]

use streamcast_client::{Client, Start};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new("ws://127.0.0.1:8765")?;
    let mut quotes = client.subscription("quotes").start(Start::Earliest).connect::<serde_json::Value>().await?;
    while let Some(quote) = quotes.recv().await? {
        println!("{}", quote.data);
    }
    Ok(())
}
