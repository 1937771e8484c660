//! Conflated rows (wire.md section 6.4): of rows about the same thing only the latest goes out, and not too often.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_journal::reader::RowTest;
use streamcast_proto::frame;
use streamcast_proto::schema::{KeyColumns, Predicate, RowIndex, Schema};
use streamcast_proto::wire::row::row_of_frame;
use streamcast_sys::manner::give_way;

/// Bytes of rows that may wait in one feed. With more different ones it sends before its time.
const MAX_WAITING_BYTES: usize = 2 << 20;

/// Bytes of rows that others have taken the place of, besides as many as there are others, before they are forgotten.
const SPARE_BYTES: usize = 16 * 1024;

/// About what a key takes besides its text: an allocation, and a place in a table that is half full.
const ENTRY_BYTES: usize = 80;

/// Bytes that are kept from row to row to put a key together in. A longer key does not leave its room behind.
const KEPT_KEY_BYTES: usize = 1024;

/// Rows between two offers of the core to those that need it for rows on their way.
const PIECE_ROWS: usize = 64;

/// What a subscriber asked for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Conflation {
    pub(super) key: KeyColumns,
    pub(super) every: Duration,
}

/// The filter of a conflated replay.
pub(super) struct Conflating(pub(super) Arc<Predicate>, pub(super) Arc<Conflation>);

impl RowTest for Conflating {
    fn passes(&self, row: &[u8]) -> bool {
        self.0.matches(row)
    }

    fn predicate(&self) -> Option<&Predicate> {
        Some(&self.0)
    }

    fn latest_by(&self) -> Option<&KeyColumns> {
        Some(&self.1.key)
    }
}

/// The latest row of each key among those that have come and not gone out.
pub(super) struct Latest {
    conflation: Arc<Conflation>,
    frames: Vec<u8>,
    /// Where the frames are, in their order; empty where a later one has taken the place.
    spans: Vec<Range<usize>>,
    /// The place of each key's frame.
    places: HashMap<Vec<u8>, usize>,
    /// What their entries take.
    key_bytes: usize,
    live_bytes: usize,
    key: Vec<u8>,
    sent: Option<Instant>,
}

impl Latest {
    pub(super) fn new(conflation: Arc<Conflation>) -> Self {
        Self {
            conflation,
            frames: Vec::new(),
            spans: Vec::new(),
            places: HashMap::new(),
            key_bytes: 0,
            live_bytes: 0,
            key: Vec::new(),
            sent: None,
        }
    }

    /// Bytes that it holds.
    pub(super) fn held_bytes(&self) -> usize {
        self.frames.len() + self.spans.len() * size_of::<Range<usize>>() + self.key_bytes
    }

    /// Takes in a frame and its row, which `index` was scanned from.
    pub(super) fn take(&mut self, frame: &[u8], row: &[u8], index: &RowIndex) {
        self.conflation.key.push(row, index, &mut self.key);
        let place = self.spans.len();
        if let Some(before) = self.places.get_mut(&self.key) {
            let before = std::mem::replace(before, place);
            self.live_bytes -= std::mem::take(&mut self.spans[before]).len();
        } else {
            self.places.insert(self.key.clone(), place);
            self.key_bytes += self.key.len() + ENTRY_BYTES;
        }
        self.key.clear();
        self.key.shrink_to(KEPT_KEY_BYTES);
        self.spans.push(self.frames.len()..self.frames.len() + frame.len());
        self.frames.extend_from_slice(frame);
        self.live_bytes += frame.len();
        if self.frames.len() > 2 * self.live_bytes + SPARE_BYTES {
            self.compact();
        }
    }

    /// Forgets what later rows have taken the place of.
    fn compact(&mut self) {
        let (mut frames, mut spans) = (Vec::with_capacity(self.live_bytes), Vec::new());
        let mut moved = vec![0; self.spans.len()];
        for (place, span) in self.spans.iter().enumerate().filter(|(_, span)| !span.is_empty()) {
            moved[place] = spans.len();
            spans.push(frames.len()..frames.len() + span.len());
            frames.extend_from_slice(&self.frames[span.clone()]);
        }
        self.places.values_mut().for_each(|place| *place = moved[*place]);
        (self.frames, self.spans) = (frames, spans);
    }

    /// When what waits is to go out; `None` if nothing does.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        if self.spans.is_empty() {
            return None;
        }
        let is_full = self.live_bytes > MAX_WAITING_BYTES;
        Some(self.sent.filter(|_| !is_full).map_or(now, |sent| sent + self.conflation.every))
    }

    /// What goes out now, in the order it came, with the ends of the frames.
    pub(super) fn send(&mut self, now: Instant) -> (Vec<u8>, Vec<u32>) {
        self.compact();
        let ends = std::mem::take(&mut self.spans).into_iter().map(|span| span.end as u32).collect();
        self.places.clear();
        // What came once should not hold its memory for ever.
        self.places.shrink_to(1024);
        (self.key_bytes, self.live_bytes) = (0, 0);
        self.sent = Some(now);
        (std::mem::take(&mut self.frames), ends)
    }
}

/// The latest row of each key in a page of a replay.
pub(super) fn conflate_page(frames: &[u8], schema: Option<&Schema>, conflation: &Arc<Conflation>) -> Vec<u8> {
    let (mut latest, mut index) = (Latest::new(Arc::clone(conflation)), RowIndex::new());
    for (number, frame) in frame::each(frames).enumerate() {
        let row = row_of_frame(frame);
        index.scan(schema, row);
        latest.take(frame, row, &index);
        if number.is_multiple_of(PIECE_ROWS) {
            give_way();
        }
    }
    latest.send(Instant::now()).0
}

#[cfg(test)]
mod tests {
    use streamcast_proto::wire::row::RowFramer;

    use super::*;

    fn by_symbol(every: Duration) -> Arc<Conflation> {
        let key = KeyColumns::new(&["s".to_owned()], None).expect("columns");
        Arc::new(Conflation { key, every })
    }

    fn frame_of(offset: i64, symbol: usize) -> Vec<u8> {
        let mut frame = Vec::new();
        RowFramer::default().push(
            &mut frame,
            Some(offset),
            1,
            format!("{{\"s\":\"{symbol}\",\"p\":{offset}}}").as_bytes(),
        );
        frame
    }

    fn offsets(frames: &[u8]) -> Vec<i64> {
        let offset = |frame| {
            let text = std::str::from_utf8(frame::payload(frame)).expect("text");
            text[1..text.find(',').expect("a row")].parse().expect("an offset")
        };
        frame::each(frames).map(offset).collect()
    }

    fn take(latest: &mut Latest, frame: &[u8]) {
        let mut index = RowIndex::new();
        index.scan(None, row_of_frame(frame));
        latest.take(frame, row_of_frame(frame), &index);
    }

    #[test]
    fn the_latest_row_of_each_key_goes_out_in_order_and_not_too_often() {
        let (begun, every) = (Instant::now(), Duration::from_millis(250));
        let mut latest = Latest::new(by_symbol(every));
        assert_eq!(latest.due(begun), None);
        for (offset, symbol) in [(1, 1), (2, 2), (3, 1), (4, 3), (5, 1)] {
            take(&mut latest, &frame_of(offset, symbol));
        }
        assert_eq!(latest.due(begun), Some(begun), "the first need not wait");
        let (frames, ends) = latest.send(begun);
        assert_eq!((offsets(&frames), ends.len()), (vec![2, 4, 5], 3));
        assert_eq!(latest.due(begun), None);
        take(&mut latest, &frame_of(6, 2));
        assert_eq!(latest.due(begun), Some(begun + every));
        assert_eq!(offsets(&latest.send(begun + every).0), [6]);
    }

    #[test]
    fn many_updates_take_little_memory_and_many_keys_go_out_early() {
        let begun = Instant::now();
        let mut latest = Latest::new(by_symbol(Duration::from_secs(60)));
        latest.send(begun);
        for offset in 0..300_000 {
            take(&mut latest, &frame_of(offset, offset as usize % 100));
            assert!(latest.held_bytes() <= 64 * 1024, "{}", latest.held_bytes());
        }
        assert!(latest.due(begun) > Some(begun));
        assert_eq!(offsets(&latest.send(begun).0), (299_900..300_000).collect::<Vec<_>>());
        let mut offset = 0;
        while latest.due(begun) != Some(begun) {
            take(&mut latest, &frame_of(offset, offset as usize));
            offset += 1;
        }
        assert!(latest.live_bytes <= MAX_WAITING_BYTES + 100);
        assert_eq!(offsets(&latest.send(begun).0), (0..offset).collect::<Vec<_>>());
    }

    #[test]
    fn a_long_key_leaves_no_room_behind() {
        let mut frame = Vec::new();
        RowFramer::default().push(&mut frame, Some(1), 1, format!("{{\"s\":\"{}\"}}", "x".repeat(1 << 20)).as_bytes());
        let mut latest = Latest::new(by_symbol(Duration::ZERO));
        take(&mut latest, &frame);
        assert_eq!(latest.send(Instant::now()).0, frame);
        assert!(latest.key.capacity() <= KEPT_KEY_BYTES);
    }

    #[test]
    fn a_page_keeps_the_latest_of_each_key() {
        let page: Vec<u8> = (1..=1_000).flat_map(|offset| frame_of(offset, offset as usize % 3)).collect();
        assert_eq!(offsets(&conflate_page(&page, None, &by_symbol(Duration::ZERO))), [998, 999, 1_000]);
        assert!(conflate_page(&[], None, &by_symbol(Duration::ZERO)).is_empty());
    }
}
