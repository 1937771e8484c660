//! `create`: a durable stream on the data root of a broker that does not run.

use std::path::{Path, PathBuf};

use streamcast_api::registry;
use streamcast_api::registry::Record;
use streamcast_journal::{self, Journal, JournalError, JournalSettings, StreamSpec};
use streamcast_lake::documents::{Declared, check_unused, prepare_new};
use streamcast_lake::life::Shape;
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::name::check_durable_name;
use streamcast_table::columns::Layout;

use super::exit::Exit;
use super::life::{configured_shape, refuse_guarded};
use super::place::PlaceArgs;
use super::tell::tell;
use crate::broker::clear_name;
use crate::config::load_schema;

/// Create a durable stream in a data root, which is made when it is missing. A broker that runs has its root for itself:
/// stop it first
///
/// The stream is served by every broker that is started on the root. To change what the configuration file can say
/// about a stream (limits, replay, group commit) name it there as well; its schema need not be repeated.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream, 1 to 128 bytes
    name: String,
    /// JSON Schema of a row; the order of the properties is the order of the columns
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    place: PlaceArgs,
    /// Let publishers name themselves and number their rows, so that a resent row is stored once
    #[arg(long)]
    exactly_once: bool,
    /// Columns the tables behind the stream are sorted by, separated by commas [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Vec<String>,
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
    if let Err(error) = Layout::of_new_log(&schema) {
        return Exit::Usage.because(format_args!("{}: {error}", args.schema.display()));
    }
    if let Some((column, problem)) = schema.sort_problem(&args.sort_by) {
        return Exit::Usage.because(format_args!("`{column}` in --sort-by {problem}"));
    }
    // Before a data root is made for it.
    if let Err(error) = check_durable_name(&args.name) {
        return Exit::Usage.because(error);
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
    let mut journal = match streamcast_journal::open(&root, JournalSettings::default()) {
        Ok(journal) => journal,
        Err(error) => return Exit::File.because(error),
    };
    let known = journal.record(&spec.name).is_some();
    if !known && let Err(exit) = prepare(&args.place, &root, &journal, &spec) {
        return exit;
    }
    match journal.declare(&spec) {
        Ok(record) => {
            let what = if known { "is there already" } else { "created" };
            tell(format_args!(
                "{} {what}: stream id {}, next offset {}",
                record.name, record.stream_id, record.end_offset
            ))
        }
        Err(error @ (JournalError::Name(_) | JournalError::Differs { .. })) => Exit::Usage.because(error),
        Err(error) => Exit::File.because(error),
    }
}

/// Makes sure that nothing is in the way of a new stream.
fn prepare(place: &PlaceArgs, root: &Path, journal: &Journal, spec: &StreamSpec) -> Result<(), Exit> {
    let published = check_declared(place, root, spec)?;
    clear_name(journal, &spec.name, published.as_deref()).map_err(|error| Exit::File.because(error))?;
    if let Some(published) = &published {
        check_unused(root, &spec.name, published).map_err(|error| Exit::File.because(error))?;
    }
    prepare_new(journal.root(), &spec.name, &Declared::default()).map_err(|error| Exit::File.because(error))
}

/// Refuses to make a stream that could not be served as the configuration or the control API has declared it. Returns where the
/// configuration has its tables, if it says.
fn check_declared(place: &PlaceArgs, root: &Path, spec: &StreamSpec) -> Result<Option<String>, Exit> {
    let name = &spec.name;
    let check = |by: &str, shape: &Shape| match shape.misfit(&spec.schema_canonical, &spec.sort_by) {
        Some(how) => Err(Exit::Usage.because(format_args!(
            "stream {name:?} is declared {by} {how}; make it as it is declared, or under another name"
        ))),
        None => Ok(()),
    };
    if let Some(Record { definition, .. }) =
        registry::declared(root, name).map_err(|error| Exit::File.because(error))?
    {
        check("over the control API", &Shape::new(Some(&definition.schema_value()), definition.sort_by, None))?;
    }
    let Some(config) = place.config_if_meant()? else { return Ok(None) };
    refuse_guarded(&config, name)?;
    let Some(declared) = config.streams.into_iter().find(|declared| declared.name == *name) else { return Ok(None) };
    let shape = configured_shape(declared)?;
    check("in the configuration", &shape)?;
    Ok(shape.published)
}
