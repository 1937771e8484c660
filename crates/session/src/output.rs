//! The output of a subscription: how its rows become WebSocket frames.

use std::sync::Arc;

use streamcast_journal::{PageEncodeError, PageEncoder, StoredRow};
use streamcast_proto::RowFrameEncoder;

/// Describes the frames that a subscriber receives. Subscribers with equal [keys](RowOutput::key) get equal bytes for
/// equal rows, so they can share feeds and replay pages.
#[derive(Debug, Default)]
pub(crate) struct RowOutput {
    key: String,
}

impl RowOutput {
    /// Identifies the output; empty for whole rows as JSON.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// Starts encoding a sequence of rows.
    pub(crate) fn writer(self: &Arc<Self>) -> FrameWriter {
        FrameWriter { output: Arc::clone(self), framer: RowFrameEncoder::default(), frames: Vec::new() }
    }
}

/// Encodes rows, in offset order, as the WebSocket frames of a [`RowOutput`].
pub(crate) struct FrameWriter {
    output: Arc<RowOutput>,
    framer: RowFrameEncoder,
    frames: Vec<u8>,
}

impl FrameWriter {
    /// Adds a row, given as canonical JSON with all its columns. `offset` is `None` on a live-only stream.
    #[inline]
    pub(crate) fn write(&mut self, offset: Option<i64>, ts_us: i64, row: &[u8]) {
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
