//! Frames of a publisher that are written while it waits for answers.
//!
//! In a closed loop the time to write a frame would be part of each round. A publisher that has its rows does not make them
//! once it is answered, so they are ready by then.

use std::collections::VecDeque;

/// Finished frames of one publisher, the next one first.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    /// Bytes of a frame, and its rows.
    frames: VecDeque<(Vec<u8>, u32)>,
    /// Memory of frames that are gone.
    spare: Vec<Vec<u8>>,
}

impl Ahead {
    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    /// Memory to write a frame to.
    pub(super) fn memory(&mut self) -> Vec<u8> {
        self.spare.pop().unwrap_or_default()
    }

    /// Adds a frame of `rows` rows.
    pub(super) fn add(&mut self, frame: Vec<u8>, rows: u32) {
        self.frames.push_back((frame, rows));
    }

    /// Appends the next frame to `out`; returns its rows.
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
