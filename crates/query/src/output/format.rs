//! The formats of query results.

/// Encoding of a query's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    /// One JSON object: `{"columns":[{"name":…,"type":…}],"rows":[[…]]}`.
    Json,
    /// One JSON object per line.
    Ndjson,
    /// RFC 4180 with a header line. A null is an empty field, and an empty string is `""`. Text that a spreadsheet
    /// would run as a formula gets a leading apostrophe.
    Csv,
    /// Like [`Self::Csv`], with all text unchanged.
    RawCsv,
    /// The Arrow IPC streaming format.
    Arrow,
    /// A Parquet file, compressed with Zstandard.
    Parquet,
    /// Aligned text for a terminal.
    Table,
}

impl OutputFormat {
    /// All formats.
    pub const ALL: [Self; 7] =
        [Self::Json, Self::Ndjson, Self::Csv, Self::RawCsv, Self::Arrow, Self::Parquet, Self::Table];

    /// Returns the name that selects the format in a request.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Ndjson => "ndjson",
            Self::Csv => "csv",
            Self::RawCsv => "csv-raw",
            Self::Arrow => "arrow",
            Self::Parquet => "parquet",
            Self::Table => "table",
        }
    }

    /// Returns the format's media type, without parameters. All text is UTF-8.
    #[must_use]
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Ndjson => "application/x-ndjson",
            Self::Csv | Self::RawCsv => "text/csv",
            Self::Arrow => "application/vnd.apache.arrow.stream",
            Self::Parquet => "application/vnd.apache.parquet",
            Self::Table => "text/plain",
        }
    }

    /// Returns the format with this [`name`](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }

    /// Returns the first format with this [`media_type`](Self::media_type).
    #[must_use]
    pub fn from_media_type(media_type: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.media_type().eq_ignore_ascii_case(media_type))
    }
}
