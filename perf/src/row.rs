//! Generation of synthetic JSON rows from column specifications.

use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// A column of the generated rows and the rule that fills it (`[[columns]]` in a scenario file).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "fill", rename_all = "snake_case", deny_unknown_fields)]
pub enum GeneratedColumnSpec {
    /// The row's scheduled send time in `CLOCK_MONOTONIC` nanoseconds. Latency is measured from this value.
    Stamp {
        /// Column name, made of letters, digits and `_`.
        name: String,
    },
    /// A counter column that holds the index of each generated row.
    Index {
        /// Column name, made of letters, digits and `_`.
        name: String,
    },
    /// An integer column whose value cycles with the row index: `(index * step / every) % of`.
    Cycle {
        /// Column name, made of letters, digits and `_`.
        name: String,
        /// Number of distinct integers that the generated column cycles through.
        of: u64,
        /// Divisor applied to the row index, so that the generated value changes more slowly. Default 1.
        #[serde(default = "one")]
        every: u64,
        /// Multiplier applied to the row index when computing the generated column's value. Default 1.
        #[serde(default = "one")]
        step: u64,
    },
    /// A cycling string: `prefix` followed by `index % of`, such as `S007`.
    Label {
        /// Column name, made of letters, digits and `_`.
        name: String,
        /// Text that precedes the zero-padded number in each generated string.
        prefix: String,
        /// Number of distinct strings that the generated column cycles through.
        of: u64,
    },
    /// A price between 50 and 150 with two decimal places.
    Price {
        /// Column name, made of letters, digits and `_`.
        name: String,
    },
    /// A constant string of length `bytes`.
    Text {
        /// Column name, made of letters, digits and `_`.
        name: String,
        /// Length in bytes of the constant string that fills this generated column.
        bytes: usize,
    },
}

fn one() -> u64 {
    1
}

impl GeneratedColumnSpec {
    fn name(&self) -> &str {
        match self {
            Self::Stamp { name }
            | Self::Index { name }
            | Self::Cycle { name, .. }
            | Self::Label { name, .. }
            | Self::Price { name }
            | Self::Text { name, .. } => name,
        }
    }

    fn json_type(&self) -> &'static str {
        match self {
            Self::Stamp { .. } | Self::Index { .. } | Self::Cycle { .. } => "integer",
            Self::Price { .. } => "number",
            Self::Label { .. } | Self::Text { .. } => "string",
        }
    }
}

/// Returns the default columns: a trade record of about 120 bytes per WebSocket frame.
#[must_use]
pub(crate) fn trade() -> Vec<GeneratedColumnSpec> {
    vec![
        GeneratedColumnSpec::Stamp { name: "event_ts".into() },
        GeneratedColumnSpec::Label { name: "symbol".into(), prefix: "S".into(), of: 100 },
        GeneratedColumnSpec::Label { name: "venue".into(), prefix: "X".into(), of: 4 },
        GeneratedColumnSpec::Price { name: "price".into() },
        GeneratedColumnSpec::Cycle { name: "size".into(), of: 1000, every: 1, step: 7 },
        GeneratedColumnSpec::Index { name: "id".into() },
    ]
}

/// Error in a scenario's column list.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ColumnSpecError {
    /// Error: the generated rows do not have exactly one send-timestamp (`stamp`) column. Holds the number found.
    #[error("a row needs exactly one column with fill = \"stamp\", not {0}")]
    StampCount(usize),
    /// Error: two generated columns have the same name.
    #[error("duplicate column `{0}`")]
    DuplicateName(String),
    /// Error: a generated column has zero as its number of distinct values (`of`) or as its row index divisor
    /// (`every`).
    #[error("column `{0}`: `of` and `every` must be at least 1")]
    Zero(String),
    /// Error: a column name is empty or has a character other than letters, digits and `_`.
    #[error("column name `{0}` must be letters, digits and `_`")]
    Name(String),
    /// Error: the prefix of a generated string column has a character other than letters, digits and `_`.
    #[error("column `{0}`: a prefix must be letters, digits and `_`")]
    Prefix(String),
}

/// Serializes generated rows as JSON, using precomputed text for the constant parts.
#[derive(Debug, Clone)]
pub(crate) struct RowWriter {
    parts: Vec<(Vec<u8>, GeneratedColumnSpec)>,
    close: Vec<u8>,
    stamps: IntegerColumnReader,
    columns: Vec<GeneratedColumnSpec>,
}

impl RowWriter {
    /// Creates a writer for rows with the given columns, in order.
    ///
    /// # Errors
    ///
    /// Fails if the column list is invalid; see [`ColumnSpecError`].
    pub(crate) fn new(columns: &[GeneratedColumnSpec]) -> Result<Self, ColumnSpecError> {
        let stamps: Vec<_> =
            columns.iter().filter(|column| matches!(column, GeneratedColumnSpec::Stamp { .. })).collect();
        let [stamp] = stamps[..] else { return Err(ColumnSpecError::StampCount(stamps.len())) };
        let mut parts = Vec::new();
        let mut text = b"{".to_vec();
        for (at, column) in columns.iter().enumerate() {
            check(column, &columns[..at])?;
            if at > 0 {
                text.push(b',');
            }
            text.extend_from_slice(format!("\"{}\":", column.name()).as_bytes());
            match column {
                GeneratedColumnSpec::Text { bytes, .. } => {
                    text.push(b'"');
                    text.extend((0..*bytes).map(|at| b'a' + (at % 26) as u8));
                    text.push(b'"');
                }
                other => parts.push((std::mem::take(&mut text), other.clone())),
            }
        }
        text.push(b'}');
        Ok(Self { parts, close: text, stamps: IntegerColumnReader::of(stamp.name()), columns: columns.to_vec() })
    }

    /// Appends row number `index` with the timestamp `stamp_ns`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, index: u64, stamp_ns: u64) {
        let mut digits = itoa::Buffer::new();
        for (text, column) in &self.parts {
            out.extend_from_slice(text);
            match column {
                GeneratedColumnSpec::Stamp { .. } => out.extend_from_slice(digits.format(stamp_ns).as_bytes()),
                GeneratedColumnSpec::Index { .. } => out.extend_from_slice(digits.format(index).as_bytes()),
                GeneratedColumnSpec::Cycle { of, every, step, .. } => {
                    let value = index.wrapping_mul(*step) / every % of;
                    out.extend_from_slice(digits.format(value).as_bytes());
                }
                GeneratedColumnSpec::Label { prefix, of, .. } => {
                    out.push(b'"');
                    out.extend_from_slice(prefix.as_bytes());
                    let value = index % of;
                    for bound in [100, 10] {
                        if value < bound {
                            out.push(b'0');
                        }
                    }
                    out.extend_from_slice(digits.format(value).as_bytes());
                    out.push(b'"');
                }
                GeneratedColumnSpec::Price { .. } => push_price(out, index, &mut digits),
                GeneratedColumnSpec::Text { .. } => {}
            }
        }
        out.extend_from_slice(&self.close);
    }

    /// Returns the JSON Schema that declares a stream of these rows.
    #[must_use]
    pub(crate) fn schema(&self) -> Value {
        let properties: Map<String, Value> = self
            .columns
            .iter()
            .map(|column| (column.name().to_owned(), json!({ "type": column.json_type() })))
            .collect();
        let required: Vec<&str> = self.columns.iter().map(GeneratedColumnSpec::name).collect();
        json!({ "type": "object", "properties": properties, "required": required })
    }

    /// Returns a reader for the timestamp column.
    #[must_use]
    pub(crate) fn stamps(&self) -> IntegerColumnReader {
        self.stamps.clone()
    }
}

fn check(column: &GeneratedColumnSpec, before: &[GeneratedColumnSpec]) -> Result<(), ColumnSpecError> {
    let plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let name = column.name();
    if name.is_empty() || !plain(name) {
        return Err(ColumnSpecError::Name(name.to_owned()));
    }
    if before.iter().any(|other| other.name() == name) {
        return Err(ColumnSpecError::DuplicateName(name.to_owned()));
    }
    match column {
        GeneratedColumnSpec::Cycle { of, every, .. } if *of == 0 || *every == 0 => {
            Err(ColumnSpecError::Zero(name.to_owned()))
        }
        GeneratedColumnSpec::Label { of: 0, .. } => Err(ColumnSpecError::Zero(name.to_owned())),
        GeneratedColumnSpec::Label { prefix, .. } if !plain(prefix) => Err(ColumnSpecError::Prefix(name.to_owned())),
        _ => Ok(()),
    }
}

/// Appends a price from 50.01 to 149.99. It is never a whole number, so every JSON serializer prints it the same way.
fn push_price(out: &mut Vec<u8>, index: u64, digits: &mut itoa::Buffer) {
    let cents = 5_000 + index.wrapping_mul(37) % 10_000;
    let tail = cents % 100;
    // Avoid a trailing zero in the generated price: a server that re-serializes the number would drop it and so change
    // the row's text.
    let tail = if tail.is_multiple_of(10) { tail + 1 } else { tail };
    out.extend_from_slice(digits.format(cents / 100).as_bytes());
    out.push(b'.');
    if tail < 10 {
        out.push(b'0');
    }
    out.extend_from_slice(digits.format(tail).as_bytes());
}

/// Extracts an integer column from a serialized row by substring search, without parsing the JSON.
#[derive(Debug, Clone)]
pub(crate) struct IntegerColumnReader {
    finder: Finder<'static>,
}

impl IntegerColumnReader {
    /// Creates a reader for the named column.
    #[must_use]
    pub(crate) fn of(column: &str) -> Self {
        Self { finder: Finder::new(&format!("\"{column}\":")).into_owned() }
    }

    /// Returns the column's value in `message`, or `None` if it is missing or not an unsigned integer.
    #[must_use]
    pub(crate) fn read(&self, message: &[u8]) -> Option<u64> {
        let at = self.finder.find(message)? + self.finder.needle().len();
        leading_number(&message[at..])
    }
}

/// Parses the unsigned decimal number at the start of `text`.
#[must_use]
pub(crate) fn leading_number(text: &[u8]) -> Option<u64> {
    let mut value = 0u64;
    let mut count = 0;
    for digit in text.iter().map(|byte| byte.wrapping_sub(b'0')).take_while(|digit| *digit < 10) {
        value = value.checked_mul(10)?.checked_add(u64::from(digit))?;
        count += 1;
    }
    (count > 0).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(writer: &RowWriter, index: u64, stamp: u64) -> String {
        let mut out = Vec::new();
        writer.write(&mut out, index, stamp);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn rows_are_json_in_column_order() {
        let writer = RowWriter::new(&trade()).unwrap();
        assert_eq!(
            text(&writer, 8, 5_000_000_000),
            r#"{"event_ts":5000000000,"symbol":"S008","venue":"X000","price":52.96,"size":56,"id":8}"#
        );
        for index in 0..2_000 {
            let row: Value = serde_json::from_str(&text(&writer, index, 1)).unwrap();
            let price = row["price"].as_f64().unwrap();
            assert!((50.0..150.0).contains(&price), "{price}");
            assert!(text(&writer, index, 1).contains(&format!("\"price\":{price},")), "shortest form");
        }
    }

    #[test]
    fn stamps_are_read_back() {
        let writer = RowWriter::new(&trade()).unwrap();
        let message = format!("[1,2,{}]", text(&writer, 1, 1_234_567_890_123));
        assert_eq!(writer.stamps().read(message.as_bytes()), Some(1_234_567_890_123));
        for missing in ["", "[1,2,{}]", "{\"event_ts\":}", "{\"event_ts\":99999999999999999999}"] {
            assert_eq!(writer.stamps().read(missing.as_bytes()), None, "{missing}");
        }
    }

    #[test]
    fn cycles_and_text() {
        let columns = [
            GeneratedColumnSpec::Stamp { name: "t".into() },
            GeneratedColumnSpec::Cycle { name: "c".into(), of: 10, every: 3, step: 1 },
            GeneratedColumnSpec::Text { name: "x".into(), bytes: 4 },
        ];
        let writer = RowWriter::new(&columns).unwrap();
        assert_eq!(text(&writer, 31, 9), r#"{"t":9,"c":0,"x":"abcd"}"#);
        assert_eq!(writer.schema()["properties"]["c"]["type"], "integer");
        assert_eq!(writer.schema()["required"], json!(["t", "c", "x"]));
    }

    #[test]
    fn invalid_columns_are_rejected() {
        let stamp = GeneratedColumnSpec::Stamp { name: "t".into() };
        let twice = [stamp.clone(), GeneratedColumnSpec::Price { name: "t".into() }];
        assert_eq!(RowWriter::new(&[]).unwrap_err(), ColumnSpecError::StampCount(0));
        assert_eq!(RowWriter::new(&twice).unwrap_err(), ColumnSpecError::DuplicateName("t".into()));
        let zero = [stamp.clone(), GeneratedColumnSpec::Cycle { name: "c".into(), of: 0, every: 1, step: 1 }];
        assert_eq!(RowWriter::new(&zero).unwrap_err(), ColumnSpecError::Zero("c".into()));
        let name = [stamp, GeneratedColumnSpec::Price { name: "a b".into() }];
        assert_eq!(RowWriter::new(&name).unwrap_err(), ColumnSpecError::Name("a b".into()));
    }
}
