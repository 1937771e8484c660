//! Reads the frames of one subscription from a ring.

use std::io;
use std::os::fd::OwnedFd;
use std::task::Waker;

use bytes::Buf as _;
use streamcast_proto::{OPCODE_BINARY, OPCODE_DETACH, RingNotice, frame_opcode, frame_payload, split_first_frame};
use streamcast_ring::{BroadcastReader, Overrun, SharedMapping};
use tokio_tungstenite::tungstenite::Bytes;

use super::sleeper::Sleeper;
use crate::address::RingWait;
use crate::connection::{DataFrame, decode_utf8};
use crate::error::ClientError;

/// Bytes that are copied at a time, unless a frame is longer.
const CHUNK_BYTES: usize = 64 << 10;

pub(super) struct RingReader {
    memory: SharedMapping,
    /// `None` while the rows come over the socket.
    cursor: Option<BroadcastReader>,
    /// `None` if the reader spins.
    sleeper: Option<Sleeper>,
    ticket: u64,
    /// The number of the ring's messages before `chunk`.
    messages: u64,
    /// Bytes that were copied and validated, from the start of a frame.
    chunk: Bytes,
}

impl RingReader {
    pub(super) fn open(file: OwnedFd, wait: RingWait) -> io::Result<Self> {
        let memory = SharedMapping::read_only(file)?;
        let sleeper = (wait == RingWait::Sleep).then(|| Sleeper::start(memory.clone())).transpose()?;
        Ok(Self { memory, cursor: None, sleeper, ticket: 0, messages: 0, chunk: Bytes::new() })
    }

    pub(super) fn attach(&mut self, notice: RingNotice) {
        self.cursor = Some(BroadcastReader::new(self.memory.clone(), notice.position));
        (self.ticket, self.messages, self.chunk) = (notice.ticket, notice.messages, Bytes::new());
    }

    pub(super) fn is_attached(&self) -> bool {
        self.cursor.is_some()
    }

    /// Whether the ring is of no further use.
    pub(super) fn is_finished(&self) -> bool {
        !self.is_attached() && BroadcastReader::new(self.memory.clone(), 0).is_retired()
    }

    /// Whether the ring has bytes that were not copied.
    #[inline]
    pub(super) fn has_input(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| !cursor.is_drained())
    }

    /// Has `waker` woken by further bytes. The caller must then check [`Self::has_input`].
    pub(super) fn register(&self, waker: &Waker) {
        if let Some((sleeper, cursor)) = self.sleeper.as_ref().zip(self.cursor.as_ref()) {
            sleeper.register(waker, cursor.position());
        }
    }

    /// Copies further bytes. Call it once [`Self::next_frame`] has returned `None`. After an overrun, returns the number
    /// of messages that were missed.
    pub(super) fn refill(&mut self) -> Result<(), u64> {
        let Some(cursor) = &mut self.cursor else { return Ok(()) };
        let mut chunk = Vec::from(std::mem::take(&mut self.chunk));
        let limit_bytes = CHUNK_BYTES.max(chunk.len());
        match cursor.read(&mut chunk, limit_bytes) {
            Ok(_) => self.chunk = chunk.into(),
            Err(Overrun) => return Err(cursor.published_messages().saturating_sub(self.messages)),
        }
        Ok(())
    }

    /// Returns the next whole frame among the copied bytes.
    #[inline]
    pub(super) fn next_frame(&mut self) -> Option<Result<DataFrame, ClientError>> {
        loop {
            let frame = split_first_frame(&self.chunk)?.0;
            let (opcode, length) = (frame_opcode(frame), frame_payload(frame).len());
            let header_bytes = frame.len() - length;
            self.chunk.advance(header_bytes);
            let payload = self.chunk.split_to(length);
            if opcode != OPCODE_DETACH {
                self.messages += 1;
                return Some(match opcode {
                    OPCODE_BINARY => Ok(DataFrame::Binary(payload)),
                    _ => decode_utf8(payload).map(DataFrame::Text),
                });
            }
            if payload.is_empty() || payload[..] == self.ticket.to_le_bytes() {
                (self.cursor, self.chunk) = (None, Bytes::new());
            }
        }
    }
}
