//! Incremental writeback with `sync_file_range`, so that large writes do not delay journal commits.
//!
//! Without it, dirty pages accumulate until the fsync and are then queued all at once. A concurrent journal commit
//! waits behind them, 2 to 5 ms per megabyte. Large files are therefore written back one chunk at a time, each waiting
//! for the previous one.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

/// Bytes written back at a time: small enough not to delay a concurrent fsync noticeably.
const WRITEBACK_CHUNK_BYTES: usize = 256 << 10;

/// Tracks the dirty bytes of one file and starts writeback after each full chunk.
#[derive(Debug, Default)]
pub struct IncrementalWriteback {
    dirty_bytes: usize,
    /// Whether `sync_file_range` works on this file. It fails on pipes and in some sandboxes.
    supported: Option<bool>,
}

impl IncrementalWriteback {
    /// Records that `bytes` were written to `file`. After a full chunk, waits for the previous writeback and starts the
    /// next. This provides no durability; the caller must still fsync.
    ///
    /// # Errors
    /// If an earlier writeback failed. The kernel reports that only once and a later fsync may succeed, so treat the
    /// error as a failed fsync.
    pub fn on_write(&mut self, file: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
        self.dirty_bytes += bytes;
        if self.dirty_bytes < WRITEBACK_CHUNK_BYTES {
            return Ok(());
        }
        self.dirty_bytes = 0;
        // Call `sync_file_range` once without flags to test whether the file supports it, so that later errors can be
        // treated as disk errors.
        if !*self.supported.get_or_insert_with(|| sync_file_range(file, 0).is_ok()) {
            return Ok(());
        }
        // Wrap a writeback error to hide its errno. It means that data may be lost, and some callers would otherwise
        // treat certain errno values as retryable.
        sync_file_range(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE).map_err(io::Error::other)?;
        match sync_file_range(file, libc::SYNC_FILE_RANGE_WRITE) {
            // Ignore a failure to start writeback for lack of memory: the pages stay dirty, and the final fsync writes
            // them.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM | libc::EAGAIN)) => Ok(()),
            sent => sent.map_err(io::Error::other),
        }
    }
}

fn sync_file_range(file: BorrowedFd<'_>, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers. Offset 0 and length 0 cover the whole file.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A [`Write`] adapter that applies [`IncrementalWriteback`] to a file.
#[derive(Debug)]
pub struct IncrementalWritebackWriter<F> {
    file: F,
    writeback: IncrementalWriteback,
}

impl<F> IncrementalWritebackWriter<F> {
    /// Wraps `file`. Only bytes written through the wrapper count toward the next writeback.
    pub fn new(file: F) -> Self {
        Self { file, writeback: IncrementalWriteback::default() }
    }
}

impl<F: Write + AsFd> Write for IncrementalWritebackWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(&bytes[..bytes.len().min(WRITEBACK_CHUNK_BYTES)])?;
        self.writeback.on_write(self.file.as_fd(), count)?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Copies the rest of `from` to `to` with incremental writeback. Returns the number of bytes copied.
///
/// # Errors
/// If reading, writing or writeback fails.
pub fn copy_with_writeback(from: &File, to: &File) -> io::Result<u64> {
    let mut writeback = IncrementalWriteback::default();
    let mut copied = 0;
    loop {
        // Copy one chunk at a time with `io::copy`, which uses `copy_file_range` where possible and so avoids a
        // userspace buffer.
        let count = io::copy(&mut io::Read::take(from, WRITEBACK_CHUNK_BYTES as u64), &mut &*to)?;
        if count == 0 {
            return Ok(copied);
        }
        copied += count;
        writeback.on_write(to.as_fd(), count as usize)?;
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::path::PathBuf;

    use super::*;

    /// Creates a file in the build directory, because the temporary directory may be a tmpfs without writeback.
    fn file(name: &str) -> (PathBuf, File) {
        let directory = std::env::current_exe().unwrap().parent().unwrap().to_owned();
        let path = directory.join(format!("writeback-{name}-{}", std::process::id()));
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
        (path, file)
    }

    #[test]
    fn written_and_copied_data_is_complete() {
        let (path, file) = file("written");
        let bytes: Vec<u8> = (0..3 * WRITEBACK_CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = IncrementalWritebackWriter::new(&file);
        writer.write_all(&bytes[..10]).unwrap();
        writer.write_all(&bytes[10..]).unwrap();
        writer.flush().unwrap();
        assert_eq!((writer.writeback.dirty_bytes, writer.writeback.supported), (WRITEBACK_CHUNK_BYTES - 5, Some(true)));
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        let (other_path, other) = self::file("copied");
        let again = File::open(&path).unwrap();
        assert_eq!(copy_with_writeback(&again, &other).unwrap(), bytes.len() as u64);
        assert_eq!(std::fs::read(&other_path).unwrap(), bytes);
        std::fs::remove_file(path).unwrap();
        std::fs::remove_file(other_path).unwrap();
    }

    #[test]
    fn unsupported_writeback_is_not_an_error() {
        let (_reader, writer) = io::pipe().unwrap();
        let writer = OwnedFd::from(writer);
        let mut writeback = IncrementalWriteback::default();
        for _ in 0..3 {
            writeback.on_write(writer.as_fd(), WRITEBACK_CHUNK_BYTES).unwrap();
        }
        assert_eq!(writeback.supported, Some(false));
        // Write errors such as `ENOSPC` are still reported.
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert!(IncrementalWritebackWriter::new(&full).write_all(&[0; 10]).is_err());
    }
}
