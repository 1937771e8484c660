//! The type `numeric`. Its binary form has a sign, and digits in base 10,000 with the exponent of the first.

use std::fmt::Write as _;
use std::iter::repeat_n;

const NEGATIVE: u16 = 0x4000;
const NAN: u16 = 0xC000;
const INFINITY: u16 = 0xD000;
const NEGATIVE_INFINITY: u16 = 0xF000;

/// The limit on the base-10,000 exponent and on the scale of a parameter.
const MAX_EXPONENT: i32 = 100;

/// Writes the decimal whose unscaled integer has the text `unscaled`.
pub(super) fn write_numeric_text(unscaled: &str, scale: i8, out: &mut Vec<u8>) {
    let digits = unscaled.trim_start_matches('-').as_bytes();
    let places = usize::from(scale.unsigned_abs());
    out.extend((digits.len() < unscaled.len()).then_some(b'-'));
    if scale <= 0 {
        out.extend_from_slice(digits);
        return out.extend(repeat_n(b'0', places));
    }
    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
    out.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
    out.push(b'.');
    out.extend(repeat_n(b'0', places - fraction.len()));
    out.extend_from_slice(fraction);
}

/// Like [`write_numeric_text`], in binary form.
pub(super) fn write_numeric(unscaled: &str, scale: i8, out: &mut Vec<u8>) {
    let digits = unscaled.trim_start_matches('-').as_bytes();
    let significant = &digits[..digits.iter().rposition(|digit| *digit != b'0').map_or(0, |last| last + 1)];
    // The power of ten of the first digit.
    let exponent = digits.len() as i32 - 1 - i32::from(scale);
    let leading_zeros = 3 - exponent.rem_euclid(4) as usize;
    let groups = if significant.is_empty() { 0 } else { (leading_zeros + significant.len()).div_ceil(4) };
    let weight = if groups == 0 { 0 } else { exponent.div_euclid(4) };
    let sign = if digits.len() < unscaled.len() { NEGATIVE } else { 0 };
    for word in [groups as u16, weight as u16, sign, scale.max(0) as u16] {
        out.extend_from_slice(&word.to_be_bytes());
    }
    let digit =
        |place: usize| significant.get(place.wrapping_sub(leading_zeros)).map_or(0, |digit| u16::from(digit - b'0'));
    for group in 0..groups {
        let value = (4 * group..4 * group + 4).fold(0, |value, place| value * 10 + digit(place));
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Returns the text of a value in binary form.
pub(crate) fn read_numeric(bytes: &[u8]) -> Option<String> {
    let (words, []) = bytes.as_chunks() else { return None };
    let words: Vec<u16> = words.iter().copied().map(u16::from_be_bytes).collect();
    let [count, weight, sign, scale, ref groups @ ..] = words[..] else { return None };
    let (weight, scale) = (i32::from(weight.cast_signed()), i32::from(scale));
    let mut text = match sign {
        0 => String::new(),
        NEGATIVE => "-".to_owned(),
        NAN => return Some("NaN".to_owned()),
        INFINITY => return Some("Infinity".to_owned()),
        NEGATIVE_INFINITY => return Some("-Infinity".to_owned()),
        _ => return None,
    };
    if groups.len() != usize::from(count)
        || weight.abs().max(scale) > MAX_EXPONENT
        || groups.iter().any(|it| *it > 9999)
    {
        return None;
    }
    let group =
        |exponent: i32| usize::try_from(weight - exponent).ok().and_then(|index| groups.get(index)).unwrap_or(&0);
    write!(text, "{}", group(weight.max(0))).ok()?;
    (0..weight).rev().try_for_each(|exponent| write!(text, "{:04}", group(exponent))).ok()?;
    let fraction: String = (1..=(scale + 3) / 4).map(|place| format!("{:04}", group(-place))).collect();
    Some(if scale == 0 { text } else { format!("{text}.{}", &fraction[..scale as usize]) })
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{Decimal128Type, DecimalType as _};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn both_forms_have_the_value_that_arrow_prints(value in any::<i128>(), shift in 0..127_u32, scale in 0..38_i8) {
            let unscaled = (value >> shift >> 2).to_string();
            let expected = Decimal128Type::format_decimal(value >> shift >> 2, 38, scale);
            let mut text = Vec::new();
            write_numeric_text(&unscaled, scale, &mut text);
            prop_assert_eq!(&text, expected.as_bytes());
            let mut binary = Vec::new();
            write_numeric(&unscaled, scale, &mut binary);
            prop_assert_eq!(read_numeric(&binary), Some(expected));
        }
    }
}
