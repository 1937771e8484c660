//! Shared permessage-deflate (RFC 7692): frames are compressed once for all subscribers.
//!
//! A compressed frame refers to earlier data in the peer's window, so servers usually compress per connection. Here
//! each feed can have a companion feed of the same frames, compressed by one compressor that resets its context every
//! [`RESET_INTERVAL_FRAMES`] frames. A new subscriber receives uncompressed frames, which do not enter its window,
//! until the next reset. It then switches to the companion feed and receives the same bytes as every other subscriber.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flate2::{Compress, Compression, FlushCompress};
use streamcast_proto::{OPCODE_TEXT, frame_payload, iter_frames, push_frame_header, split_first_frame};
use streamcast_sys::throttle;

use super::pace::BroadcastFeed;
use crate::connection::chunk::OutputQueueEntry;
use crate::connection::state::ConnId;
use crate::engine::{ACCEPTS_DEFLATE, FeedId, FeedSubscriberEntry, HELD, LaggingSubscriber, ShardEngine};
use crate::meter::MemoryUsageGuard;
use crate::websocket::extension::WINDOW_BITS;

/// Number of frames between resets of a feed's shared deflate compressor; new subscribers can join the compressed feed
/// only at a reset. Sample trade data compresses 3.8:1, and only 3.9:1 with a four times longer interval.
const RESET_INTERVAL_FRAMES: u32 = 256;

/// Maximum number of compressors per shard, at about 200 KiB each. Further feeds are sent uncompressed.
const MAX_DEFLATED_FEEDS: usize = 64;

/// A shard's compression time budget grows by 1/N of the time it spends not compressing, up to `MAX_BURST_NS`. When the
/// budget is spent, frames are sent uncompressed.
const CPU_SHARE_DIVISOR: i64 = 4;
const MAX_BURST_NS: i64 = 5_000_000;

/// A feed uses a higher compression level if its last [`RESET_INTERVAL_FRAMES`] took at least this long and had at most
/// `SLOW_FEED_MAX_BYTES`. On sample trade data the output is a seventh smaller and takes ten times as long, 4 µs per
/// frame.
const SLOW_FEED_INTERVAL: Duration = Duration::from_millis(100);
const SLOW_FEED_MAX_BYTES: usize = 64 * 1024;

/// Larger frames always use the fast compression level. Frames above `MAX_COMPRESSED_FRAME_BYTES` are not compressed,
/// because that would stall the shard.
const MAX_HIGH_LEVEL_FRAME_BYTES: usize = 2 * 1024;
const MAX_COMPRESSED_FRAME_BYTES: usize = 64 * 1024;

/// The shard checks its CPU time budget for compression after compressing this many frames, or `CLOCK_CHECK_BYTES`
/// bytes.
const CLOCK_CHECK_FRAMES: usize = 64;
const CLOCK_CHECK_BYTES: usize = 8 * 1024;

/// A subscriber switches to the compressed feed only if it is at most this many bytes behind.
const MAX_SWITCH_LAG_BYTES: u64 = 64 * 1024;

/// While a subscriber waits for a compressor reset so that it can join a compressed feed, a reset is also forced after
/// this many bytes. With large rows, it would otherwise fall too far behind to join.
const RESET_INTERVAL_BYTES: usize = MAX_SWITCH_LAG_BYTES as usize / 2;

/// The RSV1 header bit, which marks a compressed message (RFC 7692 section 6).
const RSV1_COMPRESSED: u8 = 0x40;

/// Trailer of a deflate sync flush, which is stripped from each frame (RFC 7692 section 7.2.1).
const SYNC_FLUSH_TRAILER: [u8; 4] = [0, 0, 0xff, 0xff];

/// Frame prefix long enough to contain the row offset: header, bracket, up to 19 digits and a comma.
const FRAME_PREFIX_BYTES: usize = 32;

/// Deflate compressor for a sequence of frames. Peers must receive every frame since the last context reset.
struct FrameCompressor {
    compress: Compress,
    packed: Vec<u8>,
    /// Frames and bytes compressed since the last context reset, and the time of that reset.
    frames: u32,
    bytes: usize,
    since: Instant,
    is_high_level: bool,
    /// Whether any frames bypassed compression since the compressor's last reset. The feed's measured rate is then too
    /// low, so it must not get the higher compression level meant for slow feeds.
    skipped_frames: bool,
}

impl FrameCompressor {
    fn new(now: Instant) -> Self {
        let compress = Compress::new_with_window_bits(Compression::fast(), false, WINDOW_BITS);
        Self {
            compress,
            packed: Vec::new(),
            frames: 0,
            bytes: 0,
            since: now,
            is_high_level: false,
            skipped_frames: false,
        }
    }

    /// Resets the compression context and chooses the level for the next interval.
    fn reset_context(&mut self, now: Instant) {
        let is_slow =
            self.frames >= RESET_INTERVAL_FRAMES && now.saturating_duration_since(self.since) >= SLOW_FEED_INTERVAL;
        self.reset_with_level(is_slow && !self.skipped_frames && self.bytes <= SLOW_FEED_MAX_BYTES);
        (self.since, self.skipped_frames) = (now, false);
    }

    fn reset_with_level(&mut self, high_level: bool) {
        let level = if high_level { Compression::default() } else { Compression::fast() };
        self.compress.reset();
        // The compression level can be changed here, because the compressor has just been reset and has no pending
        // input.
        if self.is_high_level != high_level && self.compress.set_level(level).is_err() {
            self.compress = Compress::new_with_window_bits(level, false, WINDOW_BITS);
        }
        (self.frames, self.bytes, self.is_high_level) = (0, 0, high_level);
    }

    /// Compresses the text frame `plain` and appends it to `out`.
    fn push(&mut self, plain: &[u8], out: &mut Vec<u8>) {
        let payload = frame_payload(plain);
        if payload.len() > MAX_COMPRESSED_FRAME_BYTES {
            return out.extend_from_slice(plain);
        }
        if self.is_high_level && payload.len() > MAX_HIGH_LEVEL_FRAME_BYTES {
            self.reset_with_level(false);
        }
        self.frames += 1;
        self.bytes += payload.len();
        self.packed.clear();
        // Reserve more than the worst-case size of incompressible input.
        self.packed.reserve(payload.len() + payload.len() / 4 + 64);
        let done = self.compress.compress_vec(payload, &mut self.packed, FlushCompress::Sync);
        match self.packed.strip_suffix(&SYNC_FLUSH_TRAILER) {
            Some(packed) if done.is_ok() && self.packed.len() < self.packed.capacity() => {
                push_frame_header(out, RSV1_COMPRESSED | OPCODE_TEXT, packed.len());
                out.extend_from_slice(packed);
            }
            // Compression failed, so send the frame uncompressed. Reset the compressor, because later frames must not
            // refer to data missing from the peer's deflate window.
            _ => {
                self.compress.reset();
                out.extend_from_slice(plain);
            }
        }
    }
}

/// Compresses a replay page for a peer that negotiated permessage-deflate.
///
/// The first frame stays uncompressed so that the page's offset can still be read. The other frames refer only to data
/// within the page. Calls the background throttle while it works.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "runs on a reader thread")]
pub fn deflate_page(frames: &[u8]) -> Vec<u8> {
    let Some((first, rest)) = split_first_frame(frames) else { return Vec::new() };
    let mut out = Vec::with_capacity(frames.len() / 2);
    out.extend_from_slice(first);
    let mut compressor = FrameCompressor::new(Instant::now());
    for (number, next) in iter_frames(rest).enumerate() {
        compressor.push(next, &mut out);
        if number.is_multiple_of(CLOCK_CHECK_FRAMES) {
            throttle();
        }
    }
    out
}

impl BroadcastFeed {
    /// Subscribers that can switch to the compressed feed now.
    fn subscribers_ready_to_switch(&self) -> Vec<ConnId> {
        let end = self.ring.end();
        let joins = |slot: &&FeedSubscriberEntry| {
            slot.flags & (ACCEPTS_DEFLATE | HELD) == ACCEPTS_DEFLATE && end - slot.position <= MAX_SWITCH_LAG_BYTES
        };
        self.slots.iter().filter(joins).map(|slot| slot.conn).collect()
    }
}

/// Additional state of a feed that holds compressed frames.
pub(crate) struct FeedCompressor {
    compressor: FrameCompressor,
    /// The first uncompressed bytes of each frame in the compressed feed, kept so that its row offset can be read
    /// without inflating it.
    prefixes: VecDeque<[u8; FRAME_PREFIX_BYTES]>,
    /// Counts the uncompressed frame prefixes against the shard's backlog memory limit. They can take several times as
    /// much memory as the compressed frames.
    charge: MemoryUsageGuard,
}

impl FeedCompressor {
    /// Memory needed to keep the first uncompressed bytes, which contain the row offset, of `frames` compressed frames.
    pub(crate) fn overhead_bytes(frames: usize) -> u64 {
        (frames * FRAME_PREFIX_BYTES) as u64
    }

    /// Calls `read` with the uncompressed prefix of a frame in a compressed feed, so that the caller can find its row
    /// offset. `behind` counts frames back from the end of the feed.
    pub(crate) fn with_prefix<R>(&self, behind: usize, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let at = self.prefixes.len().checked_sub(behind)?;
        self.prefixes.get(at).map(|prefix| read(prefix))
    }

    /// Frees the uncompressed first bytes kept for frames that have been trimmed from the compressed feed, which now
    /// holds `frames` frames.
    pub(crate) fn retain_last(&mut self, frames: usize) {
        self.prefixes.drain(..self.prefixes.len().saturating_sub(frames));
        self.charge.set(self.prefixes.len() * FRAME_PREFIX_BYTES);
        if self.prefixes.is_empty() && self.prefixes.capacity() > 1024 {
            self.prefixes.shrink_to(64);
        }
    }
}

/// Token bucket that limits the CPU time a shard spends on compression.
#[derive(Debug)]
struct CompressionTimeBudget {
    /// Remaining budget in nanoseconds; negative after an overrun.
    left_ns: i64,
    updated_at: Instant,
}

impl CompressionTimeBudget {
    /// Updates the compression time budget: subtracts the time since the last update if it was spent compressing, and
    /// otherwise adds a fraction of it. Returns whether any budget remains.
    fn update(&mut self, now: Instant, compressed: bool) -> bool {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.updated_at, now));
        let passed_ns = i64::try_from(passed.as_nanos()).unwrap_or(i64::MAX);
        self.left_ns = match compressed {
            // Limit how far the compression time budget can go negative: a longer interval means that the thread was
            // stalled, not compressing.
            true => self.left_ns.saturating_sub(passed_ns).max(-MAX_BURST_NS),
            false => self.left_ns.saturating_add(passed_ns / CPU_SHARE_DIVISOR).min(MAX_BURST_NS),
        };
        self.left_ns > 0
    }
}

/// Compression state shared by all compressed feeds of a shard.
pub(crate) struct ShardCompressionResources {
    feeds: usize,
    budget: CompressionTimeBudget,
    /// Reusable buffers for a batch of compressed WebSocket frames and the end position of each.
    frames: Vec<u8>,
    ends: Vec<u32>,
}

impl ShardCompressionResources {
    pub(crate) fn new(now: Instant) -> Self {
        let budget = CompressionTimeBudget { left_ns: MAX_BURST_NS, updated_at: now };
        Self { feeds: 0, budget, frames: Vec::new(), ends: Vec::new() }
    }
}

impl<S> ShardEngine<S> {
    /// Returns whether the peer negotiated permessage-deflate.
    #[must_use]
    pub fn accepts_deflate(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| conn.accepts_deflate)
    }

    /// Returns whether a replaying permessage-deflate subscriber is too far behind to be sure of joining the compressed
    /// copy of its live feed. If its replay ended now it might get uncompressed rows, and on a slow link never catch
    /// up.
    #[must_use]
    pub fn lags_too_far_for_deflate(&self, id: ConnId) -> bool {
        self.conn(id).filter(|conn| conn.accepts_deflate).and_then(|conn| conn.subscription).is_some_and(
            |(feed, slot)| {
                let found = &self.feeds[feed as usize];
                found.ring.end() - found.slots[slot as usize].position > MAX_SWITCH_LAG_BYTES / 4
            },
        )
    }

    /// Returns the compressed companion of `feed`, if any subscriber uses it. Creates the companion when needed, and
    /// moves waiting subscribers to it at each context reset.
    pub(crate) fn prepare_deflate_feed(&mut self, feed: u32) -> Option<u32> {
        let found = self.feeds.get(feed as usize)?;
        if found.deflate_feed.is_none() && (!found.has_deflate_subscribers || self.deflate.feeds >= MAX_DEFLATED_FEEDS)
        {
            return None;
        }
        let existing = found.deflate_feed.map(|deflate_feed| &self.feeds[deflate_feed as usize]);
        let followed =
            existing.filter(|existing| !existing.slots.is_empty()).and_then(|existing| existing.deflated.as_ref());
        let young = followed.map(|deflated| &deflated.compressor).filter(|it| it.frames < RESET_INTERVAL_FRAMES);
        if young.is_some_and(|compressor| compressor.bytes < RESET_INTERVAL_BYTES || !found.has_deflate_subscribers) {
            return found.deflate_feed;
        }
        let joins = found.subscribers_ready_to_switch();
        if young.is_some() && joins.is_empty() {
            return found.deflate_feed;
        }
        if followed.is_none() && joins.is_empty() {
            self.refresh_deflate_interest(feed);
            return None;
        }
        let now = Instant::now();
        let deflate_feed = match found.deflate_feed {
            Some(deflate_feed) => deflate_feed,
            None => {
                let deflated = FeedCompressor {
                    compressor: FrameCompressor::new(now),
                    prefixes: VecDeque::new(),
                    charge: self.meter.charge(0),
                };
                let mut made = BroadcastFeed::new(found.limits, self.meter.clone());
                made.deflated = Some(Box::new(deflated));
                let deflate_feed = self.feeds.insert(made) as u32;
                self.feeds[feed as usize].deflate_feed = Some(deflate_feed);
                self.deflate.feeds += 1;
                deflate_feed
            }
        };
        self.feeds[deflate_feed as usize].deflated.as_mut()?.compressor.reset_context(now);
        joins.into_iter().for_each(|id| self.switch_feed(id, deflate_feed));
        self.refresh_deflate_interest(feed);
        Some(deflate_feed)
    }

    fn refresh_deflate_interest(&mut self, feed: u32) {
        let found = &mut self.feeds[feed as usize];
        found.has_deflate_subscribers = found.slots.iter().any(|slot| slot.flags & ACCEPTS_DEFLATE != 0);
    }

    /// Moves a subscriber to the end of feed `to`. Its unsent frames from the current feed go to its private output
    /// queue.
    fn switch_feed(&mut self, id: ConnId, to: u32) {
        self.finish_partial_frame(id);
        let Some(conn) = self.conns.get_mut(id.index as usize) else { return };
        let Some((from, slot)) = conn.subscription else { return };
        let found = &mut self.feeds[from as usize];
        let end = found.ring.end();
        let position = std::mem::replace(&mut found.slots[slot as usize].position, end);
        found.ring.ranges(position, end).into_iter().for_each(|run| conn.push(OutputQueueEntry::Feed(run)));
        self.subscribe(id, FeedId(to), false);
        self.schedule_send(id);
    }

    /// Compresses frames and appends them to a compressed feed; see [`ShardEngine::append`].
    pub(crate) fn append_deflated(&mut self, deflate_feed: u32, bytes: &[u8], ends: &[u32]) -> Vec<LaggingSubscriber> {
        let Some(deflated) = &mut self.feeds[deflate_feed as usize].deflated else { return Vec::new() };
        let ShardCompressionResources { budget, frames, ends: packed_ends, .. } = &mut self.deflate;
        let (mut start, mut checked_at) = (0, (0, 0));
        let mut has_time = budget.update(Instant::now(), false);
        for (number, end) in ends.iter().map(|end| *end as usize).enumerate() {
            let plain = &bytes[start..end];
            let mut prefix = [0; FRAME_PREFIX_BYTES];
            let known = plain.len().min(FRAME_PREFIX_BYTES);
            prefix[..known].copy_from_slice(&plain[..known]);
            deflated.prefixes.push_back(prefix);
            if has_time {
                deflated.compressor.push(plain, frames);
                if number - checked_at.0 >= CLOCK_CHECK_FRAMES
                    || end - checked_at.1 >= CLOCK_CHECK_BYTES
                    || number + 1 == ends.len()
                {
                    has_time = budget.update(Instant::now(), true);
                    checked_at = (number, end);
                }
            } else {
                frames.extend_from_slice(plain);
                deflated.compressor.skipped_frames = true;
                self.counters.undeflated_frames_total += 1;
            }
            packed_ends.push(frames.len() as u32);
            start = end;
        }
        deflated.charge.add(ends.len() * FRAME_PREFIX_BYTES);
        self.counters.deflate_read_bytes_total += bytes.len() as u64;
        self.counters.deflate_output_bytes_total += frames.len() as u64;
        let (mut frames, mut ends) = (std::mem::take(frames), std::mem::take(packed_ends));
        let lagging = self.append_to(deflate_feed, &frames, &ends);
        frames.clear();
        ends.clear();
        // Shrink the scratch buffers, which a large batch of frames may have grown.
        frames.shrink_to(64 * 1024);
        ends.shrink_to(1024);
        (self.deflate.frames, self.deflate.ends) = (frames, ends);
        lagging
    }

    /// Removes the compressed copy of `feed` if no subscriber uses it or is waiting to switch to it.
    pub(crate) fn remove_unused_deflate_feed(&mut self, feed: u32) {
        let Some(deflate_feed) = self.feeds.get(feed as usize).and_then(|found| found.deflate_feed) else { return };
        self.refresh_deflate_interest(feed);
        if !self.feeds[feed as usize].has_deflate_subscribers && self.drop_feed(deflate_feed) {
            self.deflate.feeds -= 1;
            self.feeds[feed as usize].deflate_feed = None;
        }
    }
}

#[cfg(test)]
mod tests;
