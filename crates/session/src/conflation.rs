//! Conflation: sends only the latest row per key, at most once per interval (docs/reference/protocol.md, "Conflation").

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_journal::{PageEncodeError, PageEncoder, RowMatcher, RowPage, StoredRow};
use streamcast_proto::{CompiledFilter, ConflationKey, EncodedFrameBatch, RowFieldIndex, Schema, row_of_frame};
use streamcast_sys::throttle;

use crate::output::FrameWriter;
use crate::stream_table::ServedStream;

/// Pending bytes per feed above which conflated rows are flushed early.
const MAX_PENDING_BYTES: usize = 2 << 20;

/// A conflation buffer is compacted when its superseded rows take this many bytes more than its current rows.
const COMPACTION_SLACK_BYTES: usize = 16 * 1024;

/// Estimated memory overhead per conflation key: one allocation and a slot in a half-full hash table.
const ENTRY_BYTES: usize = 80;

/// Maximum capacity that the scratch buffer for a row's conflation key keeps between rows.
const MAX_KEY_BUFFER_BYTES: usize = 1024;

/// Number of rows that a background thread conflates between two calls of its CPU throttle.
const THROTTLE_INTERVAL_ROWS: usize = 64;

/// A subscriber's conflation parameters: key columns and minimum interval between sends.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ConflationSpec {
    pub(super) key: ConflationKey,
    pub(super) interval: Duration,
}

/// Row filter for the replay of a conflated subscription. It also carries the conflation key columns to the thread that
/// reads the rows.
pub(super) struct ConflatingRowFilter(pub(super) Arc<CompiledFilter>, pub(super) Arc<ConflationSpec>);

impl RowMatcher for ConflatingRowFilter {
    fn accepts(&self, row: &[u8]) -> bool {
        self.0.matches(row)
    }

    fn predicate(&self) -> Option<&CompiledFilter> {
        Some(&self.0)
    }

    fn latest_by(&self) -> Option<&ConflationKey> {
        Some(&self.1.key)
    }
}

/// The latest unsent row of each key, in arrival order.
pub(super) struct ConflationBuffer {
    conflation: Arc<ConflationSpec>,
    frames: Vec<u8>,
    /// Byte range of each buffered row frame in `frames`, in arrival order; empty if a later row with the same key
    /// replaced it.
    spans: Vec<Range<usize>>,
    /// Maps each conflation key to the position in `spans` of the latest buffered row with that key.
    span_by_key: HashMap<Vec<u8>, usize>,
    /// Estimated memory in bytes of the hash map from conflation keys to buffered rows.
    key_bytes: usize,
    live_bytes: usize,
    key: Vec<u8>,
    last_flush: Option<Instant>,
}

impl ConflationBuffer {
    pub(super) fn new(conflation: Arc<ConflationSpec>) -> Self {
        Self {
            conflation,
            frames: Vec::new(),
            spans: Vec::new(),
            span_by_key: HashMap::new(),
            key_bytes: 0,
            live_bytes: 0,
            key: Vec::new(),
            last_flush: None,
        }
    }

    /// Estimated memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.frames.len() + self.spans.len() * size_of::<Range<usize>>() + self.key_bytes
    }

    /// Adds a row's frame to the conflation buffer, replacing any buffered row with the same key. `index` must hold the
    /// field positions of `row`.
    pub(super) fn insert(&mut self, frame: &[u8], row: &[u8], index: &RowFieldIndex) {
        self.conflation.key.push(row, index, &mut self.key);
        let span_index = self.spans.len();
        if let Some(before) = self.span_by_key.get_mut(&self.key) {
            let before = std::mem::replace(before, span_index);
            self.live_bytes -= std::mem::take(&mut self.spans[before]).len();
        } else {
            self.span_by_key.insert(self.key.clone(), span_index);
            self.key_bytes += self.key.len() + ENTRY_BYTES;
        }
        self.key.clear();
        self.key.shrink_to(MAX_KEY_BUFFER_BYTES);
        self.spans.push(self.frames.len()..self.frames.len() + frame.len());
        self.frames.extend_from_slice(frame);
        self.live_bytes += frame.len();
        if self.frames.len() > 2 * self.live_bytes + COMPACTION_SLACK_BYTES {
            self.compact();
        }
    }

    /// Rewrites the conflation buffer without the rows that were replaced by a later row with the same key.
    fn compact(&mut self) {
        let (mut frames, mut spans) = (Vec::with_capacity(self.live_bytes), Vec::new());
        let mut moved = vec![0; self.spans.len()];
        for (span_index, span) in self.spans.iter().enumerate().filter(|(_, span)| !span.is_empty()) {
            moved[span_index] = spans.len();
            spans.push(frames.len()..frames.len() + span.len());
            frames.extend_from_slice(&self.frames[span.clone()]);
        }
        self.span_by_key.values_mut().for_each(|span_index| *span_index = moved[*span_index]);
        (self.frames, self.spans) = (frames, spans);
    }

    /// Returns when the buffered conflated rows must be sent, or `None` if the buffer is empty.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        if self.spans.is_empty() {
            return None;
        }
        let is_full = self.live_bytes > MAX_PENDING_BYTES;
        Some(self.last_flush.filter(|_| !is_full).map_or(now, |sent| sent + self.conflation.interval))
    }

    /// Empties the conflation buffer. Returns its row frames, concatenated in arrival order, and the end position of
    /// each.
    pub(super) fn flush(&mut self, now: Instant) -> (Vec<u8>, Vec<u32>) {
        self.compact();
        let ends = std::mem::take(&mut self.spans).into_iter().map(|span| span.end as u32).collect();
        self.span_by_key.clear();
        // Shrink the key map, so that a burst of distinct conflation keys does not hold memory forever.
        self.span_by_key.shrink_to(64);
        (self.key_bytes, self.live_bytes) = (0, 0);
        self.last_flush = Some(now);
        (std::mem::take(&mut self.frames), ends)
    }
}

/// Sets `superseded` to whether each row of `block` is followed by another with the same key.
pub(super) fn mark_superseded(
    block: &EncodedFrameBatch,
    schema: Option<&Schema>,
    by: &ConflationKey,
    index: &mut RowFieldIndex,
    superseded: &mut Vec<bool>,
) {
    let (mut seen, mut key) = (HashSet::new(), Vec::new());
    superseded.resize(block.count(), false);
    for (number, is_superseded) in superseded.iter_mut().enumerate().rev() {
        let row = row_of_frame(block.frame(number));
        index.scan(schema, row);
        key.clear();
        by.push(row, index, &mut key);
        *is_superseded = seen.contains(&key) || !seen.insert(key.clone());
    }
}

/// Encoder that reduces a replay page to the latest row of each key.
pub(super) struct ConflatingEncoder {
    rows: RowPage,
    writer: FrameWriter,
    /// Bytes that each row counts against the size limit in addition to its own, because it is projected later.
    null_fill_bytes: usize,
    conflation: Arc<ConflationSpec>,
    stream: Arc<ServedStream>,
}

impl ConflatingEncoder {
    pub(super) fn new(writer: FrameWriter, conflation: Arc<ConflationSpec>, stream: Arc<ServedStream>) -> Self {
        Self { rows: RowPage::default(), null_fill_bytes: writer.max_null_fill_bytes(), writer, conflation, stream }
    }
}

impl PageEncoder for ConflatingEncoder {
    type Page = Vec<u8>;

    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        self.rows.push(row, max_bytes.saturating_sub(self.rows.len() * self.null_fill_bytes))
    }

    fn bytes(&self) -> usize {
        self.rows.bytes()
    }

    fn finish(&mut self) -> Result<Vec<u8>, PageEncodeError> {
        for row in latest_rows(&self.rows, self.stream.schema.as_ref(), &self.conflation.key) {
            self.writer.write(Some(row.offset), row.ts_us, row.json);
        }
        self.writer.finish()
    }
}

/// Returns the latest row of each key, in offset order.
#[expect(clippy::disallowed_methods, reason = "runs on a reader thread")]
fn latest_rows<'a>(rows: &'a RowPage, schema: Option<&Schema>, by: &ConflationKey) -> Vec<StoredRow<'a>> {
    let (mut latest, mut seen, mut key, mut index) = (Vec::new(), HashSet::new(), Vec::new(), RowFieldIndex::new());
    for (number, row) in rows.iter().enumerate().rev() {
        index.scan(schema, row.json);
        key.clear();
        by.push(row.json, &index, &mut key);
        if !seen.contains(&key) {
            seen.insert(key.clone());
            latest.push(row);
        }
        if number.is_multiple_of(THROTTLE_INTERVAL_ROWS) {
            throttle();
        }
    }
    latest.reverse();
    latest
}

#[cfg(test)]
mod tests {
    use streamcast_proto::{RowFrameEncoder, frame_payload, iter_frames, row_of_frame};

    use super::*;

    fn by_symbol(interval: Duration) -> Arc<ConflationSpec> {
        let key = ConflationKey::new(&["s".to_owned()], None).expect("columns");
        Arc::new(ConflationSpec { key, interval })
    }

    fn frame_of(offset: i64, symbol: usize) -> Vec<u8> {
        let mut frame = Vec::new();
        RowFrameEncoder::default().push(
            &mut frame,
            Some(offset),
            1,
            format!("{{\"s\":\"{symbol}\",\"p\":{offset}}}").as_bytes(),
        );
        frame
    }

    fn offsets(frames: &[u8]) -> Vec<i64> {
        let offset = |frame| {
            let text = std::str::from_utf8(frame_payload(frame)).expect("text");
            text[1..text.find(',').expect("a row")].parse().expect("an offset")
        };
        iter_frames(frames).map(offset).collect()
    }

    fn take(latest: &mut ConflationBuffer, frame: &[u8]) {
        let mut index = RowFieldIndex::new();
        index.scan(None, row_of_frame(frame));
        latest.insert(frame, row_of_frame(frame), &index);
    }

    #[test]
    fn latest_row_per_key_is_flushed_in_order_at_interval() {
        let (start, interval) = (Instant::now(), Duration::from_millis(250));
        let mut latest = ConflationBuffer::new(by_symbol(interval));
        assert_eq!(latest.due(start), None);
        for (offset, symbol) in [(1, 1), (2, 2), (3, 1), (4, 3), (5, 1)] {
            take(&mut latest, &frame_of(offset, symbol));
        }
        assert_eq!(latest.due(start), Some(start), "the first flush is immediate");
        let (frames, ends) = latest.flush(start);
        assert_eq!((offsets(&frames), ends.len()), (vec![2, 4, 5], 3));
        assert_eq!(latest.due(start), None);
        take(&mut latest, &frame_of(6, 2));
        assert_eq!(latest.due(start), Some(start + interval));
        assert_eq!(offsets(&latest.flush(start + interval).0), [6]);
    }

    #[test]
    fn updates_use_bounded_memory_and_many_keys_flush_early() {
        let start = Instant::now();
        let mut latest = ConflationBuffer::new(by_symbol(Duration::from_secs(60)));
        latest.flush(start);
        for offset in 0..300_000 {
            take(&mut latest, &frame_of(offset, offset as usize % 100));
            assert!(latest.memory_bytes() <= 64 * 1024, "{}", latest.memory_bytes());
        }
        assert!(latest.due(start) > Some(start));
        assert_eq!(offsets(&latest.flush(start).0), (299_900..300_000).collect::<Vec<_>>());
        let mut offset = 0;
        while latest.due(start) != Some(start) {
            take(&mut latest, &frame_of(offset, offset as usize));
            offset += 1;
        }
        assert!(latest.live_bytes <= MAX_PENDING_BYTES + 100);
        assert_eq!(offsets(&latest.flush(start).0), (0..offset).collect::<Vec<_>>());
    }

    #[test]
    fn key_buffer_shrinks_after_long_key() {
        let mut frame = Vec::new();
        RowFrameEncoder::default().push(
            &mut frame,
            Some(1),
            1,
            format!("{{\"s\":\"{}\"}}", "x".repeat(1 << 20)).as_bytes(),
        );
        let mut latest = ConflationBuffer::new(by_symbol(Duration::ZERO));
        take(&mut latest, &frame);
        assert_eq!(latest.flush(Instant::now()).0, frame);
        assert!(latest.key.capacity() <= MAX_KEY_BUFFER_BYTES);
    }

    #[test]
    fn a_page_keeps_the_latest_of_each_key() {
        let symbols: [&[u8]; 3] = [br#"{"s":"a"}"#, br#"{"s":"b"}"#, br#"{"s":"c"}"#];
        let page =
            (1..=1_000).map(|offset| StoredRow { offset, ts_us: 1, json: symbols[offset as usize % 3] }).collect();
        let latest = latest_rows(&page, None, &by_symbol(Duration::ZERO).key);
        assert_eq!(latest.iter().map(|row| row.offset).collect::<Vec<_>>(), [998, 999, 1_000]);
    }
}
