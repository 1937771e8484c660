//! What commands tell people. Nobody may listen any more: a pipe has lost its reader, a disk is full. `println!` and its like
//! panic then.

use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::exit::Exit;
use crate::logging::{PATIENCE_MS, printable, stays_full};

/// Whether the command was asked to end.
static IS_IMPATIENT: AtomicBool = AtomicBool::new(false);

/// Whether standard error was waited for in vain since.
static IS_GIVEN_UP: AtomicBool = AtomicBool::new(false);

/// From now on what standard error does not take is lost. Safe in a signal handler.
pub fn lose_patience() {
    IS_IMPATIENT.store(true, Relaxed);
}

/// Whether the command was asked to end.
pub fn is_impatient() -> bool {
    IS_IMPATIENT.load(Relaxed)
}

/// Writes lines to standard output, and ends the last one. That nobody reads them any more is no failure of a command.
#[must_use]
pub fn tell(text: impl Display) -> Exit {
    let mut out = io::stdout().lock();
    match out.write_all(lines(text).as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Exit::File.because(format_args!("the output cannot be written: {error}"))
        }
        _ => Exit::Done,
    }
}

/// Writes lines to standard error, and ends the last one. If they are lost, there is nobody to tell.
pub fn note(text: impl Display) {
    show(lines(text));
}

/// Writes to standard error what does not end its line: progress, which is written over, and questions.
pub fn show(text: impl Display) {
    let patience_ms = if IS_GIVEN_UP.load(Relaxed) { 0 } else { PATIENCE_MS };
    let written = write_until_asked(&mut io::stderr(), text.to_string().as_bytes(), patience_ms);
    IS_GIVEN_UP.fetch_or(written.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut), Relaxed);
}

/// Writes to a pipe or a device, for as long as it takes or until the command is asked to end.
///
/// # Errors
/// The output's, and `TimedOut` if it has taken nothing for `patience_ms` then.
pub fn write_until_asked(out: &mut (impl Write + AsRawFd), bytes: &[u8], patience_ms: i32) -> io::Result<()> {
    // A pipe that has room takes so much without waiting.
    bytes.chunks(libc::PIPE_BUF).try_for_each(|piece| {
        while stays_full(out, patience_ms) {
            if is_impatient() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "it takes nothing, and the command is to end"));
            }
        }
        out.write_all(piece)
    })
}

/// A number with what it counts.
pub fn counted(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Names of columns and reasons of a broker may be among them.
fn lines(text: impl Display) -> String {
    text.to_string().lines().map(|line| printable(line) + "\n").collect()
}
