//! Reads erasure markers together with the offsets that they erased, for clients that keep a copy of a stream.

use std::ops::Range;

use rusqlite::{Connection, params};

/// Format migration that indexes holes by their erasure, and records where each stream's offset-based batch ids end.
pub(crate) const TABLES: &str = "
    CREATE INDEX IF NOT EXISTS skipped_by_marker ON skipped (stream, marker, first_offset, end_offset)
        WHERE marker IS NOT NULL;
    CREATE TABLE IF NOT EXISTS offset_batch_ids (stream INTEGER PRIMARY KEY, end_offset INTEGER NOT NULL) STRICT;
    INSERT OR IGNORE INTO offset_batch_ids SELECT id, end_offset FROM streams;
";

/// An erasure and the rows that it removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErasureMarker {
    /// Offset of the marker itself.
    pub offset: i64,
    /// Time of the erasure, in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// Offsets of the erased rows, ascending. Rows that an earlier erasure had removed are not included.
    pub erased: Vec<Range<i64>>,
}

/// Selects erasure markers, up to a limit on the size of the response that they become.
#[derive(Debug, Clone)]
pub struct ErasureQuery {
    /// Journal id of the stream.
    pub stream: u32,
    /// Offsets at which to look for markers.
    pub offsets: Range<i64>,
    /// Size limit for the markers.
    pub max_bytes: usize,
    /// Bytes that each marker counts, without its erased rows.
    pub marker_bytes: usize,
    /// Bytes that each erased row counts.
    pub row_bytes: usize,
    /// A marker below this offset is returned even if it exceeds the limit, provided that it is the first.
    pub always_allow_below: i64,
}

/// Result of an [`ErasureQuery`].
#[derive(Debug, Default)]
pub struct ErasurePage {
    /// The markers in offset order.
    pub markers: Vec<ErasureMarker>,
    /// Bytes that they count against the limit.
    pub bytes: usize,
    /// Offset of the first marker that did not fit, if any.
    pub next: Option<i64>,
}

pub(super) fn read(connection: &Connection, query: &ErasureQuery) -> rusqlite::Result<ErasurePage> {
    let mut markers = connection.prepare_cached(
        "SELECT marker, ts_us, records FROM erasures WHERE stream = ?1 AND marker >= ?2 AND marker < ?3 ORDER BY marker",
    )?;
    let mut holes = connection.prepare_cached(
        "SELECT first_offset, min(end_offset, ?2) FROM skipped INDEXED BY skipped_by_marker
         WHERE stream = ?1 AND marker = ?2 AND first_offset < ?2 ORDER BY first_offset",
    )?;
    let mut markers = markers.query(params![query.stream, query.offsets.start, query.offsets.end])?;
    let mut page = ErasurePage::default();
    while let Some(marker) = markers.next()? {
        let (offset, ts_us, records): (i64, i64, u32) = marker.try_into()?;
        let bytes = page.bytes + query.marker_bytes + records as usize * query.row_bytes;
        if bytes > query.max_bytes && !(page.markers.is_empty() && offset < query.always_allow_below) {
            page.next = Some(offset);
            break;
        }
        let erased = holes.query_map(params![query.stream, offset], |hole| Ok(hole.get(0)?..hole.get(1)?))?;
        page.markers.push(ErasureMarker { offset, ts_us, erased: erased.collect::<Result<_, _>>()? });
        page.bytes = bytes;
    }
    Ok(page)
}
