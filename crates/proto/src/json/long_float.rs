//! Long floats: number literals that would change their value if they were read as a double and printed again
//! (docs/reference/column-types.md#numbers-without-a-schema).

use crate::value::ExactDecimal;

/// A literal with fewer digits than this always survives the round trip through a normal double.
const MIN_DIGITS: usize = 16;

/// Returns the exact value of `literal` if it is a long float. `nearest` is the double that it parses to.
///
/// A literal below the range of normal doubles never is one, so it underflows as in the Python server.
pub(crate) fn long_float(literal: &[u8], nearest: f64) -> Option<ExactDecimal<&[u8]>> {
    if literal.len() < MIN_DIGITS || !nearest.is_normal() {
        return None;
    }
    let mut buffer = zmij::Buffer::new();
    let shortest = buffer.format_finite(nearest).as_bytes();
    if shortest == literal {
        return None;
    }
    let exact = ExactDecimal::parse(literal)?;
    ExactDecimal::parse(shortest)?.compare(&exact).is_ne().then_some(exact)
}

/// Returns whether the valid JSON `text` may hold a long float. Digits inside a string can cause a false positive.
///
/// Only one byte in [`MIN_DIGITS`] is probed, because the mantissa of a long float must cover one of them.
pub(crate) fn may_hold_long_float(text: &[u8]) -> bool {
    let is_mantissa = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.');
    let is_exponent = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'e' | b'E' | b'+' | b'-');
    let mut probe = MIN_DIGITS - 1;
    while probe < text.len() {
        let (before, after) = text.split_at(probe);
        let end = probe + after.iter().take_while(is_mantissa).count();
        if end > probe {
            let start = probe - before.iter().rev().take_while(is_mantissa).count();
            if end - start >= MIN_DIGITS && !matches!(text[..start], [.., b'"'] | [.., b'"', b'-']) {
                // The limit keeps the time linear for a string such as `1…1e1…1e1…1`.
                let exponent_bytes = text[end..].iter().take(MIN_DIGITS).take_while(is_exponent).count();
                if exponent_bytes == MIN_DIGITS || is_long_float(&text[start..end + exponent_bytes]) {
                    return true;
                }
            }
        }
        probe = end + MIN_DIGITS;
    }
    false
}

/// Returns whether `literal` is a number with a fraction or an exponent, and a long float.
pub(crate) fn is_long_float(literal: &[u8]) -> bool {
    if literal.len() < MIN_DIGITS || !literal.iter().any(|byte| matches!(byte, b'.' | b'e' | b'E')) {
        return false;
    }
    let nearest = str::from_utf8(literal).ok().and_then(|text| text.parse().ok());
    nearest.is_some_and(|nearest| long_float(literal, nearest).is_some())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::json::parse;
    use crate::{PublishFrameFormat, PublishFrameParser};

    fn published(row: &str) -> String {
        let frame = PublishFrameParser::new().parse(None, PublishFrameFormat::Plain, row.as_bytes()).unwrap();
        String::from_utf8(frame.rows.row(0).to_vec()).unwrap()
    }

    #[test]
    fn each_value_has_one_text() {
        for (literal, canonical) in [
            ("1.123456789012345678", "1.123456789012345678"),
            ("-11234567890123456780E-19", "-1.123456789012345678"),
            ("9007199254740993.00", "9007199254740993.0"),
            ("12345678901234567890.12", "12345678901234567890.12"),
            ("0.0000123456789012345678901", "0.0000123456789012345678901"),
            ("0.00000123456789012345678901", "1.23456789012345678901e-6"),
            ("1.23456789012345678901e+30", "1.23456789012345678901e30"),
            ("1.23456789012345678901e00000000000000000000001", "12.3456789012345678901"),
            ("0.30000000000000004", "0.30000000000000004"),
            ("1.5000000000000000000000", "1.5"),
            ("1.23456789012345678901e-400", "0.0"),
        ] {
            assert_eq!(published(&format!(r#"{{"a":[{literal}]}}"#)), format!(r#"{{"a":[{canonical}]}}"#));
        }
    }

    #[test]
    fn ordinary_rows_keep_the_fast_parser() {
        let row = r#"{"ns":1741064767123456789,"at":1741064767.1234567,"size":"-1.123456789012345678","x":1.2345678901234566e-07}"#;
        assert!(!may_hold_long_float(row.as_bytes()));
    }

    proptest! {
        #[test]
        fn published_numbers_keep_their_value(
            padding in "[a-z0-9.]{0,40}",
            literal in "-?(0|[1-9][0-9]{0,20})(\\.[0-9]{1,22}|(\\.[0-9]{1,22})?[eE][-+]?[0-9]{1,2})",
        ) {
            let row = format!(r#"{{"{padding}":{literal}}}"#);
            let stored = published(&row);
            prop_assert_eq!(&stored, &parse(row.as_bytes()).unwrap().to_text());
            prop_assert_eq!(&stored, &published(&stored));
            let number = &stored.as_bytes()[padding.len() + 4..stored.len() - 1];
            let sent = ExactDecimal::parse(literal.as_bytes()).unwrap();
            prop_assert!(ExactDecimal::parse(number).unwrap().compare(&sent).is_eq(), "{stored}");
        }
    }
}
