//! The `create` command: adds a durable stream to a data root while the broker is stopped.

use std::path::{Path, PathBuf};

use streamcast_api::{StreamRegistryRecord, read_declaration};
use streamcast_journal::{Journal, JournalError, JournalSettings, open_journal};
use streamcast_lake::{DeclaredTableLayout, MetadataInitOptions, check_directory_unused, prepare_new_stream_location};
use streamcast_proto::{DurableStreamSpec, check_durable_name};
use streamcast_table::TableLayout;

use crate::broker::vacate_name_offline;
use crate::cli::data_root::DataRootArgs;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::offline::{compile_schema_file, configured_layout, ensure_not_guarded};
use crate::cli::print::print_stdout;
use crate::error_report::TypeErasedDiagnostic;

/// Create a durable stream
///
/// The data root is created if it is missing. Every broker started on it serves the stream. To set limits or replay
/// options, also name the stream in the configuration file; the schema need not be repeated.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["create trades --schema trades.json --exactly-once"]))]
pub(crate) struct CreateStreamCommandArgs {
    /// Stream name, 1 to 128 bytes
    name: String,
    /// JSON Schema of a row; property order is column order
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    location: DataRootArgs,
    /// Accept publisher ids and sequence numbers, so that a resent row is stored once
    #[arg(long)]
    exactly_once: bool,
    /// Comma-separated sort columns of the table [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Vec<String>,
}

/// Runs `create`. Creating an identical stream again succeeds and changes nothing.
pub(crate) fn run(args: CreateStreamCommandArgs) -> CliResult {
    let schema = compile_schema_file(&args.schema)?;
    let layout = TableLayout::for_new_log(&schema);
    layout
        .map_err(|error| TypeErasedDiagnostic::new(&error).context(args.schema.display()))
        .or_exit(CliExitCode::Usage)?;
    if let Some((column, reason)) = schema.invalid_sort_column(&args.sort_by) {
        let (column, reason) = (column.to_owned(), reason.to_string());
        return Err(CliExitCode::Usage.report(&CliError::InvalidSortColumn { column, reason }));
    }
    // Validate the name first, so that an invalid name does not leave an empty data root behind.
    check_durable_name(&args.name).or_exit(CliExitCode::Usage)?;
    let spec = DurableStreamSpec {
        name: args.name,
        schema_canonical: schema.canonical().to_owned(),
        sort_by: args.sort_by,
        exactly_once: args.exactly_once,
        group_commit: true,
    };
    let root = args.location.root()?;
    let mut journal = open_journal(&root, JournalSettings::default()).or_exit(CliExitCode::File)?;
    let exists = journal.record(&spec.name).is_some();
    if !exists {
        prepare(&args.location, &root, &journal, &spec)?;
    }
    let record = journal.declare(&spec).map_err(|error| match error {
        JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. } => CliExitCode::Usage.report(&error),
        _ => CliExitCode::File.report(&error),
    })?;
    let outcome = if exists { "already exists" } else { "created" };
    print_stdout(format_args!(
        "{} {outcome}: stream id {}, next offset {}",
        record.name, record.stream_id, record.end_offset
    ))
}

/// Checks that the new stream's name and table location are unused, and prepares its metadata directory.
fn prepare(location: &DataRootArgs, root: &Path, journal: &Journal, spec: &DurableStreamSpec) -> CliResult {
    let published = check_declared(location, root, spec)?;
    vacate_name_offline(journal, &spec.name, published.as_deref()).or_exit(CliExitCode::File)?;
    if let Some(published) = &published {
        check_directory_unused(root, &spec.name, published).or_exit(CliExitCode::File)?;
    }
    prepare_new_stream_location(journal.root(), &spec.name, &MetadataInitOptions::default()).or_exit(CliExitCode::File)
}

/// Fails if the new stream conflicts with its declaration in the configuration or the control API. Returns the
/// configured table location, if any.
fn check_declared(location: &DataRootArgs, root: &Path, spec: &DurableStreamSpec) -> CliResult<Option<String>> {
    let name = &spec.name;
    let check = |source_name, layout: &DeclaredTableLayout| {
        let Some(difference) = layout.describe_mismatch(&spec.schema_canonical, &spec.sort_by) else { return Ok(()) };
        Err(CliExitCode::Usage.report(&CliError::DeclaredDifferently { stream: name.clone(), source_name, difference }))
    };
    if let Some(StreamRegistryRecord { definition, .. }) = read_declaration(root, name).or_exit(CliExitCode::File)? {
        check(
            "through the control API",
            &DeclaredTableLayout::new(Some(&definition.schema_value()), definition.sort_by, None),
        )?;
    }
    let Some(config) = location.config_unless_root_only()? else { return Ok(None) };
    ensure_not_guarded(&config, name)?;
    let Some(declared) = config.streams.into_iter().find(|declared| declared.name == *name) else { return Ok(None) };
    let layout = configured_layout(declared)?;
    check("in the configuration", &layout)?;
    Ok(layout.published)
}
