//! Structured logs on standard error: text for a person at a terminal, one JSON object a line for everybody else.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_sys::telemetry::LOST_LOG_LINES_TOTAL;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// The variable that overrides the level, with `tracing_subscriber::EnvFilter` directives.
pub const FILTER_VARIABLE: &str = "STREAMCAST_LOG";

/// How long a line waits for whoever reads standard error. The next ones do not wait, until there is room again.
pub const PATIENCE_MS: i32 = 500;

/// Whether a short line can be written to an output within the time that the log would wait for it.
#[must_use]
pub fn has_room(output: &impl AsRawFd) -> bool {
    !stays_full(output, PATIENCE_MS)
}

/// Whether an output takes nothing for so long.
#[must_use]
pub fn stays_full(output: &impl AsRawFd, for_ms: i32) -> bool {
    let mut wanted = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the one entry is valid for the call.
    let mut look = || unsafe { libc::poll(&raw mut wanted, 1, for_ms) };
    loop {
        match look() {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            ready => return ready == 0,
        }
    }
}

/// Standard error, whose reader cannot stop the process by not reading. There is no queue: what was logged survives a kill.
struct Impatient {
    /// Standard error once more, if it is a terminal: one that says it has room may have it for a byte, and keep a writer for the rest.
    terminal: Option<File>,
    is_stalled: bool,
    /// Whether a line was begun and not ended.
    is_torn: bool,
}

impl Impatient {
    fn new() -> Self {
        Self { terminal: own_terminal(), is_stalled: false, is_torn: false }
    }

    fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        for mut rest in [if self.is_torn { &b"\n"[..] } else { &[] }, line] {
            while !rest.is_empty() {
                // A pipe with any room takes a piece of this size at once.
                let written = self.write_some(&rest[..rest.len().min(libc::PIPE_BUF)])?;
                self.is_torn = !rest[..written].ends_with(b"\n");
                rest = &rest[written..];
            }
        }
        Ok(())
    }

    /// Writes at least a byte.
    fn write_some(&mut self, piece: &[u8]) -> io::Result<usize> {
        let (began, patience_ms) = (Instant::now(), if self.is_stalled { 0 } else { PATIENCE_MS });
        while !stays_full(&io::stderr(), patience_ms) {
            let written = match &mut self.terminal {
                Some(terminal) => terminal.write(piece),
                None => io::stderr().write_all(piece).map(|()| piece.len()),
            };
            match written {
                Ok(0) => break,
                // Somebody else writes to it, or there is too little room for the end of a line.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.terminal.is_some() => {
                    if began.elapsed().as_millis() >= patience_ms as u128 {
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(1));
                }
                written => {
                    self.is_stalled = false;
                    return written;
                }
            }
        }
        self.is_stalled = true;
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// The terminal of standard error, opened so that it never waits. The descriptor that is there shares such a flag with the shell.
fn own_terminal() -> Option<File> {
    let open = |path| File::options().write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path).ok();
    // SAFETY: the call takes a number only.
    let is_controlling = || unsafe { libc::tcgetsid(libc::STDERR_FILENO) } != -1;
    io::stderr().is_terminal().then_some(())?;
    // After `su` it is another user's, and can be had only by this name.
    open("/proc/self/fd/2").or_else(|| open("/dev/tty").filter(|_| is_controlling()))
}

impl Write for Impatient {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.write_line(line).is_err() {
            LOST_LOG_LINES_TOTAL.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A text that may come from anybody, as one line that tells a terminal to do nothing: control characters other than the tab are
/// written as JSON writes them. So a line of JSON means the same afterwards.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => line.push_str("\\n"),
            _ if character.is_control() && character != '\t' => {
                let _ = write!(line, "\\u{:04x}", u32::from(character));
            }
            _ => line.push(character),
        }
    }
    line
}

/// The fields of a line of text, [`printable`]: errors quote what peers have sent.
struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// The form of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogForm {
    /// Text if standard error is a terminal, else JSON.
    #[default]
    Auto,
    /// Text with colours where the terminal has them.
    Text,
    /// One JSON object a line.
    Json,
}

/// Why there are no logs.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The variable does not hold directives.
    #[error("{FILTER_VARIABLE} is not a list of log directives: {0}; write for example info or streamcast_uring=debug")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// Somebody set up logging before.
    #[error("logging is set up already")]
    Twice,
}

/// Sets up logging for the process: `level` (error, warn, info, debug, trace) unless [`FILTER_VARIABLE`] says otherwise.
///
/// # Errors
/// If the variable makes no sense, or logging was set up before.
pub fn init(level: &str, form: LogForm) -> Result<(), LoggingError> {
    let directives = std::env::var(FILTER_VARIABLE).unwrap_or_default();
    // They add to the level: alone, a module, or a word such as `warning` that is taken for one, would silence all others.
    let directives = directives.split(',').map(str::trim).collect::<Vec<_>>().join(",");
    // The executor warns of buffers that it may not lock, and that nobody uses. rustls quotes what strangers send, at any length.
    let filter = EnvFilter::try_new(format!("{level},glommio=off,rustls=error,{directives}"))?;
    let terminal = std::io::stderr().is_terminal();
    // Errors of the subscriber would go to standard error past its writer, and could wait or panic there.
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Mutex::new(Impatient::new()))
        .log_internal_errors(false);
    let json = match form {
        LogForm::Auto => !terminal,
        LogForm::Text => false,
        LogForm::Json => true,
    };
    if json {
        builder.json().flatten_event(true).with_current_span(false).with_span_list(false).try_init()
    } else {
        builder.fmt_fields(PrintableFields).with_ansi(terminal).with_target(false).try_init()
    }
    .map_err(|_| LoggingError::Twice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_set_up_is_an_error_and_not_a_panic() {
        // Whichever test of the process comes first, the second call here finds logging set up.
        let _ = init("warn", LogForm::Json);
        assert!(matches!(init("warn", LogForm::Text), Err(LoggingError::Twice)));
    }

    #[test]
    fn a_level_that_is_none_is_refused() {
        if std::env::var_os(FILTER_VARIABLE).is_none() {
            assert!(matches!(init("trades=loud", LogForm::Auto), Err(LoggingError::Filter(_))));
        }
    }

    #[test]
    fn json_is_the_same_when_it_is_printable() {
        let text: String = ('\0'..'\u{200}').collect();
        let line = printable(&serde_json::to_string(&text).unwrap());
        assert!(!line.contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), text);
    }

    #[test]
    fn no_field_begins_a_line_of_text() {
        let mut file = tempfile::tempfile().unwrap();
        let builder = tracing_subscriber::fmt().with_writer(file.try_clone().unwrap()).with_ansi(false);
        let error = "a\nINFO forged\x1b[2J";
        tracing::subscriber::with_default(
            builder.fmt_fields(PrintableFields).finish(),
            || tracing::warn!(%error, "no"),
        );
        io::Seek::rewind(&mut file).unwrap();
        let text = io::read_to_string(file).unwrap();
        assert!(text.ends_with("no error=a\\nINFO forged\\u001b[2J\n"), "{text}");
    }
}
