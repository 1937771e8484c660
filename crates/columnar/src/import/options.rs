//! Options that control how input files are parsed and converted, and the warnings that a conversion produces.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::timezone::Tz;
use arrow::error::ArrowError;
use encoding_rs::Encoding;
use streamcast_proto::EpochUnit;

use super::time_text::TimeFormat;

/// File format of a bulk load's input, after decompression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IngestFormat {
    /// Apache Parquet.
    Parquet,
    /// Arrow IPC file format, also known as Feather v2.
    ArrowFile,
    /// Arrow IPC streaming format.
    ArrowStream,
    /// Delimited text with RFC 4180 quoting. An empty cell is null in a nullable column.
    Csv,
    /// Newline-delimited JSON: one object per line.
    Ndjson,
}

/// Parsing and conversion options for input files. The default detects everything that can be detected.
#[derive(Debug, Clone, Default)]
pub struct IngestOptions {
    /// Format of the files, or `None` to detect it.
    pub format: Option<IngestFormat>,
    /// ASCII delimiter of CSV cells, or `None` to detect it from the first lines.
    pub delimiter: Option<u8>,
    /// ASCII character that escapes a quote within a quoted CSV cell, besides a second quote.
    pub escape: Option<u8>,
    /// Encoding of text without a byte order mark. `None` means UTF-8.
    pub encoding: Option<IngestEncoding>,
    /// Line of the CSV header, from 1. If it is set, no line below it is taken for a label, a total or a note.
    pub header_line: Option<u64>,
    /// Lines of CSV files that are left out, from 1.
    pub skip_lines: Vec<RangeInclusive<u64>>,
    /// Decimal mark of numbers in text, `.` or `,`, or `None` to detect it.
    pub decimal_mark: Option<char>,
    /// Formats of times in text, which are tried before the usual spellings.
    pub time_formats: Vec<TimeFormat>,
    /// First of the hundred years that two-digit years stand for. `None` means 1970, and refuses 60 to 69.
    pub first_year: Option<u16>,
    /// Text that is null in every column, including strings.
    pub null_words: Vec<String>,
    /// Names and types of columns that inference does not choose. A type is `string`, `boolean` or a schema's `format`.
    pub column_types: Vec<(String, String)>,
    /// Whether CSV files start with data. Their columns are then in schema order.
    pub no_header: bool,
    /// Whether columns that the stream lacks are skipped instead of refused.
    pub ignore_extra_columns: bool,
    /// Time zone of timestamps that have none. `None` reads them as UTC, with a warning.
    pub time_zone: Option<IngestTimeZone>,
    /// Unit of plain numbers that are loaded into time columns. `None` means the unit of an `epoch-*` column, and
    /// refuses them in a `date-time` column.
    pub epoch_unit: Option<EpochUnit>,
    /// Whether numbers are loaded into time columns even if they are implausible for their unit.
    pub any_epoch: bool,
    /// Limit on the size of a row's frame. A broker replaces it with its `max_row_bytes`.
    pub max_row_bytes: Option<u32>,
    /// Receives the warnings. Clones of the options share it.
    pub warnings: IngestWarnings,
}

/// An IANA time zone such as `America/New_York`, or a fixed offset such as `+01:00`.
#[derive(Debug, Clone, Copy)]
pub struct IngestTimeZone(pub(super) Tz);

impl FromStr for IngestTimeZone {
    type Err = ArrowError;

    fn from_str(name: &str) -> Result<Self, ArrowError> {
        name.parse().map(Self)
    }
}

/// A text encoding, parsed from a WHATWG label such as `windows-1252` or `shift_jis`.
#[derive(Debug, Clone, Copy)]
pub struct IngestEncoding(&'static Encoding);

impl IngestEncoding {
    /// Returns the encoding to convert from. UTF-8 is not converted, so that its invalid bytes are refused.
    pub fn source(self) -> Option<&'static Encoding> {
        (self.0 != encoding_rs::UTF_8).then_some(self.0)
    }
}

impl FromStr for IngestEncoding {
    type Err = &'static str;

    fn from_str(label: &str) -> Result<Self, Self::Err> {
        let encoding = Encoding::for_label_no_replacement(label.as_bytes());
        encoding.map(Self).ok_or("expected an encoding such as windows-1252, shift_jis or utf-16le")
    }
}

/// The assumptions made while reading input files, each once. None of them changes a value.
#[derive(Debug, Clone, Default)]
pub struct IngestWarnings(Arc<Mutex<BTreeSet<String>>>);

impl IngestWarnings {
    /// Records a warning about `column`, once.
    pub fn add(&self, column: &str, cause: &str) {
        self.add_line(format!("column {column:?} {cause}"));
    }

    /// Records any warning, once.
    pub fn add_line(&self, warning: String) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(warning);
    }

    /// Removes and returns the warnings, one line each, in alphabetical order.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).into_iter().collect()
    }
}
