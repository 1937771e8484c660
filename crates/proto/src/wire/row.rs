//! Encoding and decoding of row frames, `[offset,ts,row]` (docs/reference/protocol.md#row-frames).

use std::ops::Range;

use serde_json::value::RawValue;

use super::error::FrameDecodeError;
use crate::EncodedFrameBatch;
use crate::websocket::frame;
use crate::websocket::frame::OPCODE_TEXT;

/// Upper bound on a row frame's overhead: a 10-byte header, two 20-character integers, brackets and commas.
const OVERHEAD_BYTES: usize = 56;

/// Most bytes that `[offset,ts,` and `]` add to a row, since neither number is negative.
const MAX_ENVELOPE_BYTES: usize = 42;

/// Error: a row is too large for subscribers to receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a row frame of up to {frame_bytes} bytes exceeds max_row_bytes ({max_row_bytes})")]
pub struct RowTooLarge {
    frame_bytes: usize,
    max_row_bytes: usize,
}

/// Checks that the frame of a canonical row of `row_bytes` fits a message of `max_row_bytes`, at any offset and time.
///
/// # Errors
/// If it may not fit.
#[inline]
pub fn check_row_size(row_bytes: usize, max_row_bytes: usize) -> Result<(), RowTooLarge> {
    let frame_bytes = row_bytes.saturating_add(MAX_ENVELOPE_BYTES);
    if frame_bytes > max_row_bytes { Err(RowTooLarge { frame_bytes, max_row_bytes }) } else { Ok(()) }
}

/// Encoder of rows as WebSocket text frames.
///
/// Formatting the offset and timestamp would dominate the cost. Consecutive rows usually share a timestamp, so the
/// encoder caches the previous prefix and increments its offset digits in place.
#[derive(Debug, Default)]
pub struct RowFrameEncoder {
    /// Cached `[offset,ts,` text that began the previously encoded row frame.
    prefix: Vec<u8>,
    /// Position just past the offset's digits in the cached `[offset,ts,` text.
    offset_end: usize,
    /// Offset and timestamp expected for the next row. If the row has them, the encoder reuses the previous frame's
    /// formatted `[offset,ts,` text instead of formatting it again.
    expected_next: Option<(Option<i64>, i64)>,
}

impl RowFrameEncoder {
    /// Appends the WebSocket frame of one row. Rows may be passed in any order.
    ///
    /// `offset` is `None` on a live-only stream, `ts_us` is in microseconds since the Unix epoch, and `row` is
    /// canonical JSON.
    #[inline]
    pub fn push(&mut self, out: &mut Vec<u8>, offset: Option<i64>, ts_us: i64, row: &[u8]) {
        if self.expected_next != Some((offset, ts_us)) || (offset.is_some() && !self.increment_offset()) {
            self.format_prefix(offset, ts_us);
        }
        self.expected_next = match offset {
            None => Some((None, ts_us)),
            Some(offset @ 0..) => offset.checked_add(1).map(|next| (Some(next), ts_us)),
            Some(_) => None,
        };
        frame::push_frame_header(out, OPCODE_TEXT, self.prefix.len() + row.len() + 1);
        out.extend_from_slice(&self.prefix);
        out.extend_from_slice(row);
        out.push(b']');
    }

    /// Adds one to the decimal offset in the cached `[offset,ts,` text, in place. Returns false if the result needs an
    /// additional digit.
    #[inline]
    fn increment_offset(&mut self) -> bool {
        for digit in self.prefix[1..self.offset_end].iter_mut().rev() {
            if *digit < b'9' {
                *digit += 1;
                return true;
            }
            *digit = b'0';
        }
        false
    }

    fn format_prefix(&mut self, offset: Option<i64>, ts_us: i64) {
        let mut digits = itoa::Buffer::new();
        self.prefix.clear();
        self.prefix.reserve(OVERHEAD_BYTES);
        self.prefix.push(b'[');
        self.prefix.extend_from_slice(offset.map_or("null", |offset| digits.format(offset)).as_bytes());
        self.offset_end = self.prefix.len();
        self.prefix.push(b',');
        self.prefix.extend_from_slice(digits.format(ts_us).as_bytes());
        self.prefix.push(b',');
    }
}

/// Returns the size of the frame that [`RowFrameEncoder::push`] writes for a row of `row_bytes` bytes.
#[must_use]
#[inline]
pub fn row_frame_bytes(offset: Option<i64>, ts_us: i64, row_bytes: usize) -> usize {
    let payload = offset.map_or("null".len(), decimal_len) + decimal_len(ts_us) + row_bytes + 4;
    frame::frame_header_bytes(payload) + payload
}

/// Returns the length of `number` in decimal notation, sign included.
#[inline]
fn decimal_len(number: i64) -> usize {
    let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1;
    digits + usize::from(number < 0)
}

/// Encodes rows that were committed together as one block of WebSocket frames.
///
/// `stamps` has one `(row count, ts_us)` pair per publish frame, and the counts must add up to the length of `rows`.
/// `body_bytes` is a capacity hint: the approximate total size of the rows. The caller must keep the block below 4 GiB.
#[must_use]
pub fn build_block<'a>(
    first_offset: Option<i64>,
    stamps: &[(u32, i64)],
    rows: impl Iterator<Item = &'a [u8]>,
    body_bytes: usize,
) -> EncodedFrameBatch {
    let count: usize = stamps.iter().map(|&(rows, _)| rows as usize).sum();
    let mut block = EncodedFrameBatch {
        frames: Vec::with_capacity(body_bytes + count * OVERHEAD_BYTES),
        ends: Vec::with_capacity(count),
        ..EncodedFrameBatch::default()
    };
    let stamps = stamps.iter().flat_map(|&(rows, ts_us)| std::iter::repeat_n(ts_us, rows as usize));
    let (mut offset, mut framer) = (first_offset, RowFrameEncoder::default());
    for (row, ts_us) in rows.zip(stamps) {
        framer.push(&mut block.frames, offset, ts_us, row);
        debug_assert!(u32::try_from(block.frames.len()).is_ok(), "a block stays below 4 GiB");
        block.ends.push(block.frames.len() as u32);
        offset = offset.map(|offset| offset + 1);
    }
    debug_assert_eq!(block.ends.len(), count, "row count differs from the timestamp runs");
    block.end_offset = offset;
    block
}

/// Extracts the row's JSON from a frame encoded by [`RowFrameEncoder::push`].
#[inline]
#[must_use]
pub fn row_of_frame(frame: &[u8]) -> &[u8] {
    let payload = frame::frame_payload(frame);
    let mut commas = memchr::memchr_iter(b',', payload);
    match (commas.next(), commas.next()) {
        (Some(_), Some(second)) => payload.get(second + 1..payload.len() - 1).unwrap_or_default(),
        _ => &[],
    }
}

/// Extracts the offset from a frame encoded by [`RowFrameEncoder::push`]; `None` on a live-only stream.
#[inline]
pub fn offset_of_frame(frame: &[u8]) -> Option<i64> {
    let digits = frame::frame_payload(frame).get(1..)?;
    let end = memchr::memchr(b',', digits)?;
    std::str::from_utf8(&digits[..end]).ok()?.parse().ok()
}

/// Extracts the timestamp, in microseconds, from a frame encoded by [`RowFrameEncoder::push`].
#[inline]
#[must_use]
pub fn timestamp_of_frame(frame: &[u8]) -> i64 {
    let digits = frame::frame_payload(frame).split(|byte| *byte == b',').nth(1);
    digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).unwrap_or_default()
}

/// Returns the total size of the leading frames in `frames` whose offsets are below `offset`.
pub fn frame_bytes_below(frames: &[u8], offset: i64) -> usize {
    let is_below = |frame: &&[u8]| offset_of_frame(frame).is_none_or(|found| found < offset);
    frame::iter_frames(frames).take_while(is_below).map(<[u8]>::len).sum()
}

/// Splits off `null` or a number of up to 18 digits, and the comma after it.
#[inline]
fn split_number(text: &[u8]) -> Option<(Option<u64>, &[u8])> {
    if let Some(rest) = text.strip_prefix(b"null,") {
        return Some((None, rest));
    }
    let mut number = 0;
    for (index, byte) in text.iter().enumerate().take(19) {
        match byte {
            b'0'..=b'9' => number = 10 * number + u64::from(byte - b'0'),
            b',' if index > 0 => return Some((Some(number), &text[index + 1..])),
            _ => break,
        }
    }
    None
}

/// A row frame as decoded by a client. The row's JSON stays in the frame's buffer `B`, without a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedRow<B> {
    /// Offset of the row; `None` on a live-only stream.
    pub offset: Option<u64>,
    /// Time at which the broker accepted the row, in microseconds since the Unix epoch.
    pub ts: Option<i64>,
    frame: B,
    row: Range<usize>,
}

impl<B: AsRef<str>> DecodedRow<B> {
    /// Parses the payload of a row frame.
    ///
    /// # Errors
    /// [`FrameDecodeError`] if the payload is not of the form `[offset,ts,{…}]`.
    #[expect(clippy::disallowed_methods, reason = "the target type contains no `serde_json::Value`")]
    pub fn parse(frame: B) -> Result<Self, FrameDecodeError> {
        let invalid = |detail: String| FrameDecodeError::new("row frame", detail);
        let text = frame.as_ref();
        let (offset, ts, row): (Option<u64>, Option<i64>, &RawValue) =
            serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        // Reject offsets above `i64::MAX`, so that consumers can compute `offset + 1` without overflow.
        if let Some(offset) = offset.filter(|offset| i64::try_from(*offset).is_err()) {
            return Err(invalid(format!("offset {offset} is out of range")));
        }
        let row = row.get();
        if !row.starts_with('{') {
            return Err(invalid("the row is not a JSON object".to_owned()));
        }
        // The row's JSON is a slice of the received frame, so store its byte range instead of copying it.
        let start = row.as_ptr().addr() - text.as_ptr().addr();
        let row = start..start + row.len();
        Ok(Self { offset, ts, frame, row })
    }

    /// Like [`Self::parse`], but relies on the broker's validation of the row if the frame has the usual envelope.
    ///
    /// # Errors
    /// As [`Self::parse`].
    #[inline]
    pub fn parse_trusted(frame: B) -> Result<Self, FrameDecodeError> {
        let text = frame.as_ref().as_bytes();
        let envelope = || {
            let (offset, rest) = split_number(text.strip_prefix(b"[")?)?;
            let (ts, rest) = split_number(rest)?;
            (rest.starts_with(b"{") && rest.ends_with(b"}]")).then(|| (offset, ts, text.len() - rest.len()))
        };
        let Some((offset, ts, start)) = envelope() else { return Self::parse(frame) };
        let row = start..text.len() - 1;
        Ok(Self { offset, ts: ts.map(u64::cast_signed), frame, row })
    }

    /// Returns the frame as received, `[offset,ts,row]`.
    #[must_use]
    pub fn frame(&self) -> &str {
        self.frame.as_ref()
    }

    /// Returns the row as the text of a JSON object.
    #[must_use]
    pub fn json(&self) -> &str {
        &self.frame.as_ref()[self.row.clone()]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn payload(offset: Option<i64>, ts_us: i64, row: &str) -> String {
        let mut out = Vec::new();
        RowFrameEncoder::default().push(&mut out, offset, ts_us, row.as_bytes());
        assert_eq!(out[0], 0x81, "one unfragmented text frame");
        assert_eq!(out[1] & 0x80, 0, "unmasked");
        assert_eq!((row_of_frame(&out), timestamp_of_frame(&out)), (row.as_bytes(), ts_us));
        let decoded = DecodedRow::parse(str::from_utf8(frame::frame_payload(&out)).unwrap()).unwrap();
        assert_eq!((decoded.offset, decoded.ts, decoded.json()), (offset.map(i64::unsigned_abs), Some(ts_us), row));
        assert_eq!(DecodedRow::parse_trusted(decoded.frame()).unwrap(), decoded);
        String::from_utf8(frame::frame_payload(&out).to_vec()).unwrap()
    }

    #[test]
    fn encodes_row_frames() {
        assert_eq!(payload(Some(1), 1_700_000_000_000_000, "{}"), "[1,1700000000000000,{}]");
        assert_eq!(payload(None, -1, "{\"a\":[1,2]}"), "[null,-1,{\"a\":[1,2]}]");
        assert_eq!(payload(Some(i64::MAX), i64::MIN, "{}"), "[9223372036854775807,-9223372036854775808,{}]");
    }

    proptest! {
        #[test]
        fn cached_prefix_does_not_affect_output(
            runs in prop::collection::vec((prop::option::of(first_offsets()), 9_i64..11, 1_i64..25, 0_usize..130), 1..8),
        ) {
            let (mut framer, mut got, mut expected) = (RowFrameEncoder::default(), Vec::new(), Vec::new());
            for (first, ts_us, rows, length) in runs {
                let row = "x".repeat(length);
                for offset in (0..rows).map(|number| first.map(|first| first.wrapping_add(number))) {
                    framer.push(&mut got, offset, ts_us, row.as_bytes());
                    let text = format!("[{},{ts_us},{row}]", serde_json::json!(offset));
                    frame::push_frame(&mut expected, OPCODE_TEXT, text.as_bytes());
                }
            }
            prop_assert_eq!(got, expected);
        }
    }

    /// Generates offsets just before a decimal carry, a sign change or `i64::MAX`.
    fn first_offsets() -> impl Strategy<Value = i64> {
        let round = (-2_i64..3, 0_u32..19).prop_map(|(times, zeros)| times * 10_i64.pow(zeros));
        (prop_oneof![round, Just(0), Just(i64::MAX)], 0_i64..12).prop_map(|(edge, before)| edge - before)
    }

    #[test]
    fn encodes_all_header_sizes() {
        for length in [100, 120, 121, 122, 123, 65_529, 65_530, 65_531, 70_000] {
            let row = format!("{{\"a\":\"{}\"}}", "x".repeat(length - 8));
            let text = payload(Some(1), 2, &row);
            assert_eq!(text, format!("[1,2,{row}]"));
        }
    }

    #[test]
    fn predicted_frame_size_matches_encoding() {
        let rows = [2, 99, 100, 101, 120, 65_509, 65_510, 65_511, 70_000].map(|length| "x".repeat(length));
        for offset in [None, Some(0), Some(9), Some(10), Some(999_999), Some(1_000_000), Some(i64::MAX)] {
            for ts_us in [0, -1, 1, 1_700_000_000_000_000, i64::MIN, i64::MAX] {
                for row in &rows {
                    let mut out = Vec::new();
                    RowFrameEncoder::default().push(&mut out, offset, ts_us, row.as_bytes());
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
    fn block_assigns_offsets_and_timestamps() {
        let rows: [&[u8]; 3] = [b"{}", b"{\"a\":1}", b"{}"];
        let block = build_block(Some(5), &[(2, 70), (1, 80)], rows.into_iter(), 20);
        let payloads: Vec<&[u8]> = (0..block.count()).map(|index| frame::frame_payload(block.frame(index))).collect();
        assert_eq!(payloads, [&b"[5,70,{}]"[..], b"[6,70,{\"a\":1}]", b"[7,80,{}]"]);
        assert_eq!(block.end_offset, Some(8));
        let block = build_block(None, &[(1, 70)], rows[..1].iter().copied(), 0);
        assert_eq!(frame::frame_payload(block.frame(0)), b"[null,70,{}]");
        assert_eq!(block.end_offset, None);
    }

    #[test]
    fn the_offset_is_read_back_from_a_frame_of_any_length() {
        for (offset, length) in [(1, 2), (12_345, 200), (i64::MAX, 70_000)] {
            let mut frame = Vec::new();
            RowFrameEncoder::default().push(&mut frame, Some(offset), 1_700_000_000_000_000, &vec![b' '; length]);
            assert_eq!(offset_of_frame(&frame), Some(offset));
        }
        let mut frame = Vec::new();
        RowFrameEncoder::default().push(&mut frame, None, 1, b"{}");
        assert_eq!(offset_of_frame(&frame), None);
    }

    #[test]
    fn parses_frame_and_preserves_row_text() {
        for (frame, offset, ts, json) in [
            ("[1,2,{\"a\":1.0}]", Some(1), Some(2), "{\"a\":1.0}"),
            ("[null,-5,{}]", None, Some(-5), "{}"),
            ("[7,null,{\"é\":[{}]}]", Some(7), None, "{\"é\":[{}]}"),
            (" [ 9 , 1 , { } ] ", Some(9), Some(1), "{ }"),
        ] {
            let row = DecodedRow::parse(frame).unwrap_or_else(|error| panic!("{error}"));
            assert_eq!((row.offset, row.ts, row.json(), row.frame()), (offset, ts, json, frame));
        }
        for bad in [
            "",
            "{}",
            "[1,2]",
            "[1,2,[]]",
            "[1,2,{},3]",
            "[1.0,2,{}]",
            "[1,2.0,{}]",
            "[-1,2,{}]",
            "[1,2,{}",
            "[\"1\",2,{}]",
        ] {
            assert!(DecodedRow::parse(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn accepted_frames_contain_a_row_object(
            frame in r#" ?\[(null|-?[0-9]{1,20}), ?[0-9], ?\{("é":[1-9]|["é\\:{}]{0,3})\} ?[\],]"#,
        ) {
            if let Ok(row) = DecodedRow::parse(frame) {
                assert!(row.json().starts_with('{') && row.json().ends_with('}'));
                assert!(row.offset.is_none_or(|offset| offset.checked_add(1).is_some()));
            }
        }
    }
}
