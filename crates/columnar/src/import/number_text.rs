//! Classifies number literals by the column types that hold them exactly.

use streamcast_proto::MAX_DECIMAL_PRECISION;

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
    /// Parses a JSON number. Text with leading zeros or a plus sign is usually an identifier, and is refused.
    pub fn parse(text: &str) -> Option<Self> {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = || whole.bytes().chain(fraction.bytes());
        let has_leading_zero = whole.len() > 1 && whole.starts_with('0');
        if whole.is_empty() || has_leading_zero || mantissa.ends_with('.') || !digits().all(|it| it.is_ascii_digit()) {
            return None;
        }
        let exponent = i64::from(exponent.parse::<i16>().ok()?);
        let is_integer = whole.len() == unsigned.len();
        let is_zero = |digit: &u8| *digit == b'0';
        let zeros = digits().take_while(is_zero).count() + digits().rev().take_while(is_zero).count();
        let significant = (whole.len() + fraction.len()).saturating_sub(zeros);
        let integer = text.parse::<i64>().ok();
        let fits_f64 = if is_integer {
            integer.is_some_and(|value| value.unsigned_abs() <= 1 << 53)
        } else {
            // A longer literal fits if it is the float's shortest form, or the float rounded to as many digits.
            let is_form_of = |value: f64| {
                let kept = || digits().skip_while(is_zero).take(significant);
                [format!("{:e}", value.abs()), format!("{:.*e}", significant - 1, value.abs())]
                    .iter()
                    .any(|form| form.bytes().take_while(|it| *it != b'e').filter(u8::is_ascii_digit).eq(kept()))
            };
            let value = text.parse::<f64>().ok()?;
            significant == 0 || (value.is_normal() && (significant <= 15 || (significant <= 25 && is_form_of(value))))
        };
        let (integer_digits, scale) = (whole.len() as i64 + exponent, (fraction.len() as i64 - exponent).max(0));
        Some(Self { integer_digits: integer_digits.max(0), scale, is_integer, fits_i64: integer.is_some(), fits_f64 })
    }

    /// Describes a column that holds both numbers.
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

    /// Returns the scale of a decimal column that holds the numbers, if there is one.
    pub fn decimal_scale(self) -> Option<i64> {
        (self.integer_digits + self.scale <= i64::from(MAX_DECIMAL_PRECISION)).then_some(self.scale)
    }
}
