//! The `streams` command: lists the streams of a broker or a data root.

use streamcast_streams::{AdminRequest, StreamList, StreamState, StreamSummary};

use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::print_stdout;
use crate::logging::printable;

/// List the streams
///
/// With --json, each stream is one line.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["streams", "streams --url https://broker:8765 --json"]))]
pub(crate) struct ListStreamsCommandArgs {
    /// Show only this stream, with its schema [default: all streams]
    name: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `streams`.
pub(crate) fn run(ListStreamsCommandArgs { name, admin }: ListStreamsCommandArgs) -> CliResult {
    let request = AdminRequest::Streams { stream: name.clone() };
    let StreamList { streams } = admin.target_ignoring_default_config()?.call(request)?;
    let lines = streams.iter().map(|stream| match (&name, &stream.schema) {
        _ if admin.json => format!("{}\n", serde_json::json!(stream)),
        (Some(_), Some(schema)) => format!("{}\n{schema}\n", as_text(stream)),
        _ => format!("{}\n", as_text(stream)),
    });
    print_stdout(lines.collect::<String>())
}

fn as_text(stream: &StreamSummary) -> String {
    let mut facts = match stream.first_offset.zip(stream.end_offset) {
        Some((first, end)) if end > first => vec![format!("offsets {first} to {}", end - 1)],
        _ if stream.state == StreamState::LiveOnly => Vec::new(),
        _ => vec!["no rows".to_owned()],
    };
    facts.extend(stream.view.as_ref().map(|view| format!("view of {} ({})", view.sources.join(" and "), view.state)));
    facts.extend(stream.exactly_once.then(|| "exactly once".to_owned()));
    facts.extend((stream.state != StreamState::Active).then(|| stream.state.to_string()));
    facts.extend(stream.stream_id.as_ref().map(|id| format!("stream id {id}")));
    let error = stream.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    printable(&format!("{:<24} {}{error}", stream.name, facts.join(", ")))
}
