//! Read-ahead and write coalescing for the checkpoint VFS shim.
//!
//! SQLite checkpoints each page with one read and one write. In the page cache, 4 KiB calls cost five times as much per
//! byte as 64 KiB calls, and a batch of rows mostly occupies adjacent pages in both the WAL and the main file. So WAL
//! reads are served from a read-ahead buffer, and adjacent writes are merged.
//!
//! Read-ahead is valid only within one checkpoint. SQLite reads only frames committed before the checkpoint began, and
//! those do not change until it ends.
//!
//! Buffering a write is safe only if the write cannot fail with `ENOSPC`: SQLite considers the page written, and does
//! not check for errors after the last page. So the range is preallocated first. Where that fails, pages are written
//! individually.

use std::ops::Range;

use rusqlite::ffi;

/// Size of a coalesced read or write. SQLite's unix VFS handles less than 128 KiB per call.
const CHUNK_BYTES: usize = 64 << 10;

/// Bytes of the main file preallocated at a time.
const PREALLOCATION_BYTES: i64 = 1 << 20;

/// Size of the header that precedes each page in the WAL.
pub(crate) const FRAME_HEADER_BYTES: i64 = 24;

/// The file into which a checkpoint copies pages.
pub(crate) trait CheckpointDestinationFile {
    /// Writes `bytes` at `offset` and returns a SQLite result code.
    fn write(&mut self, bytes: &[u8], offset: i64) -> i32;

    /// Preallocates `range`, so that writes within it cannot fail with `ENOSPC`. Returns false if that cannot be
    /// guaranteed.
    fn reserve(&mut self, range: &Range<i64>) -> bool;
}

/// Read-ahead and write buffers of a running checkpoint. Outside a checkpoint, all I/O passes through.
#[derive(Debug, Default)]
pub(crate) struct CheckpointBuffer {
    is_active: bool,
    /// Adjacent pages that are not yet written to the main file.
    pending: Vec<u8>,
    pending_offset: i64,
    /// Offset in the main database file directly after the last page that SQLite wrote. Used to detect sequential
    /// writes.
    next_page_offset: i64,
    /// Byte range of the main database file for which disk space has been preallocated during this checkpoint.
    allocated: Range<i64>,
    /// Set if preallocating disk space for the main database file failed, so that it is not attempted again in this
    /// checkpoint.
    allocation_failed: bool,
    /// Read-ahead buffer: the bytes of the WAL file starting at `read_ahead_offset`.
    read_ahead: Vec<u8>,
    read_ahead_offset: i64,
    /// WAL offset at which the previous read ended.
    last_read_end: i64,
}

impl CheckpointBuffer {
    /// Resets the buffers at the start of a checkpoint.
    pub(crate) fn begin(&mut self) {
        // No page has file offset -1, so the checkpoint's first write is not treated as sequential.
        *self = Self { is_active: true, pending: self.take_allocation(), next_page_offset: -1, ..Self::default() };
    }

    /// Flushes the pending pages at the end of a checkpoint. Can be retried after a failure.
    pub(crate) fn end(&mut self, target: &mut impl CheckpointDestinationFile) -> i32 {
        let code = self.flush(target);
        if code == ffi::SQLITE_OK {
            *self = Self { pending: self.take_allocation(), ..Self::default() };
        }
        code
    }

    /// Clears the write buffer and moves it out, so that its allocation can be reused.
    fn take_allocation(&mut self) -> Vec<u8> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.clear();
        pending
    }

    /// Buffers or writes one page of the main file.
    pub(crate) fn write(&mut self, page: &[u8], offset: i64, target: &mut impl CheckpointDestinationFile) -> i32 {
        let is_sequential = offset == self.next_page_offset;
        let end = offset + page.len() as i64;
        self.next_page_offset = end;
        if self.is_active && is_sequential && page.len() < CHUNK_BYTES && self.ensure_allocated(offset..end, target) {
            if self.pending.is_empty() {
                self.pending_offset = offset;
            }
            self.pending.extend_from_slice(page);
            return if self.pending.len() < CHUNK_BYTES { ffi::SQLITE_OK } else { self.flush_or_discard(target) };
        }
        match self.flush_or_discard(target) {
            ffi::SQLITE_OK => target.write(page, offset),
            code => code,
        }
    }

    /// Writes the pending pages and discards them on failure. The checkpoint then fails, and the next one copies the
    /// same pages again.
    fn flush_or_discard(&mut self, target: &mut impl CheckpointDestinationFile) -> i32 {
        let code = self.flush(target);
        self.pending.clear();
        code
    }

    /// Writes the buffered pages to the main database file. They stay buffered if the write fails.
    fn flush(&mut self, target: &mut impl CheckpointDestinationFile) -> i32 {
        if self.pending.is_empty() {
            return ffi::SQLITE_OK;
        }
        let code = target.write(&self.pending, self.pending_offset);
        if code == ffi::SQLITE_OK {
            self.pending.clear();
        }
        code
    }

    fn ensure_allocated(&mut self, page: Range<i64>, target: &mut impl CheckpointDestinationFile) -> bool {
        if self.allocated.start <= page.start && page.end <= self.allocated.end {
            return true;
        }
        let allocated = page.start..page.start + PREALLOCATION_BYTES.max(page.end - page.start);
        self.allocation_failed = self.allocation_failed || !target.reserve(&allocated);
        if !self.allocation_failed {
            self.allocated = allocated;
        }
        !self.allocation_failed
    }

    /// Reads from the WAL, through the read-ahead buffer where possible. `read` performs the actual I/O and returns a
    /// SQLite result code.
    pub(crate) fn read(&mut self, into: &mut [u8], offset: i64, mut read: impl FnMut(&mut [u8], i64) -> i32) -> i32 {
        let is_sequential = (self.last_read_end..=self.last_read_end + FRAME_HEADER_BYTES).contains(&offset);
        self.last_read_end = offset + into.len() as i64;
        if !self.is_active {
            return read(into, offset);
        }
        if let Some(found) = self.buffered(into.len(), offset) {
            into.copy_from_slice(found);
            return ffi::SQLITE_OK;
        }
        if is_sequential && into.len() < CHUNK_BYTES {
            self.read_ahead.resize(CHUNK_BYTES, 0);
            self.read_ahead_offset = offset;
            if read(&mut self.read_ahead, offset) == ffi::SQLITE_OK {
                into.copy_from_slice(&self.read_ahead[..into.len()]);
                return ffi::SQLITE_OK;
            }
            // The read-ahead failed, possibly because it ran past the end of the WAL. Discard it and read only the
            // requested bytes.
            self.read_ahead.clear();
        }
        let code = read(into, offset);
        if code != ffi::SQLITE_OK {
            // SQLite aborts the checkpoint after a read error, so the buffered page writes can be discarded.
            self.pending.clear();
        }
        code
    }

    fn buffered(&self, count: usize, offset: i64) -> Option<&[u8]> {
        let from = usize::try_from(offset - self.read_ahead_offset).ok()?;
        self.read_ahead.get(from..from.checked_add(count)?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 4096;

    /// In-memory checkpoint target that records the calls made to it.
    #[derive(Default)]
    struct MemoryFile {
        bytes: Vec<u8>,
        writes: usize,
        reserved: Vec<Range<i64>>,
        rejects_allocation: bool,
        /// Number of writes that succeed before all fail; `None` for no limit.
        writes_left: Option<usize>,
    }

    impl CheckpointDestinationFile for MemoryFile {
        fn write(&mut self, bytes: &[u8], offset: i64) -> i32 {
            if let Some(left) = &mut self.writes_left {
                if *left == 0 {
                    return ffi::SQLITE_FULL;
                }
                *left -= 1;
            }
            self.writes += 1;
            let (from, to) = (offset as usize, offset as usize + bytes.len());
            self.bytes.resize(self.bytes.len().max(to), 0);
            self.bytes[from..to].copy_from_slice(bytes);
            ffi::SQLITE_OK
        }

        fn reserve(&mut self, range: &Range<i64>) -> bool {
            self.reserved.push(range.clone());
            !self.rejects_allocation
        }
    }

    fn page(number: usize) -> Vec<u8> {
        (0..PAGE).map(|offset| (number * 7 + offset / 256) as u8).collect()
    }

    fn written(numbers: &[usize], file: &mut MemoryFile) -> i32 {
        let mut buffer = CheckpointBuffer::default();
        buffer.begin();
        for number in numbers {
            let code = buffer.write(&page(*number), (number * PAGE) as i64, file);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        buffer.end(file)
    }

    proptest! {
        #[test]
        fn coalesced_writes_match_page_by_page_writes(
            numbers in prop::collection::btree_set(0..200usize, 0..120), rejects_allocation: bool
        ) {
            let numbers: Vec<usize> = numbers.into_iter().collect();
            let (mut file, mut plain) = (MemoryFile { rejects_allocation, ..MemoryFile::default() }, MemoryFile::default());
            prop_assert_eq!(written(&numbers, &mut file), ffi::SQLITE_OK);
            for number in &numbers {
                plain.write(&page(*number), (number * PAGE) as i64);
            }
            prop_assert_eq!(&file.bytes, &plain.bytes);
            prop_assert!(file.writes <= plain.writes && (!rejects_allocation || file.writes == plain.writes));
            prop_assert!(!rejects_allocation || file.reserved.len() <= 1);
        }

        #[test]
        fn read_ahead_returns_the_wal_contents(frames in prop::collection::vec(0..60usize, 1..100), end in 40..80usize) {
            let log: Vec<u8> = (0..end * (PAGE + 24)).map(|offset| (offset / 99 % 251) as u8).collect();
            let mut buffer = CheckpointBuffer::default();
            buffer.begin();
            for (step, frame) in frames.into_iter().enumerate() {
                // Two reads in three are sequential, as most are in a real checkpoint.
                let offset = if step % 3 > 0 { buffer.last_read_end + 24 } else { (frame * (PAGE + 24) + 24) as i64 };
                let mut into = vec![0; PAGE];
                let code = buffer.read(&mut into, offset, |into, offset| {
                    let source = log.get(offset as usize..).unwrap_or_default();
                    let count = source.len().min(into.len());
                    into.fill(0);
                    into[..count].copy_from_slice(&source[..count]);
                    if count == into.len() { ffi::SQLITE_OK } else { ffi::SQLITE_IOERR_SHORT_READ }
                });
                match log.get(offset as usize..offset as usize + PAGE) {
                    Some(source) => prop_assert!(code == ffi::SQLITE_OK && into == source),
                    None => prop_assert_eq!(code, ffi::SQLITE_IOERR_SHORT_READ),
                }
            }
        }
    }

    #[test]
    fn adjacent_pages_are_coalesced_into_preallocated_space() {
        let mut file = MemoryFile::default();
        let numbers: Vec<usize> = (3..3 + 400).collect();
        assert_eq!(written(&numbers, &mut file), ffi::SQLITE_OK);
        // The first page is written alone, before the access is known to be sequential.
        assert_eq!(file.writes, 1 + 399_usize.div_ceil(16));
        assert_eq!(file.reserved.len(), 2);
        let first = 4 * PAGE as i64;
        assert_eq!(file.reserved[0], first..first + PREALLOCATION_BYTES);
        assert_eq!(file.reserved[1], first + PREALLOCATION_BYTES..first + 2 * PREALLOCATION_BYTES);
    }

    #[test]
    fn any_failed_write_fails_the_checkpoint() {
        let numbers: Vec<usize> = (0..100).chain(200..205).collect();
        let mut all = MemoryFile::default();
        written(&numbers, &mut all);
        for left in 0..all.writes {
            let mut file = MemoryFile { writes_left: Some(left), ..MemoryFile::default() };
            assert_eq!(written(&numbers, &mut file), ffi::SQLITE_FULL, "after {left} writes");
        }
    }

    /// Returns a buffer that has written the first of three pages and holds two, and a file on which further writes
    /// fail.
    fn buffer_with_pending_pages() -> (CheckpointBuffer, MemoryFile) {
        let mut file = MemoryFile { writes_left: Some(1), ..MemoryFile::default() };
        let mut buffer = CheckpointBuffer::default();
        buffer.begin();
        for number in 0..3 {
            assert_eq!(buffer.write(&page(number), (number * PAGE) as i64, &mut file), ffi::SQLITE_OK);
        }
        (buffer, file)
    }

    #[test]
    fn wal_read_error_discards_pending_pages() {
        let (mut buffer, mut file) = buffer_with_pending_pages();
        assert_eq!(buffer.read(&mut [0; PAGE], 0, |_, _| ffi::SQLITE_IOERR_READ), ffi::SQLITE_IOERR_READ);
        assert_eq!(buffer.end(&mut file), ffi::SQLITE_OK);
        assert_eq!(file.bytes, page(0));
    }

    #[test]
    fn final_flush_can_be_retried() {
        let (mut buffer, mut file) = buffer_with_pending_pages();
        assert_eq!(buffer.end(&mut file), ffi::SQLITE_FULL);
        file.writes_left = None;
        assert_eq!(buffer.end(&mut file), ffi::SQLITE_OK);
        assert_eq!(file.bytes, [page(0), page(1), page(2)].concat());
        // No state carries over to the next checkpoint.
        assert!(!buffer.is_active && buffer.pending.is_empty() && buffer.read_ahead.is_empty());
    }
}
