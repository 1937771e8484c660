//! Long answers, written piece by piece as they are taken. Nothing of them is in memory but what they are made from.

use std::sync::Arc;

use super::error::ApiError;
use super::render::{self, Inserted};
use super::service::Stream;
use super::shared::Shared;
use super::table::Table;

/// Bytes of a piece, or a little more.
const PIECE_BYTES: usize = 64 << 10;

/// Entries of a piece of the answer to an insert: about as much.
const PIECE_ENTRIES: i64 = 500;

/// The answer to an insert, with every entry's id, cursor and offset.
pub struct InsertedEntries {
    stream: Arc<Stream>,
    inserted: Inserted,
    /// The next entry; `None` once the answer is complete.
    next: Option<i64>,
}

impl InsertedEntries {
    /// The answer to this insert.
    #[must_use]
    pub fn new(stream: Arc<Stream>, inserted: Inserted) -> Self {
        Self { stream, inserted, next: Some(inserted.first) }
    }
}

impl Iterator for InsertedEntries {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let from = self.next?;
        let until = self.inserted.end().min(from + PIECE_ENTRIES);
        self.next = Some(until).filter(|until| *until < self.inserted.end());
        Some(render::inserted_part(&self.stream.tokens, &self.inserted, from..until))
    }
}

/// The rows of a page as lines.
pub struct Lines {
    stream: Arc<Stream>,
    page: Arc<Shared>,
    /// Which of its runs of frames, and the byte in it.
    at: (usize, usize),
}

impl Lines {
    /// The lines of this page.
    #[must_use]
    pub fn new(stream: Arc<Stream>, page: Arc<Shared>) -> Self {
        Self { stream, page, at: (0, 0) }
    }
}

impl Iterator for Lines {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        while let Some(frames) = self.page.frames.get(self.at.0) {
            let taken = render::lines_until(&mut out, &self.stream.tokens, &frames[self.at.1..], PIECE_BYTES);
            self.at.1 += taken;
            if out.len() >= PIECE_BYTES {
                break;
            }
            self.at = (self.at.0 + 1, 0);
        }
        (!out.is_empty()).then_some(out)
    }
}

/// The rows of a page as an Arrow IPC stream.
pub struct RecordBatches {
    table: Option<Table>,
    page: Arc<Shared>,
    /// Which of its runs of frames.
    next: usize,
}

impl RecordBatches {
    /// The stream of this page, whose columns are those of `stream`'s table.
    ///
    /// # Errors
    /// Those of [`Table::new`].
    pub fn new(stream: &Stream, page: Arc<Shared>) -> Result<Self, ApiError> {
        Ok(Self { table: Some(Table::new(stream)?), page, next: 0 })
    }
}

impl Iterator for RecordBatches {
    type Item = Result<Vec<u8>, ApiError>;

    fn next(&mut self) -> Option<Self::Item> {
        let frames = self.page.frames.get(self.next..=self.next).unwrap_or_default();
        if frames.is_empty() {
            return self.table.take().map(Table::finish);
        }
        let piece = self.table.as_mut()?.page(frames);
        match piece {
            Ok((_, is_cut)) => self.next += usize::from(!is_cut),
            Err(_) => self.table = None,
        }
        Some(piece.map(|(bytes, _)| bytes))
    }
}
