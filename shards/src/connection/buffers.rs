//! Shard-wide memory limit on per-connection buffers: [`max_shard_buffer_bytes`](crate::ShardSettings), applied to each
//! direction.
//!
//! One connection may buffer a megabyte or two, and a shard may have tens of thousands. Below the limit this module has
//! no effect. Above it:
//!
//! - Output (replay pages, replies, pongs) uses lower watermarks.
//! - Input is read in small chunks. A connection in the middle of a large message needs a read permit; without one, its
//!   data stays in the kernel. Each client has its own queue for permits.
//! - While any connection waits for a permit, incomplete messages time out.

use std::collections::{BTreeMap, VecDeque};

use super::state::{ConnId, Connection, ConnectionPhase};
use crate::engine::ShardEngine;
use crate::meter::{MemoryUsageCounter, MemoryUsageGuard};

/// Size of socket reads and replay pages while the shard is over its buffer memory limit. Messages up to this size
/// never have to wait for memory.
pub(crate) const SMALL_IO_BYTES: usize = 16 * 1024;

/// Maximum size of a replay page in bytes, when the shard is not under memory pressure.
pub const REPLAY_PAGE_BYTES: usize = 256 * 1024;

/// Memory accounting for the input and output buffers of all connections on a shard.
#[derive(Debug, Default)]
pub(crate) struct ConnectionBufferBudget {
    /// Bytes read from sockets and not yet delivered to the application.
    pub(crate) incoming: MemoryUsageCounter,
    /// Bytes in the output queues of all connections, plus memory reserved for replay pages that are being read.
    pub(crate) outgoing: MemoryUsageCounter,
    /// Memory promised to the connections that hold a read permit (permission to finish reading a large message under
    /// memory pressure): the sum of their message size limits.
    read_permits: MemoryUsageCounter,
    /// The clients that wait for a read permit or got one last, by [id](ShardEngine::set_client).
    clients: BTreeMap<u64, ReadPermitQueue>,
    /// Total length of their queues.
    waiting: usize,
}

/// One client's connections that need a read permit.
#[derive(Debug, Default)]
struct ReadPermitQueue {
    /// FIFO of waiting connections. Entries may be stale.
    waiting: VecDeque<ConnId>,
    last_granted: Option<ConnId>,
}

/// Input memory accounting of one connection: its share of [`ConnectionBufferBudget::incoming`], and its permit to read
/// a large message under memory pressure.
#[derive(Debug)]
pub(crate) struct ReadBufferAccounting {
    buffered: MemoryUsageGuard,
    /// 0 if the client is unknown.
    client: u64,
    /// Memory reserved so that this connection can finish reading a large message under memory pressure; zero if it has
    /// no such permit.
    permit: MemoryUsageGuard,
    /// Whether the large message for which this connection reserved memory has been received in full.
    message_complete: bool,
    pub(crate) awaits_permit: bool,
    /// Size of the last message, which the application may retain while reading is paused.
    last_message_bytes: u32,
    /// Timer wheel second since which the current message has been incomplete, excluding pauses.
    pub(crate) partial_since_s: u32,
    /// Time, in timer wheel seconds, at which the shard stopped reading this connection to serve others. That pause
    /// does not count towards the timeout for an incomplete message.
    deferred_at_s: Option<u32>,
    /// Number of times that the shard has stopped reading this connection to serve others during the current incoming
    /// message.
    deferrals: u32,
}

impl ReadBufferAccounting {
    /// Suspends the timeout for a connection's incomplete message while the shard reads other connections.
    ///
    /// The timeout is suspended only as often as a maximum-size message needs, because a peer could otherwise extend it
    /// forever by sending control frames between fragments.
    pub(crate) fn defer(&mut self, now_s: u32, limit_bytes: u32) {
        self.deferrals = self.deferrals.saturating_add(1);
        self.deferred_at_s = (self.deferrals <= limit_bytes.div_ceil(SMALL_IO_BYTES as u32)).then_some(now_s);
    }

    /// Resumes the timeout for a connection's incomplete message when the shard returns to reading it.
    pub(crate) fn end_deferral(&mut self, now_s: u32) {
        if let Some(deferred_at_s) = self.deferred_at_s.take() {
            self.partial_since_s = now_s.min(self.partial_since_s + (now_s - deferred_at_s));
        }
    }
}

impl ConnectionBufferBudget {
    pub(crate) fn new_read_state(&self) -> ReadBufferAccounting {
        let (buffered, permit) = (self.incoming.charge(0), self.read_permits.charge(0));
        ReadBufferAccounting {
            buffered,
            client: 0,
            permit,
            message_complete: false,
            awaits_permit: false,
            last_message_bytes: 0,
            partial_since_s: 0,
            deferred_at_s: None,
            deferrals: 0,
        }
    }
}

/// Thresholds on the size of one connection's private output queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputWatermarks {
    /// Size of a connection's output queue above which the shard stops reading from that connection.
    pub(crate) high_bytes: usize,
    /// Size of a connection's output queue at which the shard stops fetching further replay pages for it.
    pub(crate) read_ahead_bytes: usize,
    /// Size below which a connection's output queue counts as drained.
    pub(crate) low_bytes: usize,
    page_bytes: usize,
}

const NORMAL_WATERMARKS: OutputWatermarks = OutputWatermarks {
    high_bytes: 1024 * 1024,
    read_ahead_bytes: 2 * REPLAY_PAGE_BYTES,
    low_bytes: REPLAY_PAGE_BYTES / 2,
    page_bytes: REPLAY_PAGE_BYTES,
};
const PRESSURE_WATERMARKS: OutputWatermarks = OutputWatermarks {
    high_bytes: 2 * SMALL_IO_BYTES,
    read_ahead_bytes: SMALL_IO_BYTES,
    low_bytes: SMALL_IO_BYTES,
    page_bytes: SMALL_IO_BYTES,
};

impl<S> ShardEngine<S> {
    /// Returns the bytes read from peers and not yet delivered to the application.
    #[must_use]
    pub fn incoming_bytes(&self) -> u64 {
        self.buffers.incoming.bytes()
    }

    /// Returns the bytes in private output queues, including [page reservations](ShardEngine::reserve_page).
    #[must_use]
    pub fn outgoing_bytes(&self) -> u64 {
        self.buffers.outgoing.bytes()
    }

    pub(crate) fn watermarks(&self) -> OutputWatermarks {
        if self.outgoing_bytes() > self.settings.max_shard_buffer_bytes {
            PRESSURE_WATERMARKS
        } else {
            NORMAL_WATERMARKS
        }
    }

    /// Reserves memory for the next replay page and returns its maximum size. Keep the charge until the page is queued.
    ///
    /// Returns `None` if enough output is queued already; [`crate::App::drained`] is called when it is time to retry.
    pub fn reserve_page(&mut self, id: ConnId) -> Option<(usize, MemoryUsageGuard)> {
        let marks = self.watermarks();
        let conn = self.conn_mut(id)?;
        conn.want_drained = conn.out_bytes >= marks.read_ahead_bytes;
        (!conn.want_drained).then(|| (marks.page_bytes, self.buffers.outgoing.charge(marks.page_bytes)))
    }

    /// Names the client of a connection by a nonzero id, so that other clients' incomplete messages do not delay it.
    pub fn set_client(&mut self, id: ConnId, client: u64) {
        if let Some(conn) = self.conn_mut(id) {
            conn.read_state.client = client;
        }
    }

    fn is_over_read_budget(&self) -> bool {
        self.incoming_bytes() > self.settings.max_shard_buffer_bytes
    }

    /// Records that a complete message of `bytes` is being delivered to the application.
    pub(crate) fn on_message_complete(&mut self, id: ConnId, bytes: usize) {
        let now_s = self.now_s();
        if let Some(Connection { read_state, .. }) = self.conn_mut(id) {
            (read_state.message_complete, read_state.last_message_bytes, read_state.partial_since_s) =
                (true, bytes as u32, now_s);
            read_state.deferrals = 0;
        }
    }

    /// Updates the accounting of a connection's buffered input. Releases the memory reserved for a large message once
    /// that message is complete or little is buffered.
    pub(crate) fn update_read_accounting(&mut self, id: ConnId) {
        let (is_over_read_budget, now_s) = (self.is_over_read_budget(), self.now_s());
        // Connections still sending their HTTP request head are exempt from input memory accounting: heads are small,
        // and unauthenticated peers must not be able to delay other connections.
        let Some(conn) = self.conn_mut(id).filter(|conn| conn.phase != ConnectionPhase::Head) else { return };
        let Connection { decoder, read_state, paused, .. } = conn;
        if is_over_read_budget {
            decoder.shrink_below(SMALL_IO_BYTES);
        }
        let buffered_bytes =
            decoder.buffered_bytes() + if *paused { read_state.last_message_bytes as usize } else { 0 };
        if read_state.buffered.bytes() <= SMALL_IO_BYTES {
            read_state.partial_since_s = now_s;
        }
        read_state.buffered.set(buffered_bytes);
        read_state.awaits_permit &= buffered_bytes > SMALL_IO_BYTES;
        // Release the memory reserved for reading a large message as soon as that message is complete. Waiting for the
        // buffer to empty is not enough: with TLS, one read can also return much of the next message.
        if buffered_bytes <= SMALL_IO_BYTES || (read_state.message_complete && !*paused) {
            read_state.permit.set(0);
        }
    }

    /// Returns how many bytes, at most `max_bytes`, may be read from a connection now. Returns `None` if it must wait
    /// for memory to finish a large message; it is woken when that memory is granted.
    pub(crate) fn read_allowance(&mut self, id: ConnId, max_bytes: usize) -> Option<usize> {
        if !self.is_over_read_budget() && self.buffers.waiting == 0 {
            return Some(max_bytes);
        }
        self.update_read_accounting(id);
        let read_state = &mut self.conn_mut(id)?.read_state;
        if read_state.buffered.bytes() <= SMALL_IO_BYTES || read_state.permit.bytes() > 0 {
            return Some(SMALL_IO_BYTES);
        }
        if !std::mem::replace(&mut read_state.awaits_permit, true) {
            let client = read_state.client;
            self.buffers.clients.entry(client).or_default().waiting.push_back(id);
            self.buffers.waiting += 1;
            self.counters.read_waits_total += 1;
        }
        None
    }

    /// Wakes connections that are waiting for memory to finish reading a large message: all of them if memory use is
    /// below the limit, otherwise as many as fit in a quarter of the limit, and at least one. A known client whose
    /// last permit has ended gets another within the whole limit.
    pub(crate) fn grant_read_permits(&mut self) {
        if !self.buffers.clients.is_empty() {
            let mut clients = std::mem::take(&mut self.buffers.clients);
            clients.retain(|client, queue| {
                self.grant_to(queue, *client != 0);
                !queue.waiting.is_empty() || self.holds_read_permit(queue.last_granted)
            });
            self.buffers.clients = clients;
        }
    }

    fn holds_read_permit(&mut self, id: Option<ConnId>) -> bool {
        id.and_then(|id| self.conn_mut(id)).is_some_and(|conn| conn.read_state.permit.bytes() > 0)
    }

    fn grant_to(&mut self, queue: &mut ReadPermitQueue, is_known_client: bool) {
        while let Some(&id) = queue.waiting.front() {
            let (is_over_read_budget, now_s, granted_bytes) =
                (self.is_over_read_budget(), self.now_s(), self.buffers.read_permits.bytes());
            let divisor = if is_known_client && !self.holds_read_permit(queue.last_granted) { 1 } else { 4 };
            let available_bytes = (self.settings.max_shard_buffer_bytes / divisor).saturating_sub(granted_bytes);
            if let Some(Connection { read_state, limit_bytes, .. }) =
                self.conn_mut(id).filter(|conn| conn.read_state.awaits_permit)
            {
                if is_over_read_budget {
                    if granted_bytes > 0 && u64::from(*limit_bytes) > available_bytes {
                        return;
                    }
                    read_state.permit.set(*limit_bytes as usize);
                    queue.last_granted = Some(id);
                }
                (read_state.awaits_permit, read_state.message_complete, read_state.partial_since_s) =
                    (false, false, now_s);
                self.wake(id);
            }
            queue.waiting.pop_front();
            self.buffers.waiting -= 1;
        }
    }

    /// Returns the connections that have taken too long to finish sending a large message. The timeout applies only
    /// while some connection is waiting for input buffer memory.
    pub(crate) fn stalled_partial_messages(&self) -> Vec<ConnId> {
        if self.buffers.waiting == 0 {
            return Vec::new();
        }
        let is_late = |conn: &Connection<S>| {
            let ReadBufferAccounting { buffered, partial_since_s, deferred_at_s, .. } = &conn.read_state;
            let is_over = deferred_at_s.unwrap_or(self.now_s()) > partial_since_s + self.settings.head_timeout_s;
            !conn.is_read_suspended() && buffered.bytes() > SMALL_IO_BYTES && is_over
        };
        let late = self.conns.iter().filter(|(_, conn)| is_late(conn));
        late.map(|(index, conn)| ConnId { index: index as u32, generation: conn.generation }).collect()
    }
}

#[cfg(test)]
mod tests;
