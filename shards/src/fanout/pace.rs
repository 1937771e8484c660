//! Fan-out pacing: decides when the next pass over a feed's subscribers starts.
//!
//! While the core has idle time, a pass starts as soon as there is data. But a send costs several microseconds however
//! few frames it carries, so a saturated shard would waste its core on small sends. It therefore starts passes at least
//! [`PASS_INTERVAL`] apart, and each send carries more frames. Pacing applies only if rows arrive faster than passes
//! complete, and not merely because of the delay itself or a brief stall.

use std::time::{Duration, Instant};

use super::backlog::OversizedBatchRanges;
use super::deflate::FeedCompressor;
use super::ring::FrameRing;
use crate::engine::{FeedSubscriberEntry, SubscriberBacklogLimits};
use crate::meter::MemoryUsageCounter;

/// On a CPU-saturated shard, the minimum time between the starts of two fan-out passes (rounds of sends to all
/// subscribers of a feed). It adds half this latency on average, about as much as the saved passes would take.
const PASS_INTERVAL: Duration = Duration::from_millis(6);

/// On a CPU-saturated shard, the pause between two rounds of sends to a feed's subscribers is at least `PASS_INTERVAL`
/// divided by this. Long rounds would otherwise run back to back and use the whole core.
const MIN_GAP_DIVISOR: u32 = 6;

/// Sending a feed to its subscribers is not delayed once this many new bytes are pending, because larger sends save
/// little more CPU time.
const FULL_SEND_BYTES: u64 = 48 * 1024;

/// Minimum average frames per send at which pacing is worthwhile.
const MIN_FRAMES_PER_SEND: u64 = 3;

/// A shard delays sends to batch more rows only if at least this many frames per send arrive while it is actually
/// sending. Frames that arrive during the delay itself are not counted, or the delay would justify itself.
const MIN_FRAMES_DURING_PASS: u64 = 2;

/// Length of the sampling window for saturation detection.
const SAMPLE_WINDOW: Duration = Duration::from_millis(20);

/// Number of consecutive busy sampling windows after which a shard counts as CPU-saturated. A single stall of the
/// machine can cause two: the stall and the catch-up.
const BUSY_WINDOWS: u32 = 3;

/// A sampling window counts as busy if the shard was idle for at most this percentage of it. On a shared core, the
/// journal writer uses that idle time.
const ENTER_IDLE_PERCENT: u32 = 25;

/// Hysteresis: a saturated shard stays saturated while idle for at most this percentage, since pacing itself frees
/// time.
const EXIT_IDLE_PERCENT: u32 = 60;

/// Detects whether a shard is saturated and should delay fan-out passes.
#[derive(Debug)]
pub(crate) struct FanoutPacer {
    busy_windows: u32,
    interval: Duration,
    /// The current sampling window for saturation detection: its start time, idle time, fan-out time, and the send and
    /// frame totals at its start.
    since: Instant,
    waited: Duration,
    pub(crate) in_passes: Duration,
    sends: u64,
    frames: u64,
    /// Total sends to feed subscribers.
    pub(crate) sends_total: u64,
}

impl FanoutPacer {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            busy_windows: 0,
            interval: PASS_INTERVAL,
            since: now,
            waited: Duration::ZERO,
            in_passes: Duration::ZERO,
            sends: 0,
            frames: 0,
            sends_total: 0,
        }
    }

    pub(crate) fn is_saturated(&self) -> bool {
        self.busy_windows >= BUSY_WINDOWS
    }

    /// Records that the shard waited for events from `before` to `now`. `frames_total` is the number of feed frames
    /// delivered so far.
    pub(crate) fn record_wait(&mut self, before: Instant, now: Instant, frames_total: u64) {
        self.waited += now.saturating_duration_since(before);
        let window = now.saturating_duration_since(self.since);
        if window < SAMPLE_WINDOW {
            return;
        }
        let (sends, frames) = (self.sends_total - self.sends, frames_total.saturating_sub(self.frames));
        let max_idle_percent = if self.is_saturated() { EXIT_IDLE_PERCENT } else { ENTER_IDLE_PERCENT };
        let pass_frames = (frames as f64 * self.in_passes.div_duration_f64(window)) as u64;
        let benefits =
            sends > 0 && frames >= MIN_FRAMES_PER_SEND * sends && pass_frames >= MIN_FRAMES_DURING_PASS * sends;
        let is_busy = benefits && self.waited * 100 <= window * max_idle_percent;
        self.busy_windows = if is_busy { self.busy_windows.saturating_add(1) } else { 0 };
        self.since = now;
        (self.waited, self.in_passes) = (Duration::ZERO, Duration::ZERO);
        (self.sends, self.frames) = (self.sends_total, frames_total);
    }
}

/// A sequence of encoded frames (a stream or a filtered view of it) and the subscribers that receive it.
pub(crate) struct BroadcastFeed {
    pub(crate) ring: FrameRing,
    pub(crate) slots: Vec<FeedSubscriberEntry>,
    pub(crate) oversized: OversizedBatchRanges,
    pub(crate) limits: SubscriberBacklogLimits,
    /// Whether the feed is already queued to be sent to its subscribers, now or after a pacing delay.
    pub(crate) scheduled: bool,
    /// Whether the feed is listed to be trimmed, because carriers have taken frames.
    pub(crate) needs_trim: bool,
    /// Index of the subscriber at which an interrupted fan-out pass over this feed resumes.
    pub(crate) cursor: usize,
    pass: FanoutPassStats,
    /// Index of the feed that holds a compressed copy of this feed's frames, and whether any subscriber is waiting to
    /// switch to that copy.
    pub(crate) deflate_feed: Option<u32>,
    pub(crate) has_deflate_subscribers: bool,
    /// Compression state, if this is a compressed companion feed.
    pub(crate) deflated: Option<Box<FeedCompressor>>,
}

/// Timing and size of a feed's most recent fan-out pass, which makes one send to each subscriber.
#[derive(Debug, Default)]
struct FanoutPassStats {
    started: Option<Instant>,
    /// Time at which the fan-out pass had visited every subscriber of the feed.
    ended: Option<Instant>,
    /// End of the feed when the fan-out pass started, as a byte position and as a frame count.
    end: u64,
    end_frames: u64,
    /// Number of frames appended to the feed between the previous fan-out pass and this one.
    frames: u64,
    /// Whether any subscriber was still at least `FULL_SEND_BYTES` behind after its send in this fan-out pass.
    left_backlog: bool,
}

impl BroadcastFeed {
    pub(crate) fn new(limits: SubscriberBacklogLimits, meter: MemoryUsageCounter) -> Self {
        let (ring, oversized, pass) =
            (FrameRing::new(meter), OversizedBatchRanges::default(), FanoutPassStats::default());
        Self {
            ring,
            slots: Vec::new(),
            oversized,
            limits,
            scheduled: false,
            needs_trim: false,
            cursor: 0,
            pass,
            deflate_feed: None,
            has_deflate_subscribers: false,
            deflated: None,
        }
    }

    /// Returns the time until which a CPU-saturated shard postpones sending this feed, to batch more frames per send;
    /// `None` if no delay applies.
    pub(crate) fn delayed_until(&self, pacer: &FanoutPacer) -> Option<Instant> {
        let is_delayed = pacer.is_saturated()
            && self.cursor == 0
            && self.pass.frames >= MIN_FRAMES_PER_SEND
            && !self.pass.left_backlog
            && !self.is_full();
        let started = self.pass.started.filter(|_| is_delayed)?;
        Some((started + pacer.interval).max(self.pass.ended.unwrap_or(started) + pacer.interval / MIN_GAP_DIVISOR))
    }

    /// Returns the byte position in the feed that a fast subscriber could have reached by now. It excludes frames that
    /// the shard itself is delaying for pacing.
    pub(crate) fn offered(&self, pacer: &FanoutPacer) -> u64 {
        if self.delayed_until(pacer).is_some() { self.pass.end } else { self.ring.end() }
    }

    /// Whether the feed has enough new frames to be sent without a batching delay: a full-size send, or half of a
    /// subscriber's backlog limit.
    fn is_full(&self) -> bool {
        let bytes = self.ring.end() - self.pass.end;
        let frames = self.ring.frames_total() - self.pass.end_frames;
        bytes >= FULL_SEND_BYTES.min(self.limits.max_backlog_bytes / 2)
            || frames >= (self.limits.max_backlog_frames as u64).div_ceil(2)
    }

    /// Records the start of a fan-out pass over the feed's subscribers. Does nothing when an interrupted pass resumes.
    pub(crate) fn begin_pass(&mut self, now: Instant) {
        if self.cursor > 0 {
            return;
        }
        self.pass.left_backlog = false;
        let (end, end_frames) = (self.ring.end(), self.ring.frames_total());
        if end == self.pass.end {
            // The feed has no new frames and this round of sends only finishes the previous one, so keep the previous
            // round's pacing statistics.
            return;
        }
        let frames = end_frames - self.pass.end_frames;
        self.pass = FanoutPassStats { started: Some(now), ended: None, end, end_frames, frames, left_backlog: false };
    }

    /// Records the end of a fan-out pass over the feed's subscribers. A pass without new frames does not delay the next
    /// one.
    pub(crate) fn end_pass(&mut self, now: Instant) {
        self.pass.ended.get_or_insert(now);
    }

    /// Records whether a subscriber, now at `position`, is still far behind after its send. If so, the next fan-out
    /// pass is not delayed.
    pub(crate) fn note_position(&mut self, position: u64) {
        self.pass.left_backlog |= self.pass.end.saturating_sub(position) >= FULL_SEND_BYTES;
    }
}

#[cfg(test)]
mod tests;
