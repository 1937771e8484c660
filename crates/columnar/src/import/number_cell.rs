//! Parses numbers as people and spreadsheets write them: `-1234.5`, `1.234,50 €`, `(1,234.50)` or `85.12K`.

/// Marks that may stand before or after a number, and do not change its value.
const UNITS: [&str; 42] = [
    "$", "€", "£", "¥", "₹", "₩", "₽", "₺", "₿", "%", "US$", "A$", "C$", "HK$", "R$", "USDT", "USDC", "USD", "EUR",
    "GBP", "JPY", "CHF", "CAD", "AUD", "NZD", "CNY", "HKD", "SGD", "INR", "SEK", "NOK", "DKK", "PLN", "CZK", "BRL",
    "BTC", "ETH", "kr.", "kr", "zł", "Kč", "Ft",
];

const MINUS_SIGNS: [char; 3] = ['-', '\u{2212}', '\u{2013}'];

/// Characters that group digits and are never a decimal mark.
const GROUP_MARKS: [char; 6] = [' ', '\'', '\u{2019}', '\u{a0}', '\u{2009}', '\u{202f}'];

/// Number of digits that always fit in a `u64`.
const MAX_PLAIN_BYTES: usize = 19;

/// A short number with nothing but digits, a minus sign and a decimal point, as nearly all cells are.
#[derive(Debug, Clone, Copy)]
pub struct PlainNumber {
    /// The digits without the point.
    pub magnitude: u64,
    /// Whether there is a minus sign.
    pub is_negative: bool,
    /// Number of digits before the point.
    pub whole_digits: u8,
    /// Number of digits after the point.
    pub scale: u8,
    /// Whether the first digit is zero.
    pub starts_with_zero: bool,
}

impl PlainNumber {
    /// Returns `None` for all other text, which [`NumberCell::parse`] may still accept.
    #[inline]
    pub fn parse(text: &str) -> Option<Self> {
        let (is_negative, digits) = match text.as_bytes() {
            [b'-', digits @ ..] => (true, digits),
            digits => (false, digits),
        };
        if digits.len() > MAX_PLAIN_BYTES {
            return None;
        }
        let mut magnitude = 0;
        let mut point = digits.len();
        for (at, byte) in digits.iter().enumerate() {
            match byte {
                b'0'..=b'9' => magnitude = magnitude * 10 + u64::from(byte - b'0'),
                b'.' if point == digits.len() => point = at,
                _ => return None,
            }
        }
        if point == 0 || point + 1 == digits.len() {
            return None;
        }
        let scale = digits.len().saturating_sub(point + 1) as u8;
        Some(Self { magnitude, is_negative, whole_digits: point as u8, scale, starts_with_zero: digits[0] == b'0' })
    }

    /// Whether the point could also group digits, as in `1.500`.
    #[inline]
    pub fn is_ambiguous(self) -> bool {
        self.scale == 3 && self.whole_digits <= 3 && !self.starts_with_zero
    }
}

/// The evidence that one number gives of its decimal mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkEvidence {
    /// The number has neither a point nor a comma.
    Absent,
    /// The number is valid only with this decimal mark.
    Decides(char),
    /// This character either is the decimal mark or groups digits, as in `1,500`.
    Ambiguous(char),
}

/// A number with any sign, unit, digit grouping and decimal mark.
#[derive(Debug, Clone, Copy)]
pub struct NumberCell<'a> {
    is_negative: bool,
    /// The digits with their marks.
    digits: &'a str,
    /// The power of ten, or empty.
    exponent: &'a str,
    /// The currency or percent sign.
    pub unit: Option<&'static str>,
    /// The decimal mark that the digits imply.
    pub mark: MarkEvidence,
}

impl<'a> NumberCell<'a> {
    /// Returns `None` unless `text` is a number with a decimal point or with a decimal comma.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut rest = text.trim();
        if !text.bytes().any(|byte| byte.is_ascii_digit() || byte == b'-') {
            return None;
        }
        let mut unit = take_unit(&mut rest);
        // Accounting formats write zero as a dash.
        if unit.is_some() && rest == "-" {
            rest = "0";
        }
        let sign = take_sign(&mut rest);
        if unit.is_none() {
            unit = take_unit(&mut rest);
        }
        let (digits, exponent) = split_exponent(rest)?;
        let mark = match (is_valid(digits, '.'), is_valid(digits, ',')) {
            (false, false) => return None,
            (true, false) => MarkEvidence::Decides('.'),
            (false, true) => MarkEvidence::Decides(','),
            (true, true) => match digits.chars().find(|letter| matches!(letter, '.' | ',')) {
                None => MarkEvidence::Absent,
                Some(mark) if rest.contains(['e', 'E']) => MarkEvidence::Decides(mark),
                Some(mark) => MarkEvidence::Ambiguous(mark),
            },
        };
        Some(Self { is_negative: sign == Some('-'), digits, exponent, unit, mark })
    }

    /// Whether `text`, from which this number was parsed, is as likely a code: `007`, `3M`, `12345E108` or a
    /// telephone number.
    pub fn may_be_code(&self, text: &str) -> bool {
        match text.as_bytes() {
            _ if self.mark != MarkEvidence::Absent => false,
            [b'0', b'0'..=b'9', ..] => true,
            [b'+', ..] => text.len() > 10,
            _ if self.exponent.is_empty() => false,
            [.., last] if last.is_ascii_alphabetic() => true,
            bytes => bytes.len() >= 6 && bytes.iter().all(u8::is_ascii_alphanumeric),
        }
    }

    /// For a number with an apostrophe, returns whether it could be a bond price in 32nds, such as `110'165`.
    pub fn may_count_32nds(&self) -> Option<bool> {
        let (points, ticks) = self.digits.split_once('\'')?;
        let is_below = |text: &str, limit| text.parse::<u16>().is_ok_and(|number| number < limit);
        Some(self.unit.is_none() && !is_below(points, 50) && is_below(points, 200) && is_below(ticks, 320))
    }

    /// Replaces `out` with the number as a JSON literal. `decimal_mark` must not contradict [`Self::mark`].
    pub fn write_literal(&self, decimal_mark: char, out: &mut String) {
        let (whole, fraction) = self.digits.split_once(decimal_mark).unwrap_or((self.digits, ""));
        out.clear();
        if self.is_negative {
            out.push('-');
        }
        let start = out.len();
        out.extend(whole.chars().filter(char::is_ascii_digit).skip_while(|digit| *digit == '0'));
        if out.len() == start {
            out.push('0');
        }
        for (mark, digits) in [('.', fraction), ('e', self.exponent)] {
            if !digits.is_empty() {
                out.push(mark);
                out.push_str(digits);
            }
        }
    }
}

/// Removes a unit from either end of `text`.
fn take_unit(text: &mut &str) -> Option<&'static str> {
    let is_digit = |letter: char| letter.is_ascii_digit();
    if text.starts_with(is_digit) && text.ends_with(is_digit) {
        return None;
    }
    let (unit, rest) = UNITS.into_iter().find_map(|unit| {
        // A code that touches the digits after it, as in `EUR3M`, is part of a name.
        let is_apart = |rest: &&str| !unit.ends_with(char::is_alphabetic) || rest.starts_with(char::is_whitespace);
        Some((unit, text.strip_prefix(unit).filter(is_apart).or_else(|| text.strip_suffix(unit))?))
    })?;
    *text = rest.trim();
    Some(unit)
}

/// Removes a leading sign, a trailing minus sign or an accountant's parentheses, and returns `+` or `-`.
fn take_sign(text: &mut &str) -> Option<char> {
    let negated = text.strip_prefix(MINUS_SIGNS).or_else(|| text.strip_suffix(MINUS_SIGNS));
    let (sign, rest) = match negated.or_else(|| text.strip_prefix('(')?.strip_suffix(')')) {
        Some(rest) => ('-', rest),
        None => ('+', text.strip_prefix('+')?),
    };
    *text = rest.trim();
    Some(sign)
}

/// Splits off an exponent, or a suffix that stands for one.
fn split_exponent(text: &str) -> Option<(&str, &str)> {
    for (suffix, exponent) in [('k', "3"), ('K', "3"), ('M', "6"), ('B', "9"), ('T', "12")] {
        // A point before the letter makes a symbol, such as 7203.T.
        if let Some(digits) = text.strip_suffix(suffix).filter(|digits| !digits.ends_with('.')) {
            return Some((digits.trim_end(), exponent));
        }
    }
    match text.split_once(['e', 'E']) {
        Some((digits, exponent)) => exponent.parse::<i16>().is_ok().then_some((digits, exponent)),
        None => Some((text, "")),
    }
}

/// Whether `digits` is an unsigned number with `decimal_mark`, whose whole part is grouped properly or not at all.
fn is_valid(digits: &str, decimal_mark: char) -> bool {
    let are_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let (whole, fraction) = digits.split_once(decimal_mark).unwrap_or((digits, ""));
    if !are_digits(fraction) {
        return false;
    }
    let Some(separator) = whole.chars().find(|letter| !letter.is_ascii_digit()) else {
        return !whole.is_empty() || !fraction.is_empty();
    };
    if !matches!(separator, '.' | ',') && !GROUP_MARKS.contains(&separator) || whole.starts_with('0') {
        return false;
    }
    let is_grouped_by = |size: usize| {
        let mut groups = whole.split(separator);
        groups.clone().all(are_digits)
            && groups.next().is_some_and(|first| (1..=size).contains(&first.len()))
            && groups.next_back().is_some_and(|last| last.len() == 3)
            && groups.all(|group| group.len() == size)
    };
    // India groups by hundreds above the first thousand: 12,34,567.
    is_grouped_by(3) || (separator == ',' && is_grouped_by(2))
}
