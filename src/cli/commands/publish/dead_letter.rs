//! The dead-letter file of `publish --refused`: one JSON object per rejected row, with its input line number, stream
//! and publisher id.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{DeadLetterLines, RejectedLine, sync_parent_directory};
use streamcast_proto::json;

use crate::cli::error::CliError;
use crate::cli::print::{ends_with_partial_line, is_shutdown_requested, write_until_shutdown};
use crate::logging::WRITE_TIMEOUT_MS;

/// The byte of the dead-letter file that is locked with `fcntl` while the file is read or written.
const IO_LOCK_BYTE: i64 = 0;

/// Start of the `fcntl` byte-range locks on the dead-letter file that keep two `publish` runs from using the same
/// stream and publisher id. It lies far beyond the end of any real file.
const INPUT_LOCK_BASE: i64 = 1 << 62;

/// Append-only file of the rows that the broker rejected. The default value discards them.
#[derive(Default)]
pub(super) struct DeadLetterFile {
    file: Option<File>,
    /// Whether the dead-letter file is a regular file rather than a device or a pipe.
    is_regular: bool,
    path: PathBuf,
    stream: String,
    publisher: Option<String>,
    continued: bool,
    /// Input lines that earlier `publish` runs recorded in the dead-letter file as rejected.
    pub rejected_earlier: DeadLetterLines,
    /// Stream UUID to write into dead-letter records: initially the one found in the file's existing records, then the
    /// one that the broker reports on connect.
    pub stream_id: Option<String>,
    /// Number of rejected rows that this `publish` run appended to the dead-letter file; counted only for a regular
    /// file.
    added: u64,
}

impl DeadLetterFile {
    /// Opens or creates the dead-letter file and loads the input lines that it records as rejected for this stream and
    /// publisher.
    ///
    /// Rejected lines use up no sequence number, so a rerun must skip them to number the other lines as before. With
    /// `continued` the input is new, and nothing is loaded.
    pub(super) fn open(
        path: Option<&Path>,
        stream: &str,
        publisher: Option<&str>,
        continued: bool,
    ) -> Result<Self, CliError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let with_path = |source| CliError::DeadLetterIo { path: path.to_owned(), source };
        // If the dead-letter path is a pipe, open it write-only: a process that also holds the read end would never get
        // EPIPE when the reader exits.
        let is_regular = !is_device(path);
        let mut file = OpenOptions::new().read(is_regular).append(true).create(true).open(path).map_err(with_path)?;
        let (mut rejected_earlier, mut stream_id) = (DeadLetterLines::new(), None);
        if is_regular {
            // Fsync the dead-letter file's directory. Canonicalise the path first, because the parent of a name like
            // /dev/fd/3 cannot be fsynced.
            path.canonicalize().map_or(Ok(()), |path| sync_parent_directory(&path)).map_err(with_path)?;
            // Allow only one `publish` run per stream and publisher id: concurrent runs would disagree on which lines
            // were rejected, and so on the sequence numbers.
            if let Some(publisher) = publisher.filter(|_| !continued)
                && !try_lock_byte(&file, libc::F_WRLCK, input_lock_byte(stream, publisher))
            {
                return Err(CliError::DeadLetterInUse { path: path.to_owned() });
            }
            let records = with_io_lock(&mut file, read_records).map_err(with_path)?;
            for (record, number) in records.iter().zip(1..) {
                let Some(publisher) = publisher else { break };
                let Some(line) = record.get("line").and_then(Value::as_u64) else {
                    return Err(CliError::InvalidDeadLetterRecord { path: path.to_owned(), line: number });
                };
                if belongs_to_input(record, stream, publisher) && !continued {
                    let row = record.get("row").and_then(Value::as_str).unwrap_or_default();
                    rejected_earlier.entry(line).or_default().push(row.to_owned());
                    stream_id = record.get("stream_id").and_then(Value::as_str).map(str::to_owned).or(stream_id);
                }
            }
            // Fsync the dead-letter records, which a killed run may have left unsynced. They determine the sequence
            // numbers of the remaining lines.
            if !rejected_earlier.is_empty() {
                file.sync_data().map_err(with_path)?;
            }
        }
        let (path, stream, publisher) = (path.to_owned(), stream.to_owned(), publisher.map(str::to_owned));
        Ok(Self {
            file: Some(file),
            is_regular,
            path,
            stream,
            publisher,
            continued,
            rejected_earlier,
            stream_id,
            added: 0,
        })
    }

    /// Whether rejected rows are written to a file rather than discarded.
    pub(super) fn is_enabled(&self) -> bool {
        self.file.is_some()
    }

    /// Appends a rejected row. For an exactly-once publisher the record is fsynced before a later row takes its
    /// sequence number.
    pub(super) fn add(&mut self, rejected: &RejectedLine) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let RejectedLine { line, detail } = rejected;
        let mut record =
            json!({ "line": line.number, "detail": detail, "row": line.text, "publisher": self.publisher });
        record["stream"] = self.stream.as_str().into();
        record["stream_id"] = self.stream_id.as_deref().into();
        if self.continued {
            record["continued"] = Value::Bool(true);
        }
        let record = format!("{record}\n").into_bytes();
        if !self.is_regular {
            return write_until_shutdown(file, &record, WRITE_TIMEOUT_MS);
        }
        with_io_lock(file, |file| {
            // Another `publish` process may have left a partial line in the dead-letter file since it was opened;
            // reading the records repairs it.
            if ends_with_partial_line(file)? {
                read_records(file)?;
            }
            file.write_all(&record)
        })?;
        self.added += 1;
        if self.publisher.is_some() { file.sync_data() } else { Ok(()) }
    }

    /// Fsyncs the appended rows, unless each was already fsynced for an exactly-once publisher.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.as_ref().filter(|_| self.publisher.is_none() && self.added > 0).map_or(Ok(()), File::sync_data)
    }

    /// Returns a note that publishing the same input again needs this dead-letter file. Rejected rows use no
    /// sequence number, so a rerun that does not skip them is refused as another input.
    pub(super) fn rerun_note(&self) -> Option<String> {
        let is_numbered = self.publisher.is_some() && !self.continued;
        (is_numbered && self.added > 0).then(|| {
            let path = self.path.display();
            format!("note: rejected rows were added to {path}; rerun this input only with --refused {path}")
        })
    }
}

/// Whether `path` is a device, pipe or socket.
pub(super) fn is_device(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Whether a dead-letter record refers to the input of this `publish` run: it has the same stream and publisher id, and
/// was not written with `--continue`.
fn belongs_to_input(record: &Value, stream: &str, publisher: &str) -> bool {
    record["stream"] == stream && record["publisher"] == publisher && record.get("continued").is_none()
}

/// Runs `work` while holding the dead-letter file's I/O lock. Without the lock, another `publish` process could see a
/// half-written record and truncate it.
fn with_io_lock<T>(file: &mut File, work: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
    while !try_lock_byte(file, libc::F_WRLCK, IO_LOCK_BYTE) {
        // Poll the lock, because a blocking `F_SETLKW` would not return on a termination signal.
        if is_shutdown_requested() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "locked by another process during shutdown"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let outcome = work(file);
    try_lock_byte(file, libc::F_UNLCK, IO_LOCK_BYTE);
    outcome
}

/// The byte of the dead-letter file that a `publish` run locks to exclude other runs with the same stream and publisher
/// id.
fn input_lock_byte(stream: &str, publisher: &str) -> i64 {
    INPUT_LOCK_BASE + i64::from(crc32fast::hash(format!("{stream}/{publisher}").as_bytes()))
}

/// Locks or unlocks one byte with `fcntl`. Returns false only if another process holds the lock, so a file system
/// without locks never blocks.
///
/// `flock` is avoided because a wrapper script may already hold it on the same file.
fn try_lock_byte(file: &File, kind: libc::c_int, byte: i64) -> bool {
    let range = libc::flock { l_type: kind as _, l_whence: libc::SEEK_SET as _, l_start: byte, l_len: 1, l_pid: 0 };
    // SAFETY: `file` is an open descriptor, and `fcntl` only reads `range`, which outlives the call.
    let outcome = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &raw const range) };
    outcome == 0 || !matches!(io::Error::last_os_error().raw_os_error(), Some(libc::EAGAIN | libc::EACCES))
}

/// Parses every line of the dead-letter file as JSON; an invalid line becomes `null`.
///
/// Repairs a missing final newline: a complete record gets one, and a partial record (full disk, killed process) is
/// truncated. Truncating is safe because no later row was stored.
fn read_records(file: &mut File) -> io::Result<Vec<Value>> {
    file.rewind()?;
    let mut reader = BufReader::new(&*file);
    let (mut records, mut line, mut bytes) = (Vec::new(), Vec::new(), 0);
    loop {
        line.clear();
        if reader.read_until(b'\n', &mut line)? == 0 {
            return Ok(records);
        }
        let record = json::deserialize(&line);
        if !line.ends_with(b"\n") {
            drop(reader);
            if line.starts_with(b"{") && record.as_ref().is_err_and(serde_json::Error::is_eof) {
                file.set_len(bytes)?;
                return Ok(records);
            }
            file.write_all(b"\n")?;
            records.push(record.unwrap_or_default());
            return Ok(records);
        }
        bytes += line.len() as u64;
        records.push(record.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use streamcast_client::InputLine;

    use super::*;

    fn rejected(number: u64, text: &str) -> RejectedLine {
        RejectedLine { line: InputLine { number, text: text.to_owned() }, detail: "bad".to_owned() }
    }

    fn before(path: &Path, publisher: &str, continued: bool) -> Vec<(u64, Vec<String>)> {
        let dead_letters = DeadLetterFile::open(Some(path), "s", Some(publisher), continued).expect("opened");
        let mut before: Vec<_> = dead_letters.rejected_earlier.into_iter().collect();
        before.sort();
        before
    }

    #[test]
    fn rejected_lines_apply_only_to_their_own_input() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("r");
        for (publisher, continued, line) in
            [(Some("p"), false, 2), (Some("p"), true, 3), (Some("q"), false, 4), (None, false, 5)]
        {
            let mut dead_letters = DeadLetterFile::open(Some(&path), "s", publisher, continued).expect("opened");
            dead_letters.add(&rejected(line, "x")).expect("added");
            assert_eq!(dead_letters.rerun_note().is_some(), publisher.is_some() && !continued);
        }
        let ours = |line| (line, vec!["x".to_owned()]);
        assert_eq!(before(&path, "p", false), [ours(2)]);
        assert_eq!(before(&path, "q", false), [ours(4)]);
        assert_eq!(before(&path, "p", true), []);
        assert!(
            DeadLetterFile::open(Some(&path), "other", Some("p"), false).expect("opened").rejected_earlier.is_empty()
        );
    }

    #[test]
    fn unterminated_last_line_is_completed_or_truncated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("r");
        let mut dead_letters = DeadLetterFile::open(Some(&path), "s", Some("p"), false).expect("opened");
        dead_letters.add(&rejected(2, "é\n")).expect("added");
        dead_letters.add(&rejected(3, "é\n")).expect("added");
        let whole = std::fs::read(&path).expect("read");
        let first = whole.len() / 2;
        for length in first..=whole.len() {
            std::fs::write(&path, &whole[..length]).expect("written");
            let lines = if length >= whole.len() - 1 { 2 } else { 1 };
            assert_eq!(before(&path, "p", false).len(), lines, "{length} bytes");
            assert_eq!(std::fs::read(&path).expect("read"), whole[..first * lines], "{length} bytes");
        }
        // An exactly-once run rejects a file with unrelated content; other runs append to the file.
        std::fs::write(&path, "notes\n{\"a\":1}\nmore").expect("written");
        assert!(
            DeadLetterFile::open(Some(&path), "s", Some("p"), false)
                .is_err_and(|error| matches!(error, CliError::InvalidDeadLetterRecord { line: 1, .. }))
        );
        DeadLetterFile::open(Some(&path), "s", None, false).expect("opened").add(&rejected(1, "x")).expect("added");
        assert!(std::fs::read_to_string(&path).expect("read").starts_with("notes\n{\"a\":1}\nmore\n{\"line\":1,"));
    }
}
