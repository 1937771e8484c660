//! Parses dates and timestamps in their usual spellings, with the parsers of Arrow and chrono.

use std::str::FromStr;
use std::sync::LazyLock;

use arrow::array::timezone::Tz;
use arrow::compute::kernels::cast_utils::string_to_datetime;
use chrono::format::{Fixed, Item, Parsed, StrftimeItems, parse_and_remainder};
use chrono::{Datelike as _, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Timelike as _, Utc};

/// Length of `2025-03-04 05:06:07`.
const SECOND_BYTES: usize = 19;

/// Length beyond which text is not a time.
const MAX_TIME_BYTES: usize = 80;

type Formats<const N: usize> = LazyLock<[TimeFormat; N]>;

static YEAR_FIRST: Formats<4> = LazyLock::new(|| compile(["%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%Y%m%d"]));
static DAY_FIRST: Formats<5> = LazyLock::new(|| compile(["%d/%m/%Y", "%d.%m.%Y", "%d-%m-%Y", "%d/%m/%y", "%d.%m.%y"]));
static MONTH_FIRST: Formats<5> =
    LazyLock::new(|| compile(["%m/%d/%Y", "%m.%d.%Y", "%m-%d-%Y", "%m/%d/%y", "%m.%d.%y"]));
static NAMED_MONTH: Formats<11> = LazyLock::new(|| {
    compile([
        "%d %B %Y",
        "%d-%B-%Y",
        "%d/%B/%Y",
        "%d. %B %Y",
        "%d-%B-%y",
        "%B %d, %Y",
        "%B %d %Y",
        "%B-%d-%Y",
        "%Y-%B-%d",
        // September is also shortened to four letters.
        "%d %bt %Y",
        "%bt %d, %Y",
    ])
});
static WEEKDAY: Formats<2> = LazyLock::new(|| compile(["%A, ", "%A "]));
static CLOCK: Formats<5> =
    LazyLock::new(|| compile(["%I:%M:%S%.f %p", "%I:%M %p", "%H:%M:%S,%3f", "%H:%M:%S%.f", "%H:%M"]));
static COMPACT_CLOCK: Formats<3> = LazyLock::new(|| compile(["%H%M%S%3f", "%H%M%S%.f", "%H%M"]));

/// Zone abbreviations that have one meaning. `CST`, `IST` and `BST` have several.
const ZONE_ABBREVIATIONS: [(&str, &str); 14] = [
    ("Z", "+00:00"),
    ("UTC", "+00:00"),
    ("GMT", "+00:00"),
    ("ET", "America/New_York"),
    ("EST", "-05:00"),
    ("EDT", "-04:00"),
    ("CDT", "-05:00"),
    ("MDT", "-06:00"),
    ("PST", "-08:00"),
    ("PDT", "-07:00"),
    ("CEST", "+02:00"),
    ("EEST", "+03:00"),
    ("HKT", "+08:00"),
    ("JST", "+09:00"),
];

fn compile<const N: usize>(patterns: [&'static str; N]) -> [TimeFormat; N] {
    patterns.map(|pattern| TimeFormat(Some(StrftimeItems::new(pattern).collect())))
}

/// A `strftime` pattern such as `%d/%m/%Y %H:%M`, or `excel` for a spreadsheet's count of days.
#[derive(Debug, Clone)]
pub struct TimeFormat(Option<Vec<Item<'static>>>);

impl FromStr for TimeFormat {
    type Err = &'static str;

    fn from_str(pattern: &str) -> Result<Self, Self::Err> {
        match StrftimeItems::new(pattern).parse_to_owned() {
            // chrono skips a zone's name.
            Ok(items) if items.contains(&Item::Fixed(Fixed::TimezoneName)) => {
                Err("write the zone's name in place of %Z, and pass --timezone")
            }
            Ok(items) if pattern.contains('%') => Ok(Self(Some(items))),
            _ if pattern == "excel" => Ok(Self(None)),
            _ => Err("expected `excel`, or a strftime pattern such as '%d/%m/%Y %H:%M'"),
        }
    }
}

impl TimeFormat {
    /// Parses the start of `text`, and returns the fields and the rest.
    fn parse_start<'a>(&self, text: &'a str) -> Option<(Parsed, &'a str)> {
        let mut fields = Parsed::new();
        let rest = parse_and_remainder(&mut fields, text, self.0.as_ref()?.iter()).ok()?;
        // `%Y` also takes the 25 of 3/4/25.
        fields.year().is_none_or(|year| (1000..=9999).contains(&year)).then_some((fields, rest))
    }

    fn parse(&self, text: &str) -> Option<TimeText> {
        if self.0.is_none() {
            return parse_serial(text);
        }
        let (mut fields, "") = self.parse_start(text)? else { return None };
        let has_clock = fields.hour_mod_12().is_some() || fields.timestamp().is_some();
        let has_short_year = has_short_year(&fields);
        if fields.hour_mod_12().is_some() && fields.minute().is_none() {
            fields.set_minute(0).ok()?;
        }
        let (time, zone) = match fields.offset().or(fields.timestamp().map(|_| 0)) {
            Some(_) => (fields.to_datetime().ok()?.naive_utc(), TextZone::Utc),
            None if has_clock => (fields.to_naive_datetime_with_offset(0).ok()?, TextZone::Absent),
            None => (fields.to_naive_date().ok()?.into(), TextZone::Absent),
        };
        Some(TimeText { time, zone, has_clock, has_short_year, order: DayOrder::Fixed })
    }
}

/// The evidence that one date gives of the order of day and month.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DayOrder {
    /// The date has one reading in any file.
    Fixed,
    /// The date is valid only in this order.
    Decides { is_day_first: bool },
    /// Both orders are valid, and the date was read day first.
    Ambiguous { has_dots: bool },
}

/// The zone of [`TimeText::time`].
#[derive(Debug, Clone, Copy)]
pub(super) enum TextZone {
    Absent,
    Utc,
    Named(Tz),
}

/// A date or timestamp, before the file's time zone and its order of day and month are applied.
#[derive(Debug, Clone, Copy)]
pub struct TimeText {
    pub(super) time: NaiveDateTime,
    pub(super) zone: TextZone,
    pub(super) order: DayOrder,
    /// Whether the year has only two digits.
    pub(super) has_short_year: bool,
    /// Whether the text has a time of day.
    pub has_clock: bool,
}

impl TimeText {
    /// Parses `text` with one of `formats`, or else in a usual spelling. Refuses leap seconds and digits beyond
    /// nanoseconds, which the parsers would drop.
    pub fn parse(text: &str, formats: &[TimeFormat]) -> Option<Self> {
        if text.len() > MAX_TIME_BYTES || !text.bytes().any(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let text = text.trim();
        let parsed = formats.iter().find_map(|format| format.parse(text)).or_else(|| parse_rfc3339(text));
        // A date that contradicts the order in `formats` must not be read in the other order.
        let parsed =
            parsed.or_else(|| parse_usual(text).filter(|it| formats.is_empty() || it.order == DayOrder::Fixed));
        parsed.filter(|parsed| parsed.time.nanosecond() < 1_000_000_000 && !exceeds_nanoseconds(text))
    }

    /// Whether `text` starts with a date and a time of day, whatever follows them, or is a date such as `14-03-25`, which
    /// has the year first as often as last.
    pub fn starts(text: &str) -> bool {
        let is_dashed = |[first, middle, last]: [u8; 3]| {
            text.as_bytes()[2] == b'-' && (1..=31).contains(&middle) && first.min(middle) <= 12 && first.min(last) <= 31
        };
        short_date_fields(text).is_some_and(is_dashed)
            || parse_date(text.trim()).is_some_and(|(_, rest)| parse_clock(rest).is_some() && rest.contains(':'))
    }

    fn new(time: NaiveDateTime, zone: TextZone, has_clock: bool) -> Self {
        Self { time, zone, has_clock, has_short_year: false, order: DayOrder::Fixed }
    }

    /// Whether microseconds cannot hold the time.
    pub fn needs_nanos(&self) -> bool {
        !self.time.nanosecond().is_multiple_of(1000)
    }

    /// Returns the time with day and month exchanged.
    pub(super) fn swapped(&self) -> Option<NaiveDateTime> {
        Some(NaiveDate::from_ymd_opt(self.time.year(), self.time.day(), self.time.month())?.and_time(self.time.time()))
    }
}

/// Parses the days since 30 December 1899. A spreadsheet keeps whole milliseconds, and writes the nearest fraction.
fn parse_serial(text: &str) -> Option<TimeText> {
    // Excel takes 1900 for a leap year, so its first 60 days are off by one.
    let days = text.replace(',', ".").parse::<f64>().ok().filter(|days| (61.0..3e6).contains(days))?;
    let start = NaiveDateTime::from(NaiveDate::from_ymd_opt(1899, 12, 30)?);
    let time = start.checked_add_signed(TimeDelta::try_milliseconds((days * 86_400_000.0).round() as i64)?)?;
    Some(TimeText::new(time, TextZone::Absent, days.fract() != 0.0))
}

fn has_short_year(fields: &Parsed) -> bool {
    fields.year_mod_100().is_some() && fields.year().or(fields.year_div_100()).is_none()
}

/// Returns the numbers of a date with three pairs of digits, such as `25/03/14`, that is alone or before a time of day.
pub(super) fn short_date_fields(text: &str) -> Option<[u8; 3]> {
    let ([_, _, mark, _, _, second_mark, _, _], [] | [b' ' | b'T', ..]) = text.as_bytes().split_first_chunk()? else {
        return None;
    };
    let field = |at: usize| text.get(at..at + 2)?.parse().ok().filter(|_| mark == second_mark);
    Some([field(0)?, field(3)?, field(6)?])
}

fn count_digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

fn exceeds_nanoseconds(text: &str) -> bool {
    let is_too_long = |fraction: &str| fraction[..count_digits(fraction)].trim_end_matches('0').len() > 9;
    text.len() > SECOND_BYTES && text.rsplit_once('.').is_some_and(|(_, fraction)| is_too_long(fraction))
}

/// Parses the spelling of most files, with an optional offset, several times faster than [`parse_usual`].
fn parse_rfc3339(text: &str) -> Option<TimeText> {
    if let [_, _, _, _, b'-', _, _, b'-', _, _] = text.as_bytes() {
        let time = string_to_datetime(&Utc, text).ok()?.naive_utc();
        return Some(TimeText::new(time, TextZone::Absent, false));
    }
    let (start, end) = text.as_bytes().split_first_chunk::<SECOND_BYTES>()?;
    if start[4] != b'-' || start[13] != b':' || start[16] != b':' {
        return None;
    }
    let zone = match end.iter().find(|byte| !matches!(byte, b'0'..=b'9' | b'.')) {
        None => TextZone::Absent,
        Some(b'Z' | b'z' | b'+' | b'-') => TextZone::Utc,
        Some(_) => return None,
    };
    let time = string_to_datetime(&Utc, text).ok()?.naive_utc();
    Some(TimeText::new(time, zone, true))
}

fn parse_usual(text: &str) -> Option<TimeText> {
    let (date, rest) = parse_date(text)?;
    if rest.is_empty() {
        return Some(date);
    }
    let (clock, rest) = parse_clock(rest)?;
    Some(TimeText {
        time: date.time.date().and_time(clock),
        zone: parse_zone(rest.trim_start())?,
        has_clock: true,
        ..date
    })
}

/// Parses the date at the start of `text`, and returns the rest.
fn parse_date(text: &str) -> Option<(TimeText, &str)> {
    let text = WEEKDAY.iter().find_map(|format| format.parse_start(text)).map_or(text, |(_, rest)| rest);
    let digits = count_digits(text);
    let first_match = |formats: &[TimeFormat]| {
        formats.iter().find_map(|format| {
            let (fields, rest) = format.parse_start(text)?;
            // Versions and codes such as 1.2.10 and 1234-5-6 lack a date's zeros.
            let is_padded = text.len() - rest.len() >= if digits == 4 && !text.starts_with("20") { 10 } else { 8 };
            let is_whole = count_digits(rest) == if digits == 14 { 6 } else { 0 };
            let is_date =
                is_whole && (is_padded || text[digits..].starts_with('/') || text.contains(char::is_alphabetic));
            Some((fields.to_naive_date().ok().filter(|_| is_date)?, has_short_year(&fields), rest))
        })
    };
    let numeric = match digits {
        4 => first_match(&YEAR_FIRST[..3]).map(|found| (found, DayOrder::Fixed)),
        8 | 14 if text.starts_with("19") || text.starts_with("20") => {
            first_match(&YEAR_FIRST[3..]).map(|found| (found, DayOrder::Fixed))
        }
        1 | 2 => match (first_match(&*DAY_FIRST), first_match(&*MONTH_FIRST)) {
            (Some(day_first), Some(month_first)) if day_first == month_first => Some((day_first, DayOrder::Fixed)),
            (Some(found), Some(_)) => Some((found, DayOrder::Ambiguous { has_dots: text[digits..].starts_with('.') })),
            (Some(found), None) => Some((found, DayOrder::Decides { is_day_first: true })),
            (None, found) => found.map(|found| (found, DayOrder::Decides { is_day_first: false })),
        },
        _ => None,
    };
    let ((date, has_short_year, rest), order) =
        numeric.or_else(|| Some((first_match(&*NAMED_MONTH)?, DayOrder::Fixed)))?;
    Some((TimeText { time: date.into(), zone: TextZone::Absent, has_clock: false, has_short_year, order }, rest))
}

/// Parses the time of day that follows a date, and returns the rest.
fn parse_clock(after_date: &str) -> Option<(NaiveTime, &str)> {
    let text = after_date.strip_prefix(['T', 't', 'D', ',', ';', '-', '_', ':']).unwrap_or(after_date).trim_start();
    let formats = match count_digits(text) {
        1 | 2 if text.contains(['M', 'm']) => &CLOCK[..],
        1 | 2 => &CLOCK[2..],
        9 => &COMPACT_CLOCK[..1],
        6 => &COMPACT_CLOCK[1..2],
        // Otherwise an order number such as 20250304-0012 would be a time.
        4 if after_date.starts_with([' ', 'T']) => &COMPACT_CLOCK[2..],
        _ => return None,
    };
    let (fields, rest) = formats.iter().find_map(|format| format.parse_start(text))?;
    Some((fields.to_naive_time().ok()?, rest))
}

fn parse_zone(name: &str) -> Option<TextZone> {
    if name.is_empty() {
        return Some(TextZone::Absent);
    }
    let offset = name.strip_prefix("GMT").or_else(|| name.strip_prefix("UTC")).filter(|it| it.starts_with(['+', '-']));
    let known = ZONE_ABBREVIATIONS.iter().find(|(short, _)| name.eq_ignore_ascii_case(short)).map(|(_, zone)| *zone);
    offset.or(known).unwrap_or(name).parse().ok().map(TextZone::Named)
}
