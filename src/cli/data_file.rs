//! Options and helpers of the commands that read data files: `ingest`, `create --from` and `schema`.

use std::path::Path;

use serde_json::Value;
use streamcast_columnar::{IngestFormat, IngestOptions};
use streamcast_table::{InputFile, infer_schema};

use super::admin::check_new_schema;
use super::exit::CliResult;
use super::offline::lifecycle_failure;

/// Options that describe the syntax of a data file.
#[derive(Debug, clap::Args)]
pub(crate) struct DataFileArgs {
    /// Format of the data, after decompression [default: detected from content and name]
    #[arg(long, value_name = "FORMAT")]
    format: Option<IngestFormatArg>,
    /// CSV delimiter: one character, or `tab` [default: comma, tab, semicolon or bar, detected from the first line]
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// CSV data has no header line; its columns are in schema order
    #[arg(long)]
    no_header: bool,
}

impl DataFileArgs {
    /// Whether any of the options is set.
    pub(crate) fn is_set(&self) -> bool {
        self.format.is_some() || self.delimiter.is_some() || self.no_header
    }

    pub(crate) fn options(&self) -> IngestOptions {
        let (format, delimiter, no_header) = (self.format.map(IngestFormat::from), self.delimiter, self.no_header);
        IngestOptions { format, delimiter, no_header, ..IngestOptions::default() }
    }

    /// Infers the schema of a new durable stream from `input`, and prints the warnings.
    pub(crate) fn infer_schema(&self, input: &InputFile) -> CliResult<Value> {
        let options = self.options();
        let document = infer_schema(input, &options).map_err(|error| lifecycle_failure(error.into()))?;
        check_new_schema(&document, input.name())?;
        print_warnings(&options);
        Ok(document)
    }
}

/// Opens a data file, or standard input for `-`.
pub(crate) fn open_data_file(path: &Path) -> CliResult<InputFile> {
    InputFile::open(path).map_err(|error| lifecycle_failure(error.into()))
}

/// Prints the warnings that reading with `options` has produced.
pub(crate) fn print_warnings(options: &IngestOptions) {
    super::admin::print_warnings(&options.warnings.take());
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected `tab` or one ASCII character other than a quote or a line break"),
    }
}

/// Value of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum IngestFormatArg {
    Parquet,
    Arrow,
    ArrowStream,
    Csv,
    Ndjson,
}

impl From<IngestFormatArg> for IngestFormat {
    fn from(format: IngestFormatArg) -> Self {
        match format {
            IngestFormatArg::Parquet => Self::Parquet,
            IngestFormatArg::Arrow => Self::ArrowFile,
            IngestFormatArg::ArrowStream => Self::ArrowStream,
            IngestFormatArg::Csv => Self::Csv,
            IngestFormatArg::Ndjson => Self::Ndjson,
        }
    }
}
