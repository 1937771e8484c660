//! Fast path that copies rows already in canonical form, instead of parsing and re-encoding them
//! (docs/reference/column-types.md#canonical-encoding).
//!
//! Compact JSON with columns in declaration order is usually canonical, which a single scan can verify. Common
//! deviations are fixed during the copy: a space after a comma or colon, omitted nulls and other spellings of a float.
//! The scanner only accepts rows, it never rejects them: on any other input the general parser starts over at the
//! beginning of the frame.

pub(crate) mod member_order;

use super::encode::{FLOAT32_LIMIT, push_quoted};
use crate::json::push_f64;
use crate::schema::{BinaryTextEncoding, Column, ColumnDataType, ListOrMapElementType, Schema};
use crate::value::{EpochUnit, parse_date, parse_decimal, parse_timestamp, write_decimal, write_timestamp};

/// Decimal digits of `i64::MAX` and `i32::MAX`. The minimum values have a larger magnitude and are left to the general
/// parser.
const INT64_MAX: &[u8] = b"9223372036854775807";
const INT32_MAX: &[u8] = b"2147483647";

/// Decimals with up to this many significant digits map to distinct `f64` values, so such a decimal is already the
/// shortest form.
const FLOAT64_DIGITS: usize = 15;

/// Integers with up to this many digits are exactly representable as `f32`.
const FLOAT32_DIGITS: usize = 7;

/// Maximum zeros directly after `0.` in a float's canonical text. Smaller floats are written with an exponent.
const FLOAT64_ZEROS: usize = 4;

/// Maximum number of values per row (non-canonical floats and omitted nulls) that the copying fast path rewrites. A row
/// with more goes to the general JSON parser, which is then faster.
const MAX_REWRITTEN_VALUES: u8 = 8;

/// Maximum length of a number literal on the fast path. `str::parse` ignores excess exponent digits, which matters only
/// for far longer literals.
const MAX_NUMBER_BYTES: usize = 32;

/// Number of bytes scanned at once as a `u64` (SWAR).
const LANES: usize = size_of::<u64>();
const ONES: u64 = u64::from_le_bytes([1; LANES]);
const HIGH_BITS: u64 = ONES << 7;

/// Scanner that validates and copies the rows of a publish frame that are in, or close to, canonical form.
///
/// After a method returns `None`, the frame must go to the general parser.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CanonicalJsonScanner<'t> {
    rest: &'t [u8],
}

impl<'t> CanonicalJsonScanner<'t> {
    /// Creates a scanner at the start of `text`.
    #[must_use]
    pub(crate) fn new(text: &'t [u8]) -> Self {
        Self { rest: text }
    }

    /// Returns whether all input is consumed, apart from an optional line ending.
    #[must_use]
    pub(crate) fn is_at_end(&self) -> bool {
        matches!(self.rest, b"" | b"\n" | b"\r\n")
    }

    /// Consumes `byte` if it is next, and returns whether it was.
    #[inline]
    pub(crate) fn skip(&mut self, byte: u8) -> bool {
        let found = self.rest.first() == Some(&byte);
        if found {
            self.rest = &self.rest[1..];
        }
        found
    }

    /// Consumes a comma and an optional following space. Returns whether there was a comma.
    #[inline]
    pub(crate) fn skip_comma(&mut self) -> bool {
        let found = self.skip(b',');
        if found {
            self.skip(b' ');
        }
        found
    }

    /// Parses a sequence number between 1 and `i64::MAX`.
    pub(crate) fn sequence_number(&mut self) -> Option<u64> {
        let digits = self.digits();
        let is_valid = is_at_most(digits, INT64_MAX) && digits.first().is_some_and(|first| *first != b'0');
        is_valid.then(|| digits.iter().fold(0, |value, digit| value * 10 + u64::from(digit - b'0')))
    }

    /// Scans one row of `schema` and appends its canonical JSON, without a trailing newline.
    ///
    /// Returns `None` if the row needs the general parser or exceeds `max_bytes`; `out` may then end with a partial
    /// row.
    #[inline]
    pub(crate) fn copy_row(&mut self, schema: &Schema, out: &mut Vec<u8>, max_bytes: usize) -> Option<()> {
        let mut row = FastPathRowEncoder {
            uncopied: self.rest,
            out,
            max_bytes,
            item_bits: 0,
            rewrites_left: MAX_REWRITTEN_VALUES,
        };
        *self = row.object(*self, schema.columns())?;
        (row.replace(*self, *self).len() <= max_bytes).then_some(())
    }

    #[inline(always)]
    fn token(&mut self, token: &[u8]) -> Option<()> {
        let (head, rest) = self.rest.split_at_checked(token.len())?;
        // Avoid a `memcmp` call for tokens of up to 16 bytes, which are the common case.
        let same = match (token.first_chunk::<LANES>(), token.last_chunk::<LANES>()) {
            (Some(first), Some(last)) if token.len() <= 2 * LANES => {
                head.first_chunk() == Some(first) && head.last_chunk() == Some(last)
            }
            (None, _) => head.iter().eq(token),
            _ => head == token,
        };
        same.then(|| self.rest = rest)
    }

    /// Returns the input that the scanner has consumed since an earlier point, at which its remaining input was `text`.
    #[inline]
    fn consumed_since(&self, text: &'t [u8]) -> &'t [u8] {
        &text[..text.len() - self.rest.len()]
    }

    #[inline(always)]
    fn digits(&mut self) -> &'t [u8] {
        let text = self.rest;
        self.skip_to(non_digit_mask);
        self.consumed_since(text)
    }

    /// Scans the input eight bytes at a time (SWAR) and stops at the first byte whose high bit `matcher` sets.
    /// `matcher` must match zero bytes, because the end of the input is padded with zeros.
    #[inline(always)]
    fn skip_to(&mut self, matcher: impl Fn(u64) -> u64) {
        while let Some(lanes) = self.rest.first_chunk() {
            let mask = matcher(u64::from_le_bytes(*lanes));
            if mask != 0 {
                self.rest = &self.rest[mask.trailing_zeros() as usize / 8..];
                return;
            }
            self.rest = &self.rest[LANES..];
        }
        self.rest = &self.rest[matcher(last_lanes(self.rest)).trailing_zeros() as usize / 8..];
    }

    /// Consumes a canonical integer of magnitude at most `max`: no leading zeros and no `-0`.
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

    /// Consumes a float literal and returns whether it is certainly in its shortest round-trip form.
    #[inline(always)]
    fn shortest_float(&mut self) -> bool {
        self.skip(b'-');
        let whole = self.digits();
        self.skip(b'.') && is_shortest(whole, self.digits()) && !matches!(self.rest, [b'e' | b'E', ..])
    }

    /// Consumes and returns the optional fraction and exponent of a JSON number.
    fn fraction_and_exponent(&mut self) -> Option<&'t [u8]> {
        let text = self.rest;
        if self.skip(b'.') {
            self.digits().first()?;
        }
        if self.skip(b'e') || self.skip(b'E') {
            let _signed = self.skip(b'-') || self.skip(b'+');
            self.digits().first()?;
        }
        Some(self.consumed_since(text))
    }

    /// Consumes a JSON string that uses only the two-character escapes of the canonical form.
    #[inline(always)]
    fn string(&mut self) -> Option<()> {
        if !self.skip(b'"') {
            return None;
        }
        // Fast path: scan to the first quote, backslash, control or non-ASCII byte. In most JSON strings that is the
        // closing quote, and no further validation is needed.
        self.skip_to(|lanes| special_byte_mask(lanes) | lanes & HIGH_BITS);
        if self.skip(b'"') { Some(()) } else { Self::end_of_string(self.rest).map(|rest| *self = rest) }
    }

    /// Consumes the remainder of a string that contains escapes or non-ASCII characters, validating its UTF-8.
    #[inline(never)]
    fn end_of_string(rest: &'t [u8]) -> Option<Self> {
        let mut text = Self { rest };
        loop {
            text.skip_to(special_byte_mask);
            match text.rest {
                [b'\\', b'"' | b'\\' | b'b' | b't' | b'n' | b'f' | b'r', tail @ ..] => text.rest = tail,
                [b'"', tail @ ..] => {
                    return simdutf8::basic::from_utf8(text.consumed_since(rest)).ok().map(|_| Self::new(tail));
                }
                _ => return None,
            }
        }
    }

    /// Consumes a binary value if it is canonically encoded and has the required length.
    fn binary(&mut self, encoding: BinaryTextEncoding, width_bytes: Option<u32>) -> Option<()> {
        let bytes = encoding.canonical_decoded_len(self.raw_string()?)?;
        width_bytes.is_none_or(|width| width as usize == bytes).then_some(())
    }

    /// Consumes the text between two quotes and returns it unchecked. The caller must reject backslashes.
    #[inline]
    fn raw_string(&mut self) -> Option<&'t [u8]> {
        let quoted = self.rest.strip_prefix(b"\"")?;
        let end = memchr::memchr(b'"', quoted)?;
        self.rest = &quoted[end + 1..];
        Some(&quoted[..end])
    }

    /// Consumes a JSON number and returns its text.
    fn number(&mut self) -> Option<&'t [u8]> {
        let start = self.rest;
        self.skip(b'-');
        if matches!(self.digits(), [] | [b'0', _, ..]) {
            return None;
        }
        self.fraction_and_exponent()?;
        Some(self.consumed_since(start))
    }

    /// Consumes a canonical integer within the range of `unit`.
    fn epoch_time(&mut self, unit: EpochUnit) -> Option<()> {
        let start = self.rest;
        self.integer(INT64_MAX)?;
        let value = str::from_utf8(self.consumed_since(start)).ok()?.parse().ok()?;
        unit.range().contains(&value).then_some(())
    }
}

/// Copies a row to the output in contiguous runs, rewriting only the non-canonical parts between them.
///
/// Methods take and return the scanner by value, which keeps it in registers.
struct FastPathRowEncoder<'t, 'o> {
    /// Remainder of the input JSON that has not been copied to the output yet. Copying is deferred so that unchanged
    /// spans are copied in bulk.
    uncopied: &'t [u8],
    out: &'o mut Vec<u8>,
    /// Output size limit in bytes, applied as in the general encoder.
    max_bytes: usize,
    item_bits: u64,
    rewrites_left: u8,
}

impl<'t> FastPathRowEncoder<'t, '_> {
    /// Starts replacing the input text between `from` and `to`: copies the input before `from` to the output and skips
    /// ahead to `to`. Returns the output buffer, to which the caller appends the replacement.
    #[inline]
    fn replace(&mut self, from: CanonicalJsonScanner<'t>, to: CanonicalJsonScanner<'t>) -> &mut Vec<u8> {
        self.out.extend_from_slice(from.consumed_since(self.uncopied));
        self.uncopied = to.rest;
        self.out
    }

    /// Drops one optional space at the current input position, since canonical JSON has no whitespace between tokens.
    #[inline]
    fn drop_space(&mut self, from: CanonicalJsonScanner<'t>) -> CanonicalJsonScanner<'t> {
        let mut text = from;
        if text.skip(b' ') {
            self.replace(from, text);
        }
        text
    }

    /// Copies a JSON object whose keys are in the schema's column order, writing `null` for omitted nullable columns.
    /// Returns `None` if a key is out of order.
    #[inline(always)]
    fn object(&mut self, mut text: CanonicalJsonScanner<'t>, columns: &[Column]) -> Option<CanonicalJsonScanner<'t>> {
        // Check for the row's opening `{` up front. Otherwise invalid JSON such as `,"b":1}` would be accepted as a row
        // that omits its first column.
        text.rest.first().filter(|first| **first == b'{')?;
        let mut separator = b'{';
        for column in columns {
            if text.token(&column.key_prefix).is_some() {
                text = self.drop_space(text);
            } else if let Some(value) = self.loose_key_prefix(text, column, separator) {
                text = value;
            } else {
                self.fill_null(text, column)?;
                continue;
            }
            separator = b',';
            text = self.value(text, &column.kind, column.nullable)?;
        }
        (separator == b',' && text.skip(b'}') && self.out.len() <= self.max_bytes).then_some(text)
    }

    /// Consumes a column's JSON key when it is not in canonical form, because of extra spaces or omitted leading
    /// columns, and writes the canonical text instead.
    #[inline(never)]
    fn loose_key_prefix(
        &mut self,
        from: CanonicalJsonScanner<'t>,
        column: &Column,
        separator: u8,
    ) -> Option<CanonicalJsonScanner<'t>> {
        let mut text = from;
        text.token(&[separator])?;
        text.skip(b' ');
        text.token(&column.key_prefix[1..])?;
        text.skip(b' ');
        self.replace(from, text).extend_from_slice(&column.key_prefix);
        Some(text)
    }

    /// Writes `null` for an omitted column. Fails if the column is required.
    #[inline(never)]
    fn fill_null(&mut self, text: CanonicalJsonScanner<'t>, column: &Column) -> Option<()> {
        self.rewrites_left = self.rewrites_left.checked_sub(1).filter(|_| column.nullable)?;
        self.replace(text, text).extend_from_slice(&column.key_prefix);
        self.out.extend_from_slice(b"null");
        Some(())
    }

    #[inline(always)]
    fn value(
        &mut self,
        from: CanonicalJsonScanner<'t>,
        kind: &ColumnDataType,
        nullable: bool,
    ) -> Option<CanonicalJsonScanner<'t>> {
        let mut text = from;
        match kind {
            _ if nullable && text.rest.first() == Some(&b'n') => text.token(b"null")?,
            ColumnDataType::Int64 => text.integer(INT64_MAX)?,
            ColumnDataType::Float64 if text.shortest_float() => {}
            ColumnDataType::String => text.string()?,
            ColumnDataType::Int32 => text.integer(INT32_MAX)?,
            _ => return self.other_value(from, kind),
        }
        Some(text)
    }

    #[inline(never)]
    fn other_value(
        &mut self,
        mut text: CanonicalJsonScanner<'t>,
        kind: &ColumnDataType,
    ) -> Option<CanonicalJsonScanner<'t>> {
        match kind {
            ColumnDataType::Bool => text.token(b"true").or_else(|| text.token(b"false")).map(|()| text),
            ColumnDataType::Float32 | ColumnDataType::Float64 => {
                self.float(text, matches!(kind, ColumnDataType::Float32))
            }
            ColumnDataType::Binary { encoding, width_bytes } => text.binary(*encoding, *width_bytes).map(|()| text),
            ColumnDataType::Timestamp => self.timestamp(text),
            ColumnDataType::Date => parse_date(text.raw_string()?).ok().map(|_| text),
            ColumnDataType::Decimal { precision, scale } => self.decimal(text, *precision, *scale),
            ColumnDataType::EpochTime(unit) => text.epoch_time(*unit).map(|()| text),
            ColumnDataType::Struct(fields) => self.object(text, fields.as_slice()),
            ColumnDataType::List(items) => self.list(text, items),
            // The fast path does not handle map columns, because it cannot detect duplicate keys. Return `None` to fall
            // back to the general JSON parser.
            ColumnDataType::Map(_) | ColumnDataType::Int32 | ColumnDataType::Int64 | ColumnDataType::String => None,
        }
    }

    /// Consumes a JSON number in a float column and writes it in canonical form, such as `1.0` for `1`.
    fn float(&mut self, from: CanonicalJsonScanner<'t>, is_float32: bool) -> Option<CanonicalJsonScanner<'t>> {
        let mut text = from;
        text.skip(b'-');
        let whole = Some(text.digits()).filter(|whole| !matches!(whole, [] | [b'0', _, ..]))?;
        let is_integer = text.fraction_and_exponent()?.is_empty();
        let number = Some(text.consumed_since(from.rest)).filter(|number| number.len() <= MAX_NUMBER_BYTES)?;
        if is_integer {
            let is_valid = whole.len() <= if is_float32 { FLOAT32_DIGITS } else { FLOAT64_DIGITS } && number != b"-0";
            is_valid.then(|| self.replace(text, text).extend_from_slice(b".0"))?;
        } else {
            self.rewrites_left = self.rewrites_left.checked_sub(1)?;
            let value: f64 = std::str::from_utf8(number).ok()?.parse().ok()?;
            let (limit, stored) = if is_float32 { (FLOAT32_LIMIT, f64::from(value as f32)) } else { (f64::MAX, value) };
            (value.abs() <= limit).then(|| push_f64(self.replace(from, text), stored))?;
        }
        Some(text)
    }

    /// Consumes a timestamp, and rewrites it unless it is already in UTC with six fraction digits.
    fn timestamp(&mut self, from: CanonicalJsonScanner<'t>) -> Option<CanonicalJsonScanner<'t>> {
        let mut text = from;
        let literal = text.raw_string()?;
        let micros = parse_timestamp(literal).ok()?;
        if !matches!(literal.get(10..), Some([b'T', time @ .., b'Z']) if time.len() == "05:06:07.123456".len()) {
            push_quoted(self.replace(from, text), |out| write_timestamp(out, micros));
        }
        Some(text)
    }

    /// Consumes a decimal, given as a string or a number, and writes it in canonical form.
    fn decimal(
        &mut self,
        from: CanonicalJsonScanner<'t>,
        precision: u8,
        scale: u8,
    ) -> Option<CanonicalJsonScanner<'t>> {
        let mut text = from;
        let literal = match text.raw_string() {
            Some(literal) => literal,
            None => text.number().filter(|number| number.len() <= MAX_NUMBER_BYTES)?,
        };
        let unscaled = parse_decimal(literal, precision, scale).ok()?;
        push_quoted(self.replace(from, text), |out| write_decimal(out, unscaled, scale));
        Some(text)
    }

    fn list(
        &mut self,
        mut text: CanonicalJsonScanner<'t>,
        items: &ListOrMapElementType,
    ) -> Option<CanonicalJsonScanner<'t>> {
        text.token(b"[")?;
        if text.skip(b']') {
            return Some(text);
        }
        loop {
            self.item_bits = self.item_bits.saturating_add(items.kind.slot_bits());
            if self.item_bits / 8 > self.max_bytes as u64 {
                return None;
            }
            text = self.value(text, &items.kind, items.nullable)?;
            if !text.skip(b',') {
                return text.skip(b']').then_some(text);
            }
            text = self.drop_space(text);
        }
    }
}

/// Compares two decimal digit strings without leading zeros: `digits <= max`.
#[inline]
fn is_at_most(digits: &[u8], max: &[u8]) -> bool {
    digits.len() < max.len() || (digits.len() == max.len() && digits.iter().le(max))
}

/// Returns whether `whole.fraction` is certainly the canonical text of its `f64`: few enough significant digits and no
/// redundant zeros.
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
    let no_trailing_zero = match fraction {
        [] => false,
        [b'0'] => true,
        [.., last] => *last != b'0',
    };
    no_trailing_zero && significant <= FLOAT64_DIGITS
}

/// Loads the final bytes of the JSON input (fewer than eight) into a zero-padded little-endian `u64` for SWAR scanning.
#[cold]
fn last_lanes(rest: &[u8]) -> u64 {
    rest.iter().rfold(0, |lanes, byte| lanes << 8 | u64::from(*byte))
}

/// Sets the high bit of the first control character, quote or backslash in a word. Later bytes may be false positives.
#[inline]
fn special_byte_mask(lanes: u64) -> u64 {
    let below = |lanes: u64, bound: u8| lanes.wrapping_sub(ONES * u64::from(bound)) & !lanes;
    let equal = |byte: u8| below(lanes ^ (ONES * u64::from(byte)), 1);
    (below(lanes, b' ') | equal(b'"') | equal(b'\\')) & HIGH_BITS
}

/// Sets the high bit of the first non-digit byte in a word. Later bytes may be false positives.
#[inline]
fn non_digit_mask(lanes: u64) -> u64 {
    let values = lanes ^ (ONES * u64::from(b'0'));
    (values.wrapping_add(ONES * (0x80 - 10)) | values) & HIGH_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_mark_the_first_matching_byte() {
        let first = |matcher: fn(u64) -> u64, text: [u8; LANES]| {
            matcher(u64::from_le_bytes(text)).trailing_zeros() as usize / 8
        };
        for position in 0..LANES {
            for byte in 0..=u8::MAX {
                for after in [0, b'0', b'"', 0x7f, 0xff] {
                    let mut text = [b'7'; LANES];
                    text[position..].fill(after);
                    text[position] = byte;
                    let find = |is: fn(&u8) -> bool| text.iter().position(|byte| !is(byte)).unwrap_or(LANES);
                    let is_plain = |byte: &u8| *byte >= b' ' && !matches!(byte, b'"' | b'\\');
                    assert_eq!(first(non_digit_mask, text), find(u8::is_ascii_digit), "{text:?}");
                    assert_eq!(first(special_byte_mask, text), find(is_plain), "{text:?}");
                }
            }
        }
    }
}
