//! Renders batch API responses as JSON, copying row bytes without parsing them.

use std::ops::Range;

use streamcast_journal::{ErasureMarker, RowPage, StoredRow};
use streamcast_streams::{CommittedBatch, CursorCodec, PageOfRows, ROW_OVERHEAD_BYTES, rfc3339_millis};

/// Bytes that a server-sent event adds to an entry.
const EVENT_OVERHEAD_BYTES: usize = 40;

/// Renders the response to an insert without the `entries` array.
#[must_use]
pub(crate) fn insert_response(codec: &CursorCodec, batch: &CommittedBatch) -> Vec<u8> {
    let mut out = summary(codec, batch);
    out.push(b'}');
    out
}

/// Renders the part of an insert response that lists the offsets in `entries`. The first part includes the summary and
/// the last one closes the JSON object.
pub(crate) fn insert_response_chunk(codec: &CursorCodec, batch: &CommittedBatch, entries: Range<i64>) -> Vec<u8> {
    let mut out = Vec::new();
    if entries.start == batch.first {
        out = summary(codec, batch);
        push(&mut out, r#","entries":["#);
    }
    out.reserve((entries.end - entries.start) as usize * 104 + 2);
    for offset in entries.clone() {
        push(&mut out, if offset == batch.first { r#"{"id":""# } else { r#",{"id":""# });
        codec.push_entry_id(&mut out, offset);
        push(&mut out, r#"","cursor":""#);
        codec.push_cursor(&mut out, offset + 1);
        push(&mut out, r#"","offset":"#);
        push_number(&mut out, offset);
        out.push(b'}');
    }
    if entries.end == batch.end() {
        push(&mut out, "]}");
    }
    out
}

/// Renders the summary members of an insert response, leaving the JSON object open.
fn summary(codec: &CursorCodec, batch: &CommittedBatch) -> Vec<u8> {
    let CommittedBatch { first, count, ts_us, duplicate, dropped, ref dropped_indexes } = *batch;
    let mut out = Vec::with_capacity(320);
    push(&mut out, r#"{"batchId":""#);
    push(&mut out, &codec.batch_id(ts_us, first));
    push(&mut out, r#"","committedAt":""#);
    push(&mut out, &rfc3339_millis(ts_us));
    push(&mut out, r#"","inserted":"#);
    push_number(&mut out, i64::from(count));
    if dropped > 0 {
        push(&mut out, r#","dropped":"#);
        push_number(&mut out, i64::from(dropped));
    }
    if !dropped_indexes.is_empty() {
        push(&mut out, r#","droppedIndexes":"#);
        push(&mut out, &serde_json::json!(dropped_indexes).to_string());
    }
    push(&mut out, r#","duplicate":"#);
    push(&mut out, if duplicate { "true" } else { "false" });
    push(&mut out, r#","startCursor":""#);
    codec.push_cursor(&mut out, first);
    push(&mut out, r#"","committedCursor":""#);
    codec.push_cursor(&mut out, batch.end());
    push(&mut out, r#"","offset":"#);
    push_number(&mut out, first);
    out
}

/// Renders entries. It keeps the last batch id, which consecutive rows usually share.
struct EntryWriter<'c> {
    codec: &'c CursorCodec,
    ts_us: Option<i64>,
    /// The text between an entry's offset and its row.
    batch: Vec<u8>,
}

impl<'c> EntryWriter<'c> {
    fn new(codec: &'c CursorCodec) -> Self {
        Self { codec, ts_us: None, batch: Vec::new() }
    }

    /// Appends one entry as a JSON object with its id, cursor, offset, timestamp and batch id. `cursor` is the position in
    /// `out` of its cursor, if that was already written.
    fn push(
        &mut self,
        out: &mut Vec<u8>,
        StoredRow { offset, ts_us, json }: StoredRow<'_>,
        cursor: Option<Range<usize>>,
    ) {
        if self.ts_us.replace(ts_us) != Some(ts_us) {
            self.batch.clear();
            push(&mut self.batch, r#","ts":"#);
            push_number(&mut self.batch, ts_us);
            push(&mut self.batch, r#","batchId":""#);
            self.codec.push_batch_id(&mut self.batch, ts_us);
            push(&mut self.batch, r#"","entry":"#);
        }
        push(out, r#"{"id":""#);
        self.codec.push_entry_id(out, offset);
        push(out, r#"","cursor":""#);
        match cursor {
            Some(cursor) => out.extend_from_within(cursor),
            None => self.codec.push_cursor(out, offset + 1),
        }
        push(out, r#"","offset":"#);
        push_number(out, offset);
        out.extend_from_slice(&self.batch);
        out.extend_from_slice(json);
        out.push(b'}');
    }
}

/// Appends an erasure marker as a JSON object with the ids of the erased entries.
fn erasure(out: &mut Vec<u8>, codec: &CursorCodec, marker: &ErasureMarker) {
    push(out, r#"{"cursor":""#);
    codec.push_cursor(out, marker.offset + 1);
    push(out, r#"","offset":"#);
    push_number(out, marker.offset);
    push(out, r#","ts":"#);
    push_number(out, marker.ts_us);
    push(out, r#","batchId":""#);
    push(out, &codec.batch_id(marker.ts_us, marker.offset));
    push(out, r#"","entryIds":["#);
    for (index, offset) in marker.erased.iter().cloned().flatten().enumerate() {
        push(out, if index == 0 { "\"" } else { ",\"" });
        codec.push_entry_id(out, offset);
        out.push(b'"');
    }
    push(out, "]}");
}

/// Renders the entries, any erasure markers and the cursor of a page, leaving the object open for [`page_end`]. The
/// cursor is null for an empty stream.
#[must_use]
pub(crate) fn page(codec: &CursorCodec, page: &PageOfRows) -> Vec<u8> {
    let codec = &codec.with_since(page.since_ns);
    let bytes: usize = page.chunks.iter().map(RowPage::bytes).sum();
    let mut out = Vec::with_capacity(bytes + page.rows * ROW_OVERHEAD_BYTES + page.erasure_bytes + 256);
    push(&mut out, r#"{"entries":["#);
    let mut entries = EntryWriter::new(codec);
    for (index, row) in page.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        entries.push(&mut out, row, None);
    }
    for (index, marker) in page.erasures.iter().enumerate() {
        push(&mut out, if index == 0 { r#"],"erasures":["# } else { "," });
        erasure(&mut out, codec, marker);
    }
    push(&mut out, r#"],"cursor":"#);
    cursor_or_null(&mut out, codec, page.next);
    out
}

/// Renders the end of a JSON read response begun by [`page`]: the `head` field (a cursor for the end of the stream) and
/// the closing brace.
#[must_use]
pub(crate) fn page_end(codec: &CursorCodec, head: Option<i64>) -> Vec<u8> {
    let mut out = Vec::with_capacity(40);
    push(&mut out, r#","head":"#);
    cursor_or_null(&mut out, codec, head);
    out.push(b'}');
    out
}

/// Format of a response that lists entries and erasure markers in offset order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineFormat {
    /// Newline-delimited JSON.
    Ndjson,
    /// Server-sent events, with cursors as event ids.
    Events,
    /// Server-sent events without ids, so that a client that reconnects during a snapshot gets all of it again.
    SnapshotEvents,
}

impl LineFormat {
    /// Appends the item at `offset`, whose JSON `push_json` writes. `event` is the header of its server-sent event.
    fn push_item(
        self,
        out: &mut Vec<u8>,
        codec: &CursorCodec,
        (offset, event): (i64, &str),
        push_json: impl FnOnce(&mut Vec<u8>, Option<Range<usize>>),
    ) {
        let mut cursor = None;
        if self == Self::Events {
            push(out, event);
            push(out, "id: ");
            let start = out.len();
            codec.push_cursor(out, offset + 1);
            cursor = Some(start..out.len());
            push(out, "\n");
        }
        if self != Self::Ndjson {
            push(out, "data: ");
        }
        push_json(out, cursor);
        push(out, if self == Self::Ndjson { "\n" } else { "\n\n" });
    }
}

/// Position of the next item of a page to render.
#[derive(Debug, Default)]
pub(crate) struct PagePosition {
    /// Index into the page's chunks, and position within that chunk.
    chunk: usize,
    row: usize,
    /// Index into the page's erasure markers.
    marker: usize,
}

/// Renders all items of `page`.
pub(crate) fn lines(codec: &CursorCodec, page: &PageOfRows, format: LineFormat) -> Vec<u8> {
    lines_from(codec, page, format, &mut PagePosition::default(), usize::MAX)
}

/// Renders the items of `page` from `at` on, and advances `at`. Stops at the first row after `bytes` of output.
pub(crate) fn lines_from(
    codec: &CursorCodec,
    page: &PageOfRows,
    format: LineFormat,
    at: &mut PagePosition,
    bytes: usize,
) -> Vec<u8> {
    let codec = &codec.with_since(page.since_ns);
    let overhead_bytes = ROW_OVERHEAD_BYTES + if format == LineFormat::Events { EVENT_OVERHEAD_BYTES } else { 0 };
    let rest = page.chunks.iter().skip(at.chunk).map(|chunk| chunk.bytes() + chunk.len() * overhead_bytes);
    let (mut out, mut entries) = (Vec::with_capacity(rest.sum::<usize>().min(bytes)), EntryWriter::new(codec));
    let mut push_markers_below = |out: &mut Vec<u8>, offset: i64| {
        while let Some(marker) = page.erasures.get(at.marker).filter(|marker| marker.offset < offset) {
            format.push_item(out, codec, (marker.offset, "event: erasure\n"), |out, _| erasure(out, codec, marker));
            at.marker += 1;
        }
    };
    while let Some(chunk) = page.chunks.get(at.chunk) {
        while let Some(row) = chunk.get(at.row) {
            push_markers_below(&mut out, row.offset);
            format.push_item(&mut out, codec, (row.offset, ""), |out, cursor| entries.push(out, row, cursor));
            at.row += 1;
            if out.len() >= bytes {
                return out;
            }
        }
        (at.chunk, at.row) = (at.chunk + 1, 0);
    }
    push_markers_below(&mut out, i64::MAX);
    out
}

fn cursor_or_null(out: &mut Vec<u8>, codec: &CursorCodec, offset: Option<i64>) {
    match offset {
        Some(offset) => {
            out.push(b'"');
            codec.push_cursor(out, offset);
            out.push(b'"');
        }
        None => push(out, "null"),
    }
}

fn push(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

fn push_number(out: &mut Vec<u8>, number: i64) {
    push(out, itoa::Buffer::new().format(number));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codec() -> CursorCodec {
        CursorCodec::new("79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14")
    }

    #[test]
    fn insert_response_has_the_documented_members() {
        let codec = codec();
        let done = CommittedBatch {
            first: 7,
            count: 2,
            ts_us: 1_793_361_600_123_456,
            duplicate: true,
            dropped: 0,
            dropped_indexes: Vec::new(),
        };
        let response: serde_json::Value =
            serde_json::from_slice(&insert_response_chunk(&codec, &done, 7..9)).expect("json");
        assert_eq!(response["batchId"], codec.batch_id(done.ts_us, 7));
        assert_eq!(response["committedAt"], "2026-10-30T12:00:00.123Z");
        assert_eq!((&response["inserted"], &response["duplicate"]), (&2.into(), &true.into()));
        assert_eq!(
            (&response["startCursor"], &response["committedCursor"]),
            (&codec.cursor(7).into(), &codec.cursor(9).into())
        );
        assert_eq!(response["entries"][0]["cursor"], codec.cursor(8));
        assert_eq!(response["entries"][1]["cursor"], response["committedCursor"]);
        assert_eq!(response["entries"][1]["id"], codec.entry_id(8));
        let parts = [7..8, 8..9].map(|entries| insert_response_chunk(&codec, &done, entries)).concat();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&parts).expect("json"), response);
        let short: serde_json::Value = serde_json::from_slice(&insert_response(&codec, &done)).expect("json");
        assert_eq!(short.get("entries"), None);
    }

    #[test]
    fn page_is_valid_json_within_its_estimated_size() {
        let rows = [5, 6, 7, 8, i64::MAX - 1].map(|offset| StoredRow { offset, ts_us: 1 << 51, json: b"{}" });
        let mut last = Vec::new();
        EntryWriter::new(&codec()).push(&mut last, rows[4], None);
        assert!(last.len() < rows[4].json.len() + RowPage::INDEX_ENTRY_BYTES + ROW_OVERHEAD_BYTES, "{}", last.len());
        let chunks = rows.chunks(3).map(|rows| rows.iter().copied().collect()).collect();
        let rows = PageOfRows { chunks, next: Some(i64::MAX), ..PageOfRows::default() };
        let text = [page(&codec(), &rows), page_end(&codec(), None)].concat();
        let page: serde_json::Value = serde_json::from_slice(&text).expect("json");
        assert_eq!(page["entries"].as_array().map(Vec::len), Some(5));
        assert_eq!((&page["entries"][1]["offset"], &page["entries"][4]["cursor"]), (&6.into(), &page["cursor"]));
        assert!(page["head"].is_null());
    }

    #[test]
    fn lines_are_in_offset_order_however_they_are_chunked() {
        let (markers, mut chunks) = ([1, 20, 21, 30, 50], vec![RowPage::default(); 2]);
        for offset in (1..50).filter(|offset| !markers.contains(offset)) {
            chunks[offset as usize / 30].append(StoredRow { offset, ts_us: 77, json: br#"{"a":1}"# });
        }
        let erasures = markers.map(|offset| ErasureMarker { offset, ts_us: 78, erased: vec![2..3, 5..7] }).to_vec();
        let page = PageOfRows { chunks, erasures, ..PageOfRows::default() };
        let whole = lines(&codec(), &page, LineFormat::Ndjson);
        let items: Vec<serde_json::Value> = whole
            .split_inclusive(|byte| *byte == b'\n')
            .map(|line| serde_json::from_slice(line).expect("json"))
            .collect();
        assert!(items.iter().map(|item| item["offset"].as_i64()).eq((1..=50).map(Some)));
        assert_eq!(items[19]["entryIds"], serde_json::json!([2, 5, 6].map(|offset| codec().entry_id(offset))));
        let mut at = PagePosition::default();
        let pieces = std::iter::repeat_with(|| lines_from(&codec(), &page, LineFormat::Ndjson, &mut at, 700));
        let pieces: Vec<_> = pieces.take_while(|piece| !piece.is_empty()).collect();
        assert!(pieces.len() > 5);
        assert_eq!(pieces.concat(), whole);
    }
}
