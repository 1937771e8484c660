//! Scanner for canonical JSON (docs/reference/column-types.md, "Canonical encoding"). The input comes from our own
//! encoder, so any other spelling is treated as corruption.

/// Position and cause of a deviation from canonical JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JsonScanError {
    /// Byte position in the row's JSON text at which parsing failed.
    pub position: usize,
    /// Description of the JSON token that the scanner expected.
    pub reason: &'static str,
}

/// Read position in one row of canonical JSON.
#[derive(Debug)]
pub(crate) struct JsonCursor<'a> {
    line: &'a [u8],
    position: usize,
}

/// The powers of ten that `f64` represents exactly.
const POWERS_OF_TEN: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19, 1e20,
    1e21, 1e22,
];

/// `f64` represents all integers up to this value exactly.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

impl<'a> JsonCursor<'a> {
    pub(crate) fn new(line: &'a [u8]) -> Self {
        Self { line, position: 0 }
    }

    #[inline]
    pub(crate) fn peek(&self) -> Option<u8> {
        self.line.get(self.position).copied()
    }

    #[cold]
    pub(crate) fn fail<T>(&self, reason: &'static str) -> Result<T, JsonScanError> {
        Err(JsonScanError { position: self.position, reason })
    }

    /// Consumes `text`, or fails with `reason` if the input differs.
    #[inline]
    pub(crate) fn expect_bytes(&mut self, text: &[u8], reason: &'static str) -> Result<(), JsonScanError> {
        if !self.eat(text) {
            return self.fail(reason);
        }
        Ok(())
    }

    /// Advances the JSON scanner past `text` if the input continues with it, and returns whether it did.
    #[inline]
    pub(crate) fn eat(&mut self, text: &[u8]) -> bool {
        let found = self.line[self.position..].starts_with(text);
        if found {
            self.position += text.len();
        }
        found
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    #[inline]
    pub(crate) fn eat_byte(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.position += usize::from(found);
        found
    }

    /// Fails unless the whole row has been consumed.
    #[inline]
    pub(crate) fn expect_end(&self) -> Result<(), JsonScanError> {
        if self.position == self.line.len() { Ok(()) } else { self.fail("expected the end of the row") }
    }

    #[inline]
    pub(crate) fn bool(&mut self) -> Result<bool, JsonScanError> {
        if self.eat(b"true") {
            Ok(true)
        } else if self.eat(b"false") {
            Ok(false)
        } else {
            self.fail("expected true or false")
        }
    }

    /// Consumes decimal digits, accumulating them onto `value` modulo 2^64. Returns the result and the digit count.
    #[inline]
    fn digits(&mut self, mut value: u64) -> (u64, usize) {
        let start = self.position;
        while let Some(digit) =
            self.line.get(self.position).map(|byte| byte.wrapping_sub(b'0')).filter(|digit| *digit < 10)
        {
            value = value.wrapping_mul(10).wrapping_add(u64::from(digit));
            self.position += 1;
        }
        (value, self.position - start)
    }

    #[inline]
    pub(crate) fn int(&mut self) -> Result<i64, JsonScanError> {
        let negative = self.eat_byte(b'-');
        let start = self.position;
        let (value, count) = self.digits(0);
        let value = match count {
            0 => return self.fail("expected an integer"),
            1..=18 => value as i64,
            _ => {
                // UTF-8 decoding cannot fail here, because the scanned integer consists of ASCII digits and an optional
                // sign.
                let text =
                    std::str::from_utf8(&self.line[start - usize::from(negative)..self.position]).unwrap_or_default();
                return match text.parse() {
                    Ok(value) => Ok(value),
                    Err(_) => self.fail("integer overflows 64 bits"),
                };
            }
        };
        Ok(if negative { -value } else { value })
    }

    #[inline]
    pub(crate) fn float(&mut self) -> Result<f64, JsonScanError> {
        let start = self.position;
        let negative = self.eat_byte(b'-');
        let (whole, mut count) = self.digits(0);
        if count == 0 {
            return self.fail("expected a number");
        }
        let (mut value, mut decimals) = (whole, 0);
        if self.eat_byte(b'.') {
            (value, decimals) = self.digits(whole);
            count += decimals;
        }
        let plain = !matches!(self.peek(), Some(b'e'));
        // Fast path: mantissa and power of ten are both exact in `f64`, so one division is correctly rounded.
        if plain && count <= 19 && value <= MAX_EXACT_INTEGER && decimals < POWERS_OF_TEN.len() {
            let value = value as f64 / POWERS_OF_TEN[decimals];
            return Ok(if negative { -value } else { value });
        }
        if self.eat_byte(b'e') {
            self.eat_byte(b'-');
            self.digits(0);
        }
        let text = std::str::from_utf8(&self.line[start..self.position]).unwrap_or_default();
        match text.parse::<f64>() {
            Ok(value) if value.is_finite() => Ok(value),
            _ => self.fail("invalid or non-finite number"),
        }
    }

    /// Consumes a JSON string and appends its unescaped content to `out`.
    #[inline]
    pub(crate) fn string(&mut self, out: &mut Vec<u8>) -> Result<(), JsonScanError> {
        self.expect_bytes(b"\"", "expected a string")?;
        loop {
            let rest = &self.line[self.position..];
            let Some(length) = memchr::memchr2(b'"', b'\\', rest) else {
                return self.fail("unterminated string");
            };
            out.extend_from_slice(&rest[..length]);
            self.position += length + 1;
            if rest[length] == b'"' {
                return Ok(());
            }
            out.push(self.escape()?);
        }
    }

    /// Consumes a JSON string that has no escapes and returns its content.
    #[inline]
    pub(crate) fn plain_string(&mut self) -> Result<&'a [u8], JsonScanError> {
        self.expect_bytes(b"\"", "expected a string")?;
        let rest = &self.line[self.position..];
        let Some(length) = memchr::memchr(b'"', rest) else {
            return self.fail("unterminated string");
        };
        self.position += length + 1;
        Ok(&rest[..length])
    }

    /// Consumes the escape sequence after a backslash and returns the byte it encodes.
    #[cold]
    fn escape(&mut self) -> Result<u8, JsonScanError> {
        let byte = match self.peek() {
            Some(byte @ (b'"' | b'\\')) => byte,
            Some(b'b') => 0x08,
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'f') => 0x0c,
            Some(b'r') => b'\r',
            Some(b'u') => {
                let digits = self.line.get(self.position + 1..self.position + 5);
                let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
                return match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
                    Some(byte) if byte < 0x20 => {
                        self.position += 5;
                        Ok(byte)
                    }
                    _ => self.fail("expected an escaped control character"),
                };
            }
            _ => return self.fail("invalid escape sequence"),
        };
        self.position += 1;
        Ok(byte)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::json::{push_f64, push_string};

    use super::*;

    fn float(text: &str) -> Result<f64, JsonScanError> {
        let mut cursor = JsonCursor::new(text.as_bytes());
        let value = cursor.float()?;
        cursor.expect_end().map(|()| value)
    }

    fn string(text: &[u8]) -> Result<Vec<u8>, JsonScanError> {
        let (mut cursor, mut out) = (JsonCursor::new(text), Vec::new());
        cursor.string(&mut out)?;
        cursor.expect_end().map(|()| out)
    }

    #[test]
    fn parses_integers_and_rejects_overflow() {
        let table = [("0", 0), ("-7", -7), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)];
        for (text, value) in table {
            assert_eq!(JsonCursor::new(text.as_bytes()).int(), Ok(value), "{text}");
        }
        for text in ["", "-", "x", "9223372036854775808", "-9223372036854775809", "100000000000000000000000"] {
            assert!(JsonCursor::new(text.as_bytes()).int().is_err(), "{text}");
        }
    }

    #[test]
    fn rejects_malformed_floats() {
        for text in ["", "-", ".5", "1e999", "1e", "nan", "1.0x"] {
            assert!(float(text).is_err(), "{text}");
        }
        assert_eq!(float("-0.0").map(f64::to_bits), Ok((-0.0f64).to_bits()));
    }

    #[test]
    fn rejects_malformed_strings() {
        for text in ["", "\"", "\"a", "\"\\\"", "\"\\", "\"\\x\"", "\"\\u0041\"", "\"\\u001", "\"\\u00\u{e9}\"", "x\""]
        {
            assert!(string(text.as_bytes()).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn floats_round_trip(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            let mut text = Vec::new();
            push_f64(&mut text, value);
            let text = String::from_utf8(text).unwrap();
            prop_assert_eq!(float(&text).map(f64::to_bits), Ok(bits));
        }

        #[test]
        fn decimals_round_trip(digits in any::<i64>(), scale in 0..25i32) {
            let value = digits as f64 / 10f64.powi(scale);
            let mut text = Vec::new();
            push_f64(&mut text, value);
            let text = String::from_utf8(text).unwrap();
            prop_assert_eq!(float(&text).map(f64::to_bits), Ok(value.to_bits()));
        }

        #[test]
        fn strings_round_trip(text in "(\\PC|[\\x00-\\x7f]){0,60}") {
            let mut canonical = Vec::new();
            push_string(&mut canonical, &text);
            prop_assert_eq!(string(&canonical), Ok(text.into_bytes()));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "[-+0-9.eE\"\\\\u]{0,30}") {
            let _ = JsonCursor::new(text.as_bytes()).int();
            let _ = float(&text);
            let _ = string(text.as_bytes());
        }
    }
}
