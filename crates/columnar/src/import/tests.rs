//! The spellings of numbers and times.

use chrono::DateTime;
use proptest::prelude::*;
use streamcast_proto::ColumnDataType;

use super::number_text::parse_float;
use super::options::IngestOptions;
use super::spelling::Spelling;
use super::time::TimeConverter;

fn literal(text: &str) -> Option<String> {
    let mut literal = String::new();
    Spelling::default().read_number(text, &mut literal).ok().map(|()| literal)
}

/// Returns the Unix microseconds of `text`.
fn micros(text: &str) -> Result<i64, String> {
    TimeConverter::new(&ColumnDataType::Timestamp, "at", Spelling::default(), &IngestOptions::default())
        .convert_text(text)
}

#[test]
fn numbers_with_one_reading_are_read() {
    let cases = [
        ("1.234,50 €", "1234.50"),
        ("1'234.5", "1234.5"),
        ("1\u{202f}234,5", "1234.5"),
        ("12,34,567", "1234567"),
        ("($1,234.5)", "-1234.5"),
        ("$ (5)", "-5"),
        ("-$5", "-5"),
        ("$-5", "-5"),
        ("5,25-", "-5.25"),
        ("\u{2212}.5", "-0.5"),
        ("+0012.50", "12.50"),
        ("0,125", "0.125"),
        ("1,234E-05", "1.234e-05"),
        ("USD 5", "5"),
        ("85.12K", "85.12e3"),
    ];
    for (text, expected) in cases {
        assert_eq!(literal(text).as_deref(), Some(expected), "{text}");
    }
    for text in ["1,500", "1,23,4", "14.03.2025", "1 2", "--5", "(-5)", "EUR3M", "7203.T", "1e", "$5€", "inf", "0x10"]
    {
        assert_eq!(literal(text), None, "{text}");
    }
}

#[test]
fn times_with_one_reading_are_read() {
    let spellings = [
        "2025-03-14T21:30Z",
        "2025-03-14, 21:30:00",
        "2025/3/14 21:30",
        "20250314;213000",
        "20250314213000",
        "20250314-21:30:00.000",
        "20250314 213000000",
        "20250314 17:30:00 US/Eastern",
        "3/14/25 9:30 PM",
        "14.03.2025 22:30:00.000 GMT+0100",
        "14-Mar-25 21:30",
        "14MAR2025:21:30:00",
        "March 14, 2025 5:30:00 pm EDT",
        "Fri, 14 Mar 2025 21:30:00 GMT",
    ];
    for text in spellings {
        assert_eq!(micros(text), Ok(1_741_987_800_000_000), "{text}");
    }
    for text in ["03/04/2025", "25-03-14", "1.2.10", "02/30/2025", "14.03.2025 21:30 CST", "14.03.2025 23:59:60"] {
        assert!(micros(text).is_err_and(|reason| reason.contains("--time-format")), "{text}");
    }
}

proptest! {
    #[test]
    fn every_double_survives_its_usual_forms(value in prop::num::f64::NORMAL | prop::num::f64::SUBNORMAL) {
        for text in [format!("{value:?}"), format!("{value:.18e}")] {
            prop_assert_eq!(parse_float(&text, false), Ok(value));
        }
    }

    #[test]
    fn written_time_is_read_back_or_ambiguous(
        seconds in 0..3_000_000_000_i64,
        date in prop::sample::select(&["%F", "%Y.%m.%d", "%Y%m%d", "%d/%m/%Y", "%-m/%-d/%y", "%d.%m.%Y", "%a %b %-d, %Y"]),
        clock in prop::sample::select(&[" %T", "T%H%M%S", ", %-I:%M:%S %p", " %T%.3f %z"]),
    ) {
        let time = DateTime::from_timestamp_secs(seconds).expect("a time");
        match micros(&time.format(&format!("{date}{clock}")).to_string()) {
            Ok(found) => prop_assert_eq!(found, time.timestamp_micros()),
            Err(reason) if date.ends_with("%y") && time.format("%Y").to_string().as_str() >= "2060" => {
                prop_assert!(reason.contains("--first-year") || reason.contains("the day or the month first"), "{reason}");
            }
            Err(reason) => prop_assert!(date.contains('/') && reason.contains("the day or the month first"), "{reason}"),
        }
    }

    #[test]
    fn arbitrary_time_does_not_panic(text in "([0-9]{1,4}|[-/.:, TZ+é]|Mar|PM|2025-03-04|05:06:07){0,12}") {
        prop_assert!(micros(&text).is_err() || text.contains(|letter: char| letter.is_ascii_digit()));
    }
}
