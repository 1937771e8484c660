//! The rows that a relay has received or fetched recently, from which it serves replays.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::StoredRow;
use streamcast_proto::{EncodedFrameBatch, offset_of_frame, row_of_frame, timestamp_of_frame};
use streamcast_sys::ProcessState;

/// Time for which rows are kept.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(10);

/// Memory of a segment besides its frames and their positions.
const SEGMENT_OVERHEAD_BYTES: usize = 320;

/// A lookup returns consecutive segments until those after the first have this size.
const LOOKUP_BYTES: usize = 512 << 10;

/// All rows of a stream from `start` to the block's end offset. Offsets without a row are holes.
#[derive(Clone)]
pub(super) struct RowSegment {
    pub start: i64,
    pub block: Arc<EncodedFrameBatch>,
}

impl RowSegment {
    pub(super) fn end(&self) -> i64 {
        self.block.end_offset.unwrap_or(self.start)
    }

    /// Returns the rows at or above `offset`.
    pub(super) fn rows_from(&self, offset: i64) -> impl Iterator<Item = StoredRow<'_>> {
        let row = move |index| {
            let frame = self.block.frame(index);
            let offset = offset_of_frame(frame).unwrap_or_default();
            StoredRow { offset, ts_us: timestamp_of_frame(frame), json: row_of_frame(frame) }
        };
        let (mut low, mut high) = (0_usize, self.block.count());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if row(middle).offset < offset { (middle + 1, high) } else { (low, middle) };
        }
        (low..self.block.count()).map(row)
    }

    /// Whether the upstream server is known to serve a replay from `offset`. Inside a hole that is unknown: the
    /// subscriber may have received rows that a restore has lost.
    pub(super) fn can_start_at(&self, offset: i64) -> bool {
        offset == self.start || self.rows_from(offset - 1).next().is_some_and(|row| row.offset <= offset)
    }

    fn bytes(&self) -> usize {
        self.block.frames.capacity() + self.block.ends.capacity() * size_of::<u32>() + SEGMENT_OVERHEAD_BYTES
    }
}

/// The stream index and start offset of a segment.
type SegmentKey = (u32, i64);

#[derive(Default)]
struct CacheState {
    segments: BTreeMap<SegmentKey, (Instant, RowSegment)>,
    /// Insertions, oldest first. The segment of an entry may have been removed or replaced since.
    insertions: VecDeque<(Instant, SegmentKey)>,
    bytes: usize,
}

/// Segments of all streams, which are evicted in the order of their insertion. Shards never lock it.
pub(super) struct RowCache {
    state: Mutex<CacheState>,
    max_bytes: usize,
    process: Arc<ProcessState>,
}

impl RowCache {
    pub(super) fn new(max_bytes: usize, process: Arc<ProcessState>) -> Self {
        Self { state: Mutex::default(), max_bytes, process }
    }

    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a segment if `is_current`, which is called under the lock that [`Self::remove_stream`] takes.
    pub(super) fn insert(&self, stream: u32, segment: RowSegment, now: Instant, is_current: impl FnOnce() -> bool) {
        let (mut state, key) = (self.lock(), (stream, segment.start));
        if is_current() {
            state.bytes += segment.bytes();
            state.bytes -= state.segments.insert(key, (now, segment)).map_or(0, |(_, replaced)| replaced.bytes());
            state.insertions.push_back((now, key));
            self.evict(&mut state, now);
        }
    }

    /// Returns the segment that contains `offset`, if any.
    pub(super) fn find(&self, stream: u32, offset: i64) -> Option<RowSegment> {
        let state = self.lock();
        let (_, (_, segment)) = state.segments.range((stream, i64::MIN)..=(stream, offset)).next_back()?;
        (offset < segment.end()).then(|| segment.clone())
    }

    /// Returns `first` and some of the segments that follow it without a gap.
    pub(super) fn extend(&self, stream: u32, first: RowSegment) -> Vec<RowSegment> {
        let (state, mut end, mut bytes) = (self.lock(), first.end(), 0);
        let mut segments = vec![first];
        for (_, (_, segment)) in state.segments.range((stream, end)..=(stream, i64::MAX)) {
            if segment.start != end || bytes >= LOOKUP_BYTES {
                break;
            }
            (end, bytes) = (segment.end(), bytes + segment.bytes());
            segments.push(segment.clone());
        }
        segments
    }

    /// Returns the start of the first segment at or above `offset`.
    pub(super) fn next_start(&self, stream: u32, offset: i64) -> Option<i64> {
        self.lock().segments.range((stream, offset)..=(stream, i64::MAX)).next().map(|((_, start), _)| *start)
    }

    pub(super) fn remove_stream(&self, stream: u32) {
        let state = &mut *self.lock();
        let removed = state.segments.extract_if((stream, i64::MIN)..=(stream, i64::MAX), |_, _| true);
        state.bytes -= removed.map(|(_, (_, segment))| segment.bytes()).sum::<usize>();
        self.evict(state, Instant::now());
    }

    /// Removes the segments that are older than [`CACHE_TTL`].
    pub(super) fn expire(&self, now: Instant) {
        self.evict(&mut self.lock(), now);
    }

    fn evict(&self, state: &mut CacheState, now: Instant) {
        while let Some(&(inserted_at, key)) = state.insertions.front()
            && (state.bytes > self.max_bytes || now.duration_since(inserted_at) >= CACHE_TTL)
        {
            state.insertions.pop_front();
            if state.segments.get(&key).is_some_and(|(at, _)| *at == inserted_at) {
                state.bytes -= state.segments.remove(&key).map_or(0, |(_, segment)| segment.bytes());
            }
        }
        self.process.metrics.writer.replay_cache_bytes.store(state.bytes as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use streamcast_proto::RowFrameEncoder;

    use super::*;

    fn segment(start: i64, offsets: &[i64], end: i64) -> RowSegment {
        let mut block = EncodedFrameBatch { end_offset: Some(end), ..EncodedFrameBatch::default() };
        for &offset in offsets {
            RowFrameEncoder::default().push(&mut block.frames, Some(offset), 5, b"{}");
            block.ends.push(block.frames.len() as u32);
        }
        RowSegment { start, block: Arc::new(block) }
    }

    fn cache(max_bytes: usize) -> RowCache {
        RowCache::new(max_bytes, Arc::new(ProcessState::new(1)))
    }

    #[test]
    fn replay_cannot_start_inside_a_hole() {
        let rows = segment(1, &[2, 3, 7], 10);
        assert_eq!(Vec::from_iter(rows.rows_from(3).map(|row| (row.offset, row.ts_us))), [(3, 5), (7, 5)]);
        assert_eq!(Vec::from_iter((1..10).filter(|offset| rows.can_start_at(*offset))), [1, 2, 3, 4, 7, 8]);
    }

    #[test]
    fn lookup_stops_at_a_gap_and_stays_in_its_stream() {
        let (cache, now) = (cache(usize::MAX), Instant::now());
        for (stream, start, end) in [(1, 1, 3), (1, 3, 5), (1, 8, 9), (2, 9, 12)] {
            cache.insert(stream, segment(start, &[], end), now, || true);
        }
        cache.insert(1, segment(5, &[], 8), now, || false);
        let starts = |offset| Vec::from_iter(cache.extend(1, cache.find(1, offset).unwrap()).iter().map(|it| it.start));
        assert_eq!((starts(2), starts(8)), (vec![1, 3], vec![8]));
        assert!(cache.find(1, 5).is_none() && cache.find(2, 8).is_none());
        assert_eq!((cache.next_start(1, 5), cache.next_start(1, 9)), (Some(8), None));
        cache.remove_stream(1);
        assert!(cache.find(1, 2).is_none() && cache.find(2, 9).is_some());
        assert_eq!(cache.lock().bytes, SEGMENT_OVERHEAD_BYTES);
    }

    #[test]
    fn oldest_segments_are_evicted_by_size_and_age() {
        let (cache, now) = (cache(2 * SEGMENT_OVERHEAD_BYTES), Instant::now());
        let cached = || Vec::from_iter((1..4).filter(|offset| cache.find(0, *offset).is_some()));
        for start in 1..4 {
            cache.insert(0, segment(start, &[], start + 1), now + Duration::from_secs(start as u64), || true);
        }
        assert_eq!(cached(), [2, 3]);
        cache.expire(now + Duration::from_secs(2) + CACHE_TTL);
        assert_eq!(cached(), [3]);
        assert_eq!(cache.process.metrics.writer.replay_cache_bytes.load(Relaxed), SEGMENT_OVERHEAD_BYTES as u64);
    }
}
