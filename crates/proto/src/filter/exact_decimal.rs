//! Exact comparison of numbers in decimal notation, of any size and without allocation.

use std::cmp::Ordering;
use std::fmt;

use crate::value::split_digits;

/// A number `sign × 0.digits × 10^exponent`, whose digits have no leading or trailing zeros.
///
/// The digits are stored in two parts, so that they can borrow the text on both sides of a decimal point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ExactDecimal<D> {
    /// -1, 0 or 1.
    sign: i8,
    exponent: i64,
    digits: [D; 2],
}

impl<'t> ExactDecimal<&'t [u8]> {
    /// Parses `[+-]digits[.digits][e[+-]digits]`. One side of the decimal point may be empty.
    pub(super) fn parse(text: &'t [u8]) -> Option<Self> {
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
    pub(super) fn to_boxed(self) -> ExactDecimal<Box<[u8]>> {
        ExactDecimal { sign: self.sign, exponent: self.exponent, digits: [self.digits.concat().into(), Box::default()] }
    }
}

impl<D: AsRef<[u8]>> ExactDecimal<D> {
    /// Iterates over the significant digits, in ASCII.
    fn digits(&self) -> impl Iterator<Item = u8> {
        self.digits[0].as_ref().iter().chain(self.digits[1].as_ref()).copied()
    }

    pub(super) fn compare(&self, other: &ExactDecimal<impl AsRef<[u8]>>) -> Ordering {
        self.sign.cmp(&other.sign).then_with(|| {
            let magnitude = self.exponent.cmp(&other.exponent).then_with(|| self.digits().cmp(other.digits()));
            if self.sign < 0 { magnitude.reverse() } else { magnitude }
        })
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
