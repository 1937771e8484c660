//! Removes connections from a shard with their buffered bytes, so that another process can continue or close them.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use super::chunk::OutputQueueEntry;
use super::state::{ConnId, ConnectionPhase, DisconnectCause};
use crate::engine::ShardEngine;
use crate::fanout::flush::MAX_SEND_BYTES;

/// A socket, and the bytes that a shard had buffered for it.
#[derive(Debug)]
pub struct DetachedConnection {
    /// The connected socket, in non-blocking mode.
    pub socket: OwnedFd,
    /// The client's address, if a PROXY protocol header or the HTTP server supplied it.
    pub peer: Option<SocketAddr>,
    /// Bytes that precede the socket's unread data. They start at a frame or a request.
    pub input: Vec<u8>,
    /// Bytes to write to the socket before any others. They may start inside a frame, and are already encrypted unless
    /// the kernel does that.
    pub output: Vec<u8>,
}

impl<S> ShardEngine<S> {
    /// Returns every connection, including those that are closing or not upgraded, but no channel.
    #[must_use]
    pub fn all_connections(&self) -> Vec<ConnId> {
        let connections = self.conns.iter().filter(|(_, conn)| conn.channel.is_none());
        connections.map(|(index, conn)| ConnId { index: index as u32, generation: conn.generation }).collect()
    }

    /// Returns whether another process could continue this WebSocket: it is open in both directions, and has no TLS
    /// state, compression state or pipe.
    #[must_use]
    pub fn is_transferable(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| {
            let is_open = conn.phase == ConnectionPhase::Open && conn.peer_close.is_none() && !conn.discards_input;
            let is_plain = conn.tls.is_none() && conn.ktls.is_none() && !conn.accepts_deflate;
            is_open && is_plain && conn.final_chunks.is_none() && conn.publish_ring.is_none()
        })
    }

    /// Returns the bytes in a connection's own output queue.
    #[must_use]
    pub fn queued_bytes(&self, id: ConnId) -> usize {
        self.conn(id).map_or(0, |conn| conn.queued_bytes())
    }

    /// Removes a subscriber from its feed, and appends the frames that it was not sent to its own output queue.
    pub fn leave_with_backlog(&mut self, id: ConnId) {
        self.finish_partial_frame(id);
        let Some((feed, slot)) = self.conn(id).and_then(|conn| conn.subscription) else { return };
        let feed = &self.feeds[feed as usize];
        let runs = feed.ring.ranges(feed.slots[slot as usize].position, feed.ring.end());
        self.unsubscribe(id);
        if let Some(conn) = self.conn_mut(id) {
            runs.into_iter().for_each(|run| conn.push(OutputQueueEntry::Feed(run)));
        }
    }

    /// Removes a connection without closing its socket or ending its TLS session. A subscriber must have left its feed.
    pub fn detach_with_buffers(&mut self, id: ConnId) -> Option<DetachedConnection> {
        self.set_unsent_limit(id, false);
        let conn = self.conn_mut(id)?;
        let mut output = Vec::with_capacity(conn.queued_bytes());
        while let Some(chunk) = conn.out.front() {
            let before = output.len();
            chunk.with_bytes(conn.out_sent, MAX_SEND_BYTES, |bytes| output.extend_from_slice(bytes));
            conn.advance_out(output.len() - before);
        }
        let (tls, ktls) = (conn.tls.take(), conn.ktls.take());
        let (peer, input) = (conn.peer.as_deref().copied(), std::mem::take(&mut conn.decoder).into_input());
        self.counters.tls_kernel_connections -= u64::from(ktls.is_some());
        if let Some(mut tls) = tls {
            self.counters.tls_shard_connections -= 1;
            output.chunks(MAX_SEND_BYTES).for_each(|plaintext| tls.encrypt(plaintext));
            output = tls.pending().to_vec();
        }
        Some(DetachedConnection { socket: self.detach(id, DisconnectCause::HandedOff)?, peer, input, output })
    }

    /// Queues the [`DetachedConnection::output`] of another process. Nothing may be queued before it.
    pub fn queue_detached_output(&mut self, id: ConnId, output: Vec<u8>) {
        self.queue(id, output);
        if let Some(conn) = self.conn_mut(id) {
            conn.partial_frame_chunks = conn.out.len();
        }
    }

    /// Stops or resumes reading the connections whose request head is incomplete.
    pub(crate) fn pause_request_heads(&mut self, is_paused: bool) {
        for id in self.all_connections() {
            match self.conn_mut(id).filter(|conn| conn.phase == ConnectionPhase::Head) {
                Some(conn) if is_paused => conn.paused = true,
                _ => self.retry_admission(id),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::engine::{ShardSettings, SubscriberBacklogLimits};

    #[test]
    fn output_continues_in_the_middle_of_a_frame() {
        for (with_backlog, expected) in [(false, &b"\x03abc"[..]), (true, &b"\x03abc\x81\x01d"[..])] {
            let mut engine = ShardEngine::<()>::new(ShardSettings::default()).unwrap();
            let (ours, _theirs) = UnixStream::pair().unwrap();
            let id = engine.insert(ours.into());
            engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
            let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: 9, max_backlog_bytes: 99 });
            engine.subscribe(id, feed, false);
            assert!(engine.append(feed, b"\x81\x03abc\x81\x01d", &[5, 8]).is_empty());
            engine.unblock(id, 1);
            assert!(engine.is_transferable(id));
            match with_backlog {
                true => engine.leave_with_backlog(id),
                false => assert_eq!(engine.leave(id).unwrap(), b"\x81\x01d"),
            }
            assert_eq!(engine.detach_with_buffers(id).unwrap().output, expected);
            assert_eq!(engine.connections(), 0);
        }
    }
}
