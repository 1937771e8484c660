//! Iterators that render large responses lazily, one chunk at a time, so that the whole response is never in memory.

use std::sync::Arc;

use streamcast_streams::{
    ArrowResponseEncoder, CachedReadPage, CommittedBatch, DurableStream, ReadProjection, RequestError,
};

use super::render::{self, LineFormat, PagePosition};

/// Target size of a response chunk in bytes; the last row may exceed it.
const CHUNK_BYTES: usize = 64 << 10;

/// Entries per chunk of an insert response, which comes to roughly [`CHUNK_BYTES`].
const CHUNK_ENTRIES: i64 = 500;

/// Renders an insert response that lists every entry's id, cursor and offset.
pub(crate) struct InsertResponseChunkIterator {
    stream: Arc<DurableStream>,
    inserted: CommittedBatch,
    /// Offset of the next entry to render; `None` once the response is complete.
    next: Option<i64>,
}

impl InsertResponseChunkIterator {
    /// Creates the response for a committed batch.
    #[must_use]
    pub(crate) fn new(stream: Arc<DurableStream>, inserted: CommittedBatch) -> Self {
        Self { stream, next: Some(inserted.first), inserted }
    }
}

impl Iterator for InsertResponseChunkIterator {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let from = self.next?;
        let until = self.inserted.end().min(from + CHUNK_ENTRIES);
        self.next = Some(until).filter(|until| *until < self.inserted.end());
        Some(render::insert_response_chunk(&self.stream.codec, &self.inserted, from..until))
    }
}

/// Renders a page of rows as newline-delimited JSON.
pub(crate) struct NdjsonResponseChunkIterator {
    stream: Arc<DurableStream>,
    page: Arc<CachedReadPage>,
    position: PagePosition,
}

impl NdjsonResponseChunkIterator {
    /// Creates an iterator that renders the rows of `page` as chunks of newline-delimited JSON.
    #[must_use]
    pub(crate) fn new(stream: Arc<DurableStream>, page: Arc<CachedReadPage>) -> Self {
        Self { stream, page, position: PagePosition::default() }
    }
}

impl Iterator for NdjsonResponseChunkIterator {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let out =
            render::lines_from(&self.stream.codec, &self.page, LineFormat::Ndjson, &mut self.position, CHUNK_BYTES);
        (!out.is_empty()).then_some(out)
    }
}

/// Renders a page of rows as an Arrow IPC stream.
pub(crate) struct ArrowResponseChunkIterator {
    encoder: Option<ArrowResponseEncoder>,
    page: Arc<CachedReadPage>,
    /// Index in `page.chunks` of the next chunk of rows to encode as Arrow.
    next: usize,
}

impl ArrowResponseChunkIterator {
    /// Starts an Arrow IPC stream for `page` with the schema of `stream`'s Iceberg table, or of its `projection`.
    ///
    /// # Errors
    /// As [`ArrowResponseEncoder::new`].
    pub(crate) fn new(
        stream: &DurableStream,
        page: Arc<CachedReadPage>,
        projection: Option<&ReadProjection>,
    ) -> Result<Self, RequestError> {
        Ok(Self { encoder: Some(ArrowResponseEncoder::new(stream, &page, projection)?), page, next: 0 })
    }
}

impl Iterator for ArrowResponseChunkIterator {
    type Item = Result<Vec<u8>, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        let rows = self.page.chunks.get(self.next..=self.next).unwrap_or_default();
        if rows.is_empty() {
            return self.encoder.take().map(ArrowResponseEncoder::finish);
        }
        let chunk = self.encoder.as_mut()?.encode(rows, None);
        match chunk {
            Ok((_, is_partial)) => self.next += usize::from(!is_partial),
            Err(_) => self.encoder = None,
        }
        Some(chunk.map(|(bytes, _)| bytes))
    }
}
