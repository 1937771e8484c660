//! The `create` command: adds a durable stream to a data root while the broker is stopped.

use std::path::{Path, PathBuf};

use streamcast_api::{RegistryRecord, read_declaration};
use streamcast_journal::{Journal, JournalError, JournalSettings};
use streamcast_lake::{DeclaredLayout, MetadataInitOptions, check_directory_unused, prepare_new_stream_location};
use streamcast_proto::{Schema, StreamSpec, check_durable_name};
use streamcast_table::TableLayout;

use crate::broker::vacate_name_offline;
use crate::cli::data_root::DataRootArgs;
use crate::cli::exit::CliExit;
use crate::cli::offline::{configured_shape, ensure_not_guarded};
use crate::cli::print::print_stdout;
use crate::config::load_schema;

/// Create a durable stream
///
/// The data root is created if it is missing. Every broker started on it serves the stream. To set limits or replay
/// options, also name the stream in the configuration file; the schema need not be repeated.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Stream name, 1 to 128 bytes
    name: String,
    /// JSON Schema of a row; property order is column order
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    place: DataRootArgs,
    /// Accept publisher ids and sequence numbers, so that a resent row is stored once
    #[arg(long)]
    exactly_once: bool,
    /// Comma-separated sort columns of the table [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Vec<String>,
}

/// Runs `create`. Creating an identical stream again succeeds and changes nothing.
pub(crate) fn run(args: CreateArgs) -> CliExit {
    let document = match load_schema(&args.schema) {
        Ok(document) => document,
        Err(error) => return CliExit::config(&error),
    };
    let schema = match Schema::compile(&document, true) {
        Ok(schema) => schema,
        Err(error) => return CliExit::Usage.with_error(format_args!("{}: {error}", args.schema.display())),
    };
    if let Err(error) = TableLayout::for_new_log(&schema) {
        return CliExit::Usage.with_error(format_args!("{}: {error}", args.schema.display()));
    }
    if let Some((column, problem)) = schema.invalid_sort_column(&args.sort_by) {
        return CliExit::Usage.with_error(format_args!("`{column}` in --sort-by {problem}"));
    }
    // Validate the name first, so that an invalid name does not leave an empty data root behind.
    if let Err(error) = check_durable_name(&args.name) {
        return CliExit::Usage.with_error(error);
    }
    let spec = StreamSpec {
        name: args.name,
        schema_canonical: schema.canonical().to_owned(),
        sort_by: args.sort_by,
        exactly_once: args.exactly_once,
        group_commit: true,
    };
    let root = match args.place.root() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    let mut journal = match streamcast_journal::open_journal(&root, JournalSettings::default()) {
        Ok(journal) => journal,
        Err(error) => return CliExit::File.with_error(error),
    };
    let exists = journal.record(&spec.name).is_some();
    if !exists && let Err(exit) = prepare(&args.place, &root, &journal, &spec) {
        return exit;
    }
    match journal.declare(&spec) {
        Ok(record) => {
            let what = if exists { "is there already" } else { "created" };
            print_stdout(format_args!(
                "{} {what}: stream id {}, next offset {}",
                record.name, record.stream_id, record.end_offset
            ))
        }
        Err(error @ (JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. })) => {
            CliExit::Usage.with_error(error)
        }
        Err(error) => CliExit::File.with_error(error),
    }
}

/// Checks that the new stream's name and table location are unused, and prepares its metadata directory.
fn prepare(location: &DataRootArgs, root: &Path, journal: &Journal, spec: &StreamSpec) -> Result<(), CliExit> {
    let published = check_declared(location, root, spec)?;
    vacate_name_offline(journal, &spec.name, published.as_deref()).map_err(|error| CliExit::File.with_error(error))?;
    if let Some(published) = &published {
        check_directory_unused(root, &spec.name, published).map_err(|error| CliExit::File.with_error(error))?;
    }
    prepare_new_stream_location(journal.root(), &spec.name, &MetadataInitOptions::default())
        .map_err(|error| CliExit::File.with_error(error))
}

/// Fails if the new stream conflicts with its declaration in the configuration or the control API. Returns the
/// configured table location, if any.
fn check_declared(location: &DataRootArgs, root: &Path, spec: &StreamSpec) -> Result<Option<String>, CliExit> {
    let name = &spec.name;
    let check = |by: &str, shape: &DeclaredLayout| match shape.describe_mismatch(&spec.schema_canonical, &spec.sort_by)
    {
        Some(how) => Err(CliExit::Usage.with_error(format_args!(
            "stream {name:?} is declared {by} {how}; make it as it is declared, or under another name"
        ))),
        None => Ok(()),
    };
    if let Some(RegistryRecord { definition, .. }) =
        read_declaration(root, name).map_err(|error| CliExit::File.with_error(error))?
    {
        check(
            "over the control API",
            &DeclaredLayout::new(Some(&definition.schema_value()), definition.sort_by, None),
        )?;
    }
    let Some(config) = location.config_unless_root_only()? else { return Ok(None) };
    ensure_not_guarded(&config, name)?;
    let Some(declared) = config.streams.into_iter().find(|declared| declared.name == *name) else { return Ok(None) };
    let shape = configured_shape(declared)?;
    check("in the configuration", &shape)?;
    Ok(shape.published)
}
