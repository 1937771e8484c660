//! Exact comparison of numbers in decimal notation, of any size and without allocation.

use std::cmp::Ordering;
use std::fmt;

use super::split_digits;

/// A number `sign × 0.digits × 10^exponent`, whose digits have no leading or trailing zeros.
///
/// The digits are stored in two parts, so that they can borrow the text on both sides of a decimal point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExactDecimal<D> {
    /// -1, 0 or 1.
    sign: i8,
    exponent: i64,
    digits: [D; 2],
}

impl<'t> ExactDecimal<&'t [u8]> {
    /// Parses `[+-]digits[.digits][e[+-]digits]`. One side of the decimal point may be empty.
    pub(crate) fn parse(text: &'t [u8]) -> Option<Self> {
        let (sign, text) = match text {
            [b'-', rest @ ..] => (-1, rest),
            [b'+', rest @ ..] => (1, rest),
            _ => (1, text),
        };
        let (whole, text) = split_digits(text);
        let (fraction, text) = text.strip_prefix(b".").map_or((&[][..], text), split_digits);
        let exponent: i32 = match text {
            _ if whole.is_empty() && fraction.is_empty() => return None,
            [] => 0,
            [b'e' | b'E', exponent @ ..] => str::from_utf8(exponent).ok()?.parse().ok()?,
            _ => return None,
        };
        let (whole, fraction) = (trim_leading_zeros(whole), trim_trailing_zeros(fraction));
        let (point, digits) = match (whole, fraction) {
            ([], []) => return Some(Self { sign: 0, exponent: 0, digits: [&[], &[]] }),
            ([], _) => {
                let significant = trim_leading_zeros(fraction);
                (significant.len() as i64 - fraction.len() as i64, [significant, &[]])
            }
            (_, []) => (whole.len() as i64, [trim_trailing_zeros(whole), &[]]),
            _ => (whole.len() as i64, [whole, fraction]),
        };
        Some(Self { sign, exponent: point + i64::from(exponent), digits })
    }

    /// Copies the digits. Equal numbers give equal results, whatever their notation.
    pub(crate) fn to_boxed(self) -> ExactDecimal<Box<[u8]>> {
        ExactDecimal { sign: self.sign, exponent: self.exponent, digits: [self.digits.concat().into(), Box::default()] }
    }
}

impl<D: AsRef<[u8]>> ExactDecimal<D> {
    /// Iterates over the significant digits, in ASCII.
    fn digits(&self) -> impl Iterator<Item = u8> {
        self.digits[0].as_ref().iter().chain(self.digits[1].as_ref()).copied()
    }

    pub(crate) fn compare(&self, other: &ExactDecimal<impl AsRef<[u8]>>) -> Ordering {
        self.sign.cmp(&other.sign).then_with(|| {
            let magnitude = self.exponent.cmp(&other.exponent).then_with(|| self.digits().cmp(other.digits()));
            if self.sign < 0 { magnitude.reverse() } else { magnitude }
        })
    }

    /// Returns the canonical text of a long float: its digits with a decimal point, and with an exponent if it would
    /// otherwise need padding or more than four leading zeros.
    pub(crate) fn to_float_text(&self) -> String {
        let sign = if self.sign < 0 { "-" } else { "" };
        let digits: String = self.digits().map(char::from).collect();
        let with_point = |at: usize| match digits.split_at_checked(at)? {
            (whole, "") => Some(format!("{sign}{whole}.0")),
            (whole, fraction) => Some(format!("{sign}{whole}.{fraction}")),
        };
        let plain = match self.exponent {
            -4..=0 => Some(format!("{sign}0.{}{digits}", "0".repeat(self.exponent.unsigned_abs() as usize))),
            point => usize::try_from(point).ok().and_then(with_point),
        };
        plain.unwrap_or_else(|| format!("{}e{}", with_point(1).unwrap_or_default(), self.exponent - 1))
    }

    /// Returns the plain digits of an integer other than zero. The caller bounds the exponent.
    pub(crate) fn to_integer_text(&self) -> Option<String> {
        let zeros = usize::try_from(self.last_digit_exponent()).ok()?;
        let digits = self.digits().map(char::from).chain(std::iter::repeat_n('0', zeros));
        Some((self.sign < 0).then_some('-').into_iter().chain(digits).collect())
    }

    /// Returns whether the number is an integer multiple of `divisor`, which has 1 to 19 significant digits.
    pub(crate) fn is_multiple_of(&self, divisor: &ExactDecimal<impl AsRef<[u8]>>) -> bool {
        // Further zeros change nothing, because the divisor has fewer than 64 factors of 2 and of 5.
        let zeros = (self.last_digit_exponent() - divisor.last_digit_exponent()).min(64);
        let Ok(zeros) = usize::try_from(zeros) else { return self.sign == 0 };
        let append = |number: u128, digit: u8| number * 10 + u128::from(digit - b'0');
        let modulus = divisor.digits().fold(0, append);
        let digits = self.digits().chain(std::iter::repeat_n(b'0', zeros));
        digits.fold(0, |remainder, digit| append(remainder, digit) % modulus) == 0
    }

    /// Returns the power of ten for which the last significant digit stands.
    fn last_digit_exponent(&self) -> i64 {
        self.exponent - (self.digits[0].as_ref().len() + self.digits[1].as_ref().len()) as i64
    }
}

impl<D: AsRef<[u8]>> fmt::Display for ExactDecimal<D> {
    /// Prints a JSON number that is the same for equal values.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.sign == 0 {
            return f.write_str("0");
        }
        let digits: String = self.digits().map(char::from).collect();
        write!(f, "{}0.{digits}e{}", if self.sign < 0 { "-" } else { "" }, self.exponent)
    }
}

fn trim_leading_zeros(digits: &[u8]) -> &[u8] {
    &digits[digits.iter().take_while(|digit| **digit == b'0').count()..]
}

fn trim_trailing_zeros(digits: &[u8]) -> &[u8] {
    &digits[..digits.len() - digits.iter().rev().take_while(|digit| **digit == b'0').count()]
}
