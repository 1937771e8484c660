//! Locates the members and entries of a JSON request body without parsing them.
//!
//! The scanner checks the syntax between values but not inside them; that is left to the parser of each value.

/// Byte range and nesting depth of a JSON value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct JsonSpan {
    pub start: usize,
    pub end: usize,
    /// Nesting depth of the JSON value's arrays and objects; 0 for a scalar.
    pub depth: usize,
}

/// A JSON syntax error and its byte offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct JsonSyntaxError {
    pub at: usize,
    pub message: &'static str,
}

pub(super) struct JsonScanner<'a> {
    text: &'a [u8],
    at: usize,
}

impl<'a> JsonScanner<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { text, at: 0 }
    }

    /// Returns the text that has not been consumed.
    pub(super) fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    /// Consumes the first `bytes` of [`Self::rest`].
    pub(super) fn skip(&mut self, bytes: usize) {
        self.at += bytes;
    }

    fn fail<T>(&self, message: &'static str) -> Result<T, JsonSyntaxError> {
        Err(JsonSyntaxError { at: self.at, message })
    }

    fn skip_space(&mut self) {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.at += 1;
        }
    }

    /// Skips whitespace and returns the next byte without consuming it.
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.skip_space();
        self.text.get(self.at).copied()
    }

    /// Consumes `byte` if it is the next non-whitespace byte.
    pub(super) fn eat(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.at += usize::from(found);
        found
    }

    /// Consumes `byte`, or fails with `message` if something else is next.
    pub(super) fn require(&mut self, byte: u8, message: &'static str) -> Result<(), JsonSyntaxError> {
        if self.eat(byte) { Ok(()) } else { self.fail(message) }
    }

    /// Fails unless the rest of the JSON input is whitespace.
    pub(super) fn end(&mut self) -> Result<(), JsonSyntaxError> {
        if self.peek().is_none() { Ok(()) } else { self.fail("trailing characters after the value") }
    }

    /// Advances the scanner past a JSON object key and returns the key's byte range, including the quotes.
    pub(super) fn string(&mut self) -> Result<JsonSpan, JsonSyntaxError> {
        if self.peek() != Some(b'"') {
            return self.fail("expected a key in double quotes");
        }
        let start = self.at;
        self.skip_string()?;
        Ok(JsonSpan { start, end: self.at, depth: 0 })
    }

    /// Advances the scanner past the JSON string that starts at the current position.
    fn skip_string(&mut self) -> Result<(), JsonSyntaxError> {
        self.at += 1;
        loop {
            match memchr::memchr2(b'"', b'\\', &self.text[self.at..]) {
                None => {
                    self.at = self.text.len();
                    return self.fail("unterminated string");
                }
                Some(found) if self.text[self.at + found] == b'"' => {
                    self.at += found + 1;
                    return Ok(());
                }
                Some(found) => self.at = (self.at + found + 2).min(self.text.len()),
            }
        }
    }

    /// Skips one JSON value and returns its span.
    pub(super) fn value(&mut self) -> Result<JsonSpan, JsonSyntaxError> {
        let Some(first) = self.peek() else { return self.fail("unexpected end of input, expected a value") };
        let start = self.at;
        let mut depth = 0;
        match first {
            b'"' => self.skip_string()?,
            b'{' | b'[' => {
                let mut levels = 0_usize;
                loop {
                    let Some(byte) = self.text.get(self.at) else {
                        return self.fail("unterminated array or object");
                    };
                    match byte {
                        b'"' => {
                            self.skip_string()?;
                            continue;
                        }
                        b'{' | b'[' => {
                            levels += 1;
                            depth = depth.max(levels);
                        }
                        b'}' | b']' => levels -= 1,
                        _ => {}
                    }
                    self.at += 1;
                    if levels == 0 {
                        break;
                    }
                }
            }
            _ => {
                let length = self.text[self.at..]
                    .iter()
                    .position(|byte| matches!(byte, b',' | b']' | b'}' | b' ' | b'\t' | b'\r' | b'\n'));
                self.at += length.unwrap_or(self.text.len() - self.at);
                if self.at == start {
                    return self.fail("expected a value");
                }
            }
        }
        Ok(JsonSpan { start, end: self.at, depth })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Result<(&str, usize), JsonSyntaxError> {
        let span = JsonScanner::new(text.as_bytes()).value()?;
        Ok((&text[span.start..span.end], span.depth))
    }

    #[test]
    fn span_covers_exactly_one_value() {
        for (text, found, levels) in [
            (r#" {"a":[1,{"b":"}]\"{"}]} ,"#, r#"{"a":[1,{"b":"}]\"{"}]}"#, 3),
            (r#""a\\","#, r#""a\\""#, 0),
            ("12.5e3]", "12.5e3", 0),
            ("true", "true", 0),
            ("[]", "[]", 1),
        ] {
            assert_eq!(value(text), Ok((found, levels)), "{text}");
        }
    }

    #[test]
    fn unterminated_values_are_errors() {
        for text in ["", "  ", "[", r#"{"a"#, r#""\"#, r#"["\"]"#, ",", "]"] {
            assert!(value(text).is_err(), "{text}");
        }
    }
}
