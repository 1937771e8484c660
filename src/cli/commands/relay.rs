//! The `relay` command: `serve` with a `[[relay]]` section from the command line.

use std::path::PathBuf;

use streamcast_config::{self, RelayConfig};

use super::serve::{self, ServeCommandArgs};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Serve the streams of another broker or relay to more subscribers
///
/// A relay stores nothing. Its subscribers get the origin's offsets, timestamps and rows, and stay connected while it
/// changes to another upstream server. Publishers and HTTP requests are forwarded.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&[
    "relay ws://127.0.0.1:8765 --listen 127.0.0.1:8766",
    "relay wss://a.example.com wss://b.example.com --stream trades --token-file token",
]))]
pub(crate) struct RelayCommandArgs {
    /// URLs of servers that have the same streams, tried in order
    #[arg(required = true, value_name = "UPSTREAM", value_parser = streamcast_config::parse_upstream)]
    upstream: Vec<String>,
    /// Stream to relay, or a prefix followed by `*`; repeatable [default: all, each from its first request]
    #[arg(long, value_name = "NAME")]
    stream: Vec<String>,
    /// File with the bearer token for upstream [default: the variable `STREAMCAST_TOKEN`]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// PEM file of CA certificates to trust for upstream, besides the system's [default: none]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    #[command(flatten)]
    serve: ServeCommandArgs,
}

/// Runs the relay until it shuts down.
pub(crate) fn run(args: RelayCommandArgs) -> CliResult {
    let mut relay = RelayConfig { token_file: args.token_file, ca: args.ca, ..RelayConfig::new(args.upstream) };
    if !args.stream.is_empty() {
        relay.streams = args.stream;
    }
    serve::run(args.serve, Some(relay))
}
