//! Progress display of `publish` and `ingest` on a terminal.

use std::io::{self, IsTerminal};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle, TermLike};

use super::print::write_stderr;

/// Maximum number of progress bar redraws per second.
const REFRESH_HZ: u8 = 5;

/// Terminal width to assume if the terminal does not report one.
const DEFAULT_COLUMNS: u16 = 80;

/// Creates a progress bar on stderr from an `indicatif` template. The bar is hidden if `quiet` is set or stderr is not
/// a terminal.
pub(crate) fn progress_bar(template: &str, quiet: bool) -> ProgressBar {
    if quiet || !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let target = ProgressDrawTarget::term_like_with_hz(Box::new(ProgressBarStderrTarget), REFRESH_HZ);
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(None, target).with_style(style.progress_chars("#."))
}

/// The terminal on stderr as a draw target. Unlike indicatif's own target, a terminal that has stopped reading cannot
/// block the shutdown, because all output goes through [`write_stderr`].
#[derive(Debug)]
struct ProgressBarStderrTarget;

impl ProgressBarStderrTarget {
    /// Writes an ANSI cursor movement. Terminals treat a count of 0 as 1, so that is skipped.
    fn move_cursor(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\x1b[{count}{direction}")) }
    }
}

impl TermLike for ProgressBarStderrTarget {
    fn width(&self) -> u16 {
        let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: `TIOCGWINSZ` writes one `winsize` through the pointer, and `size` outlives the call.
        unsafe { libc::ioctl(libc::STDERR_FILENO, libc::TIOCGWINSZ, &raw mut size) };
        if size.ws_col == 0 { DEFAULT_COLUMNS } else { size.ws_col }
    }

    fn move_cursor_up(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'A')
    }

    fn move_cursor_down(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'B')
    }

    fn move_cursor_right(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'C')
    }

    fn move_cursor_left(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'D')
    }

    fn write_line(&self, line: &str) -> io::Result<()> {
        self.write_str(&format!("{line}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        write_stderr(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\x1b[2K")
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}
