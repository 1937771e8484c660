//! Exact conversion between decimal text and unscaled 128-bit integers.

use super::error::ValueError;

/// Maximum number of digits of a decimal column, as in Iceberg and Arrow's `Decimal128`.
pub const MAX_DECIMAL_PRECISION: u8 = 38;

/// Parses a decimal number, with an optional sign and exponent, and returns it multiplied by 10^`scale`.
///
/// ```
/// # use streamcast_proto::parse_decimal;
/// assert_eq!(parse_decimal(b"-1.5e1", 6, 2), Ok(-1500));
/// assert!(parse_decimal(b"0.125", 6, 2).is_err());
/// ```
///
/// # Errors
/// [`ValueError`] if the text is not a number, or `decimal(precision, scale)` cannot hold it without rounding.
pub fn parse_decimal(text: &[u8], precision: u8, scale: u8) -> Result<i128, ValueError> {
    let (negative, text) = split_sign(text);
    let (whole, rest) = split_digits(text);
    let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
    let exponent = match rest {
        _ if whole.is_empty() && fraction.is_empty() => return Err(ValueError::DecimalSyntax),
        [] => 0,
        [b'e' | b'E', exponent @ ..] => parse_exponent(exponent).ok_or(ValueError::DecimalSyntax)?,
        _ => return Err(ValueError::DecimalSyntax),
    };
    let digits = whole.iter().chain(fraction);
    let count = whole.len() + fraction.len();
    let leading_zeros = digits.clone().take_while(|digit| **digit == b'0').count();
    if leading_zeros == count {
        return Ok(0);
    }
    let trailing_zeros = digits.clone().rev().take_while(|digit| **digit == b'0').count();
    let significant = count - leading_zeros - trailing_zeros;
    // The unscaled value is the significant digits followed by `shift` zeros.
    let shift = exponent.saturating_add(i64::from(scale) + trailing_zeros as i64 - fraction.len() as i64);
    if shift < 0 {
        return Err(ValueError::TooManyFractionDigits(scale));
    }
    if shift.saturating_add(significant as i64) > i64::from(precision.min(MAX_DECIMAL_PRECISION)) {
        return Err(ValueError::TooManyIntegerDigits(precision.saturating_sub(scale)));
    }
    let digits = digits.skip(leading_zeros).take(significant);
    let magnitude = digits.fold(0, |value, digit| value * 10 + i128::from(digit - b'0')) * 10_i128.pow(shift as u32);
    Ok(if negative { -magnitude } else { magnitude })
}

/// Appends `unscaled` / 10^`scale` with exactly `scale` fraction digits, without quotes.
pub fn write_decimal(out: &mut Vec<u8>, unscaled: i128, scale: u8) {
    if unscaled < 0 {
        out.push(b'-');
    }
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(unscaled.unsigned_abs()).as_bytes();
    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(scale.into()));
    out.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
    if scale > 0 {
        out.push(b'.');
        out.resize(out.len() + usize::from(scale) - fraction.len(), b'0');
        out.extend_from_slice(fraction);
    }
}

/// Removes an optional sign, and returns whether it was a minus.
fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [sign @ (b'-' | b'+'), rest @ ..] => (*sign == b'-', rest),
        _ => (false, text),
    }
}

/// Splits `text` after its leading ASCII digits.
pub(crate) fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count())
}

/// Parses a signed exponent, saturating at the `i64` range.
fn parse_exponent(text: &[u8]) -> Option<i64> {
    let (negative, text) = split_sign(text);
    let (digits @ [_, ..], []) = split_digits(text) else { return None };
    let value =
        digits.iter().fold(0_i64, |value, digit| value.saturating_mul(10).saturating_add((digit - b'0').into()));
    Some(if negative { -value } else { value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn canonical(text: &str, precision: u8, scale: u8) -> Result<String, ValueError> {
        let mut out = Vec::new();
        write_decimal(&mut out, parse_decimal(text.as_bytes(), precision, scale)?, scale);
        Ok(String::from_utf8(out).unwrap())
    }

    #[test]
    fn every_spelling_has_one_canonical_text() {
        for (text, expected) in [
            ("1.5", "1.50"),
            ("+001.500000000000000000000000000000000000000000000", "1.50"),
            ("-.05", "-0.05"),
            ("7.", "7.00"),
            ("-0.000", "0.00"),
            ("0e99999999999999999999999", "0.00"),
            ("12E+1", "120.00"),
            ("99999e-2", "999.99"),
        ] {
            assert_eq!(canonical(text, 5, 2).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(canonical("-12.0", 2, 0).as_deref(), Ok("-12"));
        assert_eq!(canonical("0.25", 2, 2).as_deref(), Ok("0.25"));
    }

    #[test]
    fn values_that_do_not_fit_are_refused() {
        for text in ["", "-", ".", "e1", "1e", "1e+", "1.2.3", " 1", "1,5", "NaN", "Infinity", "0x1", "--1"] {
            assert_eq!(canonical(text, 5, 2), Err(ValueError::DecimalSyntax), "{text}");
        }
        for text in ["0.001", "1e-3", "1e-99999999999999999999999"] {
            assert_eq!(canonical(text, 5, 2), Err(ValueError::TooManyFractionDigits(2)), "{text}");
        }
        for text in ["1000", "-1e3", "1e99999999999999999999999"] {
            assert_eq!(canonical(text, 5, 2), Err(ValueError::TooManyIntegerDigits(3)), "{text}");
        }
    }

    proptest! {
        #[test]
        fn values_round_trip(unscaled in 1 - 10_i128.pow(38)..10_i128.pow(38), drop in 0..38_u32, scale in 0..=38_u8) {
            let (unscaled, mut text) = (unscaled / 10_i128.pow(drop), Vec::new());
            write_decimal(&mut text, unscaled, scale);
            prop_assert_eq!(parse_decimal(&text, 38, scale), Ok(unscaled));
            prop_assert_eq!(parse_decimal(format!("{unscaled}e-{scale}").as_bytes(), 38, scale), Ok(unscaled));
        }

        #[test]
        fn accepted_texts_equal_their_float_value(text in "[-+]?[0-9]{0,22}\\.?[0-9]{0,22}([eE][-+]?[0-9]{0,2})?") {
            if let Ok(exact) = canonical(&text, 38, 18) {
                prop_assert_eq!(exact.parse::<f64>(), text.parse::<f64>());
            }
        }
    }
}
