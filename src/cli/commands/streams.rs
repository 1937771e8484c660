//! The `streams` command: lists the durable streams of a data root.

use std::path::Path;

use serde_json::{Value, json};
use streamcast_journal::{JournalSettings, open_journal};
use streamcast_lake::{LifecycleError, MetadataStore};
use streamcast_proto::{JournalStreamMetadata, json};

use crate::cli::data_root::{DataRootArgs, ensure_data_root_exists};
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::print::print_stdout;

/// List the durable streams of a data root
///
/// A running broker locks its data root; query its /stats endpoint instead.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["streams --root data"]))]
pub(crate) struct ListStreamsCommandArgs {
    /// Show only this stream, with its schema [default: all streams]
    name: Option<String>,
    #[command(flatten)]
    location: DataRootArgs,
    /// Print one JSON object per line, with the schema
    #[arg(long)]
    json: bool,
}

/// Runs the `streams` command, which lists the durable streams of a data root.
pub(crate) fn run(args: ListStreamsCommandArgs) -> CliResult {
    let root = args.location.root()?;
    ensure_data_root_exists(&root)?;
    let journal = open_journal(&root, JournalSettings::default()).or_exit(CliExitCode::File)?;
    let mut streams = journal.streams();
    if let Some(name) = &args.name {
        streams.retain(|stream| stream.name == *name);
        if streams.is_empty() {
            return Err(CliExitCode::Failed.report(&LifecycleError::StreamNotFound { stream: name.clone() }));
        }
    }
    let lines = streams.iter().map(|stream| {
        let retired_us = retired_us(&root, &stream.name);
        match &args.name {
            _ if args.json => format!("{}\n", as_json(stream, retired_us)),
            Some(_) => format!("{}\n{}\n", as_text(stream, retired_us), stream.schema_canonical),
            None => format!("{}\n", as_text(stream, retired_us)),
        }
    });
    print_stdout(lines.collect::<String>())
}

/// Retirement time from the stream metadata, in microseconds since the Unix epoch. Unreadable metadata is ignored here;
/// other commands report it.
fn retired_us(root: &Path, stream: &str) -> Option<i64> {
    let current = MetadataStore::read_local(root, stream).ok()??;
    current.metadata.retirement.map(|retirement| retirement.at)
}

fn as_text(stream: &JournalStreamMetadata, retired_us: Option<i64>) -> String {
    let rows = format!("offsets {} to {}", stream.first_offset, stream.end_offset - 1);
    let rows = if stream.end_offset > stream.first_offset { rows } else { "no rows".to_owned() };
    let once = if stream.exactly_once { ", exactly once" } else { "" };
    let retired = if retired_us.is_some() { ", retired" } else { "" };
    format!("{:<24} {rows}{once}{retired}, stream id {}", stream.name, stream.stream_id)
}

fn as_json(stream: &JournalStreamMetadata, retired_us: Option<i64>) -> Value {
    let schema = json::deserialize(&stream.schema_canonical).unwrap_or(Value::Null);
    json!({
        "name": stream.name,
        "stream_id": stream.stream_id,
        "first_offset": stream.first_offset,
        "end_offset": stream.end_offset,
        "exactly_once": stream.exactly_once,
        "sort_by": stream.sort_by,
        "created_us": stream.created_us,
        "retired_us": retired_us,
        "schema": schema,
    })
}
