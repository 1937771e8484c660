//! Compressed frames, made once for all who take them (permessage-deflate, RFC 7692).
//!
//! A compressed frame refers to what its peer has inflated before, which is why servers usually compress every frame for every
//! connection. Here a feed has another one beside it, with the same frames compressed by one compressor that forgets what it
//! has seen every [`MEMORY_FRAMES`] frames. Whoever joins gets frames as they are until then, which every peer has to
//! understand and which do not enter its window. From there on the compressed ones refer to nothing that it has not had, and
//! are the same bytes for everybody.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flate2::{Compress, Compression, FlushCompress};
use streamcast_proto::frame;
use streamcast_sys::manner::give_way;

use crate::chunk::Chunk;
use crate::conn::ConnId;
use crate::engine::{Engine, FeedId, HELD, INFLATES, Lagging, Slot};
use crate::extension::WINDOW_BITS;
use crate::meter::Charge;
use crate::pace::Feed;

/// Frames after which a compressor forgets, so that others can join. Trades come out at 3.8 times less than they were, and at 3.9
/// with four times as many.
const MEMORY_FRAMES: u32 = 256;

/// Feeds of a shard that have a compressor at once, some 200 KiB each. Subscribers of others get their frames as they are.
const MAX_DEFLATED_FEEDS: usize = 64;

/// Compressing may take this part of a shard's time, and so much at once; frames go as they are beyond that.
const SHARE: i64 = 4;
const MOST_AT_ONCE_NS: i64 = 5_000_000;

/// A feed that took longer than this for its last [`MEMORY_FRAMES`], and at most so many bytes, is compressed with more care:
/// that makes a seventh less of trades and takes ten times as long, 4 µs a frame.
const UNHURRIED: Duration = Duration::from_millis(100);
const UNHURRIED_BYTES: usize = 64 * 1024;

/// A frame larger than this is compressed quickly all the same, and one larger than the other goes as it is: compressing it would
/// keep everybody on the shard waiting.
const CAREFUL_BYTES: usize = 2 * 1024;
const MOST_BYTES: usize = 64 * 1024;

/// Frames, and bytes of them, between two looks at the time.
const PIECE_FRAMES: usize = 64;
const PIECE_BYTES: usize = 8 * 1024;

/// A subscriber changes over if it has at most this left to take of its frames as they are.
const NEAR_BYTES: u64 = 64 * 1024;

/// For somebody who waits, a compressor forgets after so many bytes as well: it would be too far behind after all those frames.
const MEMORY_BYTES: usize = NEAR_BYTES as usize / 2;

/// The reserved bit that says that a message is compressed (RFC 7692 section 6).
const COMPRESSED: u8 = 0x40;

/// What every flushed piece of compressed data ends with, and a frame does without (section 7.2.1).
const TAIL: [u8; 4] = [0, 0, 0xff, 0xff];

/// Bytes that tell a row frame's offset: the header, a bracket, up to 19 digits and a comma.
const BEGINNING_BYTES: usize = 32;

/// Compresses frame after frame for peers that get them all since it last forgot.
struct Compressor {
    compress: Compress,
    packed: Vec<u8>,
    /// Frames and bytes since it forgot, and when that was.
    frames: u32,
    bytes: usize,
    since: Instant,
    is_careful: bool,
    /// Whether frames went past it since then for lack of time. Its own look unhurried then, and care would take more of it.
    was_passed: bool,
}

impl Compressor {
    fn new(now: Instant) -> Self {
        let compress = Compress::new_with_window_bits(Compression::fast(), false, WINDOW_BITS);
        Self { compress, packed: Vec::new(), frames: 0, bytes: 0, since: now, is_careful: false, was_passed: false }
    }

    /// Refers to nothing of before from here on.
    fn forget(&mut self, now: Instant) {
        let unhurried = self.frames >= MEMORY_FRAMES && now.saturating_duration_since(self.since) >= UNHURRIED;
        self.begin(unhurried && !self.was_passed && self.bytes <= UNHURRIED_BYTES);
        (self.since, self.was_passed) = (now, false);
    }

    fn begin(&mut self, carefully: bool) {
        let level = if carefully { Compression::default() } else { Compression::fast() };
        self.compress.reset();
        // Nothing is on its way that the old level would have to finish.
        if self.is_careful != carefully && self.compress.set_level(level).is_err() {
            self.compress = Compress::new_with_window_bits(level, false, WINDOW_BITS);
        }
        (self.frames, self.bytes, self.is_careful) = (0, 0, carefully);
    }

    /// Appends `plain`, a text frame, in its compressed form.
    fn push(&mut self, plain: &[u8], out: &mut Vec<u8>) {
        let payload = frame::payload(plain);
        if payload.len() > MOST_BYTES {
            return out.extend_from_slice(plain);
        }
        if self.is_careful && payload.len() > CAREFUL_BYTES {
            self.begin(false);
        }
        self.frames += 1;
        self.bytes += payload.len();
        self.packed.clear();
        // More than anything that cannot be compressed comes to.
        self.packed.reserve(payload.len() + payload.len() / 4 + 64);
        let done = self.compress.compress_vec(payload, &mut self.packed, FlushCompress::Sync);
        match self.packed.strip_suffix(&TAIL) {
            Some(packed) if done.is_ok() && self.packed.len() < self.packed.capacity() => {
                frame::push_header(out, COMPRESSED | frame::opcode::TEXT, packed.len());
                out.extend_from_slice(packed);
            }
            // What nobody gets must not be referred to.
            _ => {
                self.compress.reset();
                out.extend_from_slice(plain);
            }
        }
    }
}

/// The frames of a page of a replay as a peer gets them that inflates: the first as it is, by which the page can be told, and
/// the others compressed. They refer to nothing outside of the page. Gives way meanwhile.
#[must_use]
pub fn deflate_page(frames: &[u8]) -> Vec<u8> {
    let Some((first, rest)) = frame::split_first(frames) else { return Vec::new() };
    let mut out = Vec::with_capacity(frames.len() / 2);
    out.extend_from_slice(first);
    let mut compressor = Compressor::new(Instant::now());
    for (number, next) in frame::each(rest).enumerate() {
        compressor.push(next, &mut out);
        if number.is_multiple_of(PIECE_FRAMES) {
            give_way();
        }
    }
    out
}

impl Feed {
    /// Its subscribers that can go on with compressed frames now.
    fn joins_deflated(&self) -> Vec<ConnId> {
        let end = self.ring.end();
        let joins = |slot: &&Slot| slot.flags & (INFLATES | HELD) == INFLATES && end - slot.position <= NEAR_BYTES;
        self.slots.iter().filter(joins).map(|slot| slot.conn).collect()
    }
}

/// What a feed of compressed frames has besides these.
pub(crate) struct Deflated {
    compressor: Compressor,
    /// How each of its frames began before it was compressed.
    beginnings: VecDeque<[u8; BEGINNING_BYTES]>,
    /// The bytes of these, which may be several times those of the frames.
    charge: Charge,
}

impl Deflated {
    /// Bytes that are kept besides so many frames.
    pub(crate) fn bytes_beside(frames: usize) -> u64 {
        (frames * BEGINNING_BYTES) as u64
    }

    /// Calls `read` with the beginning of what the frame was before which there are `behind` frames to the end.
    pub(crate) fn with_beginning<R>(&self, behind: usize, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let at = self.beginnings.len().checked_sub(behind)?;
        self.beginnings.get(at).map(|beginning| read(beginning))
    }

    /// Forgets the beginnings of all but the last `frames`.
    pub(crate) fn retain_last(&mut self, frames: usize) {
        self.beginnings.drain(..self.beginnings.len().saturating_sub(frames));
        self.charge.set(self.beginnings.len() * BEGINNING_BYTES);
        if self.beginnings.is_empty() && self.beginnings.capacity() > 1024 {
            self.beginnings.shrink_to(64);
        }
    }
}

/// How much time is left for compressing.
#[derive(Debug)]
struct Allowance {
    /// In nanoseconds; less than none if the last piece took longer than there was.
    left_ns: i64,
    seen: Instant,
}

impl Allowance {
    /// Books the time since the last look, which went into compressing or did not. Says whether some is left.
    fn look(&mut self, now: Instant, compressed: bool) -> bool {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.seen, now));
        let passed_ns = i64::try_from(passed.as_nanos()).unwrap_or(i64::MAX);
        self.left_ns = match compressed {
            // No piece takes longer: the rest was a stall, after which there is most to compress.
            true => self.left_ns.saturating_sub(passed_ns).max(-MOST_AT_ONCE_NS),
            false => self.left_ns.saturating_add(passed_ns / SHARE).min(MOST_AT_ONCE_NS),
        };
        self.left_ns > 0
    }
}

/// What the compressed feeds of a shard share.
pub(crate) struct Deflating {
    feeds: usize,
    allowance: Allowance,
    /// The frames that are being compressed, and their ends.
    frames: Vec<u8>,
    ends: Vec<u32>,
}

impl Deflating {
    pub(crate) fn new(now: Instant) -> Self {
        let allowance = Allowance { left_ns: MOST_AT_ONCE_NS, seen: now };
        Self { feeds: 0, allowance, frames: Vec::new(), ends: Vec::new() }
    }
}

impl<S> Engine<S> {
    /// Whether the peer takes compressed frames.
    #[must_use]
    pub fn inflates(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| conn.inflates)
    }

    /// Whether the feed keeps so much for a held peer that inflates, that it might not come to change over. On a way that carries
    /// the stream only compressed it would never catch up then.
    #[must_use]
    pub fn is_late_for_deflated(&self, id: ConnId) -> bool {
        self.conn(id).filter(|conn| conn.inflates).and_then(|conn| conn.sub).is_some_and(|(feed, slot)| {
            let found = &self.feeds[feed as usize];
            found.ring.end() - found.slots[slot as usize].position > NEAR_BYTES / 4
        })
    }

    /// The feed of compressed frames beside `feed`, if anybody takes them. Those who wait for it join whenever it forgets.
    pub(crate) fn deflated_beside(&mut self, feed: u32) -> Option<u32> {
        let found = self.feeds.get(feed as usize)?;
        if found.beside.is_none() && (!found.has_inflating || self.deflating.feeds >= MAX_DEFLATED_FEEDS) {
            return None;
        }
        let there = found.beside.map(|beside| &self.feeds[beside as usize]);
        let followed = there.filter(|there| !there.slots.is_empty()).and_then(|there| there.deflated.as_ref());
        let young = followed.map(|deflated| &deflated.compressor).filter(|it| it.frames < MEMORY_FRAMES);
        if young.is_some_and(|compressor| compressor.bytes < MEMORY_BYTES || !found.has_inflating) {
            return found.beside;
        }
        let joins = found.joins_deflated();
        if young.is_some() && joins.is_empty() {
            return found.beside;
        }
        if followed.is_none() && joins.is_empty() {
            self.look_for_inflating(feed);
            return None;
        }
        let now = Instant::now();
        let beside = match found.beside {
            Some(beside) => beside,
            None => {
                let deflated = Deflated {
                    compressor: Compressor::new(now),
                    beginnings: VecDeque::new(),
                    charge: self.meter.charge(0),
                };
                let mut made = Feed::new(found.limits, self.meter.clone());
                made.deflated = Some(Box::new(deflated));
                let beside = self.feeds.insert(made) as u32;
                self.feeds[feed as usize].beside = Some(beside);
                self.deflating.feeds += 1;
                beside
            }
        };
        self.feeds[beside as usize].deflated.as_mut()?.compressor.forget(now);
        joins.into_iter().for_each(|id| self.change_over(id, beside));
        self.look_for_inflating(feed);
        Some(beside)
    }

    fn look_for_inflating(&mut self, feed: u32) {
        let found = &mut self.feeds[feed as usize];
        found.has_inflating = found.slots.iter().any(|slot| slot.flags & INFLATES != 0);
    }

    /// Has a subscriber go on with the next frame in the feed `to`. What it has not taken of its present one is its own.
    fn change_over(&mut self, id: ConnId, to: u32) {
        self.finish_partial_frame(id);
        let Some(conn) = self.conns.get_mut(id.index as usize) else { return };
        let Some((from, slot)) = conn.sub else { return };
        let found = &mut self.feeds[from as usize];
        let end = found.ring.end();
        let position = std::mem::replace(&mut found.slots[slot as usize].position, end);
        found.ring.runs(position, end).into_iter().for_each(|run| conn.push(Chunk::Shared(run)));
        self.subscribe(id, FeedId(to), false);
        self.list(id);
    }

    /// Appends frames to a feed of compressed ones; see [`Engine::append`].
    pub(crate) fn append_deflated(&mut self, beside: u32, bytes: &[u8], ends: &[u32]) -> Vec<Lagging> {
        let Some(deflated) = &mut self.feeds[beside as usize].deflated else { return Vec::new() };
        let Deflating { allowance, frames, ends: packed_ends, .. } = &mut self.deflating;
        let (mut start, mut looked_at) = (0, (0, 0));
        let mut has_time = allowance.look(Instant::now(), false);
        for (number, end) in ends.iter().map(|end| *end as usize).enumerate() {
            let plain = &bytes[start..end];
            let mut beginning = [0; BEGINNING_BYTES];
            let known = plain.len().min(BEGINNING_BYTES);
            beginning[..known].copy_from_slice(&plain[..known]);
            deflated.beginnings.push_back(beginning);
            if has_time {
                deflated.compressor.push(plain, frames);
                if number - looked_at.0 >= PIECE_FRAMES || end - looked_at.1 >= PIECE_BYTES || number + 1 == ends.len()
                {
                    has_time = allowance.look(Instant::now(), true);
                    looked_at = (number, end);
                }
            } else {
                frames.extend_from_slice(plain);
                deflated.compressor.was_passed = true;
                self.counts.undeflated_frames_total += 1;
            }
            packed_ends.push(frames.len() as u32);
            start = end;
        }
        deflated.charge.add(ends.len() * BEGINNING_BYTES);
        self.counts.deflate_read_bytes_total += bytes.len() as u64;
        self.counts.deflate_made_bytes_total += frames.len() as u64;
        let (mut frames, mut ends) = (std::mem::take(frames), std::mem::take(packed_ends));
        let lagging = self.append_to(beside, &frames, &ends);
        frames.clear();
        ends.clear();
        // A large block should not hold its memory for ever.
        frames.shrink_to(64 * 1024);
        ends.shrink_to(1024);
        (self.deflating.frames, self.deflating.ends) = (frames, ends);
        lagging
    }

    /// Ends the feed of compressed frames beside `feed` if nobody takes them, or waits for them.
    pub(crate) fn tidy_beside(&mut self, feed: u32) {
        let Some(beside) = self.feeds.get(feed as usize).and_then(|found| found.beside) else { return };
        self.look_for_inflating(feed);
        if !self.feeds[feed as usize].has_inflating && self.drop_feed(beside) {
            self.deflating.feeds -= 1;
            self.feeds[feed as usize].beside = None;
        }
    }
}

#[cfg(test)]
mod tests;
