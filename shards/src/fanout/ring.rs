//! The frame buffer of a feed: encoded frames that not all subscribers have received yet.
//!
//! Frames are stored contiguously in segments, and a subscriber is only a position. Nothing is copied or queued per
//! subscriber. Frames are freed once all subscribers have passed them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::meter::{MemoryUsageCounter, MemoryUsageGuard};

/// Maximum size of a segment in bytes. A larger frame gets a segment of its own.
pub(crate) const SEGMENT_BYTES: usize = 256 * 1024;

/// Limit on the capacity of the empty segments that the feeds of a shard keep for reuse. Segments up to
/// `SMALL_SEGMENT_BYTES` are always kept.
const MAX_SPARE_BYTES: u64 = 4 << 20;
const SMALL_SEGMENT_BYTES: usize = 1024;

thread_local! {
    /// Capacity of the segments that this shard's feeds have kept for reuse.
    static SPARE_BYTES: MemoryUsageCounter = MemoryUsageCounter::default();
}

/// A contiguous buffer of whole frames in a [`FrameRing`].
#[derive(Debug)]
pub(crate) struct FrameBufferSegment {
    /// Position of this buffer segment's first byte, in bytes since the feed was created.
    start: u64,
    bytes: RefCell<Vec<u8>>,
    /// Counts this segment's bytes against the shard's backlog memory limit until the segment is freed.
    charge: MemoryUsageGuard,
}

impl FrameBufferSegment {
    fn extend(&self, frames: &[u8]) {
        self.bytes.borrow_mut().extend_from_slice(frames);
        self.charge.add(frames.len());
    }

    fn clear(&mut self) {
        self.bytes.get_mut().clear();
        self.charge.set(0);
    }

    fn end(&self) -> u64 {
        self.start + self.bytes.borrow().len() as u64
    }

    /// Calls `read` with up to `limit_bytes` starting at feed position `position`.
    pub(crate) fn with_bytes<R>(&self, position: u64, limit_bytes: usize, read: impl FnOnce(&[u8]) -> R) -> R {
        let bytes = self.bytes.borrow();
        let from = (position - self.start) as usize;
        read(&bytes[from..bytes.len().min(from.saturating_add(limit_bytes))])
    }
}

/// A byte range of a segment. Keeps the segment alive after the ring has trimmed it.
#[derive(Debug, Clone)]
pub(crate) struct FrameSegmentSlice {
    /// Reference-counted frame buffer that contains the byte range.
    pub segment: Rc<FrameBufferSegment>,
    /// Start of the slice, in bytes since the feed was created.
    pub start: u64,
    /// Exclusive end of the slice, in bytes since the feed was created.
    pub end: u64,
}

/// A queue of segments with an index of frame boundaries. Positions are byte counts since the feed was created.
#[derive(Debug, Default)]
pub(crate) struct FrameRing {
    segments: VecDeque<Rc<FrameBufferSegment>>,
    /// End position of each retained frame, ascending.
    ends: VecDeque<u64>,
    /// Number of frames freed from the front of the ring since it was created.
    dropped_frames: u64,
    start: u64,
    end: u64,
    meter: MemoryUsageCounter,
    /// Counts the segment that was last kept for reuse in [`SPARE_BYTES`].
    spare: Option<MemoryUsageGuard>,
    id: FrameRingId,
}

/// Process-wide unique id of a ring. Together with a position, it identifies a byte permanently.
#[derive(Debug)]
struct FrameRingId(u64);

impl Default for FrameRingId {
    fn default() -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Self(LAST.fetch_add(1, Relaxed) + 1)
    }
}

impl FrameRing {
    /// Creates an empty ring that charges its memory to `meter`.
    #[must_use]
    pub(crate) fn new(meter: MemoryUsageCounter) -> Self {
        Self { meter, ..Self::default() }
    }

    /// Returns the ring's process-wide unique id.
    #[must_use]
    pub(crate) fn id(&self) -> u64 {
        self.id.0
    }

    /// Returns the feed's end position: the total bytes appended since it was created.
    #[must_use]
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the total size in bytes of the frames that the feed still buffers.
    #[must_use]
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.end - self.start
    }

    /// Returns the number of frames that the feed still buffers.
    #[must_use]
    pub(crate) fn retained_frames(&self) -> usize {
        self.ends.len()
    }

    /// Number of frames appended since the ring was created.
    #[must_use]
    pub(crate) fn frames_total(&self) -> u64 {
        self.dropped_frames + self.ends.len() as u64
    }

    /// Appends whole frames. `ends` are the frame end positions within `bytes`.
    pub(crate) fn append(&mut self, bytes: &[u8], ends: impl Iterator<Item = u32>) {
        if bytes.is_empty() {
            return;
        }
        if bytes.len() > self.free_bytes() {
            self.compact_last_segment();
        }
        let mut base = self.end;
        let mut done = 0usize;
        let mut ends = ends.peekable();
        while done < bytes.len() {
            let available = self.free_bytes();
            // Copy as many whole frames as fit in the ring's last buffer segment, but at least one, which may need a
            // new segment.
            let mut take = 0usize;
            while let Some(&end) = ends.peek() {
                let length = end as usize - done;
                if take > 0 && length > available {
                    break;
                }
                take = length;
                self.ends.push_back(base + u64::from(end) - done as u64);
                ends.next();
            }
            if take == 0 {
                // The caller passed bytes beyond the last frame end in `ends`, which is a bug. Debug builds panic;
                // release builds treat those bytes as one frame.
                debug_assert!(false, "frames without ends");
                take = bytes.len() - done;
                self.ends.push_back(base + take as u64);
            }
            if take > available {
                let min_capacity = if self.segments.is_empty() { 0 } else { SEGMENT_BYTES / 4 };
                let bytes = RefCell::new(Vec::with_capacity(take.max(min_capacity)));
                self.segments.push_back(Rc::new(FrameBufferSegment {
                    start: self.end,
                    bytes,
                    charge: self.meter.charge(0),
                }));
            }
            if let Some(segment) = self.segments.back() {
                segment.extend(&bytes[done..done + take]);
            }
            done += take;
            base += take as u64;
            self.end += take as u64;
        }
    }

    /// Frees the already sent bytes at the start of the ring's last buffer segment, if there are enough to justify the
    /// copy. That avoids starting a new segment, whose data would need a separate send.
    fn compact_last_segment(&mut self) {
        let Some(last) = self.segments.back_mut().and_then(Rc::get_mut) else { return };
        let consumed = self.start.saturating_sub(last.start) as usize;
        if consumed >= SEGMENT_BYTES / 4 {
            let bytes = last.bytes.get_mut();
            bytes.drain(..consumed);
            last.charge.set(bytes.len());
            last.start = self.start;
        }
    }

    /// Returns how many more bytes fit in the feed's newest buffer segment.
    fn free_bytes(&self) -> usize {
        self.segments.back().map_or(0, |segment| SEGMENT_BYTES.saturating_sub(segment.bytes.borrow().len()))
    }

    /// Returns how many of the feed's buffered frames end at or before byte `position`.
    fn frames_before(&self, position: u64) -> usize {
        // Skip the binary search in the common cases: most subscribers are at the start or the end of the ring.
        if position >= self.end {
            return self.ends.len();
        }
        if position <= self.start {
            return 0;
        }
        self.ends.partition_point(|end| *end <= position)
    }

    /// Number of whole frames from `position` to the end. A partially sent frame is not counted.
    #[must_use]
    pub(crate) fn lag_frames(&self, position: u64) -> usize {
        let whole = self.ends.len() - self.frames_before(position);
        whole - usize::from(whole > 0 && !self.is_boundary(position))
    }

    /// Whether a frame begins (or the feed ends) at `position`.
    #[must_use]
    pub(crate) fn is_boundary(&self, position: u64) -> bool {
        if position == self.end || position == self.start {
            return true;
        }
        let before = self.frames_before(position);
        before > 0 && self.ends[before - 1] == position
    }

    /// Rounds a byte position in the feed up to the nearest frame boundary.
    #[must_use]
    pub(crate) fn boundary_after(&self, position: u64) -> u64 {
        if self.is_boundary(position) { position } else { self.ends[self.frames_before(position)] }
    }

    /// Rounds a byte position in the feed up to a frame boundary, then moves it forward by `frames` frames, at most to
    /// the end of the feed.
    #[must_use]
    pub(crate) fn advance(&self, position: u64, frames: usize) -> u64 {
        let boundary = self.boundary_after(position);
        if frames == 0 {
            return boundary;
        }
        self.ends.get(self.frames_before(boundary) + frames - 1).copied().unwrap_or(self.end)
    }

    /// Returns the segment that contains `position`, or `None` if that position is not retained.
    #[must_use]
    pub(crate) fn segment_at(&self, position: u64) -> Option<&Rc<FrameBufferSegment>> {
        let last = self.segments.back()?;
        if position >= last.start {
            return (position < self.end).then_some(last);
        }
        let index = self.segments.partition_point(|segment| segment.end() <= position);
        self.segments.get(index).filter(|segment| segment.start <= position)
    }

    /// Returns the bytes in `from..to` as ranges that stay valid after the ring is trimmed.
    #[must_use]
    pub(crate) fn ranges(&self, from: u64, to: u64) -> Vec<FrameSegmentSlice> {
        let mut ranges = Vec::new();
        let mut position = from;
        while position < to {
            let Some(segment) = self.segment_at(position) else { break };
            let end = segment.end().min(to);
            ranges.push(FrameSegmentSlice { segment: Rc::clone(segment), start: position, end });
            position = end;
        }
        ranges
    }

    /// Frees the frames that end at or before `position`, the lowest position of any subscriber.
    pub(crate) fn trim(&mut self, position: u64) {
        if position <= self.start {
            return;
        }
        while let Some(&end) = self.ends.front() {
            if end > position {
                break;
            }
            self.ends.pop_front();
            self.dropped_frames += 1;
            // Keep the ring's start on a frame boundary, so that a partially sent frame is retained whole.
            self.start = end;
        }
        while self.segments.len() > 1 && self.segments[0].end() <= position {
            self.segments.pop_front();
        }
        if position == self.end {
            self.recycle_last_segment();
            if self.ends.capacity() > 1024 {
                self.ends.shrink_to(64);
            }
        }
    }

    /// Clears the last segment for reuse once everything is sent, unless it is still referenced or oversized, or the
    /// shard has enough spare memory.
    fn recycle_last_segment(&mut self) {
        let spare = self.spare.get_or_insert_with(|| SPARE_BYTES.with(|total| total.charge(0)));
        spare.set(0);
        if let Some(mut last) = self.segments.pop_back()
            && let Some(segment) = Rc::get_mut(&mut last)
            && let capacity = segment.bytes.get_mut().capacity()
            && capacity <= 2 * SEGMENT_BYTES
            && (capacity <= SMALL_SEGMENT_BYTES || SPARE_BYTES.with(MemoryUsageCounter::bytes) < MAX_SPARE_BYTES)
        {
            spare.set(capacity);
            segment.clear();
            segment.start = self.end;
            self.segments.push_back(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn append(ring: &mut FrameRing, frames: &[&[u8]]) {
        let mut ends = Vec::new();
        let mut bytes = Vec::new();
        for frame in frames {
            bytes.extend_from_slice(frame);
            ends.push(bytes.len() as u32);
        }
        ring.append(&bytes, ends.into_iter());
    }

    fn read(ring: &FrameRing, from: u64, to: u64) -> Vec<u8> {
        let mut out = Vec::new();
        for range in ring.ranges(from, to) {
            range
                .segment
                .with_bytes(range.start, (range.end - range.start) as usize, |bytes| out.extend_from_slice(bytes));
        }
        out
    }

    #[test]
    fn positions_and_boundaries() {
        let mut ring = FrameRing::default();
        append(&mut ring, &[b"aa", b"bbb", b"c"]);
        assert_eq!((ring.end(), ring.retained_frames()), (6, 3));
        for (position, boundary, lag) in [(0, 0, 3), (1, 2, 2), (2, 2, 2), (3, 5, 1), (5, 5, 1), (6, 6, 0)] {
            assert_eq!(ring.boundary_after(position), boundary, "boundary after {position}");
            assert_eq!(ring.lag_frames(position), lag, "lag at {position}");
        }
        assert_eq!(ring.advance(1, 0), 2);
        assert_eq!(ring.advance(1, 1), 5);
        assert_eq!(ring.advance(0, 99), 6);
    }

    #[test]
    fn ranges_outlive_trimming() {
        let mut ring = FrameRing::default();
        append(&mut ring, &[b"aa", b"bbb"]);
        let ranges = ring.ranges(1, 5);
        ring.trim(5);
        append(&mut ring, &[b"later"]);
        ranges[0].segment.with_bytes(1, 4, |bytes| assert_eq!(bytes, b"abbb"));
        assert_eq!(read(&ring, 5, 10), b"later");
    }

    #[test]
    fn segment_is_reused_when_all_subscribers_catch_up() {
        let mut ring = FrameRing::default();
        for _ in 0..10_000 {
            append(&mut ring, &[&[7; 100]]);
            ring.trim(ring.end());
            assert!(ring.segments.len() <= 1 && ring.retained_bytes() == 0);
        }
        assert!(ring.segments[0].bytes.borrow().capacity() < 1024);
        assert_eq!(ring.frames_total(), 10_000);
    }

    #[test]
    fn idle_rings_keep_bounded_memory() {
        let mut rings: Vec<_> = (0..100).map(|_| FrameRing::default()).collect();
        for ring in &mut rings {
            append(ring, &[&vec![7; SEGMENT_BYTES]]);
            ring.trim(ring.end());
        }
        let kept = rings.iter().filter(|ring| !ring.segments.is_empty()).count();
        assert_eq!(kept, MAX_SPARE_BYTES as usize / SEGMENT_BYTES);
    }

    #[test]
    fn small_constant_backlog_stays_contiguous() {
        const BEHIND: u64 = 100_000;
        let (meter, mut model) = (MemoryUsageCounter::default(), Vec::new());
        let mut ring = FrameRing::new(meter.clone());
        for number in 0..1_000u32 {
            let frame = number.to_le_bytes().repeat(250);
            append(&mut ring, &[&frame]);
            model.extend(frame);
            let low = ring.end().saturating_sub(BEHIND);
            ring.trim(low);
            assert_eq!(ring.ranges(low, ring.end()).len(), 1);
            assert!(read(&ring, low, ring.end()) == model[low as usize..]);
            assert_eq!(meter.bytes(), ring.end() - ring.segments[0].start);
        }
    }

    #[test]
    fn frame_larger_than_segment_is_contiguous() {
        let mut ring = FrameRing::default();
        append(&mut ring, &[b"a", &vec![1; SEGMENT_BYTES * 2], b"b"]);
        let ranges = ring.ranges(1, 1 + 2 * SEGMENT_BYTES as u64);
        assert_eq!(ranges.len(), 1);
    }

    proptest! {
        /// Compares the ring with a model made of a byte vector and a list of frame ends.
        #[test]
        fn a_ring_is_a_window_on_a_byte_stream(
            blocks in prop::collection::vec((prop::collection::vec(1usize..90_000, 1..6), 0u32..100), 1..12)
        ) {
            let (mut ring, mut model, mut ends, mut low) = (FrameRing::default(), Vec::new(), Vec::new(), 0u64);
            for (lengths, trim_percent) in blocks {
                let frames: Vec<Vec<u8>> = lengths.iter().map(|length| vec![(length % 251) as u8; *length]).collect();
                append(&mut ring, &frames.iter().map(Vec::as_slice).collect::<Vec<_>>());
                for frame in &frames {
                    model.extend_from_slice(frame);
                    ends.push(model.len() as u64);
                }
                low += (model.len() as u64 - low) * u64::from(trim_percent) / 100;
                ring.trim(low);
                prop_assert_eq!(ring.end(), model.len() as u64);
                prop_assert_eq!(read(&ring, low, ring.end()), &model[low as usize..]);
                let boundary = if low == 0 { 0 } else { ends.iter().copied().find(|end| *end >= low).unwrap_or(low) };
                prop_assert_eq!(ring.boundary_after(low), boundary);
                let lag = ends.iter().filter(|end| **end > boundary).count();
                prop_assert_eq!(ring.lag_frames(boundary), lag);
                prop_assert_eq!(ring.frames_total(), ends.len() as u64);
            }
        }
    }
}
