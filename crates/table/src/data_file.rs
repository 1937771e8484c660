//! Metadata of a sealed Parquet file, shared by the catalog, the Iceberg table and replays.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Timestamp range that matches any time, for files whose manifest entry has no timestamp bounds.
pub const UNKNOWN_TIMESTAMPS: (i64, i64) = (i64::MIN, i64::MAX);

/// Number of offsets that the Python server skips in a restore. It does not record them as a hole.
const PYTHON_GAP_OFFSETS: i64 = 1 << 20;

/// An immutable Parquet file with all rows of one log in the offset range `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    /// Location of the file: `file:///absolute/path` (not percent-encoded) or `s3://bucket/key`.
    pub uri: String,
    /// Offset of the file's first row.
    pub start: i64,
    /// Exclusive end of the Parquet file's stream offsets: the offset of its last row plus one.
    pub end: i64,
    /// Number of rows; less than `end - start` if offsets were skipped or rows purged.
    pub rows: u64,
    /// Exact size of the Parquet file in bytes.
    pub size_bytes: u64,
    /// Minimum and maximum `streamcast_ts` in microseconds, or [`UNKNOWN_TIMESTAMPS`].
    pub ts_us: (i64, i64),
    /// Byte position of each row group.
    pub split_offsets: Vec<i64>,
    /// Statistics of each leaf column, including nested ones.
    pub columns: Vec<ColumnStats>,
}

/// Statistics of one leaf column in a Parquet file, as stored in an Iceberg manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnStats {
    /// Iceberg field id of the leaf column.
    pub field_id: i32,
    /// Compressed size of the column in bytes.
    pub size_bytes: u64,
    /// Number of values that the Parquet file has in the column, including nulls.
    pub values: u64,
    /// Number of nulls that the Parquet file has in the column.
    pub nulls: u64,
    /// Inclusive lower bound in Iceberg's single-value serialization; top-level primitive columns only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lower: Option<Vec<u8>>,
    /// Inclusive upper bound in Iceberg's single-value serialization; top-level primitive columns only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upper: Option<Vec<u8>>,
}

/// Returns the first of `offsets` that are in none of the ascending `files` and `holes`, up to the next file.
///
/// With `allows_python_gaps`, the gap that a restore by the Python server leaves before a file does not count.
#[must_use]
pub fn first_missing_offsets(
    files: &[DataFile],
    offsets: Range<i64>,
    holes: &[Range<i64>],
    allows_python_gaps: bool,
) -> Option<Range<i64>> {
    let mut next = offsets.start;
    for (start, end) in files.iter().map(|file| (file.start, file.end)).chain([(offsets.end, offsets.end)]) {
        let from = first_offset_outside(holes, next);
        let is_python_gap = allows_python_gaps && start < end && start.saturating_sub(from) >= PYTHON_GAP_OFFSETS;
        if from < start && !is_python_gap {
            return Some(from..start);
        }
        next = end;
    }
    None
}

/// Returns the first offset at or above `offset` that is in none of the ascending `holes`.
#[must_use]
pub fn first_offset_outside(holes: &[Range<i64>], mut offset: i64) -> i64 {
    for hole in &holes[holes.partition_point(|hole| hole.end <= offset)..] {
        if hole.start > offset {
            break;
        }
        offset = hole.end;
    }
    offset
}
