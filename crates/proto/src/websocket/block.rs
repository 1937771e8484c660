//! Pre-encoded WebSocket frames of rows that were committed together.

/// A buffer of complete WebSocket row frames of one stream, in offset order.
///
/// The thread that orders the rows encodes the buffer once, and all shards share it. Frame `i`, header included, is
/// `frames[ends[i - 1]..ends[i]]`; the first frame starts at 0.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct EncodedFrameBatch {
    /// Concatenated WebSocket frames, ready to be written to a socket.
    pub frames: Vec<u8>,
    /// Exclusive end position of each frame in `frames`, in bytes, ascending.
    pub ends: Vec<u32>,
    /// Offset after the last row; `None` for a live-only stream, which has no offsets.
    pub end_offset: Option<i64>,
    /// Offsets of the rows erased since the stream's previous batch of frames was encoded, ascending. A subscriber that
    /// has not been sent those rows yet must switch from buffered frames to reading stored rows, so that it does not
    /// receive them.
    pub erased_offsets: Vec<i64>,
    /// Whether the rows up to `end_offset` were bulk-loaded. Subscribers who want them read them by replay.
    pub bypasses_feeds: bool,
}

impl EncodedFrameBatch {
    /// Returns the number of WebSocket frames in the buffer.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// Returns the frame at `index`, header included.
    #[inline]
    #[must_use]
    pub fn frame(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        &self.frames[start..self.ends[index] as usize]
    }
}
