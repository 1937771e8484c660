//! Rows that have left the journal, read back from files for replays.
//!
//! A replay asks for a page at a time, and a page is a small part of a file. So the place where a page ended is kept
//! open for the next one, which usually begins there.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::shared::Shared;
use super::source::source_of;
use super::stream::Moved;
use crate::journal::Archive;
use crate::lake::catalog::{LogView, SealedFile};
use crate::lake::columns::{ColumnsError, FileRows};

/// Places that are kept, at most, and how many of them with their files open.
const MAX_CURSORS: usize = 256;
const MAX_OPEN_FILES: usize = 64;

/// Bytes of decoded rows that these may hold together. One holds much of a row group where a few rows are far wider than the others,
/// and all of it where a file is sorted by something else.
const MAX_HELD_BYTES: usize = 512 << 20;

/// What a place keeps for which there is no room: its next rows, so that a group is not decoded anew for every page.
const AHEAD_BYTES: usize = 2 << 20;

/// How often a page starts over because its file was deleted between looking for it and opening it.
const MAX_ATTEMPTS: usize = 3;

/// How long a place is kept open that nobody goes on from.
const MAX_IDLE: Duration = Duration::from_secs(30);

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
}

/// Places that are kept open between pages. They hold files on disk that were deleted meanwhile, so they are few and are
/// not kept for long.
#[derive(Default)]
pub(super) struct Cursors(Mutex<VecDeque<(Instant, Cursor)>>);

impl Cursors {
    fn take(&self, stream: u32, next: i64) -> Option<Cursor> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let place = kept.iter().position(|(_, cursor)| cursor.stream == stream && cursor.next == next)?;
        kept.remove(place).map(|(_, cursor)| cursor)
    }

    /// Whether one more file may stay open, with so many `bytes` decoded.
    fn has_room(&self, bytes: usize) -> bool {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let open = kept.iter().filter_map(|(_, cursor)| cursor.rows.decoded_bytes());
        open.clone().count() < MAX_OPEN_FILES && (bytes <= AHEAD_BYTES || open.sum::<usize>() + bytes <= MAX_HELD_BYTES)
    }

    fn keep(&self, mut cursor: Cursor) {
        // Not the oldest gives way: where replays take turns, that is the next to go on.
        if cursor.rows.decoded_bytes().is_some_and(|bytes| !self.has_room(bytes)) {
            // The page that comes to the damage tells of it.
            let Ok(rest) = cursor.rows.let_go(AHEAD_BYTES) else { return };
            cursor.end = rest.unwrap_or(cursor.end);
        }
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back((Instant::now(), cursor));
        if kept.len() > MAX_CURSORS {
            kept.pop_front();
        }
    }

    /// Closes those of a stream.
    pub(super) fn close(&self, stream: u32) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).retain(|(_, cursor)| cursor.stream != stream);
    }

    /// Closes those that nobody went on from for a while.
    pub(super) fn close_idle(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).retain(|(since, _)| since.elapsed() < MAX_IDLE);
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
    /// reaches that far.
    fn cursor(&self, stream: u32, from: i64) -> Result<Option<Cursor>, String> {
        // A file that was merged or purged is deleted after a while, however slowly it is read.
        let is_in_log = |kept: &Cursor| {
            let view = self.view(stream);
            view.is_some_and(|(_, view)| view.file_at_or_above(from, |file| file.uri == kept.file.uri).is_some())
        };
        if let Some(kept) = self.shared.cursors.take(stream, from).filter(is_in_log) {
            return Ok(Some(kept));
        }
        let mut failure = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let Some((moved, view)) = self.view(stream) else { return Ok(None) };
            let readable = readable(&moved);
            let Some((_, file)) = view.file_at_or_above(from, readable) else { return Ok(None) };
            match self.open(&moved, file, from) {
                Ok(rows) => {
                    return Ok(Some(Cursor { stream, next: from, end: file.end, file: Arc::clone(file), rows }));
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

    fn rows(
        &self,
        stream: u32,
        from: i64,
        until: i64,
        take: &mut dyn FnMut(i64, i64, &[u8]) -> bool,
    ) -> Result<(), String> {
        let (first, was_far) = (from, self.is_far(stream, from));
        let mut from = from;
        while from < until {
            if from > first && !was_far && self.is_far(stream, from) {
                return Ok(());
            }
            let Some(mut cursor) = self.cursor(stream, from)? else { return Ok(()) };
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
