//! Options that control how input files are parsed and converted, and the warnings that a conversion produces.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::timezone::Tz;
use arrow::error::ArrowError;
use streamcast_proto::EpochUnit;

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
    /// ASCII delimiter of CSV cells, or `None` to detect it from the first line.
    pub delimiter: Option<u8>,
    /// Whether CSV files start with data. Their columns are then in schema order.
    pub no_header: bool,
    /// Whether columns that the stream lacks are skipped instead of refused.
    pub ignore_extra_columns: bool,
    /// Time zone of timestamps that have none. `None` reads them as UTC, with a warning.
    pub time_zone: Option<IngestTimeZone>,
    /// Unit of plain numbers that are loaded into time columns. `None` means the unit of an `epoch-*` column, and
    /// refuses them in a `date-time` column.
    pub epoch_unit: Option<EpochUnit>,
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

/// The assumptions made while reading input files. Holds at most one warning per column and cause.
#[derive(Debug, Clone, Default)]
pub struct IngestWarnings(Arc<Mutex<BTreeSet<(String, &'static str)>>>);

impl IngestWarnings {
    /// Records a warning about `column`, once.
    pub fn add(&self, column: &str, cause: &'static str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert((column.to_owned(), cause));
    }

    /// Removes and returns the warnings, one line each, ordered by column.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        let warnings = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        warnings.into_iter().map(|(column, cause)| format!("column {column:?} {cause}")).collect()
    }
}
