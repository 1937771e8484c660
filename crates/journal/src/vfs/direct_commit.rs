//! Writes a small commit to the WAL with one direct, synchronous write.
//!
//! That takes a quarter less time and a third less CPU than a write to the page cache and `fdatasync`. A direct write
//! covers whole blocks, so it repeats the bytes before its first frame, and puts zeros after its last one, where the WAL
//! has no valid frame.
//!
//! The kernel drops the written blocks from the page cache. So commits are buffered while readers follow them closely.

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Alignment of a direct write. It is a multiple of any disk's sector size.
const BLOCK_BYTES: usize = 4096;

/// Largest direct commit. For a larger one, reading it back for the checkpoint costs more than the write saves.
const MAX_COMMIT_BYTES: usize = 32 << 10;

/// The bytes of a frame's header that change whenever the WAL restarts (sqlite.org/fileformat.html#wal_file_format).
const SALT: std::ops::Range<usize> = 8..16;

/// A commit that follows a read adds this to the reader score, and any other commit subtracts 1.
const READ_SCORE: u8 = 8;

/// Reader score from which commits are buffered. The score stays below twice this.
const BUFFERED_SCORE: u8 = 32;

/// Number of read transactions of replays and queries.
static READS: AtomicU64 = AtomicU64::new(0);

pub(super) fn record_read() {
    READS.fetch_add(1, Relaxed);
}

#[repr(align(4096))]
struct AlignedBlocks([u8; MAX_COMMIT_BYTES + 2 * BLOCK_BYTES]);

/// A second descriptor of the WAL, with `O_DIRECT`.
pub(super) struct DirectWal {
    file: File,
    blocks: Box<AlignedBlocks>,
    /// The end and the salt of the last commit, if `blocks` begins with its last, partial block.
    last_commit: Option<(u64, [u8; 8])>,
    reads: u64,
    reader_score: u8,
}

impl DirectWal {
    /// Opens the WAL again. Returns `None` except on ext4 and XFS, which keep direct writes and cached reads coherent.
    pub(super) fn open(wal: BorrowedFd<'_>) -> Option<Self> {
        let kind = rustix::fs::fstatfs(wal).ok()?.f_type as u32;
        if ![libc::EXT4_SUPER_MAGIC as u32, libc::XFS_SUPER_MAGIC as u32].contains(&kind) {
            return None;
        }
        // SQLite holds no POSIX locks on the WAL that closing this descriptor would release.
        let path = format!("/proc/self/fd/{}", wal.as_raw_fd());
        let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(path).ok()?;
        Some(Self { file, blocks: Box::new(AlignedBlocks([0; _])), last_commit: None, reads: 0, reader_score: 0 })
    }

    /// Returns whether the next commit, which consists of `frames`, should be direct. Call it once per commit.
    pub(super) fn is_suitable(&mut self, frames: &[u8]) -> bool {
        let reads = READS.load(Relaxed);
        self.reader_score = match std::mem::replace(&mut self.reads, reads) == reads {
            true => self.reader_score.saturating_sub(1),
            false => (self.reader_score + READ_SCORE).min(2 * BUFFERED_SCORE),
        };
        self.reader_score < BUFFERED_SCORE && (SALT.end..=MAX_COMMIT_BYTES).contains(&frames.len())
    }

    /// Forgets the last commit, because the WAL is written through the page cache.
    pub(super) fn forget(&mut self) {
        self.last_commit = None;
    }

    /// Durably writes `frames` at `offset`, the end of the valid frames of `wal`. All earlier writes must be durable.
    ///
    /// # Errors
    /// That of the read or write. A short write is [`io::ErrorKind::WriteZero`].
    pub(super) fn commit(&mut self, wal: &File, offset: u64, frames: &[u8]) -> io::Result<()> {
        let (blocks, before) = (&mut self.blocks.0, offset as usize % BLOCK_BYTES);
        let (start, end, salt) =
            (offset - before as u64, before + frames.len(), frames[SALT].try_into().unwrap_or([0; 8]));
        if self.last_commit != Some((offset, salt)) {
            self.last_commit = None;
            wal.read_exact_at(&mut blocks[..before], start)?;
            // If the write fails, the next commit repairs the block from this copy.
            self.last_commit = Some((offset, salt));
        }
        let length = end.next_multiple_of(BLOCK_BYTES);
        blocks[before..end].copy_from_slice(frames);
        blocks[end..length].fill(0);
        let buffer = libc::iovec { iov_base: blocks.as_mut_ptr().cast(), iov_len: length };
        let descriptor: c_int = self.file.as_raw_fd();
        // SAFETY: the one buffer is valid for `length` bytes, and the kernel only reads it.
        let written = unsafe { libc::pwritev2(descriptor, &raw const buffer, 1, start.cast_signed(), libc::RWF_DSYNC) };
        if usize::try_from(written).map_err(|_| io::Error::last_os_error())? < length {
            return Err(io::ErrorKind::WriteZero.into());
        }
        blocks.copy_within(end - end % BLOCK_BYTES..end, 0);
        self.last_commit = Some((offset + frames.len() as u64, salt));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// Each step is a commit's size, and whether it is buffered, or is the first of a restarted WAL.
        #[test]
        fn the_file_holds_the_commits_in_order(
            steps in prop::collection::vec((16_usize..9000, prop::bool::weighted(0.2), prop::bool::weighted(0.1)), 1..20),
        ) {
            let wal = tempfile::tempfile().unwrap();
            let Some(mut direct) = DirectWal::open(wal.as_fd()) else { return Ok(()) };
            let (mut expected, mut salt) = (Vec::new(), 0);
            for (number, (length, is_buffered, restarts)) in (1..).zip(steps) {
                if restarts {
                    (salt, expected) = (number, Vec::new());
                }
                let mut frames = vec![number; length];
                frames[SALT].fill(salt);
                if is_buffered {
                    direct.forget();
                    wal.write_all_at(&frames, expected.len() as u64).and_then(|()| wal.sync_data()).unwrap();
                } else {
                    direct.commit(&wal, expected.len() as u64, &frames).unwrap();
                }
                expected.extend(frames);
                let mut found = vec![0; expected.len()];
                wal.read_exact_at(&mut found, 0).unwrap();
                prop_assert_eq!(&found, &expected);
            }
        }
    }
}
