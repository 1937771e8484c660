//! Reads the lines of CSV and NDJSON files.

use std::io::{self, BufRead};

/// Maximum length of an input line in bytes.
pub(crate) const MAX_LINE_BYTES: usize = 64 << 20;

/// The reason that the next line or record of a text file cannot be read.
#[derive(Debug)]
pub(crate) enum TextError {
    /// The file cannot be read or decompressed.
    Io(io::Error),
    /// The text is invalid.
    Malformed(String),
}

/// Appends the next line with its ending: LF, CRLF or CR. Returns false at the end of the file.
pub(crate) fn append_line(input: &mut impl BufRead, line: &mut Vec<u8>) -> Result<bool, TextError> {
    let before = line.len();
    let mut is_after_return = false;
    loop {
        let available = match input.fill_buf() {
            Ok(available) => available,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(TextError::Io(error)),
        };
        if is_after_return && available.first() != Some(&b'\n') {
            return Ok(true);
        }
        let length = memchr::memchr2(b'\n', b'\r', available).map_or(available.len(), |at| at + 1);
        let last = available[..length].last().copied();
        line.extend_from_slice(&available[..length]);
        input.consume(length);
        if line.len() - before > MAX_LINE_BYTES {
            return Err(TextError::Malformed(format!("the line is longer than {MAX_LINE_BYTES} bytes")));
        }
        match last {
            None | Some(b'\n') => return Ok(line.len() > before),
            Some(other) => is_after_return = other == b'\r',
        }
    }
}
