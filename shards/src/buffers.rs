//! The bound on what the connections of a shard hold for themselves: [`max_shard_buffer_bytes`](crate::Settings), each way.
//!
//! One connection may hold a megabyte or two, and there may be tens of thousands. Below the bound nothing here has any effect.
//!
//! Beyond it, what goes out (pages of replays, replies, pongs) is queued in small portions. What comes in is read in small portions,
//! and whoever is in the middle of a larger message waits for its turn: a few finish theirs at a time, while the rest of the others'
//! stays in the kernel. A peer could sit on half a message for ever, so while somebody waits, that has a deadline.

use std::collections::VecDeque;

use crate::conn::{Conn, ConnId, Phase};
use crate::engine::Engine;
use crate::meter::{Charge, Meter};

/// The small portion: messages up to this size never wait.
pub(crate) const SMALL_BYTES: usize = 16 * 1024;

/// Bytes of one page of a replay.
pub const PAGE_BYTES: usize = 256 * 1024;

/// What the connections of a shard hold together.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    /// Bytes that were read and not passed on.
    pub(crate) incoming: Meter,
    /// Bytes that are queued for one connection alone, or being read from the log for it.
    pub(crate) outgoing: Meter,
    /// What the messages of those who have a turn may come to.
    turns: Meter,
    /// Who waits for one, the first first. Some may have gone, or need none any more.
    waiting: VecDeque<ConnId>,
}

/// A connection's part in [`Buffers::incoming`].
#[derive(Debug)]
pub(crate) struct Intake {
    held: Charge,
    /// Its part in the turns; nothing unless it has one.
    turn: Charge,
    /// Whether the message that it had the turn for is whole.
    has_finished: bool,
    pub(crate) waits: bool,
    /// The size of its last message, which the application may hold as long as it has reading paused.
    last_bytes: u32,
    /// Since when the rest of its message has been awaited, in seconds of the wheel. A pause does not count.
    pub(crate) since_s: u32,
    /// Nor does the time from this second on, in which more of it lies in the socket while others are read.
    put_off_s: Option<u32>,
    /// How often that was so.
    times_put_off: u32,
}

impl Intake {
    /// It has had its part of a round, and has more to be read. That is excused as often as a message can need it, for control
    /// frames may come between the fragments of one without end.
    pub(crate) fn put_off(&mut self, now_s: u32, limit_bytes: u32) {
        self.times_put_off = self.times_put_off.saturating_add(1);
        self.put_off_s = (self.times_put_off <= limit_bytes.div_ceil(SMALL_BYTES as u32)).then_some(now_s);
    }

    /// It is read on.
    pub(crate) fn take_up(&mut self, now_s: u32) {
        if let Some(put_off_s) = self.put_off_s.take() {
            self.since_s = now_s.min(self.since_s + (now_s - put_off_s));
        }
    }
}

impl Buffers {
    pub(crate) fn intake(&self) -> Intake {
        let (held, turn) = (self.incoming.charge(0), self.turns.charge(0));
        Intake {
            held,
            turn,
            has_finished: false,
            waits: false,
            last_bytes: 0,
            since_s: 0,
            put_off_s: None,
            times_put_off: 0,
        }
    }
}

/// How much may be queued for one connection alone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Watermarks {
    /// Above this nothing more is read from the peer.
    pub(crate) high_bytes: usize,
    /// From this on no further page is read for it.
    pub(crate) ahead_bytes: usize,
    /// Below this it counts as drained.
    pub(crate) low_bytes: usize,
    page_bytes: usize,
}

const ROOMY: Watermarks = Watermarks {
    high_bytes: 1024 * 1024,
    ahead_bytes: 2 * PAGE_BYTES,
    low_bytes: PAGE_BYTES / 2,
    page_bytes: PAGE_BYTES,
};
const CRAMPED: Watermarks = Watermarks {
    high_bytes: 2 * SMALL_BYTES,
    ahead_bytes: SMALL_BYTES,
    low_bytes: SMALL_BYTES,
    page_bytes: SMALL_BYTES,
};

impl<S> Engine<S> {
    /// Bytes that were read from peers and are not passed on yet.
    #[must_use]
    pub fn incoming_bytes(&self) -> u64 {
        self.buffers.incoming.bytes()
    }

    /// Bytes that are queued for single connections, or [reserved](Engine::reserve_page) for them.
    #[must_use]
    pub fn outgoing_bytes(&self) -> u64 {
        self.buffers.outgoing.bytes()
    }

    pub(crate) fn watermarks(&self) -> Watermarks {
        if self.outgoing_bytes() > self.settings.max_shard_buffer_bytes { CRAMPED } else { ROOMY }
    }

    /// How large the next page of a replay may be, and the room for it, to be kept until it is queued. `None` if enough is
    /// queued: [`crate::App::drained`] tells when to ask again.
    pub fn reserve_page(&mut self, id: ConnId) -> Option<(usize, Charge)> {
        let marks = self.watermarks();
        let conn = self.conn_mut(id)?;
        conn.want_drained = conn.out_bytes >= marks.ahead_bytes;
        (!conn.want_drained).then(|| (marks.page_bytes, self.buffers.outgoing.charge(marks.page_bytes)))
    }

    fn is_crowded(&self) -> bool {
        self.incoming_bytes() > self.settings.max_shard_buffer_bytes
    }

    /// A message of so many bytes is whole and goes to the application.
    pub(crate) fn passed_on(&mut self, id: ConnId, bytes: usize) {
        let now_s = self.now_s();
        if let Some(Conn { intake, .. }) = self.conn_mut(id) {
            (intake.has_finished, intake.last_bytes, intake.since_s) = (true, bytes as u32, now_s);
            intake.times_put_off = 0;
        }
    }

    /// Counts what a connection holds. A turn is for one message, and one that holds little needs none.
    pub(crate) fn count_incoming(&mut self, id: ConnId) {
        let (is_crowded, now_s) = (self.is_crowded(), self.now_s());
        // Request heads are short, and who has not been let in yet is not to make others wait.
        let Some(conn) = self.conn_mut(id).filter(|conn| conn.phase != Phase::Head) else { return };
        let Conn { inbound, intake, paused, .. } = conn;
        if is_crowded {
            inbound.shrink_below(SMALL_BYTES);
        }
        let held_bytes = inbound.kept_bytes() + if *paused { intake.last_bytes as usize } else { 0 };
        if intake.held.bytes() <= SMALL_BYTES {
            intake.since_s = now_s;
        }
        intake.held.set(held_bytes);
        intake.waits &= held_bytes > SMALL_BYTES;
        // Under TLS one read can bring much of the next message along.
        if held_bytes <= SMALL_BYTES || (intake.has_finished && !*paused) {
            intake.turn.set(0);
        }
    }

    /// How many bytes may be read from a connection now, of `most`. `None` if it has to wait; it is woken for its turn.
    pub(crate) fn may_read(&mut self, id: ConnId, most: usize) -> Option<usize> {
        if !self.is_crowded() && self.buffers.waiting.is_empty() {
            return Some(most);
        }
        self.count_incoming(id);
        let intake = &mut self.conn_mut(id)?.intake;
        if intake.held.bytes() <= SMALL_BYTES || intake.turn.bytes() > 0 {
            return Some(SMALL_BYTES);
        }
        if !std::mem::replace(&mut intake.waits, true) {
            self.buffers.waiting.push_back(id);
            self.counts.read_waits_total += 1;
        }
        None
    }

    /// Lets those read on who wait: all if there is room again, else as many as a quarter of the bound is enough for, one at least.
    pub(crate) fn give_turns(&mut self) {
        while let Some(&id) = self.buffers.waiting.front() {
            let (is_crowded, now_s, given_bytes) = (self.is_crowded(), self.now_s(), self.buffers.turns.bytes());
            let room_bytes = (self.settings.max_shard_buffer_bytes / 4).saturating_sub(given_bytes);
            if let Some(Conn { intake, limit_bytes, .. }) = self.conn_mut(id).filter(|conn| conn.intake.waits) {
                if is_crowded {
                    if given_bytes > 0 && u64::from(*limit_bytes) > room_bytes {
                        return;
                    }
                    intake.turn.set(*limit_bytes as usize);
                }
                (intake.waits, intake.has_finished, intake.since_s) = (false, false, now_s);
                self.wake(id);
            }
            self.buffers.waiting.pop_front();
        }
    }

    /// Who has had its time for the message that it is in the middle of, if others wait for room.
    pub(crate) fn unfinished(&self) -> Vec<ConnId> {
        if self.buffers.waiting.is_empty() {
            return Vec::new();
        }
        let is_late = |conn: &Conn<S>| {
            let Intake { held, since_s, put_off_s, .. } = &conn.intake;
            let is_over = put_off_s.unwrap_or(self.now_s()) > since_s + self.settings.head_timeout_s;
            !conn.is_unheard() && held.bytes() > SMALL_BYTES && is_over
        };
        let late = self.conns.iter().filter(|(_, conn)| is_late(conn));
        late.map(|(index, conn)| ConnId { index: index as u32, generation: conn.generation }).collect()
    }
}

#[cfg(test)]
mod tests;
