//! Entries of a connection's private output queue.

use std::sync::Arc;

use streamcast_proto::{OPCODE_TEXT, frame_header_bytes, push_frame_header};

use crate::fanout::ring::FrameSegmentSlice;

/// Consecutive small frames of one connection are coalesced up to this many bytes.
pub(crate) const MAX_COALESCED_BYTES: usize = 16 * 1024;

/// An entry in a connection's private output queue, which is sent ahead of its feed.
#[derive(Debug)]
pub(crate) enum OutputQueueEntry {
    /// Whole frames for this connection only: greeting, replies, control frames.
    Private(Vec<u8>),
    /// One frame for this connection that embeds a long text shared with other connections.
    Spliced(Box<SharedTextFrame>),
    /// A replay page. Control frames may overtake it until its first byte is sent.
    Page(Vec<u8>),
    /// Unsent row frames from a feed that the connection is no longer subscribed to. WebSocket control frames may be
    /// sent ahead of them.
    Feed(FrameSegmentSlice),
}

/// A frame made of a per-connection prefix and suffix around a reference-counted text.
#[derive(Debug)]
pub(crate) struct SharedTextFrame {
    before: Vec<u8>,
    shared_text: Arc<str>,
    after: Vec<u8>,
}

impl SharedTextFrame {
    /// Returns this frame's bytes from position `from` to the end of the part (prefix, shared text or suffix) that
    /// contains that position.
    fn part_from(&self, mut from: usize) -> &[u8] {
        for part in [&self.before, self.shared_text.as_bytes(), &self.after] {
            if from < part.len() {
                return &part[from..];
            }
            from -= part.len();
        }
        &[]
    }
}

impl OutputQueueEntry {
    /// Builds a text frame from three parts. A short `shared_text` is copied so that the frame needs only one send.
    pub(crate) fn text(before: &[u8], shared_text: &Arc<str>, after: &[u8]) -> Self {
        let (length, is_short) =
            (before.len() + shared_text.len() + after.len(), shared_text.len() < MAX_COALESCED_BYTES);
        let mut frame = Vec::with_capacity(frame_header_bytes(length) + if is_short { length } else { before.len() });
        push_frame_header(&mut frame, OPCODE_TEXT, length);
        frame.extend_from_slice(before);
        if !is_short {
            return OutputQueueEntry::Spliced(Box::new(SharedTextFrame {
                before: frame,
                shared_text: Arc::clone(shared_text),
                after: after.into(),
            }));
        }
        frame.extend_from_slice(shared_text.as_bytes());
        frame.extend_from_slice(after);
        OutputQueueEntry::Private(frame)
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            OutputQueueEntry::Private(bytes) | OutputQueueEntry::Page(bytes) => bytes.len(),
            OutputQueueEntry::Spliced(spliced) => self.private_bytes() + spliced.shared_text.len(),
            OutputQueueEntry::Feed(run) => (run.end - run.start) as usize,
        }
    }

    /// Size of this output queue entry, excluding bytes that it shares with other connections.
    pub(crate) fn private_bytes(&self) -> usize {
        match self {
            OutputQueueEntry::Private(bytes) | OutputQueueEntry::Page(bytes) => bytes.len(),
            OutputQueueEntry::Spliced(spliced) => spliced.before.len() + spliced.after.len(),
            OutputQueueEntry::Feed(_) => 0,
        }
    }

    pub(crate) fn has_rows(&self) -> bool {
        matches!(self, OutputQueueEntry::Page(_) | OutputQueueEntry::Feed(_))
    }

    /// Calls `read` with up to `limit_bytes` contiguous bytes starting at `from`.
    pub(crate) fn with_bytes<R>(&self, from: usize, limit_bytes: usize, read: impl FnOnce(&[u8]) -> R) -> R {
        match self {
            OutputQueueEntry::Private(bytes) | OutputQueueEntry::Page(bytes) => {
                read(&bytes[from..bytes.len().min(from.saturating_add(limit_bytes))])
            }
            OutputQueueEntry::Spliced(spliced) => {
                let part = spliced.part_from(from);
                read(&part[..part.len().min(limit_bytes)])
            }
            OutputQueueEntry::Feed(run) => {
                let left = (run.end - run.start) as usize - from;
                run.segment.with_bytes(run.start + from as u64, left.min(limit_bytes), read)
            }
        }
    }
}
