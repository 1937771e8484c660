//! Output to stdout and stderr that survives a closed pipe or a full disk, where `println!` would panic.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::error::CliError;
use super::exit::{CliExitCode, CliResult};
use crate::logging::{WRITE_TIMEOUT_MS, printable, stays_blocked};

/// Set by the signal handler once a shutdown signal has arrived.
static SHUTDOWN_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Set once a write to stderr has timed out during shutdown; later writes do not wait.
static STDERR_STALLED: AtomicBool = AtomicBool::new(false);

/// Records a shutdown request, after which writes to a stalled stderr are dropped. Async-signal-safe.
pub(crate) fn request_shutdown() {
    SHUTDOWN_REQUESTED.store(true, Relaxed);
}

/// Whether a shutdown signal has arrived.
pub(crate) fn is_shutdown_requested() -> bool {
    SHUTDOWN_REQUESTED.load(Relaxed)
}

/// Prints newline-terminated lines to stdout. A closed pipe is not an error; other write errors return exit code 4.
pub(crate) fn print_stdout(text: impl Display) -> CliResult {
    let mut out = io::stdout().lock();
    match out.write_all(escape_lines(text).as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliExitCode::File.report(&CliError::Stdout(error)))
        }
        _ => Ok(()),
    }
}

/// Prints newline-terminated lines to stderr, without the passwords of URLs, and ignoring write errors.
pub(crate) fn print_stderr(text: impl Display) {
    write_stderr(escape_lines(streamcast_proto::redact_secrets(&text.to_string())));
}

/// Returns `out`, which is made to escape control characters if it is a terminal.
pub(crate) fn escape_if_terminal(out: impl Write + IsTerminal + 'static) -> Box<dyn Write> {
    if out.is_terminal() { Box::new(EscapingWriter { out, incomplete: Vec::new() }) } else { Box::new(out) }
}

/// Applies [`printable`] to each line of UTF-8 text that arrives in arbitrary pieces.
struct EscapingWriter<W> {
    out: W,
    /// The first bytes of a character whose rest is in the next piece.
    incomplete: Vec<u8>,
}

impl<W: Write> Write for EscapingWriter<W> {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        let mut bytes = std::mem::take(&mut self.incomplete);
        bytes.extend_from_slice(piece);
        let incomplete_bytes = bytes.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        self.incomplete = bytes.split_off(bytes.len() - incomplete_bytes);
        let lines: Vec<String> = String::from_utf8_lossy(&bytes).split('\n').map(printable).collect();
        self.out.write_all(lines.join("\n").as_bytes())?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Writes to stderr without escaping or a trailing newline, for prompts and progress.
pub(crate) fn write_stderr(text: impl Display) {
    let timeout_ms = if STDERR_STALLED.load(Relaxed) { 0 } else { WRITE_TIMEOUT_MS };
    let written = write_until_shutdown(&mut io::stderr(), text.to_string().as_bytes(), timeout_ms);
    STDERR_STALLED.fetch_or(written.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut), Relaxed);
}

/// Writes to a pipe or device, blocking for as long as needed until shutdown is requested.
///
/// # Errors
/// Returns the write error, or `TimedOut` if shutdown was requested and the output stayed full for `timeout_ms`.
pub(crate) fn write_until_shutdown(out: &mut (impl Write + AsRawFd), bytes: &[u8], timeout_ms: i32) -> io::Result<()> {
    // Write in chunks of `PIPE_BUF` bytes, which a writable pipe accepts without blocking, so that a shutdown request
    // can be noticed between chunks.
    bytes.chunks(libc::PIPE_BUF).try_for_each(|chunk| {
        while stays_blocked(out, timeout_ms) {
            if is_shutdown_requested() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "output is blocked during shutdown"));
            }
        }
        out.write_all(chunk)
    })
}

/// Whether the file is non-empty and lacks a final newline.
pub(crate) fn ends_with_partial_line(file: &File) -> io::Result<bool> {
    let Some(at) = file.metadata()?.len().checked_sub(1) else { return Ok(false) };
    let mut last = [0];
    file.read_exact_at(&mut last, at)?;
    Ok(last != *b"\n")
}

/// Formats a count with its noun, such as "1 row" or "2 rows".
pub(crate) fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats text for the terminal: ends each line with a newline and escapes control characters, which untrusted column
/// names and broker messages may contain.
fn escape_lines(text: impl Display) -> String {
    text.to_string().lines().map(|line| printable(line) + "\n").collect()
}

/// Formats rows as left-aligned columns under their headings. Each row stays on one line.
pub(crate) fn as_table<const N: usize>(headings: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = rows.map(|row| row.map(|cell| printable(&cell).replace('\t', "\\t")));
    let rows: Vec<_> = std::iter::once(headings.map(str::to_owned)).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let padded: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        padded.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_however_the_text_is_split() {
        let text = "é\u{9b}1m\u{202e}\r\n€\n".as_bytes();
        for size in 1..=text.len() {
            let mut writer = EscapingWriter { out: Vec::new(), incomplete: Vec::new() };
            text.chunks(size).for_each(|piece| writer.write_all(piece).expect("written"));
            assert_eq!(String::from_utf8_lossy(&writer.out), "é\\u009b1m\\u202e\\u000d\n€\n");
        }
    }
}
