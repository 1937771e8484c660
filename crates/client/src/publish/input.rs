//! Reads JSON Lines input on a dedicated thread, because reads from files and pipes block.

use std::io::{self, BufRead, BufReader, Read};

use serde::de::IgnoredAny;
use tokio::sync::mpsc;

use super::window::{InputLine, RejectedLine};

/// Maximum length of an input line, in bytes.
pub const MAX_LINE_BYTES: usize = 16 << 20;
/// Maximum number of lines per chunk sent to the publisher.
const CHUNK_LINES: usize = 1_024;
/// The input reader thread passes its buffered lines to the publisher once they reach this many bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks buffered between the reader thread and the publisher.
const CHANNEL_CAPACITY: usize = 8;

/// One item of JSON Lines input: a row, a rejected line or a read error.
#[derive(Debug, PartialEq, Eq)]
pub enum JsonLinesItem {
    /// An input line that holds one JSON object and can be published as a row.
    Row(InputLine),
    /// An input line that cannot be published, because it is too long, not UTF-8 or not a JSON object.
    Rejected(RejectedLine),
    /// Error: the input could not be read, and no further lines follow. Holds the error message.
    Failed(String),
}

/// Spawns a thread that reads JSON Lines from `input`. The returned channel closes at the end of the input.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn read_lines(input: Box<dyn Read + Send>) -> io::Result<mpsc::Receiver<Vec<JsonLinesItem>>> {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    std::thread::Builder::new().name("input".to_owned()).spawn(move || {
        let mut reader = BufReader::with_capacity(CHUNK_BYTES, input);
        let mut number = 0;
        loop {
            let (chunk, more) = chunk(&mut reader, &mut number);
            // End the reader thread at the end of the input, or when the channel's receiver has been dropped.
            if (!chunk.is_empty() && sender.blocking_send(chunk).is_err()) || !more {
                return;
            }
        }
    })?;
    Ok(receiver)
}

/// Reads a group of input lines, stopping at the size limit or when another read might block. Also returns whether more
/// input may follow.
fn chunk(reader: &mut BufReader<impl Read>, number: &mut u64) -> (Vec<JsonLinesItem>, bool) {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    loop {
        let mut line = Vec::new();
        let read = reader.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line);
        *number += 1;
        match read {
            Ok(0) => return (chunk, false),
            Ok(_) if line.len() > MAX_LINE_BYTES && line.last() != Some(&b'\n') => {
                let detail = format!("longer than {MAX_LINE_BYTES} bytes");
                chunk.push(JsonLinesItem::Rejected(RejectedLine {
                    line: InputLine { number: *number, text: String::new() },
                    detail,
                }));
                if let Err(error) = reader.skip_until(b'\n') {
                    chunk.push(JsonLinesItem::Failed(error.to_string()));
                    return (chunk, false);
                }
            }
            Ok(_) => {
                bytes += line.len();
                chunk.extend(classify_line(line, *number));
            }
            Err(error) => {
                chunk.push(JsonLinesItem::Failed(error.to_string()));
                return (chunk, false);
            }
        }
        let full = chunk.len() >= CHUNK_LINES || bytes >= CHUNK_BYTES;
        if full || memchr::memchr(b'\n', reader.buffer()).is_none() {
            return (chunk, true);
        }
    }
}

/// Checks whether an input line can be published; returns `None` for a blank line. The line must be exactly one JSON
/// object, because a batch is built by joining lines into a JSON array.
#[expect(clippy::disallowed_methods, reason = "the target type contains no `serde_json::Value`")]
fn classify_line(line: Vec<u8>, number: u64) -> Option<JsonLinesItem> {
    let rejected = |text: String, detail: &str| {
        Some(JsonLinesItem::Rejected(RejectedLine { line: InputLine { number, text }, detail: detail.to_owned() }))
    };
    let text = match String::from_utf8(line) {
        Ok(text) => text,
        Err(error) => return rejected(String::from_utf8_lossy(error.as_bytes()).into_owned(), "not UTF-8"),
    };
    // Trim JSON whitespace from each input line, and a byte order mark from the first, so that neither causes a
    // rejection.
    let row = text.trim_matches(|c| matches!(c, ' ' | '\t' | '\r' | '\n'));
    let row = if number == 1 { row.trim_start_matches('\u{feff}') } else { row };
    if row.is_empty() {
        return None;
    }
    if !row.starts_with('{') {
        return rejected(row.to_owned(), "not a JSON object");
    }
    match serde_json::from_str::<IgnoredAny>(row) {
        Ok(_) => Some(JsonLinesItem::Row(InputLine { number, text: row.to_owned() })),
        Err(error) => rejected(row.to_owned(), &format!("not valid JSON: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &[u8]) -> Vec<JsonLinesItem> {
        let mut reader = BufReader::new(text);
        let (mut all, mut number) = (Vec::new(), 0);
        loop {
            let (chunk, more) = chunk(&mut reader, &mut number);
            all.extend(chunk);
            if !more {
                return all;
            }
        }
    }

    fn describe(text: &[u8]) -> Vec<String> {
        let show = |input| match input {
            JsonLinesItem::Row(line) => format!("{} {}", line.number, line.text),
            JsonLinesItem::Rejected(rejected) => format!("{} ! {}", rejected.line.number, rejected.detail),
            JsonLinesItem::Failed(error) => format!("failed {error}"),
        };
        read(text).into_iter().map(show).collect()
    }

    #[test]
    fn classifies_each_line() {
        let text = b"\xef\xbb\xbf{\"a\":1}\r\n\n  {\"b\" : 2}\t\n[1]\n{\"c\":3},{\"c\":4}\n{\"d\":\xff}\n{\"e\":5}";
        assert_eq!(
            describe(text),
            [
                "1 {\"a\":1}",
                "3 {\"b\" : 2}",
                "4 ! not a JSON object",
                "5 ! not valid JSON: trailing characters at line 1 column 8",
                "6 ! not UTF-8",
                "7 {\"e\":5}",
            ]
        );
        assert_eq!(describe(b""), [""; 0]);
        assert_eq!(describe(b"\n\n"), [""; 0]);
    }

    #[test]
    fn overlong_line_is_rejected_and_reading_continues() {
        let mut text = vec![b'x'; MAX_LINE_BYTES + 10];
        text.extend_from_slice(b"\n{\"a\":1}\n");
        assert_eq!(describe(&text), [format!("1 ! longer than {MAX_LINE_BYTES} bytes"), "2 {\"a\":1}".to_owned()]);
    }

    #[test]
    fn many_lines_arrive_in_order() {
        let text: String = (0..2_000).map(|n| format!("{{\"n\":{n}}}\n")).collect();
        let rows = read(text.as_bytes());
        assert_eq!(rows.len(), 2_000);
        let in_order =
            rows.iter().zip(1..).all(|(input, n)| matches!(input, JsonLinesItem::Row(line) if line.number == n));
        assert!(in_order);
    }

    #[test]
    fn read_errors_are_reported() {
        struct FailingReader;
        impl Read for FailingReader {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("gone"))
            }
        }
        let (chunk, more) = chunk(&mut BufReader::new(FailingReader), &mut 0);
        assert_eq!((chunk, more), (vec![JsonLinesItem::Failed("gone".to_owned())], false));
    }
}
