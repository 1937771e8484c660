//! Row frames, `[offset,ts,row]` (wire.md section 3.1).

use crate::frame::opcode;
use crate::{Block, frame};

/// What a frame adds to a row at most: a header of 10 bytes, two integers of up to 20, brackets and commas.
const OVERHEAD_BYTES: usize = 56;

/// Makes the WebSocket text frames of rows. Printing the two numbers would be most of the work, but a row mostly has the stamp
/// of the one before and the next offset: what stands before it is kept and counted on.
#[derive(Debug, Default)]
pub struct RowFramer {
    /// `[offset,ts,` of the last frame.
    lead: Vec<u8>,
    /// Where the offset ends in it.
    comma: usize,
    /// The offset and the stamp that the lead can be counted on to.
    expected: Option<(Option<i64>, i64)>,
}

impl RowFramer {
    /// Appends the frame of one row, whatever came before it. `offset` is `None` where nothing assigns offsets; `ts_us` are
    /// microseconds since the epoch; `row` is canonical JSON.
    #[inline]
    pub fn push(&mut self, out: &mut Vec<u8>, offset: Option<i64>, ts_us: i64, row: &[u8]) {
        if self.expected != Some((offset, ts_us)) || (offset.is_some() && !self.count_on()) {
            self.print(offset, ts_us);
        }
        self.expected = match offset {
            None => Some((None, ts_us)),
            Some(offset @ 0..) => offset.checked_add(1).map(|next| (Some(next), ts_us)),
            Some(_) => None,
        };
        frame::push_header(out, opcode::TEXT, self.lead.len() + row.len() + 1);
        out.extend_from_slice(&self.lead);
        out.extend_from_slice(row);
        out.push(b']');
    }

    /// Adds one to the printed offset; false if that takes another digit.
    #[inline]
    fn count_on(&mut self) -> bool {
        for digit in self.lead[1..self.comma].iter_mut().rev() {
            if *digit < b'9' {
                *digit += 1;
                return true;
            }
            *digit = b'0';
        }
        false
    }

    fn print(&mut self, offset: Option<i64>, ts_us: i64) {
        let mut digits = itoa::Buffer::new();
        self.lead.clear();
        self.lead.reserve(OVERHEAD_BYTES);
        self.lead.push(b'[');
        self.lead.extend_from_slice(offset.map_or("null", |offset| digits.format(offset)).as_bytes());
        self.comma = self.lead.len();
        self.lead.push(b',');
        self.lead.extend_from_slice(digits.format(ts_us).as_bytes());
        self.lead.push(b',');
    }
}

/// The bytes of the frame that [`RowFramer::push`] appends for a row of `row_bytes` bytes.
#[must_use]
#[inline]
pub fn row_frame_bytes(offset: Option<i64>, ts_us: i64, row_bytes: usize) -> usize {
    let payload = offset.map_or("null".len(), printed_bytes) + printed_bytes(ts_us) + row_bytes + 4;
    frame::header_bytes(payload) + payload
}

/// How many bytes a number takes in decimal.
#[inline]
fn printed_bytes(number: i64) -> usize {
    let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1;
    digits + usize::from(number < 0)
}

/// Builds the block of rows that were committed together.
///
/// `stamps` holds one `(rows, ts_us)` per publish frame, in order; `rows` yields as many rows as they say together.
/// `body_bytes` is about the length of all rows and only saves reallocations. All frames of a block must stay below
/// 4 GiB: the caller bounds what it commits at once.
#[must_use]
pub fn build_block<'a>(
    first_offset: Option<i64>,
    stamps: &[(u32, i64)],
    rows: impl Iterator<Item = &'a [u8]>,
    body_bytes: usize,
) -> Block {
    let count: usize = stamps.iter().map(|&(rows, _)| rows as usize).sum();
    let mut block = Block {
        frames: Vec::with_capacity(body_bytes + count * OVERHEAD_BYTES),
        ends: Vec::with_capacity(count),
        ..Block::default()
    };
    let stamps = stamps.iter().flat_map(|&(rows, ts_us)| std::iter::repeat_n(ts_us, rows as usize));
    let (mut offset, mut framer) = (first_offset, RowFramer::default());
    for (row, ts_us) in rows.zip(stamps) {
        framer.push(&mut block.frames, offset, ts_us, row);
        debug_assert!(u32::try_from(block.frames.len()).is_ok(), "a block stays below 4 GiB");
        block.ends.push(block.frames.len() as u32);
        offset = offset.map(|offset| offset + 1);
    }
    debug_assert_eq!(block.ends.len(), count, "the stamps count the rows");
    block.end_offset = offset;
    block
}

/// The row inside a frame that [`RowFramer::push`] built.
#[must_use]
pub fn row_of_frame(frame: &[u8]) -> &[u8] {
    let payload = frame::payload(frame);
    let mut commas = memchr::memchr_iter(b',', payload);
    match (commas.next(), commas.next()) {
        (Some(_), Some(second)) => payload.get(second + 1..payload.len() - 1).unwrap_or_default(),
        _ => &[],
    }
}

/// The offset in a row frame of ours.
pub fn offset_of_frame(frame: &[u8]) -> Option<i64> {
    let digits = frame::payload(frame).get(1..)?;
    let end = memchr::memchr(b',', digits)?;
    std::str::from_utf8(&digits[..end]).ok()?.parse().ok()
}

/// How many bytes of some frames belong to rows below `offset`.
pub fn bytes_below(frames: &[u8], offset: i64) -> usize {
    let is_below = |frame: &&[u8]| offset_of_frame(frame).is_none_or(|found| found < offset);
    frame::each(frames).take_while(is_below).map(<[u8]>::len).sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn payload(offset: Option<i64>, ts_us: i64, row: &str) -> String {
        let mut out = Vec::new();
        RowFramer::default().push(&mut out, offset, ts_us, row.as_bytes());
        assert_eq!(out[0], 0x81, "one unfragmented text frame");
        assert_eq!(out[1] & 0x80, 0, "unmasked");
        assert_eq!(row_of_frame(&out), row.as_bytes());
        String::from_utf8(frame::payload(&out).to_vec()).unwrap()
    }

    #[test]
    fn frames() {
        assert_eq!(payload(Some(1), 1_700_000_000_000_000, "{}"), "[1,1700000000000000,{}]");
        assert_eq!(payload(None, -1, "{\"a\":[1,2]}"), "[null,-1,{\"a\":[1,2]}]");
        assert_eq!(payload(Some(i64::MAX), i64::MIN, "{}"), "[9223372036854775807,-9223372036854775808,{}]");
    }

    proptest! {
        #[test]
        fn a_frame_does_not_depend_on_those_before_it(
            runs in prop::collection::vec((prop::option::of(first_offsets()), 9_i64..11, 1_i64..25, 0_usize..130), 1..8),
        ) {
            let (mut framer, mut got, mut wanted) = (RowFramer::default(), Vec::new(), Vec::new());
            for (first, ts_us, rows, length) in runs {
                let row = "x".repeat(length);
                for offset in (0..rows).map(|number| first.map(|first| first.wrapping_add(number))) {
                    framer.push(&mut got, offset, ts_us, row.as_bytes());
                    let text = format!("[{},{ts_us},{row}]", serde_json::json!(offset));
                    frame::push_frame(&mut wanted, opcode::TEXT, text.as_bytes());
                }
            }
            prop_assert_eq!(got, wanted);
        }
    }

    /// Shortly before digits carry, the sign changes, or numbers end.
    fn first_offsets() -> impl Strategy<Value = i64> {
        let round = (-2_i64..3, 0_u32..19).prop_map(|(times, zeros)| times * 10_i64.pow(zeros));
        (prop_oneof![round, Just(0), Just(i64::MAX)], 0_i64..12).prop_map(|(edge, before)| edge - before)
    }

    #[test]
    fn headers_of_every_length() {
        for length in [100, 120, 121, 122, 123, 65_529, 65_530, 65_531, 70_000] {
            let row = format!("{{\"a\":\"{}\"}}", "x".repeat(length - 8));
            let text = payload(Some(1), 2, &row);
            assert_eq!(text, format!("[1,2,{row}]"));
        }
    }

    #[test]
    fn the_length_of_a_frame_is_known_without_it() {
        let rows = [2, 99, 100, 101, 120, 65_509, 65_510, 65_511, 70_000].map(|length| "x".repeat(length));
        for offset in [None, Some(0), Some(9), Some(10), Some(999_999), Some(1_000_000), Some(i64::MAX)] {
            for ts_us in [0, -1, 1, 1_700_000_000_000_000, i64::MIN, i64::MAX] {
                for row in &rows {
                    let mut out = Vec::new();
                    RowFramer::default().push(&mut out, offset, ts_us, row.as_bytes());
                    assert_eq!(
                        row_frame_bytes(offset, ts_us, row.len()),
                        out.len(),
                        "{offset:?} {ts_us} {}",
                        row.len()
                    );
                }
            }
        }
    }

    #[test]
    fn blocks_number_their_rows_and_share_stamps() {
        let rows: [&[u8]; 3] = [b"{}", b"{\"a\":1}", b"{}"];
        let block = build_block(Some(5), &[(2, 70), (1, 80)], rows.into_iter(), 20);
        let payloads: Vec<&[u8]> = (0..block.count()).map(|index| frame::payload(block.frame(index))).collect();
        assert_eq!(payloads, [&b"[5,70,{}]"[..], b"[6,70,{\"a\":1}]", b"[7,80,{}]"]);
        assert_eq!(block.end_offset, Some(8));
        let block = build_block(None, &[(1, 70)], rows[..1].iter().copied(), 0);
        assert_eq!(frame::payload(block.frame(0)), b"[null,70,{}]");
        assert_eq!(block.end_offset, None);
    }

    #[test]
    fn the_offset_is_read_back_from_a_frame_of_any_length() {
        for (offset, length) in [(1, 2), (12_345, 200), (i64::MAX, 70_000)] {
            let mut frame = Vec::new();
            RowFramer::default().push(&mut frame, Some(offset), 1_700_000_000_000_000, &vec![b' '; length]);
            assert_eq!(offset_of_frame(&frame), Some(offset));
        }
        let mut frame = Vec::new();
        RowFramer::default().push(&mut frame, None, 1, b"{}");
        assert_eq!(offset_of_frame(&frame), None);
    }
}
