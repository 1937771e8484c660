//! The conventions in which a column of text writes its numbers and dates, as the rows of its file reveal them.
//!
//! `1,500` and `03/04/2025` have two readings each. The first value of the column that has only one decides, or else
//! the other columns do, if they agree. A value that contradicts the decision is refused.

use std::ops::RangeInclusive;

use arrow::array::StringArray;
use chrono::{Datelike as _, NaiveDateTime};
use streamcast_proto::{ColumnDataType, Schema};

use super::number_cell::{MarkEvidence, NumberCell, PlainNumber};
use super::options::IngestOptions;
use super::time_text::{DayOrder, TimeText, short_date_fields};

/// Words for a missing value, in any case.
const MISSING_WORDS: [&str; 18] = [
    "", "null", "none", "na", "n/a", "n.a.", "n/d", "nan", "nat", "<na>", "#n/a", "#n/a n/a", "\\N", ".", "-", "--",
    "\u{2013}", "\u{2014}",
];

/// Whether `text` stands for a missing value in a column that is not a string.
#[inline]
pub fn is_missing_word(text: &str) -> bool {
    match text.as_bytes() {
        // MySQL's zero date.
        [b'0', b'0', ..] => matches!(text, "0000-00-00" | "0000-00-00 00:00:00"),
        [b'0'..=b'9', ..] | [b'-', b'0'..=b'9', ..] => false,
        _ => {
            let text = text.trim();
            MISSING_WORDS.iter().any(|word| text.eq_ignore_ascii_case(word))
        }
    }
}

/// The conventions of one column. The default accepts every value that has one reading, and reads `1.500` as 1.5.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spelling {
    decimal_mark: Option<char>,
    unit: Option<&'static str>,
    is_day_first: Option<bool>,
    /// Whether `1.500` is refused while the decimal mark is unknown.
    doubts_point: bool,
    /// Whether the column has, or is declared to have, numbers without a fraction.
    has_integers: bool,
    has_ambiguous_number: bool,
    has_ambiguous_date: bool,
    /// Whether the file's delimiter leaves room for decimal commas.
    allows_decimal_comma: bool,
    /// Whether the column has dates such as `14.03.2025`, which mostly come with decimal commas.
    has_dotted_date: bool,
    /// Whether every number with an apostrophe could be a bond price in 32nds, such as `110'165`.
    may_count_32nds: bool,
    short_dates: ShortDates,
}

/// The evidence that dates such as `25/03/14` start with the year: from row to row, their last field changes more often
/// than their first.
#[derive(Debug, Clone, Copy, Default)]
struct ShortDates {
    previous: Option<[u8; 3]>,
    lead_of_last_field: i64,
    /// Whether some date is invalid with the year first.
    is_refuted: bool,
}

impl ShortDates {
    fn observe(&mut self, fields: [u8; 3]) {
        self.is_refuted |= !(1..=12).contains(&fields[1]) || !(1..=31).contains(&fields[2]);
        self.lead_of_last_field += match self.previous.replace(fields) {
            Some([first, ..]) if first != fields[0] => -1,
            Some([_, month, last]) => i64::from(month == fields[1] && last != fields[2]),
            None => 0,
        };
    }

    fn may_start_with_year(self) -> bool {
        self.lead_of_last_field > 0 && !self.is_refuted
    }
}

/// Two-digit years that are about as likely in either century.
const DOUBTFUL_YEARS: RangeInclusive<i32> = 2060..=2069;

impl Spelling {
    /// Starts with what `options` declare. `delimiter` is that of a CSV file. Spreadsheets choose a semicolon where the
    /// comma is the decimal mark.
    pub fn new(options: &IngestOptions, delimiter: Option<u8>) -> Self {
        Self {
            decimal_mark: options.decimal_mark,
            doubts_point: delimiter == Some(b';'),
            allows_decimal_comma: delimiter.is_some_and(|delimiter| delimiter != b','),
            may_count_32nds: options.decimal_mark.is_none(),
            ..Self::default()
        }
    }

    /// Returns the column's first currency or percent sign.
    pub fn unit(&self) -> Option<&'static str> {
        self.unit
    }

    /// Learns from a plain number.
    #[inline]
    pub fn observe_plain(&mut self, number: PlainNumber) {
        if number.is_ambiguous() {
            self.has_ambiguous_number = true;
        } else if number.scale > 0 {
            self.decimal_mark.get_or_insert('.');
        } else {
            self.has_integers = true;
        }
    }

    /// Learns from any number.
    pub fn observe_number(&mut self, number: &NumberCell<'_>) {
        self.unit = self.unit.or(number.unit);
        self.may_count_32nds &= number.may_count_32nds() != Some(false);
        match number.mark {
            MarkEvidence::Absent => {}
            MarkEvidence::Decides(mark) => self.decimal_mark = self.decimal_mark.or(Some(mark)),
            MarkEvidence::Ambiguous(_) => self.has_ambiguous_number = true,
        }
    }

    /// Learns from the punctuation of a date, without parsing it.
    #[inline]
    pub fn observe_date_text(&mut self, text: &str) {
        if let [_, _, mark @ (b'.' | b'/'), ..] = text.as_bytes() {
            self.has_dotted_date |= *mark == b'.' && text.as_bytes().get(5) == Some(&b'.');
            short_date_fields(text).into_iter().for_each(|fields| self.short_dates.observe(fields));
        }
    }

    fn observe_time(&mut self, time: &TimeText) {
        match time.order {
            DayOrder::Fixed => {}
            DayOrder::Decides { is_day_first } => self.is_day_first = self.is_day_first.or(Some(is_day_first)),
            DayOrder::Ambiguous { .. } => self.has_ambiguous_date = true,
        }
    }

    /// Gives each column that has only ambiguous values the convention on which the others agree. Returns whether all
    /// columns are then decided.
    pub fn settle(columns: &mut [Self]) -> bool {
        let decimal_mark = unanimous(columns.iter().filter_map(|column| column.decimal_mark));
        let is_day_first = unanimous(columns.iter().filter_map(|column| column.is_day_first));
        let has_dotted_date = columns.iter().any(|column| column.has_dotted_date);
        let mut is_settled = true;
        for column in columns {
            column.doubts_point |= has_dotted_date && column.allows_decimal_comma;
            if column.has_ambiguous_number && column.decimal_mark.is_none() {
                column.decimal_mark = decimal_mark;
                is_settled &= decimal_mark.is_some();
            }
            if column.has_ambiguous_date && column.is_day_first.is_none() {
                column.is_day_first = is_day_first;
                is_settled &= is_day_first.is_some();
            }
        }
        is_settled
    }

    /// Parses `text` if it is a plain number that means what it would in JSON.
    #[inline]
    pub(super) fn read_plain(&self, text: &str) -> Option<PlainNumber> {
        let number = PlainNumber::parse(text)?;
        let is_literal = match self.decimal_mark {
            Some(mark) => mark == '.' || number.scale == 0,
            None => !(self.doubts_point && number.is_ambiguous()),
        };
        (is_literal && self.unit != Some("%")).then_some(number)
    }

    /// Replaces `literal` with the JSON literal of the number `text`.
    ///
    /// # Errors
    /// A phrase that follows the column's name, if `text` is no number, is ambiguous or contradicts the column.
    pub fn read_number(&self, text: &str, literal: &mut String) -> Result<(), String> {
        let number =
            NumberCell::parse(text).ok_or("is not a number; if it means a missing value, pass it to --null")?;
        if self.may_count_32nds && number.may_count_32nds() == Some(true) {
            return Err("may be a price in 32nds; declare it as a string, or pass --decimal-mark . if the apostrophe \
                        groups digits"
                .to_owned());
        }
        let mark = match (number.mark, self.decimal_mark) {
            (MarkEvidence::Decides(own), Some(mark)) if own != mark => {
                return Err(format!("has the decimal mark {mark:?}, but this number does not; see --decimal-mark"));
            }
            (MarkEvidence::Decides(mark), _) | (_, Some(mark)) => mark,
            // Beside 750, 1,500 is no fraction.
            (MarkEvidence::Ambiguous(','), None) if self.has_integers && !self.doubts_point => '.',
            (MarkEvidence::Ambiguous(mark), None) if mark == ',' || self.doubts_point => {
                return Err(format!("has a {mark:?} that may group digits or start a fraction; pass --decimal-mark"));
            }
            _ => '.',
        };
        number.write_literal(mark, literal);
        match (self.unit, number.unit) {
            (Some(unit), Some(own)) if unit != own => {
                Err(format!("mixes {unit} and {own}; declare it as a string, as with --column-type"))
            }
            (Some("%"), None) if literal.parse() != Ok(0.0) => {
                Err("mixes percentages and plain numbers; declare it as a string, as with --column-type".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns `text` in the column's order of day and month, and in the century that `options` give it.
    pub(super) fn read_time(&self, text: &TimeText, options: &IngestOptions) -> Result<NaiveDateTime, &'static str> {
        if text.has_short_year && options.time_formats.is_empty() && self.short_dates.may_start_with_year() {
            return Err("may have the year first or last; pass --time-format, such as %y/%m/%d or %d/%m/%y");
        }
        let time = match (text.order, self.is_day_first) {
            (DayOrder::Decides { is_day_first: own }, Some(is_day_first)) if own != is_day_first => None,
            (DayOrder::Ambiguous { .. }, Some(false)) => text.swapped(),
            // No country writes the month first with dots.
            (DayOrder::Ambiguous { has_dots: false }, None) => {
                return Err(
                    "may have the day or the month first; pass --time-format, such as %d/%m/%Y or '%m/%d/%Y %H:%M'",
                );
            }
            _ => Some(text.time),
        };
        let time = time.ok_or("has the day first in some rows and the month first in others")?;
        match options.first_year.map(i32::from) {
            _ if !text.has_short_year => Ok(time),
            Some(first) => {
                time.with_year(first + (time.year() - first).rem_euclid(100)).ok_or("is no day of that year")
            }
            None if DOUBTFUL_YEARS.contains(&time.year()) => {
                Err("has a two-digit year that may be in either century; pass --first-year, such as 1950")
            }
            None => Ok(time),
        }
    }
}

fn unanimous<T: PartialEq>(mut votes: impl Iterator<Item = T>) -> Option<T> {
    let first = votes.next()?;
    votes.all(|vote| vote == first).then_some(first)
}

/// The kind of value that a column's text is read as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    Number,
    Time,
    Other,
}

/// Learns the [`Spelling`] of each column of a stream from the text in one file. Columns are indexes into the schema.
#[derive(Debug)]
pub struct SpellingSurvey {
    readings: Vec<Reading>,
    spellings: Vec<Spelling>,
    options: IngestOptions,
}

impl SpellingSurvey {
    /// Starts a survey. See [`Spelling::new`] for `delimiter`.
    pub fn new(schema: &Schema, options: &IngestOptions, delimiter: Option<u8>) -> Self {
        use ColumnDataType::{Date, Decimal, EpochTime, Float32, Float64, Int32, Int64, Timestamp};
        let readings = schema.columns().iter().map(|column| match column.kind {
            Int32 | Int64 | Float32 | Float64 | Decimal { .. } => Reading::Number,
            Date | Timestamp | EpochTime(_) => Reading::Time,
            _ => Reading::Other,
        });
        let spellings = schema.columns().iter().map(|column| Spelling {
            has_integers: matches!(column.kind, Int32 | Int64),
            ..Spelling::new(options, delimiter)
        });
        Self { readings: readings.collect(), spellings: spellings.collect(), options: options.clone() }
    }

    /// Whether `column` holds numbers or times.
    pub(super) fn covers(&self, column: usize) -> bool {
        self.readings[column] != Reading::Other
    }

    /// Learns from one value of `column`.
    pub fn observe(&mut self, column: usize, text: &str) {
        let spelling = &mut self.spellings[column];
        match self.readings[column] {
            Reading::Number if let Some(number) = PlainNumber::parse(text) => spelling.observe_plain(number),
            Reading::Number if !is_missing_word(text) => {
                if let Some(number) = NumberCell::parse(text) {
                    spelling.observe_number(&number);
                }
            }
            Reading::Time => {
                spelling.observe_date_text(text);
                let starts_with_year =
                    text.as_bytes().first_chunk::<4>().is_some_and(|it| it.iter().all(u8::is_ascii_digit));
                if spelling.is_day_first.is_none()
                    && !starts_with_year
                    && let Some(time) = TimeText::parse(text, &self.options.time_formats)
                {
                    spelling.observe_time(&time);
                }
            }
            _ => {}
        }
    }

    /// Learns from the values of `column` in one batch.
    pub(super) fn observe_cells(&mut self, column: usize, cells: &StringArray) {
        // Plain numbers teach nothing once the mark is known. The loop has no early exit, so that it vectorizes.
        let allows_point = self.spellings[column].decimal_mark.is_some();
        let is_plain = |byte: &u8| byte.is_ascii_digit() | (*byte == b'-') | (allows_point & (*byte == b'.'));
        let are_plain = || cells.value_data().iter().fold(true, |all, byte| all & is_plain(byte));
        if self.readings[column] != Reading::Number || !are_plain() {
            cells.iter().flatten().for_each(|text| self.observe(column, text));
        }
    }

    /// See [`Spelling::settle`].
    pub fn settle(&mut self) -> bool {
        Spelling::settle(&mut self.spellings)
    }

    /// Returns what is known of `column`.
    pub fn spelling(&self, column: usize) -> Spelling {
        self.spellings[column]
    }
}
