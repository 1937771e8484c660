//! Reads a publisher's frames from a pipe in shared memory instead of its socket.
//!
//! From the client's first write to the pipe, a byte on the socket only wakes the shard. A pong wakes the client.

use std::io;
use std::os::fd::{AsFd as _, RawFd};

use streamcast_proto::OPCODE_PONG;
use streamcast_ring::{CorruptPipe, PipeReader, send_with_file};

use crate::connection::state::ConnId;
use crate::engine::ShardEngine;
use crate::fanout::flush::MAX_SEND_BYTES;
use crate::net::peer::is_unix_socket;
use crate::net::reactor::ReactorEvent;
use crate::shard::receive;

/// Capacity of a publisher's pipe.
const PIPE_BYTES: u64 = 256 << 10;

/// The input of a connection that has a pipe.
pub(crate) struct PublishRing {
    reader: PipeReader,
    /// The socket may have unread bytes or an EOF.
    pub(crate) is_socket_readable: bool,
    /// The socket has ended, which is reported once the pipe is empty.
    has_ended: bool,
}

impl PublishRing {
    /// Reads like a non-blocking `recv`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the pipe is corrupt.
    pub(crate) fn receive(&mut self, socket: RawFd, buffer: &mut [u8], hung_up: bool) -> io::Result<usize> {
        if self.is_socket_readable {
            let received = receive(socket, buffer, 0);
            self.is_socket_readable = matches!(received, Ok(count @ 1..) if count == buffer.len() || hung_up);
            match received {
                Ok(count @ 1..) if !self.reader.has_started() => return Ok(count),
                Ok(count) => self.has_ended = count == 0,
                Err(error) => self.has_ended = error.kind() != io::ErrorKind::WouldBlock,
            }
        }
        match self.reader.read(buffer) {
            Err(CorruptPipe) => Err(io::ErrorKind::InvalidData.into()),
            Ok(0) if !self.has_ended => Err(io::ErrorKind::WouldBlock.into()),
            Ok(count) => Ok(count),
        }
    }

    fn has_input(&self) -> bool {
        !self.reader.is_empty() || self.is_socket_readable || self.has_ended
    }
}

impl<S> ShardEngine<S> {
    /// Passes a pipe to a client on a Unix socket, with the response to its upgrade. A client that does not get or use
    /// the pipe continues on the socket. Call it from [`crate::App::started`].
    pub fn offer_publish_ring(&mut self, id: ConnId) {
        if !self.conn(id).is_some_and(|conn| is_unix_socket(&conn.socket) && !conn.is_idle()) {
            return;
        }
        let Some((reader, file)) = self.rings.allocate(|allocator| allocator.pipe(PIPE_BYTES)) else { return };
        let conn = &mut self.conns[id.index as usize];
        let send = |bytes: &[u8]| send_with_file(&conn.socket, bytes, Some(file.as_fd()));
        if let Some(Ok(sent)) = conn.out.front().map(|entry| entry.with_bytes(conn.out_sent, MAX_SEND_BYTES, send)) {
            conn.advance_out(sent);
            conn.publish_ring = Some(Box::new(PublishRing { reader, is_socket_readable: true, has_ended: false }));
            self.rings.publishers.push(id);
        }
    }

    /// Wakes a publisher that waits for room in its pipe.
    pub(crate) fn after_ring_read(&mut self, id: ConnId) {
        if self.conn(id).and_then(|conn| conn.publish_ring.as_ref()).is_some_and(|ring| ring.reader.take_wakeup()) {
            self.push_control(id, OPCODE_PONG, &[]);
        }
    }

    /// Iterates over the pipes that the shard is not reading already.
    fn quiet_publish_rings(&self) -> impl Iterator<Item = (ConnId, &PublishRing)> {
        let quiet = |id: &ConnId| self.conn(*id).filter(|conn| !conn.readable)?.publish_ring.as_deref();
        self.rings.publishers.iter().filter_map(move |id| Some((*id, quiet(id)?)))
    }

    /// Appends an event for each pipe that has new input.
    pub(crate) fn poll_publish_rings(&self, events: &mut Vec<ReactorEvent>) {
        let readable = self.quiet_publish_rings().filter(|(_, ring)| ring.has_input());
        events.extend(readable.map(|(id, _)| ReactorEvent::RingReadable { id }));
    }

    /// Asks the publishers for a wakeup. Returns `false` if one has input, in which case the shard must not sleep.
    pub(crate) fn prepare_ring_sleep(&self) -> bool {
        self.quiet_publish_rings().all(|(_, ring)| ring.reader.prepare_sleep() && !ring.has_input())
    }
}
