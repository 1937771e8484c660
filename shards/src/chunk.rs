//! What waits in the queue of one connection.

use std::sync::Arc;

use streamcast_proto::frame;

use crate::feed::Run;

/// Frames of one connection are put together up to this many bytes.
pub(crate) const MERGED_BYTES: usize = 16 * 1024;

/// Bytes on their way to one socket, besides those of its feed.
#[derive(Debug)]
pub(crate) enum Chunk {
    /// Whole frames of this connection alone: greeting, replies, control frames.
    Own(Vec<u8>),
    /// One such frame with a long text in it that others get as well.
    Spliced(Box<Spliced>),
    /// A page of a replay; control frames may overtake it while it has not begun.
    Page(Vec<u8>),
    /// Frames of a feed that this connection has left, for good or for another; they may be overtaken like a page.
    Shared(Run),
}

/// A frame of one connection around a text that is kept once for all who get it.
#[derive(Debug)]
pub(crate) struct Spliced {
    before: Vec<u8>,
    common: Arc<str>,
    after: Vec<u8>,
}

impl Spliced {
    /// The bytes from `from` on that lie together.
    fn part_from(&self, mut from: usize) -> &[u8] {
        for part in [&self.before, self.common.as_bytes(), &self.after] {
            if from < part.len() {
                return &part[from..];
            }
            from -= part.len();
        }
        &[]
    }
}

impl Chunk {
    /// A text frame of three parts. A short `common` is copied, so that all goes out with one send.
    pub(crate) fn text(before: &[u8], common: &Arc<str>, after: &[u8]) -> Self {
        let (length, is_short) = (before.len() + common.len() + after.len(), common.len() < MERGED_BYTES);
        let mut own = Vec::with_capacity(frame::header_bytes(length) + if is_short { length } else { before.len() });
        frame::push_header(&mut own, frame::opcode::TEXT, length);
        own.extend_from_slice(before);
        if !is_short {
            return Chunk::Spliced(Box::new(Spliced { before: own, common: Arc::clone(common), after: after.into() }));
        }
        own.extend_from_slice(common.as_bytes());
        own.extend_from_slice(after);
        Chunk::Own(own)
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Chunk::Own(bytes) | Chunk::Page(bytes) => bytes.len(),
            Chunk::Spliced(spliced) => self.own_bytes() + spliced.common.len(),
            Chunk::Shared(run) => (run.end - run.start) as usize,
        }
    }

    /// Its bytes that are kept for this connection alone.
    pub(crate) fn own_bytes(&self) -> usize {
        match self {
            Chunk::Own(bytes) | Chunk::Page(bytes) => bytes.len(),
            Chunk::Spliced(spliced) => spliced.before.len() + spliced.after.len(),
            Chunk::Shared(_) => 0,
        }
    }

    pub(crate) fn has_rows(&self) -> bool {
        matches!(self, Chunk::Page(_) | Chunk::Shared(_))
    }

    /// Reads its bytes from `from` on, as far as they lie together and `limit_bytes` allow.
    pub(crate) fn with<R>(&self, from: usize, limit_bytes: usize, read: impl FnOnce(&[u8]) -> R) -> R {
        match self {
            Chunk::Own(bytes) | Chunk::Page(bytes) => {
                read(&bytes[from..bytes.len().min(from.saturating_add(limit_bytes))])
            }
            Chunk::Spliced(spliced) => {
                let part = spliced.part_from(from);
                read(&part[..part.len().min(limit_bytes)])
            }
            Chunk::Shared(run) => {
                let left = (run.end - run.start) as usize - from;
                run.segment.with(run.start + from as u64, left.min(limit_bytes), read)
            }
        }
    }
}
