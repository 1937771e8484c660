//! Options and helpers of the commands that read data files: `ingest`, `amend`, `create --from` and `schema`.

use std::ops::RangeInclusive;
use std::path::Path;

use serde_json::Value;
use streamcast_columnar::{IngestEncoding, IngestFormat, IngestOptions, IngestTimeZone, TimeFormat};
use streamcast_proto::EpochUnit;
use streamcast_table::{InputFile, column_type_schema, infer_schema};

use super::admin::check_new_schema;
use super::exit::CliResult;
use super::offline::lifecycle_failure;

/// Options that describe the syntax of a data file.
#[derive(Debug, clap::Args)]
pub(crate) struct DataFileArgs {
    /// Format of the data, after decompression [default: detected from content and name]
    #[arg(long, value_name = "FORMAT")]
    format: Option<IngestFormatArg>,
    /// CSV delimiter: one character, or `tab` [default: comma, tab, semicolon or bar, detected from the first lines]
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// CSV data has no header line; its columns are in schema order
    #[arg(long)]
    no_header: bool,
    /// Line of the CSV header; every line below it is a row [default: detected]
    #[arg(long, value_name = "LINE", conflicts_with = "no_header", value_parser = clap::value_parser!(u64).range(1..))]
    header_line: Option<u64>,
    /// CSV lines to leave out, such as 2,40-42 [default: none]
    #[arg(long, value_name = "LINES", value_delimiter = ',', value_parser = parse_lines)]
    skip_lines: Vec<RangeInclusive<u64>>,
    /// Character that escapes a quote in a quoted CSV cell [default: a second quote]
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
    escape: Option<u8>,
    /// Encoding of text without a byte order mark, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "NAME")]
    encoding: Option<IngestEncoding>,
    /// Decimal mark of numbers in text: `.` or `,` [default: detected]
    #[arg(long, value_name = "CHAR", value_parser = parse_decimal_mark)]
    decimal_mark: Option<char>,
    /// strftime pattern of times in text, such as '%d/%m/%Y %H:%M', or `excel` for day counts; repeatable [default: detected]
    #[arg(long, value_name = "PATTERN")]
    time_format: Vec<TimeFormat>,
    /// First of the hundred years that two-digit years stand for [default: 1970, and 60 to 69 are refused]
    #[arg(long, value_name = "YEAR", value_parser = clap::value_parser!(u16).range(1000..9900))]
    first_year: Option<u16>,
    /// Text that is null in every column; repeatable [default: the usual words, except in strings]
    #[arg(long, value_name = "WORD", allow_hyphen_values = true)]
    null: Vec<String>,
    /// Load numbers into time columns even if they are implausible for their unit
    #[arg(long)]
    any_epoch: bool,
    /// Type of a column in an inferred schema, such as cusip=string or at=epoch-ms; repeatable [default: inferred]
    #[arg(long, value_name = "NAME=TYPE", value_parser = parse_column_type)]
    column_type: Vec<(String, String)>,
}

impl DataFileArgs {
    /// Whether an option is set without which a file might not be recognised as data.
    pub(crate) fn is_set(&self) -> bool {
        self.format.is_some()
            || self.delimiter.is_some()
            || self.no_header
            || self.header_line.is_some()
            || self.encoding.is_some()
    }

    pub(crate) fn options(&self) -> IngestOptions {
        IngestOptions {
            format: self.format.map(IngestFormat::from),
            delimiter: self.delimiter,
            no_header: self.no_header,
            header_line: self.header_line,
            skip_lines: self.skip_lines.clone(),
            escape: self.escape,
            encoding: self.encoding,
            decimal_mark: self.decimal_mark,
            time_formats: self.time_format.clone(),
            first_year: self.first_year,
            null_words: self.null.clone(),
            any_epoch: self.any_epoch,
            column_types: self.column_type.clone(),
            ..IngestOptions::default()
        }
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

/// Options for reading a data file into the columns of a stream.
#[derive(Debug, clap::Args)]
pub(crate) struct ConversionArgs {
    #[command(flatten)]
    syntax: DataFileArgs,
    /// Skip columns that the stream does not have
    #[arg(long)]
    ignore_extra_columns: bool,
    /// Time zone of timestamps that have none, such as America/New_York [default: UTC, with a warning]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<IngestTimeZone>,
    /// Unit of plain numbers loaded into time columns: s, ms, us or ns [default: that of an epoch column]
    #[arg(long, value_name = "UNIT", value_parser = parse_epoch_unit)]
    epoch_unit: Option<EpochUnit>,
}

impl ConversionArgs {
    pub(crate) fn options(&self) -> IngestOptions {
        IngestOptions {
            ignore_extra_columns: self.ignore_extra_columns,
            time_zone: self.timezone,
            epoch_unit: self.epoch_unit,
            ..self.syntax.options()
        }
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

fn parse_epoch_unit(unit: &str) -> Result<EpochUnit, &'static str> {
    EpochUnit::from_format_name(&format!("epoch-{unit}")).ok_or("expected s, ms, us or ns")
}

fn parse_lines(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
        _ => Err("expected a line number, or a range such as 40-42"),
    }
}

fn parse_decimal_mark(text: &str) -> Result<char, &'static str> {
    text.parse().ok().filter(|mark| matches!(mark, '.' | ',')).ok_or("expected `.` or `,`")
}

fn parse_column_type(text: &str) -> Result<(String, String), &'static str> {
    match text.rsplit_once('=') {
        Some((name, type_name)) if column_type_schema(type_name).is_some() => {
            Ok((name.to_owned(), type_name.to_owned()))
        }
        _ => Err(
            "expected NAME=TYPE, with string, boolean, int32, int64, float, double, decimal(P,S), date, date-time, \
                  epoch-s, epoch-ms, epoch-us or epoch-ns",
        ),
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
