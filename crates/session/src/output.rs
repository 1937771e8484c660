//! The output of a subscription: how its rows become WebSocket frames.

use std::sync::Arc;

use streamcast_journal::{PageEncodeError, PageEncoder, StoredRow};
use streamcast_proto::{RowFrameEncoder, RowProjection, RowProjector};

/// Describes the frames that a subscriber receives. Subscribers with equal [keys](RowOutput::key) get equal bytes for
/// equal rows, so they can share feeds and replay pages.
#[derive(Debug, Default)]
pub(crate) struct RowOutput {
    key: String,
    projection: Option<RowProjection>,
}

impl RowOutput {
    pub(crate) fn new(projection: Option<RowProjection>) -> Self {
        let names = projection.as_ref().map(|projection| projection.names().collect::<Vec<_>>());
        Self { key: names.map(|names| format!("{names:?}")).unwrap_or_default(), projection }
    }

    /// The fields that the subscriber receives; `None` for whole rows.
    #[inline]
    pub(crate) fn projection(&self) -> Option<&RowProjection> {
        self.projection.as_ref()
    }

    /// Identifies the output; empty for whole rows as JSON.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// Starts encoding a sequence of rows.
    pub(crate) fn writer(self: &Arc<Self>) -> FrameWriter {
        FrameWriter {
            output: Arc::clone(self),
            projector: RowProjector::default(),
            framer: RowFrameEncoder::default(),
            frames: Vec::new(),
        }
    }
}

/// Encodes rows, in offset order, as the WebSocket frames of a [`RowOutput`].
pub(crate) struct FrameWriter {
    output: Arc<RowOutput>,
    projector: RowProjector,
    framer: RowFrameEncoder,
    frames: Vec<u8>,
}

impl FrameWriter {
    /// Bytes by which a projection can enlarge a row, by adding null for each field that the row lacks.
    pub(crate) fn max_null_fill_bytes(&self) -> usize {
        self.output.projection().map_or(0, RowProjection::null_row_bytes)
    }

    /// Adds a row, given as canonical JSON with all its columns. `offset` is `None` on a live-only stream.
    #[inline]
    pub(crate) fn write(&mut self, offset: Option<i64>, ts_us: i64, row: &[u8]) {
        let row = self.projector.project(self.output.projection(), row);
        self.framer.push(&mut self.frames, offset, ts_us, row);
    }
}

impl PageEncoder for FrameWriter {
    type Page = Vec<u8>;

    fn reserve(&mut self, bytes: usize) {
        self.frames.reserve(bytes);
    }

    #[inline]
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        let before = self.frames.len();
        self.write(Some(row.offset), row.ts_us, row.json);
        let fits = self.frames.len() <= max_bytes;
        if !fits {
            self.frames.truncate(before);
        }
        fits
    }

    fn bytes(&self) -> usize {
        self.frames.len()
    }

    fn cache_key(&self) -> Option<&str> {
        Some(self.output.key())
    }

    fn finish(&mut self) -> Result<Vec<u8>, PageEncodeError> {
        Ok(std::mem::take(&mut self.frames))
    }
}
