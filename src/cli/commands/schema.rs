//! The `schema` command: validates a JSON Schema and prints its canonical form.

use std::path::PathBuf;

use serde_json::Value;
use streamcast_proto::Schema;

use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::print::print_stdout;
use crate::config::load_schema;
use crate::error_report::TypeErasedDiagnostic;

/// Validate a JSON Schema and print its canonical form
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["schema --source trades.json"]))]
pub(crate) struct SchemaCommandArgs {
    /// File with one schema, or an array of schemas; invalid array elements print as null
    #[arg(long, value_name = "FILE", required = true)]
    source: PathBuf,
}

/// Runs the `schema` command, which validates a JSON Schema file and prints its canonical form.
pub(crate) fn run(args: SchemaCommandArgs) -> CliResult {
    let document = load_schema(&args.source).map_err(CliExitCode::config)?;
    if let Value::Array(schemas) = &document {
        let forms = schemas.iter().map(|schema| match Schema::compile_types(schema) {
            Ok(schema) => schema.canonical().to_owned(),
            Err(_) => "null".to_owned(),
        });
        return print_stdout(format_args!("[{}]", forms.collect::<Vec<_>>().join(",")));
    }
    match Schema::compile(&document, true) {
        Ok(schema) => print_stdout(schema.canonical()),
        Err(error) => {
            Err(CliExitCode::Failed.report(&TypeErasedDiagnostic::new(&error).context(args.source.display())))
        }
    }
}
