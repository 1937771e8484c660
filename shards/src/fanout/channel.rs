//! Channels: connections that share the socket of another one, their carrier.
//!
//! A channel has its own session, output queue and feed, and is closed by itself. It never writes to the socket. When the
//! carrier has sent its output, it takes whole frames from its channels in turn, so that one send serves them all.
//! Each run of a channel's frames follows a selector: a text frame with the channel's number.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use streamcast_proto::{ControlMessage, OPCODE_TEXT, push_close_frame, push_frame};

use super::flush::MAX_SEND_BYTES;
use crate::connection::chunk::OutputQueueEntry;
use crate::connection::state::{ConnId, Connection, ConnectionPhase, DisconnectCause};
use crate::engine::{ATTACHED, BLOCKED, HELD, LISTED, ShardEngine};
use crate::net::batch_sender::MAX_BATCH_SENDS;

/// The state of a connection that has channels.
#[derive(Debug, Default)]
pub(crate) struct Carrier {
    channels: Vec<ConnId>,
    /// The channels that have output, in round-robin order. Entries may be stale.
    ready: VecDeque<ConnId>,
    /// The number in the last selector.
    selected: Option<u32>,
    /// Whether the carrier is in the shard's queue of carriers to fill.
    is_listed: bool,
    taken_bytes: u64,
}

/// The state of a connection that is a channel.
#[derive(Debug)]
pub(crate) struct Channel {
    pub(crate) carrier: ConnId,
    pub(crate) number: u32,
    /// Whether the channel is in [`Carrier::ready`].
    is_listed: bool,
    taken_bytes: u64,
}

impl<S> Connection<S> {
    /// Encodes the frame that ends this connection or channel.
    pub(crate) fn close_frame(&self, code: u16, reason: &str) -> OutputQueueEntry {
        let mut frame = Vec::new();
        match self.channel {
            Some(_) => frame = ControlMessage::Closed { code, reason: reason.to_owned() }.frame(),
            None => push_close_frame(&mut frame, code, reason),
        }
        OutputQueueEntry::Private(frame)
    }
}

impl<S> ShardEngine<S> {
    /// Opens a channel of the open connection `carrier`, which must not be in a feed. Returns `None` if that is closing.
    pub fn open_channel(&mut self, carrier: ConnId, number: u32, session: S) -> Option<ConnId> {
        let generation = self.next_generation();
        let conn = self.conn(carrier).filter(|conn| conn.phase == ConnectionPhase::Open)?;
        let mut channel = Connection::new(Rc::clone(&conn.socket), generation, 0, &self.buffers);
        (channel.phase, channel.blocked, channel.peer) = (ConnectionPhase::Open, conn.blocked, conn.peer.clone());
        channel.channel = Some(Box::new(Channel { carrier, number, is_listed: false, taken_bytes: 0 }));
        channel.session = Some(session);
        channel.ring_subscriber = conn.ring_subscriber.is_some().then(Box::default);
        let id = ConnId { index: self.conns.insert(channel) as u32, generation };
        self.conn_mut(carrier)?.carrier.get_or_insert_default().channels.push(id);
        self.channels += 1;
        Some(id)
    }

    /// Gives a channel that is in no feed a new id, so that messages to the old one are dropped. It keeps its output.
    pub fn renew_channel(&mut self, id: ConnId) -> Option<ConnId> {
        let renewed = ConnId { generation: self.next_generation(), ..id };
        let conn = self.conn_mut(id)?;
        let channel = conn.channel.as_mut()?;
        (conn.generation, channel.is_listed) = (renewed.generation, false);
        let carrier = channel.carrier;
        conn.ring_subscriber.iter_mut().for_each(|subscriber| subscriber.is_listed = false);
        *self.carrier_mut(carrier)?.channels.iter_mut().find(|other| **other == id)? = renewed;
        self.schedule_send(renewed);
        Some(renewed)
    }

    /// Returns the number of channels on this shard.
    #[must_use]
    pub fn channels(&self) -> usize {
        self.channels
    }

    /// Returns a channel's part of the bytes that its socket has not delivered, or all of them for another connection.
    /// Makes a system call.
    #[must_use]
    pub fn undelivered_share(&self, id: ConnId) -> u64 {
        let Some(conn) = self.conn(id) else { return 0 };
        let Some(channel) = &conn.channel else { return conn.undelivered_bytes() as u64 };
        let shared = self.conn(channel.carrier).and_then(|it| Some((it.undelivered_bytes(), it.carrier.as_deref()?)));
        let part = |(bytes, carrier): (usize, &Carrier)| {
            bytes as f64 * channel.taken_bytes as f64 / carrier.taken_bytes.max(1) as f64
        };
        conn.out_bytes as u64 + shared.map_or(0.0, part) as u64
    }

    fn carrier_mut(&mut self, id: ConnId) -> Option<&mut Carrier> {
        self.conn_mut(id)?.carrier.as_deref_mut()
    }

    /// Lists a channel that has output with its carrier.
    pub(crate) fn schedule_channel(&mut self, id: ConnId) {
        let channel = self.conn_mut(id).and_then(|conn| conn.channel.as_mut());
        let Some(channel) = channel.filter(|channel| !channel.is_listed) else { return };
        channel.is_listed = true;
        let carrier = channel.carrier;
        if let Some(carrier) = self.carrier_mut(carrier) {
            carrier.ready.push_back(id);
        }
        self.schedule_carrier(carrier);
    }

    /// Lists a carrier to be filled, if it has channels with output and can send.
    pub(crate) fn schedule_carrier(&mut self, id: ConnId) {
        let conn = self.conn_mut(id).filter(|conn| !conn.blocked && conn.is_idle());
        if let Some(carrier) = conn.and_then(|conn| conn.carrier.as_mut())
            && !carrier.ready.is_empty()
            && !std::mem::replace(&mut carrier.is_listed, true)
        {
            self.ready_carriers.push_back(id);
            self.request_iteration();
        }
    }

    /// Fills a batch of carriers, and sends their output. Replay pages wait in the page queue instead.
    pub(crate) fn flush_carriers(&mut self) -> std::io::Result<()> {
        let (started, mut batch) = (Instant::now(), Vec::new());
        for _ in 0..MAX_BATCH_SENDS {
            let Some(id) = self.ready_carriers.pop_front() else { break };
            let Some(conn) = self.conn_mut(id) else { continue };
            conn.carrier.iter_mut().for_each(|carrier| carrier.is_listed = false);
            if conn.blocked || !conn.is_idle() {
                continue;
            }
            let (mut frames, mut has_page) = (Vec::new(), false);
            while frames.len() < MAX_SEND_BYTES
                && let Some(channel) = self.carrier_mut(id).and_then(|carrier| carrier.ready.pop_front())
            {
                has_page |= self.take_output(channel, &mut frames, MAX_SEND_BYTES);
            }
            let Some(conn) = self.conn_mut(id).filter(|_| !frames.is_empty()) else { continue };
            conn.queued_message = true;
            if has_page {
                conn.push(OutputQueueEntry::Page(frames));
                self.schedule_send(id);
            } else {
                conn.push(OutputQueueEntry::Private(frames));
                batch.push(id);
            }
        }
        self.pacer.sends_total += batch.len() as u64;
        self.send_private(batch, MAX_SEND_BYTES)?;
        self.pacer.in_passes += started.elapsed();
        Ok(())
    }

    /// Moves whole frames of a channel to `frames`, until that has about `limit_bytes`. Returns whether they include a
    /// replay page.
    fn take_output(&mut self, id: ConnId, frames: &mut Vec<u8>, limit_bytes: usize) -> bool {
        let Some(channel) = self.conn_mut(id).and_then(|conn| conn.channel.as_mut()) else { return false };
        channel.is_listed = false;
        let (carrier_id, number, before) = (channel.carrier, channel.number, frames.len());
        if self.carrier_mut(carrier_id).is_some_and(|carrier| carrier.selected != Some(number)) {
            push_frame(frames, OPCODE_TEXT, number.to_string().as_bytes());
        }
        let (conn, start) = (&mut self.conns[id.index as usize], frames.len());
        let (mut has_page, mut needs_attention) = (false, !conn.out.is_empty());
        while (frames.len() == start || frames.len() < limit_bytes)
            && let Some(entry) = conn.out.front()
        {
            let (first, length) = (frames.len(), entry.len());
            has_page |= matches!(entry, OutputQueueEntry::Page(_));
            while frames.len() - first < length {
                entry.with_bytes(frames.len() - first, length, |bytes| frames.extend_from_slice(bytes));
            }
            conn.advance_out(length);
        }
        if let Some((index, slot)) = conn.subscription {
            let feed = &mut self.feeds[index as usize];
            let slot = &mut feed.slots[slot as usize];
            slot.flags &= !LISTED;
            if slot.flags & (HELD | ATTACHED) == 0 && conn.out.is_empty() {
                let room_bytes = limit_bytes.saturating_sub(frames.len()).max(1) as u64;
                let end = feed.ring.boundary_after(slot.position.saturating_add(room_bytes).min(feed.ring.end()));
                while slot.position < end
                    && let Some(segment) = feed.ring.segment_at(slot.position)
                {
                    slot.position += segment.with_bytes(slot.position, (end - slot.position) as usize, |bytes| {
                        frames.extend_from_slice(bytes);
                        bytes.len() as u64
                    });
                }
                self.counters.delivered_frames_total += slot.count_delivered(&feed.ring);
                needs_attention |= end < feed.ring.end();
                feed.note_position(end);
                if !std::mem::replace(&mut feed.needs_trim, true) {
                    self.untrimmed_feeds.push(index);
                }
            }
        }
        let taken_bytes = (frames.len() - start) as u64;
        conn.channel.iter_mut().for_each(|channel| channel.taken_bytes += taken_bytes);
        match self.carrier_mut(carrier_id).filter(|_| taken_bytes > 0) {
            Some(carrier) => {
                (carrier.selected, carrier.taken_bytes) = (Some(number), carrier.taken_bytes + taken_bytes)
            }
            None => frames.truncate(before),
        }
        if needs_attention {
            self.after_private_output(id);
        }
        has_page
    }

    /// Frees the frames that carriers have taken.
    pub(crate) fn trim_taken_frames(&mut self) {
        for index in self.untrimmed_feeds.drain(..) {
            if let Some(feed) = self.feeds.get_mut(index as usize) {
                feed.needs_trim = false;
                feed.trim();
            }
        }
    }

    /// Passes the state of a carrier's socket on to its channels, whose backlog limits depend on it.
    pub(crate) fn set_channels_blocked(&mut self, id: ConnId, is_blocked: bool) {
        let Some(carrier) = self.conn_mut(id).and_then(|conn| conn.carrier.take()) else { return };
        for channel in &carrier.channels {
            let conn = &mut self.conns[channel.index as usize];
            conn.blocked = is_blocked;
            if let Some((feed, slot)) = conn.subscription {
                let flags = &mut self.feeds[feed as usize].slots[slot as usize].flags;
                *flags = if is_blocked { *flags | BLOCKED } else { *flags & !BLOCKED };
            }
        }
        self.conns[id.index as usize].carrier = Some(carrier);
    }

    /// Removes the channels of a carrier. The queued output of those that `keeps_output` selects moves to the carrier.
    fn end_channels(&mut self, id: ConnId, keeps_output: impl Fn(&Connection<S>) -> bool, cause: DisconnectCause) {
        let mut frames = Vec::new();
        while let Some(&channel) = self.carrier_mut(id).and_then(|carrier| carrier.channels.last()) {
            self.unsubscribe(channel);
            if self.conn(channel).is_some_and(&keeps_output) {
                self.take_output(channel, &mut frames, usize::MAX);
            }
            self.remove(channel, cause);
        }
        if let Some(conn) = self.conn_mut(id) {
            conn.push(OutputQueueEntry::Page(frames));
        }
    }

    /// Removes the channels of a carrier, and appends all their queued output to its own.
    pub fn drain_channels(&mut self, id: ConnId) {
        self.end_channels(id, |_| true, DisconnectCause::HandedOff);
    }

    /// Removes the channels of a carrier that is being closed. Those that were closed before keep their last frames.
    pub(crate) fn close_channels(&mut self, id: ConnId, code: u16) {
        let is_read = self.conn(id).is_some_and(|conn| conn.peer_close.is_none() && !conn.missed_pong);
        self.end_channels(id, |it| is_read && it.phase == ConnectionPhase::Closing, DisconnectCause::Closed(code));
    }

    /// Removes the channels of a carrier whose socket is gone.
    pub(crate) fn drop_channels(&mut self, id: ConnId, cause: DisconnectCause) {
        self.end_channels(id, |_| false, cause);
    }

    /// Takes a channel that has left the slab from its carrier, and reports its end.
    pub(crate) fn on_channel_removed(
        &mut self,
        id: ConnId,
        carrier: ConnId,
        session: Option<S>,
        cause: DisconnectCause,
    ) {
        if let Some(carrier) = self.carrier_mut(carrier)
            && let Some(position) = carrier.channels.iter().rposition(|other| *other == id)
        {
            carrier.channels.swap_remove(position);
        }
        self.channels -= 1;
        self.ended_channels.extend(session.map(|session| (id, session, cause)));
        self.request_iteration();
    }
}
