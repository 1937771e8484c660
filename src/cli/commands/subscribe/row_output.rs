//! The output thread of `subscribe`. It writes rows to stdout, fsyncs them if stdout is a file and a cursor is kept,
//! and only then advances the cursor file.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;

use rustix::fs::{OFlags, fcntl_getfl};
use streamcast_client::{SavedConsumerOffset, SavedOffsetFile, SavedOffsetFileError};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot, watch};

use crate::cli::print::ends_with_partial_line;

/// Capacity of the queue to the output thread, in batches.
const MAX_QUEUED_BATCHES: usize = 4;

/// Formatted rows for stdout, with the cursor position to save after writing them.
#[derive(Debug, Default)]
pub(super) struct StdoutRowBatch {
    /// Rows formatted for stdout, as complete lines or Arrow IPC messages.
    pub bytes: Vec<u8>,
    /// Stream position of the batch's last row, to save in the cursor file; `None` if there is no cursor file or the
    /// stream has no offsets.
    pub position: Option<SavedConsumerOffset>,
    /// Receives a message once the bytes are written and, in a file, synced.
    pub written: Option<oneshot::Sender<()>>,
}

/// Reason that the output thread of `subscribe` stopped early.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(super) enum StdoutWriterError {
    /// Error: the process that reads stdout closed the pipe.
    #[error("stdout was closed")]
    #[diagnostic(code(stdout_io))]
    Closed,
    /// Error: writing rows to stdout, or fsyncing it, failed.
    #[error("cannot write to stdout: {0}")]
    #[diagnostic(code(stdout_io))]
    Write(io::Error),
    /// Error: the `--cursor` file, which records the last printed offset, could not be saved.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Cursor(#[from] SavedOffsetFileError),
}

/// Handle to the thread that writes subscribed rows to stdout.
pub(super) struct StdoutWriterThreadHandle {
    sender: mpsc::Sender<StdoutRowBatch>,
    finished: oneshot::Receiver<Result<(), StdoutWriterError>>,
    progress: watch::Receiver<()>,
}

impl StdoutWriterThreadHandle {
    /// Spawns the output thread. If the output `is_text`, a partial line at the end of its file is terminated first.
    ///
    /// # Errors
    /// Fails if stdout is closed or the thread cannot be spawned.
    pub(super) fn start(cursor: Option<SavedOffsetFile>, is_text: bool) -> io::Result<Self> {
        let (sender, mut receiver) = mpsc::channel::<StdoutRowBatch>(MAX_QUEUED_BATCHES);
        let (outcome, ended) = oneshot::channel();
        let mut target = UnbufferedStdout::new(File::from(io::stdout().as_fd().try_clone_to_owned()?))?;
        let progress = target.progress.subscribe();
        std::thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut write_all = || {
                if is_text {
                    target.terminate_partial_line().map_err(StdoutWriterError::Write)?;
                }
                while let Some(mut lines) = receiver.blocking_recv() {
                    if target.is_regular && cursor.is_some() {
                        // Merge queued row batches into one write, so that they share the three fsyncs needed to save
                        // the position: output file, cursor file and its directory.
                        for more in std::iter::from_fn(|| receiver.try_recv().ok()).take(MAX_QUEUED_BATCHES) {
                            lines.bytes.extend(more.bytes);
                            lines.position = more.position.or(lines.position);
                        }
                    }
                    write(&mut target, &lines, cursor.as_ref())?;
                    if let Some(written) = lines.written {
                        target.sync().map_err(StdoutWriterError::Write)?;
                        // The command may have stopped waiting.
                        let _ = written.send(());
                    }
                }
                Ok(())
            };
            // Ignore a failed send of the result: it only means that `subscribe` has stopped waiting for the output
            // thread.
            let _ = outcome.send(write_all());
        })?;
        Ok(Self { sender, finished: ended, progress })
    }

    /// Returns a watch channel that is notified after every successful write to stdout.
    pub(super) fn progress(&self) -> watch::Receiver<()> {
        self.progress.clone()
    }

    /// Waits until the queue of row batches for the stdout writer thread has a free slot. Returns false if the thread
    /// has stopped.
    pub(super) async fn ready(&self) -> bool {
        self.sender.reserve().await.is_ok()
    }

    /// Waits until the output thread fails or the reader closes the stdout pipe. The pipe is polled because the next
    /// write, which would also detect that, may be hours away.
    pub(super) async fn finished(&self) {
        let reader_gone = async {
            // SAFETY: this process never closes or replaces stdout, so the descriptor stays valid.
            let watched = unsafe { AsyncFd::register_with_interest(io::stdout(), Interest::ERROR) };
            // Registering stdout with epoll fails if it is a regular file. A file has no reader that could exit, so
            // there is nothing to watch.
            let Ok(pipe) = watched else { return false };
            pipe.ready(Interest::ERROR).await.is_ok()
        };
        tokio::select! {
            () = self.sender.closed() => {}
            true = reader_gone => {}
        }
    }

    /// Queues a batch, waiting while the queue is full. Returns false if the output thread has stopped.
    pub(super) async fn send(&self, lines: StdoutRowBatch) -> bool {
        self.sender.send(lines).await.is_ok()
    }

    /// Waits until all queued rows are written. A blocked write cannot be cancelled: drop this future, and the thread
    /// ends with the process.
    ///
    /// # Errors
    /// Returns the error that stopped the output thread.
    pub(super) async fn finish(self) -> Result<(), StdoutWriterError> {
        drop(self.sender);
        // If the output thread panicked, treat stdout as closed; the panic message is already on stderr.
        self.finished.await.unwrap_or(Err(StdoutWriterError::Closed))
    }
}

fn write(
    target: &mut UnbufferedStdout,
    lines: &StdoutRowBatch,
    cursor: Option<&SavedOffsetFile>,
) -> Result<(), StdoutWriterError> {
    target.write(&lines.bytes).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => StdoutWriterError::Closed,
        _ => StdoutWriterError::Write(error),
    })?;
    if let (Some(cursor), Some(position)) = (cursor, &lines.position) {
        target.sync().map_err(StdoutWriterError::Write)?;
        if let Err(error) = cursor.save(position) {
            // Saving the last printed offset to the cursor file failed. Unless the new offset was stored anyway, the
            // next `subscribe` prints these rows again, so truncate them off the output file. If that fails too, rows
            // are duplicated but never lost.
            if cursor.load().is_ok_and(|saved| saved.is_none_or(|saved| saved.offset != position.offset)) {
                let _ = target.undo_last_write(lines.bytes.len() as u64);
            }
            return Err(error.into());
        }
    }
    Ok(())
}

/// Unbuffered handle to stdout. `io::Stdout` is avoided because it would retry a failed write at process exit.
struct UnbufferedStdout {
    file: File,
    /// Whether stdout is a regular file rather than a pipe or a terminal.
    is_regular: bool,
    /// Whether stdout was opened with `O_APPEND`, so that writes ignore the file position.
    appends: bool,
    /// End of the output file before the last write, in bytes; used to undo that write.
    len_before_write: u64,
    progress: watch::Sender<()>,
}

impl UnbufferedStdout {
    fn new(file: File) -> io::Result<Self> {
        let is_regular = file.metadata()?.is_file();
        let appends = fcntl_getfl(&file)?.contains(OFlags::APPEND);
        Ok(Self { file, is_regular, appends, len_before_write: 0, progress: watch::Sender::new(()) })
    }

    /// Appends a newline if a killed process left a partial line at the end of the output file.
    fn terminate_partial_line(&mut self) -> io::Result<()> {
        if !self.is_regular {
            return Ok(());
        }
        // Stdout's descriptor is write-only, so reopen the file to read its last byte. An unreadable file is assumed to
        // end with a newline.
        let is_partial = File::open("/proc/self/fd/1").and_then(|file| ends_with_partial_line(&file)).unwrap_or(false);
        if is_partial { self.write(b"\n") } else { Ok(()) }
    }

    /// Writes all of `bytes`. On failure, a regular file is truncated back to its previous length.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.is_regular {
            // Record where this write will start, so that it can be undone. That is the file position rather than the
            // length if another process, such as logrotate, has truncated the file.
            let position = if self.appends { 0 } else { self.file.stream_position().unwrap_or(0) };
            self.len_before_write = self.file.metadata()?.len().max(position);
        }
        let mut written = 0;
        while written < bytes.len() {
            let rest = &bytes[written..];
            let error = match self.file.write(if self.is_regular { rest } else { atomic_pipe_chunk(rest) }) {
                Ok(0) => io::ErrorKind::WriteZero.into(),
                Ok(more) => {
                    written += more;
                    self.progress.send_replace(());
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Retry on `WouldBlock`: another process that shares the stdout pipe or terminal may have set
                // `O_NONBLOCK`.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    std::thread::sleep(std::time::Duration::from_millis(1));
                    continue;
                }
                Err(error) => error,
            };
            // Truncate the partly written rows off the output file. If that fails, the next `subscribe` run ends the
            // partial line with a newline.
            let _ = self.undo_last_write(written as u64);
            return Err(error);
        }
        Ok(())
    }

    /// Undoes the last write to a redirected stdout by truncating the file, unless another process has appended since.
    /// That is detected by file length, because processes started by one shell share the file position.
    fn undo_last_write(&mut self, bytes: u64) -> io::Result<()> {
        if !self.is_regular || bytes == 0 {
            return Ok(());
        }
        let start = self.len_before_write;
        if self.file.metadata()?.len() == start + bytes {
            self.file.set_len(start)?;
            self.file.seek(SeekFrom::Start(start))?;
        }
        Ok(())
    }

    /// Calls `fdatasync` if the output is a regular file.
    fn sync(&self) -> io::Result<()> {
        if self.is_regular { self.file.sync_data() } else { Ok(()) }
    }
}

/// The longest run of whole lines that fits in one atomic pipe write (`PIPE_BUF`), or the first `PIPE_BUF` bytes of a
/// longer line.
fn atomic_pipe_chunk(lines: &[u8]) -> &[u8] {
    let chunk = &lines[..lines.len().min(libc::PIPE_BUF)];
    chunk.iter().rposition(|byte| *byte == b'\n').map_or(chunk, |last| &chunk[..=last])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn rows_are_undone_if_the_cursor_cannot_be_saved() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("rows");
        fs::write(&path, "old\n").expect("written");
        let mut target =
            UnbufferedStdout::new(File::options().append(true).open(&path).expect("opened")).expect("a file");
        let lines = |text: &str| StdoutRowBatch {
            written: None,
            bytes: text.as_bytes().to_vec(),
            position: Some(SavedConsumerOffset { offset: 1, stream_id: None }),
        };
        let (good, bad) = (
            SavedOffsetFile::new(&directory.path().join("c")),
            SavedOffsetFile::new(&directory.path().join("no/such")),
        );
        write(&mut target, &lines("1\n"), Some(&good)).expect("written");
        assert!(matches!(write(&mut target, &lines("2\n"), Some(&bad)), Err(StdoutWriterError::Cursor(_))));
        assert_eq!(fs::read_to_string(&path).expect("read"), "old\n1\n");
        // Rows that another process appended are not truncated.
        target.write(b"2\n").expect("written");
        File::options().append(true).open(&path).expect("opened").write_all(b"other\n").expect("written");
        target.undo_last_write(2).expect("no error");
        assert_eq!(fs::read_to_string(&path).expect("read"), "old\n1\n2\nother\n");
    }

    #[test]
    fn non_blocking_pipe_receives_whole_lines() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        rustix::fs::fcntl_setfl(&writer, OFlags::NONBLOCK).expect("not blocking");
        let mut target = UnbufferedStdout::new(File::from(std::os::fd::OwnedFd::from(writer))).expect("a pipe");
        let lines = "a line of some length\n".repeat(20_000).into_bytes();
        let mut got = Vec::new();
        std::thread::scope(|threads| {
            let lines = &lines;
            threads.spawn(move || target.write(lines).expect("written"));
            let mut buffer = vec![0; lines.len()];
            while let bytes @ 1.. = io::Read::read(&mut reader, &mut buffer).expect("read") {
                got.extend_from_slice(&buffer[..bytes]);
                std::thread::sleep(std::time::Duration::from_millis(5));
                got.push(if got.ends_with(b"\n") { b'+' } else { b'-' });
            }
        });
        got.retain(|byte| *byte != b'+');
        assert!(got == lines, "a read ended mid-line, or data is missing");
    }
}
