//! One pass over the write-ahead log: pages are read from it and written to the file some at a time.
//!
//! SQLite moves each page on its own, with a read and a write. In the page cache, with 4 KiB each, these cost five times as much as
//! the same bytes in pieces of 64 KiB, and a batch of rows is mostly pages that follow each other, in the log as in the file.
//! So what follows in the log is read ahead, and pages that follow in the file are held until there is a piece of them.
//!
//! Reading ahead is right within a pass only. SQLite asks for frames that were committed before the pass began, and
//! nobody writes to those until it is over; what lies behind them may change, and is not asked for.
//!
//! Holding pages back is right only if writing them cannot fail for want of room. SQLite is told that a page is written, and
//! does not ask again after the last one before it has readers rely on the file. So the file is given its room first,
//! and where that cannot be had, pages go one by one as before.

use std::ops::Range;

use rusqlite::ffi;

/// Bytes that are read or written together. SQLite's own layer takes less than 128 KiB at once.
const PIECE_BYTES: usize = 64 << 10;

/// Room that the file is given at once.
const ROOM_BYTES: i64 = 1 << 20;

/// A page of the log is preceded by so many bytes about it.
pub(super) const FRAME_HEADER_BYTES: i64 = 24;

/// The file that pages are moved to.
pub(super) trait Target {
    /// Writes as SQLite does, and returns its code.
    fn write(&mut self, bytes: &[u8], at: i64) -> i32;

    /// Sees to it that writing within `range` needs no room any more; false where that cannot be promised.
    fn reserve(&mut self, range: &Range<i64>) -> bool;
}

/// What a pass has in hand. Between passes everything goes where it went before.
#[derive(Debug, Default)]
pub(super) struct Pass {
    under_way: bool,
    /// Pages that follow each other and are not yet in the file.
    held: Vec<u8>,
    held_at: i64,
    /// Where the page behind the last one belongs.
    next_page_at: i64,
    /// Where the file has its room.
    room: Range<i64>,
    /// It was refused room, and is not asked for more.
    refused: bool,
    /// What was read of the log.
    ahead: Vec<u8>,
    ahead_at: i64,
    /// Where the page that was last read ends.
    read_to: i64,
}

impl Pass {
    /// SQLite begins to move pages.
    pub(super) fn begin(&mut self) {
        // The first page follows on none.
        *self = Self { under_way: true, held: self.empty(), next_page_at: -1, ..Self::default() };
    }

    /// SQLite has moved the last page. Writes what is held.
    pub(super) fn end(&mut self, target: &mut impl Target) -> i32 {
        let code = self.hand_over(target);
        if code == ffi::SQLITE_OK {
            *self = Self { held: self.empty(), ..Self::default() };
        }
        code
    }

    /// The room that held pages had, for others.
    fn empty(&mut self) -> Vec<u8> {
        let mut held = std::mem::take(&mut self.held);
        held.clear();
        held
    }

    /// Takes a page for the file.
    pub(super) fn write(&mut self, page: &[u8], at: i64, target: &mut impl Target) -> i32 {
        let follows = at == self.next_page_at;
        let end = at + page.len() as i64;
        self.next_page_at = end;
        if self.under_way && follows && page.len() < PIECE_BYTES && self.has_room(at..end, target) {
            if self.held.is_empty() {
                self.held_at = at;
            }
            self.held.extend_from_slice(page);
            return if self.held.len() < PIECE_BYTES { ffi::SQLITE_OK } else { self.give(target) };
        }
        match self.give(target) {
            ffi::SQLITE_OK => target.write(page, at),
            code => code,
        }
    }

    /// Writes what is held. If that fails it is gone: the pass fails with it, and the next one begins with the same pages.
    fn give(&mut self, target: &mut impl Target) -> i32 {
        let code = self.hand_over(target);
        self.held.clear();
        code
    }

    /// Writes what is held, which stays if that fails.
    fn hand_over(&mut self, target: &mut impl Target) -> i32 {
        if self.held.is_empty() {
            return ffi::SQLITE_OK;
        }
        let code = target.write(&self.held, self.held_at);
        if code == ffi::SQLITE_OK {
            self.held.clear();
        }
        code
    }

    fn has_room(&mut self, page: Range<i64>, target: &mut impl Target) -> bool {
        if self.room.start <= page.start && page.end <= self.room.end {
            return true;
        }
        let room = page.start..page.start + ROOM_BYTES.max(page.end - page.start);
        self.refused = self.refused || !target.reserve(&room);
        if !self.refused {
            self.room = room;
        }
        !self.refused
    }

    /// Reads a part of the log. `read` reads as SQLite does, and returns its code.
    pub(super) fn read(&mut self, into: &mut [u8], at: i64, mut read: impl FnMut(&mut [u8], i64) -> i32) -> i32 {
        let follows = (self.read_to..=self.read_to + FRAME_HEADER_BYTES).contains(&at);
        self.read_to = at + into.len() as i64;
        if !self.under_way {
            return read(into, at);
        }
        if let Some(found) = self.found(into.len(), at) {
            into.copy_from_slice(found);
            return ffi::SQLITE_OK;
        }
        if follows && into.len() < PIECE_BYTES {
            self.ahead.resize(PIECE_BYTES, 0);
            self.ahead_at = at;
            if read(&mut self.ahead, at) == ffi::SQLITE_OK {
                into.copy_from_slice(&self.ahead[..into.len()]);
                return ffi::SQLITE_OK;
            }
            // The log may end here.
            self.ahead.clear();
        }
        let code = read(into, at);
        if code != ffi::SQLITE_OK {
            // SQLite gives the pass up, and nobody will rely on what is held.
            self.held.clear();
        }
        code
    }

    fn found(&self, count: usize, at: i64) -> Option<&[u8]> {
        let from = usize::try_from(at - self.ahead_at).ok()?;
        self.ahead.get(from..from.checked_add(count)?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 4096;

    /// A file in memory with the calls it got.
    #[derive(Default)]
    struct Memory {
        bytes: Vec<u8>,
        writes: usize,
        reserved: Vec<Range<i64>>,
        refuses: bool,
        /// Writes that still succeed, if not all do.
        left: Option<usize>,
    }

    impl Target for Memory {
        fn write(&mut self, bytes: &[u8], at: i64) -> i32 {
            if let Some(left) = &mut self.left {
                if *left == 0 {
                    return ffi::SQLITE_FULL;
                }
                *left -= 1;
            }
            self.writes += 1;
            let (from, to) = (at as usize, at as usize + bytes.len());
            self.bytes.resize(self.bytes.len().max(to), 0);
            self.bytes[from..to].copy_from_slice(bytes);
            ffi::SQLITE_OK
        }

        fn reserve(&mut self, range: &Range<i64>) -> bool {
            self.reserved.push(range.clone());
            !self.refuses
        }
    }

    fn page(number: usize) -> Vec<u8> {
        (0..PAGE).map(|at| (number * 7 + at / 256) as u8).collect()
    }

    fn written(numbers: &[usize], file: &mut Memory) -> i32 {
        let mut pass = Pass::default();
        pass.begin();
        for number in numbers {
            let code = pass.write(&page(*number), (number * PAGE) as i64, file);
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        pass.end(file)
    }

    proptest! {
        #[test]
        fn the_file_has_what_page_by_page_would_have_written(
            numbers in prop::collection::btree_set(0..200usize, 0..120), refuses: bool
        ) {
            let numbers: Vec<usize> = numbers.into_iter().collect();
            let (mut file, mut plain) = (Memory { refuses, ..Memory::default() }, Memory::default());
            prop_assert_eq!(written(&numbers, &mut file), ffi::SQLITE_OK);
            for number in &numbers {
                plain.write(&page(*number), (number * PAGE) as i64);
            }
            prop_assert_eq!(&file.bytes, &plain.bytes);
            prop_assert!(file.writes <= plain.writes && (!refuses || file.writes == plain.writes));
            prop_assert!(!refuses || file.reserved.len() <= 1);
        }

        #[test]
        fn the_log_reads_as_it_is(frames in prop::collection::vec(0..60usize, 1..100), end in 40..80usize) {
            let log: Vec<u8> = (0..end * (PAGE + 24)).map(|at| (at / 99 % 251) as u8).collect();
            let mut pass = Pass::default();
            pass.begin();
            for (turn, frame) in frames.into_iter().enumerate() {
                // Every other time the one after the last, as most are.
                let at = if turn % 3 > 0 { pass.read_to + 24 } else { (frame * (PAGE + 24) + 24) as i64 };
                let mut into = vec![0; PAGE];
                let code = pass.read(&mut into, at, |into, at| {
                    let there = log.get(at as usize..).unwrap_or_default();
                    let count = there.len().min(into.len());
                    into.fill(0);
                    into[..count].copy_from_slice(&there[..count]);
                    if count == into.len() { ffi::SQLITE_OK } else { ffi::SQLITE_IOERR_SHORT_READ }
                });
                match log.get(at as usize..at as usize + PAGE) {
                    Some(there) => prop_assert!(code == ffi::SQLITE_OK && into == there),
                    None => prop_assert_eq!(code, ffi::SQLITE_IOERR_SHORT_READ),
                }
            }
        }
    }

    #[test]
    fn pages_in_a_row_go_together_and_have_their_room_first() {
        let mut file = Memory::default();
        let numbers: Vec<usize> = (3..3 + 400).collect();
        assert_eq!(written(&numbers, &mut file), ffi::SQLITE_OK);
        // The first goes alone: nobody knows yet that others follow.
        assert_eq!(file.writes, 1 + 399_usize.div_ceil(16));
        assert_eq!(file.reserved.len(), 2);
        let first = 4 * PAGE as i64;
        assert_eq!(file.reserved[0], first..first + ROOM_BYTES);
        assert_eq!(file.reserved[1], first + ROOM_BYTES..first + 2 * ROOM_BYTES);
    }

    #[test]
    fn a_failed_write_fails_the_pass_wherever_it_happens() {
        let numbers: Vec<usize> = (0..100).chain(200..205).collect();
        let mut all = Memory::default();
        written(&numbers, &mut all);
        for left in 0..all.writes {
            let mut file = Memory { left: Some(left), ..Memory::default() };
            assert_eq!(written(&numbers, &mut file), ffi::SQLITE_FULL, "after {left} writes");
        }
    }

    /// A pass that has written the first of three pages and holds the others, and a file that takes no more.
    fn holding() -> (Pass, Memory) {
        let mut file = Memory { left: Some(1), ..Memory::default() };
        let mut pass = Pass::default();
        pass.begin();
        for number in 0..3 {
            assert_eq!(pass.write(&page(number), (number * PAGE) as i64, &mut file), ffi::SQLITE_OK);
        }
        (pass, file)
    }

    #[test]
    fn a_log_that_cannot_be_read_leaves_nothing_to_write() {
        let (mut pass, mut file) = holding();
        assert_eq!(pass.read(&mut [0; PAGE], 0, |_, _| ffi::SQLITE_IOERR_READ), ffi::SQLITE_IOERR_READ);
        assert_eq!(pass.end(&mut file), ffi::SQLITE_OK);
        assert_eq!(file.bytes, page(0));
    }

    #[test]
    fn what_is_held_at_the_end_is_there_until_it_is_written() {
        let (mut pass, mut file) = holding();
        assert_eq!(pass.end(&mut file), ffi::SQLITE_FULL);
        file.left = None;
        assert_eq!(pass.end(&mut file), ffi::SQLITE_OK);
        assert_eq!(file.bytes, [page(0), page(1), page(2)].concat());
        // The next one knows nothing of it.
        assert!(!pass.under_way && pass.held.is_empty() && pass.ahead.is_empty());
    }
}
