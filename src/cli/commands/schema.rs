//! The `schema` command: validates a JSON Schema, or infers one from a data file, and prints its canonical form.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

use serde_json::Value;
use streamcast_config::load_schema;
use streamcast_proto::json::{self, JsonValue};
use streamcast_proto::{Schema, TypeErasedDiagnostic, schema_warnings};
use streamcast_table::InputFile;

use crate::cli::admin::print_warnings;
use crate::cli::data_file::{DataFileArgs, open_data_file};
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::print::print_stdout;

/// Number of leading bytes by which a JSON Schema is distinguished from data.
const DETECTION_BYTES: u64 = 4 << 20;

/// Validate a JSON Schema, or infer one from a data file, and print its canonical form
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["schema --source trades.json", "schema --source trades.csv.gz"]))]
pub(crate) struct SchemaCommandArgs {
    /// A Parquet, Arrow, CSV or NDJSON file, a schema, or an array of schemas, in which invalid ones print as null
    #[arg(long, value_name = "FILE", required = true)]
    source: PathBuf,
    #[command(flatten)]
    syntax: DataFileArgs,
}

/// Runs the `schema` command.
pub(crate) fn run(args: SchemaCommandArgs) -> CliResult {
    // `load_schema` reports a missing file.
    let input =
        (args.source.exists() || args.source.as_os_str() == "-").then(|| open_data_file(&args.source)).transpose()?;
    let document = match &input {
        Some(input) if args.syntax.is_set() || is_data(input) => args.syntax.infer_schema(input)?,
        _ => load_schema(input.as_ref().map(InputFile::content_path).as_ref().unwrap_or(&args.source))
            .map_err(CliExitCode::config)?,
    };
    if let Value::Array(schemas) = &document {
        let forms = schemas.iter().map(|schema| match Schema::compile_types(schema) {
            Ok(schema) => schema.canonical().to_owned(),
            Err(_) => "null".to_owned(),
        });
        return print_stdout(format_args!("[{}]", forms.collect::<Vec<_>>().join(",")));
    }
    match Schema::compile(&document, true).and_then(|schema| schema.check_name_case().map(|()| schema)) {
        Ok(schema) => {
            let mut warnings = schema_warnings(&document);
            warnings.extend(Schema::compile_new(&document, true).err().map(|unknown| unknown.to_string()));
            print_warnings(&warnings);
            print_stdout(schema.canonical())
        }
        Err(error) => {
            Err(CliExitCode::Failed.report(&TypeErasedDiagnostic::new(&error).context(args.source.display())))
        }
    }
}

/// Whether `input` holds rows rather than a JSON Schema. JSON is data if it has several lines that are objects, or one
/// without the keywords of a schema.
fn is_data(input: &InputFile) -> bool {
    let mut start = Vec::new();
    if File::open(input.content_path()).and_then(|file| file.take(DETECTION_BYTES).read_to_end(&mut start)).is_err() {
        return false;
    }
    let text = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&start).trim_ascii();
    let mut lines = text.split(|byte| *byte == b'\n');
    match (input.name().extension().and_then(|extension| extension.to_str()), lines.next().map(json::parse)) {
        (Some("csv" | "tsv" | "ndjson" | "jsonl"), _) => true,
        (_, Some(Ok(JsonValue::Object(members)))) => {
            let is_keyword = |(key, value): &(String, JsonValue)| match key.as_str() {
                "type" => matches!(value, JsonValue::String(name) if name == "object"),
                key => ["properties", "$schema", "$ref"].contains(&key),
            };
            lines.next().is_some() || !(members.is_empty() || members.iter().any(is_keyword))
        }
        (extension, _) => extension != Some("json") && !matches!(text, [] | [b'{' | b'[', ..]),
    }
}
