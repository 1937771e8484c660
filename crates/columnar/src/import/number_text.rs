//! Classifies number literals by the column types that hold them exactly.

use streamcast_proto::MAX_DECIMAL_PRECISION;

use super::number_cell::PlainNumber;

/// Number of significant digits that every double keeps.
pub(super) const DOUBLE_DIGITS: u8 = 15;

/// Fraction digits that an inferred decimal has beyond those of its file, and in all.
const SPARE_SCALE: i64 = 4;
const MIN_SCALE: i64 = 9;

/// Integer digits that an inferred decimal has beyond those of its file, and in all. The first come before spare
/// fraction digits.
const SPARE_INTEGER_DIGITS: i64 = 4;
const MIN_INTEGER_DIGITS: i64 = 18;

/// The digits that one or more number literals need.
#[derive(Debug, Clone, Copy)]
pub struct NumberText {
    integer_digits: i64,
    scale: i64,
    /// Whether the literals have neither a fraction nor an exponent.
    pub is_integer: bool,
    /// Whether the number is a 64-bit integer.
    pub fits_i64: bool,
    /// Whether a 64-bit float keeps the digits.
    pub fits_f64: bool,
}

impl NumberText {
    /// Classifies a plain number. Returns `None` if it is a long fraction, which needs [`Self::parse`].
    #[inline]
    pub fn of_plain(number: PlainNumber) -> Option<Self> {
        let is_integer = number.scale == 0;
        (is_integer || number.whole_digits + number.scale <= DOUBLE_DIGITS).then_some(Self {
            integer_digits: number.whole_digits.into(),
            scale: number.scale.into(),
            is_integer,
            fits_i64: is_integer && number.magnitude <= i64::MAX as u64 + u64::from(number.is_negative),
            fits_f64: number.magnitude <= 1 << 53,
        })
    }

    /// Parses a JSON number, which may have leading zeros.
    pub fn parse(text: &str) -> Option<Self> {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = || whole.bytes().chain(fraction.bytes());
        if whole.is_empty() || mantissa.ends_with('.') || !digits().all(|it| it.is_ascii_digit()) {
            return None;
        }
        let exponent = i64::from(exponent.parse::<i16>().ok()?);
        let is_integer = whole.len() == unsigned.len();
        let is_zero = |digit: &u8| *digit == b'0';
        let zeros = digits().take_while(is_zero).count() + digits().rev().take_while(is_zero).count();
        let significant = (whole.len() + fraction.len()).saturating_sub(zeros);
        let integer = text.parse::<i64>().ok();
        let value = text.parse::<f64>().ok()?;
        let is_written_as = |form: &str| {
            let form = form.bytes().take_while(|it| *it != b'e').filter(u8::is_ascii_digit).skip_while(is_zero);
            let mut form = form.chain(std::iter::repeat_n(b'0', significant));
            digits().skip_while(is_zero).take(significant).all(|digit| form.next() == Some(digit))
                && form.all(|digit| digit == b'0')
        };
        let fits_f64 = match significant {
            0 => true,
            _ if !value.is_finite() => false,
            _ if significant <= DOUBLE_DIGITS.into() && value.is_normal() => true,
            _ if is_integer => integer.is_some_and(|integer| value as i128 == i128::from(integer)),
            // A longer literal fits if it is the float's shortest form, or the float rounded to as many digits.
            _ => {
                is_written_as(zmij::Buffer::new().format_finite(value))
                    || (significant <= 25 && is_written_as(&format!("{value:.*e}", significant - 1)))
            }
        };
        let (integer_digits, scale) = (whole.len() as i64 + exponent, (fraction.len() as i64 - exponent).max(0));
        Some(Self { integer_digits: integer_digits.max(0), scale, is_integer, fits_i64: integer.is_some(), fits_f64 })
    }

    /// Describes a column that holds both numbers.
    #[inline]
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            integer_digits: self.integer_digits.max(other.integer_digits),
            scale: self.scale.max(other.scale),
            is_integer: self.is_integer && other.is_integer,
            fits_i64: self.fits_i64 && other.fits_i64,
            fits_f64: self.fits_f64 && other.fits_f64,
        }
    }

    /// Returns the precision and scale of a decimal column that holds the numbers, if there is one. It has room for more
    /// digits in later files, and usually leaves some precision for a migration to add.
    pub fn decimal_type(self) -> Option<(u8, i64)> {
        let max_precision = i64::from(MAX_DECIMAL_PRECISION);
        let integer_digits = self.integer_digits + SPARE_INTEGER_DIGITS;
        let wanted = if self.is_integer { 0 } else { (self.scale + SPARE_SCALE).max(MIN_SCALE) };
        let scale = wanted.min(max_precision - integer_digits).max(self.scale);
        let precision = (integer_digits.max(MIN_INTEGER_DIGITS) + scale).min(max_precision);
        (self.integer_digits + scale <= precision).then_some((precision as u8, scale))
    }
}

/// Parses a JSON number for a column of 64-bit floats, or of 32-bit ones if `is_narrow`.
///
/// # Errors
/// A phrase that follows the column's name, if the column would round the number.
pub fn parse_float(literal: &str, is_narrow: bool) -> Result<f64, String> {
    let fits = NumberText::parse(literal).is_some_and(|number| number.fits_f64);
    let value = literal.parse().ok().filter(|_| fits).ok_or("would round the number; declare it as a decimal")?;
    if is_narrow {
        check_f32(value)?;
    }
    Ok(value)
}

/// Fails unless `value` is a 32-bit float, or a decimal form of one in which every digit is right.
pub(super) fn check_f32(value: f64) -> Result<(), String> {
    let narrow = value as f32;
    // Infinities are refused later.
    if f64::from(narrow) == value || !narrow.is_finite() || zmij::Buffer::new().format(narrow).parse() == Ok(value) {
        return Ok(());
    }
    let digits = format!("{value:e}").bytes().take_while(|it| *it != b'e').filter(u8::is_ascii_digit).count();
    if format!("{:.*e}", digits - 1, f64::from(narrow)).parse() == Ok(value) {
        return Ok(());
    }
    Err("is a 32-bit float, and would round the number; declare it as a double".to_owned())
}
