//! Mirrors a feed into a ring, which its local subscribers read instead of their sockets.
//!
//! An attached subscriber stays in its feed, and the ring takes the place of its socket buffer. Before any other output,
//! and when it leaves the feed, a detach frame in the ring returns it to the socket. So the application does not need to
//! know which of the two carries a frame.
//!
//! A mapping cannot be revoked. A ring is therefore given only to those who were subscribed before its first row, and is
//! replaced after one of them has left.

use std::collections::VecDeque;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::{Duration, Instant};

use streamcast_proto::{ControlMessage, OPCODE_DETACH, RingNotice, frame_opcode, iter_frames, push_frame};
use streamcast_ring::{BroadcastWriter, send_with_file};

use crate::connection::state::{ConnId, Connection, ConnectionPhase};
use crate::engine::{ATTACHED, BLOCKED, FeedId, HELD, PRIVATE_OUTPUT, ShardEngine};
use crate::net::peer::is_unix_socket;

/// Capacity of a feed's ring. A batch of more than half of it goes over the sockets.
const RING_BYTES: u64 = 8 << 20;

/// Least size of a section, which is the unit in which a ring is searched for erased rows.
const SECTION_BYTES: u64 = 16 << 10;

/// Interval between the attempts to attach waiting subscribers.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(1);

/// Every detach frame wakes the other readers, so one subscriber is attached at most this often in a second.
const MAX_ATTACHMENTS_PER_S: u8 = 8;

pub(crate) struct FeedMirror {
    pub(crate) feed: u32,
    /// Identifies the ring within the shard.
    ring: u64,
    writer: BroadcastWriter,
    file: OwnedFd,
    /// The position in the feed of every attached subscriber.
    position: u64,
    /// The position in the feed of the first row that was written.
    first_row: Option<u64>,
    /// Divides the ring into sections that each start with a row. Ascending, and valid.
    sections: VecDeque<u64>,
    last_ticket: u64,
    /// Number of attached subscribers.
    pub(super) readers: usize,
    /// Whether a subscriber has left with the ring, or one waits that may not see its rows.
    is_stale: bool,
}

impl FeedMirror {
    /// Records that a row is about to be written.
    fn begin_rows(&mut self) {
        let position = self.writer.position();
        if self.sections.back().is_none_or(|last| position - last >= SECTION_BYTES) {
            self.sections.push_back(position);
        }
    }

    fn drop_overwritten_sections(&mut self) {
        while self.sections.pop_front_if(|start| *start < self.writer.first_valid()).is_some() {}
    }

    /// Returns the position after the leading rows that `matches_frame` accepts, or `None` if there are none. The bytes
    /// before the first section cannot be parsed, and count as such rows.
    fn end_of_leading(&mut self, mut matches_frame: impl FnMut(&[u8]) -> bool) -> Option<u64> {
        self.drop_overwritten_sections();
        let ends = self.sections.iter().copied().skip(1).chain([self.writer.position()]);
        let sections: Vec<_> = self.sections.iter().zip(ends).map(|(start, end)| *start..end).collect();
        let starts_with_match = |section: &std::ops::Range<u64>| {
            iter_frames(&self.writer.bytes(section.clone())).next().is_some_and(&mut matches_frame)
        };
        let Some(last) = sections[..sections.partition_point(starts_with_match)].last() else {
            let first = self.sections.front().copied().unwrap_or(self.writer.position());
            return (self.writer.first_valid() > 0).then_some(first);
        };
        let (mut position, mut end) = (last.start, last.start);
        for frame in iter_frames(&self.writer.bytes(last.clone())) {
            position += frame.len() as u64;
            end = if frame_opcode(frame) != OPCODE_DETACH && matches_frame(frame) { position } else { end };
        }
        Some(end)
    }

    fn write_detach(&mut self, ticket: &[u8]) {
        let mut frame = Vec::new();
        push_frame(&mut frame, OPCODE_DETACH, ticket);
        self.writer.write(&frame);
        self.writer.publish(0);
        self.writer.wake();
    }
}

/// The state of a subscriber that can read rings.
#[derive(Debug, Default)]
pub(crate) struct RingSubscriber {
    /// The position in its feed at which it joined.
    joined_at: u64,
    /// The last ring whose file it was sent; 0 for none.
    ring: u64,
    ticket: u64,
    /// The second of its last attachment, and the number of attachments in that second.
    attachments: (u32, u8),
    /// Whether it is among the waiting or deferred subscribers.
    pub(crate) is_listed: bool,
}

/// The outcome of an attempt to attach a subscriber.
enum Attempt {
    Done,
    RetrySoon,
    RetryAfterTick,
}

impl<S> ShardEngine<S> {
    /// Lets a subscriber, or the channels of a carrier, read feeds from rings. Does nothing unless the connection is on
    /// a Unix socket and uncompressed.
    pub fn allow_rings(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id).filter(|conn| is_unix_socket(&conn.socket) && !conn.accepts_deflate) {
            conn.ring_subscriber = Some(Box::default());
        }
    }

    /// Withdraws the leading rows of a feed's ring that `matches_frame` accepts, and then ends the ring. A reader that has
    /// not read them all resumes by replay.
    pub fn withdraw_from_ring(&mut self, feed: FeedId, mut matches_frame: impl FnMut(&[u8]) -> bool) {
        let mut withdraw = |mirror: &mut FeedMirror| {
            let end = (mirror.feed == feed.0).then(|| mirror.end_of_leading(&mut matches_frame)).flatten();
            end.inspect(|end| mirror.writer.withdraw(*end)).is_some()
        };
        self.rings.retired.iter_mut().for_each(|(mirror, _)| _ = withdraw(mirror));
        if self.rings.mirrors.iter_mut().any(withdraw) {
            self.retire_ring(feed.0);
            self.rings.erased_feeds.push(feed.0);
        }
    }

    /// Replaces the rings that a former subscriber may still have mapped. This also happens once per second.
    pub fn retire_stale_rings(&mut self) {
        while let Some(mirror) = self.rings.mirrors.iter().find(|mirror| mirror.is_stale) {
            self.retire_ring(mirror.feed);
        }
    }

    fn mirror_index(&self, feed: u32) -> Option<usize> {
        self.rings.mirrors.iter().position(|mirror| mirror.feed == feed)
    }

    pub(crate) fn retire_ring(&mut self, feed: u32) {
        if let Some(index) = self.mirror_index(feed) {
            self.detach_readers(index);
            let mirror = self.rings.mirrors.swap_remove(index);
            mirror.writer.retire();
            let has_file = |id: &ConnId| {
                self.conn(*id).and_then(|conn| conn.ring_subscriber.as_ref()).is_some_and(|it| it.ring == mirror.ring)
            };
            let readers: Vec<_> = self.feeds[feed as usize].slots.iter().map(|it| it.conn).filter(has_file).collect();
            self.rings.retired.extend((!readers.is_empty()).then_some((mirror, readers)));
        }
    }

    /// Unmaps the retired rings whose readers have gone or have emptied their sockets. Until then, an erasure reaches them.
    pub(super) fn release_retired_rings(&mut self) {
        let mut retired = std::mem::take(&mut self.rings.retired);
        retired.retain_mut(|(mirror, readers)| {
            let is_in_feed = |conn: &&Connection<S>| conn.subscription.is_some_and(|(feed, _)| feed == mirror.feed);
            readers.retain(|id| self.conn(*id).filter(is_in_feed).is_some_and(|conn| conn.unacked_bytes() > 0));
            !readers.is_empty()
        });
        self.rings.retired = retired;
    }

    fn detach_readers(&mut self, index: usize) {
        let mirror = &mut self.rings.mirrors[index];
        mirror.readers = 0;
        mirror.write_detach(&[]);
        let (feed, mut detached) = (mirror.feed, Vec::new());
        for slot in self.feeds[feed as usize].slots.iter_mut().filter(|slot| slot.flags & ATTACHED != 0) {
            slot.flags &= !ATTACHED;
            detached.push(slot.conn);
        }
        detached.into_iter().for_each(|id| self.list_ring_subscriber(id));
        self.schedule_feed(feed);
    }

    /// Has a subscriber attached once it has caught up, if it can read rings.
    pub(crate) fn list_ring_subscriber(&mut self, id: ConnId) {
        if let Some(subscriber) = self.conn_mut(id).and_then(|conn| conn.ring_subscriber.as_mut())
            && !std::mem::replace(&mut subscriber.is_listed, true)
        {
            self.rings.waiting.push(id);
            self.rings.next_attempt = Instant::now();
        }
    }

    /// Records that a subscriber has joined a feed at `position`.
    pub(crate) fn on_feed_joined(&mut self, id: ConnId, position: u64) {
        if let Some(subscriber) = self.conn_mut(id).and_then(|conn| conn.ring_subscriber.as_mut()) {
            subscriber.joined_at = position;
            self.list_ring_subscriber(id);
        }
    }

    /// Returns a subscriber to its socket, if it is attached. `is_leaving` is set if it also leaves its feed.
    pub(crate) fn detach_from_ring(&mut self, id: ConnId, is_leaving: bool) {
        let found = self.conn(id).and_then(|conn| conn.ring_subscriber.as_deref().zip(conn.subscription));
        let Some((&RingSubscriber { ring, ticket, .. }, (feed, slot))) = found else { return };
        let Some(mirror) = self.rings.mirrors.iter_mut().find(|it| it.ring == ring && it.feed == feed) else { return };
        mirror.is_stale |= is_leaving;
        let slot = &mut self.feeds[feed as usize].slots[slot as usize];
        if slot.flags & ATTACHED != 0 {
            slot.flags &= !ATTACHED;
            mirror.readers -= 1;
            mirror.write_detach(&ticket.to_le_bytes());
            self.list_ring_subscriber(id);
        }
    }

    /// Attaches the subscribers that have caught up, and copies each feed's new frames to its ring. Every send phase
    /// begins with this, so no send finds an attached subscriber behind its feed.
    pub(crate) fn write_rings(&mut self) {
        if !self.rings.waiting.is_empty() && Instant::now() >= self.rings.next_attempt {
            for id in std::mem::take(&mut self.rings.waiting) {
                match self.try_attach(id) {
                    Attempt::RetrySoon => self.rings.waiting.push(id),
                    Attempt::RetryAfterTick => self.rings.deferred.push(id),
                    Attempt::Done => {
                        let subscriber = self.conn_mut(id).and_then(|conn| conn.ring_subscriber.as_mut());
                        subscriber.into_iter().for_each(|subscriber| subscriber.is_listed = false);
                    }
                }
            }
            self.rings.next_attempt = Instant::now() + ATTEMPT_INTERVAL;
        }
        for index in 0..self.rings.mirrors.len() {
            let mirror = &mut self.rings.mirrors[index];
            let feed = &mut self.feeds[mirror.feed as usize];
            let (start, end) = (std::mem::replace(&mut mirror.position, feed.ring.end()), feed.ring.end());
            if start == end || mirror.readers == 0 {
                continue;
            }
            if end - start > RING_BYTES / 2 {
                self.detach_readers(index);
                continue;
            }
            mirror.begin_rows();
            let mut position = start;
            while let Some(segment) = feed.ring.segment_at(position) {
                position += segment.with_bytes(position, usize::MAX, |bytes| {
                    mirror.writer.write(bytes);
                    bytes.len() as u64
                });
            }
            mirror.writer.publish(feed.ring.lag_frames(start) as u64);
            mirror.writer.wake();
            mirror.first_row.get_or_insert(start);
            mirror.drop_overwritten_sections();
            for slot in feed.slots.iter_mut().filter(|slot| slot.flags & ATTACHED != 0) {
                slot.position = end;
                self.counters.delivered_frames_total += slot.count_delivered(&feed.ring);
            }
        }
    }

    fn try_attach(&mut self, id: ConnId) -> Attempt {
        let now_s = self.now_s();
        let Some(conn) = self.conn(id).filter(|conn| conn.phase == ConnectionPhase::Open) else { return Attempt::Done };
        let Some((subscriber, (feed, slot_index))) = conn.ring_subscriber.as_deref().zip(conn.subscription) else {
            return Attempt::Done;
        };
        let RingSubscriber { joined_at, ring, attachments, .. } = *subscriber;
        let attachments = if attachments.0 == now_s { attachments.1 } else { 0 };
        let (found, channel) = (&self.feeds[feed as usize], conn.channel.as_deref());
        let slot = &found.slots[slot_index as usize];
        // The notice is sent directly, so nothing may be queued before it.
        let is_idle = self.conn(channel.map_or(id, |it| it.carrier)).is_some_and(|it| it.is_idle() && !it.blocked);
        let (position, number) = (slot.position, channel.map(|channel| channel.number));
        if attachments == MAX_ATTACHMENTS_PER_S || self.rings.erased_feeds.contains(&feed) {
            return Attempt::RetryAfterTick;
        }
        if !is_idle || slot.flags & (HELD | BLOCKED | PRIVATE_OUTPUT) != 0 || !found.ring.is_boundary(position) {
            return Attempt::RetrySoon;
        }
        let Some(index) = self.mirror_index(feed).or_else(|| self.create_mirror(feed, position)) else {
            return Attempt::RetryAfterTick;
        };
        let (mirror, conn) = (&mut self.rings.mirrors[index], &mut self.conns[id.index as usize]);
        if mirror.first_row.is_some_and(|first| first < joined_at) {
            mirror.is_stale = true;
            return Attempt::RetryAfterTick;
        }
        // A file in a socket keeps its memory, so a stopped client must not be sent one after another.
        let file = (ring != mirror.ring).then(|| mirror.file.as_fd());
        if position != mirror.position || file.is_some() && ring != 0 && conn.unacked_bytes() > 0 {
            return Attempt::RetrySoon;
        }
        mirror.last_ticket += 1;
        let (ticket, position, messages) = (mirror.last_ticket, mirror.writer.position(), mirror.writer.messages());
        let notice = ControlMessage::Ring(RingNotice { id: number, file: file.is_some(), position, messages, ticket });
        // A Unix socket takes so short a message whole or not at all.
        if send_with_file(&conn.socket, &notice.frame(), file).is_err() {
            return Attempt::RetryAfterTick;
        }
        let (ring, attachments) = (mirror.ring, (now_s, attachments + 1));
        conn.ring_subscriber =
            Some(Box::new(RingSubscriber { joined_at, ring, ticket, attachments, is_listed: false }));
        self.feeds[feed as usize].slots[slot_index as usize].flags |= ATTACHED;
        mirror.readers += 1;
        Attempt::Done
    }

    fn create_mirror(&mut self, feed: u32, position: u64) -> Option<usize> {
        let rings = &mut self.rings;
        let (writer, file) = rings.allocate(|allocator| allocator.broadcast(RING_BYTES))?;
        rings.last_ring += 1;
        rings.mirrors.push(FeedMirror {
            feed,
            ring: rings.last_ring,
            writer,
            file,
            position,
            first_row: None,
            sections: VecDeque::new(),
            last_ticket: 0,
            readers: 0,
            is_stale: false,
        });
        Some(rings.mirrors.len() - 1)
    }
}
