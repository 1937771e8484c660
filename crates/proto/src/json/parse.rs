//! Strict reference JSON parser (docs/reference/protocol.md#publishing). It favours exactness over speed: it parses all
//! filters, but publish frames only when the SIMD parser fails.

use super::long_float::long_float;
use super::value::{JsonObjectBuilder, JsonValue};

/// Maximum nesting depth of arrays and objects, equal to that of the Python server.
pub const MAX_DEPTH: usize = 984;

/// Maximum length of an integer literal, in characters. Floats have no length limit.
pub const MAX_INTEGER_DIGITS: usize = 4300;

/// A JSON syntax error and its position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
#[error("invalid JSON at byte {position}: {reason}")]
#[diagnostic(code(json_syntax))]
pub struct JsonError {
    /// Byte position of the syntax error in the JSON text, or the text's length if it ends early.
    pub position: usize,
    /// Description of the syntax error.
    pub reason: &'static str,
}

/// Parses one JSON value, optionally surrounded by whitespace.
///
/// # Errors
/// [`JsonError`] for input that violates RFC 8259, and for byte order marks, lone surrogates, floats that overflow,
/// integers longer than [`MAX_INTEGER_DIGITS`] and nesting deeper than [`MAX_DEPTH`].
pub fn parse(text: &[u8]) -> Result<JsonValue, JsonError> {
    read(text, ParseMode::Plain)
}

/// Parses one JSON value like [`parse`], but rejects duplicate object keys.
///
/// # Errors
/// As [`parse`], and if an object has a duplicate key.
pub fn parse_unique(text: &[u8]) -> Result<JsonValue, JsonError> {
    read(text, ParseMode::UniqueKeys)
}

/// Parses one JSON value like [`parse`], but returns each number with a fraction or exponent as a string that holds
/// its source text. Decimals are read from that text, because a double would lose digits.
///
/// # Errors
/// As [`parse`].
pub fn parse_floats_as_text(text: &[u8]) -> Result<JsonValue, JsonError> {
    read(text, ParseMode::FloatsAsText)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ParseMode {
    Plain,
    UniqueKeys,
    FloatsAsText,
}

fn read(text: &[u8], mode: ParseMode) -> Result<JsonValue, JsonError> {
    let text = match std::str::from_utf8(text) {
        Ok(text) => text,
        Err(error) => return Err(JsonError { position: error.valid_up_to(), reason: "invalid UTF-8" }),
    };
    let mut parser = JsonParser { text, position: 0, depth: 0, mode };
    let value = parser.value()?;
    parser.skip_whitespace();
    match parser.peek() {
        None => Ok(value),
        Some(_) => parser.fail("trailing characters"),
    }
}

struct JsonParser<'a> {
    text: &'a str,
    position: usize,
    depth: usize,
    mode: ParseMode,
}

impl JsonParser<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.position).copied()
    }

    fn fail<T>(&self, reason: &'static str) -> Result<T, JsonError> {
        Err(JsonError { position: self.position, reason })
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.position += 1;
        }
    }

    fn eat(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.position += usize::from(found);
        found
    }

    fn value(&mut self) -> Result<JsonValue, JsonError> {
        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => self.object(),
            Some(b'[') => self.array(),
            Some(b'"') => self.string().map(JsonValue::String),
            Some(b'-' | b'0'..=b'9') => self.number(),
            Some(b't') => self.literal("true", JsonValue::Bool(true)),
            Some(b'f') => self.literal("false", JsonValue::Bool(false)),
            Some(b'n') => self.literal("null", JsonValue::Null),
            Some(_) => self.fail("expected a value"),
            None => self.fail("unexpected end of input"),
        }
    }

    fn literal(&mut self, literal: &str, value: JsonValue) -> Result<JsonValue, JsonError> {
        if !self.text[self.position..].starts_with(literal) {
            return self.fail("expected true, false or null");
        }
        self.position += literal.len();
        Ok(value)
    }

    fn enter(&mut self) -> Result<(), JsonError> {
        if self.depth == MAX_DEPTH {
            return self.fail("nested too deeply");
        }
        self.depth += 1;
        self.position += 1;
        self.skip_whitespace();
        Ok(())
    }

    fn array(&mut self) -> Result<JsonValue, JsonError> {
        self.enter()?;
        let mut items = Vec::new();
        if !self.eat(b']') {
            loop {
                items.push(self.value()?);
                self.skip_whitespace();
                if self.eat(b']') {
                    break;
                }
                if !self.eat(b',') {
                    return self.fail("expected , or ] in an array");
                }
            }
        }
        self.depth -= 1;
        Ok(JsonValue::Array(items))
    }

    fn object(&mut self) -> Result<JsonValue, JsonError> {
        self.enter()?;
        let mut members = JsonObjectBuilder::default();
        if !self.eat(b'}') {
            loop {
                self.skip_whitespace();
                if self.peek() != Some(b'"') {
                    return self.fail("expected a key in double quotes");
                }
                let key = self.string()?;
                self.skip_whitespace();
                if !self.eat(b':') {
                    return self.fail("expected : after a key");
                }
                let value = self.value()?;
                if !members.insert(key, value) && self.mode == ParseMode::UniqueKeys {
                    return self.fail("duplicate key");
                }
                self.skip_whitespace();
                if self.eat(b'}') {
                    break;
                }
                if !self.eat(b',') {
                    return self.fail("expected , or } in an object");
                }
            }
        }
        self.depth -= 1;
        Ok(JsonValue::Object(members.into_vec()))
    }

    fn string(&mut self) -> Result<String, JsonError> {
        self.position += 1;
        let mut out = String::new();
        loop {
            let start = self.position;
            while !matches!(self.peek(), None | Some(b'"' | b'\\' | 0..=0x1f)) {
                self.position += 1;
            }
            out.push_str(&self.text[start..self.position]);
            match self.peek() {
                Some(b'"') => {
                    self.position += 1;
                    return Ok(out);
                }
                Some(b'\\') => out.push(self.escape()?),
                Some(_) => return self.fail("unescaped control character in a string"),
                None => return self.fail("unterminated string"),
            }
        }
    }

    fn escape(&mut self) -> Result<char, JsonError> {
        self.position += 1;
        let c = match self.peek() {
            Some(b'"') => '"',
            Some(b'\\') => '\\',
            Some(b'/') => '/',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(b'u') => return self.code_point(),
            _ => return self.fail("invalid escape"),
        };
        self.position += 1;
        Ok(c)
    }

    fn code_point(&mut self) -> Result<char, JsonError> {
        let high = self.hex_code_unit()?;
        if !(0xd800..0xe000).contains(&high) {
            return char::from_u32(high).map_or_else(|| self.fail("invalid code point"), Ok);
        }
        if high >= 0xdc00 || !self.text[self.position..].starts_with("\\u") {
            return self.fail("unpaired surrogate");
        }
        self.position += 1;
        let low = self.hex_code_unit()?;
        if !(0xdc00..0xe000).contains(&low) {
            return self.fail("unpaired surrogate");
        }
        let point = 0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00);
        char::from_u32(point).map_or_else(|| self.fail("invalid code point"), Ok)
    }

    /// Parses the `uXXXX` of a Unicode escape. The current position must be at the `u`.
    fn hex_code_unit(&mut self) -> Result<u32, JsonError> {
        let mut value = 0;
        for index in 1..=4 {
            let digit = self.text.as_bytes().get(self.position + index).and_then(|&byte| char::from(byte).to_digit(16));
            match digit {
                Some(digit) => value = value * 16 + digit,
                None => return self.fail("\\u needs four hexadecimal digits"),
            }
        }
        self.position += 5;
        Ok(value)
    }

    fn digits(&mut self) -> usize {
        let start = self.position;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.position += 1;
        }
        self.position - start
    }

    fn number(&mut self) -> Result<JsonValue, JsonError> {
        let start = self.position;
        self.eat(b'-');
        let whole_start = self.position;
        let whole_digits = self.digits();
        if whole_digits == 0 {
            return self.fail("expected a digit");
        }
        if whole_digits > 1 && self.text.as_bytes()[whole_start] == b'0' {
            self.position = whole_start;
            return self.fail("leading zero in a number");
        }
        let mut is_float = false;
        if self.eat(b'.') {
            is_float = true;
            if self.digits() == 0 {
                return self.fail("expected a digit after the decimal point");
            }
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            is_float = true;
            self.position += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.position += 1;
            }
            if self.digits() == 0 {
                return self.fail("expected a digit in the exponent");
            }
        }
        let text = &self.text[start..self.position];
        if is_float {
            return match text.parse::<f64>() {
                Ok(value) if value.is_finite() && self.mode == ParseMode::FloatsAsText => {
                    Ok(JsonValue::String(text.to_owned()))
                }
                Ok(nearest) if nearest.is_finite() => Ok(match long_float(text.as_bytes(), nearest) {
                    Some(exact) => JsonValue::LongFloat { nearest, text: exact.to_float_text().into() },
                    None => JsonValue::Float(nearest),
                }),
                _ => {
                    self.position = start;
                    self.fail("number out of range for a 64-bit float")
                }
            };
        }
        if text.len() > MAX_INTEGER_DIGITS {
            self.position = start;
            return self.fail("integer has too many digits");
        }
        Ok(text.parse().map_or_else(|_| JsonValue::BigInt(text.to_owned()), JsonValue::Int))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> Option<String> {
        parse(text.as_bytes()).ok().map(|value| value.to_text())
    }

    #[test]
    fn accepts_valid_json() {
        let table = [
            (" \t\r\n{\"a\":1}\r\n\t ", "{\"a\":1}"),
            ("{ \"a\" : [ 1 , 2 ] }", "{\"a\":[1,2]}"),
            ("\"\\/\\ud83d\\ude00\\u0000\\u00e9\\u2028\"", "\"/\u{1f600}\\u0000\u{e9}\u{2028}\""),
            ("{\"a\":1,\"b\":2,\"a\":3}", "{\"a\":3,\"b\":2}"),
            ("123456789012345678901234567890", "123456789012345678901234567890"),
            ("[-9223372036854775809,9223372036854775807]", "[-9223372036854775809,9223372036854775807]"),
            ("[-0,-0.0,0e0,1e3,1E+3,1e-3,1e-400]", "[0,-0.0,0.0,1000.0,1000.0,0.001,0.0]"),
            ("{\"\":[[],{},null,true,false]}", "{\"\":[[],{},null,true,false]}"),
        ];
        for (text, expected) in table {
            assert_eq!(canonical(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_json() {
        let table = [
            "",
            " ",
            "\u{feff}1",
            "{\"a\":1,}",
            "[1,]",
            "[,1]",
            "1 x",
            "{}{}",
            "{\"a\":1/*c*/}",
            "{'a':1}",
            "{a:1}",
            "01",
            "-01",
            "+1",
            ".5",
            "1.",
            "1.e1",
            "1e",
            "1e+",
            "0x1",
            "-",
            "NaN",
            "-Infinity",
            "1e400",
            "-1e400",
            "\"\u{1}\"",
            "\"\n\"",
            "\"\\x\"",
            "\"\\u12\"",
            "\"\\ud800\"",
            "\"\\udc00x\"",
            "\"\\ud800\\u0041\"",
            "\"\\ud800\\ud800\"",
            "\"",
            "\"\\",
            "{\"a\"",
            "{\"a\":",
            "[",
            "[1",
            "\u{b}1",
            "\u{a0}1",
            "None",
            "tru",
            "truex",
            "{1:2}",
            "{\"a\" 1}",
            "[1 2]",
            "\"\\u+123\"",
        ];
        for text in table {
            assert_eq!(canonical(text), None, "{text:?}");
        }
        assert!(parse(b"\"\xff\"").is_err());
    }

    #[test]
    fn enforces_depth_and_integer_limits() {
        let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(parse(nested(MAX_DEPTH).as_bytes()).is_ok());
        assert!(parse(nested(MAX_DEPTH + 1).as_bytes()).is_err());
        assert!(parse("[".repeat(1_000_000).as_bytes()).is_err());
        assert!(parse(&b"7".repeat(MAX_INTEGER_DIGITS)).is_ok());
        assert!(parse(&b"7".repeat(MAX_INTEGER_DIGITS + 1)).is_err());
    }

    #[test]
    fn deduplicates_keys_of_large_objects() {
        let mut text = String::from("{");
        for round in 0..2 {
            for key in 0..40 {
                text.push_str(&format!("\"k{key}\":{round},"));
            }
        }
        text.push_str("\"k3\":2}");
        let Ok(JsonValue::Object(entries)) = parse(text.as_bytes()) else { panic!("not an object") };
        assert_eq!(entries.len(), 40);
        for (position, (key, value)) in entries.iter().enumerate() {
            assert_eq!(*key, format!("k{position}"));
            assert_eq!(*value, JsonValue::Int(if position == 3 { 2 } else { 1 }));
        }
    }

    #[test]
    fn errors_report_the_byte_position() {
        assert_eq!(parse(b"[1,").unwrap_err().to_string(), "invalid JSON at byte 3: unexpected end of input");
    }

    #[test]
    fn parse_unique_rejects_duplicate_keys() {
        for text in [r#"{"a":1,"a":2}"#, r#"[{"x":{"a":1,"\u0061":2}}]"#] {
            assert!(parse(text.as_bytes()).is_ok(), "{text}");
            assert!(parse_unique(text.as_bytes()).is_err(), "{text}");
        }
        let many: Vec<_> = (0..40).map(|n| format!("\"{n}\":{n}")).collect();
        let once = format!("{{{}}}", many.join(","));
        assert!(parse_unique(once.as_bytes()).is_ok());
        let twice = format!("{{{},\"7\":0}}", many.join(","));
        assert!(parse_unique(twice.as_bytes()).is_err());
    }
}
