//! Example-based and model-based tests of the exactly-once mark cache.

use std::collections::HashMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::stream::offsets::{FIRST_OFFSET, OffsetAllocator};

/// Simulates the writer for one stream: its offsets, the journal's table of marks, and the mark cache.
struct WriterHarness {
    end: OffsetAllocator,
    marks: PublisherMarkCache,
    table: HashMap<Arc<str>, PublisherSequenceMark>,
    model: HashMap<Arc<str>, PublisherModel>,
    capacity: usize,
}

/// Reference model that keeps every range appended by one publisher.
#[derive(Default, Clone)]
struct PublisherModel {
    /// `(first seq, rows, first offset)` of each appended range; uncommitted ranges come last.
    ranges: Vec<(u64, u32, i64)>,
    committed: usize,
    /// Ranges before this index were dropped from the cache by a restart.
    uncached: usize,
}

impl PublisherModel {
    fn mark(&self) -> PublisherSequenceMark {
        self.ranges.last().map_or(PublisherSequenceMark::default(), |(first, rows, offset)| PublisherSequenceMark {
            last_seq: first + u64::from(*rows) - 1,
            last_offset: Some(offset + i64::from(*rows) - 1),
            // Each range gets a distinct run id.
            run: *first,
        })
    }

    /// Returns the offset of row `seq`, and whether the cache is required to know it.
    fn offset(&self, seq: u64) -> (Option<i64>, bool) {
        let recent = self.uncached.max(self.ranges.len().saturating_sub(MAX_CACHED_RANGES));
        let position =
            self.ranges.iter().position(|(first, rows, _)| (*first..first + u64::from(*rows)).contains(&seq));
        let Some(position) = position else { return (None, false) };
        let (first, _, offset) = self.ranges[position];
        (Some(offset + (seq - first) as i64), position >= recent || seq == self.mark().last_seq)
    }
}

impl WriterHarness {
    fn new(capacity: usize) -> Self {
        let marks = PublisherMarkCache::with_capacity(capacity);
        Self { end: OffsetAllocator::new(FIRST_OFFSET), marks, table: HashMap::new(), model: HashMap::new(), capacity }
    }

    /// Deduplicates and appends a frame in the open transaction, checking the decision against the model.
    fn frame(&mut self, publisher: &Arc<str>, first_seq: u64, rows: u32) -> DedupDecision {
        if self.marks.committed(publisher).is_none() {
            self.marks.insert(Arc::clone(publisher), self.table.get(publisher).copied().unwrap_or_default());
        }
        let decision =
            self.marks.deduplicate(publisher, &SequenceNumber::Small(first_seq), rows).expect("publisher is cached");
        let exact = self.model.len() <= self.capacity;
        let model = self.model.entry(Arc::clone(publisher)).or_default();
        let expected = model.mark().last_seq + 1;
        match &decision {
            DedupDecision::Gap { expected: found } => {
                assert!(first_seq > expected);
                assert_eq!(*found, expected);
            }
            DedupDecision::Accept { prior } => {
                assert!(first_seq <= expected);
                assert_eq!(prior.len() as u64, u64::from(rows).min(expected - first_seq));
                for (seq, found) in (first_seq..).zip(prior) {
                    let (offset, remembered) = model.offset(seq);
                    let must = if exact { remembered } else { seq == model.mark().last_seq };
                    if must || found.is_some() {
                        assert_eq!(*found, offset, "seq {seq}");
                    }
                    assert!(!exact || remembered || found.is_none(), "seq {seq} is cached for too long");
                }
                let new = rows - prior.len() as u32;
                if new > 0 {
                    let offset = self.end.assign(new).expect("room");
                    let advance = MarkAdvance { first_offset: offset.get(), rows: new, is_dropped: false };
                    self.marks.advance(publisher, expected, advance);
                    model.ranges.push((expected, new, offset.get()));
                }
            }
        }
        decision
    }

    fn commit(&mut self) {
        for (publisher, mark) in self.marks.dirty() {
            self.table.insert(publisher.into(), mark);
        }
        let proof = CommitProof::after_commit();
        self.end.commit(&proof);
        self.marks.commit(&proof);
        for (publisher, model) in &mut self.model {
            model.committed = model.ranges.len();
            assert_eq!(self.table.get(publisher).copied().unwrap_or_default(), model.mark());
        }
        assert!(self.marks.entries.len() <= self.capacity);
        assert_eq!(self.marks.entries.len(), self.marks.lru.len());
    }

    fn fail(&mut self) {
        self.end.rollback();
        self.marks.rollback();
        for model in self.model.values_mut() {
            model.ranges.truncate(model.committed);
        }
        assert!(self.marks.entries.len() <= self.capacity);
    }

    fn restart(&mut self) {
        self.fail();
        self.marks = PublisherMarkCache::with_capacity(self.capacity);
        for model in self.model.values_mut() {
            model.uncached = model.ranges.len();
        }
    }
}

fn accept(prior: &[Option<i64>]) -> DedupDecision {
    DedupDecision::Accept { prior: prior.to_vec() }
}

#[test]
fn protocol_test_vectors() {
    let mut writer = WriterHarness::new(10);
    let p: Arc<str> = "en r/1".into();
    let mut check = |first_seq, rows, expected| {
        assert_eq!(writer.frame(&p, first_seq, rows), expected);
        writer.commit();
    };
    check(1, 1, accept(&[]));
    check(2, 2, accept(&[]));
    check(1, 1, accept(&[Some(1)]));
    check(2, 3, accept(&[Some(2), Some(3)]));
    check(6, 1, DedupDecision::Gap { expected: 5 });
    check(4, 1, accept(&[Some(4)]));
    check(5, 1, accept(&[]));
    check(1, 5, accept(&[Some(1), Some(2), Some(3), Some(4), Some(5)]));
    writer.restart();
    let mut check = |first_seq, rows, expected| {
        assert_eq!(writer.frame(&p, first_seq, rows), expected);
        writer.commit();
    };
    check(3, 1, accept(&[None]));
    check(5, 1, accept(&[Some(5)]));
    check(4, 3, accept(&[None, Some(5)]));
}

#[test]
fn frames_see_uncommitted_marks_and_roll_back_together() {
    let mut writer = WriterHarness::new(10);
    let p: Arc<str> = "p".into();
    assert_eq!(writer.frame(&p, 1, 2), accept(&[]));
    assert_eq!(writer.frame(&p, 1, 3), accept(&[Some(1), Some(2)]));
    assert_eq!(writer.frame(&p, 5, 1), DedupDecision::Gap { expected: 4 });
    writer.fail();
    assert_eq!(writer.frame(&p, 4, 1), DedupDecision::Gap { expected: 1 });
    assert_eq!(writer.frame(&p, 1, 1), accept(&[]));
    writer.commit();
    assert_eq!(writer.frame(&p, 1, 2), accept(&[Some(1)]));
}

#[test]
fn only_the_last_64_ranges_are_cached() {
    let mut writer = WriterHarness::new(10);
    let p: Arc<str> = "p".into();
    for seq in 1..=65 {
        writer.frame(&p, seq, 1);
        writer.commit();
    }
    assert_eq!(writer.frame(&p, 1, 2), accept(&[None, Some(2)]));
    writer.frame(&p, 66, 1);
    assert_eq!(writer.frame(&p, 2, 2), accept(&[None, Some(3)]), "a range of the open transaction counts as well");
}

#[test]
fn a_number_beyond_sixty_four_bits_is_a_gap() {
    let mut marks = PublisherMarkCache::default();
    marks.insert("p".into(), PublisherSequenceMark { last_seq: 4, last_offset: Some(9), run: 0 });
    let huge = SequenceNumber::Huge("18446744073709551616".to_owned());
    assert_eq!(marks.deduplicate("p", &huge, 1), Some(DedupDecision::Gap { expected: 5 }));
    assert_eq!(marks.deduplicate("p", &SequenceNumber::Small(u64::MAX), 1), Some(DedupDecision::Gap { expected: 5 }));
    assert_eq!(marks.deduplicate("p", &SequenceNumber::Small(0), 1), Some(DedupDecision::Gap { expected: 5 }));
    assert_eq!(marks.deduplicate("q", &SequenceNumber::Small(1), 1), None);
}

#[test]
fn eviction_is_lru_and_skips_dirty_publishers() {
    let mut writer = WriterHarness::new(2);
    let names: Vec<Arc<str>> = ["a", "b", "c", "d"].map(Arc::from).into();
    writer.frame(&names[0], 1, 1);
    writer.frame(&names[1], 1, 1);
    writer.frame(&names[2], 1, 1);
    assert_eq!(writer.marks.entries.len(), 3, "all entries are dirty");
    writer.commit();
    assert!(writer.marks.committed("a").is_none());
    writer.frame(&names[1], 1, 1);
    writer.frame(&names[3], 1, 1);
    writer.commit();
    assert!(writer.marks.committed("c").is_none() && writer.marks.committed("b").is_some());
}

#[test]
fn eviction_is_deferred_to_the_end_of_the_transaction() {
    let mut writer = WriterHarness::new(2);
    let names: Vec<Arc<str>> = ["a", "b", "c", "d", "e"].map(Arc::from).into();
    for batch in [&names[..2], &names[2..]] {
        writer.commit();
        for name in batch {
            writer.frame(name, 1, 1);
        }
    }
    assert_eq!(writer.marks.entries.len(), 4, "only the first insert evicts");
    writer.commit();
    assert_eq!(writer.marks.entries.len(), 2);
}

#[derive(Debug, Clone)]
enum ModelStep {
    /// A frame whose first sequence number is `distance` away from the publisher's next one.
    Frame {
        publisher: usize,
        distance: i64,
        rows: u32,
    },
    Commit,
    Fail,
    Restart,
}

fn step() -> impl Strategy<Value = ModelStep> {
    prop_oneof![
        12 => (0..5_usize, -90..3_i64, 1..6_u32).prop_map(|(publisher, distance, rows)| ModelStep::Frame { publisher, distance, rows }),
        12 => (0..5_usize, 1..6_u32).prop_map(|(publisher, rows)| ModelStep::Frame { publisher, distance: 0, rows }),
        6 => Just(ModelStep::Commit),
        2 => Just(ModelStep::Fail),
        1 => Just(ModelStep::Restart),
    ]
}

proptest! {
    #[test]
    fn cache_matches_unbounded_model(
        capacity in 1..8_usize,
        steps in prop::collection::vec(step(), 1..400),
    ) {
        let mut writer = WriterHarness::new(capacity);
        let names: Vec<Arc<str>> = (0..5).map(|index| format!("p{index}").into()).collect();
        for step in steps {
            match step {
                ModelStep::Frame { publisher, distance, rows } => {
                    let name = &names[publisher];
                    let next = writer.model.get(name).map_or(1, |model| model.mark().last_seq + 1);
                    writer.frame(name, next.saturating_add_signed(distance).max(1), rows);
                }
                ModelStep::Commit => writer.commit(),
                ModelStep::Fail => writer.fail(),
                ModelStep::Restart => writer.restart(),
            }
        }
    }
}
