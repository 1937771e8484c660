//! Chooses the type of a column from its text: CSV cells, or the strings of other formats.

use arrow::array::{Array as _, StringArray};
use streamcast_columnar::{
    IngestOptions, MarkEvidence, NumberCell, NumberText, PlainNumber, Spelling, TimeText, abbreviate, is_missing_word,
};

use super::csv_header::is_number_or_time;

/// Number of values of plain text after which a column is text, unless a tenth as many were numbers or times.
const CONCLUSIVE_TEXTS: u64 = 10_000;

/// Number of distinct strings of a column that are compared for equal numbers.
const COMPARED_STRINGS: usize = 256;

/// Last words of the names of columns that hold codes, even if those have only digits.
const CODE_NAMES: [&str; 13] =
    ["cusip", "sedol", "isin", "wkn", "figi", "iban", "symbol", "ticker", "zip", "zipcode", "postcode", "phone", "ip"];

/// Last words of the names of columns that hold codes, unless all of those are integers.
const IDENTIFIER_NAMES: [&str; 4] = ["id", "code", "version", "account"];

/// Last words of the names of columns in which `58M` is a number.
const QUANTITY_NAMES: [&str; 8] = ["vol", "volume", "size", "qty", "quantity", "amount", "turnover", "cap"];

/// Parts of the names of columns in which 20250304 is a date.
const TIME_NAMES: [&str; 5] = ["date", "datum", "time", "day", "expir"];

/// The type that a column's text has.
#[derive(Debug, Clone, Copy)]
pub(super) enum TextType {
    /// There are no values, or only words for a missing one.
    Missing,
    Boolean,
    Number(NumberText),
    Date,
    Time {
        needs_nanos: bool,
    },
    Text,
}

/// The values of one kind in a column.
#[derive(Debug, Default)]
struct Tally {
    count: u64,
    first: String,
}

impl Tally {
    #[inline]
    fn add(&mut self, text: &str) {
        if self.count == 0 {
            self.first = abbreviate(text);
        }
        self.count += 1;
    }
}

/// A summary of the text in a column.
#[derive(Debug, Default)]
pub(super) struct TextProfile {
    numbers: Tally,
    times: Tally,
    booleans: Tally,
    others: Tally,
    /// Number of `others` that start with a date and a time of day.
    broken_times: u64,
    /// Number of `numbers` that are also times, such as 20250304. Counting ends at the first that is none.
    compact_times: u64,
    has_missing_word: bool,
    pub spelling: Spelling,
    /// The digits of the numbers that have one reading.
    digits: Option<NumberText>,
    /// The first number like `1.500`, the first like `1,500`, the first with a second unit, and the first like `110'165`.
    doubtful: [Option<String>; 4],
    /// Whether `others` has different values.
    has_varied_text: bool,
    /// Whether some number has a point or a comma.
    has_mark: bool,
    /// The first number that looks like a code, such as `007`, `3M` or `12345E108`.
    code: Option<String>,
    /// Length of the first of `numbers` and `others`, and whether another differs.
    length: Option<usize>,
    has_other_length: bool,
    has_clock: bool,
    needs_nanos: bool,
    /// The first distinct numbers, unless they are CSV cells.
    strings: Vec<String>,
    /// Whether two of `strings` are the same number, as 1.1 and 1.10 are.
    has_equal_numbers: bool,
    literal: String,
}

impl TextProfile {
    pub(super) fn new(spelling: Spelling) -> Self {
        Self { spelling, ..Self::default() }
    }

    /// Whether further values cannot change the type.
    pub(super) fn is_text(&self) -> bool {
        self.others.count >= CONCLUSIVE_TEXTS && self.numbers.count + self.times.count < self.others.count / 10
    }

    /// Whether every value is a number or missing.
    pub(super) fn has_only_numbers(&self) -> bool {
        self.times.count + self.booleans.count + self.others.count == 0
    }

    /// Whether every value is missing.
    pub(super) fn is_missing(&self) -> bool {
        self.has_only_numbers() && self.numbers.count == 0
    }

    pub(super) fn has_missing_word(&self) -> bool {
        self.has_missing_word
    }

    /// Whether there is no value at all.
    pub(super) fn is_empty(&self) -> bool {
        self.is_missing() && !self.has_missing_word
    }

    pub(super) fn add_array(&mut self, texts: &StringArray, is_csv: bool, options: &IngestOptions) {
        // One value of each batch shows whether a long run of text has ended.
        if !self.is_text() || texts.iter().flatten().next().is_some_and(is_number_or_time) {
            texts.iter().flatten().for_each(|text| self.add(text, is_csv, options));
        } else {
            self.others.count += (texts.len() - texts.null_count()) as u64;
        }
    }

    #[inline]
    pub(super) fn add(&mut self, text: &str, is_csv: bool, options: &IngestOptions) {
        let Some(number) = PlainNumber::parse(text) else { return self.add_other(text, is_csv, options) };
        self.spelling.observe_plain(number);
        if number.is_ambiguous() {
            self.doubtful[0].get_or_insert_with(|| text.to_owned());
        } else {
            self.add_digits(NumberText::of_plain(number).or_else(|| NumberText::parse(text)));
        }
        let is_code = number.starts_with_zero && number.whole_digits > 1;
        self.count_number(text, number.scale > 0, is_code, is_csv, options);
    }

    fn add_other(&mut self, text: &str, is_csv: bool, options: &IngestOptions) {
        let text = text.trim();
        // Spares ISO 8601 timestamps the attempt.
        let may_be_number = !matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', ..]);
        if is_csv && ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
            self.booleans.add(text);
        } else if is_missing_word(text) {
            self.has_missing_word = true;
        } else if may_be_number && let Some(number) = NumberCell::parse(text) {
            self.add_number(text, &number, is_csv, options);
        } else if let Some(time) = TimeText::parse(text, &options.time_formats) {
            self.times.add(text);
            self.spelling.observe_date_text(text);
            self.add_time(&time);
        } else {
            self.others.add(text);
            // A spreadsheet has several errors, such as #VALUE!.
            self.has_varied_text |=
                self.others.first != text && !(text.starts_with('#') && self.others.first.starts_with('#'));
            self.broken_times += u64::from(TimeText::starts(text));
            self.add_length(text);
        }
    }

    fn add_number(&mut self, text: &str, number: &NumberCell<'_>, is_csv: bool, options: &IngestOptions) {
        self.spelling.observe_number(number);
        if number.unit.is_some() && number.unit != self.spelling.unit() {
            self.doubtful[2].get_or_insert_with(|| text.to_owned());
        }
        if number.may_count_32nds() == Some(true) {
            self.doubtful[3].get_or_insert_with(|| text.to_owned());
        }
        if let MarkEvidence::Ambiguous(mark) = number.mark {
            self.doubtful[usize::from(mark == ',')].get_or_insert_with(|| text.to_owned());
        } else {
            let mark = if number.mark == MarkEvidence::Decides(',') { ',' } else { '.' };
            number.write_literal(mark, &mut self.literal);
            self.add_digits(NumberText::parse(&self.literal));
        }
        self.count_number(text, number.mark != MarkEvidence::Absent, number.may_be_code(text), is_csv, options);
    }

    #[inline]
    fn count_number(&mut self, text: &str, has_mark: bool, is_code: bool, is_csv: bool, options: &IngestOptions) {
        if self.compact_times == self.numbers.count
            && let Some(time) = TimeText::parse(text, &options.time_formats)
        {
            self.compact_times += 1;
            self.add_time(&time);
        }
        self.numbers.add(text);
        self.add_length(text);
        self.has_mark |= has_mark;
        if is_code && self.code.is_none() {
            self.code = Some(abbreviate(text));
        }
        if !is_csv && self.strings.len() < COMPARED_STRINGS && !self.strings.iter().any(|seen| seen == text) {
            self.has_equal_numbers |= self.strings.iter().any(|seen| without_zeros(seen) == without_zeros(text));
            self.strings.push(text.to_owned());
        }
    }

    #[inline]
    fn add_digits(&mut self, digits: Option<NumberText>) {
        self.digits = merge_digits(self.digits, digits);
    }

    #[inline]
    fn add_length(&mut self, text: &str) {
        self.has_other_length |= *self.length.get_or_insert(text.len()) != text.len();
    }

    fn add_time(&mut self, time: &TimeText) {
        self.has_clock |= time.has_clock;
        self.needs_nanos |= time.needs_nanos();
    }

    /// Returns the digits of all numbers, or the reason that one has two readings.
    pub(super) fn digits(&self) -> Result<Option<NumberText>, String> {
        let mut digits = self.digits;
        let mut literal = String::new();
        for text in self.doubtful.iter().flatten() {
            self.spelling.read_number(text, &mut literal).map_err(|reason| format!("{reason} (value: {text})"))?;
            digits = merge_digits(digits, NumberText::parse(&literal));
        }
        // Amounts of money have fractions, even if those of one file do not.
        Ok(if self.spelling.unit().is_some() { merge_digits(digits, NumberText::parse("0.0")) } else { digits })
    }

    /// Chooses the type of the column at `path`. Warns if it stays text although many values are numbers or times.
    ///
    /// # Errors
    /// A phrase that follows the column's name, if most but not all values are numbers or times.
    pub(super) fn choose(&self, path: &str, is_csv: bool, options: &IngestOptions) -> Result<TextType, String> {
        let count = self.numbers.count + self.times.count + self.booleans.count + self.others.count;
        let name = last_word(path);
        let stays_text = |cause: &str| {
            options.warnings.add(path, &format!("{cause}, and was declared as a string (see --column-type)"));
            Ok(TextType::Text)
        };
        let is_named_time = TIME_NAMES.iter().any(|part| path.to_ascii_lowercase().contains(part));
        let may_be_compact = is_named_time || self.times.count > 0;
        let times = self.times.count + if may_be_compact { self.compact_times } else { 0 };
        let is_all_integers = self.numbers.count == count && !self.has_mark && self.code.is_none();
        if count == 0 {
            options
                .warnings
                .add(path, "has only words for a missing value, and was declared as a string (see --column-type)");
            return Ok(TextType::Missing);
        }
        if self.booleans.count == count {
            return Ok(TextType::Boolean);
        }
        if times == count {
            return Ok(if self.has_clock { TextType::Time { needs_nanos: self.needs_nanos } } else { TextType::Date });
        }
        let has_numbers = self.numbers.count * 2 >= count;
        if CODE_NAMES.contains(&&*name) || (IDENTIFIER_NAMES.contains(&&*name) && !(is_all_integers && is_csv)) {
            return if has_numbers { stays_text("has numbers, but the name of a code") } else { Ok(TextType::Text) };
        }
        if has_numbers && !self.has_mark && !QUANTITY_NAMES.contains(&&*name) {
            if let Some(code) = &self.code {
                return stays_text(&format!("has codes such as {code}"));
            }
            let has_digit = self.others.first.contains(|letter: char| letter.is_ascii_digit());
            if has_digit && !self.has_other_length && self.times.count == 0 {
                return stays_text(&format!("has codes such as {}", self.others.first));
            }
        }
        if self.numbers.count == count {
            let is_serial = self.numbers.first.parse().is_ok_and(|days: f64| (20_000.0..60_000.0).contains(&days));
            if is_serial && name == "date" {
                options.warnings.add(path, "may count a spreadsheet's days (see --time-format excel)");
            }
            return match self.digits()? {
                // Integers in strings are usually identifiers.
                _ if !is_csv && is_all_integers => stays_text("has integers in strings"),
                _ if self.has_equal_numbers => stays_text("has different strings that are equal as numbers"),
                digits => Ok(digits.map_or(TextType::Text, TextType::Number)),
            };
        }
        let times = times + self.broken_times;
        let (kind, odd, majority) = match self.numbers.count > times {
            true => ("numbers", [&self.others, &self.times, &self.booleans], self.numbers.count),
            false => ("times", [&self.others, &self.numbers, &self.booleans], times),
        };
        let odd = odd.iter().find(|tally| tally.count > 0).map_or("", |tally| &tally.first);
        // Numbers beside one word have gaps: fractions however many there are, and integers unless they are rare.
        let are_values = self.has_mark || (self.numbers.count > 1 && self.numbers.count * 4 >= count);
        let has_gaps = are_values && self.others.count > 0 && !self.has_varied_text;
        // The strings of other formats are declared as text, so only a rare odd one is taken for a gap.
        let is_declared_text = !is_csv && (majority * 10 < count * 9 || (times == 0 && !self.has_mark));
        if majority * 2 < count && !has_gaps {
            let is_unknown = resembles_value(odd, is_named_time);
            if is_unknown {
                stays_text(&format!("has values such as {odd}, in no known format"))
            } else {
                Ok(TextType::Text)
            }
        } else if is_declared_text || (majority * 2 == count && times == 0 && !self.has_mark) {
            stays_text(&format!("has {kind} and values such as {odd}"))
        } else {
            let options = if kind == "times" { "--time-format, --null" } else { "--null" };
            Err(format!(
                "has {kind}, but also this value; pass {options}, --skip-lines or --column-type (value: {odd})"
            ))
        }
    }
}

#[inline]
pub(super) fn merge_digits(first: Option<NumberText>, second: Option<NumberText>) -> Option<NumberText> {
    first.zip(second).map(|(first, second)| first.merge(second)).or(first).or(second)
}

/// Whether `text` may be a number with an unknown unit, or a date in another language.
fn resembles_value(text: &str, is_named_time: bool) -> bool {
    let digits = text.trim_matches(|letter: char| !letter.is_ascii_digit());
    let has_fraction = NumberCell::parse(digits).is_some_and(|number| number.mark != MarkEvidence::Absent);
    let is_clock = digits.bytes().all(|byte| byte.is_ascii_digit() || b":.".contains(&byte));
    (has_fraction && text.len() - digits.len() <= 5) || (is_named_time && !is_clock)
}

/// Removes the zeros at the end of a fraction.
fn without_zeros(number: &str) -> &str {
    if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { number }
}

/// Returns the last word of a name such as `order_id`, `Order ID` or `orderId`, in lower case.
fn last_word(name: &str) -> String {
    let word = name.rsplit(|letter: char| !letter.is_alphanumeric()).find(|word| !word.is_empty()).unwrap_or("");
    let hump =
        word.as_bytes().windows(2).rposition(|pair| pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase());
    word[hump.map_or(0, |at| at + 1)..].to_ascii_lowercase()
}
