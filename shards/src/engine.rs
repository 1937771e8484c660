//! The state of one shard (connections and feeds) and the operations that an application performs on it.
//!
//! Everything here runs on the shard thread and never blocks. Sending is in `fanout/flush.rs`, timers are in
//! `connection/timers.rs`, and socket reads are in `shard.rs`.

use std::collections::VecDeque;
use std::os::fd::{OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use slab::Slab;
use streamcast_proto::push_frame;

use crate::connection::buffers::ConnectionBufferBudget;
use crate::connection::chunk::OutputQueueEntry;
use crate::connection::heartbeat::HeartbeatTimer;
use crate::connection::linger::LingeringCloseQueue;
use crate::connection::state::{ConnId, Connection, ConnectionPhase, DisconnectCause, MAX_GENERATION};
use crate::connection::timer_wheel::TimerWheel;
use crate::fanout::deflate::ShardCompressionResources;
use crate::fanout::flush::FanoutSendResult;
use crate::fanout::pace::{BroadcastFeed, FanoutPacer};
use crate::fanout::ring::FrameRing;
use crate::meter::MemoryUsageCounter;
use crate::net::backend::IoBackend;
use crate::net::batch_sender::BatchedSocketSender;
use crate::net::epoll::EpollSet;
use crate::net::sendfile::SendfileBuffer;
use crate::shared_memory::rings::ShardRings;

/// Limits and timeouts of a shard.
#[derive(Debug, Clone)]
pub struct ShardSettings {
    /// Interval between a pong and the next keepalive ping, in seconds.
    pub ping_s: u32,
    /// Time allowed for a pong, in seconds.
    pub pong_timeout_s: u32,
    /// Time allowed for a complete request head, in seconds. Also limits incomplete large messages under memory
    /// pressure.
    pub head_timeout_s: u32,
    /// Time allowed for the close handshake, in seconds.
    pub close_timeout_s: u32,
    /// Connection limit while draining the accept queues at shutdown. `None` skips draining, for listeners that outlive
    /// the process.
    pub max_shutdown_connections: Option<usize>,
    /// Maximum bytes retained by all feeds of the shard; see [`ShardEngine::shed`].
    pub max_shard_backlog_bytes: u64,
    /// Limit on the input buffers of all connections of the shard, and separately on their private output queues. Above
    /// it, I/O uses smaller chunks and large messages are read a few at a time.
    pub max_shard_buffer_bytes: u64,
    /// New TCP connections use TLS. The HTTP server does the handshake, and returns them once upgraded.
    pub tls_listener: bool,
    /// Kernel interface for polling and sending.
    pub io: IoBackend,
    /// Spin instead of sleeping while there is no work.
    pub busy_poll: bool,
}

impl Default for ShardSettings {
    fn default() -> Self {
        Self {
            ping_s: 20,
            pong_timeout_s: 20,
            head_timeout_s: 10,
            close_timeout_s: 10,
            max_shutdown_connections: Some(1 << 20),
            max_shard_backlog_bytes: u64::MAX,
            max_shard_buffer_bytes: u64::MAX,
            tls_listener: false,
            io: IoBackend::Auto,
            busy_poll: false,
        }
    }
}

/// Identifies a feed within one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FeedId(pub(crate) u32);

/// Backlog limits for each subscriber of a feed.
#[derive(Debug, Clone, Copy)]
pub struct SubscriberBacklogLimits {
    /// Maximum backlog in frames for a subscriber whose socket is full or whose replay is in progress.
    pub max_backlog_frames: usize,
    /// Maximum backlog in bytes for any subscriber.
    pub max_backlog_bytes: u64,
}

/// A subscriber that has exceeded a backlog limit; see [`ShardEngine::append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaggingSubscriber {
    /// The subscriber's connection.
    pub conn: ConnId,
    /// Whether the subscriber's live rows are being buffered rather than sent, because its replay is in progress.
    pub held: bool,
    /// If this subscriber is dropped as too slow, the maximum number of its backlog frames to send before the close
    /// frame. It is a count because a feed position would be invalid if the subscriber changed feeds.
    pub(crate) final_frames: usize,
}

/// Flags of a feed's subscriber. Fan-out skips a subscriber that is still replaying (`HELD`), has a full socket
/// (`BLOCKED`) or has output of its own to send first (`PRIVATE_OUTPUT`).
pub(crate) const HELD: u16 = 1;
pub(crate) const BLOCKED: u16 = 2;
pub(crate) const PRIVATE_OUTPUT: u16 = 4;
/// Subscriber flag: the shard encrypts frames for this subscriber in userspace.
pub(crate) const USERSPACE_TLS: u16 = 8;
/// Subscriber flag: the socket uses kTLS. Frames are written as plaintext, and count against the key usage limit.
pub(crate) const KERNEL_TLS: u16 = 16;
/// Subscriber flag: the peer negotiated permessage-deflate.
pub(crate) const ACCEPTS_DEFLATE: u16 = 32;
/// Subscriber flags: it is a channel, whose carrier takes its frames, and a pass has listed it for that.
pub(crate) const CHANNEL: u16 = 64;
pub(crate) const LISTED: u16 = 128;
/// Subscriber flag: it reads the feed from a ring in shared memory.
pub(crate) const ATTACHED: u16 = 256;

/// A subscriber's entry in a feed, with everything the fan-out pass needs to send to it.
#[derive(Debug)]
pub(crate) struct FeedSubscriberEntry {
    pub(crate) conn: ConnId,
    pub(crate) fd: RawFd,
    pub(crate) flags: u16,
    pub(crate) position: u64,
    /// Number of the feed's frames already accounted for in this subscriber's delivery count, including those from
    /// before it joined.
    pub(crate) counted_frames: u64,
}

impl FeedSubscriberEntry {
    /// Returns the number of frames at least partly sent to this subscriber since the last call. The shard detects CPU
    /// saturation from this count, so it must advance even while the subscriber is behind.
    pub(crate) fn count_delivered(&mut self, ring: &FrameRing) -> u64 {
        let new = (ring.frames_total() - ring.lag_frames(self.position) as u64).saturating_sub(self.counted_frames);
        self.counted_frames += new;
        new
    }

    /// Builds the report that this subscriber is lagging. If it is dropped, up to `final_frames` frames of its backlog
    /// are sent before the close.
    pub(crate) fn lagging(&self, final_frames: usize) -> LaggingSubscriber {
        LaggingSubscriber { conn: self.conn, held: self.flags & HELD != 0, final_frames }
    }
}

/// Counters and gauges of one shard engine, for the application to export.
#[derive(Debug, Default, Clone, Copy)]
pub struct ShardEngineMetrics {
    /// Connections accepted.
    pub accepted_total: u64,
    /// Failed `accept` calls.
    pub accept_errors_total: u64,
    /// Row frames handed to sockets from feeds.
    pub delivered_frames_total: u64,
    /// Bytes handed to sockets.
    pub sent_bytes_total: u64,
    /// Bytes sent with `sendfile`, without a copy per socket.
    pub zero_copy_bytes_total: u64,
    /// Send operations, one per socket and system call or io_uring entry.
    pub sends_total: u64,
    /// Bytes read from sockets.
    pub received_bytes_total: u64,
    /// Number of times that a connection had to wait for buffer memory in the middle of an incoming message.
    pub read_waits_total: u64,
    /// Uncompressed bytes appended to compressed feeds.
    pub deflate_read_bytes_total: u64,
    /// Bytes appended to compressed feeds, measured after compression.
    pub deflate_output_bytes_total: u64,
    /// Frames sent uncompressed because the compression time budget was spent.
    pub undeflated_frames_total: u64,
    /// Event loop iterations.
    pub loop_iterations_total: u64,
    /// Open connections that use userspace TLS.
    pub tls_shard_connections: u64,
    /// Open connections that use kTLS.
    pub tls_kernel_connections: u64,
}

/// The connections and feeds of one shard. `S` is the application's per-connection state.
pub struct ShardEngine<S> {
    pub(crate) conns: Slab<Connection<S>>,
    generation: u32,
    pub(crate) feeds: Slab<BroadcastFeed>,
    /// Memory retained by all feeds.
    pub(crate) meter: MemoryUsageCounter,
    /// The shard's lowest total backlog, in bytes, since load shedding last found no subscriber to drop.
    pub(crate) unsheddable_bytes: u64,
    pub(crate) buffers: ConnectionBufferBudget,
    pub(crate) sender: BatchedSocketSender,
    /// The reactor's epoll set; `None` with io_uring.
    pub(crate) epoll: Option<EpollSet>,
    pub(crate) sendfile_buffer: SendfileBuffer,
    /// Ciphertext of the send batch being built.
    pub(crate) ciphertext: Vec<u8>,
    /// Reusable buffer for one batch of sends to subscribers, which avoids an allocation each time a feed is sent.
    pub(crate) feed_sends: Vec<FanoutSendResult>,
    pub(crate) settings: ShardSettings,
    pub(crate) wheel: TimerWheel<ConnId>,
    pub(crate) heartbeats: TimerWheel<HeartbeatTimer>,
    pub(crate) lingering: LingeringCloseQueue,
    /// Connections that have output in their own queues to send, such as replies and control frames.
    pub(crate) send_queue: Vec<ConnId>,
    /// Connections whose next output is a replay page, in round-robin order.
    pub(crate) page_queue: VecDeque<ConnId>,
    pub(crate) ready_feeds: VecDeque<u32>,
    /// Carriers whose channels have output, in round-robin order.
    pub(crate) ready_carriers: VecDeque<ConnId>,
    /// Feeds from which carriers have taken frames in this send phase.
    pub(crate) untrimmed_feeds: Vec<u32>,
    /// Number of the entries of `conns` that are channels.
    pub(crate) channels: usize,
    /// Removed channels not yet reported to the application.
    pub(crate) ended_channels: Vec<(ConnId, S, DisconnectCause)>,
    /// Feeds whose next fan-out pass is delayed by pacing.
    pub(crate) delayed_feeds: Vec<u32>,
    pub(crate) pacer: FanoutPacer,
    pub(crate) deflate: ShardCompressionResources,
    pub(crate) rings: ShardRings,
    /// Closed connections not yet reported to the application.
    pub(crate) ended: Vec<(ConnId, Option<S>, DisconnectCause)>,
    /// Connections whose output has drained, not yet reported to the application.
    pub(crate) drained: Vec<ConnId>,
    /// Connections whose admission decision did not arrive before the request head timeout.
    pub(crate) admission_timeouts: Vec<ConnId>,
    /// Time at which to call `App::alarm`.
    pub(crate) alarm: Option<Instant>,
    /// Whether the event loop must run another iteration without sleeping, even if it has nothing to send.
    pub(crate) iteration_requested: bool,
    /// Connections that need the event loop to resume reading or to poll for writability.
    pub(crate) woken: Vec<ConnId>,
    /// Removed connections whose polls must be cancelled, and whether each has a `POLLOUT` poll.
    pub(crate) polls_to_cancel: Vec<(ConnId, bool)>,
    /// Counters of this shard.
    pub counters: ShardEngineMetrics,
}

impl<S> ShardEngine<S> {
    pub(crate) fn new(settings: ShardSettings) -> std::io::Result<Self> {
        let epoll = (settings.io == IoBackend::Epoll).then(EpollSet::new).transpose()?;
        let meter = MemoryUsageCounter::default();
        Ok(Self {
            rings: ShardRings::new(settings.max_shard_backlog_bytes, meter.charge(0)),
            conns: Slab::new(),
            generation: 0,
            feeds: Slab::new(),
            meter,
            unsheddable_bytes: 0,
            buffers: ConnectionBufferBudget::default(),
            sender: if epoll.is_some() { BatchedSocketSender::without_ring() } else { BatchedSocketSender::new()? },
            epoll,
            sendfile_buffer: SendfileBuffer::default(),
            ciphertext: Vec::new(),
            feed_sends: Vec::new(),
            settings,
            wheel: TimerWheel::default(),
            heartbeats: TimerWheel::default(),
            lingering: LingeringCloseQueue::default(),
            send_queue: Vec::new(),
            page_queue: VecDeque::new(),
            ready_feeds: VecDeque::new(),
            ready_carriers: VecDeque::new(),
            untrimmed_feeds: Vec::new(),
            channels: 0,
            ended_channels: Vec::new(),
            delayed_feeds: Vec::new(),
            pacer: FanoutPacer::new(Instant::now()),
            deflate: ShardCompressionResources::new(Instant::now()),
            ended: Vec::new(),
            drained: Vec::new(),
            admission_timeouts: Vec::new(),
            alarm: None,
            iteration_requested: false,
            woken: Vec::new(),
            polls_to_cancel: Vec::new(),
            counters: ShardEngineMetrics::default(),
        })
    }

    pub(crate) fn next_generation(&mut self) -> u32 {
        self.generation = (self.generation + 1) & MAX_GENERATION;
        self.generation
    }

    pub(crate) fn insert(&mut self, socket: OwnedFd) -> ConnId {
        self.next_generation();
        let deadline_s = self.wheel.now_s() + self.settings.head_timeout_s;
        let index = self.conns.insert(Connection::new(socket, self.generation, deadline_s, &self.buffers)) as u32;
        let id = ConnId { index, generation: self.generation };
        // A connection's single timer entry also triggers its first keepalive ping, which may be due before the request
        // head timeout.
        self.wheel.set(id, self.wheel.now_s() + self.settings.head_timeout_s.min(self.settings.ping_s));
        id
    }

    pub(crate) fn conn(&self, id: ConnId) -> Option<&Connection<S>> {
        self.conns.get(id.index as usize).filter(|conn| conn.generation == id.generation)
    }

    pub(crate) fn conn_mut(&mut self, id: ConnId) -> Option<&mut Connection<S>> {
        self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)
    }

    /// Returns whether the shard runs on epoll instead of io_uring.
    #[must_use]
    pub fn uses_epoll(&self) -> bool {
        self.epoll.is_some()
    }

    /// Returns the number of open connections, without channels.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.conns.len() - self.channels
    }

    /// Returns the application state of a connection, or `None` if it is gone or not upgraded.
    pub fn session(&mut self, id: ConnId) -> Option<&mut S> {
        self.conn_mut(id).and_then(|conn| conn.session.as_mut())
    }

    /// Returns whether the server has started the close handshake. Output queued from then on is discarded.
    #[must_use]
    pub fn is_closing(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| conn.phase == ConnectionPhase::Closing)
    }

    /// Returns the close code received from the peer, if any.
    #[must_use]
    pub fn peer_close_code(&self, id: ConnId) -> Option<u16> {
        self.conn(id)?.peer_close
    }

    /// Returns every upgraded connection and channel that is not closing.
    #[must_use]
    pub fn open_connections(&self) -> Vec<ConnId> {
        let open = |(index, conn): (usize, &Connection<S>)| {
            (conn.phase == ConnectionPhase::Open).then_some(ConnId { index: index as u32, generation: conn.generation })
        };
        self.conns.iter().filter_map(open).collect()
    }

    /// Returns the sessions of all closing connections.
    pub fn closing_sessions(&mut self) -> impl Iterator<Item = &mut S> {
        let closing = self.conns.iter_mut().filter(|(_, conn)| conn.phase == ConnectionPhase::Closing);
        closing.filter_map(|(_, conn)| conn.session.as_mut())
    }

    /// Sets the maximum size of an incoming message on this connection, summed over its fragments.
    pub fn set_message_limit(&mut self, id: ConnId, limit_bytes: usize) {
        if let Some(conn) = self.conn_mut(id) {
            conn.limit_bytes = u32::try_from(limit_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Appends whole frames to the connection's private output queue.
    pub fn queue(&mut self, id: ConnId, frames: Vec<u8>) {
        self.push(id, OutputQueueEntry::Private(frames));
    }

    /// Queues one text frame made of three parts. A long `shared_text` is referenced rather than copied.
    pub fn queue_text(&mut self, id: ConnId, before: &[u8], shared_text: &Arc<str>, after: &[u8]) {
        self.push(id, OutputQueueEntry::text(before, shared_text, after));
    }

    /// Appends a replay page to the connection's private output queue.
    pub fn queue_page(&mut self, id: ConnId, mut frames: Vec<u8>) {
        // Free excess capacity: memory accounting counts only a replay page's length, and filtering or compression can
        // leave its buffer mostly empty.
        if frames.capacity() > 2 * frames.len() {
            frames.shrink_to_fit();
        }
        self.push(id, OutputQueueEntry::Page(frames));
    }

    fn push(&mut self, id: ConnId, chunk: OutputQueueEntry) {
        self.finish_partial_frame(id);
        if let Some(conn) = self.conn_mut(id)
            && conn.phase != ConnectionPhase::Closing
        {
            conn.queued_message = true;
            conn.push(chunk);
            self.schedule_send(id);
        }
    }

    /// Queues a ping or pong. On a closing connection, it is queued only if it can overtake rows that precede the close
    /// frame.
    pub(crate) fn push_control(&mut self, id: ConnId, opcode: u8, payload: &[u8]) {
        self.finish_partial_frame(id);
        if let Some(conn) = self.conn_mut(id)
            && (conn.phase == ConnectionPhase::Open || conn.first_unstarted_rows().is_some())
        {
            let mut bytes = Vec::with_capacity(payload.len() + 2);
            push_frame(&mut bytes, opcode, payload);
            conn.push_control(bytes);
            self.schedule_send(id);
        }
    }

    /// Moves the remainder of a partially sent feed frame to the private output queue, so that no other frame is
    /// interleaved with it. A subscriber that reads a ring returns to its socket.
    pub(crate) fn finish_partial_frame(&mut self, id: ConnId) {
        self.detach_from_ring(id, false);
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        let Some((feed, slot)) = conn.subscription else { return };
        let feed = &mut self.feeds[feed as usize];
        let slot = &mut feed.slots[slot as usize];
        let boundary = feed.ring.boundary_after(slot.position);
        if boundary > slot.position {
            debug_assert!(conn.out.is_empty(), "private output is queued only at a frame boundary");
            for run in feed.ring.ranges(slot.position, boundary) {
                conn.push(OutputQueueEntry::Feed(run));
            }
            conn.partial_frame_chunks = conn.out.len();
            slot.position = boundary;
            self.schedule_send(id);
        }
    }

    /// Schedules a send of the output in a connection's own queue. Sends from its feed are suspended until that output
    /// is gone.
    pub(crate) fn schedule_send(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        // Return early if the connection has nothing queued. The flag set below suspends its feed and is cleared only
        // by a send, so the subscriber would never receive rows again.
        if conn.is_idle() {
            return;
        }
        if let Some((feed, slot)) = conn.subscription {
            self.feeds[feed as usize].slots[slot as usize].flags |= PRIVATE_OUTPUT;
        }
        if conn.channel.is_some() {
            return self.schedule_channel(id);
        }
        if !conn.in_send_queue && !conn.blocked {
            conn.in_send_queue = true;
            self.send_queue.push(id);
        }
        self.request_iteration();
    }

    pub(crate) fn schedule_feed(&mut self, feed: u32) {
        let found = &mut self.feeds[feed as usize];
        if !found.scheduled {
            found.scheduled = true;
            self.ready_feeds.push_back(feed);
        }
        self.request_iteration();
    }

    /// Requests another loop iteration, which starts by calling [`crate::App::input_processed`].
    pub fn request_iteration(&mut self) {
        self.iteration_requested = true;
    }

    /// Schedules [`crate::App::alarm`] for `at`, unless an earlier alarm is pending.
    pub fn wake_at(&mut self, at: Instant) {
        self.alarm = Some(self.alarm.map_or(at, |before| before.min(at)));
    }

    /// Asks the event loop to re-examine a connection's read and write readiness.
    pub(crate) fn wake(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id)
            && !conn.woken
            && conn.channel.is_none()
        {
            conn.woken = true;
            self.woken.push(id);
        }
    }

    /// Stops reading from the peer, which applies TCP backpressure.
    pub fn pause_reading(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.paused = true;
        }
    }

    /// Reads other connections before this peer's next message. Use it after a message that was expensive for its size.
    pub fn yield_reading(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.yields = true;
        }
    }

    /// Resumes reading, starting with any buffered input.
    pub fn resume_reading(&mut self, id: ConnId) {
        let now_s = self.now_s();
        if let Some(conn) = self.conn_mut(id)
            && conn.paused
        {
            (conn.paused, conn.resumed) = (false, true);
            conn.read_state.partial_since_s = now_s;
            self.wake(id);
        }
    }

    /// Unsubscribes the connection and queues a close frame after its private output. `reason` is at most 123 bytes.
    pub fn close(&mut self, id: ConnId, code: u16, reason: &str) {
        self.finish_partial_frame(id);
        self.unsubscribe(id);
        self.begin_close(id, code, reason);
    }

    /// Like [`ShardEngine::close`], but first sends the subscriber's backlog of live rows, unless it is still
    /// replaying.
    pub fn close_after_feed(&mut self, id: ConnId, code: u16, reason: &str) {
        match self.conn(id).and_then(|conn| conn.subscription).map(|(feed, slot)| (&self.feeds[feed as usize], slot)) {
            Some((found, slot)) if found.slots[slot as usize].flags & HELD == 0 => {
                let final_frames = found.ring.retained_frames();
                self.drop_lagging(LaggingSubscriber { conn: id, held: false, final_frames }, code, reason);
            }
            _ => self.close(id, code, reason),
        }
    }

    /// Closes a lagging subscriber after sending its final frames: the part of its backlog that is within the backlog
    /// limit.
    ///
    /// If the subscriber is still replaying, those frames and the close follow the replay; see
    /// [`ShardEngine::release`].
    pub fn drop_lagging(&mut self, lagging: LaggingSubscriber, code: u16, reason: &str) {
        let id = lagging.conn;
        self.finish_partial_frame(id);
        let Some((feed, slot)) = self.conn(id).and_then(|conn| conn.subscription) else { return };
        let feed = &self.feeds[feed as usize];
        let position = feed.slots[slot as usize].position;
        let runs = feed.ring.ranges(position, feed.ring.advance(position, lagging.final_frames));
        self.unsubscribe(id);
        let Some(conn) = self.conn_mut(id) else { return };
        if lagging.held {
            let mut final_chunks: Vec<OutputQueueEntry> = runs.into_iter().map(OutputQueueEntry::Feed).collect();
            final_chunks.push(conn.close_frame(code, reason));
            conn.final_chunks = Some(final_chunks.into_boxed_slice());
            conn.sent_close = Some(code);
        } else {
            for run in runs {
                conn.push(OutputQueueEntry::Feed(run));
            }
            self.begin_close(id, code, reason);
        }
    }

    fn begin_close(&mut self, id: ConnId, code: u16, reason: &str) {
        let timeout_s = self.settings.close_timeout_s;
        let deadline_s = self.wheel.now_s() + timeout_s;
        self.close_channels(id, code);
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.phase == ConnectionPhase::Closing {
            return;
        }
        conn.push(conn.close_frame(code, reason));
        conn.final_chunks = None;
        conn.phase = ConnectionPhase::Closing;
        conn.sent_close = Some(code);
        conn.deadline_s = deadline_s;
        conn.paused = false;
        self.wake(id);
        self.wheel.set(id, deadline_s);
        self.schedule_send(id);
    }

    /// Answers the peer's close frame with the same code and reason. Unstarted rows are discarded, replies are kept,
    /// and the connection ends once the close frame is sent.
    pub fn echo_close(&mut self, id: ConnId) {
        self.finish_partial_frame(id);
        self.unsubscribe(id);
        let Some(conn) = self.conn_mut(id) else { return };
        let code = conn.peer_close.unwrap_or(1005);
        let reason = std::mem::take(&mut conn.peer_reason);
        conn.discard_queued(true);
        self.begin_close(id, if code == 1005 { 1000 } else { code }, &reason);
    }

    /// Drops a connection immediately, without a close frame.
    pub fn abort(&mut self, id: ConnId) {
        let code = self.conn(id).and_then(|conn| conn.sent_close);
        self.remove(id, code.map_or(DisconnectCause::TimedOut, DisconnectCause::Closed));
    }

    pub(crate) fn remove(&mut self, id: ConnId, ended: DisconnectCause) {
        drop(self.detach(id, ended));
    }

    /// Removes a connection and returns its socket, unless that is kept for a lingering close.
    pub(crate) fn detach(&mut self, id: ConnId, ended: DisconnectCause) -> Option<OwnedFd> {
        self.conn(id)?;
        self.unsubscribe(id);
        self.drop_channels(id, ended);
        let mut conn = self.conns.remove(id.index as usize);
        if let Some(channel) = conn.channel {
            self.on_channel_removed(id, channel.carrier, conn.session, ended);
            return None;
        }
        crate::tls::cipher::send_close_notify(&mut conn);
        self.counters.tls_shard_connections -= u64::from(conn.tls.is_some());
        self.counters.tls_kernel_connections -= u64::from(conn.ktls.is_some());
        match &self.epoll {
            Some(epoll) => epoll.deregister(conn.fd()),
            None => self.polls_to_cancel.push((id, conn.polls_writable)),
        }
        // If the server closed first and the peer disconnects without replying, the cause is still the server's close.
        let server_close = conn.sent_close.filter(|_| ended == DisconnectCause::Peer && conn.peer_close.is_none());
        let cause = if conn.missed_pong {
            DisconnectCause::TimedOut
        } else {
            server_close.map_or(ended, DisconnectCause::Closed)
        };
        self.ended.push((id, conn.session.take(), cause));
        self.request_iteration();
        let socket = Rc::into_inner(conn.socket)?;
        if ended == DisconnectCause::Peer && conn.peer_close.is_some() {
            self.lingering.push(socket, self.wheel.now_s());
            return None;
        }
        Some(socket)
    }
}
