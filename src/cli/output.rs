//! Rows to standard output, on a thread of its own: written, on disk if that is a file, and only then noted in the cursor
//! file.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;

use rustix::fs::{OFlags, fcntl_getfl};
use streamcast_client::{Cursor, CursorError, Position};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot, watch};

use super::aside::has_half_a_line;

/// Batches that may wait for the output.
const WAITING_BATCHES: usize = 4;

/// Lines and the position behind them.
#[derive(Debug, Default)]
pub struct Lines {
    /// Whole lines.
    pub bytes: Vec<u8>,
    /// Last row among them, when the stream has offsets.
    pub position: Option<Position>,
}

/// Why output ended early.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    /// Nobody reads any more.
    #[error("nobody reads the output")]
    Closed,
    /// Writing failed.
    #[error("the output cannot be written: {0}")]
    Write(io::Error),
    /// The cursor file failed.
    #[error(transparent)]
    Cursor(#[from] CursorError),
}

/// The output's thread.
pub struct Output {
    sender: mpsc::Sender<Lines>,
    ended: oneshot::Receiver<Result<(), OutputError>>,
    progress: watch::Receiver<()>,
}

impl Output {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system gives no thread, or there is no output.
    pub fn start(cursor: Option<Cursor>) -> io::Result<Self> {
        let (sender, mut receiver) = mpsc::channel::<Lines>(WAITING_BATCHES);
        let (outcome, ended) = oneshot::channel();
        let mut target = Target::new(File::from(io::stdout().as_fd().try_clone_to_owned()?))?;
        let progress = target.progress.subscribe();
        std::thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut write_all = || {
                target.end_half_line().map_err(OutputError::Write)?;
                while let Some(mut lines) = receiver.blocking_recv() {
                    if target.is_regular && cursor.is_some() {
                        // They share the three syncs.
                        for more in std::iter::from_fn(|| receiver.try_recv().ok()).take(WAITING_BATCHES) {
                            lines.bytes.extend(more.bytes);
                            lines.position = more.position.or(lines.position);
                        }
                    }
                    write(&mut target, &lines, cursor.as_ref())?;
                }
                Ok(())
            };
            // Whoever does not ask any more has given the output up.
            let _ = outcome.send(write_all());
        })?;
        Ok(Self { sender, ended, progress })
    }

    /// Changes whenever the output has taken something.
    pub fn progress(&self) -> watch::Receiver<()> {
        self.progress.clone()
    }

    /// Waits until there is room for another batch. False when the output has ended.
    pub async fn ready(&self) -> bool {
        self.sender.reserve().await.is_ok()
    }

    /// Waits until the output has ended, which it does by itself only when it fails, or until the reader of its pipe has gone:
    /// a write would tell that too, but the next row may be hours away.
    pub async fn ended(&self) {
        let is_left = async {
            // SAFETY: this process neither closes nor replaces its standard output.
            let watched = unsafe { AsyncFd::register_with_interest(io::stdout(), Interest::ERROR) };
            // Files cannot be watched.
            let Ok(pipe) = watched else { return false };
            pipe.ready(Interest::ERROR).await.is_ok()
        };
        tokio::select! {
            () = self.sender.closed() => {}
            true = is_left => {}
        }
    }

    /// Hands lines over; waits when many are waiting. False when the output has ended.
    pub async fn send(&self, lines: Lines) -> bool {
        self.sender.send(lines).await.is_ok()
    }

    /// Waits until everything is written, and tells how it went. Nobody can end a write that the other side does not take:
    /// give up waiting, and the thread ends with the process.
    ///
    /// # Errors
    /// What ended the output early.
    pub async fn finish(self) -> Result<(), OutputError> {
        drop(self.sender);
        // A panic of the thread has told its story on standard error already.
        self.ended.await.unwrap_or(Err(OutputError::Closed))
    }
}

fn write(target: &mut Target, lines: &Lines, cursor: Option<&Cursor>) -> Result<(), OutputError> {
    target.write(&lines.bytes).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => OutputError::Closed,
        _ => OutputError::Write(error),
    })?;
    if let (Some(cursor), Some(position)) = (cursor, &lines.position) {
        target.sync().map_err(OutputError::Write)?;
        if let Err(error) = cursor.save(position) {
            // The next run prints them again, unless the cursor has moved all the same. If they stay, none is missing.
            if cursor.load().is_ok_and(|saved| saved.is_none_or(|saved| saved.offset != position.offset)) {
                let _ = target.take_back(lines.bytes.len() as u64);
            }
            return Err(error.into());
        }
    }
    Ok(())
}

/// Where the lines go. Not through the buffer of the standard library, which would try again at the end of the process what
/// could not be written.
struct Target {
    file: File,
    /// A file on disk, and no pipe or terminal.
    is_regular: bool,
    /// It is written at its end, wherever the position is.
    appends: bool,
    /// Where it ended before the last write.
    end_before: u64,
    progress: watch::Sender<()>,
}

impl Target {
    fn new(file: File) -> io::Result<Self> {
        let is_regular = file.metadata()?.is_file();
        let appends = fcntl_getfl(&file)?.contains(OFlags::APPEND);
        Ok(Self { file, is_regular, appends, end_before: 0, progress: watch::Sender::new(()) })
    }

    /// Begins a new line behind what somebody was killed over.
    fn end_half_line(&mut self) -> io::Result<()> {
        if !self.is_regular {
            return Ok(());
        }
        // The output itself is open for writing only. A file that may not be read is taken as it is.
        let is_half = File::open("/proc/self/fd/1").and_then(|file| has_half_a_line(&file)).unwrap_or(false);
        if is_half { self.write(b"\n") } else { Ok(()) }
    }

    /// Writes everything or, into a file, nothing.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_regular {
            // The position lies behind the end of a file that somebody has emptied, as logrotate does.
            let position = if self.appends { 0 } else { self.file.stream_position().unwrap_or(0) };
            self.end_before = self.file.metadata()?.len().max(position);
        }
        let mut written = 0;
        while written < bytes.len() {
            let rest = &bytes[written..];
            let error = match self.file.write(if self.is_regular { rest } else { first_piece(rest) }) {
                Ok(0) => io::ErrorKind::WriteZero.into(),
                Ok(more) => {
                    written += more;
                    self.progress.send_replace(());
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Whoever shares the pipe or terminal may have made it non-blocking.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    std::thread::sleep(std::time::Duration::from_millis(1));
                    continue;
                }
                Err(error) => error,
            };
            // Half a line that stays nevertheless is ended by the next run.
            let _ = self.take_back(written as u64);
            return Err(error);
        }
        Ok(())
    }

    /// Cuts off a file what was written to it last, unless somebody else has written since that began. The position does not tell:
    /// commands that one shell has given the file have it in common.
    fn take_back(&mut self, bytes: u64) -> io::Result<()> {
        if !self.is_regular || bytes == 0 {
            return Ok(());
        }
        let start = self.end_before;
        if self.file.metadata()?.len() == start + bytes {
            self.file.set_len(start)?;
            self.file.seek(SeekFrom::Start(start))?;
        }
        Ok(())
    }

    /// Waits until a file is on disk.
    fn sync(&self) -> io::Result<()> {
        if self.is_regular { self.file.sync_data() } else { Ok(()) }
    }
}

/// As many of the first lines as a pipe takes all at once or not at all; of a longer line, that much of its beginning.
fn first_piece(lines: &[u8]) -> &[u8] {
    let most = &lines[..lines.len().min(libc::PIPE_BUF)];
    most.iter().rposition(|byte| *byte == b'\n').map_or(most, |last| &most[..=last])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_has_the_rows_that_its_cursor_has() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("rows");
        fs::write(&path, "old\n").expect("written");
        let mut target = Target::new(File::options().append(true).open(&path).expect("opened")).expect("a file");
        let lines = |text: &str| Lines {
            bytes: text.as_bytes().to_vec(),
            position: Some(Position { offset: 1, stream_id: None }),
        };
        let (good, bad) = (Cursor::new(&directory.path().join("c")), Cursor::new(&directory.path().join("no/such")));
        write(&mut target, &lines("1\n"), Some(&good)).expect("written");
        assert!(matches!(write(&mut target, &lines("2\n"), Some(&bad)), Err(OutputError::Cursor(_))));
        assert_eq!(fs::read_to_string(&path).expect("read"), "old\n1\n");
        // Somebody else's rows are not touched.
        target.write(b"2\n").expect("written");
        File::options().append(true).open(&path).expect("opened").write_all(b"other\n").expect("written");
        target.take_back(2).expect("no error");
        assert_eq!(fs::read_to_string(&path).expect("read"), "old\n1\n2\nother\n");
    }

    #[test]
    fn a_full_pipe_has_whole_lines_and_gets_the_rest_though_it_does_not_block() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        rustix::fs::fcntl_setfl(&writer, OFlags::NONBLOCK).expect("not blocking");
        let mut target = Target::new(File::from(std::os::fd::OwnedFd::from(writer))).expect("a pipe");
        let lines = "a line of some length\n".repeat(20_000).into_bytes();
        let mut got = Vec::new();
        std::thread::scope(|threads| {
            let lines = &lines;
            threads.spawn(move || target.write(lines).expect("written"));
            let mut all_there_is = vec![0; lines.len()];
            while let bytes @ 1.. = io::Read::read(&mut reader, &mut all_there_is).expect("read") {
                got.extend_from_slice(&all_there_is[..bytes]);
                std::thread::sleep(std::time::Duration::from_millis(5));
                got.push(if got.ends_with(b"\n") { b'+' } else { b'-' });
            }
        });
        got.retain(|byte| *byte != b'+');
        assert!(got == lines, "a read has ended in the middle of a line, or something is missing");
    }
}
