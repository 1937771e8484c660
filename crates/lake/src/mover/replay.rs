//! Rows that have left the journal, read back from files for replays.
//!
//! A replay asks for a page at a time, and a page is a small part of a file. So the place where a page ended is kept
//! open for the next one, which usually begins there.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::Archive;
use streamcast_table::columns::{ColumnsError, FileRows};
use tokio::runtime::Handle;

use super::shared::Shared;
use super::source::source_of;
use super::stream::Moved;
use crate::catalog::{LogView, SealedFile};

/// Places that are kept, at most.
pub(super) const MAX_CURSORS: usize = 256;

/// Bytes of decoded rows that their open files may hold together, unless memory is short. One holds much of a row group where a few
/// rows are far wider than the others, and all of it where a file is sorted by something else.
const MAX_HELD_BYTES: usize = 512 << 20;

/// For so many of these bytes one file may be open: its pages come on top.
const OPEN_FILE_BYTES: usize = 8 << 20;

/// What a place keeps for which there is no room: its next rows, so that a group is not decoded anew for every page.
const AHEAD_BYTES: usize = 2 << 20;

/// Files that stay open for those who have had a single page. Most of them, such as who looks at one row, do not come back.
const MAX_FIRST_PAGES: usize = 8;

/// How often a page starts over because its file was deleted between looking for it and opening it.
const MAX_ATTEMPTS: usize = 3;

/// How long a place is kept open that nobody goes on from.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// The one place that all directories outside of the data root count as: several may be on a disk that hangs. No bucket is called so.
const DIRECTORIES: &str = "/";

/// The files of all streams of a lake.
pub(super) struct LakeArchive {
    shared: Arc<Shared>,
    /// For reading objects from threads that may wait.
    handle: Option<Handle>,
}

/// An open file at the row where a page ended.
struct Cursor {
    stream: u32,
    next: i64,
    /// The offset from which another has to go on: that after the file's last row, unless the file was let go.
    end: i64,
    file: Arc<SealedFile>,
    rows: FileRows,
    /// Whether its reader has come back for another page.
    is_followed: bool,
}

/// Where a page ended.
struct Place {
    since: Instant,
    stream: u32,
    next: i64,
    /// `None` if nothing is kept but that somebody was here.
    cursor: Option<Cursor>,
}

impl Place {
    fn is_first_page(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| !cursor.is_followed)
    }
}

/// Places that are kept open between pages. They hold files on disk that were deleted meanwhile, so they are few and are
/// not kept for long.
pub(super) struct Cursors {
    kept: Mutex<VecDeque<Place>>,
    max_held_bytes: usize,
}

impl Cursors {
    pub(super) fn new(max_held_bytes: Option<usize>) -> Self {
        Self { kept: Mutex::default(), max_held_bytes: max_held_bytes.unwrap_or(MAX_HELD_BYTES) }
    }

    fn kept(&self) -> MutexGuard<'_, VecDeque<Place>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last that was left there, which is the most likely to have its file.
    fn take(&self, stream: u32, next: i64) -> Option<Place> {
        let mut kept = self.kept();
        let place = kept.iter().rposition(|place| place.stream == stream && place.next == next)?;
        kept.remove(place)
    }

    /// What every place may keep, however many others there are.
    fn least_bytes(&self) -> usize {
        self.max_held_bytes / MAX_CURSORS
    }

    /// Bytes of rows that one more place may keep in place of its file. Where memory is short, the first ones get more than the last.
    fn ahead_bytes(&self) -> usize {
        (self.max_held_bytes.saturating_sub(self.sum(FileRows::printed_bytes)) / 4)
            .max(self.least_bytes())
            .min(AHEAD_BYTES)
    }

    /// Closes the file that was left longest ago after a first page; whether there was one.
    fn close_first_page(&self) -> bool {
        self.kept().iter_mut().find(|place| place.is_first_page()).map(|place| place.cursor = None).is_some()
    }

    /// Whether one more file may stay open, with so many `bytes` decoded.
    fn has_room(&self, bytes: usize) -> bool {
        let kept = self.kept();
        let open = kept.iter().filter_map(|place| place.cursor.as_ref()?.rows.decoded_bytes());
        open.clone().count() < (self.max_held_bytes / OPEN_FILE_BYTES).max(2)
            && (bytes <= self.least_bytes() || open.sum::<usize>() + bytes <= self.max_held_bytes)
    }

    fn keep(&self, mut cursor: Cursor) {
        let (stream, next) = (cursor.stream, cursor.next);
        // Not the oldest gives way: where replays take turns, that is the next to go on.
        let has_room = || cursor.rows.decoded_bytes().is_none_or(|bytes| self.has_room(bytes));
        while cursor.is_followed && !has_room() && self.close_first_page() {}
        let fits = has_room();
        if !fits && cursor.is_followed {
            // The page that comes to the damage tells of it.
            let Ok(rest) = cursor.rows.let_go(self.ahead_bytes()) else { return };
            cursor.end = rest.unwrap_or(cursor.end);
        }
        let cursor = (fits || cursor.is_followed).then_some(cursor);
        let mut kept = self.kept();
        kept.push_back(Place { since: Instant::now(), stream, next, cursor });
        if let Some(oldest) = kept.iter_mut().rev().filter(|place| place.is_first_page()).nth(MAX_FIRST_PAGES) {
            oldest.cursor = None;
        }
        if kept.len() > MAX_CURSORS {
            kept.pop_front();
        }
    }

    /// Bytes of rows that they hold, decoded or printed.
    pub(super) fn held_bytes(&self) -> usize {
        self.sum(|rows| rows.decoded_bytes().unwrap_or(0) + rows.printed_bytes())
    }

    fn sum(&self, bytes: fn(&FileRows) -> usize) -> usize {
        self.kept().iter().filter_map(|place| Some(bytes(&place.cursor.as_ref()?.rows))).sum()
    }

    /// Closes those of a stream.
    pub(super) fn close(&self, stream: u32) {
        self.kept().retain(|place| place.stream != stream);
    }

    /// Closes those that nobody went on from for a while.
    pub(super) fn close_idle(&self) {
        self.kept().retain(|place| place.since.elapsed() < MAX_IDLE);
    }
}

impl LakeArchive {
    pub(super) fn new(shared: Arc<Shared>, handle: Option<Handle>) -> Self {
        Self { shared, handle }
    }

    fn view(&self, stream: u32) -> Option<(Arc<Moved>, Arc<LogView>)> {
        let stream = self.shared.stream(stream)?;
        let view = self.shared.catalog.log(stream.log)?;
        Some((stream, view))
    }

    /// The place at which reading goes on from `from`: one that was kept, or a newly opened file. `None` where no file
    /// reaches that far. `is_followed` is set if a page had ended there.
    fn cursor(&self, stream: u32, from: i64, is_followed: &mut bool) -> Result<Option<Cursor>, String> {
        // A file that was merged or purged is deleted after a while, however slowly it is read.
        let is_in_log = |kept: &Cursor| {
            let view = self.view(stream);
            view.is_some_and(|(_, view)| view.file_at_or_above(from, |file| file.uri == kept.file.uri).is_some())
        };
        let place = self.shared.cursors.take(stream, from);
        *is_followed |= place.is_some();
        let is_followed = *is_followed;
        if let Some(kept) = place.and_then(|place| place.cursor).filter(is_in_log) {
            return Ok(Some(Cursor { is_followed, ..kept }));
        }
        let mut failure = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let Some((moved, view)) = self.view(stream) else { return Ok(None) };
            let readable = readable(&moved);
            let Some((_, file)) = view.file_at_or_above(from, readable) else { return Ok(None) };
            match self.open(&moved, file, from) {
                Ok(rows) => {
                    let (end, file) = (file.end, Arc::clone(file));
                    return Ok(Some(Cursor { stream, next: from, end, file, rows, is_followed }));
                }
                // It may have been merged or evicted meanwhile: then the catalog names another.
                Err(error) => failure = error.to_string(),
            }
        }
        Err(failure)
    }

    fn open(&self, moved: &Moved, file: &SealedFile, from: i64) -> Result<FileRows, ColumnsError> {
        let source = source_of(&self.shared.store, self.handle.as_ref(), file)?;
        FileRows::open(source, &moved.layout, from, i64::MAX)?.expecting(file.rows)
    }
}

/// Whether a replay of the stream reads a file.
pub(super) fn readable(stream: &Moved) -> impl Fn(&SealedFile) -> bool + use<> {
    let published = stream.replay_published.load(Relaxed);
    move |file| file.local || published
}

impl Archive for LakeArchive {
    fn stretch_at_or_above(&self, stream: u32, offset: i64) -> Result<Option<(i64, i64)>, String> {
        let Some((moved, view)) = self.view(stream) else { return Ok(None) };
        Ok(view.file_at_or_above(offset, readable(&moved)).map(|(_, file)| (file.start, file.end)))
    }

    fn is_far(&self, stream: u32, offset: i64) -> bool {
        let Some((moved, view)) = self.view(stream) else { return false };
        view.file_at_or_above(offset, readable(&moved)).is_some_and(|(_, file)| file.path.is_none())
    }

    fn far_place(&self, stream: u32, offset: i64) -> String {
        let Some((moved, view)) = self.view(stream) else { return String::new() };
        match view.file_at_or_above(offset, readable(&moved)) {
            Some((_, file)) if file.path.is_none() => moved.bucket().unwrap_or(DIRECTORIES).to_owned(),
            Some(_) if !moved.seals_at_home => DIRECTORIES.to_owned(),
            // The data root.
            _ => String::new(),
        }
    }

    fn rows(
        &self,
        stream: u32,
        from: i64,
        until: i64,
        take: &mut dyn FnMut(i64, i64, &[u8]) -> bool,
    ) -> Result<(), String> {
        let (first, was_far) = (from, self.is_far(stream, from));
        let (mut from, mut is_followed) = (from, false);
        while from < until {
            if from > first && !was_far && self.is_far(stream, from) {
                return Ok(());
            }
            let Some(mut cursor) = self.cursor(stream, from, &mut is_followed)? else { return Ok(()) };
            while let Some(row) = cursor.rows.peek().map_err(|error| error.to_string())? {
                let offset = row.offset;
                if offset >= cursor.end {
                    let (name, end) = (cursor.rows.name(), cursor.end);
                    return Err(format!(
                        "{name} has the offset {offset} and should end before {end}: it is another file"
                    ));
                }
                if offset >= until {
                    return Ok(());
                }
                if !take(offset, row.ts_us, row.line) {
                    self.shared.cursors.keep(cursor);
                    return Ok(());
                }
                cursor.rows.advance();
                cursor.next = offset + 1;
            }
            from = from.max(cursor.end);
        }
        Ok(())
    }
}
