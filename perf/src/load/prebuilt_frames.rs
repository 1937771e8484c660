//! Publish frames that are serialized in advance, while the publisher waits for acknowledgements.
//!
//! In a closed loop, serializing on demand would add the generator's time to every round trip.

use std::collections::VecDeque;

/// FIFO queue of serialized frames for one publisher.
#[derive(Debug, Default)]
pub(super) struct PreserializedFrameQueue {
    /// Serialized publish frames waiting to be sent, each with its row count.
    frames: VecDeque<(Vec<u8>, u32)>,
    /// Buffers of sent frames, kept for reuse.
    spare: Vec<Vec<u8>>,
}

impl PreserializedFrameQueue {
    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    /// Returns an empty buffer, reusing a spare one if possible.
    pub(super) fn take_buffer(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Queues a serialized frame that contains `rows` rows.
    pub(super) fn add(&mut self, frame: Vec<u8>, rows: u32) {
        self.frames.push_back((frame, rows));
    }

    /// Moves the oldest queued frame to the end of `out` and returns its row count.
    pub(super) fn take(&mut self, out: &mut Vec<u8>) -> Option<u32> {
        let (mut bytes, rows) = self.frames.pop_front()?;
        out.extend_from_slice(&bytes);
        bytes.clear();
        self.spare.push(bytes);
        Some(rows)
    }

    pub(super) fn clear(&mut self) {
        self.frames.clear();
    }
}
