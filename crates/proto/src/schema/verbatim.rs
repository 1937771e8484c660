//! Rows that come in canonical form, or nearly: they are copied, not parsed and written again (wire.md sections 3.3 and 13).
//!
//! Who publishes compact JSON with the columns in declared order writes most rows as the journal keeps them, and one look
//! at each byte tells. What common libraries write otherwise is put right on the way: a space behind a comma or a colon, a
//! null that is left out, another spelling of a float. [`Verbatim`] only ever says "this fits, and here is its text": whatever it
//! does not know is for the parser and the encoder to judge, from the frame's beginning.

use super::binary::Encoding;
use super::columns::{Column, ColumnKind, Element, Schema};
use super::encode::FLOAT32_LIMIT;
use super::json::push_f64;

/// The greatest integers of 64 and of 32 bits. The least ones have no counterpart without a sign, and are left to the parser.
const INT64_MAX: &[u8] = b"9223372036854775807";
const INT32_MAX: &[u8] = b"2147483647";

/// Of decimals with so many digits no two are the same double, so the shortest text of the double is the decimal itself.
const FLOAT64_DIGITS: usize = 15;

/// Every integer of so many digits is a 32-bit float, as one of [`FLOAT64_DIGITS`] is a double.
const FLOAT32_DIGITS: usize = 7;

/// A double with more zeros than these behind the point is written with an exponent.
const FLOAT64_ZEROS: usize = 4;

/// Floats that are read and written again, and nulls that are filled in, in one row. The parser does these in less time than is
/// needed here, so a row with more is left to it.
const MAX_DEAR_VALUES: u8 = 8;

/// Bytes of a number that is read here. `str::parse` passes over digits of an exponent that only a far longer one can use.
const MAX_NUMBER_BYTES: usize = 32;

/// Bytes of a string that are looked at together.
const LANES: usize = size_of::<u64>();
const ONES: u64 = u64::from_le_bytes([1; LANES]);
const HIGHS: u64 = ONES << 7;

/// Reads a frame from its beginning. After a `None` nothing more can be said about it.
#[derive(Debug, Clone, Copy)]
pub struct Verbatim<'t> {
    rest: &'t [u8],
}

impl<'t> Verbatim<'t> {
    /// Begins at the first byte of `text`.
    #[must_use]
    pub fn new(text: &'t [u8]) -> Self {
        Self { rest: text }
    }

    /// Whether everything was read, but for the end of a line.
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        matches!(self.rest, b"" | b"\n" | b"\r\n")
    }

    /// Reads `byte`, if it is next.
    #[inline]
    pub fn skip(&mut self, byte: u8) -> bool {
        let found = self.rest.first() == Some(&byte);
        if found {
            self.rest = &self.rest[1..];
        }
        found
    }

    /// Reads a comma, if it is next, and a space behind it.
    #[inline]
    pub fn comma(&mut self) -> bool {
        let found = self.skip(b',');
        if found {
            self.skip(b' ');
        }
        found
    }

    /// Reads a number from 1 on.
    pub fn number(&mut self) -> Option<u64> {
        let digits = self.digits();
        let fits = is_at_most(digits, INT64_MAX) && digits.first().is_some_and(|first| *first != b'0');
        fits.then(|| digits.iter().fold(0, |value, digit| value * 10 + u64::from(digit - b'0')))
    }

    /// Reads a row of `schema` and appends its canonical text, without a line feed. It gives up where
    /// [`push_row`](super::push_row) would find that too much for `most`, and leaves a torn row then.
    #[inline]
    pub fn row(&mut self, schema: &Schema, out: &mut Vec<u8>, most: usize) -> Option<()> {
        let mut row = Copier { uncopied: self.rest, out, most, item_bits: 0, dear_left: MAX_DEAR_VALUES };
        *self = row.object(*self, schema.columns())?;
        (row.replace(*self, *self).len() <= most).then_some(())
    }

    #[inline(always)]
    fn token(&mut self, token: &[u8]) -> Option<()> {
        let (head, rest) = self.rest.split_at_checked(token.len())?;
        // Most tokens are short, and then this takes less time than a call that compares any length.
        let same = match (token.first_chunk::<LANES>(), token.last_chunk::<LANES>()) {
            (Some(first), Some(last)) if token.len() <= 2 * LANES => {
                head.first_chunk() == Some(first) && head.last_chunk() == Some(last)
            }
            (None, _) => head.iter().eq(token),
            _ => head == token,
        };
        same.then(|| self.rest = rest)
    }

    /// What was read since `text` was the rest.
    #[inline]
    fn since(&self, text: &'t [u8]) -> &'t [u8] {
        &text[..text.len() - self.rest.len()]
    }

    #[inline(always)]
    fn digits(&mut self) -> &'t [u8] {
        let text = self.rest;
        self.skip_to(other_than_digit);
        self.since(text)
    }

    /// Skips bytes up to the first that `marks` marks, which it has to do with a zero.
    #[inline(always)]
    fn skip_to(&mut self, marks: impl Fn(u64) -> u64) {
        while let Some(lanes) = self.rest.first_chunk() {
            let marked = marks(u64::from_le_bytes(*lanes));
            if marked != 0 {
                self.rest = &self.rest[marked.trailing_zeros() as usize / 8..];
                return;
            }
            self.rest = &self.rest[LANES..];
        }
        self.rest = &self.rest[marks(last_lanes(self.rest)).trailing_zeros() as usize / 8..];
    }

    /// An integer without a sign that does nothing and without leading zeros.
    #[inline(always)]
    fn integer(&mut self, max: &[u8]) -> Option<()> {
        let negative = self.skip(b'-');
        let digits = self.digits();
        let canonical = match digits {
            [] | [b'0', _, ..] => false,
            [b'0'] => !negative,
            _ => is_at_most(digits, max),
        };
        canonical.then_some(())
    }

    /// A double that is surely in its shortest form.
    #[inline(always)]
    fn shortest_float(&mut self) -> bool {
        self.skip(b'-');
        let whole = self.digits();
        self.skip(b'.') && is_shortest(whole, self.digits()) && !matches!(self.rest, [b'e' | b'E', ..])
    }

    /// What follows the whole part of any number of JSON.
    fn fraction_and_exponent(&mut self) -> Option<&'t [u8]> {
        let text = self.rest;
        if self.skip(b'.') {
            self.digits().first()?;
        }
        if self.skip(b'e') || self.skip(b'E') {
            let _signed = self.skip(b'-') || self.skip(b'+');
            self.digits().first()?;
        }
        Some(self.since(text))
    }

    /// A string whose only escapes are the short ones that canonical text has.
    #[inline(always)]
    fn string(&mut self) -> Option<()> {
        if !self.skip(b'"') {
            return None;
        }
        // Up to the quote if all before it is printable ASCII, as in most strings.
        self.skip_to(|lanes| special(lanes) | lanes & HIGHS);
        if self.skip(b'"') { Some(()) } else { Self::end_of_string(self.rest).map(|rest| *self = rest) }
    }

    /// Passes over the rest of a string that has other characters.
    #[inline(never)]
    fn end_of_string(rest: &'t [u8]) -> Option<Self> {
        let mut text = Self { rest };
        loop {
            text.skip_to(special);
            match text.rest {
                [b'\\', b'"' | b'\\' | b'b' | b't' | b'n' | b'f' | b'r', behind @ ..] => text.rest = behind,
                [b'"', behind @ ..] => {
                    return simdutf8::basic::from_utf8(text.since(rest)).ok().map(|_| Self::new(behind));
                }
                _ => return None,
            }
        }
    }

    /// Bytes as their canonical text.
    fn binary(&mut self, encoding: Encoding, width_bytes: Option<u32>) -> Option<()> {
        let quoted = self.rest.strip_prefix(b"\"")?;
        let end = memchr::memchr(b'"', quoted)?;
        self.rest = &quoted[end + 1..];
        let bytes = encoding.canonical_bytes(&quoted[..end])?;
        width_bytes.is_none_or(|width| width as usize == bytes).then_some(())
    }
}

/// Copies a row in runs, from one place that has to be put right to the next.
///
/// Its methods take the text from where they are to read, and give what is left: that stays in registers then.
struct Copier<'t, 'o> {
    /// The text from where the present run begins.
    uncopied: &'t [u8],
    out: &'o mut Vec<u8>,
    /// As the encoder has them.
    most: usize,
    item_bits: u64,
    dear_left: u8,
}

impl<'t> Copier<'t, '_> {
    /// Ends the run at `from`, and begins the next at `to`. What is between is replaced by what the caller appends.
    #[inline]
    fn replace(&mut self, from: Verbatim<'t>, to: Verbatim<'t>) -> &mut Vec<u8> {
        self.out.extend_from_slice(from.since(self.uncopied));
        self.uncopied = to.rest;
        self.out
    }

    /// Leaves a space out, if it is next.
    #[inline]
    fn space(&mut self, from: Verbatim<'t>) -> Verbatim<'t> {
        let mut text = from;
        if text.skip(b' ') {
            self.replace(from, text);
        }
        text
    }

    /// An object with some of its columns, in their order. A member that comes late is left over in the end.
    #[inline(always)]
    fn object(&mut self, mut text: Verbatim<'t>, columns: &[Column]) -> Option<Verbatim<'t>> {
        // Or a text that begins with a comma would pass for an object without its first column.
        text.rest.first().filter(|first| **first == b'{')?;
        let mut separator = b'{';
        for column in columns {
            if text.token(&column.lead).is_some() {
                text = self.space(text);
            } else if let Some(value) = self.lead(text, column, separator) {
                text = value;
            } else {
                self.null(text, column)?;
                continue;
            }
            separator = b',';
            text = self.value(text, &column.kind, column.nullable)?;
        }
        (separator == b',' && text.skip(b'}') && self.out.len() <= self.most).then_some(text)
    }

    /// The lead of a column with spaces in it, or with the brace of the columns that were left out before it.
    #[inline(never)]
    fn lead(&mut self, from: Verbatim<'t>, column: &Column, separator: u8) -> Option<Verbatim<'t>> {
        let mut text = from;
        text.token(&[separator])?;
        text.skip(b' ');
        text.token(&column.lead[1..])?;
        text.skip(b' ');
        self.replace(from, text).extend_from_slice(&column.lead);
        Some(text)
    }

    /// Writes a column that was left out.
    #[inline(never)]
    fn null(&mut self, text: Verbatim<'t>, column: &Column) -> Option<()> {
        self.dear_left = self.dear_left.checked_sub(1).filter(|_| column.nullable)?;
        self.replace(text, text).extend_from_slice(&column.lead);
        self.out.extend_from_slice(b"null");
        Some(())
    }

    #[inline(always)]
    fn value(&mut self, from: Verbatim<'t>, kind: &ColumnKind, nullable: bool) -> Option<Verbatim<'t>> {
        let mut text = from;
        match kind {
            _ if nullable && text.rest.first() == Some(&b'n') => text.token(b"null")?,
            ColumnKind::Int64 => text.integer(INT64_MAX)?,
            ColumnKind::Float64 if text.shortest_float() => {}
            ColumnKind::String => text.string()?,
            ColumnKind::Int32 => text.integer(INT32_MAX)?,
            _ => return self.other_value(from, kind),
        }
        Some(text)
    }

    #[inline(never)]
    fn other_value(&mut self, mut text: Verbatim<'t>, kind: &ColumnKind) -> Option<Verbatim<'t>> {
        match kind {
            ColumnKind::Bool => text.token(b"true").or_else(|| text.token(b"false")).map(|()| text),
            ColumnKind::Float32 | ColumnKind::Float64 => self.float(text, matches!(kind, ColumnKind::Float32)),
            ColumnKind::Binary { encoding, width_bytes } => text.binary(*encoding, *width_bytes).map(|()| text),
            ColumnKind::Struct(fields) => self.object(text, fields.as_slice()),
            ColumnKind::List(items) => self.list(text, items),
            // The keys of a map would have to be told apart.
            ColumnKind::Map(_) | ColumnKind::Int32 | ColumnKind::Int64 | ColumnKind::String => None,
        }
    }

    /// A number, written as its column stores it.
    fn float(&mut self, from: Verbatim<'t>, is_float32: bool) -> Option<Verbatim<'t>> {
        let mut text = from;
        text.skip(b'-');
        let whole = Some(text.digits()).filter(|whole| !matches!(whole, [] | [b'0', _, ..]))?;
        let is_integer = text.fraction_and_exponent()?.is_empty();
        let number = Some(text.since(from.rest)).filter(|number| number.len() <= MAX_NUMBER_BYTES)?;
        if is_integer {
            let fits = whole.len() <= if is_float32 { FLOAT32_DIGITS } else { FLOAT64_DIGITS } && number != b"-0";
            fits.then(|| self.replace(text, text).extend_from_slice(b".0"))?;
        } else {
            self.dear_left = self.dear_left.checked_sub(1)?;
            let value: f64 = std::str::from_utf8(number).ok()?.parse().ok()?;
            let (limit, stored) = if is_float32 { (FLOAT32_LIMIT, f64::from(value as f32)) } else { (f64::MAX, value) };
            (value.abs() <= limit).then(|| push_f64(self.replace(from, text), stored))?;
        }
        Some(text)
    }

    fn list(&mut self, mut text: Verbatim<'t>, items: &Element) -> Option<Verbatim<'t>> {
        text.token(b"[")?;
        if text.skip(b']') {
            return Some(text);
        }
        loop {
            self.item_bits = self.item_bits.saturating_add(items.kind.slot_bits());
            if self.item_bits / 8 > self.most as u64 {
                return None;
            }
            text = self.value(text, &items.kind, items.nullable)?;
            if !text.skip(b',') {
                return text.skip(b']').then_some(text);
            }
            text = self.space(text);
        }
    }
}

/// Whether digits without a leading zero are no more than those of `max`.
#[inline]
fn is_at_most(digits: &[u8], max: &[u8]) -> bool {
    digits.len() < max.len() || (digits.len() == max.len() && digits.iter().le(max))
}

/// Whether a decimal is surely the text of its double: it has few enough digits, and no zero too many.
#[inline]
fn is_shortest(whole: &[u8], fraction: &[u8]) -> bool {
    let significant = match whole {
        [] | [b'0', _, ..] => return false,
        [b'0'] => {
            let zeros = fraction.iter().take_while(|digit| **digit == b'0').count();
            if zeros > FLOAT64_ZEROS {
                return false;
            }
            fraction.len() - zeros
        }
        _ => whole.len() + fraction.len(),
    };
    let ends_well = match fraction {
        [] => false,
        [b'0'] => true,
        [.., last] => *last != b'0',
    };
    ends_well && significant <= FLOAT64_DIGITS
}

/// The last bytes of a frame, with zeros behind them.
#[cold]
fn last_lanes(rest: &[u8]) -> u64 {
    rest.iter().rfold(0, |lanes, byte| lanes << 8 | u64::from(*byte))
}

/// Marks the first control character, quote or backslash. Bytes after it may be marked wrongly.
#[inline]
fn special(lanes: u64) -> u64 {
    let below = |lanes: u64, bound: u8| lanes.wrapping_sub(ONES * u64::from(bound)) & !lanes;
    let equal = |byte: u8| below(lanes ^ (ONES * u64::from(byte)), 1);
    (below(lanes, b' ') | equal(b'"') | equal(b'\\')) & HIGHS
}

/// Marks the first byte that is not a digit. Bytes after it may be marked wrongly.
#[inline]
fn other_than_digit(lanes: u64) -> u64 {
    let values = lanes ^ (ONES * u64::from(b'0'));
    (values.wrapping_add(ONES * (0x80 - 10)) | values) & HIGHS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_byte_of_another_kind_is_marked() {
        let first =
            |marks: fn(u64) -> u64, text: [u8; LANES]| marks(u64::from_le_bytes(text)).trailing_zeros() as usize / 8;
        for place in 0..LANES {
            for byte in 0..=u8::MAX {
                for after in [0, b'0', b'"', 0x7f, 0xff] {
                    let mut text = [b'7'; LANES];
                    text[place..].fill(after);
                    text[place] = byte;
                    let find = |is: fn(&u8) -> bool| text.iter().position(|byte| !is(byte)).unwrap_or(LANES);
                    let is_plain = |byte: &u8| *byte >= b' ' && !matches!(byte, b'"' | b'\\');
                    assert_eq!(first(other_than_digit, text), find(u8::is_ascii_digit), "{text:?}");
                    assert_eq!(first(special, text), find(is_plain), "{text:?}");
                }
            }
        }
    }
}
