//! Per-connection state: the socket, private output queue, frame decoder and timers.

use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::time::Duration;

use super::buffers::{ConnectionBufferBudget, ReadBufferAccounting};
use super::chunk::{MAX_COALESCED_BYTES, OutputQueueEntry};
use crate::connection::limit::ActiveConnection;
use crate::fanout::channel::{Carrier, Channel};
use crate::fanout::slow_start::TcpSlowStartGracePeriod;
use crate::meter::MemoryUsageGuard;
use crate::shared_memory::mirror::RingSubscriber;
use crate::shared_memory::publisher::PublishRing;
use crate::tls::cipher::UserspaceTlsConnection;
use crate::tls::ktls::KtlsKeyUsage;
use crate::websocket::decoder::WebSocketDecoder;

/// Identifies a connection within one shard. An id is not reused for the next 2^28 connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    /// Index in the shard's connection slab.
    pub index: u32,
    /// Distinguishes connections that have used the same slab index.
    pub generation: u32,
}

impl ConnId {
    /// Packs the id into the low 56 bits of a `u64`, for messages to other threads and io_uring user data.
    #[must_use]
    pub fn to_word(self) -> u64 {
        u64::from(self.generation) << INDEX_BITS | u64::from(self.index)
    }

    /// The inverse of [`ConnId::to_word`]; higher bits are ignored.
    #[must_use]
    pub fn from_word(word: u64) -> Self {
        let index = word & ((1 << INDEX_BITS) - 1);
        Self { index: index as u32, generation: (word >> INDEX_BITS) as u32 & MAX_GENERATION }
    }
}

/// Width of the slab index in a packed `ConnId`. The generation has the same width.
const INDEX_BITS: u32 = 28;

/// Largest value of the generation counter in a connection id, which distinguishes connections that reuse a slab index.
/// The counter then wraps.
pub(crate) const MAX_GENERATION: u32 = (1 << 28) - 1;

/// Lifecycle phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    /// The HTTP request head is being read.
    Head,
    /// The WebSocket upgrade is complete.
    Open,
    /// A close frame is queued or sent. Incoming messages are no longer delivered to the application.
    Closing,
}

/// Reason for the end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DisconnectCause {
    /// The peer closed the connection first, or the socket failed.
    Peer,
    /// The server closed the connection with this WebSocket close code.
    Closed(u16),
    /// The connection timed out waiting for a keepalive pong or for the complete HTTP request head.
    TimedOut,
    /// The socket was handed to the HTTP server.
    HandedOff,
}

pub(crate) struct Connection<S> {
    pub(crate) generation: u32,
    /// A channel shares the socket of its carrier.
    pub(crate) socket: Rc<OwnedFd>,
    pub(crate) carrier: Option<Box<Carrier>>,
    pub(crate) channel: Option<Box<Channel>>,
    pub(crate) phase: ConnectionPhase,
    /// Set once the connection has asked for an upgrade. Until then it can be evicted.
    pub(crate) active: Option<ActiveConnection>,
    /// The connection's first bytes may still turn out to be a PROXY protocol header.
    pub(crate) may_have_proxy_header: bool,
    /// The client's address, if a PROXY protocol header or the HTTP server supplied it.
    pub(crate) peer: Option<Box<std::net::SocketAddr>>,
    /// Whether the socket's send buffer is full, so that the shard must wait for it to become writable.
    pub(crate) blocked: bool,
    /// Whether `TCP_NOTSENT_LOWAT` is set on the socket, to limit the unsent data that a pong can be stuck behind.
    pub(crate) limits_unsent: bool,
    /// A `POLLOUT` poll is registered with the reactor.
    pub(crate) polls_writable: bool,
    /// The connection is in the shard's read queue.
    pub(crate) in_read_queue: bool,
    /// The socket may have unread data.
    pub(crate) readable: bool,
    /// Whether the shard should send a TCP ACK explicitly, because the last input (such as a partial message or a pong)
    /// caused no response that would carry one.
    pub(crate) needs_ack: bool,
    /// The peer has shut down its sending side; EOF follows the readable data.
    pub(crate) hung_up: bool,
    /// Whether the connection is already queued for the event loop to resume reading it or to poll it for writability.
    pub(crate) woken: bool,
    /// Whether the application has paused reading from this connection.
    pub(crate) paused: bool,
    /// Whether the application has resumed reading from this connection and is still owed the `App::resumed` callback.
    pub(crate) resumed: bool,
    /// Whether the shard must serve other connections before it decodes this connection's next message.
    pub(crate) yields: bool,
    /// Whether the WebSocket decoder stopped early, so that complete messages may be buffered even if the socket has no
    /// new data.
    pub(crate) decode_pending: bool,
    /// Further input is discarded, after a protocol violation or a kTLS key update.
    pub(crate) discards_input: bool,
    /// The half-close that follows a protocol violation waits until the peer has stopped sending.
    pub(crate) defers_half_close: bool,
    /// Time of the last complete message or control frame, or of the last discarded input, in timer wheel seconds.
    pub(crate) last_input_s: u32,
    /// The connection is in the shard's queue of connections that have output of their own (replies, control frames,
    /// replay pages) to send.
    pub(crate) in_send_queue: bool,
    /// Whether the connection is in the shard's queue of connections with a replay page to send. It may be in the
    /// ordinary send queue too, for a pong or close frame that precedes the page.
    pub(crate) in_page_queue: bool,
    /// Whether the application must be notified through `App::drained` when this connection's output queue drains.
    pub(crate) want_drained: bool,
    /// A data message was added to the output queue since the last heartbeat check.
    pub(crate) queued_message: bool,
    /// A keepalive ping is unanswered.
    pub(crate) awaiting_pong: bool,
    /// The connection is closing because of a pong timeout. Close code 1011 alone cannot show that, since the
    /// application also uses it.
    pub(crate) missed_pong: bool,
    /// Bytes read from this connection since its timer last expired. A peer that is busy uploading gets more time for
    /// its pong.
    pub(crate) recent_read_bytes: u32,
    /// Whether the keepalive ping was still on its way to a slowly reading peer when the pong timeout last expired.
    pub(crate) ping_in_transit: bool,
    /// Detects whether the keepalive ping has reached the peer: the socket's total of TCP-acknowledged bytes at which
    /// it has, and that total at the last check.
    pub(crate) ping_end: u64,
    pub(crate) last_acked_bytes: u64,
    /// Close code received from the peer; 1005 if its close frame had none.
    pub(crate) peer_close: Option<u16>,
    /// Close reason received from the peer, kept until it is echoed. At most 123 bytes.
    pub(crate) peer_reason: Box<str>,
    /// Close code sent to the peer.
    pub(crate) sent_close: Option<u16>,
    /// Reading is suspended because the output queue is above the high watermark.
    pub(crate) output_full: bool,
    /// Whether the timeout for the HTTP request head has had its one extension, granted when the shard itself was late
    /// reading the socket.
    pub(crate) head_timeout_extended: bool,
    /// Progress tracking while a closing connection drains: consecutive close timeouts in which nothing was delivered,
    /// and the fewest undelivered bytes seen so far.
    pub(crate) stalled_checks: u8,
    pub(crate) min_undelivered_bytes: usize,
    /// Next timer deadline, in timer wheel seconds.
    pub(crate) deadline_s: u32,
    pub(crate) limit_bytes: u32,
    pub(crate) session: Option<S>,
    pub(crate) decoder: WebSocketDecoder,
    pub(crate) read_state: ReadBufferAccounting,
    /// Userspace TLS state, if the shard encrypts this connection.
    pub(crate) tls: Option<Box<UserspaceTlsConnection>>,
    /// Key usage tracking, if the kernel encrypts this connection.
    pub(crate) ktls: Option<KtlsKeyUsage>,
    pub(crate) out: VecDeque<OutputQueueEntry>,
    /// Bytes already sent of the first entry in the connection's output queue.
    pub(crate) out_sent: usize,
    pub(crate) out_bytes: usize,
    /// This connection's share of [`ConnectionBufferBudget::outgoing`].
    output_charge: MemoryUsageGuard,
    /// Number of entries at the front of the output queue that hold the rest of a partially sent WebSocket frame.
    pub(crate) partial_frame_chunks: usize,
    /// For a subscriber dropped as too slow during its replay: the last live rows and the close frame, to be queued
    /// after the replay.
    pub(crate) final_chunks: Option<Box<[OutputQueueEntry]>>,
    /// If the connection is subscribed: the index of its feed, and its index in that feed's subscriber list.
    pub(crate) subscription: Option<(u32, u32)>,
    /// Slow-start grace period for catching up with the feed.
    pub(crate) grace: Option<TcpSlowStartGracePeriod>,
    /// The peer negotiated permessage-deflate.
    pub(crate) accepts_deflate: bool,
    /// Set if the peer can read feeds from shared memory.
    pub(crate) ring_subscriber: Option<Box<RingSubscriber>>,
    /// Set if the peer was offered a pipe in shared memory for its input.
    pub(crate) publish_ring: Option<Box<PublishRing>>,
}

impl<S> Connection<S> {
    pub(crate) fn new(
        socket: impl Into<Rc<OwnedFd>>,
        generation: u32,
        deadline_s: u32,
        buffers: &ConnectionBufferBudget,
    ) -> Self {
        Self {
            generation,
            socket: socket.into(),
            carrier: None,
            channel: None,
            phase: ConnectionPhase::Head,
            active: None,
            may_have_proxy_header: true,
            peer: None,
            blocked: false,
            limits_unsent: false,
            polls_writable: false,
            in_read_queue: false,
            readable: false,
            needs_ack: false,
            hung_up: false,
            woken: false,
            paused: false,
            resumed: false,
            yields: false,
            decode_pending: false,
            discards_input: false,
            defers_half_close: false,
            last_input_s: 0,
            in_send_queue: false,
            in_page_queue: false,
            want_drained: false,
            queued_message: false,
            awaiting_pong: false,
            missed_pong: false,
            recent_read_bytes: 0,
            ping_in_transit: false,
            ping_end: 0,
            last_acked_bytes: 0,
            peer_close: None,
            peer_reason: Box::default(),
            sent_close: None,
            output_full: false,
            head_timeout_extended: false,
            stalled_checks: 0,
            min_undelivered_bytes: usize::MAX,
            deadline_s,
            limit_bytes: u32::MAX,
            session: None,
            decoder: WebSocketDecoder::default(),
            read_state: buffers.new_read_state(),
            tls: None,
            ktls: None,
            out: VecDeque::new(),
            out_sent: 0,
            out_bytes: 0,
            output_charge: buffers.outgoing.charge(0),
            partial_frame_chunks: 0,
            final_chunks: None,
            subscription: None,
            grace: None,
            accepts_deflate: false,
            ring_subscriber: None,
            publish_ring: None,
        }
    }

    /// Whether the private output queue and the pending ciphertext are both empty.
    pub(crate) fn is_idle(&self) -> bool {
        self.out.is_empty() && self.tls.as_ref().is_none_or(|tls| tls.pending().is_empty())
    }

    /// Whether the server, rather than the peer, is the reason that input is not being read.
    pub(crate) fn is_read_suspended(&self) -> bool {
        self.paused || self.read_state.awaits_permit
    }

    /// Whether the peer has closed (or may have, with input being discarded) and the server's close frame is not fully
    /// sent yet.
    pub(crate) fn is_answering_close(&self) -> bool {
        (self.peer_close.is_some() || self.discards_input)
            && !(self.phase == ConnectionPhase::Closing && self.is_idle())
    }

    /// Returns the bytes waiting in userspace for this connection: its output queue, plus encrypted TLS data that the
    /// socket has not accepted yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.out_bytes + self.tls.as_ref().map_or(0, |tls| tls.pending().len())
    }

    /// Bytes queued in userspace or in the kernel and not acknowledged by the peer. Makes a system call.
    pub(crate) fn undelivered_bytes(&self) -> usize {
        self.queued_bytes() + self.unacked_bytes()
    }

    /// Queued output bytes that count towards pausing reads ([`Connection::output_full`]). The last rows queued for a
    /// subscriber dropped as too slow are excluded: they can be large, and its input cannot add to them.
    pub(crate) fn backpressure_bytes(&self) -> usize {
        if self.phase == ConnectionPhase::Closing { self.output_charge.bytes() } else { self.out_bytes }
    }

    /// Moves up to `limit_bytes` from the connection's output queue into its TLS ciphertext buffer, unless that buffer
    /// still holds unsent data.
    pub(crate) fn encrypt_next(&mut self, limit_bytes: usize) {
        self.consume_next(limit_bytes, UserspaceTlsConnection::encrypt);
    }

    /// Encrypts up to `limit_bytes` from the connection's output queue and appends the TLS records to `batch`. Returns
    /// their range in `batch`.
    pub(crate) fn encrypt_next_into(&mut self, limit_bytes: usize, batch: &mut Vec<u8>) -> Option<Range<usize>> {
        self.consume_next(limit_bytes, |tls, bytes| tls.encrypt_into(bytes, batch))
    }

    fn consume_next<R>(
        &mut self,
        limit_bytes: usize,
        encrypt: impl FnOnce(&mut UserspaceTlsConnection, &[u8]) -> R,
    ) -> Option<R> {
        let tls = self.tls.as_mut().filter(|tls| tls.pending().is_empty())?;
        let chunk = self.out.front()?;
        let (consumed, encrypted) =
            chunk.with_bytes(self.out_sent, limit_bytes, |bytes| (bytes.len(), encrypt(tls, bytes)));
        self.advance_out(consumed);
        Some(encrypted)
    }

    /// The socket descriptor, valid while the connection is in the slab.
    pub(crate) fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Sends a TCP ACK now. A delayed ACK takes 40 ms, during which a peer with Nagle's algorithm enabled withholds the
    /// rest of its message.
    pub(crate) fn send_quickack(&self) {
        // Ignore a failure to set `TCP_QUICKACK`, since the socket may not be TCP.
        let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
    }

    /// Time since the kernel last transmitted data on this socket, from `TCP_INFO`.
    ///
    /// This detects a closed receive window more precisely than `POLLOUT`, which fires only once much of the send
    /// buffer is free.
    pub(crate) fn time_since_last_send(&self) -> Option<Duration> {
        self.tcp_info().map(|info| Duration::from_millis(info.tcpi_last_data_sent.into()))
    }

    /// Total bytes acknowledged by the peer, from `TCP_INFO`.
    pub(crate) fn acked_bytes(&self) -> Option<u64> {
        self.tcp_info().map(|info| info.tcpi_bytes_acked)
    }

    /// Minimum round-trip time, from `TCP_INFO`.
    pub(crate) fn min_rtt(&self) -> Option<Duration> {
        let micros = self.tcp_info().map(|info| info.tcpi_min_rtt).filter(|micros| *micros != u32::MAX);
        micros.map(|micros| Duration::from_micros(micros.into()))
    }

    /// Bytes in the kernel's send buffer that the peer has not acknowledged.
    pub(crate) fn unacked_bytes(&self) -> usize {
        unacknowledged_bytes(&self.socket)
    }

    fn tcp_info(&self) -> Option<libc::tcp_info> {
        // SAFETY: `tcp_info` contains only integers, so all-zero is a valid value.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: `info` is writable for `length` bytes, and `length` is writable.
        let answer = unsafe {
            libc::getsockopt(self.fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
        };
        (answer == 0).then_some(info)
    }

    pub(crate) fn push(&mut self, chunk: OutputQueueEntry) {
        let length = chunk.len();
        if length == 0 {
            return;
        }
        self.out_bytes += length;
        self.output_charge.add(chunk.private_bytes());
        let started = self.out_sent > 0 && self.out.len() == 1;
        match (self.out.back_mut(), chunk) {
            // Coalesce small frames, such as the upgrade response and the greeting, into one send.
            (Some(OutputQueueEntry::Private(last)), OutputQueueEntry::Private(bytes))
                if !started && last.len() + length <= MAX_COALESCED_BYTES =>
            {
                last.extend_from_slice(&bytes);
            }
            (_, chunk) => self.out.push_back(chunk),
        }
    }

    /// Queues a control frame ahead of unstarted row chunks.
    ///
    /// Adjacent control frames are coalesced. Otherwise a peer that pings without reading would make each insertion
    /// scan hundreds of thousands of chunks.
    pub(crate) fn push_control(&mut self, bytes: Vec<u8>) {
        self.out_bytes += bytes.len();
        self.output_charge.add(bytes.len());
        let started = self.started_chunks();
        let index = self.first_unstarted_rows().unwrap_or(self.out.len());
        let before = index.checked_sub(1).filter(|before| *before >= started);
        match before.and_then(|before| self.out.get_mut(before)) {
            Some(OutputQueueEntry::Private(last)) if last.len() + bytes.len() <= MAX_COALESCED_BYTES => {
                last.extend_from_slice(&bytes)
            }
            _ => self.out.insert(index, OutputQueueEntry::Private(bytes)),
        }
    }

    /// Returns the index of the first entry in the connection's output queue that holds rows and is entirely unsent. A
    /// control frame can safely be inserted there.
    pub(crate) fn first_unstarted_rows(&self) -> Option<usize> {
        let started = self.started_chunks();
        self.out.iter().skip(started).position(OutputQueueEntry::has_rows).map(|index| started + index)
    }

    /// Discards queued output that has not begun to be sent. With `keep_private`, discards only rows, and keeps replies
    /// and control frames.
    pub(crate) fn discard_queued(&mut self, keep_private: bool) {
        self.retain_unstarted(|chunk| keep_private && !chunk.has_rows());
        self.final_chunks = None;
    }

    /// Bytes of rows that are queued for a subscriber dropped as too slow and have not begun to be sent.
    pub(crate) fn final_frame_bytes(&self) -> u64 {
        let queued = (self.phase == ConnectionPhase::Closing).then(|| self.out.iter().skip(self.started_chunks()));
        let chunks = queued.into_iter().flatten().chain(self.final_chunks.iter().flatten());
        chunks.filter(|chunk| matches!(chunk, OutputQueueEntry::Feed(_))).map(|chunk| chunk.len() as u64).sum()
    }

    /// Discards the unsent rows queued for a subscriber that was dropped as too slow, keeping its close frame.
    pub(crate) fn retract_final_frames(&mut self) {
        if let Some(final_chunks) = self.final_chunks.take() {
            self.final_chunks = Some(final_chunks.into_iter().filter(|chunk| !chunk.has_rows()).collect());
        } else if self.phase == ConnectionPhase::Closing {
            self.discard_queued(true);
        }
    }

    /// Removes all queued rows that have not begun to be sent (replay pages or frames of a previous feed), if
    /// `matches_frame` accepts the first entry, which holds whole frames. Returns that entry.
    pub(crate) fn retract_pages(&mut self, matches_frame: impl FnOnce(&[u8]) -> bool) -> Option<Vec<u8>> {
        let page = &self.out[self.first_unstarted_rows()?];
        let first = page.with_bytes(0, usize::MAX, |frames| matches_frame(frames).then(|| frames.to_vec()))?;
        self.retain_unstarted(|chunk| !chunk.has_rows());
        Some(first)
    }

    /// Returns how many entries at the front of the output queue must not be discarded, because that would cut off a
    /// partially sent WebSocket frame.
    fn started_chunks(&self) -> usize {
        self.partial_frame_chunks.max(usize::from(self.out_sent > 0))
    }

    /// Removes the output queue entries for which `keep` returns false, except those needed to complete a partially
    /// sent frame.
    fn retain_unstarted(&mut self, keep: impl Fn(&OutputQueueEntry) -> bool) {
        let (started, mut index) = (self.started_chunks(), 0);
        self.out.retain(|chunk| {
            index += 1;
            index <= started || keep(chunk)
        });
        self.out_bytes = self.out.iter().map(OutputQueueEntry::len).sum::<usize>() - self.out_sent;
        self.output_charge.set(self.out.iter().map(OutputQueueEntry::private_bytes).sum());
    }

    /// Removes `sent` bytes from the front of the output queue.
    pub(crate) fn advance_out(&mut self, mut sent: usize) {
        self.out_bytes -= sent;
        while sent > 0 {
            let Some(first) = self.out.front() else { return };
            let left = first.len() - self.out_sent;
            if sent < left {
                self.out_sent += sent;
                return;
            }
            sent -= left;
            self.output_charge.set(self.output_charge.bytes() - first.private_bytes());
            self.out_sent = 0;
            self.partial_frame_chunks = self.partial_frame_chunks.saturating_sub(1);
            self.out.pop_front();
        }
        if self.out.is_empty() && self.out.capacity() > 8 {
            self.out.shrink_to_fit();
        }
    }
}

/// Bytes in a socket's send buffer that the peer has not acknowledged (`TIOCOUTQ`).
pub(crate) fn unacknowledged_bytes(socket: &OwnedFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and `TIOCOUTQ` writes one `c_int`.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if answer == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
}

#[cfg(test)]
mod tests;
