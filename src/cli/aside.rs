//! Rows that were refused, set aside in a file: one JSON object a line, with the place in the input, the stream and the publisher.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{Refused, SetAside, sync_name};
use streamcast_proto::schema::json;

use super::tell::{is_impatient, write_until_asked};
use crate::logging::PATIENCE_MS;

/// The byte that is locked while the file is read or written.
const IN_USE: i64 = 0;

/// From here on, far behind the end of the file, every input has a byte that its run keeps locked.
const INPUTS: i64 = 1 << 62;

/// Where refused rows are set aside.
#[derive(Default)]
pub struct Aside {
    file: Option<File>,
    /// Whether that is one on a disk, and no device or pipe.
    is_file: bool,
    path: PathBuf,
    stream: String,
    publisher: Option<String>,
    continued: bool,
    /// Lines of this input that were set aside before.
    pub before: SetAside,
    /// `stream_id` of the stream that has refused them, and then of the one that is connected.
    pub stream_id: Option<String>,
    /// Rows that were added to one on a disk.
    added: u64,
}

impl Aside {
    /// Opens the file. Its lines of this publisher's input to this stream are left out of it, because they have no number. An
    /// input that is `continued` has other lines than those before.
    pub fn open(path: Option<&Path>, stream: &str, publisher: Option<&str>, continued: bool) -> Result<Self, String> {
        let Some(path) = path else { return Ok(Self::default()) };
        let told = |error: io::Error| format!("{}: {error}", path.display());
        // Who reads a pipe itself never learns that its reader has gone.
        let is_file = !is_device(path);
        let mut file = OpenOptions::new().read(is_file).append(true).create(true).open(path).map_err(told)?;
        let (mut before, mut stream_id) = (SetAside::new(), None);
        if is_file {
            // As /dev/fd/3 it is in a directory that is on no disk.
            path.canonicalize().map_or(Ok(()), |path| sync_name(&path)).map_err(told)?;
            // Of two runs of one input each would count lines that the other sets aside, or set aside what that has stored.
            if let Some(publisher) = publisher.filter(|_| !continued)
                && !lock(&file, libc::F_WRLCK, byte_of_input(stream, publisher))
            {
                return Err(format!("{}: another run under the same id has it; end that one first", path.display()));
            }
            let entries = alone(&mut file, entries).map_err(told)?;
            for (entry, number) in entries.iter().zip(1..) {
                let Some(publisher) = publisher else { break };
                let Some(line) = entry.get("line").and_then(Value::as_u64) else {
                    return Err(format!("{}:{number}: no refused row; name another file", path.display()));
                };
                if is_of_input(entry, stream, publisher) && !continued {
                    let row = entry.get("row").and_then(Value::as_str).unwrap_or_default();
                    before.entry(line).or_default().push(row.to_owned());
                    stream_id = entry.get("stream_id").and_then(Value::as_str).map(str::to_owned).or(stream_id);
                }
            }
            // A run that was killed may not have synced the last of them, and rows get their numbers by it.
            if !before.is_empty() {
                file.sync_data().map_err(told)?;
            }
        }
        let (path, stream, publisher) = (path.to_owned(), stream.to_owned(), publisher.map(str::to_owned));
        Ok(Self { file: Some(file), is_file, path, stream, publisher, continued, before, stream_id, added: 0 })
    }

    /// Whether there is a file.
    pub fn is_kept(&self) -> bool {
        self.file.is_some()
    }

    /// Adds a row. Where rows are numbered, it is on disk before any behind it gets its number.
    pub fn add(&mut self, refused: &Refused) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let Refused { line, detail } = refused;
        let mut entry = json!({ "line": line.number, "detail": detail, "row": line.text, "publisher": self.publisher });
        entry["stream"] = self.stream.as_str().into();
        entry["stream_id"] = self.stream_id.as_deref().into();
        if self.continued {
            entry["continued"] = Value::Bool(true);
        }
        let entry = format!("{entry}\n").into_bytes();
        if !self.is_file {
            return write_until_asked(file, &entry, PATIENCE_MS);
        }
        alone(file, |file| {
            // Another run may have left half a line since the file was opened.
            if has_half_a_line(file)? {
                entries(file)?;
            }
            file.write_all(&entry)
        })?;
        self.added += 1;
        if self.publisher.is_some() { file.sync_data() } else { Ok(()) }
    }

    /// Has the rows on disk that were added and are not yet.
    pub fn sync(&self) -> io::Result<()> {
        self.file.as_ref().filter(|_| self.publisher.is_none() && self.added > 0).map_or(Ok(()), File::sync_data)
    }

    /// What somebody has to know who publishes the same input again.
    pub fn reminder(&self) -> Option<String> {
        let is_numbered = self.publisher.is_some() && !self.continued;
        (is_numbered && self.added > 0).then(|| {
            let path = self.path.display();
            format!(
                "lines are set aside in {path}: publish this input again only with --refused {path}, or rows are stored \
                 twice"
            )
        })
    }
}

/// Whether there is a device or a pipe at `path`.
pub fn is_device(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// Whether an entry is a line of the input that `publisher` numbers from its beginning.
fn is_of_input(entry: &Value, stream: &str, publisher: &str) -> bool {
    // Without a key it was written by a version that did not keep it, and may be anybody's.
    let has = |key: &str, ours: &str| entry.get(key).is_none_or(|value| value == ours);
    has("stream", stream) && has("publisher", publisher) && entry.get("continued").is_none()
}

/// Keeps other runs out of the file meanwhile: a line that is being written looks like half of one, and would be cut off.
fn alone<T>(file: &mut File, work: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
    while !lock(file, libc::F_WRLCK, IN_USE) {
        // No signal would end a wait in the kernel.
        if is_impatient() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "another process has it, and the command is to end"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let outcome = work(file);
    lock(file, libc::F_UNLCK, IN_USE);
    outcome
}

/// The byte whose lock says that an input is being published.
fn byte_of_input(stream: &str, publisher: &str) -> i64 {
    INPUTS + i64::from(crc32fast::hash(format!("{stream}/{publisher}").as_bytes()))
}

/// Locks a byte or lets it go; false if another process has it. A file system without locks keeps nobody out. Not the lock of
/// `flock`, which whoever has begun this run may hold.
fn lock(file: &File, kind: libc::c_int, byte: i64) -> bool {
    let range = libc::flock { l_type: kind as _, l_whence: libc::SEEK_SET as _, l_start: byte, l_len: 1, l_pid: 0 };
    // SAFETY: the file is open, and the call only reads `range`, which outlives it.
    let outcome = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &raw const range) };
    outcome == 0 || !matches!(io::Error::last_os_error().raw_os_error(), Some(libc::EAGAIN | libc::EACCES))
}

/// Whether the last line has no end.
pub(super) fn has_half_a_line(file: &File) -> io::Result<bool> {
    let Some(at) = file.metadata()?.len().checked_sub(1) else { return Ok(false) };
    let mut last = [0];
    file.read_exact_at(&mut last, at)?;
    Ok(last != *b"\n")
}

/// Every line as JSON, null if it is none. A last line without an end is completed: a whole one gets its line break, and half
/// of one, of a full disk or a process that was killed, is cut off. Rows behind that one were not stored.
fn entries(file: &mut File) -> io::Result<Vec<Value>> {
    file.rewind()?;
    let mut reader = BufReader::new(&*file);
    let (mut entries, mut line, mut bytes) = (Vec::new(), Vec::new(), 0);
    loop {
        line.clear();
        if reader.read_until(b'\n', &mut line)? == 0 {
            return Ok(entries);
        }
        let entry = json::deserialize(&line);
        if !line.ends_with(b"\n") {
            drop(reader);
            if line.starts_with(b"{") && entry.as_ref().is_err_and(serde_json::Error::is_eof) {
                file.set_len(bytes)?;
                return Ok(entries);
            }
            file.write_all(b"\n")?;
            entries.push(entry.unwrap_or_default());
            return Ok(entries);
        }
        bytes += line.len() as u64;
        entries.push(entry.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use streamcast_client::Line;

    use super::*;

    fn refused(number: u64, text: &str) -> Refused {
        Refused { line: Line { number, text: text.to_owned() }, detail: "bad".to_owned() }
    }

    fn before(path: &Path, publisher: &str, continued: bool) -> Vec<(u64, Vec<String>)> {
        let aside = Aside::open(Some(path), "s", Some(publisher), continued).expect("opened");
        let mut before: Vec<_> = aside.before.into_iter().collect();
        before.sort();
        before
    }

    #[test]
    fn a_line_is_left_out_of_the_input_it_was_in() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("r");
        for (publisher, continued, line) in
            [(Some("p"), false, 2), (Some("p"), true, 3), (Some("q"), false, 4), (None, false, 5)]
        {
            let mut aside = Aside::open(Some(&path), "s", publisher, continued).expect("opened");
            aside.add(&refused(line, "x")).expect("added");
            assert_eq!(aside.reminder().is_some(), publisher.is_some() && !continued);
        }
        let ours = |line| (line, vec!["x".to_owned()]);
        assert_eq!(before(&path, "p", false), [ours(2)]);
        assert_eq!(before(&path, "q", false), [ours(4)]);
        assert_eq!(before(&path, "p", true), []);
        assert!(Aside::open(Some(&path), "other", Some("p"), false).expect("opened").before.is_empty());
        // What earlier versions wrote may be of anybody.
        std::fs::write(&path, "{\"line\":7,\"detail\":\"bad\",\"row\":\"x\"}\n").expect("written");
        assert_eq!(before(&path, "p", false), [ours(7)]);
    }

    #[test]
    fn a_last_line_without_an_end_is_completed_or_cut_off() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("r");
        let mut aside = Aside::open(Some(&path), "s", Some("p"), false).expect("opened");
        aside.add(&refused(2, "é\n")).expect("added");
        aside.add(&refused(3, "é\n")).expect("added");
        let whole = std::fs::read(&path).expect("read");
        let first = whole.len() / 2;
        for length in first..=whole.len() {
            std::fs::write(&path, &whole[..length]).expect("written");
            let lines = if length >= whole.len() - 1 { 2 } else { 1 };
            assert_eq!(before(&path, "p", false).len(), lines, "{length} bytes");
            assert_eq!(std::fs::read(&path).expect("read"), whole[..first * lines], "{length} bytes");
        }
        // Something else is not touched by anybody who numbers rows, and keeps its lines for the others.
        std::fs::write(&path, "notes\n{\"a\":1}\nmore").expect("written");
        assert!(
            Aside::open(Some(&path), "s", Some("p"), false).is_err_and(|error| error.contains("r:1: no refused row"))
        );
        Aside::open(Some(&path), "s", None, false).expect("opened").add(&refused(1, "x")).expect("added");
        assert!(std::fs::read_to_string(&path).expect("read").starts_with("notes\n{\"a\":1}\nmore\n{\"line\":1,"));
    }
}
