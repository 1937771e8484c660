//! `migrate`: other columns for a stream.

use std::path::PathBuf;

use streamcast_lake::life::{Root, Shape};
use streamcast_proto::schema::Schema;

use super::common::OrderArgs;
use super::exit::Exit;
use super::life::{RootArgs, failed};
use super::tell::tell;
use crate::config::{StreamConfig, load_schema};

/// Give a stream other columns: its rows so far are finished as a table of their own, and the next row begins a new one
///
/// Columns may come, go, change their order and whether they may be null. A column keeps its type for the life of the
/// stream. Offsets go on without a hole and publishers keep their place. Running it again changes nothing; after a crash
/// it goes on where it was.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream
    name: String,
    /// JSON Schema of a row from now on
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    order: OrderArgs,
    #[command(flatten)]
    root: RootArgs,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let document = match load_schema(&args.schema) {
        Ok(document) => document,
        Err(error) => return Exit::config(&error),
    };
    let schema = match Schema::compile(&document, true) {
        Ok(schema) => schema,
        Err(error) => return Exit::Usage.because(format_args!("{}: {error}", args.schema.display())),
    };
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.refuse_declared(&args.name, "migrate") {
        return exit;
    }
    let declared = match args.root.stream_config(&args.name) {
        Ok(declared) => declared,
        Err(exit) => return exit,
    };
    let done = match root.migrate(&args.name, &schema, args.order.columns().as_deref()) {
        Ok(migrated) if migrated.changed => {
            format!("{} goes on in log {} from offset {}", args.name, migrated.log, migrated.start_offset)
        }
        Ok(migrated) => format!("{} has these columns already, in log {}", args.name, migrated.log),
        Err(error) => return failed(&error),
    };
    match declared.and_then(|declared| left_behind(declared, &root)) {
        Some(hint) => tell(format_args!("{done}\n{hint}")),
        None => tell(done),
    }
}

/// What has to be done before the next start, if the configuration declares a stream otherwise than it is by now.
fn left_behind(declared: StreamConfig, root: &Root) -> Option<String> {
    let record = root.journal().record(&declared.name)?;
    let start = if declared.may_migrate() { "migrates it to what is declared" } else { "is refused" };
    let shape = Shape::new(declared.schema.as_ref(), declared.sort_by, None);
    let how = shape.misfit(&record.schema_canonical, &record.sort_by)?;
    Some(format!(
        "stream {:?} is still declared in the configuration {how}; declare it there as it is now, or the next start {start}",
        record.name
    ))
}
