//! Structured logging to standard error: text on a terminal, otherwise one JSON object per line.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde_json::{Map, Value};
use streamcast_proto::{json, redact_secrets};
use streamcast_sys::LOST_LOG_LINES_TOTAL;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{DefaultVisitor, Format, FormatEvent, FormatFields, Json, Writer};
use tracing_subscriber::registry::LookupSpan;

/// Environment variable with `tracing_subscriber::EnvFilter` directives that refine the log level.
pub(crate) const LOG_FILTER_ENV: &str = "STREAMCAST_LOG";

/// Time that a log line waits for a blocked standard error. After one timeout, lines are dropped without waiting until
/// a write succeeds.
pub(crate) const WRITE_TIMEOUT_MS: i32 = 500;

/// Whether `output` becomes writable within [`WRITE_TIMEOUT_MS`].
#[must_use]
pub(crate) fn is_writable(output: &impl AsRawFd) -> bool {
    !stays_blocked(output, WRITE_TIMEOUT_MS)
}

/// Whether `output` remains unwritable for `for_ms` milliseconds.
#[must_use]
pub(crate) fn stays_blocked(output: &impl AsRawFd, for_ms: i32) -> bool {
    let mut poll_fd = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the pointer refers to one `pollfd` that outlives the call.
    let mut poll = || unsafe { libc::poll(&raw mut poll_fd, 1, for_ms) };
    loop {
        match poll() {
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            ready => return ready == 0,
        }
    }
}

/// Standard error writer that drops lines instead of blocking when the reader stalls. It is unbuffered, so logged lines
/// survive a kill.
struct StderrWriterWithTimeout {
    /// Non-blocking handle to standard error if that is a terminal. A terminal may poll as writable, accept one byte
    /// and then block.
    terminal: Option<File>,
    is_stalled: bool,
    /// Whether the last log line was only partly written to stderr, so that the next one must start with a newline.
    has_partial_line: bool,
}

impl StderrWriterWithTimeout {
    fn new() -> Self {
        Self { terminal: reopen_terminal(), is_stalled: false, has_partial_line: false }
    }

    fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        for mut rest in [if self.has_partial_line { &b"\n"[..] } else { &[] }, line] {
            while !rest.is_empty() {
                // Write at most `PIPE_BUF` bytes at a time, which a pipe that polls as writable accepts without
                // blocking.
                let written = self.write_some(&rest[..rest.len().min(libc::PIPE_BUF)])?;
                self.has_partial_line = !rest[..written].ends_with(b"\n");
                rest = &rest[written..];
            }
        }
        Ok(())
    }

    /// Writes at least one byte of a log line to stderr, or fails with `WouldBlock` if stderr stays full until the
    /// timeout.
    fn write_some(&mut self, piece: &[u8]) -> io::Result<usize> {
        let (began, timeout_ms) = (Instant::now(), if self.is_stalled { 0 } else { WRITE_TIMEOUT_MS });
        while !stays_blocked(&io::stderr(), timeout_ms) {
            let written = match &mut self.terminal {
                Some(terminal) => terminal.write(piece),
                None => io::stderr().write_all(piece).map(|()| piece.len()),
            };
            match written {
                Ok(0) => break,
                // A terminal can poll as writable and still block, if another process is writing to it or a line ending
                // does not fit. Retry until the timeout.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.terminal.is_some() => {
                    if began.elapsed().as_millis() >= timeout_ms as u128 {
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

/// Reopens standard error's terminal with `O_NONBLOCK`. Setting the flag on the inherited descriptor would also affect
/// the shell.
fn reopen_terminal() -> Option<File> {
    let open = |path| File::options().write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path).ok();
    // SAFETY: `tcgetsid` takes no pointers.
    let is_controlling = || unsafe { libc::tcgetsid(libc::STDERR_FILENO) } != -1;
    io::stderr().is_terminal().then_some(())?;
    // Fall back to /dev/tty: after `su` the terminal belongs to another user and cannot be reopened through /proc.
    open("/proc/self/fd/2").or_else(|| open("/dev/tty").filter(|_| is_controlling()))
}

impl Write for StderrWriterWithTimeout {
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

/// Escapes control characters other than tab, so that untrusted text cannot inject log lines or terminal sequences. The
/// escapes are JSON's, so a line of JSON keeps its meaning.
#[must_use]
pub(crate) fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => line.push_str("\\n"),
            _ if streamcast_proto::is_unprintable(character) && character != '\t' => {
                let _ = write!(line, "\\u{:04x}", u32::from(character));
            }
            _ => line.push(character),
        }
    }
    line
}

/// Field formatter that applies [`printable`], because error messages may quote client input.
struct EscapingLogFieldFormatter;

impl<'w> FormatFields<'w> for EscapingLogFieldFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let mut visitor = RedactingVisitor(DefaultVisitor::new(Writer::new(&mut text), true));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        writer.write_str(&printable(&text))
    }
}

/// Removes secrets from the value of a log field. The name of a token's principal, `https://issuer:ann@example.com`, only
/// looks like a URL with a password.
fn redact_field<'a>(name: &str, value: &'a str) -> Cow<'a, str> {
    if matches!(name, "principal" | "owner") { value.into() } else { redact_secrets(value) }
}

/// Applies [`redact_field`] to the fields of a text line.
struct RedactingVisitor<'a>(DefaultVisitor<'a>);

impl Visit for RedactingVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, &redact_field(field.name(), value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.record_debug(field, &format_args!("{}", redact_field(field.name(), &format!("{value:?}"))));
    }
}

/// Applies [`redact_field`] to the fields of a JSON line, whose formatter takes no visitor.
struct RedactingJsonFormat(Format<Json>);

impl<S, N> FormatEvent<S, N> for RedactingJsonFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let mut fields: Map<String, Value> = json::deserialize(&line).map_err(|_| fmt::Error)?;
        for (name, value) in &mut fields {
            if let Value::String(text) = value {
                *text = redact_field(name, text).into_owned();
            }
        }
        writeln!(writer, "{}", Value::Object(fields))
    }
}

/// Output format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum LogFormat {
    /// Choose the log format automatically: text if standard error is a terminal, otherwise JSON.
    #[default]
    Auto,
    /// Log human-readable text, coloured on a terminal.
    Text,
    /// Log one JSON object per line.
    Json,
}

/// An error from initialising logging.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(crate) enum LoggingError {
    /// Error: the `STREAMCAST_LOG` environment variable contains an invalid filter directive.
    #[error("invalid log filter in {LOG_FILTER_ENV}: {0}")]
    #[diagnostic(
        code(invalid_log_filter),
        help("Use directives such as `info`, `streamcast=debug` or `streamcast_lake=trace`.")
    )]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// Error: logging cannot be initialised, because a global `tracing` subscriber is already installed.
    #[error("logging is already initialised")]
    #[diagnostic(code(logging_already_initialized))]
    AlreadyInitialized,
}

/// Installs the global logger at `level` (error, warn, info, debug or trace), refined by [`LOG_FILTER_ENV`].
///
/// # Errors
/// Fails if a filter directive is invalid or a logger is already installed.
pub(crate) fn init_logging(level: &str, format: LogFormat) -> Result<(), LoggingError> {
    let directives = std::env::var(LOG_FILTER_ENV).unwrap_or_default();
    // Append the environment's filter directives to the log level instead of replacing it. Otherwise a module
    // directive, or a typo such as `warning` that parses as one, would silence all other modules.
    let directives = directives.split(',').map(str::trim).collect::<Vec<_>>().join(",");
    // Silence three libraries by default: glommio warns that it cannot lock buffers that the broker never uses, rustls
    // logs client input of unbounded length, and tungstenite logs the credentials of requests.
    let filter = EnvFilter::try_new(format!("{level},glommio=off,rustls=error,tungstenite=off,{directives}"))?;
    let terminal = std::io::stderr().is_terminal();
    // Disable `tracing_subscriber`'s own error output: it writes directly to standard error, where it could block or
    // panic.
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Mutex::new(StderrWriterWithTimeout::new()))
        .log_internal_errors(false);
    let json = match format {
        LogFormat::Auto => !terminal,
        LogFormat::Text => false,
        LogFormat::Json => true,
    };
    if json {
        let format = Format::default().json().flatten_event(true).with_current_span(false).with_span_list(false);
        builder.json().event_format(RedactingJsonFormat(format)).try_init()
    } else {
        builder.fmt_fields(EscapingLogFieldFormatter).with_ansi(terminal).with_target(false).try_init()
    }
    .map_err(|_| LoggingError::AlreadyInitialized)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_init_returns_an_error() {
        // Another test may have initialised logging already; either way the second call fails.
        let _ = init_logging("warn", LogFormat::Json);
        assert!(matches!(init_logging("warn", LogFormat::Text), Err(LoggingError::AlreadyInitialized)));
    }

    #[test]
    fn invalid_level_is_rejected() {
        if std::env::var_os(LOG_FILTER_ENV).is_none() {
            assert!(matches!(init_logging("trades=loud", LogFormat::Auto), Err(LoggingError::Filter(_))));
        }
    }

    #[test]
    fn escaping_preserves_json() {
        let text: String = ('\0'..'\u{200}').collect();
        let line = printable(&serde_json::to_string(&text).unwrap());
        assert!(!line.contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), text);
    }

    #[test]
    fn fields_cannot_inject_log_lines() {
        let mut file = tempfile::tempfile().unwrap();
        let builder = tracing_subscriber::fmt().with_writer(file.try_clone().unwrap()).with_ansi(false);
        let error = "a\nINFO forged\x1b[2J";
        tracing::subscriber::with_default(
            builder.fmt_fields(EscapingLogFieldFormatter).finish(),
            || tracing::warn!(%error, "no"),
        );
        io::Seek::rewind(&mut file).unwrap();
        let text = io::read_to_string(file).unwrap();
        assert!(text.ends_with("no error=a\\nINFO forged\\u001b[2J\n"), "{text}");
    }
}
