//! Lets `to_char`, `to_timestamp` and `to_date` take PostgreSQL's patterns, such as `YYYY-MM-DD HH24:MI:SS`.

use std::sync::Arc;

use arrow::array::{AsArray as _, StringArray};
use arrow::datatypes::DataType;
use datafusion::common::{ScalarValue, exec_err};
use datafusion::error::Result;
use datafusion::logical_expr::{ColumnarValue, Expr, Volatility, cast, create_udf};

/// PostgreSQL's fields and their equivalents for chrono, longest first among those with the same start. The names of
/// months and days must be written as here; the others may also be in lower case.
const FIELDS: &[(&str, &str)] = &[
    ("FMMonth", "%B"),
    ("FMDay", "%A"),
    ("Month", "%B"),
    ("Mon", "%b"),
    ("Day", "%A"),
    ("Dy", "%a"),
    ("FMHH24", "%-H"),
    ("FMHH12", "%-I"),
    ("FMHH", "%-I"),
    ("FMMM", "%-m"),
    ("FMDD", "%-d"),
    ("YYYY", "%Y"),
    ("IYYY", "%G"),
    ("YY", "%y"),
    ("MM", "%m"),
    ("DDD", "%j"),
    ("DD", "%d"),
    ("IW", "%V"),
    ("ID", "%u"),
    ("Q", "%q"),
    ("HH24", "%H"),
    ("HH12", "%I"),
    ("HH", "%I"),
    ("MI", "%M"),
    ("SS", "%S"),
    ("MS", "%3f"),
    ("US", "%6f"),
    ("NS", "%9f"),
    ("FF3", "%3f"),
    ("FF6", "%6f"),
    ("FF9", "%9f"),
    ("AM", "%p"),
    ("PM", "%p"),
    ("TZH:TZM", "%:z"),
];

/// Returns an expression with the chrono format that `pattern` stands for. A pattern with a `%` is one already.
pub(in crate::sql) fn chrono_format(pattern: Expr) -> Expr {
    let convert = |arguments: &[ColumnarValue]| match &arguments[0] {
        ColumnarValue::Scalar(pattern) => {
            Ok(ScalarValue::Utf8(pattern.try_as_str().flatten().map(translate).transpose()?).into())
        }
        ColumnarValue::Array(patterns) => {
            let formats = patterns.as_string::<i32>().iter().map(|pattern| pattern.map(translate).transpose());
            Ok(ColumnarValue::Array(Arc::new(formats.collect::<Result<StringArray>>()?)))
        }
    };
    let function =
        create_udf("time_pattern", vec![DataType::Utf8], DataType::Utf8, Volatility::Immutable, Arc::new(convert));
    function.call(vec![cast(pattern, DataType::Utf8)])
}

fn translate(pattern: &str) -> Result<String> {
    if pattern.contains('%') {
        return Ok(pattern.to_owned());
    }
    let mut format = String::new();
    for (index, mut rest) in pattern.split('"').enumerate() {
        if index % 2 == 1 {
            format.push_str(rest);
            continue;
        }
        while let Some(character) = rest.chars().next() {
            let starts = |field: &str| {
                let is_number = !field.contains(char::is_lowercase) && !matches!(field, "AM" | "PM");
                rest.starts_with(field) || (is_number && rest.starts_with(&field.to_ascii_lowercase()))
            };
            if let Some((field, equivalent)) = FIELDS.iter().find(|(field, _)| starts(field) && !starts("SSSS")) {
                format.push_str(equivalent);
                rest = &rest[field.len()..];
            } else if character.is_ascii_alphabetic() && !matches!(character, 'T' | 'Z') || rest.starts_with("TZ") {
                return exec_err!("the time pattern has no field at '{rest:.20}'; put other text in double quotes");
            } else {
                format.push(character);
                rest = &rest[character.len_utf8()..];
            }
        }
    }
    Ok(format)
}
