//! Answers as JSON text, written straight from the rows' bytes.

use std::ops::Range;

use streamcast_proto::frame;

use super::time::iso_millis;
use super::token::Tokens;

/// What an insert did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inserted {
    /// The offset of the first entry.
    pub first: i64,
    /// How many entries.
    pub count: u32,
    /// The stamp of the batch, in microseconds.
    pub ts_us: i64,
    /// Whether an earlier request with the same key did it.
    pub duplicate: bool,
}

impl Inserted {
    /// The offset after the last entry.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.first + i64::from(self.count)
    }
}

/// The answer to an insert, without its entries.
#[must_use]
pub fn inserted(tokens: &Tokens, inserted: &Inserted) -> Vec<u8> {
    let mut out = summary(tokens, inserted);
    out.push(b'}');
    out
}

/// A part of the answer to an insert that has every entry's id, cursor and offset: these entries, with what comes before the
/// first and after the last.
pub(super) fn inserted_part(tokens: &Tokens, inserted: &Inserted, entries: Range<i64>) -> Vec<u8> {
    let mut out = Vec::new();
    if entries.start == inserted.first {
        out = summary(tokens, inserted);
        push(&mut out, r#","entries":["#);
    }
    out.reserve((entries.end - entries.start) as usize * 104 + 2);
    for offset in entries.clone() {
        push(&mut out, if offset == inserted.first { r#"{"id":""# } else { r#",{"id":""# });
        tokens.push_entry(&mut out, offset);
        push(&mut out, r#"","cursor":""#);
        tokens.push_cursor(&mut out, offset + 1);
        push(&mut out, r#"","offset":"#);
        number(&mut out, offset);
        out.push(b'}');
    }
    if entries.end == inserted.end() {
        push(&mut out, "]}");
    }
    out
}

/// What the answer to an insert begins with.
fn summary(tokens: &Tokens, inserted: &Inserted) -> Vec<u8> {
    let Inserted { first, count, ts_us, duplicate } = *inserted;
    let mut out = Vec::with_capacity(320);
    push(&mut out, r#"{"batchId":""#);
    push(&mut out, &tokens.batch(ts_us, first));
    push(&mut out, r#"","committedAt":""#);
    push(&mut out, &iso_millis(ts_us));
    push(&mut out, r#"","inserted":"#);
    number(&mut out, i64::from(count));
    push(&mut out, r#","duplicate":"#);
    push(&mut out, if duplicate { "true" } else { "false" });
    push(&mut out, r#","startCursor":""#);
    tokens.push_cursor(&mut out, first);
    push(&mut out, r#"","committedCursor":""#);
    tokens.push_cursor(&mut out, inserted.end());
    push(&mut out, r#"","offset":"#);
    number(&mut out, first);
    out
}

/// Calls `each` with the offset, the stamp and the text of every row of a page of frames, until it says false.
pub fn rows(frames: &[u8], mut each: impl FnMut(i64, i64, &[u8]) -> bool) {
    rows_with_length(frames, |offset, ts_us, row, _| each(offset, ts_us, row));
}

/// The same with the length of the row's frame.
pub(super) fn rows_with_length(frames: &[u8], mut each: impl FnMut(i64, i64, &[u8], usize) -> bool) {
    for frame in frame::each(frames) {
        let payload = frame::payload(frame);
        if payload.len() < 4 {
            return;
        }
        let mut commas = memchr::memchr_iter(b',', payload);
        let (Some(first), Some(second)) = (commas.next(), commas.next()) else { return };
        let digits = |text: &[u8]| std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
        let (Some(offset), Some(ts_us)) = (digits(&payload[1..first]), digits(&payload[first + 1..second])) else {
            return;
        };
        if !each(offset, ts_us, &payload[second + 1..payload.len() - 1], frame.len()) {
            return;
        }
    }
}

/// One entry of a read.
pub fn entry(out: &mut Vec<u8>, tokens: &Tokens, offset: i64, ts_us: i64, row: &[u8]) {
    push(out, r#"{"id":""#);
    tokens.push_entry(out, offset);
    push(out, r#"","cursor":""#);
    tokens.push_cursor(out, offset + 1);
    push(out, r#"","offset":"#);
    number(out, offset);
    push(out, r#","ts":"#);
    number(out, ts_us);
    push(out, r#","entry":"#);
    out.extend_from_slice(row);
    out.push(b'}');
}

/// A page of a read up to [its end](page_end): its rows and the cursor after them. A cursor is null at the origin of an empty stream.
#[must_use]
pub fn page(tokens: &Tokens, frames: &[Vec<u8>], cursor: Option<i64>) -> Vec<u8> {
    let bytes: usize = frames.iter().map(Vec::len).sum();
    let mut out = Vec::with_capacity(bytes * 2 + 256);
    push(&mut out, r#"{"entries":["#);
    let mut first = true;
    for page in frames {
        rows(page, |offset, ts_us, row| {
            if !std::mem::take(&mut first) {
                out.push(b',');
            }
            entry(&mut out, tokens, offset, ts_us, row);
            true
        });
    }
    push(&mut out, r#"],"cursor":"#);
    cursor_or_null(&mut out, tokens, cursor);
    out
}

/// What a page ends with: the head.
#[must_use]
pub fn page_end(tokens: &Tokens, head: Option<i64>) -> Vec<u8> {
    let mut out = Vec::with_capacity(40);
    push(&mut out, r#","head":"#);
    cursor_or_null(&mut out, tokens, head);
    out.push(b'}');
    out
}

/// The rows of a page as lines.
pub fn lines(out: &mut Vec<u8>, tokens: &Tokens, frames: &[u8]) {
    lines_until(out, tokens, frames, usize::MAX);
}

/// Rows of a page as lines, until `out` has so many bytes. Returns the bytes of their frames.
pub(super) fn lines_until(out: &mut Vec<u8>, tokens: &Tokens, frames: &[u8], bytes: usize) -> usize {
    let mut taken = 0;
    rows_with_length(frames, |offset, ts_us, row, length| {
        if out.len() >= bytes {
            return false;
        }
        entry(out, tokens, offset, ts_us, row);
        out.push(b'\n');
        taken += length;
        true
    });
    taken
}

/// The rows of a page as server-sent events, whose ids are cursors.
pub fn events(out: &mut Vec<u8>, tokens: &Tokens, frames: &[u8]) {
    rows(frames, |offset, ts_us, row| {
        push(out, "id: ");
        tokens.push_cursor(out, offset + 1);
        push(out, "\ndata: ");
        entry(out, tokens, offset, ts_us, row);
        push(out, "\n\n");
        true
    });
}

fn cursor_or_null(out: &mut Vec<u8>, tokens: &Tokens, offset: Option<i64>) {
    match offset {
        Some(offset) => {
            out.push(b'"');
            tokens.push_cursor(out, offset);
            out.push(b'"');
        }
        None => push(out, "null"),
    }
}

fn push(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

fn number(out: &mut Vec<u8>, number: i64) {
    push(out, itoa::Buffer::new().format(number));
}

#[cfg(test)]
mod tests {
    use streamcast_proto::wire::row::RowFramer;

    use super::*;

    fn tokens() -> Tokens {
        Tokens::new("79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14")
    }

    #[test]
    fn answers_are_json_with_the_members_of_the_contract() {
        let tokens = tokens();
        let done = Inserted { first: 7, count: 2, ts_us: 1_793_361_600_123_456, duplicate: true };
        let answer: serde_json::Value = serde_json::from_slice(&inserted_part(&tokens, &done, 7..9)).expect("json");
        assert_eq!(answer["batchId"], tokens.batch(done.ts_us, 7));
        assert_eq!(answer["committedAt"], "2026-10-30T12:00:00.123Z");
        assert_eq!((&answer["inserted"], &answer["duplicate"]), (&2.into(), &true.into()));
        assert_eq!(
            (&answer["startCursor"], &answer["committedCursor"]),
            (&tokens.cursor(7).into(), &tokens.cursor(9).into())
        );
        assert_eq!(answer["entries"][0]["cursor"], tokens.cursor(8));
        assert_eq!(answer["entries"][1]["cursor"], answer["committedCursor"]);
        assert_eq!(answer["entries"][1]["id"], tokens.entry(8));
        let parts = [7..8, 8..9].map(|entries| inserted_part(&tokens, &done, entries)).concat();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&parts).expect("json"), answer);
        let short: serde_json::Value = serde_json::from_slice(&inserted(&tokens, &done)).expect("json");
        assert_eq!(short.get("entries"), None);
    }

    #[test]
    fn rows_of_any_length_are_found_in_a_page() {
        let texts: Vec<String> =
            [0, 90, 200, 70_000, 3].iter().map(|n| format!("{{\"a\":\"{}\"}}", ",".repeat(*n))).collect();
        let mut frames = Vec::new();
        for (text, offset) in texts.iter().zip(5..) {
            RowFramer::default().push(&mut frames, Some(offset), 77, text.as_bytes());
        }
        let mut seen = Vec::new();
        rows(&frames, |offset, ts_us, row| {
            seen.push((offset, ts_us, String::from_utf8_lossy(row).into_owned()));
            true
        });
        let expected: Vec<_> = texts.into_iter().zip(5..).map(|(text, offset)| (offset, 77, text)).collect();
        assert_eq!(seen, expected);
        let text = [page(&tokens(), &[frames], Some(10)), page_end(&tokens(), None)].concat();
        let page: serde_json::Value = serde_json::from_slice(&text).expect("json");
        assert_eq!(page["entries"].as_array().map(Vec::len), Some(5));
        assert_eq!((&page["entries"][1]["offset"], &page["entries"][4]["cursor"]), (&6.into(), &page["cursor"]));
        assert!(page["head"].is_null());
    }

    #[test]
    fn lines_go_on_behind_the_frames_that_were_taken() {
        let mut frames = Vec::new();
        (0..50).for_each(|offset| RowFramer::default().push(&mut frames, Some(offset), 77, br#"{"a":1}"#));
        let (mut whole, mut pieces, mut at) = (Vec::new(), Vec::new(), 0);
        lines(&mut whole, &tokens(), &frames);
        while at < frames.len() {
            let mut piece = Vec::new();
            at += lines_until(&mut piece, &tokens(), &frames[at..], 700);
            assert!((700..1_000).contains(&piece.len()) || at == frames.len(), "{}", piece.len());
            pieces.extend(piece);
        }
        assert_eq!(pieces, whole);
    }

    #[test]
    fn a_torn_page_ends_where_it_is_torn() {
        let mut frames = Vec::new();
        RowFramer::default().push(&mut frames, Some(1), 2, b"{}");
        for end in 0..frames.len() {
            rows(&frames[..end], |_, _, _| panic!("a row in a torn frame"));
        }
    }
}
