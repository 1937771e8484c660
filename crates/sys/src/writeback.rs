//! How much that is written leaves the disk to others.
//!
//! What a thread writes stays in memory until it syncs, and then all of it is on its way to the disk at once. Whoever syncs
//! a few KiB meanwhile, as the journal does for every group of rows, waits behind it: for 2 to 5 ms behind each megabyte that
//! was moved from the write-ahead log. So a file that gets much is sent on its way piece by piece while it is written, and
//! the next piece waits for the one before.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

/// Bytes that are sent on their way together: the disk is done with them before a sync that comes meanwhile is late.
const PIECE_BYTES: usize = 256 << 10;

/// What was written to a file and is not yet on its way.
#[derive(Debug, Default)]
pub struct Writeback {
    held_bytes: usize,
    /// Whether the kernel does it for this file; pipes and some sandboxes refuse.
    able: Option<bool>,
}

impl Writeback {
    /// `bytes` were written to `file`. When a piece is together, waits until the last one is on the disk and sends this one
    /// on its way. That makes nothing durable: a sync is due as before.
    ///
    /// # Errors
    /// When something that was written before did not reach the disk. The kernel says so only once: a sync after this may
    /// succeed without it, so the file counts as one whose sync has failed.
    pub fn wrote(&mut self, file: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
        self.held_bytes += bytes;
        if self.held_bytes < PIECE_BYTES {
            return Ok(());
        }
        self.held_bytes = 0;
        // Nothing is asked for at first, so whatever the kernel says later is about the disk.
        if !*self.able.get_or_insert_with(|| send_on(file, 0).is_ok()) {
            return Ok(());
        }
        // Without the number of the error, which some take for a request to try again.
        send_on(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE).map_err(io::Error::other)?;
        match send_on(file, libc::SYNC_FILE_RANGE_WRITE) {
            // What there was no memory for stays where it is until the sync.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM | libc::EAGAIN)) => Ok(()),
            sent => sent.map_err(io::Error::other),
        }
    }
}

fn send_on(file: BorrowedFd<'_>, how: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes a descriptor and numbers; 0 bytes from the beginning are all there are.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, how) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A file that is sent on its way to the disk while it is written.
#[derive(Debug)]
pub struct Pieces<F> {
    file: F,
    writeback: Writeback,
}

impl<F> Pieces<F> {
    /// Takes what is written from here on.
    pub fn new(file: F) -> Self {
        Self { file, writeback: Writeback::default() }
    }
}

impl<F: Write + AsFd> Write for Pieces<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(&bytes[..bytes.len().min(PIECE_BYTES)])?;
        self.writeback.wrote(self.file.as_fd(), count)?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Copies all of `from` to `to`, which is sent on its way meanwhile; returns how many bytes there were.
///
/// # Errors
/// When a file cannot be read or written.
pub fn copy(from: &File, to: &File) -> io::Result<u64> {
    let mut writeback = Writeback::default();
    let mut copied = 0;
    loop {
        // The kernel copies from file to file by itself where it can.
        let count = io::copy(&mut io::Read::take(from, PIECE_BYTES as u64), &mut &*to)?;
        if count == 0 {
            return Ok(copied);
        }
        copied += count;
        writeback.wrote(to.as_fd(), count as usize)?;
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::path::PathBuf;

    use super::*;

    /// A file on a disk, as the build directory is: what lies in memory alone is never on its way.
    fn file(name: &str) -> (PathBuf, File) {
        let directory = std::env::current_exe().unwrap().parent().unwrap().to_owned();
        let path = directory.join(format!("writeback-{name}-{}", std::process::id()));
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
        (path, file)
    }

    #[test]
    fn everything_that_is_written_in_pieces_is_in_the_file() {
        let (path, file) = file("written");
        let bytes: Vec<u8> = (0..3 * PIECE_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut pieces = Pieces::new(&file);
        pieces.write_all(&bytes[..10]).unwrap();
        pieces.write_all(&bytes[10..]).unwrap();
        pieces.flush().unwrap();
        assert_eq!((pieces.writeback.held_bytes, pieces.writeback.able), (PIECE_BYTES - 5, Some(true)));
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        let (other_path, other) = self::file("copied");
        let again = File::open(&path).unwrap();
        assert_eq!(copy(&again, &other).unwrap(), bytes.len() as u64);
        assert_eq!(std::fs::read(&other_path).unwrap(), bytes);
        std::fs::remove_file(path).unwrap();
        std::fs::remove_file(other_path).unwrap();
    }

    #[test]
    fn what_cannot_be_sent_on_its_way_is_written_all_the_same() {
        let (_reader, writer) = io::pipe().unwrap();
        let writer = OwnedFd::from(writer);
        let mut writeback = Writeback::default();
        for _ in 0..3 {
            writeback.wrote(writer.as_fd(), PIECE_BYTES).unwrap();
        }
        assert_eq!(writeback.able, Some(false));
        // A disk that has no room says so here.
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert!(Pieces::new(&full).write_all(&[0; 10]).is_err());
    }
}
