//! The state of one shard: its connections, its feeds, and what the application may do with them.
//!
//! Everything here happens on the shard's own thread and nothing waits. Bytes leave in `flush.rs`; timers are
//! in `timers.rs`; sockets are read in `shard.rs`.

use std::collections::VecDeque;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Instant;

use slab::Slab;
use streamcast_proto::frame;

use crate::buffers::Buffers;
use crate::chunk::Chunk;
use crate::conn::{Conn, ConnId, Ended, MAX_GENERATION, Phase};
use crate::deflate::Deflating;
use crate::feed::Ring;
use crate::flush::FeedSend;
use crate::linger::Lingering;
use crate::meter::Meter;
use crate::mirror::Mirror;
use crate::pace::{Feed, Pace};
use crate::sender::Sender;
use crate::wheel::Wheel;

/// Limits and periods of a shard.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Idle time after which a peer is pinged, in seconds.
    pub ping_s: u32,
    /// Time a peer has for its pong, in seconds.
    pub pong_timeout_s: u32,
    /// Time a peer has for a complete request head, and for a large message while others wait for room, in seconds.
    pub head_timeout_s: u32,
    /// Time a closing handshake may take, in seconds.
    pub close_timeout_s: u32,
    /// Connections that all shards together hold at once; more wait in the kernel's queue. Several may take the last place
    /// in the same moment.
    pub max_connections: usize,
    /// The same when those who still wait are let in before the listeners are closed. `None` where they lose nothing by staying out.
    pub max_last_connections: Option<usize>,
    /// Bytes that all its feeds may keep together; see [`Engine::shed`].
    pub max_shard_backlog_bytes: u64,
    /// Bytes that all its connections may hold together of what they have read, and again of what is queued for each alone.
    /// Beyond them, connections go on in small portions and take turns with large messages.
    pub max_shard_buffer_bytes: u64,
    /// Connections begin encrypted: the HTTP plane makes the handshake and gives upgraded ones back.
    pub secure: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            ping_s: 20,
            pong_timeout_s: 20,
            head_timeout_s: 10,
            close_timeout_s: 10,
            max_connections: 1 << 20,
            max_last_connections: Some(1 << 20),
            max_shard_backlog_bytes: u64::MAX,
            max_shard_buffer_bytes: u64::MAX,
            secure: false,
        }
    }
}

/// Names a feed of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FeedId(pub(crate) u32);

/// How far subscribers of a feed may fall behind.
#[derive(Debug, Clone, Copy)]
pub struct FeedLimits {
    /// Frames that may wait for a subscriber whose socket is full or whose replay is not over.
    pub max_backlog_frames: usize,
    /// Bytes that may wait for any subscriber.
    pub max_backlog_bytes: u64,
}

/// A subscriber that has fallen too far behind; see [`Engine::append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lagging {
    /// Who.
    pub conn: ConnId,
    /// Whether it is held, that is, still replaying.
    pub held: bool,
    /// How many more whole frames are accepted for it at most. No position: it may change feeds before it is dropped.
    pub(crate) accepted_frames: usize,
}

/// Reasons for which a slot is passed over by the flush.
pub(crate) const HELD: u8 = 1;
pub(crate) const BLOCKED: u8 = 2;
pub(crate) const OWN_BYTES: u8 = 4;
/// Not a reason, but another way to send.
pub(crate) const SECURED: u8 = 8;
/// As in clear, but what is sent is counted.
pub(crate) const KERNEL: u8 = 16;
/// It takes compressed frames, and is in a feed of these or waits for one.
pub(crate) const INFLATES: u8 = 32;

/// A subscriber's place in its feed: all that the flush needs to send to it.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) conn: ConnId,
    pub(crate) fd: RawFd,
    pub(crate) flags: u8,
    pub(crate) position: u64,
    /// Frames of the feed that were counted as delivered or passed by before it joined.
    pub(crate) counted_frames: u64,
}

impl Slot {
    /// Frames that it has begun to take since this was last asked. The shard knows by them that it is saturated, so
    /// they must not wait for a subscriber to catch up.
    pub(crate) fn count_taken(&mut self, ring: &Ring) -> u64 {
        let new = (ring.frames_total() - ring.lag_frames(self.position) as u64).saturating_sub(self.counted_frames);
        self.counted_frames += new;
        new
    }

    /// The subscriber as one that is too far behind.
    pub(crate) fn lagging(&self, accepted_frames: usize) -> Lagging {
        Lagging { conn: self.conn, held: self.flags & HELD != 0, accepted_frames }
    }
}

/// What a shard has done and holds; the application publishes it.
#[derive(Debug, Default, Clone, Copy)]
pub struct Counts {
    /// Connections accepted.
    pub accepted_total: u64,
    /// Accepts that failed.
    pub accept_errors_total: u64,
    /// Row frames handed to sockets from feeds.
    pub delivered_frames_total: u64,
    /// Bytes handed to sockets.
    pub sent_bytes_total: u64,
    /// Those of them that went without a copy for each socket.
    pub zero_copy_bytes_total: u64,
    /// Send operations.
    pub sends_total: u64,
    /// Bytes read.
    pub received_bytes_total: u64,
    /// Times that a connection had to wait for its turn in the middle of a message.
    pub read_waits_total: u64,
    /// Bytes of frames for compressed feeds, as they were.
    pub deflate_read_bytes_total: u64,
    /// The same frames' bytes in these feeds.
    pub deflate_made_bytes_total: u64,
    /// Frames that there was no time to compress.
    pub undeflated_frames_total: u64,
    /// Turns of the flush loop.
    pub turns_total: u64,
    /// Connections open now whose records the shard makes.
    pub tls_shard_connections: u64,
    /// Connections open now whose records the kernel makes.
    pub tls_kernel_connections: u64,
}

/// One shard's state; `S` is the application's per-connection state.
pub struct Engine<S> {
    pub(crate) conns: Slab<Conn<S>>,
    generation: u32,
    pub(crate) feeds: Slab<Feed>,
    /// Of all feeds.
    pub(crate) meter: Meter,
    /// What they have kept at least since the last search for room found none.
    pub(crate) unsheddable_bytes: u64,
    pub(crate) buffers: Buffers,
    pub(crate) sender: Sender,
    pub(crate) mirror: Mirror,
    /// What was sealed for the batch that is being filled.
    pub(crate) sealed: Vec<u8>,
    /// Room for the sends of a feed's batch, kept from pass to pass: a pass may be for one subscriber, or for one batch.
    pub(crate) feed_sends: Vec<FeedSend>,
    pub(crate) settings: Settings,
    pub(crate) wheel: Wheel<ConnId>,
    pub(crate) lingering: Lingering,
    /// Connections with bytes of their own to send.
    pub(crate) listed: Vec<ConnId>,
    /// Such connections whose next bytes are a page of a replay, in the order of their turns.
    pub(crate) paging: VecDeque<ConnId>,
    pub(crate) listed_feeds: VecDeque<u32>,
    /// Feeds whose next pass waits for more.
    pub(crate) resting: Vec<u32>,
    pub(crate) pace: Pace,
    pub(crate) deflating: Deflating,
    /// Connections that ended, for the application.
    pub(crate) ended: Vec<(ConnId, Option<S>, Ended)>,
    /// Connections whose own bytes are out, for the application.
    pub(crate) drained: Vec<ConnId>,
    /// Connections whose upgrade has waited for its admission until the time of a head was over.
    pub(crate) undecided: Vec<ConnId>,
    /// When the application wants a call.
    pub(crate) alarm: Option<Instant>,
    /// A turn is wanted whether there is something to send or not.
    pub(crate) turn_wanted: bool,
    /// Connections that the shard has to look after: reading goes on, or room is waited for.
    pub(crate) woken: Vec<ConnId>,
    /// Connections that are gone and still watched, and whether for room, too.
    pub(crate) gone: Vec<(ConnId, bool)>,
    /// What has happened.
    pub counts: Counts,
}

impl<S> Engine<S> {
    pub(crate) fn new(settings: Settings) -> std::io::Result<Self> {
        Ok(Self {
            conns: Slab::new(),
            generation: 0,
            feeds: Slab::new(),
            meter: Meter::default(),
            unsheddable_bytes: 0,
            buffers: Buffers::default(),
            sender: Sender::new()?,
            mirror: Mirror::default(),
            sealed: Vec::new(),
            feed_sends: Vec::new(),
            settings,
            wheel: Wheel::default(),
            lingering: Lingering::default(),
            listed: Vec::new(),
            paging: VecDeque::new(),
            listed_feeds: VecDeque::new(),
            resting: Vec::new(),
            pace: Pace::new(Instant::now()),
            deflating: Deflating::new(Instant::now()),
            ended: Vec::new(),
            drained: Vec::new(),
            undecided: Vec::new(),
            alarm: None,
            turn_wanted: false,
            woken: Vec::new(),
            gone: Vec::new(),
            counts: Counts::default(),
        })
    }

    pub(crate) fn insert(&mut self, socket: OwnedFd) -> ConnId {
        self.generation = (self.generation + 1) & MAX_GENERATION;
        let deadline_s = self.wheel.now_s() + self.settings.head_timeout_s;
        let index = self.conns.insert(Conn::new(socket, self.generation, deadline_s, &self.buffers)) as u32;
        let id = ConnId { index, generation: self.generation };
        // The first look also serves the first ping, which may come sooner.
        self.wheel.set(id, self.wheel.now_s() + self.settings.head_timeout_s.min(self.settings.ping_s));
        id
    }

    pub(crate) fn conn(&self, id: ConnId) -> Option<&Conn<S>> {
        self.conns.get(id.index as usize).filter(|conn| conn.generation == id.generation)
    }

    pub(crate) fn conn_mut(&mut self, id: ConnId) -> Option<&mut Conn<S>> {
        self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation)
    }

    /// Connections open now.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.conns.len()
    }

    /// The application's state of a connection that is open.
    pub fn session(&mut self, id: ConnId) -> Option<&mut S> {
        self.conn_mut(id).and_then(|conn| conn.session.as_mut())
    }

    /// Whether a close of ours is on its way: nothing that is queued from then on goes out.
    #[must_use]
    pub fn is_closing(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| conn.phase == Phase::Closing)
    }

    /// The code of the peer's close, if one has come.
    #[must_use]
    pub fn peer_close_code(&self, id: ConnId) -> Option<u16> {
        self.conn(id)?.peer_close
    }

    /// Every upgraded connection that is not closing.
    #[must_use]
    pub fn open_connections(&self) -> Vec<ConnId> {
        let open = |(index, conn): (usize, &Conn<S>)| {
            (conn.phase == Phase::Open).then_some(ConnId { index: index as u32, generation: conn.generation })
        };
        self.conns.iter().filter_map(open).collect()
    }

    /// The sessions of the connections that are closing.
    pub fn closing_sessions(&mut self) -> impl Iterator<Item = &mut S> {
        let closing = self.conns.iter_mut().filter(|(_, conn)| conn.phase == Phase::Closing);
        closing.filter_map(|(_, conn)| conn.session.as_mut())
    }

    /// Bounds the messages this connection may send, in bytes over all fragments.
    pub fn limit_messages(&mut self, id: ConnId, limit_bytes: usize) {
        if let Some(conn) = self.conn_mut(id) {
            conn.limit_bytes = u32::try_from(limit_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Queues whole frames for this connection alone, after what is queued already.
    pub fn queue(&mut self, id: ConnId, frames: Vec<u8>) {
        self.push(id, Chunk::Own(frames));
    }

    /// Queues one text frame of three parts. However many wait for a long `common`, it is in memory once.
    pub fn queue_text(&mut self, id: ConnId, before: &[u8], common: &Arc<str>, after: &[u8]) {
        self.push(id, Chunk::text(before, common, after));
    }

    /// Queues a page of a replay.
    pub fn queue_page(&mut self, id: ConnId, mut frames: Vec<u8>) {
        // It counts by its length, and dozens of compressed or filtered ones may wait.
        if frames.capacity() > 2 * frames.len() {
            frames.shrink_to_fit();
        }
        self.push(id, Chunk::Page(frames));
    }

    fn push(&mut self, id: ConnId, chunk: Chunk) {
        self.finish_partial_frame(id);
        if let Some(conn) = self.conn_mut(id)
            && conn.phase != Phase::Closing
        {
            conn.push(chunk);
            self.list(id);
        }
    }

    /// Queues a ping or a pong; for a connection that is closing only while there are rows before its close to go ahead of.
    pub(crate) fn push_control(&mut self, id: ConnId, opcode: u8, payload: &[u8]) {
        self.finish_partial_frame(id);
        if let Some(conn) = self.conn_mut(id)
            && (conn.phase == Phase::Open || conn.unbegun_rows().is_some())
        {
            let mut bytes = Vec::with_capacity(payload.len() + 2);
            frame::push_frame(&mut bytes, opcode, payload);
            conn.push_control(bytes);
            self.list(id);
        }
    }

    /// Where a subscriber has taken part of a feed's frame, the rest of it goes before anything else.
    pub(crate) fn finish_partial_frame(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        let Some((feed, slot)) = conn.sub else { return };
        let feed = &mut self.feeds[feed as usize];
        let slot = &mut feed.slots[slot as usize];
        let boundary = feed.ring.boundary_after(slot.position);
        if boundary > slot.position {
            debug_assert!(conn.out.is_empty(), "bytes of its own wait for a frame boundary");
            for run in feed.ring.runs(slot.position, boundary) {
                conn.push(Chunk::Shared(run));
            }
            conn.owed = conn.out.len();
            slot.position = boundary;
            self.list(id);
        }
    }

    /// Puts a connection with bytes of its own on the list of the flush.
    pub(crate) fn list(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(|conn| conn.generation == id.generation) else {
            return;
        };
        // Nothing would ever say that its own bytes are out: an empty page, say.
        if conn.is_idle() {
            return;
        }
        if let Some((feed, slot)) = conn.sub {
            self.feeds[feed as usize].slots[slot as usize].flags |= OWN_BYTES;
        }
        if !conn.listed && !conn.blocked {
            conn.listed = true;
            self.listed.push(id);
        }
        self.wake_flush();
    }

    pub(crate) fn list_feed(&mut self, feed: u32) {
        let found = &mut self.feeds[feed as usize];
        if !found.listed {
            found.listed = true;
            self.listed_feeds.push_back(feed);
        }
        self.wake_flush();
    }

    /// Asks for a turn of the shard: [`crate::App::heard`] is called at its beginning.
    pub fn wake_flush(&mut self) {
        self.turn_wanted = true;
    }

    /// Asks for [`crate::App::alarm`] at that time or soon after, unless it comes sooner anyway.
    pub fn wake_at(&mut self, at: Instant) {
        self.alarm = Some(self.alarm.map_or(at, |before| before.min(at)));
    }

    /// Has the shard look after a connection.
    pub(crate) fn wake(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id)
            && !conn.woken
        {
            conn.woken = true;
            self.woken.push(id);
        }
    }

    /// Stops reading from the peer; what it sends waits in the kernel.
    pub fn pause_reading(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.paused = true;
        }
    }

    /// Has others read before the next message of this peer: its last one took much longer than its size lets expect.
    pub fn yield_reading(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.yields = true;
        }
    }

    /// Reads on, first what was kept.
    pub fn resume_reading(&mut self, id: ConnId) {
        let now_s = self.now_s();
        if let Some(conn) = self.conn_mut(id)
            && conn.paused
        {
            (conn.paused, conn.resumed) = (false, true);
            conn.intake.since_s = now_s;
            self.wake(id);
        }
    }

    /// Closes with a code and a reason (at most 123 bytes) after what is queued, and leaves the feed.
    pub fn close(&mut self, id: ConnId, code: u16, reason: &str) {
        self.finish_partial_frame(id);
        self.unsubscribe(id);
        self.begin_close(id, code, reason);
    }

    /// The same, but what its feed has for the connection goes before, unless it is held.
    pub fn close_behind_feed(&mut self, id: ConnId, code: u16, reason: &str) {
        match self.conn(id).and_then(|conn| conn.sub).map(|(feed, slot)| (&self.feeds[feed as usize], slot)) {
            Some((found, slot)) if found.slots[slot as usize].flags & HELD == 0 => {
                let accepted_frames = found.ring.retained_frames();
                self.drop_lagging(Lagging { conn: id, held: false, accepted_frames }, code, reason);
            }
            _ => self.close(id, code, reason),
        }
    }

    /// The same, but a subscriber that is dropped still gets the frames that were accepted for it, after its
    /// replay if it has not had it all; see [`Engine::release`].
    pub fn drop_lagging(&mut self, lagging: Lagging, code: u16, reason: &str) {
        let id = lagging.conn;
        self.finish_partial_frame(id);
        let Some((feed, slot)) = self.conn(id).and_then(|conn| conn.sub) else { return };
        let feed = &self.feeds[feed as usize];
        let position = feed.slots[slot as usize].position;
        let runs = feed.ring.runs(position, feed.ring.advance(position, lagging.accepted_frames));
        self.unsubscribe(id);
        let Some(conn) = self.conn_mut(id) else { return };
        if lagging.held {
            let mut tail: Vec<Chunk> = runs.into_iter().map(Chunk::Shared).collect();
            let mut close = Vec::new();
            frame::push_close(&mut close, code, reason);
            tail.push(Chunk::Own(close));
            conn.tail = Some(tail.into_boxed_slice());
            conn.sent_close = Some(code);
        } else {
            for run in runs {
                conn.push(Chunk::Shared(run));
            }
            self.begin_close(id, code, reason);
        }
    }

    fn begin_close(&mut self, id: ConnId, code: u16, reason: &str) {
        let timeout_s = self.settings.close_timeout_s;
        let deadline_s = self.wheel.now_s() + timeout_s;
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.phase == Phase::Closing {
            return;
        }
        let mut close = Vec::new();
        frame::push_close(&mut close, code, reason);
        conn.push(Chunk::Own(close));
        conn.tail = None;
        conn.phase = Phase::Closing;
        conn.sent_close = Some(code);
        conn.deadline_s = deadline_s;
        conn.paused = false;
        self.wake(id);
        self.wheel.set(id, deadline_s);
        self.list(id);
    }

    /// Answers the peer's close with its code and reason: what has not begun is forgotten except frames of its own,
    /// and the connection ends when the echo is out.
    pub fn echo_close(&mut self, id: ConnId) {
        self.finish_partial_frame(id);
        self.unsubscribe(id);
        let Some(conn) = self.conn_mut(id) else { return };
        let code = conn.peer_close.unwrap_or(1005);
        let reason = std::mem::take(&mut conn.peer_reason);
        conn.discard_queued(true);
        self.begin_close(id, if code == 1005 { 1000 } else { code }, &reason);
    }

    /// Ends a connection at once, without a word.
    pub fn abort(&mut self, id: ConnId) {
        let code = self.conn(id).and_then(|conn| conn.sent_close);
        self.remove(id, code.map_or(Ended::TimedOut, Ended::Closed));
    }

    pub(crate) fn remove(&mut self, id: ConnId, ended: Ended) {
        if self.conn(id).is_none() {
            return;
        }
        self.unsubscribe(id);
        let mut conn = self.conns.remove(id.index as usize);
        crate::cipher::farewell(&mut conn);
        self.counts.tls_shard_connections -= u64::from(conn.secured.is_some());
        self.counts.tls_kernel_connections -= u64::from(conn.kernel.is_some());
        self.gone.push((id, conn.room_watched));
        // Whoever was sent away and goes without a word has not left of its own accord.
        let sent_away = conn.sent_close.filter(|_| ended == Ended::Peer && conn.peer_close.is_none());
        let why = if conn.missed_pong { Ended::TimedOut } else { sent_away.map_or(ended, Ended::Closed) };
        self.ended.push((id, conn.session.take(), why));
        if ended == Ended::Peer && conn.peer_close.is_some() {
            self.lingering.keep(conn.socket, self.wheel.now_s());
        }
        self.wake_flush();
    }
}
