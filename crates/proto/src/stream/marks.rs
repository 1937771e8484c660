//! Deduplication state for exactly-once publishers (docs/reference/protocol.md#marks).
//!
//! The journal's table of marks is authoritative; this module is an LRU cache in front of it. The frames of a
//! transaction are checked in queue order against uncommitted marks, which are then committed or rolled back together.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::stream::offsets::CommitProof;
use crate::wire::publish::SequenceNumber;

/// Number of recently appended ranges kept per publisher, used to report the offsets of duplicate rows.
pub(crate) const MAX_CACHED_RANGES: usize = 64;

/// Default number of publishers whose marks are cached per stream.
pub(crate) const MAX_CACHED_PUBLISHERS: usize = 4096;

/// An exactly-once publisher's mark: the sequence number and offset of its last appended row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PublisherSequenceMark {
    /// Sequence number of the publisher's last row; 0 if there is none.
    pub last_seq: u64,
    /// Offset of the publisher's last row or, if that was dropped, of the stream's last row at the time; `None` while `last_seq` is 0.
    pub last_offset: Option<i64>,
    /// Id of the publishing process that sent the last row, from its `streamcast-run` header
    /// (docs/reference/protocol.md#runs); 0 if it sent no header. For [`crate::DIGEST_RUN_ID`], it is the digest
    /// that came with the last row.
    pub run: u64,
}

/// Consecutive rows of an exactly-once frame that were all stored, or all dropped by the stream's unique key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MarkAdvance {
    /// The stream's end offset before these rows.
    pub first_offset: i64,
    /// Number of rows; positive.
    pub rows: u32,
    /// Whether the rows were dropped, and so have no offsets.
    pub is_dropped: bool,
}

impl MarkAdvance {
    /// Splits a frame's rows, of which `stored` got offsets from `first_offset` on, and those at the ascending indexes
    /// `dropped` got none.
    pub fn spans(mut first_offset: i64, stored: u32, mut dropped: &[u32]) -> impl Iterator<Item = Self> {
        let total = stored + dropped.len() as u32;
        let mut index = 0;
        std::iter::from_fn(move || {
            let leading = dropped.iter().zip(index..).take_while(|(found, expected)| *found == expected).count();
            dropped = &dropped[leading..];
            let is_dropped = leading > 0;
            let rows = if is_dropped { leading as u32 } else { dropped.first().unwrap_or(&total) - index };
            let span = Self { first_offset, rows, is_dropped };
            index += rows;
            first_offset = span.end_offset();
            (rows > 0).then_some(span)
        })
    }

    /// The stream's end offset after these rows.
    #[must_use]
    pub fn end_offset(self) -> i64 {
        self.first_offset + if self.is_dropped { 0 } else { self.rows.into() }
    }
}

/// Result of deduplicating an exactly-once publish frame against the publisher's last stored sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DedupDecision {
    /// The publish frame is refused because it skips sequence numbers; none of its rows may be appended.
    Gap {
        /// Next sequence number expected from the publisher.
        expected: u64,
    },
    /// The publish frame is accepted. Its first `prior.len()` rows are duplicates of stored rows, and only the rest
    /// must be appended.
    Accept {
        /// Offsets at which the duplicate rows were first stored; `None` where that offset is no longer cached.
        prior: Vec<Option<i64>>,
    },
}

/// Rows appended by one frame, with consecutive sequence numbers and offsets.
#[derive(Debug, Clone, Copy)]
struct AppendedRowRange {
    first_seq: u64,
    rows: u32,
    first_offset: i64,
}

impl AppendedRowRange {
    /// Fills in the original offsets of resent rows that belong to this range of appended rows. `prior[i]` receives the
    /// offset of the row with sequence number `first_seq + i`.
    fn fill_offsets(&self, first_seq: u64, prior: &mut [Option<i64>]) {
        let start = self.first_seq.max(first_seq);
        let end = (self.first_seq + u64::from(self.rows)).min(first_seq + prior.len() as u64);
        for seq in start..end {
            prior[(seq - first_seq) as usize] = Some(self.first_offset + (seq - self.first_seq) as i64);
        }
    }
}

/// Cached state of one exactly-once publisher: its committed mark and any change by the open transaction.
#[derive(Debug)]
struct PublisherDedupCacheEntry {
    mark: PublisherSequenceMark,
    ranges: VecDeque<AppendedRowRange>,
    last_used: u64,
    uncommitted: Option<UncommittedPublisherMark>,
}

#[derive(Debug)]
struct UncommittedPublisherMark {
    mark: PublisherSequenceMark,
    ranges: VecDeque<AppendedRowRange>,
}

impl PublisherDedupCacheEntry {
    fn current(&self) -> PublisherSequenceMark {
        self.uncommitted.as_ref().map_or(self.mark, |uncommitted| uncommitted.mark)
    }

    /// Returns the offsets at which `skip` resent rows, starting at sequence number `first_seq`, were first stored.
    /// Only the publisher's last row and its last [`MAX_CACHED_RANGES`] appends, uncommitted ones included, are known;
    /// other rows yield `None`.
    fn duplicate_offsets(&self, first_seq: u64, skip: usize) -> Vec<Option<i64>> {
        let mut prior = vec![None; skip];
        let uncommitted_ranges = self.uncommitted.as_ref().map_or(0, |uncommitted| uncommitted.ranges.len());
        let excess = (self.ranges.len() + uncommitted_ranges).saturating_sub(MAX_CACHED_RANGES);
        for range in self.ranges.iter().skip(excess) {
            range.fill_offsets(first_seq, &mut prior);
        }
        for range in self.uncommitted.iter().flat_map(|uncommitted| &uncommitted.ranges) {
            range.fill_offsets(first_seq, &mut prior);
        }
        let mark = self.current();
        if let Some(at) = mark.last_seq.checked_sub(first_seq).filter(|at| *at < skip as u64) {
            prior[at as usize] = mark.last_offset;
        }
        prior
    }
}

fn push_range(ranges: &mut VecDeque<AppendedRowRange>, range: AppendedRowRange) {
    if ranges.len() == MAX_CACHED_RANGES {
        ranges.pop_front();
    }
    ranges.push_back(range);
}

/// LRU cache of the exactly-once publisher marks of one stream.
#[derive(Debug)]
pub struct PublisherMarkCache {
    capacity: usize,
    entries: HashMap<Arc<str>, PublisherDedupCacheEntry>,
    /// Publisher ids ordered by last use; the first entry is evicted first.
    lru: BTreeMap<u64, Arc<str>>,
    clock: u64,
    /// Publishers whose marks the open transaction has advanced, in order of first change.
    dirty: Vec<Arc<str>>,
}

impl Default for PublisherMarkCache {
    fn default() -> Self {
        Self::with_capacity(MAX_CACHED_PUBLISHERS)
    }
}

impl PublisherMarkCache {
    /// Creates a cache that holds the marks of `capacity` publishers (at least one).
    #[must_use]
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { capacity: capacity.max(1), entries: HashMap::new(), lru: BTreeMap::new(), clock: 0, dirty: Vec::new() }
    }

    /// Returns the mark (last committed sequence number and offset) of `publisher`. On a cache miss, the caller must
    /// read the mark from the journal and call [`PublisherMarkCache::insert`].
    pub fn committed(&mut self, publisher: &str) -> Option<PublisherSequenceMark> {
        self.touch(publisher);
        self.entries.get(publisher).map(|entry| entry.mark)
    }

    /// Caches the mark (last stored sequence number and offset) of `publisher` after a cache miss. Pass the default
    /// mark if the journal has none for this publisher.
    pub fn insert(&mut self, publisher: Arc<str>, mark: PublisherSequenceMark) {
        debug_assert!(!self.entries.contains_key(&publisher), "publisher is already cached");
        self.clock += 1;
        self.lru.insert(self.clock, Arc::clone(&publisher));
        self.entries.insert(
            publisher,
            PublisherDedupCacheEntry { mark, ranges: VecDeque::new(), last_used: self.clock, uncommitted: None },
        );
        // Defer LRU eviction while a transaction has uncommitted cache entries. Those cannot be evicted, and every
        // insert would scan past them again.
        if self.dirty.is_empty() {
            self.evict_excess();
        }
    }

    /// Checks a frame of `rows` rows starting at `first_seq` against the publisher's mark, including uncommitted
    /// changes. Does not advance the mark. Returns `None` on a cache miss.
    pub fn deduplicate(&mut self, publisher: &str, first_seq: &SequenceNumber, rows: u32) -> Option<DedupDecision> {
        self.touch(publisher);
        let entry = self.entries.get(publisher)?;
        let expected = entry.current().last_seq + 1;
        let first_seq = match first_seq {
            // Sequence number 0 needs no case of its own, because the publish frame parser has already rejected it.
            SequenceNumber::Small(seq) if (1..=expected).contains(seq) => *seq,
            SequenceNumber::Small(_) | SequenceNumber::Huge(_) => return Some(DedupDecision::Gap { expected }),
        };
        let skip = u64::from(rows).min(expected - first_seq) as usize;
        Some(DedupDecision::Accept { prior: entry.duplicate_offsets(first_seq, skip) })
    }

    /// Advances the mark of `publisher` in the open transaction. `run` identifies the publishing process.
    ///
    /// [`PublisherMarkCache::deduplicate`] must have accepted the frame in this transaction, and `advance` must exclude
    /// its resent rows.
    pub fn advance(&mut self, publisher: &Arc<str>, run: u64, advance: MarkAdvance) {
        let MarkAdvance { first_offset, rows, is_dropped } = advance;
        debug_assert!(rows > 0, "a frame of resent rows must not advance the mark");
        let Some(entry) = self.entries.get_mut(publisher) else {
            debug_assert!(false, "publisher was not deduplicated in this transaction");
            return;
        };
        let mark = entry.mark;
        let uncommitted = entry.uncommitted.get_or_insert_with(|| {
            self.dirty.push(Arc::clone(publisher));
            UncommittedPublisherMark { mark, ranges: VecDeque::new() }
        });
        let first_seq = uncommitted.mark.last_seq + 1;
        if !is_dropped {
            push_range(&mut uncommitted.ranges, AppendedRowRange { first_seq, rows, first_offset });
        }
        uncommitted.mark = PublisherSequenceMark {
            last_seq: uncommitted.mark.last_seq + u64::from(rows),
            last_offset: Some(advance.end_offset() - 1),
            run,
        };
    }

    /// Returns the publishers whose marks (last sequence number and offset) changed in the open transaction, with the
    /// new marks to write to the journal.
    pub fn dirty(&self) -> impl Iterator<Item = (&str, PublisherSequenceMark)> {
        self.dirty.iter().filter_map(|publisher| Some((&**publisher, self.entries.get(publisher)?.current())))
    }

    /// Makes the pending updates of publishers' sequence numbers permanent in the cache, after the journal transaction
    /// has committed.
    pub fn commit(&mut self, _proof: &CommitProof) {
        for publisher in self.dirty.drain(..) {
            let Some(entry) = self.entries.get_mut(&publisher) else { continue };
            if let Some(uncommitted) = entry.uncommitted.take() {
                entry.mark = uncommitted.mark;
                for range in uncommitted.ranges {
                    push_range(&mut entry.ranges, range);
                }
            }
        }
        self.evict_excess();
    }

    /// Discards the pending updates of publishers' sequence numbers after the journal transaction has failed.
    pub fn rollback(&mut self) {
        for publisher in self.dirty.drain(..) {
            if let Some(entry) = self.entries.get_mut(&publisher) {
                entry.uncommitted = None;
            }
        }
        self.evict_excess();
    }

    fn touch(&mut self, publisher: &str) {
        if let Some(entry) = self.entries.get_mut(publisher)
            && let Some(name) = self.lru.remove(&entry.last_used)
        {
            self.clock += 1;
            entry.last_used = self.clock;
            self.lru.insert(self.clock, name);
        }
    }

    /// Evicts the least recently used publishers until the cache is within its capacity. Publishers with uncommitted
    /// changes are kept.
    fn evict_excess(&mut self) {
        let excess = self.entries.len().saturating_sub(self.capacity);
        if excess == 0 {
            return;
        }
        let is_clean = |name: &Arc<str>| self.entries.get(name).is_some_and(|entry| entry.uncommitted.is_none());
        let newest = self.clock;
        let victims: Vec<u64> = self
            .lru
            .iter()
            .filter(|(last_used, name)| **last_used != newest && is_clean(name))
            .take(excess)
            .map(|(last_used, _)| *last_used)
            .collect();
        for last_used in victims {
            if let Some(name) = self.lru.remove(&last_used) {
                self.entries.remove(&name);
            }
        }
    }
}

#[cfg(test)]
mod tests;
